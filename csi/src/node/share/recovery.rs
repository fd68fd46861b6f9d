//! The recovery records of a share: the list of NFS clients that may reclaim their locks after a failover (ADR 58).
//!
//! A client can guess the file handle of any inode in the exported file system, so the records cannot be files in it.
//! NFS-Ganesha keeps them in a directory of the node, as one empty directory per client. This module copies them to an
//! extended attribute of the volume's root, and back when the share starts. The attribute is in the `trusted` namespace,
//! which neither NFS nor an unprivileged pod can access.
//!
//! *Invariants.* Nothing in the volume is accessed by path while the NFS server runs. A record from the volume is
//! validated before it becomes a path. If the records do not fit the attribute, those that were saved earlier stay.

use std::collections::BTreeSet;
use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use flate2::Compression;
use flate2::read::ZlibDecoder;
use flate2::write::ZlibEncoder;
use nix::errno::Errno;
use nix::libc;
use serde::{Deserialize, Serialize};

const ATTRIBUTE: &CStr = c"trusted.addax.nfs-clients";
/// The attribute that holds [`Served`].
const SERVED: &CStr = c"trusted.addax.nfs-served";
/// The largest extended attribute that Linux supports, in bytes. On ext4, the limit is about one block.
const ATTRIBUTE_MAX: usize = 64 << 10;
const RECORDS_MAX: usize = 2048;
/// NFS-Ganesha splits the name of a client with a long ID into nested directories.
const DEPTH_MAX: usize = 12;
const RECORD_BYTES_MAX: usize = DEPTH_MAX * 256;
/// NFS-Ganesha's directories for the clients of the previous and of the current process. A client that reclaims is added
/// to the second before it is removed from the first, so reading them in this order misses no client.
const PREVIOUS: &str = "v4old";
const CURRENT: &str = "v4recov";
/// Far more than the number of times that clients mount again during one grace period.
const PLACEHOLDERS: usize = 1024;

/// The records of a share that this node serves.
pub struct Records {
    root: File,
    /// The recovery directory of NFS-Ganesha.
    directory: PathBuf,
    /// The records in the attribute, oldest first.
    saved: Vec<PathBuf>,
    /// The records that the directory had at the latest save.
    seen: Option<BTreeSet<PathBuf>>,
    /// The encoded [`Served`], until the volume has it.
    pending: Option<Vec<u8>>,
}

impl Records {
    /// Copies the records of the volume that is mounted at `root` to `directory`. No NFS server may be running.
    pub fn load(root: &Path, directory: PathBuf, served: &Served) -> io::Result<Self> {
        let file = File::open(root)?;
        let saved = get_attribute(&file, ATTRIBUTE)?.map(|value| decode(&value)).unwrap_or_default();
        fs::create_dir_all(&directory)?;
        saved.iter().try_for_each(|record| fs::create_dir_all(directory.join(CURRENT).join(record)))?;
        let mut records = Self { root: file, directory, saved, seen: None, pending: Some(serde_json::to_vec(served)?) };
        records.save()?;
        if records.pending.is_some() {
            tracing::warn!(?root, "cannot record the export ID of the share yet; its file system may be full");
        }
        Ok(records)
    }

    /// Writes the records to the volume if they have changed.
    pub fn save(&mut self) -> io::Result<()> {
        // A full file system must not stop the server, because clients need it to free space.
        if self.pending.take_if(|value| set_attribute(&self.root, SERVED, value).is_ok()).is_some() {
            self.seen = None;
        }
        // The next start would take records without an export ID for those of version 0.1, and change the ID.
        if self.pending.is_some() && get_attribute(&self.root, ATTRIBUTE)?.is_none() {
            return Ok(());
        }
        let found = scan(&self.directory)?;
        if self.seen.as_ref() != Some(&found) {
            self.saved = store(&self.saved, &found, |value| set_attribute(&self.root, ATTRIBUTE, value))?;
            self.root.sync_all()?;
            if self.saved.len() < found.len() {
                let count = found.len() - self.saved.len();
                tracing::warn!(directory = ?self.directory, count, "some NFS clients will lose their locks in a failover");
            }
            self.seen = Some(found);
        }
        Ok(())
    }
}

