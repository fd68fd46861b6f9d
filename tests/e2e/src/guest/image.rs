//! The guest's kernel and initramfs, built from this machine's distribution packages.
//!
//! Nothing is installed or stored in the repository. The kernel package is downloaded and unpacked into the cache
//! directory, the modules that the tests need are selected with their dependencies, and this machine's tools are copied
//! with their shared libraries. The results are cached in `$ADDAX_CACHE`, or in `target/guest-cache` of this workspace.
//! Each entry is built under a temporary name and renamed, under a file lock, so concurrent test binaries build it once
//! and never see a partial entry.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use nix::sched::{CloneFlags, setns};

use super::{KernelVersion, cpio, kernel};

/// Kernel modules in the image, by file name without suffix; their dependencies come along.
const MODULES: &[&str] = &[
    "virtio_pci",
    "virtio_console",
    "virtio_net",
    "virtio_blk",
    "virtio-rng",
    "nvme-tcp",
    "ext4",
    "xfs",
    "crc32c_generic",
    "crc32c-intel",
    "loop",
    "fuse",
    "ublk_drv",
    "tls",
    "aesni-intel",
    "btrfs",
    "dm-crypt",
    "dm-flakey",
    "xts",
    "ecb",
    "algif_skcipher",
    "nbd",
    "nvme",
    "vfio-pci",
    "vfio_iommu_type1",
    "nvme-rdma",
    "rdma_rxe",
    "rdma_ucm",
    "crc32_generic",
    "dummy",
    "bridge",
    "veth",
    "nfsv4",
    "tcp_diag",
];

/// The entries of [`MODULES`] that only some kernels have as modules.
const OPTIONAL_MODULES: &[&str] =
    &["virtio_pci", "virtio_console", "fuse", "ecb", "ublk_drv", "crc32c_generic", "crc32c-intel", "crc32_generic"];

/// Host binaries included in every image.
const TOOLS: &[&str] = &["nvme", "mke2fs", "e2fsck"];

/// Directories searched for host binaries. An unprivileged user's `PATH` lacks the `sbin` directories.
const TOOL_DIRECTORIES: &[&str] = &["/usr/sbin", "/usr/bin", "/sbin", "/bin"];

const INIT: &str = include_str!("rootfs/init");
const JOB: &str = include_str!("rootfs/job");
const NVME_DEVICE: &str = include_str!("rootfs/nvme-device");

/// The default host identity for `nvme-cli`.
const HOST_NQN: &str = "nqn.2014-08.org.nvmexpress:uuid:5c8a3f6e-0d4b-4f0e-9a43-6b1f0f2f7a01\n";
const HOST_ID: &str = "5c8a3f6e-0d4b-4f0e-9a43-6b1f0f2f7a01\n";

/// A bootable pair of files.
#[derive(Debug, Clone)]
pub struct Image {
    /// Kernel, for `-kernel`.
    pub kernel: PathBuf,
    /// Initramfs, for `-initrd`.
    pub initrd: PathBuf,
    /// The directory with all of the kernel's modules.
    pub modules: PathBuf,
    /// The kernel's release name, such as `6.1.0-57-amd64`.
    pub release: String,
}

/// The cache directory, created if missing.
///
/// # Errors
/// The directory cannot be created.
pub fn cache_dir() -> Result<PathBuf> {
    let dir = match std::env::var_os("ADDAX_CACHE") {
        Some(dir) => PathBuf::from(dir),
        None => Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/guest-cache"),
    };
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    dir.canonicalize().with_context(|| format!("cannot resolve {}", dir.display()))
}

/// Creates the cache entry `name` with `build`, unless it exists. `build` receives a path at which to create a file or
/// directory.
///
/// # Errors
/// `build` or a file system operation fails.
pub fn cached(name: &str, build: impl FnOnce(&Path) -> Result<()> + Send) -> Result<PathBuf> {
    let dir = cache_dir()?;
    let entry = dir.join(name);
    let lock = File::create(dir.join(format!("{name}.lock")))?;
    lock.lock().with_context(|| format!("cannot lock cache entry {name}"))?;
    if entry.exists() {
        return Ok(entry);
    }
    let partial = dir.join(format!("{name}.partial"));
    remove(&partial)?;
    on_host_network(|| build(&partial)).with_context(|| format!("cannot make cache entry {name}"))?;
    fs::rename(&partial, &entry).with_context(|| format!("cannot rename {} into place", partial.display()))?;
    Ok(entry)
}

