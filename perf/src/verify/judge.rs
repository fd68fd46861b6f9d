//! The checker: decides what a read of a unit may return, and classifies anything else.
//!
//! *What it is.* Pure functions. [`content`] interprets the bytes of a unit. [`judge`] compares the result with the
//! unit's state when the read was issued and when it completed.
//!
//! *Allowed results.* If the unit is not written during the read, the read must return the newest write that was
//! acknowledged or previously read. If later writes have an unknown outcome (`uncertain`), it may return any of those,
//! and subsequent reads must agree. A write that was in flight during the read is also allowed. Older data is never
//! allowed.
//!
//! *Atomicity.* All sectors of a unit come from one write. Parts of `atomic_bytes` may come from different allowed
//! writes only if the device guarantees less than a unit, and a write was in flight or has an unknown outcome.
//!
//! *Soundness.* A reported mismatch is a storage fault, in whatever order the storage executed the I/O. The check is
//! not complete: a wrong result goes undetected if concurrent I/O could have produced it.

use std::fmt;

use serde::Serialize;

use super::stamp::{SECTOR_BYTES, SECTORS, Sector, Stamp, UNIT_BYTES, read_unit};
use super::state::UnitState;

/// The kind of a mismatch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Class {
    /// An acknowledged write is absent; older content is there.
    Lost,
    /// A read returned older data than an earlier read or the next read.
    Stale,
    /// An atomic unit contains parts of different writes.
    Torn,
    /// Content from another offset or another volume.
    Misplaced,
    /// Content that no write produced.
    Corrupt,
    /// A write with an unknown outcome appeared after a read had shown it to be absent.
    Resurrected,
    /// A write that the log has never issued.
    Unissued,
}

impl Class {
    /// All of them.
    pub const ALL: [Self; 7] =
        [Self::Lost, Self::Stale, Self::Torn, Self::Misplaced, Self::Corrupt, Self::Resurrected, Self::Unissued];

    /// The name used in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Stale => "stale",
            Self::Torn => "torn",
            Self::Misplaced => "misplaced",
            Self::Corrupt => "corrupt",
            Self::Resurrected => "resurrected",
            Self::Unissued => "unissued",
        }
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Identifies the blocks of this log and volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    pub log: u64,
    pub volume: u64,
}

/// A sector, classified relative to the position where it was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Written for this unit by this log.
    Ours {
        seq: u32,
        serial: u64,
        io_first: u64,
        io_units: u16,
    },
    /// Written for this unit by another log.
    Earlier,
    /// Written by this log for another position.
    Elsewhere(Stamp, u8),
    /// Written by another log for another position or volume.
    OtherLog(Stamp, u8),
    Zero,
    Foreign,
    Damaged,
}

impl Part {
    fn of(sector: Sector, identity: Identity, unit: u64, index: usize) -> Self {
        let Sector::Valid { stamp, index: written } = sector else {
            return match sector {
                Sector::Zero => Self::Zero,
                Sector::Damaged => Self::Damaged,
                _ => Self::Foreign,
            };
        };
        let here = stamp.volume == identity.volume && stamp.unit == unit && usize::from(written) == index;
        match (here, stamp.log == identity.log) {
            (true, true) => {
                Self::Ours { seq: stamp.seq, serial: stamp.serial, io_first: stamp.io_first, io_units: stamp.io_units }
            }
            (true, false) => Self::Earlier,
            (false, true) => Self::Elsewhere(stamp, written),
            (false, false) => Self::OtherLog(stamp, written),
        }
    }

    /// The sequence number of its write, or 0 for the initial content.
    fn version(&self) -> Option<u32> {
        match self {
            Self::Ours { seq, .. } => Some(*seq),
            Self::Earlier | Self::Zero => Some(0),
            _ => None,
        }
    }

