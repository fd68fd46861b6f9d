//! `addax connect` and `addax disconnect`: a volume as a block device of this machine (ADR 52).
//!
//! ```text
//! <state>/hostnqn, hostid    the identity of this host
//! <state>/machine            the firmware UUID and MAC addresses of the machine that has this identity
//! <state>/kubeconfig         the credentials of a client, from `addax enroll`
//! <state>/VOLUME.json        a connected volume: its kubeconfig, last endpoint and keys
//! <state>/VOLUME.lock        held while the volume's connections change
//! <state>/mounts/            the records of `addax mount` and of the volume plugin
//! ```
//!
//! `addax connect --follow` keeps one connection to the current endpoint of every recorded volume.
//!
//! This module reads and changes the API objects. [`PlainHost`] decides what happens to the device (ADR 91).
//!
//! *Invariant.* Only `addax connect VOLUME` attaches a volume, so a volume that an operator has detached stays detached.
//!
//! *Failures.* I/O waits while no engine is reachable. A missing Volume is not taken for a deleted one, because it may be restored.
//! A read-only state directory prevents neither a failover nor a teardown.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use addax_api::access::{ENTRY_PSK, Frontend, Transport};
use addax_api::contents::ContentsVersion;
use addax_api::name::{validate_volume_name, volume_of_replica};
use addax_api::node::CONDITION_READY;
use addax_api::volume::VolumeState;
use addax_api::volume_attachment::TicketType;
use addax_api::{Node, Volume, VolumeAttachment, condition, readmission};
use addax_credentials::Identity;
use addax_host::cluster::Access;
use addax_host::connection::Request;
use addax_host::linux::{check_fabrics, hide_keys, kernel, load_driver};
use addax_host::plain_host::{PlainHost, Record, Update, read_state};
use addax_host::{Error, ErrorKind};
use addax_standalone::access::client::{host_nqn, name_in};
use addax_standalone::client_from_file as client;
use addax_standalone::layout::{Layout, write_durable};
use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::watch_object;
use kube::{Client, ResourceExt};
use serde_json::json;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use super::host_identity::{self, CONNECTION_EXPIRY, Machine};
use super::tickets::{self, HostArgs};
use super::{api, api_error, existing, host_secret, ignore_not_found, members, mount, progress, volume, wait_until};
use crate::output::{self, Format};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);
pub(super) const API_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a device must be unreachable before a forced command or a revocation removes it. A failover takes less.
pub(super) const PATIENCE: Duration = Duration::from_secs(15);
pub(super) const STATE_DEFAULT: &str = "/var/lib/addax-connect";
const ENROLL: &str =
    "run `addax client add NAME --volume VOLUME` on a control node, and `addax enroll TOKEN` on this machine";
const SERVICE: &str = "addax-connect.service";

#[derive(Debug, clap::Args)]
pub struct ConnectArgs {
    /// Name of the volume.
    #[arg(required_unless_present = "follow")]
    volume: Option<String>,
    /// Node on which a detached volume's engine starts. Defaults to a ready node with one of its replicas.
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    security: Security,
    /// Keep all connected volumes connected and all mounted volumes mounted, until interrupted. The service addax-connect
    /// runs this.
    #[arg(long, conflicts_with_all = ["volume", "node", "tls", "no_auth"])]
    pub follow: bool,
    /// Exit when no volume is left or another follower runs. `addax mount` passes this.
    #[arg(long, hide = true, requires = "follow")]
    temporary: bool,
    #[command(flatten)]
    state: State,
}

/// How the connections of a new attachment are protected.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct Security {
    /// Connect only with TLS. An administrator's kubeconfig generates the key. A client uses TLS if its grant has a key, even
    /// without this option.
    #[arg(long)]
    pub(super) tls: bool,
    /// Attach the volume without authentication, for kernels that do not support it. Any process that reaches the port and
    /// knows this host's NQN can then use the volume. Needs an administrator's kubeconfig.
    #[arg(long, conflicts_with = "tls")]
    pub(super) no_auth: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub struct State {
    /// Directory for this host's identity and for the keys of its volumes.
    #[arg(long, value_name = "DIR", default_value = STATE_DEFAULT)]
    pub(super) state_dir: PathBuf,
    /// Maximum time to wait, in seconds.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=86400))]
    pub(super) timeout: u64,
}

/// The path of a client's kubeconfig in its state directory.
pub(super) fn kubeconfig_in(state_dir: &Path) -> PathBuf {
    state_dir.join("kubeconfig")
}

/// Opens a lock file, even if its file system has become read-only.
pub(super) fn open_lock(path: &Path) -> Result<File> {
    let opened = File::create(path).or_else(|error| if path.exists() { File::open(path) } else { Err(error) });
    opened.with_context(|| format!("cannot open {}", path.display()))
}

