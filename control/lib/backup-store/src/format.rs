//! The JSON files of a volume: `volume.cfg` and `backup_NAME.cfg`. Nothing in this module performs I/O.
//!
//! The encodings are those of Longhorn: sizes are decimal strings, and some strings of `volume.cfg` are quoted twice.
//! Longhorn drops unknown fields when it rewrites `volume.cfg`, but never rewrites a complete backup, so Addax keeps
//! its [`Extras`] in the backup's file. A parsed backup has a valid block map.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::block::{Checksum, Compression};
use crate::{BackingImageReference, Error, Result};

/// The labels of a backup or a volume.
pub type Labels = BTreeMap<String, String>;

/// The block size in bytes of backups that do not specify one.
pub const DEFAULT_BLOCK_SIZE: u64 = 2 << 20;
/// The physical sector size in bytes of Addax volumes, which is also their default logical sector size.
pub const SECTOR_SIZE: u64 = 4096;

const MAX_BLOCK_SIZE: u64 = 64 << 20;
/// Longhorn stores sizes as signed integers. The bound also rules out overflow in offset arithmetic.
pub(crate) const MAX_SIZE: u64 = 1 << 62;
pub(crate) const BLOCK_SIZE_PARAMETER: &str = "backup-block-size";
pub(crate) const MODE_PARAMETER: &str = "backup-mode";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct VolumeCfg {
    pub name: String,
    #[serde(with = "decimal")]
    pub size: u64,
    #[serde(deserialize_with = "nullable")]
    pub labels: Labels,
    pub created_time: String,
    pub last_backup_name: String,
    pub last_backup_at: String,
    #[serde(with = "count")]
    pub block_count: u64,
    #[serde(with = "quoted")]
    pub backing_image_name: String,
    #[serde(with = "quoted")]
    pub backing_image_checksum: String,
    #[serde(with = "quoted")]
    pub compression_method: String,
    #[serde(with = "quoted")]
    pub storage_class_name: String,
    #[serde(with = "quoted")]
    pub data_engine: String,
    /// The fields of later Longhorn versions, which a rewrite preserves.
    #[serde(flatten)]
    pub unknown: serde_json::Map<String, serde_json::Value>,
}

impl VolumeCfg {
    pub fn backing_image(&self) -> Option<BackingImageReference> {
        let name = self.backing_image_name.clone();
        let checksum = self.backing_image_checksum.clone();
        (!name.is_empty()).then_some(BackingImageReference { name, checksum })
    }

    pub(crate) fn parse(file: &[u8]) -> Result<Self, String> {
        let cfg: Self = serde_json::from_slice(file).map_err(|error| error.to_string())?;
        if !(1..=MAX_SIZE).contains(&cfg.size) {
            return Err(format!("Size {} is not between 1 and {MAX_SIZE}", cfg.size));
        }
        parse_compression(&cfg.compression_method)?;
        Ok(cfg)
    }

    pub fn compression(&self) -> Compression {
        parse_compression(&self.compression_method).unwrap_or(Compression::Gzip)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    #[serde(rename = "Offset", default)]
    pub offset: u64,
    #[serde(rename = "BlockChecksum")]
    pub checksum: Checksum,
}

/// A backup from which a volume was restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestor {
    /// The UID of the volume that was backed up, or a placeholder if the backup records none.
    #[serde(rename = "VolumeUID")]
    pub volume_uid: String,
    /// The position of the backup in the history of that volume.
    #[serde(rename = "Sequence", with = "signed")]
    pub sequence: i64,
}

/// What Addax records about a backup in addition to Longhorn's fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Extras {
    #[serde(with = "decimal")]
    pub volume_size: u64,
    #[serde(with = "decimal")]
    pub block_size: u64,
    #[serde(with = "decimal")]
    pub sector_size: u64,
    pub map_checksum: Checksum,
    #[serde(rename = "VolumeUID", default)]
    pub volume_uid: String,
    #[serde(rename = "SnapshotUUID", default)]
    pub snapshot_uuid: String,
    /// The position of the snapshot in the history of the volume, or 0.
    #[serde(default, with = "signed")]
    pub sequence: i64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<Ancestor>,
    /// The backups that existed when this one was made. Garbage collection uses them to detect incomplete listings.
    #[serde(default)]
    pub earlier_backups: Vec<String>,
    /// The image that holds the data of the unlisted blocks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backing_image: Option<BackingImageReference>,
}

