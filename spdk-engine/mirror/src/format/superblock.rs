//! The superblock, which holds a replica's identity and its last known membership record.
//!
//! | bytes | field |
//! |---|---|
//! | 0..8 | magic `ADDAXSB1` |
//! | 8..12 | CRC of the block with this field as zero |
//! | 12..16 | version, 1 |
//! | 16..24 | sequence |
//! | 24..32 | epoch `g` |
//! | 32..40 | configuration number `k` |
//! | 40..48 | size of the volume in blocks |
//! | 48..56 | region size in blocks |
//! | 56..60 | block size in bytes |
//! | 60..64 | `minInSync` |
//! | 64 | state: 1 in sync, 2 rebuilding, 3 closed cleanly |
//! | 65, 66 | number of replicas in `S`, in `R` |
//! | 67 | 1 if the checkpoint fields are in use; 0 in superblocks of earlier versions |
//! | 68 | number of confirmed checkpoints |
//! | 72..136, 136..200, 200..264, 264..328 | volume, replica, lineage, engine instance `e`: length byte, then text |
//! | 328..456 | boot ID of the replica: length byte, then text |
//! | 456..464 | version of the snapshot tree |
//! | 464..480 | checkpoint: epoch, then sequence |
//! | 480..484 | series of the checksum pages of version 0.1: written as 2^31, and ignored |
//! | 484..488 | number of updates up to `k` that the membership store had not confirmed |
//! | 512..1536 | names of `S`, then of `R`: length byte, then text, 64 bytes each |
//! | 1536..1600, 1600..1664 | head and its parent snapshot: length byte, then text; 0 if there was no revert |
//! | 1664..3584 | confirmed checkpoints, 80 bytes each: name of the replica, epoch, sequence |

use std::collections::BTreeSet;

use super::{META_BLOCK_BYTES, MetaError, array, put, u32_at, u64_at};
use crate::LEGS_MAX;
use crate::membership::record::{
    Config, ConfigNumber, EngineIncarnation, Epoch, Head, HeadId, Lineage, NAME_BYTES_MAX, ReplicaId, SnapshotId, Tree,
    TreeVersion, VolumeId,
};
use crate::rollback::{Checkpoint, Checkpoints};

const MAGIC: u64 = u64::from_le_bytes(*b"ADDAXSB1");
const VERSION: u32 = 1;
/// A series that no checksum page of version 0.1 has. The mirror no longer invalidates those pages, so an agent of
/// version 0.2 must not import them.
const NO_PAGE_SERIES: u32 = 1 << 31;
const AT_CRC: usize = 8;
const AT_VERSION: usize = 12;
const AT_SEQUENCE: usize = 16;
const AT_EPOCH: usize = 24;
const AT_CONFIG_NUMBER: usize = 32;
const AT_SIZE: usize = 40;
const AT_REGION: usize = 48;
const AT_BLOCK_SIZE: usize = 56;
const AT_MIN_IN_SYNC: usize = 60;
const AT_STATE: usize = 64;
const AT_TREE_VERSION: usize = 456;
const AT_IN_SYNC_COUNT: usize = 65;
const AT_REBUILDING_COUNT: usize = 66;
const AT_HAS_CHECKPOINT: usize = 67;
const AT_CONFIRMED_COUNT: usize = 68;
const AT_CHECKPOINT: usize = 464;
const AT_PAGE_SERIES: usize = 480;
const AT_UNRECORDED: usize = 484;
const AT_VOLUME: usize = 72;
const AT_REPLICA: usize = 136;
const AT_LINEAGE: usize = 200;
const AT_ENGINE_INSTANCE: usize = 264;
const AT_INSTANCE: usize = 328;
const AT_NAMES: usize = 512;
const AT_HEAD: usize = AT_NAMES + LEGS_MAX * NAME_FIELD;
const AT_HEAD_OF: usize = AT_HEAD + NAME_FIELD;
const AT_CONFIRMED: usize = AT_HEAD_OF + NAME_FIELD;
/// A confirmed checkpoint in the block: a name and two numbers.
const CONFIRMED_FIELD: usize = NAME_FIELD + 16;
/// A name in the block: its length and the text.
const NAME_FIELD: usize = NAME_BYTES_MAX + 1;

/// Maximum number of confirmed checkpoints: one for each leg, and some for replicas that have left.
pub const CHECKPOINTS_MAX: usize = LEGS_MAX + 8;

