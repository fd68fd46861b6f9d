//! Blocks and inodes that a machine sets aside for the sockets, PID files and logs of a start on a full system disk.
//!
//! *Failures.* The files hold no data, so a failure loses nothing but the reserve.

use std::fs::{self, File};

use addax_agent::state::system_disk;

use crate::layout::Layout;

const FILES: u32 = 32;
const FILE_BYTES: i64 = 32 << 10;

/// Releases the reserve if the file system is full, and otherwise creates it.
pub(crate) fn adjust(layout: &Layout) {
    let directory = layout.run().join("reserve");
    if system_disk::is_full(layout.dir()) {
        let _ = fs::remove_dir_all(directory);
    } else if fs::create_dir(&directory).is_ok() {
        for file in (0..FILES).flat_map(|number| File::create(directory.join(number.to_string()))) {
            let _ = nix::fcntl::posix_fallocate(&file, 0, FILE_BYTES);
        }
    }
}