/// Deletes a record. A failure does not stop the teardown, because the record of a detached volume never attaches it.
pub(super) fn remove_record(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && path.exists()
    {
        eprintln!("warning: cannot delete {}: {error}; repeat the command when it is writable", path.display());
    }
}

impl State {
    /// The names of the volumes that have a record.
    pub(super) fn volumes(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.state_dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".json")?.to_owned())).collect()
    }

    /// Returns the `given` kubeconfig, or else that of this client, or else that of the local cluster.
    pub(super) fn kubeconfig(&self, layout: Option<&Layout>, given: Option<PathBuf>) -> Result<PathBuf> {
        let defaults = [Some(kubeconfig_in(&self.state_dir)), layout.map(Layout::kubeconfig)];
        let found = given.or_else(|| defaults.into_iter().flatten().find(|path| path.exists()));
        let found = found.with_context(|| format!("this machine has no kubeconfig; pass --kubeconfig, or {ENROLL}"))?;
        Ok(std::path::absolute(found)?)
    }

    pub(super) fn record_file(&self, volume: &str) -> PathBuf {
        self.state_dir.join(format!("{volume}.json"))
    }

    fn load(&self, volume: &str) -> Result<Option<Record>> {
        Ok(Record::load(&self.state_dir, volume)?)
    }

    /// Returns the NQN of this host, which is chosen at the first call.
    pub(super) fn nqn(&self) -> Result<String> {
        if let Ok(stored) = read_state(&self.state_dir.join("hostnqn")) {
            return Ok(String::from_utf8(stored)?.trim().to_owned());
        }
        self.update_nqn(|stored| Ok(stored.map_or_else(random_nqn, str::to_owned)))
    }

    /// Stores and returns the NQN that `choose` derives from the stored one.
    fn update_nqn(&self, choose: impl FnOnce(Option<&str>) -> Result<String>) -> Result<String> {
        let path = self.state_dir.join("hostnqn");
        fs::create_dir_all(&self.state_dir).with_context(|| format!("cannot create {}", self.state_dir.display()))?;
        let directory = File::open(&self.state_dir)?;
        directory.lock()?;
        let stored = path.exists().then(|| fs::read_to_string(&path)).transpose();
        let stored = stored.with_context(|| format!("cannot read {}", path.display()))?;
        let stored = stored.as_deref().map(str::trim);
        let nqn = choose(stored)?;
        if stored != Some(nqn.as_str()) {
            write_durable(&path, nqn.as_bytes(), 0o600)?;
        }
        Ok(nqn)
    }

    /// Returns the NQN for a new connection: the one that the cluster has `assigned` to a client, or else one of this host's
    /// own. The NQN cannot change while volumes are connected, because their controllers would no longer be found.
    fn use_nqn(&self, assigned: Option<String>) -> Result<String> {
        self.update_nqn(|stored| {
            let own = || stored.filter(|nqn| name_in(nqn).is_none()).map_or_else(random_nqn, str::to_owned);
            let nqn = assigned.unwrap_or_else(own);
            let volumes = self.volumes();
            if let Some(old) = stored.filter(|old| *old != nqn && !volumes.is_empty()) {
                bail!(
                    "this machine has connected the volumes {} as host {old}, but this kubeconfig needs another NQN; unmount \
                     them and run `addax disconnect` first, or pass the kubeconfig with which they were connected",
                    output::list(&volumes)
                );
            }
            Ok(nqn)
        })
    }

    /// Runs `work` on a blocking thread while it holds the volume's lock.
    pub(super) async fn locked<T: Send + 'static>(
        &self,
        volume: &str,
        work: impl FnOnce(&Self, &str, PlainHost) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let state = self.clone();
        let volume = volume.to_owned();
        let task = tokio::task::spawn_blocking(move || {
            let host = PlainHost::new(state.nqn()?, &state.state_dir);
            let is_failed = |error: &std::io::Error| error.raw_os_error() == Some(nix::libc::EIO);
            let lock = match open_lock(&state.state_dir.join(format!("{volume}.lock"))) {
                // No new command can read the state of a failed file system, so none competes with the follower.
                Err(error) if error.downcast_ref().is_some_and(is_failed) => None,
                lock => Some(lock?),
            };
            lock.iter().try_for_each(File::lock)?;
            work(&state, &volume, host)
        });
        let late = "the kernel or another `addax connect` does not respond; see the kernel log";
        timeout(Duration::from_secs(self.timeout), task).await.context(late)??
    }

    /// Removes the volume's device, if there is one, even if it is in use. The volume's lock must be held.
    pub(super) fn remove_device(volume: &str, host: &PlainHost, reason: &str) -> Result<()> {
        if host.has_device(volume)? {
            tracing::warn!(volume, "{reason}; removing the old device, which must be unmounted");
        }
        host.remove_device(volume)?;
        ensure!(!host.has_device(volume)?, "the old device still exists; see the kernel log");
        Ok(())
    }

    /// Runs the connection sequence once, and returns the device if it serves I/O.
    async fn converge(&self, client: Option<Client>, volume: &str, update: Update) -> Result<PathBuf> {
        self.locked(volume, move |state, volume, host| {
            let nqn = state.nqn()?;
            let device = host.converge(volume, update, |request| {
                let sent = async {
                    send(client.as_ref().context("the API server is unavailable")?, volume, &nqn, request).await
                };
                let sent = Handle::current().block_on(within(API_TIMEOUT, sent));
                sent.map_err(|error| Error::unavailable(format!("{error:#}")))
            });
            hide_keys(nqn.clone(), &state.state_dir)?;
            Ok(device.map_err(|error| with_alternative(error, &nqn, true))?.path)
        })
        .await
    }
}

