//! A simulated machine for tests. Devices, encryption and mounts are table entries; files and directories are real.
//!
//! It panics on operations that would cause damage on a real machine: mounting twice at a path, formatting a volume
//! that was in use, mounting a partially formatted device, and removing a mounted device. It can simulate a crash of
//! the plugin after any change, and during formatting.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use addax_api::nqn::volume_nqn;

use crate::content::{Format, KNOWN, SIGNATURES, XFS_IN_PROGRESS};
use crate::host::{
    Change, CheckMode, Connection, Device, FileChange, FileSystem, HEADER_BLOCKS, HEADER_SECTORS, Host, Key,
    MountSource, Mounted, Unit, VolumeUsage, Writes,
};
use crate::{LUKS_HEADER, ext4};

/// Contents of a volume, or of the mapping of an encrypted volume.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Layer {
    #[default]
    Zeroes,
    Noise,
    /// A format, its UUID, and whether formatting completed.
    Made(Format, String, bool),
}

#[derive(Debug, Default)]
pub(crate) struct Disk {
    pub outer: Layer,
    pub inner: Layer,
    pub passphrases: Vec<Key>,
    /// Whether the disk may hold user data.
    pub used: bool,
    /// Whether the middle of the disk holds data, regardless of its layers.
    pub has_hidden_data: bool,
    /// Whether synced files exist only in the journal.
    pub needs_replay: bool,
    pub read_only: bool,
    /// Number of bytes by which the file system is smaller than its device.
    pub unused_bytes: u64,
    /// Whether ext4 has had a full check since its last mount.
    pub is_checked: bool,
    /// Whether ext4 has the record of an expansion. The kernel keeps it until a file is opened.
    pub is_marked: bool,
    /// Whether ext4 has the errors of an interrupted expansion.
    pub is_half_grown: bool,
    /// Whether ext4 has errors whose repair needs a confirmation.
    pub is_damaged: bool,
}

impl Disk {
    fn describe_ext4(&self, device_size: u64, head: &mut [u8]) {
        let mut set = |offset: usize, value: &[u8]| head[offset..offset + value.len()].copy_from_slice(value);
        set(ext4::BLOCKS, &((device_size - self.unused_bytes) / 4096).to_le_bytes()[..4]);
        set(ext4::LOG_BLOCK_SIZE, &[2]);
        set(ext4::BLOCKS_PER_GROUP, &32768_u32.to_le_bytes());
        set(ext4::MOUNT_COUNT, &[u8::from(!self.is_checked)]);
        set(ext4::LAST_MOUNTED, if self.is_marked { ext4::EXPANDING.as_bytes() } else { b"/" });
    }
}

#[derive(Clone, Debug)]
struct Node {
    nqn: String,
    size: u64,
    /// For a mapping, its name and the number of the underlying device.
    mapping: Option<(String, u64)>,
}

#[derive(Debug, Default)]
pub(crate) struct HostState {
    /// Disks by NQN.
    pub disks: BTreeMap<String, Disk>,
    pub connections: Vec<Connection>,
    /// The TLS keys in the keyring, by NQN.
    pub psks: BTreeMap<String, Key>,
    pub mounts: BTreeMap<PathBuf, Mounted>,
    /// The devices whose file systems are frozen.
    pub frozen: Vec<Option<u64>>,
    /// The mount points of failed file systems.
    pub failed: Vec<PathBuf>,
    /// The devices that another mount namespace has mounted, by mount point.
    pub leaked: BTreeMap<PathBuf, u64>,
    /// The error with which the system disk rejects changes.
    pub disk_error: Option<io::ErrorKind>,
    /// Whether the plugin lacks `CAP_SYS_RESOURCE`.
    pub lacks_resource_capability: bool,
    /// Whether mappings have a null cipher.
    pub null_cipher: bool,
    /// Fault points that have been passed.
    pub points: Vec<String>,
    /// Number of the fault point at which the plugin crashes.
    pub fatal: Option<usize>,
    /// Whether reads fail after that point, so that the plugin cannot examine the failure.
    pub stays_dead: bool,
    /// The numbers of the NBD devices, and whether each still has its connection.
    pub nbd: BTreeMap<u64, bool>,
    /// Number of the fault point at which another program writes to the middle of every device.
    pub intrusion: Option<usize>,
    /// Written sectors by the number of a raw device.
    written: BTreeMap<u64, u64>,
    /// The running engines' counts of writes, by NQN.
    pub served: BTreeMap<String, u64>,
    /// Whether other programs write with passthrough commands, which the kernel neither counts nor rejects.
    pub uses_passthrough: bool,
    boot: Option<uuid::Uuid>,
    devices: BTreeMap<u64, Node>,
    last: u64,
}