    /// Whether both sectors belong to the same write.
    fn same_write(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Ours { seq: a, .. }, Self::Ours { seq: b, .. }) => a == b,
            (Self::OtherLog(..), Self::OtherLog(..)) | (Self::Elsewhere(..), Self::Elsewhere(..)) => true,
            _ => self == other,
        }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ours { seq, .. } => write!(f, "write {seq}"),
            Self::Earlier => f.write_str("a block of an earlier log"),
            Self::Elsewhere(s, sector) => write!(f, "write {} of unit {} sector {sector}", s.seq, s.unit),
            Self::OtherLog(s, sector) => {
                write!(f, "unit {} sector {sector} of volume {:016x} of another log {:016x}", s.unit, s.volume, s.log)
            }
            Self::Zero => f.write_str("zeroes"),
            Self::Foreign => f.write_str("bytes that no verifier wrote"),
            Self::Damaged => f.write_str("a block with a wrong checksum"),
        }
    }
}

/// The content of a unit, sector by sector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Content(pub [Part; SECTORS]);

/// Interprets the bytes of `unit`.
#[must_use]
pub fn content(bytes: &[u8], identity: Identity, unit: u64) -> Content {
    let sectors = read_unit(bytes);
    let mut parts = [Part::Foreign; SECTORS];
    for (index, part) in parts.iter_mut().enumerate() {
        *part = Part::of(sectors[index], identity, unit, index);
    }
    Content(parts)
}

impl Content {
    /// The common write of all sectors, if there is one.
    #[must_use]
    pub fn whole(&self) -> Option<&Part> {
        self.0.iter().all(|p| p.same_write(&self.0[0])).then_some(&self.0[0])
    }

    fn find(&self, what: impl Fn(&Part) -> bool) -> Option<(usize, &Part)> {
        self.0.iter().enumerate().find(|(_, part)| what(part))
    }

    fn in_whole_pieces(&self, bytes: usize) -> bool {
        let per_piece = (bytes / SECTOR_BYTES).clamp(1, SECTORS);
        self.0.chunks(per_piece).all(|piece| piece.iter().all(|p| p.same_write(&piece[0])))
    }
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut start = 0;
        for end in 1..=SECTORS {
            if end < SECTORS && self.0[end].same_write(&self.0[start]) {
                continue;
            }
            if (start, end) == (0, SECTORS) {
                return write!(f, "{}", self.0[0]);
            }
            let comma = if start == 0 { "" } else { ", " };
            match end - start {
                1 => write!(f, "{comma}sector {start}: {}", self.0[start])?,
                _ => write!(f, "{comma}sectors {start}-{}: {}", end - 1, self.0[start])?,
            }
            start = end;
        }
        Ok(())
    }
}

/// Guarantees to check in addition to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    /// The atomic write size that the device guarantees, in bytes.
    pub atomic_bytes: usize,
    /// Whether units that were never written must be all zeroes.
    pub unwritten_zero: bool,
}

impl Default for Rules {
    fn default() -> Self {
        Self { atomic_bytes: UNIT_BYTES, unwritten_zero: false }
    }
}

/// Information gained from a correct read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    pub seq: u32,
    /// Whether the unit can no longer hold any other write.
    pub settled: bool,
}

/// An incorrect read result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub class: Class,
    /// Description of the allowed content.
    pub expected: String,
    /// Description of the actual content.
    pub found: String,
}

/// What the read of one unit may return.
struct Allowed {
    /// Lower bound: older data is not allowed.
    base: UnitState,
    /// Newest write that was issued when the read began.
    last_before: u32,
    /// Newest write issued when the read ended.
    last_now: u32,
    in_flight_before: bool,
    /// A write was in flight at some time during the read.
    active: bool,
}

impl Allowed {
    fn new(before: UnitState, now: UnitState) -> Self {
        let active = before.in_flight() || before.last() != now.last();
        Self {
            // Without concurrent writes, only reads have changed the state. Their findings apply to this read too,
            // because data changes only when it is written.
            base: if active { before } else { now },
            last_before: before.last(),
            last_now: now.last(),
            in_flight_before: before.in_flight(),
            active,
        }
    }

