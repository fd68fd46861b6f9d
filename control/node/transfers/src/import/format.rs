//! Checks an untrusted image file, and converts qcow2 to raw with `qemu-img`.
//!
//! *Invariants.*
//! - `qemu-img` never probes a format, and never opens an image whose header refers to another file.
//! - It has limits on memory, CPU time and output size. If the agent is root, it runs as `nobody` and can reach only
//!   the two files that it receives as descriptors, and files that every user can access.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, fchown};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Uid, geteuid, setgid, setgroups, setuid};
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tonic::Status;

use super::scratch::{Scratch, io_error};

/// Maximum virtual size of an image, which is the maximum size of a volume.
const SIZE_MAX: u64 = 64 << 40;
const SECTOR: u64 = 512;
const NOBODY: u32 = 65534;
/// Limit of the writable memory of `qemu-img`, including the stacks of its threads.
const MEMORY_MAX: u64 = 1 << 30;

#[derive(Debug, PartialEq)]
enum Format {
    Raw,
    Qcow2,
}

/// Returns the format and the virtual size of a file of `length` bytes that begins with `header`.
fn inspect(header: &[u8], length: u64) -> Result<(Format, u64), String> {
    const CONVERT: &str = "convert it with `qemu-img convert -O qcow2`";
    let (format, size) = if header.starts_with(b"QFI\xfb") {
        let header = header.get(..80).ok_or("the qcow2 header is truncated")?;
        let field = |at: usize, bytes: usize| big_endian(&header[at..at + bytes]);
        let incompatible_features = match field(4, 4) {
            2 => 0,
            3 => field(72, 8),
            version => return Err(format!("qcow version {version} is not supported; {CONVERT}")),
        };
        let defects = [
            (field(8, 8) != 0, "refers to a backing file"),
            (incompatible_features & 4 != 0, "refers to an external data file"),
            (incompatible_features & 2 != 0, "is marked as corrupt"),
            // The known bits are: dirty, corrupt, data file, compression type and extended L2 entries.
            (incompatible_features >> 5 != 0, "uses unknown features"),
            (field(32, 4) != 0, "is encrypted"),
        ];
        if let Some((_, defect)) = defects.iter().find(|(is_present, _)| *is_present) {
            return Err(format!("the qcow2 image {defect}; if you trust it, {CONVERT}"));
        }
        (Format::Qcow2, field(24, 8))
    } else {
        (Format::Raw, length)
    };
    if size == 0 || !size.is_multiple_of(SECTOR) {
        return Err(format!(
            "the image has {size} bytes, which is not a positive multiple of {SECTOR}; the file is truncated or is not \
             a disk image"
        ));
    }
    if size > SIZE_MAX {
        return Err(format!("the image has a virtual size of {size} bytes, which exceeds the limit of 64 TiB"));
    }
    Ok((format, size))
}

fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

