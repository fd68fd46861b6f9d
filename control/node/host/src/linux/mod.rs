//! The Linux implementation of the host interface. It uses `/dev/nvme-fabrics` or the userspace initiator for
//! NVMe/TCP, sysfs for devices, and external commands for mounts, file systems and encryption.
//!
//! It needs the host's `/dev`, `/sys` and network, and its mounts must propagate to the kubelet.
//!
//! *Failures.* Errors include the command line and its output. Every command has a timeout.

mod fabrics;
pub mod freeze_guard;
mod group;
pub mod kernel;
mod local;
mod luks;
mod mounts;
pub mod plain_mount;
mod programs;
mod relay;
pub mod userspace;
pub(crate) mod writes;

pub use fabrics::{choose as choose_initiator, connected_host, load_driver};
pub use programs::is_long_command_running;

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_api::access::{Frontend, Initiator, Transport};
use nix::libc::{EBUSY, O_DIRECT, O_EXCL};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::{major, minor};
use tokio::runtime::Handle;

use self::programs::Program;
use super::host::{
    Change, CheckMode, Connection, Device, FileChange, FileSystem, HEADER_BLOCKS, Host, Key, MountSource, Mounted,
    Unit, VolumeUsage, Writes,
};
use crate::Abilities;

/// The alternative to a kernel with NVMe authentication.
pub const WITHOUT_KEYS: &str =
    "connect without authentication by passing --no-host-keys to the CSI node plugin (chart value csi.hostKeys=false)";
const BLOCK: usize = 4096;
/// Size of each read in a check for zeroes.
const SCAN_STEP: usize = 8 << 20;
/// The second recommended option of RFC 9106. By default, cryptsetup uses up to 1 GiB of memory for each volume that it
/// opens.
const KEY_DERIVATION: [&str; 3] = ["--pbkdf=argon2id", "--pbkdf-memory=65536", "--pbkdf-force-iterations=4"];
/// Timeout of a thaw that must not wait for an unreachable device.
const THAW_TIMEOUT: Duration = Duration::from_secs(5);
/// Exit code of cryptsetup for a wrong passphrase.
const WRONG_KEY: i32 = 2;
/// Timeout of a `mount` or `umount` command that may wait for an NFS server.
const NFS_TIMEOUT: Duration = Duration::from_secs(60);

/// The local Linux machine.
#[derive(Debug)]
pub struct Linux {
    fabrics: fabrics::Fabrics,
    /// Directory in which version 0.2 has recorded the volume of each NBD device, because the kernel does not.
    claims: PathBuf,
    /// Directory in which freezes are recorded for the [guard](freeze_guard).
    state: PathBuf,
    runtime: Handle,
}

/// Reads a sysfs attribute without its trailing newline. Returns `None` if it does not exist or its device is being
/// removed.
fn attribute(path: impl AsRef<Path>) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim_end().to_owned())
}

/// Lists the directory entries that start with `prefix`. A missing directory has no entries.
fn entries(directory: impl AsRef<Path>, prefix: &str) -> io::Result<Vec<String>> {
    let all = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        all => all?,
    };
    let names = all.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    Ok(names.filter(|name| name.starts_with(prefix)).collect())
}

/// Returns the block device at a path, if the kernel has it.
fn device(path: &Path) -> Option<Device> {
    let number = fs::metadata(path).ok().filter(|found| found.file_type().is_block_device())?.rdev();
    let sectors: u64 = attribute(format!("/sys/dev/block/{}:{}/size", major(number), minor(number)))?.parse().ok()?;
    (!userspace::is_removed(number)).then(|| Device { path: path.to_owned(), number, size: sectors * 512 })
}

fn named(name: &str) -> Option<Device> {
    device(&Path::new("/dev").join(name))
}

/// Returns the device of a subsystem's namespace, and its UUID.
fn find_namespace(nqn: &str) -> io::Result<Option<(Device, String)>> {
    // With multipath, the individual paths are also listed here, but have no device files.
    let of = |name: &String| {
        let directory = Path::new("/sys/block").join(name);
        attribute(directory.join("device/subsysnqn")).filter(|found| found == nqn)?;
        named(name).zip(attribute(directory.join("uuid")))
    };
    entries("/sys/block", "nvme")?
        .iter()
        .find_map(of)
        .map_or_else(|| userspace::namespace(nqn), |found| Ok(Some(found)))
}

