//! The write log: an append-only file from which the model is reconstructed after this process exits or crashes.
//!
//! *Format.* A 512-byte header (magic, version, unit size, log ID, unit count, volume name, CRC-32C), followed by
//! [`Record`]s. A write is recorded in the file before it is sent; its acknowledgement follows with the next flush.
//! `kill -9` can therefore lose only acknowledgements, and those writes then count as having an unknown outcome.
//!
//! *Durability.* Appends survive a crash of the process. They survive a crash of the machine only if `sync` is set.
//!
//! *Compaction.* When the file exceeds both [`COMPACT_BYTES`] and twice its size after the last compaction, a new file
//! is written from the model (24 bytes per range of units in the same state) and renamed over it. I/O waits meanwhile.
//!
//! *Failures.* An incomplete tail is dropped and reported. An invalid header, or a corrupt record that is followed by a
//! valid one, is an error. The file is locked against concurrent use.

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nvme_wire::crc32c;

use super::judge::{Identity, Rules};
use super::model::{Model, ModelError};
use super::record::{RECORD_BYTES, Record};
use super::stamp::{UNIT_BYTES, volume_hash};

/// Size from which a log is compacted.
pub const COMPACT_BYTES: u64 = 64 << 20;
/// Maximum length of a volume name, the same as for an NQN.
pub const NAME_BYTES_MAX: usize = 223;

const HEADER_BYTES: usize = 512;
const MAGIC: &[u8; 8] = b"ADXVLOG1";
const VERSION: u32 = 1;

/// Why a log cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("log {path}: {what}: {error}")]
    Io { path: PathBuf, what: &'static str, error: io::Error },
    #[error("log {path} is in use by another process")]
    InUse { path: PathBuf },
    #[error("log {path} is not a write log of version {VERSION}: {what}")]
    NotALog { path: PathBuf, what: &'static str },
    #[error("log {path} is damaged at byte {at}: a record with a wrong checksum is followed by valid records")]
    Damaged { path: PathBuf, at: u64 },
    #[error("log {path} is inconsistent at byte {at}: {error}")]
    Inconsistent { path: PathBuf, at: u64, error: ModelError },
    #[error("volume name {name:?} must be 1 to {NAME_BYTES_MAX} bytes long")]
    Name { name: String },
}

/// The log header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// Identifier of the log, in every block.
    pub log: u64,
    /// Units of the volume.
    pub units: u64,
    /// Name of the volume, in every block as a hash.
    pub volume: String,
}

impl Header {
    /// Which blocks belong to the log.
    #[must_use]
    pub fn identity(&self) -> Identity {
        Identity { log: self.log, volume: volume_hash(&self.volume) }
    }

    fn encode(&self) -> [u8; HEADER_BYTES] {
        let name = self.volume.as_bytes();
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
        bytes[12..16].copy_from_slice(&(UNIT_BYTES as u32).to_le_bytes());
        bytes[16..24].copy_from_slice(&self.log.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.units.to_le_bytes());
        bytes[32..34].copy_from_slice(&(name.len() as u16).to_le_bytes());
        bytes[34..34 + name.len()].copy_from_slice(name);
        let crc = crc32c(&bytes[..HEADER_BYTES - 4]);
        bytes[HEADER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, &'static str> {
        let (body, crc) = bytes.split_at(HEADER_BYTES - 4);
        if !body.starts_with(MAGIC) {
            return Err("the magic number is wrong");
        }
        if crc != crc32c(body).to_le_bytes() {
            return Err("the checksum of its header is wrong");
        }
        let u64_at = |at: usize| body[at..].first_chunk().map_or(0, |b| u64::from_le_bytes(*b));
        if body[8..12] != VERSION.to_le_bytes() || body[12..16] != (UNIT_BYTES as u32).to_le_bytes() {
            return Err("its version or unit size differs");
        }
        let len = usize::from(u16::from_le_bytes([body[32], body[33]]));
        let name = body.get(34..34 + len).and_then(|n| std::str::from_utf8(n).ok());
        let volume = name.filter(|_| len <= NAME_BYTES_MAX).ok_or("its volume name is not valid")?;
        Ok(Self { log: u64_at(16), units: u64_at(24), volume: volume.to_owned() })
    }
}

/// An open log; see the module.
#[derive(Debug)]
pub struct WriteLog {
    path: PathBuf,
    file: File,
    header: Header,
    pending: Vec<u8>,
    bytes: u64,
    bytes_compacted: u64,
    sync: bool,
}

/// A log that was read.
#[derive(Debug)]
pub struct Opened {
    pub log: WriteLog,
    pub model: Model,
    /// Bytes dropped from the end because an append was interrupted.
    pub dropped_bytes: u64,
}

impl WriteLog {
    /// Creates the log of a volume with unknown content. An existing file is replaced.
    pub fn create(path: &Path, header: Header, rules: Rules, sync: bool) -> Result<Opened, LogError> {
        if header.volume.is_empty() || header.volume.len() > NAME_BYTES_MAX {
            return Err(LogError::Name { name: header.volume });
        }
        let model = Model::new(header.identity(), header.units, rules);
        let (file, bytes) = write_snapshot(path, &header, &model)?;
        let log = Self { path: path.into(), file, header, pending: Vec::new(), bytes, bytes_compacted: bytes, sync };
        Ok(Opened { log, model, dropped_bytes: 0 })
    }