/// Maximum length of a replica's boot ID in bytes.
pub const INSTANCE_BYTES_MAX: usize = 127;

/// State of a replica according to its own superblock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ReplicaState {
    /// In `S`.
    Member,
    /// In `R`: being copied to.
    Rebuilding,
    /// In `S`, and the engine closed cleanly.
    ClosedClean,
}

impl ReplicaState {
    fn number(self) -> u8 {
        match self {
            Self::Member => 1,
            Self::Rebuilding => 2,
            Self::ClosedClean => 3,
        }
    }

    fn of(number: u8) -> Result<Self, MetaError> {
        match number {
            1 => Ok(Self::Member),
            2 => Ok(Self::Rebuilding),
            3 => Ok(Self::ClosedClean),
            other => Err(MetaError::Field { field: "state", value: other.into(), allowed: "1 to 3 are allowed" }),
        }
    }
}

/// A superblock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Superblock {
    /// The volume.
    pub volume: VolumeId,
    /// The replica.
    pub replica: ReplicaId,
    /// The last known membership record, with the epoch and incarnation ID of the engine that wrote it. `clean` is
    /// derived from [`ReplicaState::ClosedClean`]. The checkpoints include replicas outside the in-sync set.
    pub record: Config,
    /// Block size in bytes.
    pub block_size: u32,
    /// Region size in blocks.
    pub region_blocks: u64,
    /// State of the replica.
    pub state: ReplicaState,
    /// Boot ID of the replica as known to the engine, or empty if unknown.
    pub instance: String,
    /// The replica's checkpoint (rollback detection, rule 24).
    pub checkpoint: Checkpoint,
    /// Number of updates up to `record` that the membership store had not confirmed (a majority keeps serving,
    /// rule 33). They affect only the configuration number and the sets of `record`.
    pub unrecorded: u32,
    /// Increases with every write. The valid slot with the higher number is current.
    pub sequence: u64,
}

impl Superblock {
    /// Returns the highest configuration number that was known to be in the membership store. A record with a lower
    /// number is stale (missing record, rule 21).
    #[must_use]
    pub fn recorded(&self) -> ConfigNumber {
        ConfigNumber(self.record.config_number.0.saturating_sub(self.unrecorded.into()))
    }

    /// Encodes the superblock.
    ///
    /// # Errors
    /// Returns [`MetaError::Field`] if the sets, the checkpoints or the boot ID exceed their fields.
    pub fn encode(&self) -> Result<Vec<u8>, MetaError> {
        let record = &self.record;
        let names = record.in_sync.len() + record.rebuilding.len();
        if names > LEGS_MAX {
            let allowed = "in_sync and rebuilding may have 16 names together";
            return Err(MetaError::Field { field: "in_sync", value: names as u64, allowed });
        }
        if self.instance.len() > INSTANCE_BYTES_MAX {
            let value = self.instance.len() as u64;
            let allowed = "127 bytes are allowed";
            return Err(MetaError::Field { field: "instance", value, allowed });
        }
        if record.checkpoints.len() > CHECKPOINTS_MAX {
            return Err(too_many_checkpoints(record.checkpoints.len()));
        }
        let mut block = vec![0; META_BLOCK_BYTES];
        put(&mut block, 0, &MAGIC.to_le_bytes());
        put(&mut block, AT_VERSION, &VERSION.to_le_bytes());
        put(&mut block, AT_SEQUENCE, &self.sequence.to_le_bytes());
        put(&mut block, AT_EPOCH, &record.epoch.0.to_le_bytes());
        put(&mut block, AT_CONFIG_NUMBER, &record.config_number.0.to_le_bytes());
        put(&mut block, AT_TREE_VERSION, &record.tree.version.0.to_le_bytes());
        put(&mut block, AT_SIZE, &record.size_blocks.to_le_bytes());
        put(&mut block, AT_REGION, &self.region_blocks.to_le_bytes());
        put(&mut block, AT_BLOCK_SIZE, &self.block_size.to_le_bytes());
        put(&mut block, AT_MIN_IN_SYNC, &record.min_in_sync.to_le_bytes());
        block[AT_STATE] = self.state.number();
        block[AT_IN_SYNC_COUNT] = record.in_sync.len() as u8;
        block[AT_REBUILDING_COUNT] = record.rebuilding.len() as u8;
        put_text(&mut block, AT_VOLUME, self.volume.as_str());
        put_text(&mut block, AT_REPLICA, self.replica.as_str());
        put_text(&mut block, AT_LINEAGE, record.lineage.as_str());
        put_text(&mut block, AT_ENGINE_INSTANCE, record.engine_incarnation.as_str());
        put_text(&mut block, AT_INSTANCE, &self.instance);
        for (i, name) in record.in_sync.iter().chain(&record.rebuilding).enumerate() {
            put_text(&mut block, AT_NAMES + i * NAME_FIELD, name.as_str());
        }
        if let Some(Head { id, of }) = &record.tree.head {
            put_text(&mut block, AT_HEAD, id.as_str());
            put_text(&mut block, AT_HEAD_OF, of.as_str());
        }
        block[AT_HAS_CHECKPOINT] = 1;
        block[AT_CONFIRMED_COUNT] = record.checkpoints.len() as u8;
        put_checkpoint(&mut block, AT_CHECKPOINT, self.checkpoint);
        put(&mut block, AT_PAGE_SERIES, &NO_PAGE_SERIES.to_le_bytes());
        put(&mut block, AT_UNRECORDED, &self.unrecorded.to_le_bytes());
        for (i, (name, checkpoint)) in record.checkpoints.iter().enumerate() {
            let at = AT_CONFIRMED + i * CONFIRMED_FIELD;
            put_text(&mut block, at, name.as_str());
            put_checkpoint(&mut block, at + NAME_FIELD, *checkpoint);
        }
        // Computed last, while the CRC field is still zero.
        let crc = crc_fast::crc32_iscsi(&block);
        put(&mut block, AT_CRC, &crc.to_le_bytes());
        Ok(block)
    }

