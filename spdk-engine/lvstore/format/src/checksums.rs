//! The blob in which a redundant store keeps a checksum of each 4 KiB block of the device.
//!
//! The blob begins with a header and a ring of log pages, each with two adjacent copies. The table follows with one copy.
//! Every sector is valid by itself, so a torn write leaves each checksum either old or new. Its CRC also covers the blob's
//! UUID and the sector's number, so the blob needs no zeroing, and an earlier lap of the ring is never read as the current one.
//!
//! ```text
//! header sector   0 sequence, 8 tail, 16 clusters of the header and the log, 20 closed, 21 has lost records, 508 CRC
//! log sector      0 number of records, 4 up to 40 records (block in 64 bits, checksum), 508 CRC
//! table sector    0 the checksums of 127 blocks, 508 CRC
//! ```

use uuid::Uuid;

use crate::bytes::{put, u32_at, u64_at};
use crate::{PAGE_SIZE, crc};

/// Name of the blob.
pub const BLOB_NAME: &str = "addax.checksums";
/// Attribute of an lvol whose checksums are turned off.
pub const OFF_ATTRIBUTE: &str = "addax.checksums.off";
/// Bytes that one checksum covers.
pub const BLOCK: u64 = 4096;
/// The cluster size of a store with checksums, at which a subcluster is one block.
pub const CLUSTER: u64 = 32 * BLOCK;
/// Number of checksums in a page of the table.
pub const SUMS_PER_PAGE: usize = SECTORS * SUMS_PER_SECTOR;
/// Number of records in a page of the log.
pub const RECORDS_PER_PAGE: u64 = (SECTORS * RECORDS_PER_SECTOR) as u64;
/// Number of consecutive log pages without a valid sector that ends the log.
pub const GAP_PAGES: u64 = 256;
const SECTOR: usize = 512;
const SECTORS: usize = PAGE_SIZE / SECTOR;
const SUMS_PER_SECTOR: usize = 127;
const RECORDS_PER_SECTOR: usize = 40;
const RECORD_BYTES: usize = 12;
const CRC: usize = SECTOR - 4;

/// The CRC-32C of a block. A CRC of 0 is stored as 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sum(pub u32);

impl Sum {
    /// Matches any data.
    pub const UNKNOWN: Self = Self(0);

    /// Computes the checksum of a block.
    pub fn of(block: &[u8]) -> Self {
        Self::from_crc(crc::blobstore(block))
    }

    /// Converts a standard CRC-32C.
    pub fn from_crc(crc: u32) -> Self {
        Self(crc.max(1))
    }

    /// Whether data with the checksum `found` passes.
    pub fn admits(self, found: Self) -> bool {
        self == found || self == Self::UNKNOWN
    }
}

/// A change of one checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    /// The block's offset on the device, divided by [`BLOCK`].
    pub block: u64,
    /// The new checksum.
    pub sum: Sum,
}

/// The content of the header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// Counts the writes of the header. The copy with the higher number counts.
    pub sequence: u64,
    /// Number of the first log page whose records the table may lack, or [`Self::ABANDONED`].
    pub tail: u64,
    /// Number of clusters before the table.
    pub log_clusters: u32,
    /// Whether nothing has been written since the store was unloaded.
    pub is_closed: bool,
    /// Whether a crash may ever have lost records, so that intact data can mismatch.
    pub has_lost_records: bool,
}

impl Header {
    /// The tail of a blob that could not be kept up to date.
    pub const ABANDONED: u64 = u64::MAX;
}

/// The checksums in a page of the table.
pub type TablePage = [Sum; SUMS_PER_PAGE];

#[derive(Clone, Copy)]
enum Kind {
    Header = 0,
    Log = 1,
    Table = 2,
}

/// Encodes and decodes the pages of the blob with this UUID.
#[derive(Clone, Copy, Debug)]
pub struct Codec(pub Uuid);

impl Codec {
    fn crc(self, kind: Kind, number: u64, sector: &[u8]) -> u32 {
        let mut bytes = [0; CRC + 25];
        put(&mut bytes, 0, &sector[..CRC]);
        put(&mut bytes, CRC, self.0.as_bytes());
        put(&mut bytes, CRC + 16, &number.to_le_bytes());
        put(&mut bytes, CRC + 24, &[kind as u8]);
        crc::blobstore(&bytes)
    }