fn about(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{}: {error}", path.display()))
}

/// Whether this process has `CAP_SYS_RESOURCE` in the set with this title in `/proc/self/status`.
fn has_resource_capability(set: &str) -> bool {
    const CAP_SYS_RESOURCE: u64 = 1 << 24;
    let status = attribute("/proc/self/status").unwrap_or_default();
    let found = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix(set)?.trim(), 16).ok());
    found.is_none_or(|capabilities| capabilities & CAP_SYS_RESOURCE != 0)
}

fn is_connected(nbd: &str) -> bool {
    Path::new("/sys/block").join(nbd).join("pid").exists()
}

/// Returns the contents of a claim file for an NBD device. It includes the boot ID, so that claims expire at a reboot.
fn claim(volume: &str) -> String {
    format!("{} {volume}", writes::boot_id().unwrap_or_default())
}

/// Makes the keys of a host's connections private. A process that was killed while it connected may have left them readable.
pub fn hide_keys(nqn: String, state: &Path) -> io::Result<()> {
    fabrics::Fabrics::new(nqn, state).hide_keys()
}

impl Linux {
    /// Creates the host for a node plugin with its state directory. Must be called inside a runtime.
    pub fn new(node: &str, state: &Path) -> Self {
        Self::with_nqn(addax_api::nqn::csi_host_nqn(node), state)
    }

    pub(crate) fn with_nqn(nqn: String, state: &Path) -> Self {
        Self {
            fabrics: fabrics::Fabrics::new(nqn, state),
            claims: state.join("nbd"),
            state: state.to_owned(),
            runtime: Handle::current(),
        }
    }

    /// Loads kernel modules and selects the first frontend in `allowed` that works. NVMe/TCP works through the
    /// kernel or the userspace initiator, and must support authentication only if `keys` is set. This call blocks.
    pub fn abilities(&self, allowed: &[Frontend], keys: bool) -> Abilities {
        // An earlier plugin may have left the keys of its connections readable.
        if let Err(error) = self.fabrics.hide_keys() {
            tracing::warn!(%error, "cannot restrict access to the host keys in sysfs");
        }
        let initiator = choose_initiator(Transport::Tcp, keys, false);
        let works = |frontend: &Frontend| {
            let found = match frontend {
                Frontend::Nvmf => initiator.as_ref().map(drop).map_err(ToString::to_string),
                Frontend::Ublk => self.load_module("ublk_drv", "/dev/ublk-control"),
                Frontend::Rdma => Err("it is selected per volume".to_owned()),
                Frontend::Nbd | Frontend::Vhost | Frontend::None => {
                    Err("it does not provide a block device".to_owned())
                }
            };
            found.inspect_err(|why| tracing::warn!(?frontend, "frontend is unavailable: {why}")).is_ok()
        };
        let frontend = allowed.iter().copied().find(works).unwrap_or(Frontend::None);
        let is_nvmf = frontend == Frontend::Nvmf;
        let initiator = initiator.ok().filter(|_| is_nvmf);
        if let Some(initiator) = initiator {
            tracing::info!("volumes use {}", initiator.describe());
        }
        // Version 0.2 chose ublk on such a node, and Kubernetes keeps its attachments across a reboot.
        if initiator.is_some_and(|own| own != Initiator::Kernel) && allowed.contains(&Frontend::Ublk) {
            let _ = self.load_module("ublk_drv", "/dev/ublk-control");
        }
        let multipath =
            initiator == Some(Initiator::Userspace) || (is_nvmf && kernel::local().multipath() == Some(true));
        let tls = keys && is_nvmf && choose_initiator(Transport::Tcp, true, true).is_ok();
        tracing::info!(?frontend, multipath, tls, "selected the frontend for volumes");
        Abilities { frontend, multipath, keys: keys && is_nvmf, tls, max_volumes: 0 }
    }

    /// Loads a kernel module, and checks that the path `sign` exists afterwards.
    fn load_module(&self, module: &str, sign: &str) -> Result<(), String> {
        // A modprobe failure is not fatal: the module may be built in or already loaded.
        let loaded = self.program("modprobe").arg(module).run();
        let why = loaded.err().map_or_else(|| format!("{sign} does not exist"), |error| error.to_string());
        Path::new(sign).exists().then_some(()).ok_or(why)
    }

