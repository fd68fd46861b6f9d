//! `addax mount`, `addax unmount` and the volume plugin: a volume as a file system of this machine (ADR 70).
//!
//! ```text
//! <state>/mounts/VOLUME.json    where the volume is mounted, and for whom
//! <state>/mounts/VOLUME.lock    held by the command, request or follower that changes the mount
//! ```
//!
//! The device comes from `addax connect`, and the file system from the library `addax_host`. `rules` decides which host
//! may mount, and `follower` maintains the mounts.
//!
//! *Invariants.* A record applies only to the volume with its UUID. A file system is mounted only after the API server has
//! shown this host as the only allowed one, on a device that the engine has admitted. A host removes its old device before it
//! requests a volume.
//!
//! *Failures.* A record without users is written before the volume is attached, and deleted after it is detached. The follower
//! releases such a volume, so an interrupted command leaves nothing attached.

mod callers;
mod follower;
mod force;
pub(crate) mod health;
pub mod launch;
pub mod list;
pub mod plugin;
mod rules;

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_api::name::{engine_name, validate_volume_name};
use addax_api::volume::LABEL_ENCRYPTED;
use addax_api::{Engine, EngineStatus, InstanceState, Volume};
use addax_client::format::{self, Event};
use addax_client::{api, api_error, existing, text, tickets, within};
use addax_host::host::{Device, FileSystem};
use addax_host::linux::plain_mount::find_opener;
use addax_host::plain_host::PlainHost;
use addax_host::plain_mount::{MountSpec, MountState, PlainMount};
use addax_standalone::access::client::name_in;
use addax_standalone::layout::write_durable;
use anyhow::{Context, Result, bail, ensure};
use kube::Client;
use kube::api::{Patch, PatchParams};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use self::rules::{Claim, GRACE, Holder, Presence, Step};
use crate::connect::{self, API_TIMEOUT};
use crate::identity;
use crate::state::{HostState, open_lock, remove_record};

pub(crate) use self::follower::{close_mappings, follow};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which udev may have a device open after a change.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum duration of a step on this machine. It restarts while a large file system is being checked.
const STEP_TIMEOUT: Duration = Duration::from_secs(7200);

/// How a volume is attached.
#[derive(Debug, Default, clap::Args)]
pub struct Access {
    /// Node on which a detached volume's engine starts. Defaults to a ready node with one of its replicas.
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    security: connect::Security,
    /// Take the volume over from another host at once. That host's I/O fails, and the writes that it has cached are lost.
    #[arg(long)]
    force: bool,
}

/// Parses the name of a file system with which a volume can be formatted.
pub fn parse_file_system(text: &str) -> Result<FileSystem> {
    FileSystem::named(text).context("must be ext4, xfs or btrfs")
}

/// For whom a volume is mounted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Users {
    /// The volume is being mounted for the first time, or is being released.
    None,
    /// `addax mount`. The mount returns after a reboot.
    Machine,
    /// The callers of the volume plugin during one boot.
    Containers { boot: String, callers: BTreeSet<String> },
}

impl Users {
    /// Returns the users that remain in the boot with this ID.
    fn during(self, current: &str) -> Self {
        match self {
            Self::Containers { boot, callers } if boot != current || callers.is_empty() => Self::None,
            users => users,
        }
    }
}

/// A mounted volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    kubeconfig: PathBuf,
    /// UUID of the volume.
    uuid: String,
    spec: MountSpec,
    users: Users,
}

pub(crate) fn boot_id() -> Result<String> {
    let path = "/proc/sys/kernel/random/boot_id";
    Ok(fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?.trim().to_owned())
}

fn record_file(state: &HostState, volume: &str) -> PathBuf {
    state.state_dir.join("mounts").join(format!("{volume}.json"))
}

/// Whether the volume is mounted on this machine, or is meant to be.
pub(crate) fn is_recorded(state: &HostState, volume: &str) -> bool {
    record_file(state, volume).exists()
}

/// The names of the volumes that have a record.
fn recorded(state: &HostState) -> Vec<String> {
    let entries = fs::read_dir(state.state_dir.join("mounts")).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".json")?.to_owned())).collect()
}