    /// Returns a page in which `fill` has encoded one sector for each item. The other sectors are zero.
    fn emit<T>(self, kind: Kind, page: u64, items: impl Iterator<Item = T>, fill: impl Fn(&mut [u8], T)) -> Vec<u8> {
        let mut out = vec![0; PAGE_SIZE];
        for ((sector, item), number) in out.chunks_exact_mut(SECTOR).zip(items).zip(page * SECTORS as u64..) {
            fill(sector, item);
            let crc = self.crc(kind, number, sector);
            put(sector, CRC, &crc.to_le_bytes());
        }
        out
    }

    /// Returns the valid versions of one sector in adjacent copies of a page.
    fn versions(self, kind: Kind, page: u64, index: usize, copies: &[u8]) -> impl Iterator<Item = &[u8]> {
        let number = page * SECTORS as u64 + index as u64;
        let sectors = copies.chunks_exact(SECTOR).skip(index).step_by(SECTORS);
        sectors.filter(move |sector| u32_at(sector, CRC) == self.crc(kind, number, sector))
    }

    /// Encodes one copy of the header.
    pub fn emit_header(self, header: Header) -> Vec<u8> {
        self.emit(Kind::Header, 0, [header].into_iter(), |sector, header| {
            put(sector, 0, &header.sequence.to_le_bytes());
            put(sector, 8, &header.tail.to_le_bytes());
            put(sector, 16, &header.log_clusters.to_le_bytes());
            put(sector, 20, &[header.is_closed.into(), header.has_lost_records.into()]);
        })
    }

    /// Decodes the header from its copies.
    pub fn parse_header(self, copies: &[u8]) -> Option<Header> {
        let decode = |sector: &[u8]| Header {
            sequence: u64_at(sector, 0),
            tail: u64_at(sector, 8),
            log_clusters: u32_at(sector, 16),
            is_closed: sector[20] != 0,
            has_lost_records: sector[21] != 0,
        };
        self.versions(Kind::Header, 0, 0, copies).map(decode).max_by_key(|header| header.sequence)
    }

    /// Encodes one copy of a log page with at most [`RECORDS_PER_PAGE`] records.
    pub fn emit_log(self, page: u64, records: &[Record]) -> Vec<u8> {
        self.emit(Kind::Log, page, records.chunks(RECORDS_PER_SECTOR), |sector, records| {
            put(sector, 0, &(records.len() as u32).to_le_bytes());
            for (record, at) in records.iter().zip((4..).step_by(RECORD_BYTES)) {
                put(sector, at, &record.block.to_le_bytes());
                put(sector, at + 8, &record.sum.0.to_le_bytes());
            }
        })
    }

    /// Decodes a log page from its copies. Returns the surviving records with their positions in the whole log.
    pub fn parse_log(self, page: u64, copies: &[u8]) -> impl Iterator<Item = (u64, Record)> {
        (0..SECTORS).flat_map(move |index| {
            let fullest = self.versions(Kind::Log, page, index, copies).max_by_key(|sector| u32_at(sector, 0));
            let sector = fullest.unwrap_or_default();
            let offsets = (4..).step_by(RECORD_BYTES).take(RECORDS_PER_SECTOR.min(u32_at(sector, 0) as usize));
            let records = offsets.map(|at| Record { block: u64_at(sector, at), sum: Sum(u32_at(sector, at + 8)) });
            (page * RECORDS_PER_PAGE + (index * RECORDS_PER_SECTOR) as u64..).zip(records)
        })
    }

    /// Encodes a page of the table.
    pub fn emit_table(self, page: u64, sums: &TablePage) -> Vec<u8> {
        self.emit(Kind::Table, page, sums.chunks(SUMS_PER_SECTOR), |sector, sums| {
            sector.as_chunks_mut().0.iter_mut().zip(sums).for_each(|(field, sum)| *field = sum.0.to_le_bytes());
        })
    }

    /// Decodes a page of the table. The checksums of an invalid sector are unknown.
    pub fn parse_table(self, page: u64, bytes: &[u8]) -> Box<TablePage> {
        let mut all = Box::new([Sum::UNKNOWN; SUMS_PER_PAGE]);
        for (index, sums) in all.chunks_mut(SUMS_PER_SECTOR).enumerate() {
            let sector = self.versions(Kind::Table, page, index, bytes).next().unwrap_or_default();
            sums.iter_mut().zip(sector.as_chunks().0).for_each(|(sum, field)| *sum = Sum(u32::from_le_bytes(*field)));
        }
        all
    }
}