    fn program(&self, name: &str) -> Program<'_> {
        Program::new(&self.runtime, name)
    }

    fn cryptsetup(&self, verb: &str) -> Program<'_> {
        self.program("cryptsetup").args([verb, "--batch-mode"])
    }

    /// Creates a LUKS header in memory and copies it to the device, because the number of cryptsetup's own writes is unknown.
    fn encrypt(&self, path: &Path, uuid: &str, key: &Key) -> io::Result<()> {
        let target = File::options().write(true).custom_flags(O_DIRECT | O_EXCL).open(path).map_err(about(path))?;
        let before = self.writes(path)?;
        let image = File::from(memfd_create("header", MFdFlags::MFD_CLOEXEC)?);
        image.set_len(device(path).ok_or(io::ErrorKind::NotFound)?.size)?;
        let image_path = format!("/proc/{}/fd/{}", std::process::id(), image.as_raw_fd());
        let offset = format!("--offset={}", crate::LUKS_HEADER / 512);
        let cipher = ["--type=luks2", "--cipher=aes-xts-plain64", "--key-size=512", "--sector-size=4096"];
        let format = self.cryptsetup("luksFormat").args(cipher).args(KEY_DERIVATION).args([&offset, "--uuid", uuid]);
        format.arg("--key-file").key(key)?.arg(image_path).run()?;
        if self.writes(path)? != before {
            let path = path.display();
            return Err(io::Error::other(format!(
                "{path} was not encrypted, because another program may be writing to it; stop that program"
            )));
        }
        let mut room = [0_u8; 2 * BLOCK];
        let start = room.as_ptr().addr().wrapping_neg() % BLOCK;
        let block = &mut room[start..start + BLOCK];
        // The first block has the signature, so it is written last.
        for at in (0..HEADER_BLOCKS).rev().map(|index| index * BLOCK as u64) {
            image.read_exact_at(block, at)?;
            target.write_all_at(block, at).map_err(about(path))?;
        }
        target.sync_all().map_err(about(path))
    }

    fn mount_nfs(&self, source: &str, path: &Path, options: &str) -> io::Result<()> {
        if let Err(why) = self.load_module("nfsv4", "/sys/module/nfsv4") {
            tracing::warn!("cannot load the kernel module nfsv4: {why}");
        }
        // With -i, the options go directly to the kernel, so the node does not need mount.nfs.
        self.program("mount")
            .timeout(NFS_TIMEOUT)
            .args(["-n", "-i", "-t", "nfs4", "-o", options, source])
            .arg(path)
            .run()
    }

    /// Detaches an NFS mount without accessing it. The command can still block afterwards, while the kernel ends the
    /// session, so the mount table determines the result.
    fn unmount_nfs(&self, path: &Path, force: bool) -> io::Result<()> {
        let umount = self.program("umount").timeout(NFS_TIMEOUT).args(["-n", "-i", "--no-canonicalize", "--lazy"]);
        let result = umount.args(force.then_some("--force")).arg(path).run();
        if mounts::top(path)?.is_none() { Ok(()) } else { result }
    }

    fn detach_nbd(&self, device: &Path) -> io::Result<()> {
        self.disconnect_nbd(device)?;
        // The read-only flag would otherwise apply to the next user of the device.
        if let Err(error) = self.program("blockdev").arg("--setrw").arg(device).run() {
            tracing::warn!(%error, "cannot clear the read-only flag of an NBD device");
        }
        Ok(())
    }

    fn disconnect_nbd(&self, device: &Path) -> io::Result<()> {
        self.program("nbd-client").arg("-d").arg(device).run()?;
        // The claim of a disconnected device has no effect.
        if let Some(Err(error)) = device.file_name().map(|name| FileChange::Remove(&self.claims.join(name)).apply()) {
            tracing::warn!(%error, "cannot remove the claim of an NBD device");
        }
        Ok(())
    }

    fn format(&self, device: &Path, file_system: FileSystem, uuid: &str, options: &[String]) -> io::Result<()> {
        // A new volume has nothing to discard.
        let mkfs = self.program(&format!("mkfs.{}", file_system.name()));
        let mkfs = match file_system {
            FileSystem::Ext4 => mkfs.args(["-q", "-F", "-m0", "-E", "nodiscard", "-U", uuid]),
            FileSystem::Xfs => mkfs.args(["-q", "-f", "-K", "-m", &format!("uuid={uuid}")]),
            FileSystem::Btrfs => self.wipe_signatures(device).map(|()| mkfs.args(["-q", "-f", "-K", "-U", uuid]))?,
        };
        mkfs.args(options).arg(device).run()
    }

    /// Erases the signatures, because `mkfs.btrfs` rejects a UUID that exists on any device, including the one being
    /// formatted.
    fn wipe_signatures(&self, device: &Path) -> io::Result<()> {
        let file = File::options().write(true).custom_flags(O_EXCL).open(device).map_err(about(device))?;
        file.write_all_at(&vec![0; super::content::SIGNATURES], 0).and_then(|()| file.sync_all()).map_err(about(device))
    }
}

