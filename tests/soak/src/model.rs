//! The contents that a volume may have, as a pure state machine.
//!
//! Every sector that a host writes is filled with the identity of its write and with its own position. The model therefore
//! stores one word per sector, and a wrong sector shows where it came from.
//!
//! *Invariants.*
//! - An acknowledged change is visible.
//! - Each sector of an unacknowledged change is old or new, and stays as it was first read.
//! - A change that is neither flushed nor durable by itself may be undone, but only by a cache loss (rule 1).
//! - A snapshot equals the volume at one moment of its [`Recording`].
//!
//! The host sends batches of changes that share no sector, and learns the outcome of each batch before it sends the next.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

/// Size of a sector in bytes. All positions and lengths are counted in sectors.
pub const SECTOR: usize = 512;
/// Sectors of a 4 KiB block, which is the unit of checksums.
pub const BLOCK: usize = 8;
/// Sectors of a mebibyte.
pub const MIB: usize = 2048;

const MAGIC: [u8; 2] = *b"SK";
const STAMP_BYTES: usize = 16;

/// The contents of a sector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Content {
    Zeroes,
    /// The data of a write. A family is a volume with its clones.
    Write {
        family: u16,
        serial: u32,
    },
}

impl Content {
    /// Returns the bytes of these sectors.
    pub fn bytes(self, sectors: Range<usize>) -> Vec<u8> {
        let Self::Write { family, serial } = self else { return vec![0; sectors.len() * SECTOR] };
        let mut stamp = [&MAGIC[..], &family.to_le_bytes(), &serial.to_le_bytes(), &[0; 8]].concat();
        let mut bytes = Vec::with_capacity(sectors.len() * SECTOR);
        for sector in sectors {
            stamp[8..].copy_from_slice(&(sector as u64).to_le_bytes());
            bytes.extend_from_slice(&stamp.repeat(SECTOR / STAMP_BYTES));
        }
        bytes
    }

    /// Returns the write and the position that a sector names, unless the sector is damaged or is not from a write.
    pub fn of_stamp(bytes: &[u8; SECTOR]) -> Option<(Self, usize)> {
        if bytes[..2] != MAGIC || bytes[STAMP_BYTES..] != bytes[..SECTOR - STAMP_BYTES] {
            return None;
        }
        let family = u16::from_le_bytes([bytes[2], bytes[3]]);
        let serial = u32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]);
        Some((Self::Write { family, serial }, u64::from_le_bytes(*bytes.last_chunk()?) as usize))
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Zeroes => f.write_str("zeroes"),
            Self::Write { family, serial } => write!(f, "write {family}.{serial}"),
        }
    }
}

/// The result of reading a sector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    Intact(Content),
    /// Data that was written to another sector.
    Misplaced(Content, usize),
    Garbage,
    /// The read failed. The model accepts that, and the caller decides whether the block may be unreadable.
    Unreadable,
}

impl Found {
    /// Interprets the data of a read that began at sector `first`.
    pub fn decode(first: usize, bytes: &[u8]) -> Vec<Self> {
        let decode = |(sector, bytes): (usize, &[u8; SECTOR])| match Content::of_stamp(bytes) {
            Some((content, position)) if position == sector => Self::Intact(content),
            Some((content, position)) => Self::Misplaced(content, position),
            None if *bytes == [0; SECTOR] => Self::Intact(Content::Zeroes),
            None => Self::Garbage,
        };
        (first..).zip(bytes.as_chunks().0).map(decode).collect()
    }

    fn contradicts(self, expected: Content) -> bool {
        self != Self::Intact(expected) && self != Self::Unreadable
    }
}

impl fmt::Display for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Intact(content) => content.fmt(f),
            Self::Misplaced(content, sector) => write!(f, "{content} for sector {sector}"),
            Self::Garbage => f.write_str("garbage"),
            Self::Unreadable => f.write_str("unreadable data"),
        }
    }
}

/// A difference from the model.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{count} sectors differ; sector {sector} holds {found} instead of {expected}")]
pub struct Mismatch {
    count: usize,
    sector: usize,
    found: Found,
    expected: Content,
}

/// The contents of a volume or a snapshot. All sectors beyond its end count as zeroes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Image(Vec<Content>);