/// If the kernel lacks authentication, adds to the error how the host `nqn` can connect without it.
fn with_alternative(error: Error, nqn: &str, is_attached: bool) -> Error {
    if error.kind() != ErrorKind::NoAuthentication {
        return error;
    }
    let alternative = match is_attached {
        _ if name_in(nqn).is_some() => "because a client must authenticate",
        true => "or detach the volume, and pass --no-auth to connect without authentication",
        false => "or pass --no-auth to `addax mount`, `addax connect` or `addax volume-plugin` to connect without it",
    };
    Error::new(error.kind(), format!("{error}, {alternative}"))
}

fn random_nqn() -> String {
    format!("nqn.2014-08.org.nvmexpress:uuid:{}", uuid::Uuid::new_v4())
}

/// Returns the NQN that the cluster has assigned to the holder of the kubeconfig, or `None` for a user.
async fn assigned_nqn(client: &Client, kubeconfig: &Path) -> Result<Option<String>> {
    match addax_standalone::kubeconfig::identity(&kube::config::Kubeconfig::read_from(kubeconfig)?) {
        Some(Identity::Client(name)) => Ok(Some(host_nqn(&members::find_client(client, &name).await?))),
        Some(Identity::Host(_)) => {
            bail!("{} has the rights of a node, which cannot connect volumes; {ENROLL}", kubeconfig.display())
        }
        _ => Ok(None),
    }
}

/// Returns the state of a volume for this host. It includes a record if the volume has an endpoint and allows the host.
async fn fetch(client: &Client, kubeconfig: &Path, volume: &Volume, nqn: &str) -> Result<Update> {
    let attachment = tickets::get(client, &volume.name_any()).await?;
    let access = Access::of(volume, &attachment.spec, nqn);
    let allowed =
        access.endpoint.clone().zip(tickets::allowed(&volume.spec, &attachment, &volume.spec.node_id).remove(nqn));
    let update = Update { access: Some(access), ..Update::default() };
    let Some((endpoint, secret)) = allowed else { return Ok(update) };
    let mut keys = BTreeMap::new();
    if let Some(secret) = secret {
        for (entry, key) in host_secret::find(client, &secret).await?.data.unwrap_or_default() {
            keys.insert(entry, String::from_utf8(key.0)?);
        }
    }
    Ok(Update { newer: Some(Record { kubeconfig: kubeconfig.to_owned(), endpoint, keys, contents: None }), ..update })
}

/// Returns a ready node, preferably one that other nodes reach and that has a replica of the volume.
pub(super) async fn choose_node(client: &Client, volume: &str) -> Result<String> {
    let nodes = api::<Node>(client).list(&ListParams::default()).await.map_err(api_error)?;
    let candidates =
        nodes.iter().filter(|node| !node.is_witness() && !node.has_data_plane_fault()).filter_map(|node| {
            let status =
                node.status.as_ref().filter(|status| condition::is_true(&status.conditions, CONDITION_READY))?;
            let mut replicas = status.disk_status.values().flat_map(|disk| disk.scheduled_replicas.keys());
            let is_remote = !replicas.any(|replica| volume_of_replica(replica) == Some(volume));
            Some(((addax_plan::failover::is_isolated(node), is_remote), node.name_any()))
        });
    candidates.min().map(|(_, node)| node).context("no node is ready; see `addax node ls`")
}

/// Returns the hosts that the tickets of a volume allow, including those that are being readmitted.
async fn hosts_of(client: &Client, volume: &str) -> Result<Vec<String>> {
    Ok(tickets::hosts(&tickets::get(client, volume).await?.spec))
}

/// Limits the time of requests to the API server.
pub(super) async fn within<T>(limit: Duration, requests: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, requests).await.with_context(|| format!("the API server did not respond within {limit:?}"))?
}

/// Whether a move of a volume would remove its device from this machine.
fn is_single_path() -> bool {
    kernel::local().multipath() == Some(false)
}