impl Host for Linux {
    fn apply(&self, change: Change<'_>) -> io::Result<()> {
        match change {
            Change::File(change) => change.apply(),
            Change::Connect { to, keys } => self.fabrics.connect(to, keys),
            Change::Rekey { connection, keys } if userspace::owns(connection) => userspace::rekey(connection, keys),
            Change::Rescan { connection } if userspace::owns(connection) => userspace::rescan(connection),
            Change::Disconnect { connection } | Change::Retire { connection } if userspace::owns(connection) => {
                userspace::disconnect(connection)
            }
            Change::Rekey { connection, keys } => fabrics::rekey(connection, keys),
            Change::Rescan { connection } => fabrics::write_attribute(connection, "rescan_controller", "1"),
            Change::Disconnect { connection } => fabrics::write_attribute(connection, "delete_controller", "1"),
            Change::Retire { connection } => self.fabrics.retire(connection),
            Change::InstallPsk { nqn, psk } => self.fabrics.install_psk(nqn, psk),
            Change::DetachNbd { device } => self.detach_nbd(device),
            Change::AbortNbd { volume } => self.nbd(volume)?.map_or(Ok(()), |device| self.disconnect_nbd(&device.path)),
            Change::Protect { device, read_only } => {
                self.program("blockdev").arg(if read_only { "--setro" } else { "--setrw" }).arg(device).run()
            }
            Change::Encrypt { device, uuid, key } => self.encrypt(device, uuid, key),
            Change::AddKey { device, key, new } => self
                .cryptsetup("luksAddKey")
                .args(KEY_DERIVATION)
                .arg("--key-file")
                .key(key)?
                .arg(device)
                .key(new)?
                .run(),
            Change::RemoveKey { device, key } => self.cryptsetup("luksRemoveKey").arg(device).key(key)?.run(),
            Change::Open { device, name, key, read_only } => {
                // With its key in the kernel keyring, the mapping could not be resized without the passphrase.
                let open = self.cryptsetup("open").args(["--type=luks", "--allow-discards", "--disable-keyring"]);
                let open =
                    open.args(read_only.then_some("--readonly")).arg("--key-file").key(key)?.arg(device).arg(name);
                match open.ends(|code, _| code == WRONG_KEY)? {
                    0 => Ok(()),
                    _ => Err(io::ErrorKind::PermissionDenied.into()),
                }
            }
            Change::Resize { name } => self.cryptsetup("resize").arg(name).run(),
            Change::Close { name } => self.cryptsetup("close").arg(name).run(),
            Change::CloseWithin { name, is_deferred, limit } => self.close_within(name, is_deferred, limit),
            Change::Format { device, file_system, uuid, options } => self.format(device, file_system, uuid, options),
            Change::Check { device, mode } => {
                let options = match mode {
                    CheckMode::Quick => "-p",
                    CheckMode::Full => "-fp",
                    CheckMode::Repair => "-fy",
                };
                // An exit code below 4 means that all errors were corrected.
                self.program("e2fsck").arg(options).arg(device).ends(|code, _| code < 4).map(drop)
            }
            Change::MarkExpansion { device } => {
                self.program("tune2fs").args(["-M", crate::ext4::EXPANDING]).arg(device).run()
            }
            Change::GrowUnmounted { device } => self.program("resize2fs").arg(device).run(),
            Change::Mount { device, path, file_system, options } => {
                // systemd reads this option from the table that -n would leave unchanged.
                let is_listed = options.iter().any(|option| option == crate::plain_mount::NETWORK_DEVICE);
                let options = options.iter().flat_map(|option| ["-o", option]);
                let mount = self.program("mount").args((!is_listed).then_some("-n"));
                mount.args(["-t", file_system.name()]).args(options).arg(device).arg(path).run()
            }
            Change::MountNfs { source, path, options } => self.mount_nfs(source, path, options),
            Change::AbortNfs { path } => self.unmount_nfs(path, true),
            Change::InterruptNfs { path } => {
                // A forced unmount fails the requests before it finds the mount busy. O_PATH does not contact the server.
                let _busy =
                    File::options().read(true).custom_flags(nix::libc::O_PATH).open(path).map_err(about(path))?;
                let umount = self.program("umount").timeout(NFS_TIMEOUT);
                umount.args(["-n", "-i", "--no-canonicalize", "--force"]).arg(path).ends(|_, _| true).map(drop)
            }
            Change::Grow { device, path, file_system } => match file_system {
                FileSystem::Ext4 => self.program("resize2fs").arg(device).run(),
                FileSystem::Xfs => self.program("xfs_growfs").arg(path).run(),
                FileSystem::Btrfs => self.program("btrfs").args(["filesystem", "resize", "max"]).arg(path).run(),
            },
            Change::GiveToGroup { path, group } => group::give(path, group).map_err(about(path)),
            Change::Bind { from, to } => {
                self.program("mount").timeout(NFS_TIMEOUT).args(["-n", "-i", "-o", "bind"]).arg(from).arg(to).run()
            }
            Change::Restrict { path } => {
                // A remount drops the flags that are not repeated.
                let flags = mounts::top(path)?.map(|found| found.flags).unwrap_or_default();
                self.program("mount")
                    .timeout(NFS_TIMEOUT)
                    .args(["-n", "-i", "-o", &format!("remount,bind,{flags},ro")])
                    .arg(path)
                    .run()
            }
            Change::Unmount { path } if mounts::top(path)?.is_some_and(|found| found.is_nfs()) => {
                self.unmount_nfs(path, false)
            }
            Change::Unmount { path } => self.program("umount").arg("-n").arg(path).run(),
            Change::UnmountWithin { path, limit } => self.unmount_within(path, limit),
            Change::Sync { path } => File::open(path)
                .and_then(|root| nix::unistd::syncfs(root).map_err(io::Error::from))
                .map_err(about(path)),
            Change::Freeze { path } => self.freeze(path),
            Change::Thaw { path, may_wait } => self.thaw(path, may_wait),
        }
    }