/// A simulated [`Host`].
pub struct Machine {
    /// Returns the UUID and size of the volume with an NQN.
    volumes: Box<dyn Fn(&str) -> (String, u64) + Send + Sync>,
    state: Mutex<HostState>,
    stall: Mutex<()>,
}

impl HostState {
    pub(crate) fn point(&mut self, what: &str) -> io::Result<()> {
        self.points.push(what.to_owned());
        if self.intrusion == Some(self.points.len()) {
            self.write_directly(None);
        }
        if self.fatal == Some(self.points.len()) { Err(io::Error::other("killed")) } else { Ok(()) }
    }

    /// Writes to the middle of every raw device as another program, and optionally to its start. Returns whether any write succeeded.
    pub(crate) fn write_directly(&mut self, start: Option<&Layer>) -> bool {
        let mut is_written = false;
        for (number, node) in self.devices.iter().filter(|(_, node)| node.mapping.is_none()) {
            let disk = self.disks.entry(node.nqn.clone()).or_default();
            if disk.read_only && !self.uses_passthrough {
                continue;
            }
            *self.written.entry(*number).or_default() += u64::from(!self.uses_passthrough);
            *self.served.entry(node.nqn.clone()).or_default() += 1;
            is_written = true;
            disk.used = true;
            disk.has_hidden_data = true;
            if let Some(layer) = start {
                disk.outer = layer.clone();
            }
        }
        is_written
    }

    fn check_alive(&self) -> io::Result<()> {
        let is_dead = self.stays_dead && self.fatal.is_some_and(|fatal| fatal <= self.points.len());
        if is_dead { Err(io::Error::other("killed")) } else { Ok(()) }
    }

    fn add(&mut self, node: Node) {
        self.last += 1;
        self.devices.insert(self.last, node);
    }

    fn find(&self, is_it: impl Fn(&Node) -> bool) -> Option<u64> {
        self.devices.iter().find(|(_, node)| is_it(node)).map(|(number, _)| *number)
    }

    fn raw(&self, nqn: &str) -> Option<u64> {
        self.find(|node| node.nqn == nqn && node.mapping.is_none())
    }

    fn mapped(&self, name: &str) -> Option<u64> {
        self.find(|node| node.mapping.as_ref().is_some_and(|mapping| mapping.0 == name))
    }

    fn device(&self, number: u64) -> Option<Device> {
        Some(Device { path: format!("/dev/{number}").into(), number, size: self.devices.get(&number)?.size })
    }

    fn number(&self, path: &Path) -> io::Result<u64> {
        let named = || path.strip_prefix("/dev").ok()?.to_str()?.parse().ok();
        let number = self.mounts.get(path).and_then(|found| found.device).or_else(named);
        Ok(number.filter(|number| self.devices.contains_key(number)).ok_or(io::ErrorKind::NotFound)?)
    }

    fn disk(&mut self, path: &Path) -> io::Result<&mut Disk> {
        let nqn = self.devices[&self.number(path)?].nqn.clone();
        Ok(self.disks.entry(nqn).or_default())
    }