impl Image {
    pub fn get(&self, sector: usize) -> Content {
        self.0.get(sector).copied().unwrap_or(Content::Zeroes)
    }

    pub fn sectors(&self) -> usize {
        self.0.len()
    }

    fn grow(&mut self, sectors: usize) {
        self.0.resize(sectors.max(self.0.len()), Content::Zeroes);
    }

    fn set(&mut self, sector: usize, content: Content) {
        self.grow(sector + 1);
        self.0[sector] = content;
    }

    /// Compares the result of a read that began at sector `first`.
    pub fn compare(&self, first: usize, found: &[Found]) -> Result<(), Mismatch> {
        let mut wrong = (first..).zip(found).filter(|(sector, found)| found.contradicts(self.get(*sector)));
        let Some((sector, found)) = wrong.next() else { return Ok(()) };
        Err(Mismatch { count: 1 + wrong.count(), sector, found: *found, expected: self.get(sector) })
    }

    /// Compares the whole contents of an lvol, which may lack only zeroes at the end.
    pub fn compare_all(&self, found: &[Found]) -> Result<(), Mismatch> {
        self.compare(0, &padded(found, self.sectors()))
    }
}

fn padded(found: &[Found], sectors: usize) -> Vec<Found> {
    let mut all = found.to_vec();
    all.resize(sectors.max(found.len()), Found::Intact(Content::Zeroes));
    all
}

/// The outcome of a write, a trim or a Write Zeroes command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The change was acknowledged, and is durable without a flush.
    Durable,
    /// The change was acknowledged, and may be in a volatile cache.
    Cached,
    /// The command failed, or its connection was lost.
    Unknown,
}

/// The contents of a volume at the request of a snapshot, and the batches of changes until its completion.
#[derive(Debug, Default)]
pub struct Recording {
    start: Image,
    batches: Vec<Vec<(usize, Content)>>,
}

impl Recording {
    /// Returns the contents of the snapshot that was read: the start, some whole batches, and any part of the next batch.
    /// The error describes the moment that matches best.
    pub fn identify(&self, found: &[Found]) -> Result<Image, Mismatch> {
        let changed = self.batches.iter().flatten().map(|(sector, _)| sector + 1);
        let found = padded(found, changed.fold(self.start.sectors(), usize::max));
        let mut image = self.start.clone();
        let mut differing: BTreeSet<usize> =
            (0..found.len()).filter(|at| found[*at].contradicts(image.get(*at))).collect();
        let mut best: Option<Mismatch> = None;
        for batch in std::iter::once(&Vec::new()).chain(&self.batches) {
            let is_seen = |(sector, content): &(usize, Content)| found[*sector] == Found::Intact(*content);
            let seen: BTreeMap<usize, Content> = batch.iter().copied().filter(is_seen).collect();
            let mut unexplained = differing.iter().copied().filter(|sector| !seen.contains_key(sector));
            let Some(sector) = unexplained.next() else {
                seen.into_iter().for_each(|(sector, content)| image.set(sector, content));
                return Ok(image);
            };
            let count = 1 + unexplained.count();
            if best.as_ref().is_none_or(|best| count < best.count) {
                best = Some(Mismatch { count, sector, found: found[sector], expected: image.get(sector) });
            }
            for &(sector, content) in batch {
                image.set(sector, content);
                if found[sector].contradicts(content) {
                    differing.insert(sector);
                } else {
                    differing.remove(&sector);
                }
            }
        }
        best.map_or(Ok(image), Err)
    }
}

/// The model of one volume; see the module.
#[derive(Debug, Default)]
pub struct Model {
    image: Image,
    /// For each sector, the other contents that a cache loss may leave.
    volatile: BTreeMap<usize, Vec<Content>>,
    /// The changes whose outcome is unknown.
    doubtful: BTreeMap<usize, Content>,
    recording: Option<Recording>,
}

impl Model {
    /// Creates the model of a volume whose contents are durable.
    pub fn new(image: Image) -> Self {
        Self { image, ..Self::default() }
    }

    pub fn image(&self) -> &Image {
        &self.image
    }

    /// Expands the volume with zeroes, unless it has this size already.
    pub fn grow(&mut self, sectors: usize) {
        self.image.grow(sectors);
    }

