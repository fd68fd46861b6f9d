//! The disks of this node and their recorded identities.
//!
//! The `disks` file (two slots, see [`super::slots`]) in the runtime directory holds each disk's spec as a manager sent
//! it, and its identity: the UUID of its lvstore and the ID of its device.
//!
//! *Invariants.* A disk with a recorded identity is never formatted. The name and device of a new lvstore are durable
//! before formatting starts, so that the agent recognizes exactly that lvstore as its own after a crash. The table in
//! memory matches what was written.
//!
//! *Failures.* An unreadable file counts as empty, and managers declare the disks again (self-describing disks,
//! rule 25). A failed write leaves the table unchanged, so a repeated request writes the change again.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::ErrorLog;
use super::table::{Row, Table};

/// Location of a disk's storage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "kind")]
pub enum Place {
    /// A file. If it is missing and creation is allowed, it is created with the given size.
    File {
        /// Its path.
        path: PathBuf,
        /// Size of a new file in bytes. 0 means that the file must exist.
        size: u64,
    },
    /// A block device of this machine.
    Block {
        /// Its path.
        path: PathBuf,
    },
    /// An NVMe drive of this machine that the data plane drives from user space.
    Pci {
        /// Its PCI address.
        address: String,
    },
    /// A namespace reached by NVMe/TCP.
    Nvme {
        /// IP address.
        traddr: String,
        /// Port.
        trsvcid: u16,
        /// Subsystem.
        subnqn: String,
        /// Namespace ID.
        nsid: u32,
    },
}

/// Desired state of a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DesiredDisk {
    /// Its name on this node.
    pub name: String,
    /// Location of the disk's storage.
    pub place: Place,
    /// Whether an empty device may be formatted.
    pub create: bool,
    /// Fingerprint of the contents that may be erased.
    #[serde(default)]
    pub erase: String,
    /// UUID of the lvstore that the disk must hold.
    #[serde(default)]
    pub uuid: Option<Uuid>,
    /// Identity that the device must have. If empty, the recorded identity applies.
    #[serde(default)]
    pub device: String,
    /// Bytes reserved for other uses.
    #[serde(default)]
    pub reserved: u64,
    /// Percentage of the remaining capacity that replicas and snapshots may reserve; `None` for no limit.
    #[serde(default)]
    pub over_provisioning: Option<u32>,
    /// ID of a request to reset the error counts.
    #[serde(default)]
    pub clear_errors: String,
    /// IDs of the damaged lvols to delete. They are not stored, because an ID can be reused after its lvol is gone.
    #[serde(skip)]
    pub delete_damaged: Vec<String>,
}

/// Observed identity of a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskIdentity {
    /// UUID of the lvstore.
    pub lvstore: Uuid,
    /// Identity of the device. Empty if it has none.
    pub device: String,
}

/// A format in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingFormat {
    /// Name of the lvstore being created.
    pub lvstore: String,
    /// Identity of the device being formatted. Empty if it has none.
    pub device: String,
}

/// The durable record of a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskRecord {
    /// The desired state.
    pub desired: DesiredDisk,
    /// The identity, once the disk has been opened.
    #[serde(default)]
    pub identity: Option<DiskIdentity>,
    /// The format in progress, if any.
    #[serde(default)]
    pub forming: Option<PendingFormat>,
    /// The errors of the disk.
    #[serde(default)]
    pub errors: ErrorLog,
}

impl DiskRecord {
    /// Whether a data plane of this node may have written to the disk.
    pub fn was_opened(&self) -> bool {
        self.identity.is_some() || self.forming.is_some()
    }
}

/// The disks of this node, by name.
pub type DiskStore = Table<DiskRecord>;

impl Row for DiskRecord {
    const FILE: &str = "disks";

    fn key(&self) -> &str {
        &self.desired.name
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn disks_are_persisted_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let place = |n: u32| match n {
            0 => Place::File { path: "/d/file".into(), size: 1 << 30 },
            1 => Place::Block { path: "/dev/sdb".into() },
            _ => Place::Nvme { traddr: "127.0.0.1".to_owned(), trsvcid: 4420, subnqn: "nqn.x".to_owned(), nsid: 1 },
        };
        let record = |n: u32| DiskRecord {
            desired: DesiredDisk {
                name: format!("d{n}"),
                place: place(n),
                create: n == 0,
                erase: String::new(),
                uuid: None,
                device: String::new(),
                reserved: 0,
                over_provisioning: None,
                clear_errors: String::new(),
                delete_damaged: Vec::new(),
            },
            identity: (n == 1).then(|| DiskIdentity { lvstore: Uuid::new_v4(), device: "serial".to_owned() }),
            errors: ErrorLog::default(),
            forming: (n == 2).then(|| PendingFormat { lvstore: "addax-1".to_owned(), device: "serial".to_owned() }),
        };
        let records = [record(0), record(1), record(2)];
        let mut store = DiskStore::open(dir.path());
        records.iter().for_each(|record| store.put(record).unwrap());
        assert_eq!(DiskStore::open(dir.path()).all().collect::<Vec<_>>(), records.iter().collect::<Vec<_>>());
        store.remove("d1").unwrap();
        store.remove("d1").unwrap();
        assert_eq!(DiskStore::open(dir.path()).all().count(), 2);
    }
}
