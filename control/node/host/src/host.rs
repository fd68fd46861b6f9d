//! The interface through which the library inspects and changes its machine.
//!
//! *Invariants.* Each [`Change`] is one system call or one command, so the points between changes cover every state
//! that a crash of the plugin can leave behind. All calls block.

use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_api::access::{Initiator, Transport};
use zeroize::Zeroizing;

pub use crate::capability::FileSystem;

/// A key or a passphrase. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct Key(Zeroizing<String>);

impl Key {
    /// Copies `text` into memory that is zeroed on drop.
    pub fn new(text: &str) -> Self {
        Self(text.to_owned().into())
    }

    /// Exposes the secret.
    pub fn text(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key")
    }
}

/// The keys with which a host connects to a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostKeys {
    /// Key that authenticates the node.
    pub own: Option<Key>,
    /// Key that authenticates the volume's controller.
    pub controller: Option<Key>,
    /// Pre-shared key. If it is set, connections use TLS.
    pub psk: Option<Key>,
}

/// The listener and subsystem to which a controller connects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransportId {
    /// Transport of the listener.
    pub transport: Transport,
    /// IP address of the listener.
    pub traddr: String,
    /// Port of the listener.
    pub trsvcid: u16,
    /// NQN of the subsystem.
    pub nqn: String,
}

/// A kernel NVMe controller, or a path of the userspace initiator, that this plugin connected to an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    /// Name of the controller, such as `nvme0`.
    pub name: String,
    /// Address of the engine.
    pub to: TransportId,
    /// Whether the controller is live and the kernel has found the namespace through it.
    pub serves: bool,
    /// Keys for the next reconnect. The kernel does not show the pre-shared key.
    pub keys: HostKeys,
    /// Whether the controller is live and uses TLS.
    pub is_encrypted: bool,
    pub initiator: Initiator,
}

impl Connection {
    /// Whether the connection has these DH-HMAC-CHAP keys, and this pre-shared key if it shows its own.
    pub fn has_keys(&self, keys: &HostKeys) -> bool {
        let has_psk = self.keys.psk.is_none() || self.keys.psk == keys.psk;
        self.keys.own == keys.own && self.keys.controller == keys.controller && has_psk
    }
}

/// A block device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// Path of the device file.
    pub path: PathBuf,
    /// Major and minor number.
    pub number: u64,
    /// Size in bytes.
    pub size: u64,
}

/// The counts of the writes to a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Writes {
    /// Identifies the counter within one boot. A reconnected device has another one.
    pub counter: String,
    /// Number of sectors that any program has written since the device was connected.
    pub sectors: u64,
    /// A value that changes with every write that the running engine serves through any device, including passthrough commands.
    /// It also changes if the engine restarts within its epoch. It is zero before any of that, and for a frontend that does not
    /// report it. The lower 32 bits count the commands.
    pub served: u64,
}

/// Number of blocks that [`Change::Encrypt`] writes, each with one command. They hold the metadata and the first key slot.
pub(crate) const HEADER_BLOCKS: u64 = 128;
/// Number of sectors in those blocks of 4 KiB.
pub(crate) const HEADER_SECTORS: u64 = HEADER_BLOCKS * 8;

impl Writes {
    /// Whether a LUKS header accounts for all writes since `before`.
    pub(crate) fn adds_only_header(&self, before: &Self) -> bool {
        let commands = self.served.wrapping_sub(before.served) & u64::from(u32::MAX);
        self.counter == before.counter && self.sectors == before.sectors + HEADER_SECTORS && commands <= HEADER_BLOCKS
    }
}

/// A mount of a file system, or a bind mount of a device file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounted {
    /// Device number, or `None` if the device has disappeared or the mount has none.
    pub device: Option<u64>,
    /// The file system, if it is a supported one.
    pub file_system: Option<FileSystem>,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// Whether this is an NFS mount. Its device number is that of the kernel's anonymous device.
    pub nfs: bool,
}

/// The unit of a [`VolumeUsage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Bytes,
    Inodes,
}

/// The usage of a file system or a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeUsage {
    pub unit: Unit,
    pub total: i64,
    pub used: i64,
    pub available: i64,
}

/// The device behind a mount, according to the mount table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountSource {
    /// A supported file system on the block device with this number.
    Device(u64),
    /// An NVMe device that was removed.
    Removed,
    /// Any other source.
    Other,
}