    /// Replaces the contents with those of a snapshot. The volume keeps its size.
    pub fn revert(&mut self, snapshot: &Image) {
        let sectors = self.image.sectors();
        *self = Self::new(snapshot.clone());
        self.grow(sectors);
    }

    /// Returns the number of sectors that a cache loss may change.
    pub fn unflushed(&self) -> usize {
        self.volatile.len()
    }

    /// Starts the next batch of changes.
    pub fn begin_batch(&mut self) {
        self.recording.iter_mut().for_each(|recording| recording.batches.push(Vec::new()));
    }

    /// Applies the outcome of a change.
    pub fn change(&mut self, sectors: Range<usize>, content: Content, outcome: Outcome) {
        for sector in sectors {
            match outcome {
                Outcome::Unknown => drop(self.doubtful.insert(sector, content)),
                Outcome::Cached => self.set(sector, content),
                Outcome::Durable => {
                    self.set(sector, content);
                    self.volatile.remove(&sector);
                }
            }
        }
    }

    fn set(&mut self, sector: usize, content: Content) {
        self.volatile.entry(sector).or_default().push(self.image.get(sector));
        self.image.set(sector, content);
        if let Some(batch) = self.recording.as_mut().and_then(|recording| recording.batches.last_mut()) {
            batch.push((sector, content));
        }
    }

    /// Applies an acknowledged flush.
    pub fn flush(&mut self) {
        self.volatile.clear();
    }

    /// Returns the ranges of whole blocks that a host must read and [settle](Self::settle) after it has reconnected.
    pub fn uncertain(&self, is_cache_lost: bool) -> Vec<Range<usize>> {
        let sectors = self.doubtful.keys().chain(self.volatile.keys().filter(|_| is_cache_lost));
        let mut ranges: Vec<Range<usize>> = Vec::new();
        for first in BTreeSet::from_iter(sectors.map(|sector| sector / BLOCK * BLOCK)) {
            match ranges.last_mut() {
                Some(range) if range.end == first => range.end += BLOCK,
                _ => ranges.push(first..first + BLOCK),
            }
        }
        ranges
    }

    /// Adopts the contents that were read from sector `first` on, where the invariants allow them.
    pub fn settle(&mut self, first: usize, found: &[Found], is_cache_lost: bool) {
        for (sector, found) in (first..).zip(found) {
            let doubtful = self.doubtful.remove(&sector);
            if let Found::Intact(content) = *found
                && content != self.image.get(sector)
            {
                let is_undone = is_cache_lost && self.volatile.get(&sector).is_some_and(|all| all.contains(&content));
                if is_undone || doubtful == Some(content) {
                    self.set(sector, content);
                }
            }
            // A replica may have made the change durable, and its repair may be only cached.
            if let Some(content) = doubtful {
                self.volatile.entry(sector).or_default().push(content);
            }
        }
    }

    /// Starts a recording before a snapshot is requested.
    pub fn start_recording(&mut self) {
        self.recording = Some(Recording { start: self.image.clone(), batches: vec![Vec::new()] });
    }

