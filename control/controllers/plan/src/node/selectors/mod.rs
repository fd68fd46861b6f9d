//! Turns the devices that disk selectors match into disks of this manager's own node (ADR 115).
//!
//! *Flow.* The manager keeps the agent's answer to [`request`] in the cache. When a selector first applies to the node,
//! the plan records it in the Node's status, with its free devices as `accepted`. A later plan finds them in the stored
//! status, and adds them to the spec. Every device that becomes free after that is `unconfirmed`.
//!
//! *Invariants.* A device is added only if the stored status has accepted that same device, so a lost status write
//! never repeats the first sight (format only what was never used, rule 38). A device with an lvstore is imported, and
//! never formatted. No disk is removed, and a selector stays recorded after its own removal.
//!
//! *Failures.* Nothing happens while the agent, the node's labels, the PersistentVolumes or their attachments are unknown.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::disk_selector::{DeviceState, DiskSelector, MatchedDevice, SUFFIX_LEN, SelectorStatus};
use addax_api::node::{DiskSpec, DiskType};
use addax_api::reason::DiskReason;
use addax_api::{Node, ResourceExt};
use addax_proto::engine_v1 as pb;
use pb::device::State;

use super::moves;
use crate::model::kubernetes::ForeignVolume;
use crate::model::message::signed;
use crate::model::observed::Observed;

/// Maximum number of disks of a node, and of devices in the status of a selector.
const DISKS_MAX: usize = 128;
/// Number of recorded selectors above which the removed ones are forgotten.
const SELECTORS_MAX: usize = 256;
/// Maximum length of `DiskSpec::device`.
const IDENTITY_MAX: usize = 256;
/// The range of letters and digits with which a volume's ID is recognized. A serial number may hold only its start.
const ID_MIN: usize = 8;
const ID_MAX: usize = 16;

/// The agent's answer to a request.
#[derive(Clone, Debug, PartialEq)]
pub struct Scan {
    /// The request.
    pub request: pb::ListDevicesRequest,
    /// The devices that it has matched.
    pub devices: Vec<pb::Device>,
}

/// The labels of this manager's Kubernetes Node, if it has one.
fn labels(observed: &Observed) -> Option<&BTreeMap<String, String>> {
    Some(&observed.kubernetes.nodes.get(&observed.this_node.name)?.node.as_ref()?.as_ref()?.labels)
}

/// The selectors that apply to this manager's node.
fn applying(observed: &Observed) -> impl Iterator<Item = (&String, &DiskSelector)> {
    let labels = labels(observed);
    let has = move |(key, value): (&String, &String)| labels.and_then(|labels| labels.get(key)) == Some(value);
    let all = observed.kubernetes.disk_selectors.iter().flatten().filter(|_| !observed.this_node.is_witness);
    all.filter(move |(_, selector)| selector.node_selector.iter().all(has))
}

/// Returns the scan that this manager needs from its own agent, if any.
pub fn request(observed: &Observed) -> Option<pb::ListDevicesRequest> {
    let patterns: BTreeSet<&String> = applying(observed).flat_map(|(_, selector)| &selector.devices).collect();
    let volumes = observed.kubernetes.foreign_volumes.as_ref().filter(|_| !patterns.is_empty())?;
    let local = volumes.iter().filter(|volume| !volume.path.is_empty() && volume.may_be_on(labels(observed)));
    Some(pb::ListDevicesRequest {
        patterns: patterns.into_iter().cloned().collect(),
        volume_paths: local.map(|volume| volume.path.clone()).collect(),
        attached_volumes: observed.kubernetes.foreign_attachments.as_ref()?.iter().cloned().collect(),
    })
}