fn load(state: &HostState, volume: &str) -> Result<Option<Record>> {
    let path = record_file(state, volume);
    let text = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let damaged = || format!("{} is damaged; delete it, and mount the volume again", path.display());
    let record: Record = serde_json::from_slice(&text).with_context(damaged)?;
    Ok(Some(Record { users: record.users.during(&boot_id()?), ..record }))
}

/// Returns the volume whose record has this mount point.
fn volume_at(state: &HostState, directory: &Path) -> Option<String> {
    let is_there =
        |volume: &String| matches!(load(state, volume), Ok(Some(record)) if record.spec.directory == directory);
    recorded(state).into_iter().find(is_there)
}

/// Returns an absolute path without symbolic links. The path need not exist, and may be a dead mount.
pub fn resolve(path: &Path) -> Result<PathBuf> {
    let path = std::path::absolute(path)?;
    let real = |ancestor: &Path| Some(ancestor.canonicalize().ok()?.join(path.strip_prefix(ancestor).ok()?));
    let real = path.ancestors().find_map(real).with_context(|| format!("cannot resolve {}", path.display()))?;
    Ok(real.components().collect())
}

/// Creates a directory and its parents so that all users can enter them, which the process's umask would prevent.
fn create_directory(path: &Path) -> io::Result<()> {
    let missing: Vec<_> = path.ancestors().take_while(|ancestor| !ancestor.exists()).collect();
    fs::create_dir_all(path)?;
    missing.into_iter().try_for_each(|created| fs::set_permissions(created, Permissions::from_mode(0o755)))
}

/// Reads a volume, and determines who has it.
async fn observe(client: &Client, name: &str, nqn: &str) -> Result<(Volume, Holder)> {
    within(API_TIMEOUT, async {
        let volume = existing::<Volume>(client, name).await?;
        let holder = Holder::of(&volume.spec, &tickets::get(client, name).await?, nqn);
        Ok((volume, holder))
    })
    .await
}

/// Returns the status of the volume's engine, if it is running.
pub(crate) async fn running_engine(client: &Client, name: &str) -> Result<Option<EngineStatus>> {
    let engines = api::<Engine>(client);
    let engine = within(API_TIMEOUT, async { engines.get_opt(&engine_name(name)).await.map_err(api_error) }).await?;
    Ok(engine.and_then(|engine| engine.status).filter(|status| status.current_state == InstanceState::Running))
}

/// Returns what the volume's engine reports about its holder.
async fn presence(client: &Client, name: &str, holder: &Holder) -> Result<Presence> {
    let Holder::Other { host, .. } = holder else { return Ok(Presence::Unknown) };
    Ok(match running_engine(client, name).await? {
        None => Presence::Unknown,
        Some(status) if status.connected_hosts.contains(host) => Presence::Connected,
        Some(_) => Presence::Disconnected,
    })
}

/// Whether the engine admits no host except `nqn`. It follows the tickets with a delay.
async fn others_are_fenced(client: &Client, name: &str, nqn: &str) -> Result<bool> {
    let status = running_engine(client, name).await?;
    Ok(status.is_some_and(|at| at.allowed_hosts.iter().all(|host| host == nqn || at.denied_hosts.contains(host))))
}

/// Records that a volume is encrypted, from which the CSI driver derives its usable size.
async fn label_encrypted(client: &Client, name: &str) -> Result<()> {
    let volumes = api::<Volume>(client);
    let patch = Patch::Merge(serde_json::json!({"metadata": {"labels": {LABEL_ENCRYPTED: "true"}}}));
    let params = PatchParams::default();
    within(API_TIMEOUT, async { volumes.patch(name, &params, &patch).await.map(drop).map_err(api_error) }).await
}

/// The exclusive right to change the mount of one volume, among all processes of this machine.
struct Mount {
    state: HostState,
    name: String,
    _lock: File,
}

