//! Persistent reservations in SPDK's `ptpl_file` format. The file is replaced atomically, and is durable before a
//! change takes effect. A file that is unreadable or belongs to another device is an error. Treating it as absent would
//! let fenced hosts write again.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nvme_wire::reservation::ReservationType;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::rules::{Registrant, Reservations};

#[derive(Serialize, Deserialize)]
struct Stored {
    ptpl: bool,
    #[serde(default)]
    rtype: u8,
    #[serde(default)]
    crkey: u64,
    bdev_uuid: String,
    #[serde(default)]
    holder_uuid: String,
    #[serde(default)]
    registrants: Vec<Registrant>,
}

pub fn load(path: &Path, device: Uuid) -> io::Result<Reservations> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    // SPDK truncates the file when there is nothing to persist.
    let stored = (!bytes.is_empty()).then(|| serde_json::from_slice::<Stored>(&bytes)).transpose()?;
    let Some(stored) = stored.filter(|stored| stored.ptpl) else { return Ok(Reservations::default()) };
    if stored.bdev_uuid.parse() != Ok(device) {
        return Err(io::Error::other(format!("bdev_uuid {}: the device is {device}", stored.bdev_uuid)));
    }
    let restored = Reservations::restore(stored.registrants, stored.rtype, stored.holder_uuid.parse().ok());
    Ok(Reservations { persists: true, ..restored.map_err(io::Error::other)? })
}

pub fn store(path: &Path, device: Uuid, state: &Reservations) -> io::Result<()> {
    let (kind, holder) = state.held.unzip();
    let stored = Stored {
        ptpl: state.persists,
        rtype: kind.map_or(0, ReservationType::raw),
        crkey: holder.and_then(|holder| state.key_of(holder)).unwrap_or(0),
        bdev_uuid: device.to_string(),
        holder_uuid: holder.map(|holder| holder.to_string()).unwrap_or_default(),
        registrants: state.registrants.clone(),
    };
    let beside = path.with_added_extension("new");
    // Remove any temporary file of an interrupted attempt, because reusing it would keep its mode and owner. If it
    // cannot be removed, the open fails.
    let _ = fs::remove_file(&beside);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&beside)?;
    file.write_all(&serde_json::to_vec(&stored)?)?;
    file.sync_all()?;
    fs::rename(beside, path)?;
    File::open(path.with_file_name("."))?.sync_all()
}