/// The contents that a share has served, and the export ID in the file handles of their clients.
#[derive(Serialize, Deserialize)]
pub struct Served {
    uuid: String,
    generation: u64,
    pub export_id: u16,
}

impl Served {
    /// Chooses the export ID for these contents of the volume, and discards the records of other contents. [`Records`]
    /// stores the result.
    ///
    /// After a revert or a restore, clients that still have the share mounted get another ID, and so `ESTALE`. They would
    /// otherwise reclaim their locks, and write from an outdated cache.
    pub fn identify(root: &Path, uuid: &str, generation: u64) -> io::Result<Self> {
        let file = File::open(root)?;
        let served = get_attribute(&file, SERVED)?.and_then(|value| serde_json::from_slice::<Self>(&value).ok());
        // ID 0 belongs to the pseudo file system.
        let new_id = (generation % u64::from(u16::MAX)) as u16 + 1;
        let export_id = match served {
            // A Volume that was restored from a backup of the API objects can report an older generation.
            Some(served) if served.uuid == uuid && served.generation >= generation => return Ok(served),
            Some(_) => store(&[], &BTreeSet::new(), |value| set_attribute(&file, ATTRIBUTE, value)).map(|_| new_id)?,
            // The clients of version 0.1 continue across the upgrade.
            None if get_attribute(&file, ATTRIBUTE)?.is_some() => 1,
            None => new_id,
        };
        Ok(Self { uuid: uuid.to_owned(), generation, export_id })
    }
}

/// Arranges the records in a recovery directory for the start of an NFS server. No server may be running.
pub fn prepare_start(directory: &Path) -> io::Result<()> {
    let records = scan(directory)?;
    // The server deletes the previous records as it reads them, but keeps the current ones until its grace period ends.
    records.iter().try_for_each(|record| fs::create_dir_all(directory.join(CURRENT).join(record)))?;
    let previous = directory.join(PREVIOUS);
    if is_directory(&previous) {
        fs::remove_dir_all(&previous)?;
    }
    // The server ends its grace period when it has counted one RECLAIM_COMPLETE per record, but a client that mounts again
    // is counted again. Records that match no client keep the period from ending before another client has reclaimed.
    let placeholders = if records.len() > 1 { PLACEHOLDERS } else { 0 };
    (0..placeholders).try_for_each(|index| fs::create_dir_all(previous.join(format!("placeholder-{index}-(1:x)"))))
}

/// Writes as many of the records in `found` as fit, beginning with those in `saved`. Returns the written records.
fn store(
    saved: &[PathBuf],
    found: &BTreeSet<PathBuf>,
    mut write: impl FnMut(&[u8]) -> nix::Result<()>,
) -> io::Result<Vec<PathBuf>> {
    let mut records: Vec<PathBuf> = saved.iter().filter(|record| found.contains(*record)).cloned().collect();
    let kept = records.len();
    let earlier: BTreeSet<&PathBuf> = saved.iter().collect();
    let mut added: Vec<&PathBuf> = found.iter().filter(|record| !earlier.contains(record)).collect();
    added.sort_by_key(|record| record.as_os_str().len());
    records.extend(added.into_iter().take(RECORDS_MAX.saturating_sub(kept)).cloned());
    loop {
        match write(&encode(&records)?) {
            // A full file system must not stop the server, because clients need it to free space.
            Err(Errno::ENOSPC | Errno::E2BIG | Errno::ERANGE | Errno::EDQUOT) if records.is_empty() => {
                return Ok(records);
            }
            Err(Errno::ENOSPC | Errno::E2BIG | Errno::ERANGE | Errno::EDQUOT) => {
                let minimum = if records.len() > kept { kept } else { 0 };
                records.truncate((records.len() * 7 / 8).max(minimum));
            }
            result => return Ok(result.map(|()| records)?),
        }
    }
}

