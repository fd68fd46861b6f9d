//! Debian 13 binaries for the guest, because Debian 12 has no `tlshd` and its `nvme-cli` does not support TLS keys.
//!
//! The packages come from this machine's Debian mirror and are verified against Debian's keyring, by an `apt` whose
//! lists and state are in a temporary directory. They are unpacked, never installed. The binaries, their libraries and
//! their loader are cached as one archive, which is attached to the guest as a disk.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::image::{cached, output};

pub(super) const SUITE: &str = "trixie";
const BACKPORTS: &str = "trixie-backports";
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
const LOADER: &str = "ld-linux-x86-64.so.2";
/// Packages and their binaries.
const PROGRAMS: [(&str, &str); 2] = [("ktls-utils", "tlshd"), ("nvme-cli", "nvme")];

/// Builds the archive unless it is cached, and returns its path. Unpacked at `/`, it provides the binaries in
/// `/newer/bin`.
///
/// # Errors
/// The packages are unavailable.
pub fn archive() -> Result<PathBuf> {
    cached(&format!("{SUITE}-{}.tar", PROGRAMS.map(|(_, program)| program).join("-")), |target| {
        let directory = tempfile::tempdir()?;
        let root = directory.path().join("root");
        let staged = directory.path().join("newer");
        for package in download(directory.path(), &[SUITE], &PROGRAMS.map(|(package, _)| package))? {
            output(Command::new("dpkg-deb").arg("-x").args([&package, &root]))?;
        }
        for (_, program) in PROGRAMS {
            stage(&root, program, &staged)?;
        }
        output(Command::new("tar").arg("-cf").arg(target).arg("-C").arg(directory.path()).arg("newer")).map(drop)
    })
}

/// Unpacks the latest kernel of the suite's backports.
pub(super) fn unpack_latest_kernel(target: &Path) -> Result<()> {
    let directory = tempfile::tempdir()?;
    for package in download(directory.path(), &[SUITE, BACKPORTS], &["-t", BACKPORTS, "linux-image-amd64"])? {
        if package.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"linux-")) {
            output(Command::new("dpkg-deb").arg("-x").args([&package, target]))?;
        }
    }
    Ok(())
}

/// Downloads the packages and all their dependencies, and returns the files.
pub(super) fn download(directory: &Path, suites: &[&str], packages: &[&str]) -> Result<Vec<PathBuf>> {
    let own = ["indextargets", "--format", "$(REPO_URI)", "Origin: Debian", "Label: Debian"];
    let mirrors = output(Command::new("apt-get").args(own))?;
    let mirror = mirrors.lines().next().context("no mirror of Debian is known; run `apt-get update`")?;
    // The downloader drops its privileges.
    fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
    for partial in ["lists/partial", "archives/partial"] {
        fs::create_dir_all(directory.join(partial))?;
    }
    let sources = suites.iter().map(|suite| format!("deb [arch=amd64 signed-by={KEYRING}] {mirror} {suite} main\n"));
    fs::write(directory.join("sources.list"), sources.collect::<String>())?;
    fs::write(directory.join("status"), "")?;
    let at = directory.display();
    let settings = format!(
        r#"Dir::Etc::SourceList "{at}/sources.list"; Dir::Etc::SourceParts "-"; Dir::State::Lists "{at}/lists";
        Dir::State::Status "{at}/status"; Dir::State::Extended_States "{at}/states"; Dir::Cache "{at}"; Dir::Log "{at}";
        Acquire::Languages "none"; APT::Install-Recommends "false"; APT::Update::Error-Mode "any"; Debug::NoLocking "true";
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
"#
    );
    fs::write(directory.join("apt.conf"), settings)?;
    let apt =
        |args: &[&str]| output(Command::new("apt-get").arg("-qq").arg("-c").arg(directory.join("apt.conf")).args(args));
    apt(&["update"])?;
    apt(&[&["install", "--download-only"], packages].concat())?;
    let files = fs::read_dir(directory.join("archives"))?.filter_map(|entry| Some(entry.ok()?.path()));
    Ok(files.filter(|path| path.extension().is_some_and(|suffix| suffix == "deb")).collect())
}

/// Copies a binary with its libraries and loader, and writes a wrapper script that runs it with them.
fn stage(root: &Path, program: &str, staged: &Path) -> Result<()> {
    let libraries = root.join("usr/lib/x86_64-linux-gnu");
    let file = root.join("usr/sbin").join(program);
    let loader = libraries.join(LOADER);
    let listing = output(Command::new(&loader).arg("--library-path").arg(&libraries).arg("--list").arg(&file))?;
    let mapped = listing.split_whitespace().map(Path::new).filter(|path| path.starts_with(&libraries));
    fs::create_dir_all(staged.join("bin"))?;
    for path in mapped.chain([file.as_path(), loader.as_path()]) {
        fs::copy(path, staged.join(path.file_name().context("a file without a name")?))?;
    }
    let script = staged.join("bin").join(program);
    fs::write(&script, format!("#!/bin/sh\nexec /newer/{LOADER} --library-path /newer /newer/{program} \"$@\"\n"))?;
    Ok(fs::set_permissions(script, fs::Permissions::from_mode(0o755))?)
}