impl Mount {
    async fn lock(state: &HostState, name: &str) -> Result<Self> {
        let directory = state.state_dir.join("mounts");
        fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
        let file = open_lock(&directory.join(format!("{name}.lock")))?;
        let deadline = Instant::now() + Duration::from_secs(state.timeout);
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Self { state: state.clone(), name: name.to_owned(), _lock: file }),
                Err(TryLockError::Error(error)) => return Err(error.into()),
                Err(TryLockError::WouldBlock) => {}
            }
            ensure!(Instant::now() < deadline, "another process is still mounting or unmounting volume {name}");
            sleep(POLL_INTERVAL / 5).await;
        }
    }

    fn limit(&self) -> Duration {
        Duration::from_secs(self.state.timeout)
    }

    fn load(&self) -> Result<Option<Record>> {
        load(&self.state, &self.name)
    }

    fn save(&self, record: &Record) -> Result<()> {
        write_durable(&record_file(&self.state, &self.name), &serde_json::to_vec(record)?, 0o600)
    }

    /// Records that the volume has no users. On a full file system, the shorter record overwrites the old one in place.
    fn save_unused(&self, record: &Record) -> Result<()> {
        let unused = Record { users: Users::None, ..record.clone() };
        if self.save(&unused).is_ok() {
            return Ok(());
        }
        let file = File::options().write(true).open(record_file(&self.state, &self.name))?;
        let mut text = serde_json::to_vec(&unused)?;
        text.resize(text.len().max(usize::try_from(file.metadata()?.len())?), b' ');
        file.write_all_at(&text, 0)?;
        Ok(file.sync_data()?)
    }

    /// Whether the volume was deleted, detached or taken over.
    async fn is_lost(&self, record: &Record) -> Result<bool> {
        let client = addax_standalone::client_from_file(&record.kubeconfig).await?;
        let volume = api::<Volume>(&client).get_opt(&self.name).await.map_err(api_error)?;
        let Some(volume) = volume.filter(|volume| volume.uuid() == record.uuid) else { return Ok(true) };
        let attachment = tickets::get(&client, &self.name).await?;
        Ok(Holder::of(&volume.spec, &attachment, &self.state.nqn()?).excludes_this_host())
    }

    /// Runs `work` on a blocking thread. It does not hold the lock of the connections, so it never delays a failover.
    async fn blocking<T: Send + 'static>(
        &self,
        record: &Record,
        work: impl FnOnce(&PlainMount) -> addax_host::Result<T> + Send + 'static,
    ) -> Result<T> {
        let local = record.spec.local(&self.name);
        let mut task = tokio::task::spawn_blocking(move || work(&local));
        let late = || format!("the device of volume {} does not respond; see the kernel log", self.name);
        loop {
            match timeout(STEP_TIMEOUT, &mut task).await {
                Err(_) if addax_host::linux::is_long_command_running() => {}
                result => return Ok(result.with_context(late)???),
            }
        }
    }

    /// Returns the volume's device, if it serves I/O.
    fn device(&self, record: &Record) -> Result<Option<Device>> {
        Ok(PlainHost::new(self.state.nqn()?, &self.state.state_dir).serving_device(&self.name, &record.uuid)?)
    }

    /// Closes the volume's dm-crypt mapping, unless it is in use or belongs to another state directory or the CSI driver.
    async fn close_mapping(&self, record: &Record) -> Result<()> {
        let Self { state, name, .. } = self;
        let limit = self.limit();
        if state.record_file(name).exists() || !PlainHost::new(state.nqn()?, &state.state_dir).has_device(name)? {
            self.blocking(record, move |local| local.close(limit)).await?;
        }
        Ok(())
    }

    /// Removes the device of a volume that this host has lost.
    async fn remove_device(&self) -> Result<()> {
        let reason = "the volume was detached, or another host has taken it over";
        self.state.locked(&self.name, |_, volume, host| HostState::remove_device(volume, &host, reason)).await
    }

    /// Removes the remains of a lost mount. A host that cannot mount the volume must not take it from another one.
    async fn clear_mount_point(&self, record: &Record) -> Result<()> {
        let limit = self.limit();
        self.remove_device().await?;
        let clear = move |local: &PlainMount| {
            local.prepare(limit)?;
            local.remove_copies()?;
            local.close_outdated(None, limit)
        };
        self.blocking(record, clear).await?;
        let directory = &record.spec.directory;
        create_directory(directory).with_context(|| format!("cannot create {}", directory.display()))?;
        if record.users == Users::Machine && record.spec.state(&self.name)? == MountState::Absent {
            // The directory may be new, and the takeover may still fail.
            let _ = self.blocking(record, |local| local.set_immutable(true)).await;
        }
        Ok(())
    }

    /// Fails unless the mount may take over the device of `addax connect`, which it will check and later disconnect.
    async fn check_inheritance(&self, record: &Record) -> Result<()> {
        let name = &self.name;
        ensure!(
            record.users == Users::Machine,
            "volume {name} is in use as a block device of this machine; run `addax disconnect {name}` first"
        );
        let deadline = Instant::now() + PROBE_TIMEOUT;
        while let Some(process) = self.device(record)?.and_then(|device| find_opener(&device.path)) {
            ensure!(
                Instant::now() < deadline,
                "volume {name} is in use: process {process} has its device open; stop it"
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Makes this host the only one that the volume allows.
    async fn claim(&self, client: &Client, record: &Record, access: &Access) -> Result<()> {
        let Self { state, name, .. } = self;
        let nqn = state.nqn()?;
        let force = format!("`addax mount {name} DIR --force`");
        let began = Instant::now();
        let mut claim = Claim::new(access.force);
        loop {
            let (volume, holder) = observe(client, name, &nqn).await?;
            let presence = presence(client, name, &holder).await?;
            match claim.observe(holder, presence, began.elapsed()) {
                Step::Keep => return Ok(()),
                Step::Request { replaces } => {
                    let mut node = access.node.clone();
                    if let Some(host) = replaces.first() {
                        self.clear_mount_point(record).await?;
                        tracing::warn!(volume = name, "taking the volume over from host {host}");
                        node = Some(volume.spec.node_id.clone()).filter(|node| !node.is_empty()).or(node);
                    }
                    // A newer marker may belong to a host that has attached the volume since the observation.
                    if !addax_host::format_marker::try_record(client, &volume, Event::Attach).await? {
                        ensure!(began.elapsed() < self.limit(), "volume {name} keeps changing; try again");
                        continue;
                    }
                    let request = connect::request(client, state, name, node, &nqn, access.security, replaces);
                    return within(self.limit(), request).await;
                }
                Step::InUse { host } => bail!(
                    "volume {name} is in use: it is attached for host {host}, which is connected; unmount it there. If that \
                     host has failed, try again in a minute, or run {force}"
                ),
                Step::NeedsForce { host } => bail!(
                    "volume {name} is attached for host {host}; disconnect it there and run `addax volume detach {name}`, \
                     or run {force}"
                ),
                Step::Shared => bail!(
                    "volume {name} is shared, used by Kubernetes or allows several hosts, so it cannot be mounted safely; see \
                     `addax volume show {name}`"
                ),
                Step::Wait => ensure!(
                    began.elapsed() < self.limit(),
                    "volume {name} is attached for another host, which was not seen to be disconnected for {GRACE:?}; see \
                     `addax volume show {name}`, or run {force}"
                ),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Mounts the device in place of a dead or failed mount. `volume` must show this host as its only one.
    async fn mount_device(&self, client: &Client, volume: Volume, record: &Record, device: Device) -> Result<()> {
        let path = record.spec.directory.display();
        let limit = self.limit();
        let prepare = move |local: &PlainMount| {
            // The mount of a container does not keep this one busy.
            if local.has_failed()? && local.is_bound()? { Err(local.failure()) } else { local.prepare(limit) }
        };
        if !self.blocking(record, prepare).await? {
            return Ok(());
        }
        self.blocking(record, PlainMount::remove_copies).await?;
        create_directory(&record.spec.directory).with_context(|| format!("cannot create {path}"))?;
        let is_permanent = record.users == Users::Machine;
        let client = client.clone();
        let mount = move |local: &PlainMount| {
            if is_permanent && let Err(error) = local.set_immutable(true) {
                tracing::warn!("programs can write to the mount point while the volume is not mounted: {error}");
            }
            local.mount(&client, addax_host::format_marker::of(&volume), volume.is_encrypted(), device, limit)
        };
        self.blocking(record, mount).await
    }

    /// Attaches, connects and mounts the volume for `record`, whose UUID is filled in.
    async fn establish(&self, mut record: Record, access: &Access) -> Result<()> {
        let Self { state, name, .. } = self;
        let (client, nqn) = connect::prepare(state, &record.kubeconfig, name).await?;
        let (volume, holder) = observe(&client, name, &nqn).await?;
        ensure!(
            volume.spec.frontend.transport().is_some(),
            "volume {name} has frontend {}, but a mount needs nvmf or rdma",
            text::word(&volume.spec.frontend)
        );
        // A host without the passphrase must not take the volume from another one.
        let needs_label =
            record.spec.passphrase(name, volume.is_encrypted())?.is_some() && volume.is_encrypted().is_none();
        if holder == Holder::ThisHost && access.node.as_ref().is_some_and(|node| *node != volume.spec.node_id) {
            eprintln!("warning: --node is ignored, because volume {name} is already attached; use `addax volume move`");
        }
        volume.uuid().clone_into(&mut record.uuid);
        let is_new = !is_recorded(state, name) && !state.record_file(name).exists();
        // A clone, or a client that enrolls on another machine, has the same NQN, so the engine could not tell the two apart.
        ensure!(
            !is_new || holder != Holder::ThisHost || identity::owns_unrecorded_device(&nqn, name) || {
                !within(API_TIMEOUT, tickets::get(&client, name)).await?.spec.devices.contains_key(&nqn)
            },
            "volume {name} is attached for host {nqn}, but another machine or state directory has its device; unmount it \
             there, or run `addax volume detach {name}`"
        );
        if !is_new && !is_recorded(state, name) {
            self.check_inheritance(&record).await?;
        }
        if holder == Holder::ThisHost && !is_recorded(state, name) {
            format::record(&client, name, Event::Inherit).await?;
        }
        let unused = Record { users: Users::None, ..record.clone() };
        if is_new {
            self.save(&unused)?;
        }
        let mounted = async {
            self.claim(&client, &record, access).await?;
            connect::establish(&client, state, &record.kubeconfig, name, access.security.tls).await?;
            let deadline = Instant::now() + self.limit();
            let (volume, device) = loop {
                let (volume, holder) = observe(&client, name, &nqn).await?;
                ensure!(holder == Holder::ThisHost, "the hosts of volume {name} have just changed; try again");
                if others_are_fenced(&client, name, &nqn).await?
                    && let Some(device) = self.device(&record)?
                {
                    break (volume, device);
                }
                ensure!(Instant::now() < deadline, "volume {name} is not ready; see `addax volume show {name}`");
                sleep(POLL_INTERVAL).await;
            };
            self.mount_device(&client, volume, &record, device.clone()).await?;
            self.save(&record)?;
            // A client may not change labels. The LUKS header then protects the volume alone.
            if needs_label
                && name_in(&nqn).is_none()
                && let Err(error) = label_encrypted(&client, name).await
            {
                tracing::warn!(volume = name, "cannot set the label {LABEL_ENCRYPTED}=true: {error:#}");
            }
            // The volume may be larger than its source, or may have been expanded while it was not mounted.
            if let Err(error) = self.blocking(&record, move |local| local.grow(&device)).await {
                tracing::warn!(volume = name, "{error:#}");
            }
            anyhow::Ok(())
        };
        let result = mounted.await;
        if result.is_err()
            && is_new
            && !state.record_file(name).exists()
            && matches!(identity::claim(state, &client, name, false).await, Ok(false))
        {
            // A clone has attached the volume first, and a release would detach it there.
            remove_record(&record_file(state, name));
            return Err(identity::claimed_elsewhere(state, name));
        }
        if result.is_err()
            && is_new
            && let Err(error) = format::around_removal(&client, name, self.release(&unused)).await
        {
            tracing::warn!(volume = name, "{error:#}");
        }
        if result.is_err() && !is_new && !is_recorded(state, name) && record.spec.state(name)? == MountState::Absent {
            // The volume stays connected as it was before, and its mount point needs no protection.
            let _ = self.blocking(&record, |local| local.set_immutable(false)).await;
        }
        result
    }

    /// Unmounts, disconnects and detaches the volume, and deletes its record. If it cannot be unmounted, nothing changes.
    async fn release(&self, record: &Record) -> Result<()> {
        let Self { state, name, .. } = self;
        let limit = self.limit();
        // The final writes of a host that has lost the volume would wait forever, also those of an unmount that has timed out.
        let is_connected = state.record_file(name).exists() || record.spec.state(name)? == MountState::Live;
        if is_connected
            && self.device(record)?.is_none()
            && within(API_TIMEOUT, self.is_lost(record)).await.unwrap_or(false)
        {
            self.remove_device().await?;
        }
        if matches!(record.spec.state(name)?, MountState::Live | MountState::Dead) {
            let unmounted = self.blocking(record, move |local| local.unmount_unless_bound(limit)).await;
            unmounted.with_context(|| {
                format!("cannot unmount volume {name}; stop the processes that use it, or pass --force if it is lost")
            })?;
        }
        // A full file system must not keep the volume attached.
        if let Err(error) = self.save_unused(record) {
            tracing::warn!(volume = name, "{error:#}");
        }
        if record.spec.state(name)? == MountState::Absent {
            self.blocking(record, PlainMount::remove_copies).await?;
            // These steps fail if the directory never had the attribute or does not exist, which is harmless.
            if record.spec.directory.starts_with(plugin::MOUNT_POINTS) {
                let _ = self.blocking(record, |local| local.set_immutable(false)).await;
                let _ = fs::remove_dir(&record.spec.directory);
            } else {
                let _ = self.blocking(record, PlainMount::release_mount_point).await;
            }
        }
        let disconnected = async {
            self.close_mapping(record).await?;
            let disconnect = state.locked(name, |state, volume, host| {
                // Without a record, a device of this volume belongs to another state directory.
                let file = state.record_file(volume);
                if file.exists() {
                    host.disconnect(volume)?;
                    remove_record(&file);
                }
                Ok(())
            });
            disconnect.await?;
            connect::detach(state, &record.kubeconfig, name).await
        };
        disconnected.await.with_context(|| {
            format!(
                "volume {name} is unmounted, but still attached; the service addax-connect keeps trying to detach it, and \
                 `addax unmount {name} --force` stops waiting"
            )
        })?;
        remove_record(&record_file(state, name));
        Ok(())
    }

    /// Returns the record if the volume has users, and otherwise finishes an interrupted release that `spec` does not resume.
    async fn current(&self, spec: &MountSpec) -> Result<Option<Record>> {
        let Some(record) = self.load()? else { return Ok(None) };
        if record.users != Users::None {
            return Ok(Some(record));
        }
        if record.spec.directory != spec.directory {
            self.release(&record).await?;
        }
        Ok(None)
    }
}

/// Waits until the volume is mounted as its record says, and returns the mount point.
pub async fn wait_mounted(state: &HostState, name: &str) -> Result<PathBuf> {
    let deadline = Instant::now() + Duration::from_secs(state.timeout);
    loop {
        let record = load(state, name)?.filter(|record| record.users == Users::Machine);
        let record =
            record.with_context(|| format!("volume {name} has no mount here; run `addax mount {name} DIR`"))?;
        if record.spec.state(name)? == MountState::Live && !record.spec.local(name).has_failed()? {
            return Ok(record.spec.directory);
        }
        ensure!(Instant::now() < deadline, "volume {name} is not mounted yet; see `journalctl -u addax-connect`");
        sleep(POLL_INTERVAL).await;
    }
}

/// Attaches, connects and mounts a volume. The mount point in `spec` must come from [`resolve`]. An existing mount of the volume
/// provides the settings that `spec` omits.
pub async fn mount(
    state: &HostState,
    kubeconfig: PathBuf,
    name: &str,
    mut spec: MountSpec,
    access: &Access,
) -> Result<()> {
    let directory = spec.directory.clone();
    let path = directory.display();
    let fs_type = spec.file_system;
    let mount = Mount::lock(state, name).await?;
    let found = spec.state(name)?;
    ensure!(found != MountState::Foreign, "another file system is mounted at {path}; choose another directory");
    if let Some(other) = volume_at(state, &directory).filter(|other| other != name) {
        bail!("{path} is the mount point of volume {other}; choose another directory, or run `addax unmount {other}`");
    }
    // The inner mount would keep a dead outer one busy, and could precede it after a reboot. Existing mounts remain valid.
    if volume_at(state, &directory).is_none()
        && let Some(outer) = directory.ancestors().find_map(|parent| volume_at(state, parent))
    {
        bail!("{path} is inside the mount of volume {outer}; choose a directory outside it, and add a symbolic link");
    }
    match mount.current(&spec).await? {
        Some(old) => {
            ensure!(old.users == Users::Machine, "volume {name} is mounted for containers; stop them first");
            spec.file_system = spec.file_system.or(old.spec.file_system);
            if spec.options.is_empty() {
                spec.options.clone_from(&old.spec.options);
            }
            if spec.passphrase_file.is_none() {
                spec.passphrase_file.clone_from(&old.spec.passphrase_file);
            }
            let is_same = spec.passphrase_file == old.spec.passphrase_file
                && spec.options == old.spec.options
                && (fs_type.is_none() || fs_type == old.spec.mounted_file_system());
            ensure!(
                old.spec.directory == directory && (is_same || found != MountState::Live),
                "volume {name} is already mounted at {} (file system: {}; options: {}; passphrase file: {}); to mount it \
                 differently, run `addax unmount {name}` first",
                old.spec.directory.display(),
                old.spec.mounted_file_system().map_or("unknown", |found| found.name()),
                text::list(&old.spec.options),
                old.spec.passphrase_file.as_deref().unwrap_or(Path::new("none")).display()
            );
            if found == MountState::Live {
                spec = old.spec;
            }
        }
        None => ensure!(
            found != MountState::Absent || fs::read_dir(&directory).into_iter().flatten().next().is_none(),
            "{path} is not empty, and the volume would hide its files; choose an empty directory"
        ),
    }
    let record = Record { kubeconfig, uuid: String::new(), spec, users: Users::Machine };
    mount.establish(record, access).await
}

/// Returns the name of the mounted volume that `target` identifies by its name or by its mount point.
pub fn find(state: &HostState, target: &str) -> Result<String> {
    if validate_volume_name(target).is_ok() && is_recorded(state, target) {
        return Ok(target.to_owned());
    }
    volume_at(state, &resolve(Path::new(target))?).with_context(|| {
        format!("{target} is neither a volume nor a directory that `addax mount` has mounted on this machine")
    })
}

/// Unmounts, disconnects and detaches a volume. Only a forced unmount of a volume whose record is unreadable uses `kubeconfig`.
pub async fn unmount(state: &HostState, kubeconfig: Option<PathBuf>, name: &str, force: bool) -> Result<()> {
    if force && load(state, name).is_err() {
        // Without a kubeconfig, only the detach fails.
        force::unmount_without_record(state, name, kubeconfig.unwrap_or_default()).await?;
    } else if force {
        force::unmount(state, name).await?;
    } else {
        let mount = Mount::lock(state, name).await?;
        if let Some(record) = mount.load()? {
            ensure!(
                !matches!(record.users, Users::Containers { .. }),
                "volume {name} is mounted for containers; stop them, or pass --force if they no longer run"
            );
            mount.release(&record).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_mounts_of_containers_end_with_the_boot() {
        let containers = |callers: &[&str]| Users::Containers {
            boot: "first".to_owned(),
            callers: callers.iter().map(|caller| (*caller).to_owned()).collect(),
        };
        assert_eq!(containers(&["a"]).during("first"), containers(&["a"]));
        assert_eq!(containers(&["a"]).during("second"), Users::None);
        assert_eq!(containers(&[]).during("first"), Users::None);
        assert_eq!(Users::Machine.during("second"), Users::Machine);
    }

    #[test]
    fn a_mount_point_has_one_path_before_and_after_it_is_created() {
        let root = tempfile::tempdir().unwrap();
        let real = root.path().canonicalize().unwrap();
        std::os::unix::fs::symlink(&real, real.join("link")).unwrap();
        let given = real.join("link/new/data/");
        assert_eq!(resolve(&given).unwrap(), real.join("new/data"));
        create_directory(&real.join("new/data")).unwrap();
        assert_eq!(resolve(&given).unwrap().as_os_str(), real.join("new/data").as_os_str());
    }
}
