//! A disk file that loses unflushed writes in a simulated power cut. It needs root.
//!
//! Killing processes loses nothing that the kernel has accepted. The file is therefore on an ext4 file system of its own,
//! which commits its journal only when the file is flushed. A power cut replaces that file system with a copy of its device,
//! in which every range that was first written after the last flush reads as zeroes. Overwrites survive, as they may on a
//! real disk.
//!
//! *Failures.* Functions panic on errors.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc)]

use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use crate::disks::shell;

const FORMAT: &str = "mkdir mount; truncate -s 1G device
    mkfs.ext4 -q -N 64 -J size=16 -E lazy_itable_init=0,lazy_journal_init=0,nodiscard device";
const MOUNT: &str = "mount -o loop,commit=3600 device mount";
/// The copy must precede the unmount, which commits the journal.
const LOSE_WRITES: &str = "cp --sparse=always device copy; umount --lazy mount; mv copy device";

/// The file system, which is unmounted when it is dropped.
#[derive(Debug)]
pub struct VolatileDisk(TempDir);

impl VolatileDisk {
    /// Mounts an empty file system of 1 GiB.
    pub fn mount() -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        shell(disk.0.path(), &[FORMAT, MOUNT].join("\n"));
        disk
    }

    /// Returns the path at which to create the disk file.
    pub fn file(&self) -> PathBuf {
        self.0.path().join("mount/disk")
    }

    /// Loses unflushed writes. The processes that used the file must have been killed.
    pub fn cut_power(&self) {
        shell(self.0.path(), &[LOSE_WRITES, MOUNT].join("\n"));
    }
}

impl Drop for VolatileDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").args(["--lazy", "mount"]).current_dir(&self.0).status();
    }
}
