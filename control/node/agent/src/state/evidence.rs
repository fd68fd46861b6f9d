//! Evidence of rollbacks that this agent has found and that the membership record may lack (rollback detection,
//! rule 24).
//!
//! *Invariants.* A row is independent of the volume's engine, and remains valid after a reboot.
//!
//! *Failures.* An unreadable file counts as empty (self-describing disks, rule 25).

use serde::{Deserialize, Serialize};

use super::table::{Row, Table};
use crate::rpc::MirrorConfig;

/// The evidence about the replicas of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredEvidence {
    /// The volume.
    pub volume: String,
    /// A membership record with the lineage and the confirmed checkpoints that reveal the rollbacks.
    pub record: MirrorConfig,
}

/// The evidence that this node holds, by volume.
pub type EvidenceStore = Table<StoredEvidence>;

impl Row for StoredEvidence {
    const FILE: &str = "rollbacks";

    fn key(&self) -> &str {
        &self.volume
    }
}