    /// Decodes a superblock.
    ///
    /// # Errors
    /// Returns the first problem found in the block.
    pub fn decode(block: &[u8]) -> Result<Self, MetaError> {
        let Some(block) = block.get(..META_BLOCK_BYTES) else { return Err(MetaError::Short(block.len())) };
        if u64_at(block, 0) != MAGIC {
            return Err(MetaError::Magic(u64_at(block, 0)));
        }
        // The CRC is checked before the version, so that corruption is not reported as a newer format.
        check_crc(block)?;
        if u32_at(block, AT_VERSION) != VERSION {
            return Err(MetaError::Version(u32_at(block, AT_VERSION)));
        }
        let (in_sync, rebuilding) = sets(block)?;
        let region_blocks = u64_at(block, AT_REGION);
        if !region_blocks.is_power_of_two() {
            return Err(MetaError::RegionBlocks(region_blocks));
        }
        let no_name = |field| move |_| MetaError::Name { field };
        let state = ReplicaState::of(block[AT_STATE])?;
        let record = Config {
            lineage: Lineage::new(text(block, AT_LINEAGE, "lineage")?).map_err(no_name("lineage"))?,
            epoch: Epoch(u64_at(block, AT_EPOCH)),
            engine_incarnation: EngineIncarnation::new(text(block, AT_ENGINE_INSTANCE, "engine_incarnation")?)
                .map_err(no_name("engine_incarnation"))?,
            config_number: ConfigNumber(u64_at(block, AT_CONFIG_NUMBER)),
            in_sync,
            rebuilding,
            min_in_sync: u32_at(block, AT_MIN_IN_SYNC),
            size_blocks: u64_at(block, AT_SIZE),
            clean: state == ReplicaState::ClosedClean,
            tree: Tree { version: TreeVersion(u64_at(block, AT_TREE_VERSION)), last: None, head: head(block)? },
            checkpoints: confirmed(block)?,
        };
        let checkpoint = match block[AT_HAS_CHECKPOINT] {
            0 => Checkpoint { epoch: record.epoch, sequence: 0 },
            _ => checkpoint_at(block, AT_CHECKPOINT),
        };
        Ok(Self {
            volume: VolumeId::new(text(block, AT_VOLUME, "volume")?).map_err(no_name("volume"))?,
            replica: ReplicaId::new(text(block, AT_REPLICA, "replica")?).map_err(no_name("replica"))?,
            record,
            block_size: u32_at(block, AT_BLOCK_SIZE),
            region_blocks,
            state,
            instance: text(block, AT_INSTANCE, "instance")?.to_owned(),
            checkpoint,
            unrecorded: u32_at(block, AT_UNRECORDED),
            sequence: u64_at(block, AT_SEQUENCE),
        })
    }
}