    /// Opens a log and reconstructs its model.
    pub fn open(path: &Path, rules: Rules, sync: bool) -> Result<Opened, LogError> {
        let fail = |what| move |error| LogError::Io { path: path.into(), what, error };
        let mut file = OpenOptions::new().read(true).append(true).open(path).map_err(fail("open"))?;
        lock(path, &file)?;
        let meta = file.metadata().map_err(fail("read"))?;
        if std::fs::metadata(path).map_err(fail("read"))?.ino() != meta.ino() {
            // Another process compacted the log between the open and the lock.
            return Err(LogError::InUse { path: path.into() });
        }
        let len = meta.len();
        let mut header = [0; HEADER_BYTES];
        let not_a_log = |what| LogError::NotALog { path: path.into(), what };
        file.read_exact(&mut header).map_err(|_| not_a_log("it is too short"))?;
        let header = Header::decode(&header).map_err(not_a_log)?;
        let mut model = Model::new(header.identity(), header.units, rules);
        let good = replay(path, &mut BufReader::with_capacity(1 << 20, &file), &mut model)?;
        if good < len {
            file.set_len(good).map_err(fail("truncate an incomplete tail"))?;
        }
        file.seek(SeekFrom::End(0)).map_err(fail("seek"))?;
        let log = Self { path: path.into(), file, header, pending: Vec::new(), bytes: good, bytes_compacted: 0, sync };
        Ok(Opened { log, model, dropped_bytes: len - good })
    }

    /// The log header.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Bytes in the file.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Buffers a record until the next [`Self::flush`].
    pub fn push(&mut self, record: &Record) {
        self.pending.extend_from_slice(&record.encode());
    }

    /// Writes the buffered records. `model` must reflect all records, because it is used for compaction.
    pub fn flush(&mut self, model: &Model) -> Result<(), LogError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let fail = |error| LogError::Io { path: self.path.clone(), what: "append", error };
        self.file.write_all(&self.pending).map_err(fail)?;
        if self.sync {
            self.file.sync_data().map_err(fail)?;
        }
        self.bytes += self.pending.len() as u64;
        self.pending.clear();
        if self.bytes > COMPACT_BYTES.max(self.bytes_compacted * 2) {
            self.compact(model)?;
        }
        Ok(())
    }

    /// Rewrites the file from the model.
    pub fn compact(&mut self, model: &Model) -> Result<(), LogError> {
        self.pending.clear();
        self.header.units = model.len();
        let (file, bytes) = write_snapshot(&self.path, &self.header, model)?;
        self.file = file;
        self.bytes = bytes;
        self.bytes_compacted = bytes;
        Ok(())
    }
}

fn lock(path: &Path, file: &File) -> Result<(), LogError> {
    match file.try_lock() {
        Ok(()) => Ok(()),
        Err(std::fs::TryLockError::WouldBlock) => Err(LogError::InUse { path: path.into() }),
        Err(std::fs::TryLockError::Error(error)) => Err(LogError::Io { path: path.into(), what: "lock", error }),
    }
}

/// Writes a complete log to a temporary file and renames it to `path`.
fn write_snapshot(path: &Path, header: &Header, model: &Model) -> Result<(File, u64), LogError> {
    let fail = |what| move |error| LogError::Io { path: path.into(), what, error };
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".new");
    let beside = path.with_file_name(name);
    let file = OpenOptions::new().create(true).append(true).open(&beside).map_err(fail("create"))?;
    lock(path, &file)?;
    file.set_len(0).map_err(fail("create"))?;
    let mut writer = BufWriter::with_capacity(1 << 20, &file);
    let mut written = writer.write_all(&header.encode());
    model.snapshot(|record| {
        if written.is_ok() {
            written = writer.write_all(&record.encode());
        }
    });
    written.and_then(|()| writer.flush()).map_err(fail("write"))?;
    drop(writer);
    file.sync_all().map_err(fail("sync"))?;
    std::fs::rename(&beside, path).map_err(fail("rename"))?;
    let directory = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(fail("sync the directory"))?;
    let bytes = file.metadata().map_err(fail("read"))?.len();
    Ok((file, bytes))
}

/// Applies all records and returns the offset of the end of the last valid one.
fn replay(path: &Path, reader: &mut impl Read, model: &mut Model) -> Result<u64, LogError> {
    let fail = |error| LogError::Io { path: path.into(), what: "read", error };
    let mut at = HEADER_BYTES as u64;
    let mut bad = None;
    let mut bytes = [0; RECORD_BYTES];
    while read_record(reader, &mut bytes).map_err(fail)? {
        match (Record::decode(&bytes), bad) {
            (Some(_), Some(at)) => return Err(LogError::Damaged { path: path.into(), at }),
            (Some(record), None) => {
                let inconsistent = |error| LogError::Inconsistent { path: path.into(), at, error };
                model.apply(&record).map_err(inconsistent)?;
            }
            (None, _) => bad = bad.or(Some(at)),
        }
        at += RECORD_BYTES as u64;
    }
    Ok(bad.unwrap_or(at))
}

/// Reads one record and returns whether it was complete.
fn read_record(reader: &mut impl Read, bytes: &mut [u8; RECORD_BYTES]) -> io::Result<bool> {
    match reader.read_exact(bytes) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}
