//! Decides whether a membership record allows a replica's data to be deleted (safe deletion, rule 22).
//!
//! A caller that deletes a replica because the volume no longer uses it passes the record on which it based that
//! decision. The replica's superblock and admitted epoch are compared with that record. If the replica is at least as
//! recent as the record, it is kept, because the record may be stale. [`mirror_core::opener::recover::may_delete`]
//! makes the decision.
//!
//! *Failures.* If reading the superblock fails, the data is kept. If no superblock is available, only the admitted
//! epoch is compared. That is the case if no mirror has used the replica's metadata area.

use std::collections::BTreeSet;

use addax_api::VolumeConfig;
use addax_proto::engine_v1 as pb;
use mirror_core::format::Superblock;
use mirror_core::opener::recover::{ReplicaView, Report, may_delete};
use mirror_core::{Config, ConfigNumber, Epoch, Lineage, ReplicaId};

use super::requests::invalid;
use crate::error::AgentError;
use crate::membership_store::record_to_config;
use crate::state::{BLOCK_SIZE, ReplicaRecord};

/// A membership record, and the lineages that it is known to supersede.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permit {
    record: Config,
    over: BTreeSet<String>,
}

impl Permit {
    /// Parses the record that the caller sent.
    ///
    /// # Errors
    /// [`AgentError::Invalid`] if the record is invalid.
    pub fn parse(record: pb::MembershipRecord) -> Result<Self, AgentError> {
        let over = record.former_lineages.into_iter().collect();
        let parsed = record_to_config(&VolumeConfig {
            lineage: record.lineage.clone(),
            epoch: record.epoch,
            engine_incarnation: String::new(),
            config_number: record.config_number,
            in_sync: record.in_sync,
            rebuilding: record.rebuilding,
            min_in_sync: 1,
            // The size is not compared, but a valid record needs one.
            size: i64::from(BLOCK_SIZE),
            clean: false,
            snapshots: Default::default(),
            checkpoints: Default::default(),
        });
        let record = parsed.map_err(|error| invalid("record", &record.lineage, error))?;
        Ok(Self { record, over })
    }

    /// Checks that the replica's data may be deleted.
    ///
    /// # Errors
    /// [`AgentError::Forbidden`] with the reason why the data is kept.
    pub(super) fn check(&self, replica: &ReplicaRecord, superblock: Option<&Superblock>) -> Result<(), AgentError> {
        let name = replica.replica.as_str();
        let id = ReplicaId::new(name).map_err(|error| invalid("name", name, error))?;
        let report = match replica.is_fresh() {
            true => Report::Empty,
            false => Report::Knows(Box::new(self.replica_view(replica, superblock)?)),
        };
        may_delete(Some(&self.record), &id, &report)
            .map_err(|reason| AgentError::Forbidden(format!("the data of replica '{name}' stays: {reason}")))
    }

    fn replica_view(
        &self,
        replica: &ReplicaRecord,
        superblock: Option<&Superblock>,
    ) -> Result<ReplicaView, AgentError> {
        let promoted = Epoch(replica.activated_epoch);
        let damaged = |error: mirror_core::ConfigError| AgentError::Damaged(error.to_string());
        let mut view = match superblock {
            Some(superblock) => ReplicaView::of(superblock, promoted),
            None => {
                // A replica record that was derived from the lvols has no lineage, so use that of the membership
                // record.
                let lineage = replica.lineage.as_deref().unwrap_or(self.record.lineage.as_str());
                let record = Config {
                    lineage: Lineage::new(lineage).map_err(damaged)?,
                    config_number: ConfigNumber(0),
                    in_sync: BTreeSet::new(),
                    rebuilding: BTreeSet::new(),
                    clean: false,
                    ..self.record.clone()
                };
                ReplicaView { record, promoted, checkpoint: Default::default() }
            }
        };
        // Anything from a superseded lineage is older than the record.
        let known = &mut view.record;
        if self.over.contains(known.lineage.as_str()) {
            known.lineage = self.record.lineage.clone();
            known.config_number = ConfigNumber(0);
        }
        Ok(view)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn permit(over: &[&str]) -> Permit {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let record = pb::MembershipRecord {
            lineage: "l".to_owned(),
            epoch: 5,
            config_number: 7,
            in_sync: names(&["a"]),
            rebuilding: names(&["b"]),
            former_lineages: names(over),
        };
        Permit::parse(record).unwrap()
    }

    fn replica(name: &str, activated_epoch: u64, lineage: &str) -> ReplicaRecord {
        ReplicaRecord {
            lineage: crate::state::non_empty(lineage),
            activated_epoch,
            ..crate::state::tests::record(name)
        }
    }

    fn superblock(number: u64, lineage: &str) -> Superblock {
        super::super::tests::superblock("c", number, lineage)
    }

    #[test]
    fn rule_22_what_is_as_new_as_the_record_or_named_by_it_stays() {
        let refuse = |permit: &Permit, replica: &ReplicaRecord, superblock: Option<Superblock>| {
            permit.check(replica, superblock.as_ref()).unwrap_err().to_string()
        };
        let now = permit(&[]);
        let used = replica("c", 3, "l");
        assert!(refuse(&now, &replica("a", 3, "l"), None).contains("in_sync"));
        assert!(refuse(&now, &replica("b", 0, ""), None).contains("rebuilding"));
        assert!(refuse(&now, &used, Some(superblock(7, "l"))).contains("config_number 7"));
        assert!(refuse(&now, &replica("c", 6, "l"), None).contains("epoch 6"));
        assert!(refuse(&now, &used, Some(superblock(2, "other"))).contains("lineage"));
        now.check(&used, Some(&superblock(6, "l"))).unwrap();
        now.check(&used, None).unwrap();
        now.check(&replica("c", 0, ""), None).unwrap();
        // A replica of a superseded lineage may be deleted, whatever its numbers.
        permit(&["other"]).check(&used, Some(&superblock(9, "other"))).unwrap();
    }

    #[test]
    fn invalid_record_is_rejected() {
        let error = Permit::parse(pb::MembershipRecord { lineage: "l".to_owned(), ..pb::MembershipRecord::default() })
            .unwrap_err();
        assert!(matches!(error, AgentError::Invalid { field: "record", .. }), "{error}");
    }
}