    fn connections(&self) -> io::Result<Vec<Connection>> {
        self.fabrics.all_connections()
    }

    fn initiator(&self, nqn: &str, transport: Transport, keys: bool, tls: bool) -> Initiator {
        self.fabrics.initiator(nqn, transport, keys, tls).unwrap_or_default()
    }

    fn namespace(&self, nqn: &str) -> io::Result<Option<(Device, String)>> {
        find_namespace(nqn)
    }

    fn nbd(&self, volume: &str) -> io::Result<Option<Device>> {
        let is_ours = |name: &&String| is_connected(name) && attribute(self.claims.join(name)) == Some(claim(volume));
        Ok(entries("/sys/block", "nbd")?.iter().find(is_ours).and_then(|name| named(name)))
    }

    fn device(&self, path: &Path) -> io::Result<Option<Device>> {
        Ok(device(path))
    }

    fn is_ublk_of(&self, id: u32, volume: uuid::Uuid) -> io::Result<bool> {
        local::is_ublk_of(id, volume)
            .map_err(|error| io::Error::other(format!("cannot query ublk device {id}: {error}")))
    }

    fn header_weakness(&self, device: &Path) -> io::Result<Option<String>> {
        // LUKS1 uses one cipher for the key slots and the data, so the check of the mapping covers both.
        if self.cryptsetup("isLuks").arg("--type=luks1").arg(device).ends(|_, _| true)? == 0 {
            return Ok(None);
        }
        Ok(luks::check_metadata(&self.cryptsetup("luksDump").arg("--dump-json-metadata").arg(device).stdout()?).err())
    }

