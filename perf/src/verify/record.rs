//! Records of the write log: 24 bytes each, with a checksum.
//!
//! *Layout (little-endian).* 0 CRC-32C of bytes 4 to 23, 4 kind, 5 flags, 6 units (u16), 8 first unit or run (u64), 16
//! value (u64).
//!
//! *Failures.* Invalid bytes decode to `None`. The reader of the file decides whether that means a truncated or a
//! corrupt log.

use nvme_wire::crc32c;

/// Bytes of a record.
pub const RECORD_BYTES: usize = 24;

/// One change of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Record {
    /// A run starts. Later I/Os have serial numbers above `serial`. In-flight writes get an unknown outcome.
    Run { run: u32, serial: u64 },
    /// A write is about to be sent.
    Issue { first: u64, units: u16, serial: u64 },
    /// A write was acknowledged.
    Ack { first: u64, units: u16 },
    /// A write failed, so its outcome is unknown.
    Fail { first: u64, units: u16 },
    /// A read returned an unacknowledged write, or resolved an unknown outcome.
    Seen { unit: u64, seq: u32, settled: bool },
    /// The state of a range of units, in a compacted log.
    State { first: u64, units: u16, bits: u64 },
}

/// Values of the kind byte.
mod kind {
    pub const RUN: u8 = 1;
    pub const ISSUE: u8 = 2;
    pub const ACK: u8 = 3;
    pub const FAIL: u8 = 4;
    pub const SEEN: u8 = 5;
    pub const STATE: u8 = 6;
}

const SETTLED: u8 = 1;

impl Record {
    /// The first unit and the number of units that the record covers.
    #[must_use]
    pub fn units(&self) -> (u64, u16) {
        match *self {
            Self::Run { .. } => (0, 0),
            Self::Seen { unit, .. } => (unit, 1),
            Self::Issue { first, units, .. }
            | Self::Ack { first, units }
            | Self::Fail { first, units }
            | Self::State { first, units, .. } => (first, units),
        }
    }

    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> [u8; RECORD_BYTES] {
        let (kind, flags, value) = match *self {
            Self::Run { serial, .. } => (kind::RUN, 0, serial),
            Self::Issue { serial, .. } => (kind::ISSUE, 0, serial),
            Self::Ack { .. } => (kind::ACK, 0, 0),
            Self::Fail { .. } => (kind::FAIL, 0, 0),
            Self::Seen { seq, settled, .. } => (kind::SEEN, if settled { SETTLED } else { 0 }, u64::from(seq)),
            Self::State { bits, .. } => (kind::STATE, 0, bits),
        };
        let (first, units) = match *self {
            Self::Run { run, .. } => (u64::from(run), 0),
            _ => self.units(),
        };
        let mut bytes = [0; RECORD_BYTES];
        bytes[4] = kind;
        bytes[5] = flags;
        bytes[6..8].copy_from_slice(&units.to_le_bytes());
        bytes[8..16].copy_from_slice(&first.to_le_bytes());
        bytes[16..].copy_from_slice(&value.to_le_bytes());
        let crc = crc32c(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a record, or returns `None` if the bytes are invalid.
    #[must_use]
    pub fn decode(bytes: &[u8; RECORD_BYTES]) -> Option<Self> {
        let (crc, rest) = bytes.split_first_chunk::<4>()?;
        if crc32c(rest) != u32::from_le_bytes(*crc) {
            return None;
        }
        let units = u16::from_le_bytes([bytes[6], bytes[7]]);
        let first = u64::from_le_bytes(*bytes[8..].first_chunk()?);
        let value = u64::from_le_bytes(*bytes[16..].first_chunk()?);
        match bytes[4] {
            kind::RUN => Some(Self::Run { run: u32::try_from(first).ok()?, serial: value }),
            kind::ISSUE => Some(Self::Issue { first, units, serial: value }),
            kind::ACK => Some(Self::Ack { first, units }),
            kind::FAIL => Some(Self::Fail { first, units }),
            kind::SEEN => {
                Some(Self::Seen { unit: first, seq: u32::try_from(value).ok()?, settled: bytes[5] & SETTLED != 0 })
            }
            kind::STATE => Some(Self::State { first, units, bits: value }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_read_back_and_damage_is_seen() {
        let all = [
            Record::Run { run: 3, serial: 1 << 40 },
            Record::Issue { first: 1 << 33, units: 32, serial: 9 },
            Record::Ack { first: 5, units: 1 },
            Record::Fail { first: 6, units: 2 },
            Record::Seen { unit: 7, seq: 8, settled: true },
            Record::Seen { unit: 7, seq: 8, settled: false },
            Record::State { first: 0, units: u16::MAX, bits: 77 },
        ];
        for record in all {
            let bytes = record.encode();
            assert_eq!(Record::decode(&bytes), Some(record));
            for bit in 0..RECORD_BYTES * 8 {
                let mut damaged = bytes;
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(Record::decode(&damaged), None, "{record:?} bit {bit}");
            }
        }
        assert_eq!(Record::decode(&[0; RECORD_BYTES]), None, "a hole in a file is no record");
    }
}