/// An idempotent change to a file or directory.
#[derive(Clone, Copy, Debug)]
pub enum FileChange<'a> {
    /// Creates a directory.
    Directory(&'a Path),
    /// Creates an empty file.
    Empty(&'a Path),
    /// Replaces a file atomically. Only its owner can read it.
    Write(&'a Path, &'a str),
    /// Removes a file or an empty directory.
    Remove(&'a Path),
}

impl FileChange<'_> {
    /// Applies the change.
    ///
    /// # Errors
    /// Returns the I/O error, with the path added.
    pub fn apply(self) -> io::Result<()> {
        let (Self::Directory(path) | Self::Empty(path) | Self::Write(path, _) | Self::Remove(path)) = self;
        let done = || match self {
            Self::Directory(_) => fs::create_dir_all(path),
            Self::Empty(_) => File::options().create(true).append(true).open(path).map(drop),
            Self::Write(_, text) => {
                let new = path.with_extension("new");
                let mut file = File::options().create(true).truncate(true).write(true).mode(0o600).open(&new)?;
                file.write_all(text.as_bytes())?;
                file.sync_all()?;
                fs::rename(new, path)
            }
            Self::Remove(_) => match path.symlink_metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                Ok(found) if found.is_dir() => fs::remove_dir(path),
                _ => fs::remove_file(path),
            },
        };
        done().map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }
}

/// The extent of a check of ext4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckMode {
    /// Replays the journal. If the file system is not marked as clean, this is the same as `Full`.
    Quick,
    /// Checks all metadata, and makes the repairs that are safe without confirmation.
    Full,
    /// Checks all metadata, and makes every repair.
    Repair,
}