impl Extras {
    /// Orders two backups by their recorded ancestry. Returns `None` if neither is known to continue the other.
    pub fn order(&self, other: &Self) -> Option<Ordering> {
        let continues = |later: &Self, earlier: &Self| {
            let includes =
                |point: &Ancestor| point.volume_uid == earlier.volume_uid && point.sequence >= earlier.sequence;
            earlier.sequence > 0
                && match later.volume_uid == earlier.volume_uid {
                    true => later.sequence > earlier.sequence,
                    false => later.ancestors.iter().any(includes),
                }
        };
        match [continues(self, other), continues(other, self)] {
            [true, false] => Some(Ordering::Greater),
            [false, true] => Some(Ordering::Less),
            _ => None,
        }
    }

    /// Computes `map_checksum`. It covers the backing image, so that a release without backing images rejects the
    /// backup instead of restoring zeroes in place of the image.
    pub fn checksum_of(&self, blocks: &[Entry]) -> Checksum {
        let map = map_checksum(self.volume_size, self.block_size, blocks);
        self.backing_image.as_ref().map_or(map, |image| Checksum::of(&[&map.0[..], image.checksum.as_bytes()].concat()))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct BackupCfg {
    pub name: String,
    pub volume_name: String,
    pub snapshot_name: String,
    pub snapshot_created_at: String,
    /// Empty while the backup is in progress.
    pub created_time: String,
    #[serde(with = "decimal")]
    pub size: u64,
    #[serde(deserialize_with = "nullable")]
    pub labels: Labels,
    #[serde(deserialize_with = "nullable")]
    pub parameters: Labels,
    pub is_incremental: bool,
    pub compression_method: String,
    #[serde(with = "count")]
    pub newly_uploaded_data_size: u64,
    #[serde(with = "count")]
    pub re_uploaded_data_size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addax: Option<Extras>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub blocks: Vec<Entry>,
}

impl BackupCfg {
    pub(crate) fn parse(file: &[u8]) -> Result<Self, String> {
        check_density(file)?;
        let cfg: Self = serde_json::from_slice(file).map_err(|error| error.to_string())?;
        if !cfg.is_complete() {
            return Ok(cfg);
        }
        parse_compression(&cfg.compression_method)?;
        let block_size = parse_block_size(&cfg.parameters)?;
        if cfg.size > 0 && cfg.blocks.is_empty() {
            return Err(format!("Size is {}, but Blocks is empty", cfg.size));
        }
        let size = cfg.addax.as_ref().map_or(MAX_SIZE, |extras| extras.volume_size.min(MAX_SIZE));
        let mut next = 0;
        for Entry { offset, .. } in &cfg.blocks {
            if *offset < next || *offset >= size || !offset.is_multiple_of(block_size) {
                return Err(format!(
                    "Offset {offset} is not an ascending multiple of the block size {block_size} within the volume"
                ));
            }
            next = offset + block_size;
        }
        if let Some(extras) = &cfg.addax
            && (extras.block_size != block_size
                || extras.volume_size != size
                || extras.map_checksum != extras.checksum_of(&cfg.blocks))
        {
            return Err("the block map does not match its checksum".to_owned());
        }
        Ok(cfg)
    }

    pub fn is_complete(&self) -> bool {
        !self.created_time.is_empty()
    }

    pub fn block_size(&self) -> u64 {
        parse_block_size(&self.parameters).unwrap_or(DEFAULT_BLOCK_SIZE)
    }

    pub fn compression(&self) -> Compression {
        parse_compression(&self.compression_method).unwrap_or(Compression::Gzip)
    }

    /// Returns the ID of the backup with this name, or an empty string if it is in progress. The ID covers no time, and
    /// for a Longhorn backup no size, because `volume.cfg` provides that and can change.
    pub fn id(&self, name: &str) -> String {
        if !self.is_complete() {
            return String::new();
        }
        let extras = self.addax.as_ref();
        let map = extras.map_or_else(|| map_checksum(0, self.block_size(), &self.blocks), |extras| extras.map_checksum);
        let volume_uid = extras.map_or("", |extras| &extras.volume_uid);
        let origin = [name, volume_uid, &self.snapshot_name].join("\0");
        Checksum::of(&[&map.0[..], origin.as_bytes()].concat()).to_string()
    }

    pub fn earlier_backups(&self) -> &[String] {
        self.addax.as_ref().map_or(&[], |extras| &extras.earlier_backups)
    }

    /// Returns the checksum of the block at an aligned offset, if the map lists it.
    pub fn block_at(&self, offset: u64) -> Option<Checksum> {
        self.blocks.binary_search_by_key(&offset, |entry| entry.offset).ok().map(|index| self.blocks[index].checksum)
    }
}

/// Hashes the volume size, the block size, and each offset and checksum. Integers are 8 bytes in big-endian order.
pub(crate) fn map_checksum(size: u64, block_size: u64, blocks: &[Entry]) -> Checksum {
    let mut context = ring::digest::Context::new(&ring::digest::SHA512);
    context.update(&size.to_be_bytes());
    context.update(&block_size.to_be_bytes());
    for entry in blocks {
        context.update(&entry.offset.to_be_bytes());
        context.update(&entry.checksum.0);
    }
    Checksum::from_digest(context.finish())
}

/// Rejects a large file of tiny strings, which would take many times its size in memory. An entry of a block map has six
/// quotation marks in more than 72 bytes, and the allowance covers all other fields.
pub(crate) fn check_density(file: &[u8]) -> Result<(), String> {
    const ALLOWANCE: usize = 1 << 19;
    if file.len() > ALLOWANCE && file.iter().filter(|byte| **byte == b'"').count() > file.len() / 12 + ALLOWANCE {
        return Err("it has too many labels or other strings".to_owned());
    }
    Ok(())
}

pub(crate) fn check_block_size(size: u64) -> Result<u64, String> {
    if size.is_power_of_two() && (SECTOR_SIZE..=MAX_BLOCK_SIZE).contains(&size) {
        return Ok(size);
    }
    Err(format!("the block size {size} is not a power of two between {SECTOR_SIZE} and {MAX_BLOCK_SIZE} bytes"))
}

fn parse_block_size(parameters: &Labels) -> Result<u64, String> {
    let text = parameters.get(BLOCK_SIZE_PARAMETER).filter(|text| !text.is_empty()).map_or("0", String::as_str);
    let (digits, unit) = [("Ki", 1 << 10), ("Mi", 1 << 20)]
        .into_iter()
        .find_map(|(suffix, unit)| Some((text.strip_suffix(suffix)?, unit)))
        .unwrap_or((text, 1));
    match digits.parse::<u64>().ok().and_then(|number| number.checked_mul(unit)) {
        Some(0) => Ok(DEFAULT_BLOCK_SIZE),
        Some(size) => check_block_size(size),
        None => Err(format!("{BLOCK_SIZE_PARAMETER} {text:?} is not a size such as 2097152 or 2Mi")),
    }
}

/// Longhorn releases that predate the field always used gzip.
fn parse_compression(text: &str) -> Result<Compression, String> {
    if text.is_empty() { Ok(Compression::Gzip) } else { text.parse().map_err(|error: Error| error.to_string()) }
}

/// Formats a time as RFC 3339 in whole seconds.
pub(crate) fn format_time(time: Timestamp) -> String {
    format!("{time:.0}")
}

pub(crate) fn parse_time(text: &str) -> Option<Timestamp> {
    text.parse().ok()
}

pub(crate) fn to_json(value: &impl Serialize) -> Result<Bytes> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|error| Error::Invalid(format!("cannot encode JSON: {error}")))
}