    /// Ends the recording after the snapshot is complete, and after the host has settled all uncertain sectors.
    pub fn end_recording(&mut self) -> Recording {
        self.recording.take().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn write(serial: u32) -> Content {
        if serial == 0 { Content::Zeroes } else { Content::Write { family: 1, serial } }
    }

    /// One sector for each serial number, where 0 stands for zeroes.
    fn found(serials: &[u32]) -> Vec<Found> {
        serials.iter().map(|serial| Found::Intact(write(*serial))).collect()
    }

    fn accepts(model: &mut Model, serials: &[u32], is_cache_lost: bool) -> bool {
        model.settle(0, &found(serials), is_cache_lost);
        model.image().compare(0, &found(serials)).is_ok()
    }

    #[test]
    fn a_sector_names_its_write_and_its_position() {
        let mut bytes = [write(7).bytes(4..7), write(0).bytes(7..8)].concat();
        assert_eq!(Found::decode(4, &bytes), found(&[7, 7, 7, 0]));
        assert_eq!(Found::decode(9, &bytes)[0], Found::Misplaced(write(7), 4));
        for byte in [0, 9, 300, SECTOR - 1, 3 * SECTOR + 5] {
            bytes[byte] ^= 1;
            assert_eq!(Found::decode(4, &bytes)[byte / SECTOR], Found::Garbage, "byte {byte}");
            bytes[byte] ^= 1;
        }
    }

    #[test]
    fn an_acknowledged_write_is_visible() {
        let mut model = Model::default();
        model.change(1..3, write(1), Outcome::Cached);
        assert!(model.uncertain(false).is_empty());
        assert!(accepts(&mut model, &[0, 1, 1, 0], false));
        assert!(!accepts(&mut model, &[0, 1, 0, 0], false));
        let error = model.image().compare(0, &found(&[0, 0, 2])).unwrap_err();
        assert_eq!(error.to_string(), "2 sectors differ; sector 1 holds zeroes instead of write 1.1");
    }

    #[test]
    fn an_unacknowledged_write_may_tear_but_its_outcome_is_stable() {
        let torn = || {
            let mut model = Model::default();
            model.change(0..2, write(1), Outcome::Unknown);
            assert!(accepts(&mut model, &[1, 0], false));
            model
        };
        assert!(torn().uncertain(false).is_empty());
        assert!(!accepts(&mut torn(), &[1, 1], false));
        assert!(!accepts(&mut torn(), &[0, 0], false));
        assert!(accepts(&mut torn(), &[0, 1], true));
    }

    #[test]
    fn a_cache_loss_undoes_only_unflushed_writes() {
        let written = || {
            let mut model = Model::default();
            model.change(0..3, write(1), Outcome::Cached);
            model.flush();
            model.change(0..2, write(2), Outcome::Cached);
            model.change(0..1, write(3), Outcome::Cached);
            model.change(1..2, write(4), Outcome::Durable);
            model
        };
        for first in [1, 2, 3] {
            assert!(accepts(&mut written(), &[first, 4, 1], true));
        }
        for wrong in [[0, 4, 1], [3, 2, 1], [3, 4, 0]] {
            assert!(!accepts(&mut written(), &wrong, true), "{wrong:?}");
        }
    }

    #[test]
    fn uncertain_sectors_are_read_as_runs_of_blocks() {
        let mut model = Model::default();
        model.change(7..9, write(1), Outcome::Unknown);
        model.change(40..41, write(2), Outcome::Unknown);
        model.change(17..18, write(3), Outcome::Cached);
        assert_eq!(model.uncertain(false), [0..16, 40..48]);
        assert_eq!(model.uncertain(true), [0..24, 40..48]);
    }

    #[test]
    fn a_snapshot_is_one_moment_of_its_recording() {
        let mut model = Model::default();
        model.change(0..1, write(1), Outcome::Cached);
        model.start_recording();
        for (sectors, serial) in [(1..3, 2), (0..2, 3), (3..4, 4)] {
            model.begin_batch();
            model.change(sectors, write(serial), Outcome::Cached);
        }
        let recording = model.end_recording();
        for moment in [&[1][..], &[1, 0, 2], &[1, 2, 2, 0], &[1, 3, 2, 0], &[3, 3, 2, 4, 0]] {
            let image = recording.identify(&found(moment)).unwrap();
            assert_eq!(image.compare_all(&found(moment)), Ok(()));
        }
        // A snapshot lacks an earlier write, or has a later write without an earlier one.
        for wrong in [&[0][..], &[], &[3, 3, 0, 0], &[1, 2, 2, 4], &[3, 3, 2, 4, 4]] {
            assert!(recording.identify(&found(wrong)).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_revert_keeps_the_size_and_a_short_lvol_lacks_only_zeroes() {
        let mut model = Model::default();
        model.change(0..2, write(1), Outcome::Cached);
        let snapshot = model.image().clone();
        model.change(1..4, write(2), Outcome::Cached);
        model.revert(&snapshot);
        assert_eq!((model.image().sectors(), model.unflushed()), (4, 0));
        assert_eq!(model.image().compare_all(&[Found::Intact(write(1)), Found::Unreadable]), Ok(()));
        assert!(model.image().compare_all(&found(&[1])).is_err());
    }
}