fn encode(records: &[PathBuf]) -> io::Result<Vec<u8>> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::best());
    for record in records {
        encoder.write_all(record.as_os_str().as_bytes())?;
        encoder.write_all(&[0])?;
    }
    encoder.finish()
}

/// Returns the valid records in an attribute. A pod that used the volume as a block device could have forged it.
fn decode(value: &[u8]) -> Vec<PathBuf> {
    let mut text = Vec::new();
    if ZlibDecoder::new(value).take((RECORDS_MAX * RECORD_BYTES_MAX) as u64).read_to_end(&mut text).is_err() {
        return Vec::new();
    }
    let is_valid = |record: &&Path| {
        (1..=DEPTH_MAX).contains(&record.components().count())
            && record.as_os_str().len() <= RECORD_BYTES_MAX
            && record.components().all(|part| matches!(part, Component::Normal(name) if name.len() <= 255))
    };
    let records = text.split(|byte| *byte == 0).map(|record| Path::new(OsStr::from_bytes(record)));
    records.filter(is_valid).take(RECORDS_MAX).map(Path::to_owned).collect()
}

fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir())
}

/// Returns the records in a recovery directory, which are its innermost directories. Links are ignored.
fn scan(directory: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut records = BTreeSet::new();
    for top in [PREVIOUS, CURRENT].map(|name| directory.join(name)) {
        if is_directory(directory) && is_directory(&top) {
            scan_below(&top, Path::new(""), &mut records)?;
        }
    }
    Ok(records)
}

fn scan_below(top: &Path, record: &Path, records: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    let entries = match fs::read_dir(top.join(record)) {
        // The server has just removed the client.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    let depth = record.components().count();
    let mut is_innermost = depth > 0;
    for entry in entries {
        let entry = entry?;
        if depth < DEPTH_MAX && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            is_innermost = false;
            scan_below(top, &record.join(entry.file_name()), records)?;
        }
    }
    records.extend(is_innermost.then(|| record.to_owned()));
    Ok(())
}

