//! The file from which a share server reads the passphrase of a volume.
//!
//! *Invariant.* A node keeps the passphrase only while it is a client of the share.

use std::path::{Path, PathBuf};
use std::time::Duration;

/// Minimum lifetime of a staged passphrase, which can arrive before the watch reports the node as a client.
const GRACE: Duration = Duration::from_secs(60);

pub struct PassphraseFile {
    /// The plugin writes this file from a NodeStageVolume request.
    pub path: PathBuf,
}

impl PassphraseFile {
    pub fn new(directory: &Path, volume: &str) -> Self {
        Self { path: directory.join(format!("{volume}.staged-secret")) }
    }

    /// Whether the node has a passphrase that it may use. Deletes one to which the node is no longer entitled.
    pub fn check(&self, is_entitled: bool) -> bool {
        let Ok(stored) = self.path.metadata().and_then(|found| found.modified()) else { return false };
        is_entitled || stored.elapsed().is_ok_and(|age| age < GRACE) || std::fs::remove_file(&self.path).is_err()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passphrase_is_deleted_once_the_node_is_no_longer_entitled() {
        let directory = tempfile::tempdir().unwrap();
        let file = PassphraseFile::new(directory.path(), "v");
        std::fs::File::create(&file.path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert!(file.check(true) && file.path.exists());
        assert!(!file.check(false) && !file.path.exists());
        assert!(!file.check(true));
    }
}
