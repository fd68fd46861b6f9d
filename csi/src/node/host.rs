//! The seam between the node plugin and its machine: what it can look at, and all that it can change.
//!
//! *Invariant.* A [`Change`] is one system call or one program, so "between any two changes" is every place where the plugin can
//! die and leave a trace. Calls block.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use addax_api::Address;
use zeroize::Zeroizing;

pub use crate::capability::FileSystem;
use crate::pb::VolumeUsage;

/// A key or a passphrase. It is not printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Key(Zeroizing<String>);

impl Key {
    /// Takes a copy.
    pub fn new(text: &str) -> Self {
        Self(text.to_owned().into())
    }

    /// For those who have to know it.
    pub fn text(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key")
    }
}

/// The keys of DH-HMAC-CHAP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostKeys {
    /// By which the node proves itself.
    pub own: Option<Key>,
    /// By which a volume does.
    pub controller: Option<Key>,
}

/// A connection of this plugin to an engine: a controller of the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    /// Its name, such as `nvme0`.
    pub name: String,
    /// Where it leads.
    pub to: Address,
    /// Whether it is up, and the kernel has found the namespace by it.
    pub serves: bool,
    /// What it connects with the next time.
    pub keys: HostKeys,
}

/// A block device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// Its file.
    pub path: PathBuf,
    /// Its major and minor number.
    pub number: u64,
    /// Its bytes.
    pub size: u64,
}

/// What is mounted at a path: a file system, or a device's file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounted {
    /// The number of the device; `None` when that has gone, or there is none.
    pub device: Option<u64>,
    /// The file system, if it is one that volumes can have.
    pub file_system: Option<FileSystem>,
    /// Whether it cannot be written by this path.
    pub read_only: bool,
}

/// A change of files and folders. Each may be repeated.
#[derive(Clone, Copy, Debug)]
pub enum FileChange<'a> {
    /// Makes a folder.
    Folder(&'a Path),
    /// Makes an empty file.
    Empty(&'a Path),
    /// Replaces a file as a whole.
    Write(&'a Path, &'a str),
    /// Removes a file or an empty folder.
    Remove(&'a Path),
}

impl FileChange<'_> {
    /// Does it.
    ///
    /// # Errors
    /// Those of the file system, with the path.
    pub fn apply(self) -> io::Result<()> {
        let (Self::Folder(path) | Self::Empty(path) | Self::Write(path, _) | Self::Remove(path)) = self;
        let done = || match self {
            Self::Folder(_) => fs::create_dir_all(path),
            Self::Empty(_) => File::options().create(true).append(true).open(path).map(drop),
            Self::Write(_, text) => {
                let new = path.with_extension("new");
                let mut file = File::create(&new)?;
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

/// What the plugin does to its machine. Devices are named by their files, mappings of dm-crypt by their names.
#[derive(Clone, Copy, Debug)]
pub enum Change<'a> {
    /// See there.
    File(FileChange<'a>),
    /// Connects to an engine; the kernel keeps that up for ever.
    Connect { to: &'a Address, keys: &'a HostKeys },
    /// Gives a connection other keys.
    Rekey { connection: &'a str, keys: &'a HostKeys },
    /// Has the kernel ask for the namespace's size.
    Rescan { connection: &'a str },
    /// Ends a connection.
    Disconnect { connection: &'a str },
    /// Makes a device of a volume's NBD socket.
    AttachNbd { volume: &'a str, socket: &'a str },
    /// Ends that.
    DetachNbd { device: &'a Path },
    /// Forbids or allows all writes to a device.
    Protect { device: &'a Path, read_only: bool },
    /// Writes a new LUKS2 header.
    Encrypt { device: &'a Path, uuid: &'a str, key: &'a Key },
    /// Lets one more passphrase open it.
    AddKey { device: &'a Path, key: &'a Key, new: &'a Key },
    /// Takes a passphrase away.
    RemoveKey { device: &'a Path, key: &'a Key },
    /// Makes a mapping; `PermissionDenied` for a wrong passphrase.
    Open { device: &'a Path, name: &'a str, key: &'a Key, read_only: bool },
    /// Makes a mapping as large as its device.
    Resize { name: &'a str },
    /// Removes a mapping.
    Close { name: &'a str },
    /// Makes a file system, whatever the device holds.
    Format { device: &'a Path, file_system: FileSystem, uuid: &'a str, options: &'a [String] },
    /// Checks an ext4, and repairs what is safe to repair unasked.
    Check { device: &'a Path },
    /// Mounts a file system.
    Mount { device: &'a Path, path: &'a Path, file_system: FileSystem, options: &'a [String] },
    /// Makes a mounted file system as large as its device.
    Grow { device: &'a Path, path: &'a Path, file_system: FileSystem },
    /// Lets a group read and write all files, unless the top folder says that it can.
    GiveToGroup { path: &'a Path, group: u32 },
    /// Mounts a folder or a device's file at another place.
    Bind { from: &'a Path, to: &'a Path },
    /// Makes such a mount read-only.
    Restrict { path: &'a Path },
    /// Removes the top mount of a path.
    Unmount { path: &'a Path },
    /// Writes a file system out, and holds its writers.
    Freeze { path: &'a Path },
    /// Lets them go on, if they are held.
    Thaw { path: &'a Path },
}

/// A machine. Every method fails with what the system or a program has said.
pub trait Host: Send + Sync {
    /// Carries a change out.
    fn apply(&self, change: Change<'_>) -> io::Result<()>;
    /// All connections of this plugin.
    fn connections(&self) -> io::Result<Vec<Connection>>;
    /// The device of a subsystem's namespace, and its UUID.
    fn namespace(&self, nqn: &str) -> io::Result<Option<(Device, String)>>;
    /// The NBD device of a volume.
    fn nbd(&self, volume: &str) -> io::Result<Option<Device>>;
    /// The device of a file.
    fn device(&self, path: &Path) -> io::Result<Option<Device>>;
    /// Whether the data plane created ublk device `id` for the volume with this UUID.
    fn is_ublk_of(&self, id: u32, volume: uuid::Uuid) -> io::Result<bool>;
    /// Whether `socket` is the volume's NBD socket in the agent's run directory.
    fn is_nbd_socket(&self, volume: &str, socket: &str) -> bool;
    /// The reason why the LUKS header of a device is unsafe to use, if there is one.
    fn header_weakness(&self, device: &Path) -> io::Result<Option<String>>;
    /// The reason why an active mapping is unsafe to use, if there is one.
    fn mapping_weakness(&self, name: &str) -> io::Result<Option<String>>;
    /// A mapping, and the device under it unless that has gone.
    fn mapping(&self, name: &str) -> io::Result<Option<(Device, Option<Device>)>>;
    /// The top mount of a path.
    fn mounted(&self, path: &Path) -> io::Result<Option<Mounted>>;
    /// Whether a file system or a mapping holds the device, also one that this process cannot see.
    fn is_held(&self, device: &Path) -> io::Result<bool>;
    /// Whole blocks of a device, past all caches.
    fn read(&self, device: &Path, offset: u64, length: usize) -> io::Result<Vec<u8>>;
    /// Whether a passphrase opens a LUKS device.
    fn opens(&self, device: &Path, key: &Key) -> io::Result<bool>;
    /// Bytes and inodes of a mounted file system.
    fn usage(&self, path: &Path) -> io::Result<Vec<VolumeUsage>>;
}