    fn takes(&self, version: u32) -> bool {
        version == self.base.seen()
            || (self.base.uncertain() && (self.base.seen()..=self.last_before).contains(&version))
            || (self.in_flight_before && version == self.last_before)
            || (self.last_before + 1..=self.last_now).contains(&version)
    }

    fn in_doubt(&self) -> bool {
        self.active || self.base.uncertain()
    }
}

impl fmt::Display for Allowed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seen = self.base.seen();
        match seen {
            0 => f.write_str("the initial content")?,
            _ => write!(f, "write {seen}")?,
        }
        if self.base.acked() < seen {
            write!(f, " (read before; {} acknowledged)", self.base.acked())?;
        }
        let newest = if self.active { self.last_now } else { self.last_before };
        if self.in_doubt() && newest > seen {
            write!(f, " or a later one up to {newest}")?;
        }
        Ok(())
    }
}

/// Whether a read may return `content`, given the unit's state when it was issued (`before`) and now that it has ended.
pub fn judge(before: UnitState, now: UnitState, content: &Content, rules: Rules) -> Result<Option<Seen>, Fault> {
    let allowed = Allowed::new(before, now);
    match check(&allowed, content, rules) {
        Ok(None) => Ok(None),
        Ok(Some(seq)) => {
            let settled = !allowed.active && allowed.base.uncertain();
            Ok((settled || seq > now.seen()).then_some(Seen { seq, settled }))
        }
        Err(class) => Err(Fault { class, expected: allowed.to_string(), found: content.to_string() }),
    }
}

/// Returns the write that the content belongs to, or `None` for an allowed mix of writes.
fn check(allowed: &Allowed, content: &Content, rules: Rules) -> Result<Option<u32>, Class> {
    if content.find(|p| matches!(p, Part::Elsewhere(..))).is_some() {
        return Err(Class::Misplaced);
    }
    if allowed.base.seen() == 0 {
        if let Some(verdict) = check_before_all_writes(content, rules) {
            return verdict;
        }
    } else if content.find(|p| matches!(p, Part::OtherLog(..))).is_some() {
        return Err(Class::Misplaced);
    } else if content.find(|p| matches!(p, Part::Damaged | Part::Foreign)).is_some() {
        return Err(Class::Corrupt);
    }
    match content.whole() {
        Some(part) => check_version(allowed, part.version().unwrap_or(0)).map(Some),
        None => check_mixed(allowed, content, rules).map(|()| None),
    }
}

/// Checks a unit that may still have its initial content. `None` means that the normal checks apply.
fn check_before_all_writes(content: &Content, rules: Rules) -> Option<Result<Option<u32>, Class>> {
    if content.find(|p| matches!(p, Part::Ours { .. })).is_some() {
        return None;
    }
    if rules.unwritten_zero {
        let (_, part) = content.find(|p| !matches!(p, Part::Zero))?;
        let placed = matches!(part, Part::OtherLog(..) | Part::Earlier);
        return Some(Err(if placed { Class::Misplaced } else { Class::Corrupt }));
    }
    Some(Ok(Some(0)))
}

fn check_version(allowed: &Allowed, version: u32) -> Result<u32, Class> {
    if allowed.takes(version) {
        return Ok(version);
    }
    Err(if version > allowed.last_now {
        Class::Unissued
    } else if version < allowed.base.acked() {
        Class::Lost
    } else if version < allowed.base.seen() {
        Class::Stale
    } else {
        Class::Resurrected
    })
}

fn check_mixed(allowed: &Allowed, content: &Content, rules: Rules) -> Result<(), Class> {
    let pieces_allowed = rules.atomic_bytes < UNIT_BYTES && allowed.in_doubt();
    if !pieces_allowed || !content.in_whole_pieces(rules.atomic_bytes) {
        return Err(Class::Torn);
    }
    let right = |part: &Part| part.version().map_or(allowed.base.seen() == 0, |version| allowed.takes(version));
    if content.0.iter().all(right) { Ok(()) } else { Err(Class::Torn) }
}