/// Fails unless all data of a qcow2 image lies within the file. `qemu-img` reads missing data as zeroes, and its check
/// tolerates the loss of up to one cluster. The caller must have checked the length of the header.
fn check_complete(file: &File, header: &[u8], length: u64) -> io::Result<()> {
    const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
    let bits = big_endian(&header[20..24]);
    let size = big_endian(&header[24..32]);
    let is_extended = header[7] == 3 && header[79] & 16 != 0;
    if !(9..=21).contains(&bits) {
        return Err(io::Error::other("its cluster size is invalid"));
    }
    let cluster = 1u64 << bits;
    let entry_bytes = if is_extended { 16 } else { 8 };
    // Tables do not overlap, so the length of the file bounds the work. QEMU limits the L1 table to 32 MiB.
    let mut budget = length;
    let mut table = |offset: u64, bytes: u64| {
        let rest = budget.checked_sub(bytes).filter(|_| bytes <= 32 << 20 && offset.saturating_add(bytes) <= length);
        budget = rest.ok_or_else(|| io::Error::other("its tables do not fit into the file"))?;
        let mut table = vec![0; bytes as usize];
        file.read_exact_at(&mut table, offset).map(|()| table)
    };
    let span = cluster / entry_bytes * cluster;
    let l1 = table(big_endian(&header[40..48]), size.div_ceil(span) * 8)?;
    let tables = l1.chunks(8).map(|entry| big_endian(entry) & OFFSET_MASK).zip((0..size).step_by(span as usize));
    for (l2, start) in tables.filter(|(l2, _)| *l2 != 0) {
        let l2 = table(l2, cluster)?;
        for (bytes, at) in l2.chunks(entry_bytes as usize).zip((start..size).step_by(cluster as usize)) {
            let entry = big_endian(&bytes[..8]);
            let end = if entry & (1 << 62) != 0 {
                // Compressed data ends somewhere in the last of its sectors.
                let offset_bits = 70 - bits;
                let descriptor = entry & ((1 << 62) - 1);
                ((descriptor & ((1 << offset_bits) - 1)) / SECTOR + (descriptor >> offset_bits)) * SECTOR + 1
            } else if entry & OFFSET_MASK == 0 || entry & 1 != 0 {
                0
            } else {
                let subclusters = bytes.get(12..).map_or(32, |bitmap| 64 - big_endian(bitmap).leading_zeros());
                (entry & OFFSET_MASK) + (cluster / 32 * u64::from(subclusters)).min(size - at)
            };
            if end > length {
                return Err(io::Error::other(format!("the data for offset {at} lies beyond the end of the file")));
            }
        }
    }
    Ok(())
}

/// Checks the source file. If it is a qcow2 image, writes its contents durably to [`Scratch::converted`].
pub(super) async fn convert(scratch: &Scratch) -> Result<(), Status> {
    let source = File::open(scratch.source()).map_err(io_error)?;
    let mut header = Vec::new();
    let length = source.metadata().map_err(io_error)?.len();
    (&source).take(SECTOR).read_to_end(&mut header).map_err(io_error)?;
    let (format, size) = inspect(&header, length).map_err(Status::invalid_argument)?;
    if format == Format::Raw {
        return Ok(());
    }
    // Only version 3 has feature bits.
    let is_dirty = header[7] == 3 && header[79] & 1 != 0;
    tokio::task::spawn_blocking(move || check_complete(&source, &header, length))
        .await
        .map_err(|error| io_error(error.into()))?
        .map_err(|error| Status::invalid_argument(format!("the qcow2 image is corrupt or truncated: {error}")))?;
    // The budget follows the size of the file, because an attacker can declare any virtual size at no cost.
    let cpu_seconds = 60 + (length >> 20);
    // Exit code 3 of the check reports leaked clusters, which are harmless.
    for (args, codes) in [
        ("check -q -f qcow2 /proc/self/fd/0", [0, 3]),
        ("convert -q -n --target-is-zero -f qcow2 -O raw /proc/self/fd/0 /proc/self/fd/1", [0, 0]),
    ] {
        let command = confined(scratch, args, size, cpu_seconds).map_err(|error| match error.kind() {
            io::ErrorKind::FileTooLarge => Status::invalid_argument(format!(
                "the image has a virtual size of {size} bytes, which exceeds the file size limit of the node"
            )),
            _ => io_error(error),
        })?;
        let (status, message) = tokio::select! {
            outcome = run(command) => outcome.map_err(|error| {
                Status::unavailable(format!("cannot run qemu-img: {error}; install it on the node (package qemu-utils)"))
            })?,
            error = scratch.until_full() => return Err(error),
            () = tokio::time::sleep(Duration::from_secs(20 * cpu_seconds)) => {
                return Err(Status::deadline_exceeded("qemu-img did not finish in time"));
            }
        };
        if !status.code().is_some_and(|code| codes.contains(&code)) {
            // Stale reference counts look like corruption, and an automatic repair could discard data that is corrupt.
            if is_dirty {
                return Err(Status::invalid_argument(format!(
                    "the qcow2 image was not closed cleanly; stop any virtual machine that uses it, repair it with \
                     `qemu-img check -r all FILE`, and import it again (qemu-img ended with {status}: {message})"
                )));
            }
            return Err(Status::invalid_argument(format!(
                "the qcow2 image is corrupt or truncated, or exceeds the resource limits; qemu-img ended with \
                 {status}: {message}"
            )));
        }
    }
    tokio::fs::File::open(scratch.converted()).await.map_err(io_error)?.sync_all().await.map_err(io_error)
}