/// Runs `download` in the network namespace that `tests/support/scripts/apart.sh` was started in, because a test's own has only loopback.
fn on_host_network(download: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    let Some(namespace) = std::env::var_os("ADDAX_HOST_NETNS") else { return download() };
    // A network namespace belongs to a thread and to the processes that the thread starts.
    let enter = || {
        setns(File::open(namespace)?, CloneFlags::CLONE_NEWNET).context("cannot enter the host's network namespace")?;
        download()
    };
    std::thread::scope(|scope| scope.spawn(enter).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Builds the image with the host binaries `extra_tools` in addition to the default ones.
///
/// # Errors
/// A tool is not installed (`tests/support/scripts/setup.sh` installs them), or the kernel package is unavailable.
pub fn build(extra_tools: &[String]) -> Result<Image> {
    build_for(KernelVersion::Recent, extra_tools)
}

/// As [`build`], for any kernel.
pub(super) fn build_for(version: KernelVersion, extra_tools: &[String]) -> Result<Image> {
    let kernel = kernel::build(version)?;
    let tools = find_tools(extra_tools)?;
    let name = format!("initrd-{:016x}", image_key(&kernel.release, &tools)?);
    let initrd = cached(&name, |path| {
        let file = BufWriter::new(File::create(path)?);
        write_initrd(&kernel.package, &kernel.release, &tools, file)
    })?;
    let modules = kernel.package.join("lib/modules").join(&kernel.release);
    Ok(Image { kernel: kernel.elf, initrd, modules, release: kernel.release })
}

fn remove(path: &Path) -> Result<()> {
    let gone = if path.is_dir() {
        fs::remove_dir_all(path)
    } else if path.exists() {
        fs::remove_file(path)
    } else {
        Ok(())
    };
    gone.with_context(|| format!("cannot remove {}", path.display()))
}

fn find_tools(extra: &[String]) -> Result<Vec<PathBuf>> {
    let names: BTreeSet<&str> = TOOLS.iter().copied().chain(extra.iter().map(String::as_str)).collect();
    ["busybox"]
        .into_iter()
        .chain(names)
        .map(|name| {
            TOOL_DIRECTORIES
                .iter()
                .map(|directory| Path::new(directory).join(name))
                .find(|path| path.is_file())
                .with_context(|| format!("`{name}` is not installed; run tests/support/scripts/setup.sh"))
        })
        .collect()
}

/// The cache key of an image. It must cover everything that affects the content.
fn image_key(release: &str, tools: &[PathBuf]) -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    (release, MODULES, INIT, JOB, NVME_DEVICE, HOST_NQN, HOST_ID).hash(&mut hasher);
    // This source file also affects the content.
    include_str!("image.rs").hash(&mut hasher);
    for tool in tools {
        let meta = fs::metadata(tool)?;
        (tool, meta.len(), meta.modified()?).hash(&mut hasher);
    }
    Ok(hasher.finish())
}

fn write_initrd(package: &Path, release: &str, tools: &[PathBuf], out: impl Write) -> Result<()> {
    let mut image = cpio::Writer::new(out);
    for directory in [
        "bin",
        "dev",
        "etc",
        "etc/nvme",
        "lib",
        "lib64",
        "lib/modules",
        "mnt",
        "proc",
        "root",
        "run",
        "sbin",
        "sys",
        "tmp",
        "usr",
        "usr/lib",
        "usr/share",
    ] {
        image.directory(directory)?;
    }
    // The kernel opens this before the first process runs.
    image.character_device("dev/console", 5, 1)?;
    image.file("init", 0o755, INIT.as_bytes())?;
    image.file("sbin/job", 0o755, JOB.as_bytes())?;
    image.file("sbin/nvme-device", 0o755, NVME_DEVICE.as_bytes())?;
    image.file("etc/nvme/hostnqn", 0o644, HOST_NQN.as_bytes())?;
    image.file("etc/nvme/hostid", 0o644, HOST_ID.as_bytes())?;
    image.file("etc/passwd", 0o644, b"root:x:0:0:root:/root:/bin/sh\n")?;
    image.file("etc/group", 0o644, b"root:x:0:\n")?;
    image.file("etc/mtab", 0o644, b"")?;
    add_tools(&mut image, tools)?;
    add_modules(&mut image, package, release)?;
    image.finish()?;
    Ok(())
}

/// Adds each binary as `/sbin/NAME`, its libraries under their original paths, and BusyBox applets in `/bin` for all
/// other commands.
fn add_tools<W: Write>(image: &mut cpio::Writer<W>, tools: &[PathBuf]) -> Result<()> {
    let mut libraries = BTreeSet::new();
    let mut taken = BTreeSet::from(["busybox".to_owned()]);
    for tool in tools {
        let name = file_name(tool)?;
        if name == "busybox" {
            image.file("bin/busybox", 0o755, &fs::read(tool)?)?;
            continue;
        }
        image.file(&format!("sbin/{name}"), 0o755, &fs::read(tool)?)?;
        libraries.extend(shared_libraries(tool)?);
        taken.insert(name);
    }
    image.symlink("sbin/mkfs.ext4", "mke2fs")?;
    // The kernel calls this by its full path when it needs a module.
    image.symlink("sbin/modprobe", "/bin/busybox")?;
    for applet in output(Command::new("busybox").arg("--list"))?.lines() {
        if taken.insert(applet.to_owned()) {
            image.symlink(&format!("bin/{applet}"), "busybox")?;
        }
    }
    let mut directories = BTreeSet::new();
    for library in &libraries {
        add_parents(image, &mut directories, library)?;
        image.file(library.trim_start_matches('/'), 0o755, &fs::read(library)?)?;
    }
    Ok(())
}

/// Adds the parent directories of an absolute path, except the top-level one, which the image already has.
fn add_parents<W: Write>(image: &mut cpio::Writer<W>, known: &mut BTreeSet<String>, path: &str) -> Result<()> {
    let parts: Vec<&str> = path.split('/').collect();
    for depth in 3..parts.len() {
        let directory = parts[1..depth].join("/");
        if directory != "usr/lib" && known.insert(directory.clone()) {
            image.directory(&directory)?;
        }
    }
    Ok(())
}

/// The files that the dynamic loader would map for `program`, the loader among them.
fn shared_libraries(program: &Path) -> Result<BTreeSet<String>> {
    let listing = output(Command::new("ldd").arg(program))?;
    ensure!(!listing.contains("not found"), "{} misses a library: {listing}", program.display());
    Ok(listing.split_whitespace().filter(|word| word.starts_with('/')).map(str::to_owned).collect())
}

fn add_modules<W: Write>(image: &mut cpio::Writer<W>, package: &Path, release: &str) -> Result<()> {
    let root = format!("lib/modules/{release}");
    let source = package.join(&root);
    // Use a separate tree, so that the guest's module index lists only the modules in the image.
    let staging = tempfile::tempdir()?;
    let staged = staging.path().join(&root);
    let index = fs::read_to_string(source.join("modules.dep"))?;
    let is_wanted = |name: &&str| !OPTIONAL_MODULES.contains(name) || index.contains(&format!("/{name}.ko"));
    let chosen = module_closure(&index, &MODULES.iter().copied().filter(is_wanted).collect::<Vec<_>>())?;
    for module in &chosen {
        let target = staged.join(module);
        if let Some(parent) = target.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::copy(source.join(module), target)?;
    }
    for index in ["modules.builtin", "modules.order"] {
        fs::copy(source.join(index), staged.join(index))?;
    }
    output(Command::new("busybox").args(["depmod", "-b"]).arg(staging.path()).arg(release))?;
    image.directory(&root)?;
    let mut directories = BTreeSet::from([root.clone(), "lib/modules".to_owned()]);
    for module in &chosen {
        add_parents(image, &mut directories, &format!("/{root}/{module}"))?;
        image.file(&format!("{root}/{module}"), 0o644, &fs::read(staged.join(module))?)?;
    }
    for entry in fs::read_dir(&staged)? {
        let path = entry?.path();
        if path.is_file() {
            let name = file_name(&path)?;
            image.file(&format!("{root}/{name}"), 0o644, &fs::read(&path)?)?;
        }
    }
    Ok(())
}

/// The module files (relative to the index) that `wanted` need, from the text of `modules.dep`. The index lists
/// a module's dependencies in full, so one look-up per module is enough.
fn module_closure(index: &str, wanted: &[&str]) -> Result<BTreeSet<String>> {
    let mut chosen = BTreeSet::new();
    for name in wanted {
        let line = index
            .lines()
            .find(|line| {
                let path = line.split(':').next().unwrap_or_default();
                let file = path.rsplit('/').next().unwrap_or_default();
                let stem = file.split(".ko").next().unwrap_or_default();
                stem.replace('-', "_") == name.replace('-', "_")
            })
            .with_context(|| format!("the kernel package has no module {name}"))?;
        chosen.extend(line.replace(':', " ").split_whitespace().map(str::to_owned));
    }
    Ok(chosen)
}

fn file_name(path: &Path) -> Result<String> {
    path.file_name()
        .and_then(|name| name.to_str())
        .map(str::to_owned)
        .with_context(|| format!("{} has no plain file name", path.display()))
}

/// Runs a host command to completion and returns its output.
pub(super) fn output(command: &mut Command) -> Result<String> {
    let done = command.output().with_context(|| format!("cannot start {command:?}"))?;
    if !done.status.success() {
        bail!("{command:?} failed with {}: {}", done.status, String::from_utf8_lossy(&done.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const INDEX: &str = "kernel/nvme/nvme-tcp.ko: kernel/nvme/nvme-fabrics.ko kernel/nvme/nvme-core.ko\n\
                         kernel/nvme/nvme-core.ko:\n\
                         kernel/fs/ext4.ko.xz: kernel/lib/crc16.ko.xz\n";

    #[test]
    fn a_module_brings_its_dependencies() {
        let chosen = module_closure(INDEX, &["nvme_tcp"]).unwrap();
        let names: Vec<&str> = chosen.iter().map(String::as_str).collect();
        assert_eq!(names, ["kernel/nvme/nvme-core.ko", "kernel/nvme/nvme-fabrics.ko", "kernel/nvme/nvme-tcp.ko"]);
    }

    #[test]
    fn compressed_modules_are_found_and_missing_ones_named() {
        assert_eq!(module_closure(INDEX, &["ext4"]).unwrap().len(), 2);
        let error = module_closure(INDEX, &["nvme"]).unwrap_err();
        assert!(error.to_string().contains("module nvme"), "{error}");
    }
}