    fn unmounted(&mut self, path: &Path) -> io::Result<&mut Disk> {
        let number = self.number(path)?;
        assert!(!self.is_held(number) && !self.is_leaked(number), "a tool changes a mounted file system");
        self.disk(path)
    }

    fn layer(&mut self, path: &Path) -> io::Result<&mut Layer> {
        let is_mapping = self.devices[&self.number(path)?].mapping.is_some();
        self.disk(path).map(|disk| if is_mapping { &mut disk.inner } else { &mut disk.outer })
    }

    fn is_leaked(&self, number: u64) -> bool {
        self.leaked.values().any(|leaked| *leaked == number)
    }

    fn is_held(&self, number: u64) -> bool {
        self.mounts.values().any(|found| found.device == Some(number))
            || self.frozen.contains(&Some(number))
            || self.find(|node| node.mapping.as_ref().is_some_and(|mapping| mapping.1 == number)).is_some()
    }

    fn make(&mut self, device: &Path, format: Format, uuid: &str) -> io::Result<()> {
        assert!(!self.disk(device)?.used, "data is formatted");
        let number = self.number(device)?;
        let raw = self.devices[&number].mapping.as_ref().map_or(number, |mapping| mapping.1);
        let half = match format {
            Format::Luks | Format::FileSystem(FileSystem::Xfs) => Layer::Made(format, uuid.to_owned(), false),
            Format::FileSystem(_) => Layer::Noise,
        };
        for (layer, point) in [(Layer::Noise, "Begun"), (half, "HalfMade")] {
            // A LUKS header is prepared in memory first.
            if format == Format::Luks && point == "Begun" {
                self.point(point)?;
                if self.disk(device)?.used {
                    return Err(io::Error::other("another program has written to the device"));
                }
                continue;
            }
            let is_header = format == Format::Luks;
            *self.written.entry(raw).or_default() += if is_header { HEADER_SECTORS } else { 1 };
            *self.served.entry(self.devices[&raw].nqn.clone()).or_default() +=
                if is_header { HEADER_BLOCKS } else { 1 };
            *self.layer(device)? = layer;
            self.point(point)?;
        }
        *self.layer(device)? = Layer::Made(format, uuid.to_owned(), true);
        Ok(())
    }

    fn mount(&mut self, device: &Path, path: &Path, mounted: Mounted) -> io::Result<()> {
        path.metadata()?;
        self.disk(device)?.used = true;
        assert!(self.mounts.insert(path.to_owned(), mounted).is_none(), "a second mount at {}", path.display());
        Ok(())
    }

    fn opens(&mut self, device: &Path, key: &Key) -> io::Result<bool> {
        assert!(matches!(self.layer(device)?, Layer::Made(Format::Luks, _, true)), "no whole LUKS");
        Ok(self.disk(device)?.passphrases.contains(key))
    }

    fn disconnect(&mut self, name: &str) {
        let Some(gone) = self.connections.extract_if(.., |one| one.name == name).next() else { return };
        if let Some(number) =
            self.raw(&gone.to.nqn).filter(|_| !self.connections.iter().any(|one| one.to.nqn == gone.to.nqn))
        {
            assert!(!gone.serves || !self.is_held(number), "a device ends under its user");
            self.devices.remove(&number);
        }
    }

    /// Removes all connections and devices, as another program can.
    #[cfg(test)]
    pub(crate) fn remove_devices(&mut self) {
        self.connections.clear();
        self.devices.clear();
        self.nbd.clear();
    }

    /// Adds the NBD device of a volume, as version 0.2 did.
    #[cfg(test)]
    pub(crate) fn connect_nbd(&mut self, volume: &str, size: u64) {
        self.add(Node { nqn: volume_nqn(volume), size, mapping: None });
        self.nbd.insert(self.last, true);
    }

    /// Discards all kernel state.
    #[cfg(test)]
    pub(crate) fn reboot(&mut self) {
        *self = Self { disks: std::mem::take(&mut self.disks), last: self.last, ..Self::default() };
    }