pub(crate) fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

pub(crate) mod decimal {
    use super::*;

    pub fn serialize<S: Serializer>(value: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub fn deserialize<'de, D: Deserializer<'de>, T: std::str::FromStr + Default>(from: D) -> Result<T, D::Error> {
        let Some(text) = Option::<String>::deserialize(from)? else { return Ok(T::default()) };
        text.parse().map_err(|_| de::Error::custom(format!("{text:?} is not a decimal number")))
    }
}

mod signed {
    pub use super::decimal::deserialize;
    use super::*;

    pub fn serialize<S: Serializer>(value: &i64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }
}

/// A statistic. A negative value, which Longhorn's arithmetic permits, must not make a file unreadable.
mod count {
    pub use super::decimal::serialize;
    use super::*;

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        Ok(decimal::deserialize::<_, i64>(deserializer)?.max(0) as u64)
    }
}

mod quoted {
    use super::*;

    pub fn serialize<S: Serializer>(value: &str, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&serde_json::Value::from(value))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
        let Some(text) = Option::<String>::deserialize(deserializer)? else { return Ok(String::new()) };
        serde_json::from_str(&text).map_err(|_| de::Error::custom(format!("{text:?} is not a string quoted twice")))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const VOLUME: &str = concat!(
        r#"{"Name":"data","Size":"8388608","Labels":{},"CreatedTime":"","LastBackupName":"b1","LastBackupAt":"","#,
        r#""BlockCount":"2","BackingImageName":"\"\"","BackingImageChecksum":"\"\"","CompressionMethod":"\"lz4\"","#,
        r#""StorageClassName":"\"\"","DataEngine":"\"v1\"","Later":[1]}"#
    );

