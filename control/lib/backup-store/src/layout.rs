//! The keys of the objects in a backup store, and the rules for names.

use crate::block::Checksum;
use crate::{Error, Result, Store};

/// The root of an unencrypted store, which Longhorn defines.
pub(crate) const PLAIN_ROOT: &str = "backupstore";
/// The root of an encrypted store. Longhorn never looks there, so its garbage collection cannot remove anything.
pub(crate) const ENCRYPTED_ROOT: &str = "addax-encrypted";
/// The file with the wrapped data key of an encrypted store.
pub(crate) const KEY_FILE: &str = "addax-encrypted/key.bin";
/// The name of the file that records the missing and corrupt blocks of a volume, or of the backing images.
pub(crate) const BAD_BLOCKS_FILE: &str = "addax-bad-blocks.json";
/// The pseudo-volume that holds the locks of Longhorn's backing images.
pub(crate) const BACKING_IMAGE_VOLUME: &str = "BACKINGIMAGE";

/// Longhorn has the same rule, except that it rejects a name of one character.
pub(crate) fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// Checks that `name` is legal for a volume or a backup in a store. `kind` names the field in the error.
pub fn check_name(kind: &str, name: &str) -> Result<()> {
    if is_name(name) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the {kind} name {name:?} is invalid in a backup store: it must start with a letter or digit, and contain only \
         letters, digits, '_', '.' and '-'"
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

impl Store {
    /// Returns the directory that contains all objects of the store.
    pub(crate) fn root(&self) -> &'static str {
        if self.keys.is_some() { ENCRYPTED_ROOT } else { PLAIN_ROOT }
    }

    pub(crate) fn volumes_dir(&self) -> String {
        format!("{}/volumes", self.root())
    }

    pub(crate) fn system_backups_dir(&self) -> String {
        format!("{}/addax-system-backups", self.root())
    }

    pub(crate) fn volume_dir(&self, name: &str) -> Result<VolumeDir> {
        check_name("volume", name)?;
        let hash = Checksum::of(name.as_bytes()).to_string();
        let root = format!("{}/{}/{}/{name}", self.volumes_dir(), &hash[..2], &hash[2..4]);
        Ok(VolumeDir { name: name.to_owned(), root })
    }

    /// Returns the pool of the backing images' blocks, which has the same layout as the blocks of a volume.
    pub(crate) fn block_pool(&self) -> VolumeDir {
        VolumeDir { name: BACKING_IMAGE_VOLUME.to_owned(), root: format!("{}/backing-images", self.root()) }
    }

    pub(crate) fn images_dir(&self) -> String {
        format!("{}/backing-images/backing-images", self.root())
    }

    pub(crate) fn image_cfg_key(&self, name: &str) -> String {
        format!("{}/{name}/backing-image.cfg", self.images_dir())
    }
}

impl VolumeDir {
    pub fn cfg(&self) -> String {
        format!("{}/volume.cfg", self.root)
    }

    pub fn bad_blocks(&self) -> String {
        format!("{}/{BAD_BLOCKS_FILE}", self.root)
    }

    /// Returns the pseudo-volume whose lock protects the record of bad blocks.
    pub fn bad_blocks_lock(&self) -> Self {
        Self { name: self.name.clone(), root: format!("{}/addax-bad-blocks", self.root) }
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
