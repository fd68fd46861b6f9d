//! `addax connect` and `addax disconnect`: a volume as a block device of this machine (ADR 52).
//!
//! This module reads and changes the API objects. [`PlainHost`] decides what happens to the device (ADR 91).
//!
//! *Invariant.* Only `addax connect VOLUME` attaches a volume, so a volume that an operator has detached stays detached.
//!
//! *Failures.* I/O waits while no engine is reachable.

mod follower;
mod freeze;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use addax_api::access::{ENTRY_PSK, Frontend, Initiator, Transport};
use addax_api::name::volume_of_replica;
use addax_api::node::CONDITION_READY;
use addax_api::volume::VolumeState;
use addax_api::volume_attachment::TicketType;
use addax_api::{Node, Volume, VolumeAttachment, condition, readmission};
use addax_client::tickets::HostArgs;
use addax_client::{
    api, api_error, existing, format, host_secret, ignore_not_found, members, tickets, volume, wait_until, with_reason,
    within,
};
use addax_credentials::Identity;
use addax_host::cluster::Access;
use addax_host::connection::Request;
use addax_host::linux::{choose_initiator, hide_keys, kernel};
use addax_host::plain_host::{PlainHost, Record, Update};
use addax_host::{Error, ErrorKind};
use addax_plan::model::predicates::attachment_obstacle;
use addax_standalone::access::client::{host_nqn, name_in};
use addax_standalone::client_from_file as client;
use anyhow::{Context, Result, anyhow, bail, ensure};
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt};
use serde_json::json;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use crate::identity::{self, CONNECTION_EXPIRY, Machine};
use crate::mount;
use crate::state::{ENROLL, HostState, STATE_DEFAULT, remove_record};

pub use self::follower::follow;

pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(2);
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a device must be unreachable before a forced command or a revocation removes it. A failover takes less.
pub(crate) const PATIENCE: Duration = Duration::from_secs(15);
/// The systemd unit that runs [`follow`].
pub const SERVICE: &str = "addax-connect.service";

/// How the connections of a new attachment are protected.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct Security {
    /// Connect only with TLS. An administrator's kubeconfig generates the key. A client uses TLS if its grant has a key, even
    /// without this option.
    #[arg(long)]
    pub(crate) tls: bool,
    /// Attach the volume without authentication, for kernels that do not support it. Any process that reaches the port and
    /// knows this host's NQN can then use the volume. Needs an administrator's kubeconfig.
    #[arg(long, conflicts_with = "tls")]
    pub(crate) no_auth: bool,
}

