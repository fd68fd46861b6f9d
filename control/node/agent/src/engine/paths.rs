//! The paths that this node offers for volumes with failover, and their entries in its discovery log page (ADR 64).
//!
//! One task applies the managers' requests to the node's data plane, one volume at a time.
//!
//! *Invariants.*
//! - A volume's subsystem has one writer. While an engine holds a [`Claim`], the task updates only the discovery entries.
//! - Requests are not persisted, so that a node never returns with outdated hosts or an outdated size. A restarted agent
//!   reports the paths that its data plane still has, and a manager then updates or removes them.
//! - A path is reported as withdrawn or removed only after the data plane has deleted its placeholder, because an
//!   expansion relies on that report.
//!
//! *Failures.* A failed step is reported in the path's message, and retried after [`RETRY_PAUSE`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use addax_api::name::validate_volume_name;
use addax_api::nqn::volume_nqn;
use addax_api::paths::CONTROLLER_ID_RANGES;
use addax_proto::engine_v1 as pb;
use engine_rpc::method;
use engine_rpc::nvme::{ListedHost, ListedPath, SetPaths};
use engine_rpc::spdk::Nqn;
use pb::event::Object;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::frontend::standby::{self, StandbyPath};
use super::{EngineContext, Engines, check_hosts, invalid, parse_policy};
use crate::error::AgentError;
use crate::hub::{Hub, Key};
use crate::keys::Keys;
use crate::state::AccessPolicy;
use crate::supervise::Plane;

const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long a call waits for the removal of a path.
const REMOVE_DEADLINE: Duration = Duration::from_secs(2);
/// Maximum number of addresses of one volume.
const ADDRESSES_MAX: usize = 32;

/// A validated request.
#[derive(Clone, Debug)]
struct Request {
    /// The request as it was sent, without keys.
    spec: pb::PathSpec,
    uuid: uuid::Uuid,
    access_policy: AccessPolicy,
    addresses: Vec<ListedPath>,
}

impl Request {
    fn parse(mut spec: pb::PathSpec, before: Option<&Self>) -> Result<Self, AgentError> {
        let uuid = spec.uuid.parse().map_err(|_| invalid("uuid", &spec.uuid, "must be a UUID"))?;
        check_hosts(&spec.allowed_hosts)?;
        if let Some(range) = spec.controller_id_range.filter(|range| *range >= CONTROLLER_ID_RANGES) {
            return Err(invalid("controller_id_range", range, format!("must be less than {CONTROLLER_ID_RANGES}")));
        }
        if spec.addresses.len() > ADDRESSES_MAX {
            return Err(invalid("addresses", spec.addresses.len(), format!("at most {ADDRESSES_MAX} are allowed")));
        }
        let parse = |path: &pb::PathAddress| match path.address.parse() {
            Ok(address) => Ok(ListedPath { address, is_ready: path.ready }),
            Err(_) => Err(invalid("addresses", &path.address, "must be an IP address and a port")),
        };
        let addresses = spec.addresses.iter().map(parse).collect::<Result<_, _>>()?;
        let mut access_policy = parse_policy(spec.access_policy.take())?;
        if let Some(before) = before {
            access_policy = access_policy.after(&before.access_policy);
        }
        spec.access_policy = Some(access_policy.describe());
        Ok(Self { spec, uuid, access_policy, addresses })
    }

    fn admitted_hosts(&self) -> BTreeMap<String, Keys> {
        let with_keys = |host: &String| Some((host.clone(), self.access_policy.keys_of(host)?));
        self.spec.allowed_hosts.iter().filter_map(with_keys).collect()
    }
}

#[derive(Clone, Debug, Default)]
enum Desired {
    /// The path was found in the data plane, and is left alone until a manager decides.
    #[default]
    Unknown,
    Present(Box<Request>),
    Absent,
}

#[derive(Debug, Default)]
struct Entry {
    desired: Desired,
    /// The hosts that the standby path is known to admit, with their keys.
    admitted: BTreeMap<String, Keys>,
    /// Whether the data plane has applied a request with the controller ID range of the current one.
    is_ready: bool,
    /// Whether the data plane has applied [`Desired::Absent`].
    is_removed: bool,
    message: String,
}

impl Entry {
    fn request(&self) -> Option<&Request> {
        match &self.desired {
            Desired::Present(request) => Some(request),
            Desired::Unknown | Desired::Absent => None,
        }
    }

    fn has_range_of(&self, other: &Request) -> bool {
        self.request().is_some_and(|request| request.spec.controller_id_range == other.spec.controller_id_range)
    }

    fn describe(&self, volume: &str) -> pb::Path {
        let spec = self.request().map(|request| request.spec.clone());
        pb::Path { volume: volume.to_owned(), spec, ready: self.is_ready, message: self.message.clone() }
    }

