//! The expected contents of every volume and backup. The model never reads Addax's own records of identity or ancestry.

use std::collections::BTreeMap;

/// Identifies one volume from its creation to its deletion, whatever its name.
pub type Identity = usize;

#[derive(Clone, Debug)]
pub struct Volume {
    pub identity: Identity,
    /// The contents; empty for a standby volume.
    pub data: Vec<u8>,
    /// For a standby volume, the index of the backup from which it was created.
    pub standby_of: Option<usize>,
    /// The node to which a host has attached the volume.
    pub node: Option<&'static str>,
}

#[derive(Clone, Debug)]
pub struct Backup {
    pub name: String,
    pub volume: String,
    pub identity: Identity,
    pub data: Vec<u8>,
    pub is_deleted: bool,
    /// Whether the backup may need a block that the store has lost.
    pub may_lack_block: bool,
}

#[derive(Debug, Default)]
pub struct Model {
    /// The volumes of the two clusters, by name.
    pub volumes: [BTreeMap<String, Volume>; 2],
    /// All backups that were ever made, the oldest first.
    pub backups: Vec<Backup>,
    /// For each identity, the identity of the volume from whose backup it was created.
    origins: Vec<Option<Identity>>,
}

impl Model {
    /// Returns a detached volume with a new identity.
    pub fn new_volume(&mut self, data: Vec<u8>, from_backup: Option<usize>) -> Volume {
        self.origins.push(from_backup.map(|index| self.backups[index].identity));
        Volume { identity: self.origins.len() - 1, data, standby_of: None, node: None }
    }

    /// The indexes of the backups that are in the store.
    pub fn stored(&self) -> Vec<usize> {
        (0..self.backups.len()).filter(|index| !self.backups[*index].is_deleted).collect()
    }

    fn descends(&self, identity: Identity, ancestor: Identity) -> bool {
        std::iter::successors(Some(identity), |identity| self.origins[*identity]).any(|found| found == ancestor)
    }

    /// The backups that a standby volume created from backup `first` may hold. They belong to the same volume, or to a
    /// volume that has replaced it after a failover, and are not older than `first`.
    pub fn followed(&self, first: usize) -> impl Iterator<Item = (usize, &Backup)> {
        let source = &self.backups[first];
        let later = self.backups.iter().enumerate().skip(first);
        later.filter(move |(_, backup)| {
            backup.volume == source.volume && self.descends(backup.identity, source.identity)
        })
    }

    /// The backups that such a standby volume may hold after an activation without `--force`: no backup of the same
    /// volume in the store is newer.
    pub fn newest(&self, first: usize) -> impl Iterator<Item = (usize, &Backup)> {
        self.followed(first).filter(|(index, backup)| {
            !self.backups[index + 1..].iter().any(|later| !later.is_deleted && later.identity == backup.identity)
        })
    }

    /// Whether such a standby volume has no reason to stop: the newest backup of its source is intact, and no other volume
    /// of that name has a backup in the store or has been backed up since `first`.
    pub fn must_follow(&self, first: usize) -> bool {
        let source = &self.backups[first];
        let (earlier, later) = self.backups.split_at(first);
        let known = earlier.iter().filter(|backup| !backup.is_deleted).chain(later);
        let named: Vec<&Backup> = known.filter(|backup| backup.volume == source.volume).collect();
        named.iter().all(|backup| backup.identity == source.identity)
            && named.last().is_some_and(|last| !last.is_deleted && !last.may_lack_block)
    }
}