/// Returns the current superblock: the valid slot with the higher sequence number.
#[must_use]
pub fn newest_superblock(slots: &[u8]) -> Option<Superblock> {
    slots.chunks(META_BLOCK_BYTES).take(2).filter_map(|slot| Superblock::decode(slot).ok()).max_by_key(|s| s.sequence)
}

fn check_crc(block: &[u8]) -> Result<(), MetaError> {
    let found = u32_at(block, AT_CRC);
    let mut copy = block.to_vec();
    put(&mut copy, AT_CRC, &[0; 4]);
    let computed = crc_fast::crc32_iscsi(&copy);
    if found == computed { Ok(()) } else { Err(MetaError::Crc { found, computed }) }
}

fn sets(block: &[u8]) -> Result<(BTreeSet<ReplicaId>, BTreeSet<ReplicaId>), MetaError> {
    let in_sync = usize::from(block[AT_IN_SYNC_COUNT]);
    let all = in_sync + usize::from(block[AT_REBUILDING_COUNT]);
    if all > LEGS_MAX || in_sync == 0 {
        let allowed = "1 to 16 names, together with rebuilding, are allowed";
        return Err(MetaError::Field { field: "in_sync", value: in_sync as u64, allowed });
    }
    let name = |i: usize| {
        let value = text(block, AT_NAMES + i * NAME_FIELD, "in_sync")?;
        ReplicaId::new(value).map_err(|_| MetaError::Name { field: "in_sync" })
    };
    let first = (0..in_sync).map(name).collect::<Result<BTreeSet<_>, _>>()?;
    let second = (in_sync..all).map(name).collect::<Result<BTreeSet<_>, _>>()?;
    if first.len() + second.len() != all || !first.is_disjoint(&second) {
        return Err(MetaError::Name { field: "rebuilding" });
    }
    Ok((first, second))
}

fn head(block: &[u8]) -> Result<Option<Head>, MetaError> {
    let id = text(block, AT_HEAD, "head")?;
    let of = text(block, AT_HEAD_OF, "head")?;
    if id.is_empty() {
        return Ok(None);
    }
    let no_name = |_| MetaError::Name { field: "head" };
    Ok(Some(Head { id: HeadId::new(id).map_err(no_name)?, of: SnapshotId::new(of).map_err(no_name)? }))
}

fn too_many_checkpoints(count: usize) -> MetaError {
    MetaError::Field { field: "checkpoints", value: count as u64, allowed: "at most 24 are allowed" }
}

fn confirmed(block: &[u8]) -> Result<Checkpoints, MetaError> {
    let count = usize::from(block[AT_CONFIRMED_COUNT]);
    if count > CHECKPOINTS_MAX {
        return Err(too_many_checkpoints(count));
    }
    let entry = |i: usize| {
        let at = AT_CONFIRMED + i * CONFIRMED_FIELD;
        let name =
            ReplicaId::new(text(block, at, "checkpoints")?).map_err(|_| MetaError::Name { field: "checkpoints" })?;
        Ok((name, checkpoint_at(block, at + NAME_FIELD)))
    };
    (0..count).map(entry).collect()
}

fn checkpoint_at(block: &[u8], at: usize) -> Checkpoint {
    Checkpoint { epoch: Epoch(u64_at(block, at)), sequence: u64_at(block, at + 8) }
}

fn put_checkpoint(block: &mut [u8], at: usize, checkpoint: Checkpoint) {
    put(block, at, &checkpoint.epoch.0.to_le_bytes());
    put(block, at + 8, &checkpoint.sequence.to_le_bytes());
}

fn put_text(block: &mut [u8], at: usize, value: &str) {
    put(block, at, &[value.len() as u8]);
    put(block, at + 1, value.as_bytes());
}

fn text<'a>(block: &'a [u8], at: usize, field: &'static str) -> Result<&'a str, MetaError> {
    let max = if field == "instance" { INSTANCE_BYTES_MAX } else { NAME_BYTES_MAX };
    let len = usize::from(array::<1>(block, at)[0]);
    if len > max {
        return Err(MetaError::Name { field });
    }
    let bytes = block.get(at + 1..at + 1 + len).unwrap_or_default();
    std::str::from_utf8(bytes).map_err(|_| MetaError::Name { field })
}