/// Updates the disks and the selector statuses of a node, whose status is still the stored one.
pub(super) fn apply(observed: &Observed, node: &mut Node) {
    if node.name_any() != observed.this_node.name || observed.kubernetes.disk_selectors.is_none() {
        return;
    }
    let selectors: BTreeMap<&String, &DiskSelector> = applying(observed).collect();
    let stored = &mut node.status.get_or_insert_default().disk_selectors;
    let is_full = stored.len() > SELECTORS_MAX;
    stored.retain(|name, _| !is_full || selectors.contains_key(name));
    stored.iter_mut().filter(|(name, _)| !selectors.contains_key(name)).for_each(|(_, status)| status.devices.clear());
    withdraw_permissions(node);
    let scan = observed.devices.as_ref().filter(|scan| Some(&scan.request) == request(observed).as_ref());
    let (Some(scan), Some(_)) = (scan, observed.agent(&observed.this_node.name)) else { return };
    for (name, selector) in selectors {
        let mut paths = BTreeSet::new();
        let matching = scan.devices.iter().filter(|device| selector.devices.contains(&device.pattern));
        let devices: Vec<&pb::Device> = matching.filter(|device| paths.insert(&device.path)).collect();
        follow_paths(node, name, &devices);
        let status = select(observed, node, (name, selector), &devices);
        node.status.get_or_insert_default().disk_selectors.insert(name.clone(), status);
    }
}

/// Adds the accepted devices of one selector to the spec, and returns the selector's new status.
fn select(
    observed: &Observed,
    node: &mut Node,
    (name, selector): (&str, &DiskSelector),
    devices: &[&pb::Device],
) -> SelectorStatus {
    let stored = node.status.as_ref().and_then(|status| status.disk_selectors.get(name));
    let disks = &mut node.spec.disks;
    if stored.is_none_or(|stored| stored.tags != selector.tags) {
        let own = disks.iter_mut().filter(|(disk, _)| belongs_to(disk, name));
        own.for_each(|(_, spec)| spec.tags.clone_from(&selector.tags));
    }
    let mut listed = Vec::new();
    for device in devices {
        if disks.values().any(|spec| is_at(device, spec)) {
            continue;
        }
        let mut found = describe(observed, device, disk_name(name, device, disks));
        let is_free = found.state == DeviceState::Unconfirmed
            && moves::claims(observed, &found.found_uuid).next().is_none()
            && disks.len() < DISKS_MAX;
        let accepted = MatchedDevice { state: DeviceState::Accepted, ..found.clone() };
        match stored {
            None if is_free => found = accepted,
            Some(stored) if is_free && stored.devices.contains(&accepted) => {
                let spec = DiskSpec {
                    create: found.found_uuid.is_empty(),
                    tags: selector.tags.clone(),
                    ..at(device, DiskSpec::of(DiskType::Block))
                };
                disks.insert(found.disk, spec);
                continue;
            }
            _ => {}
        }
        listed.push(found);
    }
    listed.sort_by_key(|device| device.state == DeviceState::Excluded);
    listed.truncate(DISKS_MAX);
    SelectorStatus { tags: selector.tags.clone(), devices: listed }
}

/// Describes a device as excluded or unconfirmed.
fn describe(observed: &Observed, device: &pb::Device, disk: String) -> MatchedDevice {
    let listed = MatchedDevice {
        path: device.path.clone(),
        device: device.identity.clone(),
        size: signed(device.size_bytes),
        ..MatchedDevice::default()
    };
    let found_uuid = match &device.state {
        Some(State::Blank(_)) => String::new(),
        Some(State::Lvstore(uuid)) => uuid.clone(),
        Some(State::Excluded(message)) => return MatchedDevice { message: message.clone(), ..listed },
        None => return MatchedDevice { message: "the agent has not examined it".to_owned(), ..listed },
    };
    match volume_on(device, observed.kubernetes.foreign_volumes.as_deref().unwrap_or_default()) {
        Some(volume) => MatchedDevice { message: format!("it belongs to PersistentVolume {}", volume.name), ..listed },
        None => MatchedDevice { state: DeviceState::Unconfirmed, disk, found_uuid, ..listed },
    }
}

