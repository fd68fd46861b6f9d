//! Rotation and reading of the log files to which processes write their standard output and standard error.
//!
//! A log is rotated by copying and truncating it, because its writer may be a foreign program that never reopens it. The
//! writer must have opened it with `O_APPEND`. Earlier generations are named `NAME.1`, the newest, to `NAME.3`.
//!
//! *Invariants.* Several processes may rotate the same log: a file lock lets only one of them do it.
//!
//! *Failures.* A line that is written between copying and truncating is lost. A log is truncated even if it cannot be
//! copied, because the usual cause is a full file system.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

/// Size above which a log is rotated, in bytes.
pub const BYTES_MAX: u64 = 8 << 20;
/// Number of earlier generations that are kept.
const GENERATIONS: u32 = 3;

fn generation(path: &Path, number: u32) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

/// Rotates the log if it is a regular file of more than `bytes_max` bytes. A generation keeps at most twice that size.
///
/// # Errors
/// Fails if the log cannot be copied or truncated.
pub fn rotate(path: &Path, bytes_max: u64) -> io::Result<()> {
    if !fs::symlink_metadata(path).is_ok_and(|found| found.is_file() && found.len() > bytes_max) {
        return Ok(());
    }
    let log = File::options().read(true).write(true).open(path)?;
    match log.try_lock() {
        // Another process may have rotated the log since the first check.
        Ok(()) if log.metadata()?.len() > bytes_max => {}
        Ok(()) | Err(TryLockError::WouldBlock) => return Ok(()),
        Err(TryLockError::Error(error)) => return Err(error),
    }
    let copy = || {
        for number in (1..GENERATIONS).rev().filter(|number| generation(path, *number).exists()) {
            fs::rename(generation(path, number), generation(path, number + 1))?;
        }
        io::copy(&mut last_bytes(&log, 2 * bytes_max)?, &mut File::create(generation(path, 1))?).map(drop)
    };
    let copied = copy();
    log.set_len(0).and(copied)
}

fn last_bytes(mut file: &File, bytes: u64) -> io::Result<io::Take<&File>> {
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(bytes)))?;
    Ok(file.take(bytes))
}

/// Reads at most `bytes` from the end of a log. If the log is shorter, the result begins in its previous generation.
///
/// # Errors
/// Fails if the log cannot be read.
pub fn tail(path: &Path, bytes: u64) -> io::Result<Vec<u8>> {
    let read = |path: &Path, bytes: u64| -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        last_bytes(&File::open(path)?, bytes)?.read_to_end(&mut text)?;
        Ok(text)
    };
    let current = read(path, bytes)?;
    let previous = read(&generation(path, 1), bytes - current.len() as u64).unwrap_or_default();
    Ok([previous, current].concat())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write;

    use super::*;

    #[test]
    fn a_log_stays_bounded_while_its_writer_keeps_it_open() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        rotate(&path, 20).unwrap();
        let mut writer = File::options().create(true).append(true).open(&path).unwrap();
        for number in 0..100 {
            writeln!(writer, "line {number:04}").unwrap();
            rotate(&path, 20).unwrap();
        }
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        let kept = ["a.log.3", "a.log.2", "a.log.1", "a.log"].map(read).concat();
        assert_eq!(kept, (90..100).map(|number| format!("line {number:04}\n")).collect::<String>());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 4);
        assert_eq!(tail(&path, 20).unwrap(), b"line 0098\nline 0099\n");

        writer.write_all(&[b'x'; 1000]).unwrap();
        rotate(&path, 20).unwrap();
        assert_eq!(read("a.log.1"), "x".repeat(40));
    }

    #[test]
    fn a_link_or_a_log_that_another_process_is_rotating_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        let link = dir.path().join("link.log");
        fs::write(&path, "text").unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        rotate(&link, 1).unwrap();
        let other = File::open(&path).unwrap();
        other.lock().unwrap();
        rotate(&path, 1).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"text");
    }
}
