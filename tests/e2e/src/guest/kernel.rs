//! The guest's kernel, which a test selects with [`KernelVersion`].
//!
//! The package is downloaded and unpacked into the cache, never installed. A cached kernel is used without querying the
//! package repository, so tests run offline and the kernel changes only when the cache is cleared.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::image::{cached, output};

/// The kernels that a guest can boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelVersion {
    /// Debian's 6.12, or with `$ADDAX_LATEST_KERNEL` the latest kernel from Debian 13's backports.
    Recent,
    /// Debian 12's default 6.1, which has no NVMe authentication and no ublk, and cannot resend FUSE requests.
    Debian12,
}

/// An unpacked kernel package.
#[derive(Debug)]
pub(super) struct Kernel {
    /// The package's files, with an index of its modules.
    pub(super) package: PathBuf,
    /// The kernel for QEMU.
    pub(super) elf: PathBuf,
    /// The kernel's release name.
    pub(super) release: String,
}

/// The kernel, after downloading it if it is not cached.
pub(super) fn build(version: KernelVersion) -> Result<Kernel> {
    type Unpack = fn(&Path) -> Result<()>;
    let latest = std::env::var_os("ADDAX_LATEST_KERNEL").is_some();
    let (name, unpack) = match version {
        KernelVersion::Recent if latest => ("kernel-latest", super::newer::unpack_latest_kernel as Unpack),
        KernelVersion::Recent => ("kernel-6.12", unpack_recent as Unpack),
        KernelVersion::Debian12 => ("kernel-6.1", unpack_debian_12 as Unpack),
    };
    let package = cached(name, |target| unpack(target).and_then(|()| index_modules(target)))?;
    let release = release(&package)?;
    let elf = cached(&format!("vmlinux-{release}"), |path| {
        let [earlier, later] =
            [format!("boot/vmlinuz-{release}"), format!("lib/modules/{release}/vmlinuz")].map(|at| package.join(at));
        unpack_elf(if earlier.exists() { &earlier } else { &later }, path)
    })?;
    Ok(Kernel { package, elf, release })
}

fn unpack_recent(target: &Path) -> Result<()> {
    unpack_package("linux-image-6.12-amd64", target)
}

fn unpack_debian_12(target: &Path) -> Result<()> {
    unpack_package("linux-image-amd64", target)?;
    let is_expected = release(target).is_ok_and(|release| release.starts_with("6.1."));
    ensure!(is_expected, "the package linux-image-amd64 is not Linux 6.1; run this test on Debian 12");
    Ok(())
}

/// Unpacks the kernel of a metapackage, or the distribution's default kernel if that package does not exist.
fn unpack_package(metapackage: &str, target: &Path) -> Result<()> {
    let show = |name: &str| output(Command::new("apt-cache").args(["show", "--no-all-versions", name]));
    let record = show(metapackage).or_else(|_| show("linux-image-amd64"))?;
    let package = record
        .lines()
        .filter_map(|line| line.strip_prefix("Depends: "))
        .flat_map(|names| names.split([',', ' ']))
        .find(|name| name.starts_with("linux-image-") && *name != "linux-image-amd64")
        .context("linux-image-amd64 names no kernel package; run `apt-get update`")?
        .to_owned();
    let download = tempfile::tempdir()?;
    // The downloader drops its privileges and would otherwise warn that it cannot write to the directory.
    fs::set_permissions(download.path(), fs::Permissions::from_mode(0o777))?;
    output(Command::new("apt-get").args(["download", "-qq", &package]).current_dir(download.path()))?;
    let archive = fs::read_dir(download.path())?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .find(|path| path.extension().is_some_and(|suffix| suffix == "deb"))
        .with_context(|| format!("no package file after downloading {package}"))?;
    output(Command::new("dpkg-deb").arg("-x").args([&archive, target])).map(drop)
}

fn index_modules(target: &Path) -> Result<()> {
    if !target.join("lib").exists() {
        std::os::unix::fs::symlink("usr/lib", target.join("lib"))?;
    }
    let release = release(target)?;
    output(Command::new("busybox").args(["depmod", "-b"]).arg(target).arg(&release))?;
    Ok(())
}

fn release(package: &Path) -> Result<String> {
    fs::read_dir(package.join("lib/modules"))?
        .find_map(|entry| entry.ok()?.file_name().into_string().ok())
        .with_context(|| format!("no kernel in {}", package.display()))
}

/// Writes the decompressed kernel to `target`, which saves seconds under emulation. QEMU boots either form, so a kernel
/// with an unknown compression is left to decompress itself.
fn unpack_elf(vmlinuz: &Path, target: &Path) -> Result<()> {
    let image = fs::read(vmlinuz)?;
    match zstd_payload(&image) {
        Some(payload) => {
            let packed = target.with_extension("zstd");
            fs::write(&packed, payload)?;
            let status = Command::new("zstd")
                .arg("-dc")
                .stdin(File::open(&packed)?)
                .stdout(File::create(target)?)
                .status()
                .context("cannot start zstd; run tests/support/scripts/setup.sh")?;
            fs::remove_file(&packed)?;
            ensure!(status.success(), "zstd failed with {status}");
        }
        None => fs::write(target, image)?,
    }
    Ok(())
}

/// The compressed kernel inside a Linux/x86 boot image, if it is a zstd stream. Offsets are those of the x86 boot
/// protocol, 2.08 and later.
fn zstd_payload(image: &[u8]) -> Option<&[u8]> {
    const SETUP_SECTORS: usize = 0x1f1;
    const PAYLOAD_OFFSET: usize = 0x248;
    const PAYLOAD_LENGTH: usize = 0x24c;
    const SECTOR: usize = 512;
    // The build appends the unpacked size to the stream.
    const TRAILER: usize = 4;
    let word = |at: usize| {
        let bytes = image.get(at..at + 4)?.try_into().ok()?;
        usize::try_from(u32::from_le_bytes(bytes)).ok()
    };
    let setup = (usize::from(*image.get(SETUP_SECTORS)?) + 1) * SECTOR;
    let start = setup.checked_add(word(PAYLOAD_OFFSET)?)?;
    let end = start.checked_add(word(PAYLOAD_LENGTH)?)?.checked_sub(TRAILER)?;
    image.get(start..end).filter(|payload| payload.starts_with(b"\x28\xb5\x2f\xfd"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_payload_is_found_only_in_an_image_that_has_one() {
        let mut image = vec![0; 2048];
        image[0x1f1] = 1;
        image[0x248..0x24c].copy_from_slice(&16_u32.to_le_bytes());
        image[0x24c..0x250].copy_from_slice(&100_u32.to_le_bytes());
        assert_eq!(zstd_payload(&image), None);
        image[1040..1044].copy_from_slice(b"\x28\xb5\x2f\xfd");
        assert_eq!(zstd_payload(&image).unwrap().len(), 96);
        image[0x24c..0x250].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(zstd_payload(&image), None);
        assert_eq!(zstd_payload(&image[..512]), None);
    }
}