    /// Whether the kernel has no connections, mounts or devices left.
    #[cfg(test)]
    pub(crate) fn is_clean(&self) -> bool {
        self.connections.is_empty() && self.mounts.is_empty() && self.devices.is_empty()
    }
}

impl Machine {
    /// Creates a machine. `volumes` returns the UUID and size of the volume with an NQN.
    pub fn new(volumes: impl Fn(&str) -> (String, u64) + Send + Sync + 'static) -> Self {
        Self { volumes: Box::new(volumes), state: Mutex::default(), stall: Mutex::default() }
    }

    /// Blocks usage queries until the guard is dropped, as an unreachable NFS server does.
    pub fn stall(&self) -> MutexGuard<'_, ()> {
        self.stall.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the names of the changes applied so far.
    pub fn changes(&self) -> Vec<String> {
        self.state().points.clone()
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, HostState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Host for Machine {
    fn apply(&self, change: Change<'_>) -> io::Result<()> {
        let state = &mut *self.state();
        let missing = || io::Error::from(io::ErrorKind::NotFound);
        match change {
            Change::File(change) => {
                state.disk_error.map_or_else(|| change.apply(), |kind| Err(kind.into()))?;
                if let FileChange::Remove(path) = change {
                    state.leaked.remove(path);
                }
            }
            Change::Connect { to, keys } => {
                let name = format!("nvme{}-{}", state.last, state.points.len());
                let is_encrypted = keys.psk.is_some();
                assert!(!is_encrypted || state.psks.get(&to.nqn) == keys.psk.as_ref(), "the keyring lacks the TLS key");
                state.connections.push(Connection {
                    name,
                    to: to.clone(),
                    serves: true,
                    keys: keys.clone(),
                    is_encrypted,
                    initiator: Default::default(),
                });
                if state.raw(&to.nqn).is_none() {
                    state.add(Node { nqn: to.nqn.clone(), size: (self.volumes)(&to.nqn).1, mapping: None });
                }
            }
            Change::Rekey { connection, keys } => {
                state.connections.iter_mut().find(|one| one.name == connection).ok_or_else(missing)?.keys =
                    keys.clone();
            }
            Change::Rescan { .. } => {
                let raw = state.devices.values_mut().filter(|node| node.mapping.is_none());
                raw.for_each(|node| node.size = (self.volumes)(&node.nqn).1);
            }
            Change::Disconnect { connection } | Change::Retire { connection } => state.disconnect(connection),
            Change::InstallPsk { nqn, psk } => drop(state.psks.insert(nqn.to_owned(), psk.clone())),
            Change::DetachNbd { device } => {
                let number = state.number(device)?;
                assert!(!state.is_held(number), "a device is removed while it is in use");
                state.devices.remove(&number);
                state.nbd.remove(&number);
            }
            Change::AbortNbd { volume } => {
                let number = state.raw(&volume_nqn(volume)).ok_or_else(missing)?;
                state.nbd.insert(number, false);
            }
            Change::Protect { device, read_only } => state.disk(device)?.read_only = read_only,
            Change::Encrypt { device, uuid, key } => {
                state.disk(device)?.passphrases = vec![key.clone()];
                state.make(device, Format::Luks, uuid)?;
            }
            Change::AddKey { device, key, .. }
            | Change::RemoveKey { device, key }
            | Change::Open { device, key, .. }
                if !state.opens(device, key)? =>
            {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            Change::AddKey { device, new, .. } => state.disk(device)?.passphrases.push(new.clone()),
            Change::RemoveKey { device, key } => {
                let passphrases = &mut state.disk(device)?.passphrases;
                passphrases.retain(|other| other != key);
                assert!(!passphrases.is_empty(), "the last passphrase is removed");
            }
            Change::Open { device, name, .. } => {
                assert!(state.mapped(name).is_none(), "a second mapping");
                let number = state.number(device)?;
                let Node { nqn, size, .. } = state.devices[&number].clone();
                state.add(Node {
                    nqn,
                    size: size - LUKS_HEADER.unsigned_abs(),
                    mapping: Some((name.to_owned(), number)),
                });
            }
            Change::Resize { name } => {
                let node = state.mapped(name).and_then(|number| state.devices.get_mut(&number)).ok_or_else(missing)?;
                node.size = (self.volumes)(&node.nqn).1 - LUKS_HEADER.unsigned_abs();
            }
            Change::CloseWithin { name, is_deferred: true, .. }
                if state.mapped(name).is_some_and(|number| state.is_held(number) || state.is_leaked(number)) => {}
            Change::Close { name } | Change::CloseWithin { name, .. } => {
                let number = state.mapped(name).filter(|number| !state.is_held(*number));
                state.devices.remove(&number.ok_or(io::ErrorKind::ResourceBusy)?);
            }
            Change::Format { device, file_system, uuid, .. } => {
                state.make(device, Format::FileSystem(file_system), uuid)?
            }
            Change::Check { device, mode } => {
                let disk = state.unmounted(device)?;
                if mode == CheckMode::Repair {
                    assert!(!disk.is_damaged, "a repair that can delete files has no confirmation");
                    disk.is_half_grown = false;
                }
                if disk.is_damaged || disk.is_half_grown {
                    return Err(io::Error::other("unexpected inconsistency"));
                }
                disk.is_checked |= mode != CheckMode::Quick;
            }
            Change::MarkExpansion { device } => state.unmounted(device)?.is_marked = true,
            Change::GrowUnmounted { device } => {
                let disk = state.unmounted(device)?;
                assert!(disk.is_checked, "a file system is expanded without a full check");
                disk.is_half_grown = true;
                state.point("HalfGrown")?;
                let disk = state.disk(device)?;
                disk.is_half_grown = false;
                disk.unused_bytes = 0;
            }
            Change::Mount { device, path, file_system, options } => {
                let holds = state.layer(device)?.clone();
                assert!(
                    matches!(holds, Layer::Made(Format::FileSystem(has), _, true) if has == file_system),
                    "{holds:?}"
                );
                let disk = state.disk(device)?;
                assert!(!disk.is_half_grown, "an inconsistent file system is mounted");
                disk.is_checked = false;
                if disk.needs_replay {
                    let skips = ["noload", "norecovery", "rescue=nologreplay"];
                    assert!(!options.iter().any(|option| skips.contains(&option.as_str())), "synced files are missing");
                    if disk.read_only {
                        return Err(io::ErrorKind::ReadOnlyFilesystem.into());
                    }
                    disk.needs_replay = false;
                }
                let number = state.number(device)?;
                let read_only = options.iter().any(|option| option == "ro");
                assert!(!state.is_held(number), "a file system is mounted twice");
                state.mount(
                    device,
                    path,
                    Mounted { device: Some(number), file_system: Some(file_system), read_only, nfs: false },
                )?;
            }
            Change::MountNfs { source, path, options } => {
                let volume = source.rsplit('/').next().unwrap_or_default();
                let size = (self.volumes)(&addax_api::nqn::volume_nqn(volume)).1;
                // The entry represents the kernel's anonymous device.
                state.add(Node { nqn: source.to_owned(), size, mapping: None });
                let device = state.device(state.last).ok_or_else(missing)?;
                let read_only = options.split(',').any(|option| option == "ro");
                let mounted = Mounted { device: Some(device.number), file_system: None, read_only, nfs: true };
                state.mount(&device.path, path, mounted)?;
            }
            Change::Grow { device, path, file_system } => {
                state.mounts.get(path).filter(|found| !found.read_only).ok_or(io::ErrorKind::ReadOnlyFilesystem)?;
                let is_denied = file_system == FileSystem::Ext4 && state.lacks_resource_capability;
                let disk = state.disk(device)?;
                if is_denied && disk.unused_bytes > 0 {
                    return Err(io::ErrorKind::PermissionDenied.into());
                }
                disk.unused_bytes = 0;
            }
            Change::GiveToGroup { path, .. } => {
                state.mounts.get(path).filter(|found| !found.read_only).ok_or(io::ErrorKind::ReadOnlyFilesystem)?;
            }
            Change::Bind { from, to } => {
                let file =
                    Mounted { device: Some(state.number(from)?), file_system: None, read_only: false, nfs: false };
                state.mount(from, to, state.mounts.get(from).cloned().unwrap_or(file))?;
            }
            Change::Restrict { path } => state.mounts.get_mut(path).ok_or_else(missing)?.read_only = true,
            Change::Unmount { path } | Change::UnmountWithin { path, .. } | Change::AbortNfs { path } => {
                state.failed.retain(|failed| failed != path);
                state.mounts.remove(path).map(|_| ()).ok_or_else(missing)?
            }
            Change::Sync { .. } | Change::InterruptNfs { .. } => {}
            Change::Freeze { path } => {
                let device = state.mounts.get(path).ok_or_else(missing)?.device;
                if state.frozen.contains(&device) {
                    return Err(io::ErrorKind::ResourceBusy.into());
                }
                state.frozen.push(device);
            }
            Change::Thaw { path, .. } => {
                let device = state.mounts.get(path).ok_or_else(missing)?.device;
                if !state.frozen.contains(&device) {
                    return Err(io::ErrorKind::InvalidInput.into());
                }
                state.frozen.retain(|other| *other != device);
            }
        }
        state.point(format!("{change:?}").split([' ', '(']).next().unwrap_or_default())
    }

    fn connections(&self) -> io::Result<Vec<Connection>> {
        Ok(self.state().connections.clone())
    }

    fn namespace(&self, nqn: &str) -> io::Result<Option<(Device, String)>> {
        let state = self.state();
        let number = state.raw(nqn).filter(|number| !state.nbd.contains_key(number));
        Ok(number.and_then(|number| state.device(number)).map(|device| (device, (self.volumes)(nqn).0)))
    }

    fn nbd(&self, volume: &str) -> io::Result<Option<Device>> {
        let state = self.state();
        Ok(state
            .raw(&volume_nqn(volume))
            .filter(|number| state.nbd.contains_key(number))
            .and_then(|number| state.device(number)))
    }

    fn device(&self, path: &Path) -> io::Result<Option<Device>> {
        let state = self.state();
        Ok(state.number(path).ok().and_then(|number| state.device(number)))
    }

    fn is_ublk_of(&self, _: u32, _: uuid::Uuid) -> io::Result<bool> {
        Ok(false)
    }

    fn header_weakness(&self, _: &Path) -> io::Result<Option<String>> {
        Ok(None)
    }

    fn mapping_weakness(&self, _: &str) -> io::Result<Option<String>> {
        Ok(self.state().null_cipher.then(|| "the cipher is null".to_owned()))
    }

    fn mapping(&self, name: &str) -> io::Result<Option<(Device, Option<Device>)>> {
        let state = self.state();
        let both = |number| Some((state.device(number)?, state.device(state.devices[&number].mapping.as_ref()?.1)));
        Ok(state.mapped(name).and_then(both))
    }

    fn mounted(&self, path: &Path) -> io::Result<Option<Mounted>> {
        let state = self.state();
        Ok(state.mounts.get(path).map(|found| Mounted { device: state.number(path).ok(), ..found.clone() }))
    }

    fn mount_point(&self, volume: &str) -> io::Result<Option<PathBuf>> {
        let state = self.state();
        let nqn = volume_nqn(volume);
        let is_own = |number: u64| state.devices.get(&number).is_some_and(|node| node.nqn == nqn);
        Ok(state.mounts.iter().find(|(_, found)| found.device.is_some_and(is_own)).map(|(path, _)| path.clone()))
    }

    fn mount_source(&self, path: &Path) -> io::Result<Option<MountSource>> {
        Ok(self.mounted(path)?.map(|found| found.device.map_or(MountSource::Removed, MountSource::Device)))
    }

    fn has_failed(&self, path: &Path) -> io::Result<bool> {
        Ok(self.state().failed.iter().any(|failed| failed == path))
    }

    fn is_held(&self, device: &Path) -> io::Result<bool> {
        let state = self.state();
        let number = state.number(device)?;
        Ok(state.is_held(number) || state.is_leaked(number))
    }

    fn may_grow_mounted_ext4(&self) -> bool {
        !self.state().lacks_resource_capability
    }

    fn read(&self, device: &Path, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut state = self.state();
        if state.nbd.get(&state.number(device)?) == Some(&false) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        state.check_alive()?;
        let mut bytes = vec![0; length];
        let is_mapping = state.devices[&state.number(device)?].mapping.is_some();
        let is_behind_header = offset == LUKS_HEADER.unsigned_abs() && state.disk(device)?.inner != Layer::Zeroes;
        match state.layer(device)?.clone() {
            Layer::Made(format, uuid, is_complete) if offset == 0 => {
                let (_, at, magic, uuid_at) =
                    KNOWN.into_iter().find(|known| known.0 == format).ok_or(io::ErrorKind::NotFound)?;
                let binary = uuid::Uuid::parse_str(&uuid).map_err(io::Error::other)?;
                let uuid = if format == Format::Luks { uuid.as_bytes() } else { binary.as_bytes() };
                bytes[at..at + magic.len()].copy_from_slice(magic);
                bytes[uuid_at..uuid_at + uuid.len()].copy_from_slice(uuid);
                bytes[XFS_IN_PROGRESS] = u8::from(!is_complete);
                if format == Format::FileSystem(FileSystem::Ext4) {
                    let size = state.devices[&state.number(device)?].size;
                    state.disk(device)?.describe_ext4(size, &mut bytes);
                }
            }
            layer if is_mapping || is_behind_header || layer == Layer::Noise => bytes[length - 1] = 1,
            _ => {}
        }
        Ok(bytes)
    }

    fn is_zero(&self, device: &Path, range: Range<u64>) -> io::Result<bool> {
        let starts_with_zeroes = self.read(device, range.start, SIGNATURES)? == vec![0u8; SIGNATURES];
        let mut state = self.state();
        let middle = state.devices[&state.number(device)?].size / 2;
        Ok(starts_with_zeroes && !(state.disk(device)?.has_hidden_data && range.contains(&middle)))
    }

    fn writes(&self, device: &Path) -> io::Result<Writes> {
        let state = self.state();
        let number = state.number(device)?;
        let served = state.served.get(&state.devices[&number].nqn).filter(|_| !state.nbd.contains_key(&number));
        Ok(Writes {
            served: served.copied().unwrap_or(0),
            counter: number.to_string(),
            sectors: state.written.get(&number).copied().unwrap_or(0),
        })
    }

    fn boot_id(&self) -> io::Result<String> {
        let mut state = self.state();
        state.check_alive()?;
        Ok(state.boot.get_or_insert_with(uuid::Uuid::new_v4).to_string())
    }

    fn opens(&self, device: &Path, key: &Key) -> io::Result<bool> {
        let mut state = self.state();
        if matches!(state.layer(device)?, Layer::Made(Format::Luks, _, false)) {
            return Err(io::Error::other("the header has no key slot"));
        }
        state.opens(device, key)
    }

    fn usage(&self, path: &Path) -> io::Result<Vec<VolumeUsage>> {
        drop(self.stall());
        let total = self.device(path)?.ok_or(io::ErrorKind::NotFound)?.size.cast_signed();
        Ok(vec![VolumeUsage { total, available: total, used: 0, unit: Unit::Bytes }])
    }
}