/// Prepares `qemu-img` with the source as its standard input, and a new file of `size` zeroes as its standard output.
#[allow(unsafe_code)]
fn confined(scratch: &Scratch, args: &str, size: u64, cpu_seconds: u64) -> io::Result<Command> {
    // The process of a cancelled attempt may still have the previous file open.
    let _ = std::fs::remove_file(scratch.converted());
    let input = File::open(scratch.source())?;
    let output = File::create_new(scratch.converted())?;
    output.set_len(size)?;
    let changes_user = geteuid().is_root()
        && match [&input, &output].into_iter().try_for_each(|file| fchown(file, Some(NOBODY), None)) {
            // The agent runs in a user namespace that has no other user.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => false,
            result => result.map(|()| true)?,
        };
    let confine = move || -> io::Result<()> {
        for (resource, limit) in [
            (Resource::RLIMIT_DATA, MEMORY_MAX),
            (Resource::RLIMIT_CPU, cpu_seconds),
            (Resource::RLIMIT_FSIZE, size),
            (Resource::RLIMIT_CORE, 0),
        ] {
            let limit = limit.min(getrlimit(resource)?.1);
            setrlimit(resource, limit, limit)?;
        }
        // The agent's protection from the OOM killer must not extend to this process.
        let flags = nix::fcntl::OFlag::O_WRONLY;
        let score = nix::fcntl::open(c"/proc/self/oom_score_adj", flags, nix::sys::stat::Mode::empty());
        let _ = score.and_then(|score| nix::unistd::write(score, b"1000"));
        // Only a privileged agent can take the network away.
        let _ = unshare(CloneFlags::CLONE_NEWNET);
        if changes_user {
            setgroups(&[])?;
            setgid(Gid::from_raw(NOBODY))?;
            setuid(Uid::from_raw(NOBODY))?;
        }
        prctl::set_no_new_privs()?;
        Ok(prctl::set_pdeathsig(Signal::SIGKILL)?)
    };
    let mut command = Command::new("qemu-img");
    command.args(args.split(' ')).env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.current_dir("/").stdin(input).stdout(output).stderr(Stdio::piped()).kill_on_drop(true);
    // SAFETY: the closure only makes system calls. It neither allocates nor takes a lock.
    unsafe { command.pre_exec(confine) };
    Ok(command)
}

/// Returns the exit status and the first line of errors.
async fn run(mut command: Command) -> io::Result<(ExitStatus, String)> {
    let mut child = command.spawn()?;
    let mut errors = Vec::new();
    if let Some(mut pipe) = child.stderr.take() {
        (&mut pipe).take(256).read_to_end(&mut errors).await?;
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    }
    let line = String::from_utf8_lossy(&errors).chars().take_while(|c| !c.is_control()).collect();
    Ok((child.wait().await?, line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_self_contained_images_of_a_valid_size_are_accepted() {
        let qcow2 = |at: usize, value: u8| {
            let mut header = [&b"QFI\xfb\0\0\0\x03"[..], &[0; 96]].concat();
            header[29] = 0x10;
            header[at] = value;
            inspect(&header, 4096)
        };
        assert_eq!(qcow2(79, 8), Ok((Format::Qcow2, 1 << 20)));
        assert_eq!(inspect(&[0; 512], 1536), Ok((Format::Raw, 1536)));
        for (result, expected) in [
            (qcow2(7, 1), "version 1"),
            (qcow2(15, 1), "backing file"),
            (qcow2(79, 4), "data file"),
            (qcow2(79, 2), "corrupt"),
            (qcow2(72, 1), "unknown features"),
            (qcow2(35, 2), "encrypted"),
            (qcow2(24, 0x80), "exceeds the limit"),
            (inspect(b"QFI\xfb", 4), "truncated"),
            (inspect(b"", 0), "multiple"),
            (inspect(b"<html>", 700), "not a disk image"),
        ] {
            assert!(result.as_ref().is_err_and(|error| error.contains(expected)), "{expected}: {result:?}");
        }
    }
}