/// Applies a request of the connection sequence to the VolumeAttachment.
async fn send(client: &Client, name: &str, nqn: &str, request: &Request) -> Result<()> {
    let attachments = api::<VolumeAttachment>(client);
    match request {
        Request::Declare(device) => {
            let patch = Patch::Merge(json!({"spec": {"devices": {nqn: device.to_patch()}}}));
            ignore_not_found(attachments.patch(name, &PatchParams::default(), &patch).await).map(drop)
        }
        Request::Readmit { is_denied } => {
            let mut attachment = tickets::get(client, name).await?;
            if attachment
                .spec
                .tickets
                .values_mut()
                .any(|ticket| readmission::step(&mut ticket.parameters, nqn, *is_denied))
            {
                // The resource version protects concurrent changes, such as a detach.
                attachments.replace(name, &PostParams::default(), &attachment).await.map_err(api_error)?;
            }
            Ok(())
        }
    }
}

/// Requests an attachment for the host `nqn`, unless that host is already allowed.
async fn attach(
    client: &Client,
    state: &State,
    name: &str,
    node: Option<String>,
    nqn: &str,
    security: Security,
) -> Result<()> {
    let hosts = hosts_of(client, name).await?;
    if hosts.iter().any(|host| host == nqn) {
        // A clone has the same NQN, and so has a client that enrolls on another machine or whose kubeconfig is copied.
        let is_elsewhere = !host_identity::owns_unrecorded_device(nqn, name)
            && !state.record_file(name).exists()
            && tickets::get(client, name).await?.spec.devices.contains_key(nqn);
        ensure!(
            !is_elsewhere,
            "volume {name} is attached for host {nqn}, but another machine or state directory has its device; disconnect it \
             there, or run `addax volume detach {name}`"
        );
        return Ok(());
    }
    // Two hosts that mount one file system destroy it.
    if let Some(other) = hosts.first() {
        bail!(
            "volume {name} is attached for host {other}; detach it first, or also allow {nqn} with `addax volume attach`"
        );
    }
    request(client, state, name, node, nqn, security, hosts).await
}

/// Makes `nqn` the only host of the volume's ticket. Fails unless the tickets still allow exactly the hosts that it `replaces`.
pub(super) async fn request(
    client: &Client,
    state: &State,
    name: &str,
    node: Option<String>,
    nqn: &str,
    security: Security,
    replaces: Vec<String>,
) -> Result<()> {
    let Security { tls, no_auth } = security;
    // A host that cannot connect must not take the volume from another one. Other errors are left to the connection.
    if let Err(error) = check_fabrics(!no_auth)
        && error.kind() == std::io::ErrorKind::Unsupported
    {
        bail!("volume {name} was not attached: {}", with_alternative(error.into(), nqn, false));
    }
    // The kernel would reconnect an old device as soon as this host is allowed. The status of a detached volume may be
    // outdated, and does not show whether another host has written to it.
    state.locked(name, |_, volume, host| State::remove_device(volume, &host, "the volume was detached")).await?;
    let node = if let Some(node) = node { node } else { choose_node(client, name).await? };
    let host_secret = match tls && name_in(nqn).is_none() {
        true => Some(tickets::tls_secret(client, &existing::<Volume>(client, name).await?, nqn).await?),
        false => None,
    };
    // A ticket with failover also lets a planned stop of the node move the volume.
    let failover = !is_single_path();
    if !failover {
        eprintln!("warning: this kernel has no NVMe multipath, so volume {name} cannot fail over; see `addax doctor`");
    }
    let hosts = HostArgs { host_nqn: vec![nqn.to_owned()], host_secret, no_auth, failover, ..HostArgs::default() };
    let machine = Some(Machine::local(state)?.parameter());
    let hosts = HostArgs { yes: !replaces.is_empty(), replaces: Some(replaces), machine, ..hosts };
    volume::request_attachment(client, name, &node, &hosts).await
}

/// Runs `addax connect`.
pub async fn connect(
    args: ConnectArgs,
    layout: Result<Layout>,
    kubeconfig: Option<PathBuf>,
    format: Format,
    quiet: bool,
) -> Result<()> {
    require_root()?;
    let ConnectArgs { volume, node, security, state, temporary, .. } = args;
    let Some(name) = volume else { return follow(state, temporary).await };
    validate_volume_name(&name)?;
    let kubeconfig = state.kubeconfig(layout.ok().as_ref(), kubeconfig)?;
    let bar = progress(quiet, format!("{name}: connecting"));
    let (client, nqn) = prepare(&state, &kubeconfig, &name).await?;
    within(Duration::from_secs(state.timeout), attach(&client, &state, &name, node, &nqn, security)).await?;
    super::format::record(&client, &name, super::format::Event::RawAccess).await?;
    let device = establish(&client, &state, &kubeconfig, &name, security.tls).await?;
    bar.finish_and_clear();
    if !enable_service(&state) {
        eprintln!("warning: {SERVICE} was not started; run `addax connect --follow` now and at every boot");
    }
    output::print_value(format, "device", &device.to_string_lossy())
}