    fn publish(&self, hub: &Hub, volume: &str) {
        let key = Key::Path(volume.to_owned());
        if self.is_removed { hub.remove(key) } else { hub.set(key, Object::Path(self.describe(volume))) }
    }
}

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<String, Entry>,
    /// The number of claims by volume. The claims of a closed engine and its successor can overlap.
    claims: BTreeMap<String, usize>,
    /// The volumes that the task must apply.
    pending: BTreeSet<String>,
    /// The volume that the task is applying.
    current: Option<String>,
}

/// The paths of this node; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Paths(watch::Sender<State>);

/// An engine's right to change its volume's subsystem. Dropping it restores the standby path.
#[derive(Debug)]
pub(super) struct Claim {
    paths: Paths,
    volume: String,
}

impl Claim {
    /// Waits until a step that began before the claim has ended. Each call of that step has a deadline.
    pub(super) async fn granted(&self) {
        let mut state = self.paths.0.subscribe();
        let _ = state.wait_for(|state| state.current.as_ref() != Some(&self.volume)).await.map(drop);
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.paths.0.send_modify(|state| {
            let others = state.claims.remove(&self.volume).unwrap_or(1) - 1;
            if others > 0 {
                state.claims.insert(self.volume.clone(), others);
            }
            state.pending.insert(self.volume.clone());
        });
    }
}

impl Engines {
    /// Offers or updates a volume's path; see the proto file.
    ///
    /// # Errors
    /// [`AgentError::Invalid`].
    pub fn set_path(&self, request: pb::SetPathRequest) -> Result<pb::Path, AgentError> {
        let pb::SetPathRequest { volume, spec } = request;
        validate_volume_name(&volume).map_err(|error| invalid("volume", &volume, error))?;
        let paths = &self.context.paths;
        let before = paths.0.borrow().entries.get(&volume).and_then(Entry::request).cloned();
        let request = Request::parse(spec.unwrap_or_default(), before.as_ref())?;
        let mut path = pb::Path::default();
        paths.0.send_modify(|state| {
            let entry = state.entries.entry(volume.clone()).or_default();
            entry.is_ready &= entry.has_range_of(&request);
            entry.is_removed = false;
            entry.desired = Desired::Present(Box::new(request));
            entry.publish(&self.context.hub, &volume);
            path = entry.describe(&volume);
            state.pending.insert(volume);
        });
        Ok(path)
    }

    /// Removes a volume's path, if it has one.
    ///
    /// # Errors
    /// [`AgentError::Unavailable`] if the removal takes too long. It then continues in the background.
    pub async fn remove_path(&self, volume: &str) -> Result<(), AgentError> {
        let mut changes = self.context.paths.0.subscribe();
        self.context.paths.0.send_modify(|state| {
            if let Some(entry) = state.entries.get_mut(volume).filter(|entry| !entry.is_removed) {
                *entry = Entry { desired: Desired::Absent, ..Entry::default() };
                entry.publish(&self.context.hub, volume);
                state.pending.insert(volume.to_owned());
            }
        });
        let is_removed = |state: &State| state.entries.get(volume).is_none_or(|entry| entry.is_removed);
        timeout(REMOVE_DEADLINE, changes.wait_for(is_removed)).await.map(drop).map_err(|_| {
            AgentError::Unavailable(format!("the data plane has not removed the path of volume '{volume}' yet"))
        })
    }
}

impl Paths {
    pub(super) fn claim(&self, volume: &str) -> Claim {
        self.0.send_modify(|state| *state.claims.entry(volume.to_owned()).or_default() += 1);
        Claim { paths: self.clone(), volume: volume.to_owned() }
    }

    /// Returns whether a volume has a path on this node, and may have one on another node too.
    pub(super) fn may_have_others(&self, volume: &str) -> bool {
        self.0.borrow().entries.get(volume).is_some_and(|entry| match &entry.desired {
            Desired::Unknown => true,
            Desired::Present(request) => request.addresses.len() > 1,
            Desired::Absent => false,
        })
    }

    /// Returns the hosts that a volume's standby path is known to admit, with their keys.
    pub(super) fn admitted_hosts(&self, volume: &str) -> BTreeMap<String, Keys> {
        self.0.borrow().entries.get(volume).map(|entry| entry.admitted.clone()).unwrap_or_default()
    }
}

/// Applies requests until the agent shuts down.
pub(crate) async fn run(context: EngineContext) {
    let paths = &context.paths.0;
    let mut status = context.plane.clone();
    let mut changes = paths.subscribe();
    let mut failed = BTreeSet::new();
    let mut retry_at = Instant::now();
    let mut plane: Option<Arc<Plane>> = None;
    status.mark_changed();
    loop {
        let has_work = async { changes.wait_for(|state| !state.pending.is_empty()).await.is_ok() };
        tokio::select! {
            biased;
            () = context.shutdown.cancelled() => return,
            changed = status.changed() => {
                if changed.is_err() {
                    return;
                }
                plane = status.borrow_and_update().plane.clone();
                resynchronize(&context, plane.as_deref()).await;
            }
            () = sleep_until(retry_at), if !failed.is_empty() => {
                paths.send_modify(|state| state.pending.append(&mut failed));
            }
            _ = has_work, if plane.is_some() => {
                if let Some(plane) = &plane
                    && let Some(volume) = apply_next(&context, plane).await
                {
                    if failed.is_empty() {
                        retry_at = Instant::now() + RETRY_PAUSE;
                    }
                    failed.insert(volume);
                }
            }
        }
    }
}

