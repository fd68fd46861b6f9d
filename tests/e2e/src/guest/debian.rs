//! Guests that run from a disk with Debian 13 packages, for software that is too large to copy binary by binary.
//!
//! The packages and their dependencies are downloaded as in [`newer`] and unpacked into a cached ext4 image. Their
//! installation scripts do not run, so the image has no service, no alternatives and no user but root. BusyBox provides the
//! commands that no package provides, and all modules of the kernel are available. `dpkg` lists the packages as installed.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::image::{self, cached, output};
use super::{GuestConfig, KernelVersion, newer, option_path};

/// The packages of every image: the libraries of `addax`, and the tools of the default image.
const BASE: &[&str] = &["libgcc-s1", "libssl3t64", "e2fsprogs", "nvme-cli"];

/// Runs in a directory whose `archives` has the packages. The arguments are the image to create, the initramfs, and the
/// kernel's modules.
const ASSEMBLE: &str = r#"PATH=$PATH:/usr/sbin:/sbin
    mkdir root initrd; (cd initrd; busybox cpio -id <"$1" 2>/dev/null || [ -e init ])
    mkdir -p root/var/lib/dpkg
    for package in archives/*.deb; do
        dpkg-deb -x "$package" root
        { dpkg-deb -f "$package"; printf 'Status: install ok installed\n\n'; } >>root/var/lib/dpkg/status
    done
    cd root; rm -rf usr/share/doc usr/share/locale usr/share/man
    mkdir -p dev etc mnt proc root run sys tmp var/lib var/log var/tmp usr/lib/modules; ln -sfn /run var/run
    for name in bin sbin lib lib64; do ln -sfn usr/$name $name; done
    cp -a ../initrd/init .; cp -a ../initrd/etc/. etc; ln -sf /proc/mounts etc/mtab
    cp -a ../initrd/bin/busybox bin
    cp -a --remove-destination ../initrd/sbin/job ../initrd/sbin/nvme-device ../initrd/sbin/modprobe sbin
    for name in $(busybox --list); do [ -e bin/$name ] || [ -e sbin/$name ] || ln -sf busybox bin/$name; done
    cp -a "$2" lib/modules
    mke2fs -q -t ext4 -E lazy_itable_init=0,lazy_journal_init=0 -d . "$0" 4G"#;

/// Creates the root disk `file` with `packages`, and returns `config` for a guest that runs from it. The disk follows
/// [`GuestConfig::drives`], which must be complete. It keeps its contents when the configuration is booted again.
///
/// # Errors
/// The packages are unavailable, or the disk cannot be created.
pub fn install(mut config: GuestConfig, packages: &[&str], file: &Path) -> Result<GuestConfig> {
    let base = build_for(config.kernel, packages)?;
    let mut create = Command::new("qemu-img");
    output(create.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]).arg(base).arg(file))?;
    let drive = format!("file={},format=qcow2,if=none,id=root,cache=unsafe", option_path(file));
    let options = ["-drive", &drive, "-device", "virtio-blk-pci,drive=root"];
    config.qemu_options.splice(..0, options.map(str::to_owned));
    config.root = Some(format!("/dev/vd{}", char::from(b'a' + u8::try_from(config.drives.len())?)));
    Ok(config)
}

/// Builds the ext4 image with `packages` unless it is cached, and returns its path. The image must not be written.
///
/// # Errors
/// The packages are unavailable.
pub fn build(packages: &[&str]) -> Result<PathBuf> {
    build_for(KernelVersion::Recent, packages)
}

fn build_for(kernel: KernelVersion, packages: &[&str]) -> Result<PathBuf> {
    let image = image::build_for(kernel, &[])?;
    let packages = [BASE, packages].concat();
    let mut hasher = DefaultHasher::new();
    (&packages, ASSEMBLE, image.initrd.file_name()).hash(&mut hasher);
    cached(&format!("{}-{:016x}.ext4", newer::SUITE, hasher.finish()), |target| {
        let directory = tempfile::tempdir()?;
        newer::download(directory.path(), &[newer::SUITE], &packages)?;
        let mut command = Command::new("sh");
        command.args(["-ec", ASSEMBLE]).args([target, &image.initrd, &image.modules]);
        output(command.current_dir(directory.path())).map(drop)
    })
}