/// An operation that the plugin performs on its machine. Devices are identified by path, and dm-crypt mappings by name.
#[derive(Clone, Copy, Debug)]
pub enum Change<'a> {
    /// Changes a file or directory.
    File(FileChange<'a>),
    /// Connects to an engine. The kernel reconnects indefinitely.
    Connect { to: &'a TransportId, keys: &'a HostKeys },
    /// Replaces the keys of a connection.
    Rekey { connection: &'a str, keys: &'a HostKeys },
    /// Rescans the controller, so that the kernel sees the namespace's current size.
    Rescan { connection: &'a str },
    /// Deletes a connection.
    Disconnect { connection: &'a str },
    /// Starts to delete a connection. That can take a minute if its node is lost, which must not delay the next failover.
    Retire { connection: &'a str },
    /// Adds or replaces the TLS key for a subsystem.
    InstallPsk { nqn: &'a str, psk: &'a Key },
    /// Disconnects an NBD device.
    DetachNbd { device: &'a Path },
    /// Disconnects the NBD device of a volume even if it is in use, which fails its pending requests.
    AbortNbd { volume: &'a str },
    /// Sets or clears the read-only flag of a device.
    Protect { device: &'a Path, read_only: bool },
    /// Writes a new LUKS2 header. Fails without a write if another program writes while the header is being prepared.
    Encrypt { device: &'a Path, uuid: &'a str, key: &'a Key },
    /// Adds a passphrase to a LUKS device.
    AddKey { device: &'a Path, key: &'a Key, new: &'a Key },
    /// Removes a passphrase from a LUKS device.
    RemoveKey { device: &'a Path, key: &'a Key },
    /// Opens a dm-crypt mapping. Fails with `PermissionDenied` if the passphrase is wrong.
    Open { device: &'a Path, name: &'a str, key: &'a Key, read_only: bool },
    /// Expands a mapping to the size of its device.
    Resize { name: &'a str },
    /// Removes a mapping.
    Close { name: &'a str },
    /// Removes a mapping within a time limit. If it `is_deferred`, a mapping that is in use disappears with its last user.
    CloseWithin { name: &'a str, is_deferred: bool, limit: Duration },
    /// Creates a file system, overwriting any existing data.
    Format { device: &'a Path, file_system: FileSystem, uuid: &'a str, options: &'a [String] },
    /// Checks an ext4 file system. Fails if errors remain.
    Check { device: &'a Path, mode: CheckMode },
    /// Records in an ext4 file system that its expansion begins.
    MarkExpansion { device: &'a Path },
    /// Expands an ext4 file system that is not mounted and has had a full check. An interruption leaves it inconsistent.
    GrowUnmounted { device: &'a Path },
    /// Mounts a file system.
    Mount { device: &'a Path, path: &'a Path, file_system: FileSystem, options: &'a [String] },
    /// Mounts an NFS export.
    MountNfs { source: &'a str, path: &'a Path, options: &'a str },
    /// Unmounts an NFS export, and fails the pending requests of all its mounts on this node.
    AbortNfs { path: &'a Path },
    /// Fails the pending requests of an NFS export, which stays mounted.
    InterruptNfs { path: &'a Path },
    /// Expands a mounted file system to the size of its device.
    Grow { device: &'a Path, path: &'a Path, file_system: FileSystem },
    /// Gives a group read and write access to all files, unless the root directory shows that it already has it.
    GiveToGroup { path: &'a Path, group: u32 },
    /// Bind-mounts a directory or a device file.
    Bind { from: &'a Path, to: &'a Path },
    /// Remounts a bind mount read-only.
    Restrict { path: &'a Path },
    /// Removes the topmost mount at a path. For an NFS mount, this does not require the server.
    Unmount { path: &'a Path },
    /// Thaws and removes the topmost mount at a path within a time limit, and updates the table that systemd reads.
    UnmountWithin { path: &'a Path, limit: Duration },
    /// Flushes a file system without blocking its writers.
    Sync { path: &'a Path },
    /// Flushes a file system and blocks its writers. Fails with `ResourceBusy` if it is already frozen.
    Freeze { path: &'a Path },
    /// Unblocks the writers. Fails with `InvalidInput` if the file system is not frozen. Unless it `may_wait` for the device, this
    /// times out soon.
    Thaw { path: &'a Path, may_wait: bool },
}

/// A machine. Errors carry the message of the failed system call or command.
pub trait Host: Send + Sync {
    /// Applies a change.
    fn apply(&self, change: Change<'_>) -> io::Result<()>;
    /// All connections of this plugin.
    fn connections(&self) -> io::Result<Vec<Connection>>;
    /// Returns the initiator that a subsystem uses, or would use for a connection with or without `keys` and `tls`.
    fn initiator(&self, _nqn: &str, _transport: Transport, _keys: bool, _tls: bool) -> Initiator {
        Initiator::Kernel
    }
    /// Returns the device and UUID of a subsystem's namespace.
    fn namespace(&self, nqn: &str) -> io::Result<Option<(Device, String)>>;
    /// Returns the NBD device that version 0.2 has connected for a volume. Later versions create none (ADR 99).
    fn nbd(&self, volume: &str) -> io::Result<Option<Device>>;
    /// Returns the block device at a path.
    fn device(&self, path: &Path) -> io::Result<Option<Device>>;
    /// Whether the data plane created ublk device `id` for the volume with this UUID.
    fn is_ublk_of(&self, id: u32, volume: uuid::Uuid) -> io::Result<bool>;
    /// The reason why the LUKS header of a device is unsafe to use, if there is one.
    fn header_weakness(&self, device: &Path) -> io::Result<Option<String>>;
    /// The reason why an active mapping is unsafe to use, if there is one.
    fn mapping_weakness(&self, name: &str) -> io::Result<Option<String>>;
    /// Returns a mapping and its underlying device, unless that has disappeared.
    fn mapping(&self, name: &str) -> io::Result<Option<(Device, Option<Device>)>>;
    /// Returns the topmost mount at a path.
    fn mounted(&self, path: &Path) -> io::Result<Option<Mounted>>;
    /// Returns a path at which the topmost mount is the NVMe device of a volume, or its mapping.
    fn mount_point(&self, volume: &str) -> io::Result<Option<PathBuf>>;
    /// Returns the source of the topmost mount at a path, without accessing the path.
    fn mount_source(&self, path: &Path) -> io::Result<Option<MountSource>>;
    /// Whether the file system at a path has shut down or has made itself read-only. A freeze does not block this call.
    fn has_failed(&self, path: &Path) -> io::Result<bool>;
    /// Whether a file system or a mapping holds the device, including one in another mount namespace.
    fn is_held(&self, device: &Path) -> io::Result<bool>;
    /// Whether the kernel permits this process to expand a mounted ext4 file system.
    fn may_grow_mounted_ext4(&self) -> bool;
    /// Reads whole blocks from a device, bypassing the page cache.
    fn read(&self, device: &Path, offset: u64, length: usize) -> io::Result<Vec<u8>>;
    /// Whether a range of whole blocks reads as zeroes.
    fn is_zero(&self, device: &Path, range: Range<u64>) -> io::Result<bool>;
    /// Flushes a device and its mapping, and returns the count of the writes to it.
    fn writes(&self, device: &Path) -> io::Result<Writes>;
    /// Returns an ID that is unique to this machine and boot.
    fn boot_id(&self) -> io::Result<String>;
    /// Whether a passphrase opens a LUKS device.
    fn opens(&self, device: &Path, key: &Key) -> io::Result<bool>;
    /// Returns the byte and inode usage of a mounted file system.
    fn usage(&self, path: &Path) -> io::Result<Vec<VolumeUsage>>;
}