/// Fails unless this process may connect devices.
pub(super) fn require_root() -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "only root can connect NVMe devices; run this command with sudo");
    Ok(())
}

/// Loads the kernel's driver for the volume, and returns a client and this host's NQN.
pub(super) async fn prepare(state: &State, kubeconfig: &Path, name: &str) -> Result<(Client, String)> {
    let client = client(kubeconfig).await?;
    let nqn = state.use_nqn(within(Duration::from_secs(state.timeout), assigned_nqn(&client, kubeconfig)).await?)?;
    // Any failure to read the volume is reported by the attachment, which knows the rights of a client.
    if let Ok(Ok(volume)) = timeout(API_TIMEOUT, api::<Volume>(&client).get(name)).await {
        let transport = if volume.frontend() == Frontend::Rdma { Transport::Rdma } else { Transport::Tcp };
        load_driver(transport).with_context(|| format!("volume {name} was not attached"))?;
    }
    let limit = if state.record_file(name).exists() { CONNECTION_EXPIRY } else { PATIENCE };
    host_identity::verify(state, Some(&client), name, limit.min(Duration::from_secs(state.timeout))).await?;
    Ok((client, nqn))
}

/// Records and connects a volume whose ticket allows this host, and returns its device.
pub(super) async fn establish(
    client: &Client,
    state: &State,
    kubeconfig: &Path,
    name: &str,
    tls: bool,
) -> Result<PathBuf> {
    let nqn = state.nqn()?;
    let limit = Duration::from_secs(state.timeout);
    let volumes = api::<Volume>(client);
    let is_served = |found: &&Volume| found.status.as_ref().is_some_and(|at| at.endpoint.is_some() && !at.maintenance);
    let mut volume = wait_until(&volumes, name, limit, "attached", |found| found.filter(is_served).cloned()).await?;
    let deadline = Instant::now() + limit;
    let is_final = |error: &Error| {
        matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::NoAuthentication | ErrorKind::FailedPrecondition)
    };
    if !host_identity::claim(state, client, name, state.record_file(name).exists()).await? {
        return Err(host_identity::claimed_elsewhere(state, name));
    }
    // The marker must name the epoch of the engine that counts the writes to the new device.
    super::format::record(client, name, super::format::Event::Connect).await?;
    host_identity::set_own(name, true);
    let mut was_allowed = false;
    loop {
        let update = Update { is_requested: true, ..within(limit, fetch(client, kubeconfig, &volume, &nqn)).await? };
        was_allowed |= update.newer.is_some() || update.access.as_ref().is_some_and(|access| access.is_withdrawn);
        ensure!(was_allowed, "volume {name} is moving or was detached; run this command again");
        ensure!(
            !tls || update.newer.as_ref().is_none_or(|record| record.keys.contains_key(ENTRY_PSK)),
            "volume {name} is attached for this host without a key for TLS; detach it first, and for a client, revoke the grant \
             and repeat it with --tls"
        );
        let is_tracked = update.newer.is_some() && update.access.as_ref().is_some_and(|access| !access.is_untracked);
        let result = state.converge(Some(client.clone()), name, update).await;
        let is_late = Instant::now() >= deadline;
        match result {
            Ok(device) if is_tracked => return Ok(device),
            Ok(_) if is_late => {
                bail!("the replicas of volume {name} have not recorded this host's device; see `addax status`")
            }
            Err(error) if is_late || error.downcast_ref().is_some_and(is_final) => {
                return Err(error.context(format!("volume {name} has no device")));
            }
            _ => sleep(POLL_INTERVAL / 4).await,
        }
        volume = within(limit, existing::<Volume>(client, name)).await?;
    }
}

/// Starts the service that runs `addax connect --follow`, and returns whether that has succeeded.
pub(super) fn enable_service(state: &State) -> bool {
    let enable = || Command::new("systemctl").args(["enable", "--now", "--quiet", SERVICE]).output();
    state.state_dir == Path::new(STATE_DEFAULT) && enable().is_ok_and(|output| output.status.success())
}

/// Keeps every recorded volume connected, each in its own task, so that none delays another.
async fn follow(state: State, is_temporary: bool) -> Result<()> {
    // A full file system must not stop the service.
    let registration = mount::launch::register(&state, is_temporary);
    if is_temporary && registration.is_err() {
        return Ok(());
    }
    let signalled = crate::serve::on_signals()?;
    tokio::spawn(mount::follow(state.clone()));
    let mut tasks = BTreeMap::<String, tokio::task::JoinHandle<()>>::new();
    loop {
        tasks.retain(|_, task| !task.is_finished());
        for volume in state.volumes() {
            tasks.entry(volume).or_insert_with_key(|volume| tokio::spawn(follow_volume(state.clone(), volume.clone())));
        }
        if signalled.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_none()
            || (is_temporary && !mount::launch::is_needed(&state))
        {
            mount::close_mappings(&state).await;
            return Ok(());
        }
    }
}