#[allow(unsafe_code)]
pub fn get_attribute(file: &File, name: &CStr) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0_u8; ATTRIBUTE_MAX];
    // SAFETY: the name is NUL-terminated, and the kernel writes at most `value.len()` bytes to `value`.
    let length = unsafe { libc::fgetxattr(file.as_raw_fd(), name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
    match Errno::result(length) {
        Ok(length) => {
            value.truncate(length.unsigned_abs());
            Ok(Some(value))
        }
        Err(Errno::ENODATA) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[allow(unsafe_code)]
pub fn set_attribute(file: &File, name: &CStr, value: &[u8]) -> nix::Result<()> {
    // SAFETY: the name is NUL-terminated, and the kernel reads `value.len()` bytes from `value`.
    let result = unsafe { libc::fsetxattr(file.as_raw_fd(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) };
    Errno::result(result).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn records_and_file_handles_do_not_survive_a_revert() {
        let volume = tempfile::tempdir().unwrap();
        let root = File::open(volume.path()).unwrap();
        // The steps are an upgrade, a failover, an outdated status, a revert, a failover and a clone.
        for (uuid, generation, expected) in
            [("a", 2, (1, 1)), ("a", 2, (1, 1)), ("a", 0, (1, 1)), ("a", 3, (4, 0)), ("a", 3, (4, 1)), ("b", 0, (1, 0))]
        {
            set_attribute(&root, ATTRIBUTE, &encode(&[PathBuf::from("client")]).unwrap()).unwrap();
            let served = Served::identify(volume.path(), uuid, generation).unwrap();
            let directory = tempfile::tempdir().unwrap();
            let records = Records::load(volume.path(), directory.path().to_owned(), &served).unwrap();
            assert_eq!((served.export_id, records.saved.len()), expected);
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn records_are_not_stored_before_the_export_id() {
        let volume = tempfile::tempdir().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let identify = || Served::identify(volume.path(), "a", 3).unwrap();
        // The kernel rejects this value, as a full file system would reject any.
        let oversized = Served { uuid: "a".repeat(ATTRIBUTE_MAX), ..identify() };
        let mut records = Records::load(volume.path(), directory.path().to_owned(), &oversized).unwrap();
        fs::create_dir_all(directory.path().join("v4recov/client")).unwrap();
        records.save().unwrap();
        assert_eq!((identify().export_id, records.saved.len()), (4, 0));
        records.pending = Some(serde_json::to_vec(&identify()).unwrap());
        records.save().unwrap();
        assert_eq!((identify().export_id, records.saved.len()), (4, 1));
    }

    #[test]
    fn a_start_keeps_absent_clients_and_a_full_grace_period_for_several() {
        let top = tempfile::tempdir().unwrap();
        let count = |name: &str| fs::read_dir(top.path().join(name)).map_or(0, Iterator::count);
        for (record, expected) in [("v4old/a", (1, 0)), ("v4old/a", (1, 0)), ("v4old/b", (2, PLACEHOLDERS))] {
            fs::create_dir_all(top.path().join(record)).unwrap();
            prepare_start(top.path()).unwrap();
            assert_eq!((count(CURRENT), count(PREVIOUS)), expected);
        }
    }

    #[test]
    fn a_forged_record_cannot_name_a_path_outside_the_directory() {
        let records =
            ["a/b", "../a", "/etc/a", "a/../../b", "", &"a/".repeat(100), &"a".repeat(256)].map(PathBuf::from);
        assert_eq!(decode(&encode(&records).unwrap()), [Path::new("a/b")]);
        assert!(decode(b"garbage").is_empty());
    }

    #[test]
    fn a_flood_of_clients_does_not_displace_earlier_ones() {
        let client = |index: u32| {
            let host = &blake3::hash(&index.to_be_bytes()).to_hex()[..12];
            PathBuf::from(format!("::ffff:10.0.{}.{}-(38:Linux NFSv4.1 worker-pool-{host})", index / 250, index % 250))
        };
        let one_block = |value: &[u8]| if value.len() < 4000 { Ok(()) } else { Err(Errno::ENOSPC) };
        let saved = store(&[], &(5000..5200).map(client).collect(), one_block).unwrap();
        assert_eq!(saved.len(), 200);
        let flooded = store(&saved, &(0..5200).map(client).collect(), one_block).unwrap();
        assert_eq!(flooded[..200], saved[..]);
        assert!(store(&saved, &[client(1)].into(), |_| Err(Errno::ENOSPC)).unwrap().is_empty());
        assert!(store(&saved, &[client(1)].into(), |_| Err(Errno::EIO)).is_err());
    }

    #[test]
    fn records_follow_the_volume_without_being_files_in_it() {
        let top = tempfile::tempdir().unwrap();
        let at = |name: &str| top.path().join(name);
        if set_attribute(&File::open(top.path()).unwrap(), ATTRIBUTE, b"").is_err() {
            return eprintln!("skipped: trusted attributes need CAP_SYS_ADMIN");
        }
        fs::create_dir(at("volume")).unwrap();
        let served = Served::identify(&at("volume"), "a", 0).unwrap();
        let mut first = Records::load(&at("volume"), at("first"), &served).unwrap();
        for name in ["first/v4recov/long/id", "first/v4recov/old"] {
            fs::create_dir_all(at(name)).unwrap();
        }
        first.save().unwrap();
        assert_eq!(first.saved, ["old", "long/id"].map(PathBuf::from), "shorter records are added first");
        assert_eq!(fs::read_dir(at("volume")).unwrap().count(), 0);

        fs::rename(at("first/v4recov/old"), at("first/v4recov/new")).unwrap();
        first.save().unwrap();
        Records::load(&at("volume"), at("second"), &served).unwrap();
        assert_eq!(scan(&at("second")).unwrap(), BTreeSet::from(["long/id", "new"].map(PathBuf::from)));
    }
}