/// Runs the connection sequence once, and returns the device if it serves I/O.
async fn converge(state: &HostState, client: Option<Client>, volume: &str, update: Update) -> Result<PathBuf> {
    state
        .locked(volume, move |state, volume, host| {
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
pub(crate) async fn choose_node(client: &Client, volume: &str) -> Result<String> {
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
    state: &HostState,
    name: &str,
    node: Option<String>,
    nqn: &str,
    security: Security,
) -> Result<()> {
    let hosts = hosts_of(client, name).await?;
    if hosts.iter().any(|host| host == nqn) {
        // A clone has the same NQN, and so has a client that enrolls on another machine or whose kubeconfig is copied.
        let is_elsewhere = !identity::owns_unrecorded_device(nqn, name)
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
pub(crate) async fn request(
    client: &Client,
    state: &HostState,
    name: &str,
    node: Option<String>,
    nqn: &str,
    security: Security,
    replaces: Vec<String>,
) -> Result<()> {
    let Security { tls, no_auth } = security;
    // A host that cannot connect must not take the volume from another one.
    let initiator = choose_initiator(Transport::Tcp, !no_auth, tls)
        .map_err(|error| anyhow!("volume {name} was not attached: {}", with_alternative(error.into(), nqn, false)))?;
    if initiator != Initiator::Kernel {
        eprintln!("Volume {name} uses {}.", initiator.describe());
    }
    // The kernel would reconnect an old device as soon as this host is allowed. The status of a detached volume may be
    // outdated, and does not show whether another host has written to it.
    state.locked(name, |_, volume, host| HostState::remove_device(volume, &host, "the volume was detached")).await?;
    let node = if let Some(node) = node { node } else { choose_node(client, name).await? };
    let host_secret = match tls && name_in(nqn).is_none() {
        true => Some(tickets::tls_secret(client, &existing::<Volume>(client, name).await?, nqn).await?),
        false => None,
    };
    // A ticket with failover also lets a planned stop of the node move the volume.
    let failover = initiator == Initiator::Userspace || kernel::local().multipath() != Some(false);
    if !failover {
        eprintln!("warning: this kernel has no NVMe multipath, so volume {name} cannot fail over; see `addax doctor`");
    }
    let hosts = HostArgs { host_nqn: vec![nqn.to_owned()], host_secret, no_auth, failover, ..HostArgs::default() };
    let machine = Some(Machine::local(state)?.parameter());
    let hosts = HostArgs { yes: !replaces.is_empty(), replaces: Some(replaces), machine, ..hosts };
    volume::request_attachment(client, name, &node, &hosts).await
}

/// Attaches and connects a volume, and returns its device. The engine of a detached volume starts on `node`, if one is given.
pub async fn connect(
    state: &HostState,
    kubeconfig: &Path,
    name: &str,
    node: Option<String>,
    security: Security,
) -> Result<PathBuf> {
    let (client, nqn) = prepare(state, kubeconfig, name).await?;
    within(Duration::from_secs(state.timeout), attach(&client, state, name, node, &nqn, security)).await?;
    format::record(&client, name, format::Event::RawAccess).await?;
    establish(&client, state, kubeconfig, name, security.tls).await
}

/// Fails unless this process may connect devices.
pub fn require_root() -> Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "only root can connect NVMe devices; run this command with sudo");
    Ok(())
}

/// Loads the kernel's driver for the volume, and returns a client and this host's NQN.
pub(crate) async fn prepare(state: &HostState, kubeconfig: &Path, name: &str) -> Result<(Client, String)> {
    let client = client(kubeconfig).await?;
    let nqn = state.use_nqn(within(Duration::from_secs(state.timeout), assigned_nqn(&client, kubeconfig)).await?)?;
    // Any failure to read the volume is reported by the attachment, which knows the rights of a client.
    if let Ok(Ok(volume)) = timeout(API_TIMEOUT, api::<Volume>(&client).get(name)).await {
        let transport = if volume.frontend() == Frontend::Rdma { Transport::Rdma } else { Transport::Tcp };
        choose_initiator(transport, false, false).with_context(|| format!("volume {name} was not attached"))?;
    }
    let limit = if state.record_file(name).exists() { CONNECTION_EXPIRY } else { PATIENCE };
    identity::verify(state, Some(&client), name, limit.min(Duration::from_secs(state.timeout))).await?;
    Ok((client, nqn))
}

/// Records and connects a volume whose ticket allows this host, and returns its device.
pub(crate) async fn establish(
    client: &Client,
    state: &HostState,
    kubeconfig: &Path,
    name: &str,
    tls: bool,
) -> Result<PathBuf> {
    let nqn = state.nqn()?;
    let limit = Duration::from_secs(state.timeout);
    let volumes = api::<Volume>(client);
    let is_served = |found: &&Volume| found.status.as_ref().is_some_and(|at| at.endpoint.is_some() && !at.maintenance);
    let mut why = None;
    let waited = wait_until(&volumes, name, limit, "attached", |found| {
        why = found.and_then(attachment_obstacle).map(str::to_owned);
        found.filter(is_served).cloned()
    })
    .await;
    let mut volume = waited.map_err(|error| with_reason(error, why.as_deref()))?;
    let deadline = Instant::now() + limit;
    let is_final = |error: &Error| {
        matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::NoAuthentication | ErrorKind::FailedPrecondition)
    };
    if !identity::claim(state, client, name, state.record_file(name).exists()).await? {
        return Err(identity::claimed_elsewhere(state, name));
    }
    // The marker must name the epoch of the engine that counts the writes to the new device.
    format::record(client, name, format::Event::Connect).await?;
    identity::set_own(name, true);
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
        let result = converge(state, Some(client.clone()), name, update).await;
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
pub fn enable_service(state: &HostState) -> bool {
    let enable = || Command::new("systemctl").args(["enable", "--now", "--quiet", SERVICE]).output();
    state.state_dir == Path::new(STATE_DEFAULT) && enable().is_ok_and(|output| output.status.success())
}

/// Whether the API server has rejected a client's key or grant. An expired certificate fails earlier, in the TLS handshake. The
/// rejection of another kubeconfig does not affect the host's attachment.
fn is_client_rejected(nqn: &str, error: &kube::Error) -> bool {
    name_in(nqn).is_some() && matches!(error, kube::Error::Api(status) if matches!(status.code, 401 | 403))
}

/// Removes the device of a volume, and detaches the volume unless other hosts may use it. `name` must be a valid name.
pub async fn disconnect(name: &str, state: HostState, force: bool) -> Result<()> {
    ensure!(!mount::is_recorded(&state, name), "volume {name} is mounted on this machine; run `addax unmount {name}`");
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
            HostState::remove_device(volume, &host, "the disconnection is forced")?;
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
pub(crate) async fn detach(state: &HostState, kubeconfig: &Path, name: &str) -> Result<()> {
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
    if !identity::may_detach(state, &client, name).await {
        eprintln!(
            "warning: volume {name} stays attached, because another machine appears to have this host's identity; if none \
             does, run `addax volume detach {name}`"
        );
        return Ok(());
    }
    let detached = async {
        if mount::is_recorded(state, name)
            && tickets::get(&client, name).await.is_ok_and(|found| tickets::hosts(&found.spec) == [nqn.as_str()])
        {
            format::before_detach(&client, name).await;
        }
        let machine = Machine::local(state)?;
        if identity::leave(&client, name, &machine).await? {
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
        identity::set_own(name, false);
        anyhow::Ok(())
    };
    timeout(limit, detached).await.with_context(|| format!("volume {name} was not detached within {limit:?}"))?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::random_nqn;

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
}