    fn mapping_weakness(&self, name: &str) -> io::Result<Option<String>> {
        Ok(luks::check_status(&self.cryptsetup("status").arg(name).stdout()?).err())
    }

    fn mapping(&self, name: &str) -> io::Result<Option<(Device, Option<Device>)>> {
        let is_it = |dm: &String| attribute(format!("/sys/block/{dm}/dm/name")).is_some_and(|found| found == name);
        let Some(dm) = entries("/sys/block", "dm-")?.into_iter().find(is_it) else { return Ok(None) };
        let under = entries(format!("/sys/block/{dm}/slaves"), "")?.first().and_then(|name| named(name));
        Ok(named(&dm).map(|mapping| (mapping, under)))
    }

    fn mounted(&self, path: &Path) -> io::Result<Option<Mounted>> {
        Ok(mounts::top(path)?.map(|found| {
            // Accessing the path would block while the server is unavailable.
            if found.is_nfs() {
                return Mounted {
                    device: Some(found.number),
                    file_system: None,
                    read_only: found.read_only,
                    nfs: true,
                };
            }
            let file_system = FileSystem::named(&found.kind);
            let of = device(path).or_else(|| file_system.and_then(|_| device(&found.source)));
            Mounted { device: of.map(|device| device.number), file_system, read_only: found.read_only, nfs: false }
        }))
    }

    fn mount_point(&self, volume: &str) -> io::Result<Option<PathBuf>> {
        plain_mount::mount_point(self, volume)
    }

    fn mount_source(&self, path: &Path) -> io::Result<Option<MountSource>> {
        plain_mount::mount_source(path)
    }

    fn has_failed(&self, path: &Path) -> io::Result<bool> {
        mounts::has_failed(path)
    }

    fn is_held(&self, device: &Path) -> io::Result<bool> {
        // A device that cannot be opened for another reason is unusable, so it counts as not held.
        let opened = File::options().read(true).custom_flags(O_EXCL).open(device);
        Ok(opened.is_err_and(|error| error.raw_os_error() == Some(EBUSY)))
    }

    fn may_grow_mounted_ext4(&self) -> bool {
        has_resource_capability("CapEff:")
    }

    fn read(&self, device: &Path, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let file = File::options().read(true).custom_flags(O_DIRECT).open(device).map_err(about(device))?;
        let mut room = vec![0; length + BLOCK];
        let start = room.as_ptr().addr().wrapping_neg() % BLOCK;
        let aligned = &mut room[start..start + length];
        file.read_exact_at(aligned, offset).map_err(about(device))?;
        Ok(aligned.to_vec())
    }

    fn is_zero(&self, device: &Path, range: Range<u64>) -> io::Result<bool> {
        let zeroes = vec![0u8; SCAN_STEP];
        for at in range.clone().step_by(SCAN_STEP) {
            let length = (range.end - at).min(SCAN_STEP as u64) as usize;
            if self.read(device, at, length)? != zeroes[..length] {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn writes(&self, device: &Path) -> io::Result<Writes> {
        writes::count(device)
    }

    fn boot_id(&self) -> io::Result<String> {
        writes::boot_id()
    }

    fn opens(&self, device: &Path, key: &Key) -> io::Result<bool> {
        let test = self.cryptsetup("open").args(["--test-passphrase", "--key-file"]).key(key)?.arg(device);
        Ok(test.ends(|code, _| code == WRONG_KEY)? == 0)
    }

    fn usage(&self, path: &Path) -> io::Result<Vec<VolumeUsage>> {
        let found = nix::sys::statvfs::statvfs(path).map_err(|error| about(path)(error.into()))?;
        let usage = |unit: Unit, each: u64, [total, free, available]: [u64; 3]| {
            let [total, used, available] =
                [total, total.saturating_sub(free), available].map(|count| count.saturating_mul(each).cast_signed());
            VolumeUsage { available, total, used, unit }
        };
        Ok(vec![
            usage(Unit::Bytes, found.fragment_size(), [found.blocks(), found.blocks_free(), found.blocks_available()]),
            usage(Unit::Inodes, 1, [found.files(), found.files_free(), found.files_available()]),
        ])
    }
}