/// Schedules all paths after a change of the data plane, and finds those that an earlier agent has left in it.
async fn resynchronize(context: &EngineContext, plane: Option<&Plane>) {
    let found = match plane {
        // A data plane of an earlier version has no such method, and no paths.
        Some(plane) => plane.client.request(method::addax_nvmf_get_paths, &()).await.unwrap_or_default(),
        None => Vec::new(),
    };
    let prefix = volume_nqn("");
    context.paths.0.send_modify(|state| {
        for volume in found.iter().filter_map(|paths| paths.nqn.strip_prefix(&prefix)) {
            state.entries.entry(volume.to_owned()).or_default();
        }
        for (volume, entry) in &mut state.entries {
            if plane.is_none() {
                entry.is_ready = false;
                "the data plane is down".clone_into(&mut entry.message);
            }
            entry.publish(&context.hub, volume);
            state.pending.insert(volume.clone());
        }
    });
}

/// Applies one pending volume. Returns its name if that failed.
async fn apply_next(context: &EngineContext, plane: &Plane) -> Option<String> {
    let mut next = None;
    context.paths.0.send_modify(|state| {
        next = state.pending.pop_first().and_then(|volume| {
            let desired = state.entries.get(&volume)?.desired.clone();
            let is_claimed = state.claims.contains_key(&volume);
            Some((volume, desired, is_claimed))
        });
        state.current = next.as_ref().map(|(volume, ..)| volume.clone());
    });
    let (volume, desired, is_claimed) = next?;
    let result = match &desired {
        Desired::Unknown => Ok(()),
        Desired::Present(request) => offer(context, plane, &volume, request, is_claimed).await,
        Desired::Absent => remove(plane, &volume, is_claimed).await,
    };
    let message = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
    context.paths.0.send_modify(|state| {
        state.current = None;
        let Some(entry) = state.entries.get_mut(&volume) else { return };
        if !message.is_empty() && message != entry.message {
            tracing::warn!(volume, error = message, "cannot update the standby path yet");
        }
        entry.message = message;
        entry.is_ready = result.is_ok() && matches!(&desired, Desired::Present(applied) if entry.has_range_of(applied));
        entry.is_removed = result.is_ok() && matches!((&desired, &entry.desired), (Desired::Absent, Desired::Absent));
        if !is_claimed {
            entry.admitted = match &desired {
                Desired::Present(request) if result.is_ok() => request.admitted_hosts(),
                _ => BTreeMap::new(),
            };
        }
        entry.publish(&context.hub, &volume);
        if entry.is_removed && !is_claimed {
            state.entries.remove(&volume);
        }
    });
    result.is_err().then_some(volume)
}

async fn offer(
    context: &EngineContext,
    plane: &Plane,
    volume: &str,
    request: &Request,
    is_claimed: bool,
) -> Result<(), AgentError> {
    let hosts = request.admitted_hosts();
    let listed = hosts.iter().map(|(nqn, keys)| ListedHost { nqn: nqn.clone(), needs_tls: keys.psk.is_some() });
    let listing = SetPaths { nqn: volume_nqn(volume), paths: request.addresses.clone(), hosts: listed.collect() };
    // The listing is created first and removed last, because a restarted agent finds the path through it.
    plane.client.request(method::addax_nvmf_set_paths, &listing).await?;
    let address = context.data_address;
    let discovery = context.plane.borrow().replica_address(address);
    standby::serve_discovery(plane, discovery, address).await?;
    let pb::PathSpec { size_bytes, sector_size, reactors, .. } = request.spec;
    match request.spec.controller_id_range {
        Some(_) if is_claimed => Ok(()),
        None if is_claimed => standby::require_absent(plane, volume).await,
        Some(controller_id_range) => {
            let uuid = request.uuid;
            let path =
                StandbyPath { volume, uuid, size_bytes, sector_size, reactors, controller_id_range, address, hosts };
            standby::offer(plane, &path).await
        }
        None => standby::withdraw(plane, volume).await,
    }
}

async fn remove(plane: &Plane, volume: &str, is_claimed: bool) -> Result<(), AgentError> {
    if is_claimed {
        standby::require_absent(plane, volume).await?;
    } else {
        standby::withdraw(plane, volume).await?;
    }
    Ok(plane.client.request(method::addax_nvmf_remove_paths, &Nqn { nqn: volume_nqn(volume) }).await?)
}