/// Returns the UUID of a volume whose deletion is confirmed or needs no confirmation.
fn deleted_uuid(volume: &Volume) -> Option<String> {
    (volume.is_deletion_confirmed() || volume.is_being_erased()).then(|| volume.uuid().to_owned())
}

/// Yields [`deleted_uuid`] whenever the volume gets another endpoint or is being deleted, and never ends. Polling alone could
/// miss a deletion. Errors are ignored, because the caller also polls.
fn volume_changes(client: &Client, name: &str) -> BoxStream<'static, Option<String>> {
    let mut last = None;
    let changes = watch_object(api::<Volume>(client), name).default_backoff().filter_map(move |found| {
        let volume = found.ok().flatten();
        let deleted = volume.as_ref().and_then(deleted_uuid);
        let endpoint = volume.and_then(|volume| volume.status?.endpoint);
        let is_new = endpoint.is_some_and(|endpoint| last.replace(endpoint.clone()) != Some(endpoint));
        std::future::ready((is_new || deleted.is_some()).then_some(deleted))
    });
    changes.chain(stream::pending()).boxed()
}

/// Returns the record with rotated keys once the engine that serves the volume can be expected to have them. A kernel
/// without multipath authenticates as soon as it gets new keys, and deletes the controller if they are rejected. The keys must
/// therefore have been `seen` by the previous call, and the manager that delivers them must be running.
async fn rotated(
    client: &Client,
    volume: &Volume,
    record: &Record,
    nqn: &str,
    seen: &mut Option<Record>,
) -> Option<Record> {
    let newer =
        fetch(client, &record.kubeconfig, volume, nqn).await.ok()?.newer.filter(|newer| newer.keys != record.keys)?;
    let was_seen = seen.replace(newer.clone()).as_ref() == Some(&newer);
    let node = api::<Node>(client).get(&volume.status.as_ref()?.current_node_id).await.ok()?;
    (was_seen && condition::is_true(&node.status?.conditions, CONDITION_READY)).then_some(newer)
}

/// Whether the API server has rejected a client's key or grant. An expired certificate fails earlier, in the TLS handshake. The
/// rejection of another kubeconfig does not affect the host's attachment.
fn is_client_rejected(nqn: &str, error: &kube::Error) -> bool {
    name_in(nqn).is_some() && matches!(error, kube::Error::Api(status) if matches!(status.code, 401 | 403))
}

/// The time since which the API server has rejected this client while its device has not served I/O.
#[derive(Default)]
struct Revocation(Option<Instant>);

impl Revocation {
    /// Records an observation, and returns whether the client has lost the volume.
    fn observe(&mut self, is_rejected: bool, is_serving: bool, now: Instant) -> bool {
        self.0 = (is_rejected && !is_serving).then_some(self.0.unwrap_or(now));
        self.0.is_some_and(|since| now.duration_since(since) >= PATIENCE)
    }
}