    fn backup(offsets: &[u64], extras: bool) -> BackupCfg {
        let entry = |offset: &u64| Entry { offset: *offset, checksum: Checksum::of(&offset.to_be_bytes()) };
        let blocks: Vec<_> = offsets.iter().map(entry).collect();
        BackupCfg {
            created_time: "2026-01-01T00:00:00Z".to_owned(),
            addax: extras.then(|| Extras {
                backing_image: None,
                volume_size: 9 << 20,
                block_size: 2 << 20,
                sector_size: SECTOR_SIZE,
                map_checksum: map_checksum(9 << 20, 2 << 20, &blocks),
                volume_uid: String::new(),
                snapshot_uuid: String::new(),
                sequence: 0,
                ancestors: Vec::new(),
                earlier_backups: Vec::new(),
            }),
            blocks,
            ..BackupCfg::default()
        }
    }

    fn mutate(file: &[u8], edits: &[(usize, u8, u8)]) -> Vec<u8> {
        let mut file = file.to_vec();
        for &(position, kind, byte) in edits {
            let position = position % file.len();
            match kind {
                0 => file[position] = byte,
                1 => file.insert(position, byte),
                2 => drop(file.splice(position..position, [b'9'; 12])),
                _ => drop(file.remove(position)),
            }
        }
        file
    }

    fn edits() -> impl Strategy<Value = Vec<(usize, u8, u8)>> {
        prop::collection::vec((0..2000usize, 0..4u8, prop_oneof![any::<u8>(), b'0'..=b'9']), 1..3)
    }

    #[test]
    fn a_rewrite_keeps_encodings_and_unknown_fields() {
        assert_eq!(to_json(&VolumeCfg::parse(VOLUME.as_bytes()).expect("parse")).expect("encode"), VOLUME);
        assert_eq!(format_time("2026-01-01T00:00:00.9Z".parse().expect("time")), "2026-01-01T00:00:00Z");
    }

    #[test]
    fn invalid_maps_are_rejected() {
        for offsets in [&[0, 0][..], &[2 << 20, 0], &[4096], &[u64::MAX << 21]] {
            assert!(BackupCfg::parse(&to_json(&backup(offsets, false)).expect("encode")).is_err(), "{offsets:?}");
        }
        assert!(BackupCfg::parse(&to_json(&backup(&[10 << 20], true)).expect("encode")).is_err());
    }

    #[test]
    fn a_large_map_is_accepted_but_a_flood_of_strings_is_not() {
        let entry = to_json(&backup(&[0], false).blocks).expect("encode");
        assert_eq!(check_density(&entry.repeat(100_000)), Ok(()));
        assert!(check_density(&br#""a":"","#.repeat(200_000)).is_err());
    }

    #[test]
    fn block_sizes_are_parsed() {
        let parse = |text: &str| parse_block_size(&[(BLOCK_SIZE_PARAMETER.to_owned(), text.to_owned())].into()).ok();
        assert_eq!(["", "0", "2Mi", "2097152"].map(parse), [Some(2 << 20); 4]);
        assert_eq!(["1", "-1", "3Mi", "1024Mi", "99999999999999999Mi"].map(parse), [None; 5]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1000))]

        #[test]
        fn a_mutated_volume_is_rejected_or_survives_a_rewrite(edits in edits()) {
            if let Ok(cfg) = VolumeCfg::parse(&mutate(VOLUME.as_bytes(), &edits)) {
                prop_assert_eq!(VolumeCfg::parse(&to_json(&cfg).expect("encode")), Ok(cfg));
            }
        }

        #[test]
        fn a_mutated_map_never_passes_its_checksum(edits in edits(), extras: bool) {
            let original = backup(&[0, 4 << 20, 8 << 20], extras);
            if let Ok(cfg) = BackupCfg::parse(&mutate(&to_json(&original).expect("encode"), &edits))
                && cfg.is_complete()
            {
                prop_assert!(cfg.blocks.is_sorted_by(|a, b| a.offset + cfg.block_size() <= b.offset));
                prop_assert!(cfg.addax.is_none() || cfg.blocks == original.blocks);
            }
        }
    }
}
