//! The keys of the objects in a backup store, and the rules for names.

use crate::block::Checksum;
use crate::{Error, Result};

pub(crate) const VOLUMES: &str = "backupstore/volumes";
pub(crate) const SYSTEM_BACKUPS: &str = "backupstore/addax-system-backups";
/// The pseudo-volume that holds the locks of Longhorn's backing images.
pub(crate) const BACKING_IMAGE_VOLUME: &str = "BACKINGIMAGE";

pub(crate) fn is_name(name: &str) -> bool {
    name.len() >= 2
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// Checks that `name` is legal for a volume or a backup in a store. `kind` names the field in the error.
pub fn check_name(kind: &str, name: &str) -> Result<()> {
    if is_name(name) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the {kind} name {name:?} is invalid in a backup store: it must have at least 2 characters, start with a \
         letter or digit, and contain only letters, digits, '_', '.' and '-'"
    )))
}

/// Returns the last component of a key.
pub(crate) fn file_name(key: &str) -> &str {
    key.rsplit('/').next().unwrap_or(key)
}

/// Returns the name of the backup whose configuration file has this key.
pub(crate) fn backup_name(key: &str) -> Option<&str> {
    file_name(key).strip_prefix("backup_")?.strip_suffix(".cfg")
}

/// The directory of one volume.
#[derive(Clone, Debug)]
pub(crate) struct VolumeDir {
    pub name: String,
    pub root: String,
}

impl VolumeDir {
    pub fn new(name: &str) -> Result<Self> {
        check_name("volume", name)?;
        let hash = Checksum::of(name.as_bytes()).to_string();
        Ok(Self { name: name.to_owned(), root: format!("{VOLUMES}/{}/{}/{name}", &hash[..2], &hash[2..4]) })
    }

    pub fn cfg(&self) -> String {
        format!("{}/volume.cfg", self.root)
    }

    pub fn bad_blocks(&self) -> String {
        format!("{}/addax-bad-blocks.json", self.root)
    }

    pub fn backups(&self) -> String {
        format!("{}/backups", self.root)
    }

    pub fn backup(&self, name: &str) -> String {
        format!("{}/backups/backup_{name}.cfg", self.root)
    }

    pub fn locks(&self) -> String {
        format!("{}/locks", self.root)
    }

    pub fn blocks(&self) -> String {
        format!("{}/blocks", self.root)
    }

    pub fn block(&self, checksum: Checksum) -> String {
        let hash = checksum.to_string();
        format!("{}/blocks/{}/{}/{hash}.blk", self.root, &hash[..2], &hash[2..4])
    }

    /// Returns the checksum of the block file with this key, unless the key is a temporary or foreign file.
    pub fn block_at(&self, key: &str) -> Option<Checksum> {
        Checksum::parse(file_name(key).strip_suffix(".blk")?).filter(|checksum| self.block(*checksum) == key)
    }
}
