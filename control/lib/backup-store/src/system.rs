//! Addax's system backups: opaque documents that describe a cluster.
//!
//! A system backup is the single object `backupstore/addax-system-backups/NAME.gz`, so it is written and deleted
//! atomically and needs no lock. Its uncompressed content is one line of JSON, with the metadata and the checksum of
//! the document, followed by the document. An existing system backup is not overwritten, although two clusters that
//! create the same name at the same moment cannot detect each other.

use std::io::Read;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::block::{self, Checksum, Compression};
use crate::candidates::{Claim, Format};
use crate::format::{Labels, format_time, parse_time, to_json};
use crate::layout::{check_name, file_name, is_name};
use crate::transfer::compute;
use crate::{Error, Result, Store};

/// The limit in bytes on the uncompressed content of a system backup.
const CONTENT_LIMIT: u64 = 128 << 20;
/// The limit in bytes on the line with the metadata.
const HEADER_LIMIT: usize = 64 << 10;

/// The metadata of a system backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemBackupInfo {
    /// The name.
    pub name: String,
    /// The creation time, which is stored in whole seconds.
    pub created_at: Timestamp,
    /// The version of Addax that wrote the document.
    pub version: String,
    /// The labels.
    pub labels: Labels,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Header {
    name: String,
    created_at: String,
    version: String,
    labels: Labels,
    checksum: Checksum,
}

fn parse(file: &[u8]) -> Result<(SystemBackupInfo, Vec<u8>), String> {
    let mut content = Vec::new();
    let mut decoder = flate2::bufread::GzDecoder::new(file).take(CONTENT_LIMIT + 1);
    decoder.read_to_end(&mut content).map_err(|error| format!("it cannot be decompressed: {error}"))?;
    let end = content.iter().take(HEADER_LIMIT).position(|byte| *byte == b'\n').ok_or("it has no header")?;
    let header: Header = serde_json::from_slice(&content[..end]).map_err(|error| error.to_string())?;
    content.drain(..=end);
    if Checksum::of(&content) != header.checksum {
        return Err("the document does not match its checksum".to_owned());
    }
    let created_at = parse_time(&header.created_at).ok_or("CreatedAt is not an RFC 3339 time")?;
    Ok((SystemBackupInfo { name: header.name, created_at, version: header.version, labels: header.labels }, content))
}

fn claim((_, document): &(SystemBackupInfo, Vec<u8>), _: &str) -> Option<Claim> {
    Some(Claim { id: Checksum::of(document).to_string(), details: String::new() })
}

impl Store {
    fn document_key(&self, name: &str) -> String {
        format!("{}/{name}.gz", self.system_backups_dir())
    }

    pub(crate) fn system_backup_key(&self, name: &str) -> Result<String> {
        check_name("system backup", name)?;
        Ok(self.document_key(name))
    }

    /// Stores a system backup of up to 128 MiB. Repeating the call with the same document succeeds.
    ///
    /// # Errors
    /// [`Error::Conflict`] if the name holds another document, [`Error::Invalid`], or the target fails.
    pub async fn put_system_backup(&self, info: &SystemBackupInfo, document: &[u8]) -> Result<()> {
        let name = &info.name;
        check_name("system backup", name)?;
        Box::pin(self.prepare_key()).await?;
        match self.get_system_backup(name).await {
            Err(Error::NotFound(_)) => {}
            Ok((_, existing)) if existing == document => return Ok(()),
            Ok(_) | Err(Error::BadBackupCfg { .. }) => {
                return Err(Error::Conflict(format!("system backup {name} already exists; choose another name")));
            }
            Err(error) => return Err(error),
        }
        self.replace_system_backup(info, document).await
    }

    /// Like [`put_system_backup`](Self::put_system_backup), but replaces an existing document, which may be forged.
    ///
    /// # Errors
    /// [`Error::Invalid`], or the target fails.
    pub async fn replace_system_backup(&self, info: &SystemBackupInfo, document: &[u8]) -> Result<()> {
        let SystemBackupInfo { name, created_at, version, labels } = info.clone();
        let key = self.system_backup_key(&name)?;
        let header =
            Header { name, created_at: format_time(created_at), version, labels, checksum: Checksum::of(document) };
        let content = [&to_json(&header)?[..], b"\n", document].concat();
        let invalid = |problem| Error::Invalid(format!("cannot store system backup {}: {problem}", info.name));
        if content.len() as u64 > CONTENT_LIMIT {
            return Err(invalid(format!("it has {} bytes, and the limit is {CONTENT_LIMIT}", content.len())));
        }
        let file = compute(move || block::encode(Compression::Gzip, &content, Vec::new())).await?;
        self.confirm_key(&key).await?;
        self.put(&key, file.map_err(|error| invalid(error.to_string()))?.into()).await
    }

    /// Returns the metadata and the verified document of a system backup.
    ///
    /// # Errors
    /// [`Error::NotFound`] or [`Error::BadBackupCfg`], or the target fails.
    pub async fn get_system_backup(&self, name: &str) -> Result<(SystemBackupInfo, Vec<u8>)> {
        let key = self.system_backup_key(name)?;
        let format = Format { limit: block::file_limit(CONTENT_LIMIT), parse, claim };
        let (fetched, _) = self.fetch_named(format, |name| self.document_key(name), name, None).await?;
        let found = fetched.or_error(|reason| Error::BadBackupCfg { key, reason })?;
        let (info, document) = found.ok_or_else(|| Error::NotFound(format!("system backup {name}")))?;
        Ok((SystemBackupInfo { name: name.to_owned(), ..info }, document))
    }

    /// Returns the metadata of a system backup. The call downloads the whole object, so callers should cache the result.
    ///
    /// # Errors
    /// As for [`get_system_backup`](Self::get_system_backup).
    pub async fn system_backup_info(&self, name: &str) -> Result<SystemBackupInfo> {
        Ok(self.get_system_backup(name).await?.0)
    }

    /// Returns the sorted names of the system backups.
    pub async fn list_system_backups(&self) -> Result<Vec<String>> {
        let objects = self.list(&self.system_backups_dir()).await?.objects;
        let names = objects.iter().filter_map(|object| file_name(&object.key).strip_suffix(".gz"));
        let mut names: Vec<String> = names.filter(|name| is_name(name)).map(str::to_owned).collect();
        names.sort();
        Ok(names)
    }

    /// Deletes a system backup, but not the volume backups that it names. Deleting a missing one succeeds.
    pub async fn delete_system_backup(&self, name: &str) -> Result<()> {
        self.delete(&self.system_backup_key(name)?).await
    }
}