/// Waits until this machine may connect a recorded volume, or the record is deleted. Fails if this machine is a clone.
async fn wait_for_identity(state: &State, name: &str) -> Result<()> {
    let mut is_reported = false;
    while let Ok(Some(record)) = state.load(name) {
        let cluster = within(API_TIMEOUT, client(&record.kubeconfig)).await.ok();
        if host_identity::verify(state, cluster.as_ref(), name, CONNECTION_EXPIRY * 2).await? {
            host_identity::set_own(name, true);
            break;
        }
        if host_identity::may_connect_offline(state, name) {
            break;
        }
        if !std::mem::replace(&mut is_reported, true) {
            tracing::info!(volume = name, "not connected: waiting for an API server to accept this host");
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Follows one volume until its record is deleted, and logs each change of its state.
async fn follow_volume(state: State, name: String) {
    // After a reboot, the driver must be loaded before it can be probed. The connection reports a failure to load it.
    if let Ok(Some(record)) = state.load(&name) {
        let _ = tokio::task::spawn_blocking(move || load_driver(record.endpoint.transport)).await;
        if let Err(error) = wait_for_identity(&state, &name).await {
            tracing::warn!(volume = name, "{error:#}; then run `addax mount` or `addax connect`");
            // A repeated check would pass during the other machine's next failover.
            while state.record_file(&name).exists() && !host_identity::has_device(&state, &name) {
                sleep(POLL_INTERVAL).await;
            }
        }
    }
    let mut cached = None::<Client>;
    let mut changes = stream::pending::<Option<String>>().boxed();
    let mut deleted = None::<String>;
    let mut reported = String::new();
    let mut seen = None;
    let mut is_serving = false;
    let mut revocation = Revocation::default();
    // The endpoint and keys that could not be stored. An outage of the API server must not bring the old ones back.
    let mut unsaved = None::<Record>;
    let mut last_client = None::<Client>;
    let mut is_own = None::<bool>;
    while state.record_file(&name).try_exists().unwrap_or(true) {
        let is_new_client = cached.is_none();
        let mut rejected = None::<String>;
        let refresh = async {
            let record = state.load(&name)?.context("it was disconnected")?;
            // A failed request drops the client, so that the next one reads a replaced kubeconfig.
            let client = match cached.take() {
                Some(client) => client,
                None => client(&record.kubeconfig).await.or_else(|error| last_client.clone().ok_or(error))?,
            };
            last_client = Some(client.clone());
            let nqn = state.nqn()?;
            let found = api::<Volume>(&client).get(&name).await;
            if found.as_ref().is_err_and(|error| is_client_rejected(&nqn, error)) {
                rejected = Some(record.endpoint.uuid.clone());
            }
            let volume = found.map_err(api_error)?;
            deleted = deleted_uuid(&volume);
            let is_current = volume.status.as_ref().and_then(|status| status.endpoint.as_ref())
                == Some(&record.endpoint)
                && record.contents.as_ref().is_some_and(|device| !ContentsVersion::of(&volume).replaces(device));
            let update = match is_serving && is_current {
                true => {
                    Update { newer: rotated(&client, &volume, &record, &nqn, &mut seen).await, ..Update::default() }
                }
                false => fetch(&client, &record.kubeconfig, &volume, &nqn).await?,
            };
            anyhow::Ok((client, update))
        };
        let refreshed = within(API_TIMEOUT, refresh).await;
        let (update, problem) = match refreshed {
            Ok((client, update)) => {
                if is_new_client {
                    changes = volume_changes(&client, &name);
                }
                cached = Some(client);
                (update, String::new())
            }
            Err(error) => (
                Update { newer: unsaved.take(), ..Update::default() },
                format!("; cannot check the volume's endpoint: {error:#}"),
            ),
        };
        let is_revoked = revocation.observe(rejected.is_some(), is_serving, Instant::now());
        let lost = rejected.filter(|_| is_revoked).or_else(|| deleted.clone());
        let newer = update.newer.clone();
        let lacks_device = !is_serving && !host_identity::has_device(&state, &name);
        // An existing device, such as one of version 0.1, is claimed only while it serves I/O, so that no failover waits.
        if let Some(client) = cached.as_ref().filter(|_| lacks_device || (is_serving && is_own.is_none())) {
            is_own = host_identity::claim(&state, client, &name, true).await.ok().or(is_own);
        }
        let result = if lacks_device && is_own == Some(false) {
            Err(host_identity::claimed_elsewhere(&state, &name))
        } else {
            state.converge(cached.clone(), &name, Update { deleted: lost, ..update }).await
        };
        let stored = state.load(&name).ok().flatten();
        unsaved = newer.filter(|new| stored.is_some_and(|old| old.endpoint != new.endpoint || old.keys != new.keys));
        is_serving = result.is_ok();
        let report = match result {
            Ok(device) => format!("connected as {}{problem}", device.display()),
            Err(error) => format!("not connected: {error:#}{problem}"),
        };
        if report != reported {
            tracing::info!(volume = name, "{report}");
            reported = report;
        }
        deleted = timeout(POLL_INTERVAL, changes.next()).await.ok().flatten().flatten().or(deleted);
    }
}

/// Runs `addax disconnect`: removes the device, and detaches the volume unless other hosts may use it.
pub async fn disconnect(name: &str, state: State, force: bool, quiet: bool) -> Result<()> {
    validate_volume_name(name)?;
    ensure!(!mount::is_recorded(&state, name), "volume {name} is mounted on this machine; run `addax unmount {name}`");
    let _bar = progress(quiet, format!("{name}: disconnecting"));
    if force {
        let host = PlainHost::new(state.nqn()?, &state.state_dir);
        let deadline = Instant::now() + PATIENCE.min(Duration::from_secs(state.timeout));
        while host.has_device(name)? && !host.serves(name)? && Instant::now() < deadline {
            sleep(POLL_INTERVAL / 4).await;
        }
    }
    let removed = state.locked(name, move |state, volume, host| {
        let record = state.load(volume).transpose();
        let record = record.with_context(|| format!("volume {volume} is not connected on this machine"))?;
        // A damaged record must not prevent the removal of the device.
        if host.serves(volume)? {
            host.disconnect(volume)?;
        } else if force {
            State::remove_device(volume, &host, "the disconnection is forced")?;
        } else {
            host.disconnect(volume)
                .with_context(|| format!("volume {volume} is unreachable; pass --force if it is lost"))?;
        }
        remove_record(&state.record_file(volume));
        Ok(record)
    });
    let record = removed.await?;
    let detached = async { detach(&state, &record.ok().context("its record was damaged")?.kubeconfig, name).await };
    detached.await.with_context(|| {
        format!("the device is removed, but the volume is still attached; run `addax volume detach {name}`")
    })
}

/// Records that this host has no device, and detaches the volume if its tickets allow only this host.
pub(super) async fn detach(state: &State, kubeconfig: &Path, name: &str) -> Result<()> {
    let limit = Duration::from_secs(state.timeout);
    let client = client(kubeconfig).await?;
    let nqn = state.nqn()?;
    let volumes = api::<Volume>(&client);
    let found = within(API_TIMEOUT, async { Ok(volumes.get_opt(name).await) }).await?;
    // The API servers remove the ticket of a client that has lost its grant.
    if found.is_err_and(|error| is_client_rejected(&nqn, &error)) {
        eprintln!("warning: this client no longer has access to volume {name}, so only the device was removed");
        return Ok(());
    }
    if !host_identity::may_detach(state, &client, name).await {
        eprintln!(
            "warning: volume {name} stays attached, because another machine appears to have this host's identity; if none \
             does, run `addax volume detach {name}`"
        );
        return Ok(());
    }
    let detached = async {
        if super::mount::is_recorded(state, name)
            && tickets::get(&client, name).await.is_ok_and(|found| tickets::hosts(&found.spec) == [nqn.as_str()])
        {
            super::format::before_detach(&client, name).await;
        }
        let machine = Machine::local(state)?;
        if tickets::leave(&client, name, &machine).await? {
            // Another host may attach the volume before it is seen to be detached.
            let closed = [VolumeState::Detached, VolumeState::Creating, VolumeState::Deleting];
            let is_attached =
                |volume: Volume| volume.status.is_some_and(|at| !closed.contains(&at.state) && !at.maintenance);
            while volumes.get_opt(name).await.map_err(api_error)?.is_some_and(is_attached)
                && !volume::is_held(&client, name, TicketType::is_for_hosts).await?
            {
                sleep(POLL_INTERVAL / 20).await;
            }
        }
        if state.record_file(name).exists() && !hosts_of(&client, name).await?.contains(&nqn) {
            // The record could not be deleted, so the follower may have connected again.
            state.locked(name, |_, volume, host| Ok(host.disconnect(volume)?)).await?;
        }
        host_identity::set_own(name, false);
        anyhow::Ok(())
    };
    timeout(limit, detached).await.with_context(|| format!("volume {name} was not detached within {limit:?}"))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_loses_its_device_only_if_it_stays_both_rejected_and_disconnected() {
        let began = Instant::now();
        for (is_rejected, is_serving, is_lost) in [(true, false, true), (true, true, false), (false, false, false)] {
            let mut revocation = Revocation::default();
            assert!(!revocation.observe(true, false, began));
            assert_eq!(revocation.observe(is_rejected, is_serving, began + PATIENCE), is_lost);
            assert_eq!(revocation.observe(true, false, began + PATIENCE * 2), is_lost);
        }
    }

    #[test]
    fn a_lock_needs_no_write_access() {
        // Not even root can open a directory for writing.
        let directory = tempfile::tempdir().unwrap();
        let held = open_lock(directory.path()).unwrap();
        held.lock().unwrap();
        assert!(open_lock(directory.path()).unwrap().try_lock().is_err());
    }

    #[test]
    fn only_a_host_that_may_skip_authentication_is_told_to() {
        let kind = std::io::ErrorKind::Unsupported;
        let explain =
            |nqn: &str| with_alternative(std::io::Error::new(kind, kernel::NoAuthentication).into(), nqn, false);
        let error = explain(&random_nqn());
        assert_eq!(error.kind(), ErrorKind::NoAuthentication);
        assert!(error.to_string().contains("--no-auth"));
        assert!(!explain("nqn.2026-11.io.addax:client:a:1").to_string().contains("--no-auth"));
        assert!(
            !with_alternative(std::io::Error::from(kind).into(), &random_nqn(), false)
                .to_string()
                .contains("--no-auth")
        );
    }

    #[test]
    fn the_nqn_follows_the_kubeconfig_unless_a_volume_is_connected() {
        let directory = tempfile::tempdir().unwrap();
        let state = State { state_dir: directory.path().to_owned(), timeout: 1 };
        let assigned = |uid: u32| Some(format!("nqn.2026-11.io.addax:client:a:{uid}"));
        let own = state.use_nqn(None).unwrap();
        assert_eq!(state.use_nqn(None).unwrap(), own);
        assert_eq!(state.use_nqn(assigned(1)).ok(), assigned(1));

        fs::write(state.record_file("v"), "").unwrap();
        assert!(state.use_nqn(assigned(2)).is_err() && state.use_nqn(None).is_err());
        assert_eq!(state.use_nqn(assigned(1)).ok(), assigned(1));
        assert_eq!(state.nqn().ok(), assigned(1));

        fs::remove_file(state.record_file("v")).unwrap();
        assert_eq!(name_in(&state.use_nqn(None).unwrap()), None);
    }
}