/// Returns the volume of another driver whose ID or name is part of the device's serial number or links. This finds a
/// cloud volume that is attached, but that the kubelet has not mapped yet.
fn volume_on<'a>(device: &pb::Device, volumes: &'a [ForeignVolume]) -> Option<&'a ForeignVolume> {
    let plain = |text: &str| text.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "");
    let names: Vec<String> = device.aliases.iter().chain([&device.identity]).map(|name| plain(name)).collect();
    let is_in_names = |id: &str| {
        let id: String = plain(id.rsplit('/').next().unwrap_or_default()).chars().take(ID_MAX).collect();
        id.len() >= ID_MIN && names.iter().any(|name| name.contains(&id))
    };
    volumes
        .iter()
        .find(|volume| !volume.handle.is_empty() && (is_in_names(&volume.handle) || is_in_names(&volume.name)))
}

/// Ends the permission to format a selector's disk once the agent has rejected its device. The permission would
/// otherwise extend to whatever blank device appears at that path later.
fn withdraw_permissions(node: &mut Node) {
    let Some(status) = &node.status else { return };
    for (disk, spec) in &mut node.spec.disks {
        let is_rejected = status.disk_status.get(disk).is_some_and(|found| {
            // `NoLvstore` is the result of this withdrawal, and lasts briefly after an operator has renewed the permission.
            found.disk_uuid.is_empty() && found.failure().is_some_and(|ready| ready.reason != DiskReason::NoLvstore)
        });
        if is_rejected && spec.erase.is_empty() && status.disk_selectors.keys().any(|name| belongs_to(disk, name)) {
            spec.create = false;
        }
    }
}

/// Gives a selector's missing disks the paths at which their lvstores are now, for example after a reinstallation.
fn follow_paths(node: &mut Node, selector: &str, devices: &[&pb::Device]) {
    let Some(status) = &node.status else { return };
    for (disk, spec) in node.spec.disks.iter_mut().filter(|(disk, _)| belongs_to(disk, selector)) {
        let Some(known) = status.disk_status.get(disk) else { continue };
        let is_missing = matches!(
            known.failure().and_then(|ready| DiskReason::parse(&ready.reason)),
            Some(DiskReason::DeviceMissing | DiskReason::DiskChanged | DiskReason::DeviceChanged)
        );
        let lvstore = Some(State::Lvstore(known.disk_uuid.clone()));
        let holders: Vec<_> = devices.iter().filter(|device| device.state == lvstore).collect();
        // With several copies, only an operator knows which one is current.
        if let ([device], true) = (&holders[..], is_missing)
            && !is_at(device, spec)
        {
            *spec = DiskSpec { create: false, erase: String::new(), ..at(device, spec.clone()) };
        }
    }
}

fn is_at(device: &pb::Device, spec: &DiskSpec) -> bool {
    device.path == spec.path || device.aliases.contains(&spec.path)
}

/// Returns `spec` with the path of a device, and with its identity, so that the agent accepts no other device there.
fn at(device: &pb::Device, spec: DiskSpec) -> DiskSpec {
    let identity = Some(device.identity.clone()).filter(|identity| identity.len() <= IDENTITY_MAX);
    DiskSpec { path: device.path.clone(), device: identity.unwrap_or_default(), ..spec }
}

/// Returns an unused name that stays the same for a device: the selector's name and an FNV-1a hash.
fn disk_name(selector: &str, device: &pb::Device, disks: &BTreeMap<String, DiskSpec>) -> String {
    let bytes = device.path.bytes().chain(device.identity.bytes());
    let mut hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    loop {
        let name = format!("{selector}-{hash:0SUFFIX_LEN$x}");
        if !disks.contains_key(&name) {
            return name;
        }
        hash = hash.wrapping_add(1);
    }
}

/// Whether a disk has a name that [`disk_name`] returns for the selector.
fn belongs_to(disk: &str, selector: &str) -> bool {
    disk.rsplit_once('-').is_some_and(|(prefix, hash)| {
        prefix == selector && hash.len() == SUFFIX_LEN && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

#[cfg(test)]
mod tests;
