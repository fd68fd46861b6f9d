//! Admission of replicas and snapshots on one disk (out of space, rule 27; ADR 35).
//!
//! Each replica reserves its size and its metadata area. Every other lvol of a replica (a snapshot, a partial copy of
//! one, a metadata snapshot, a previous head) is charged the clusters that it has allocated. An operation that raises
//! the sum of these reservations and charges is admitted only if the sum stays within the disk's limit. A replica of a
//! standby volume reserves twice its size, and its other lvols are not charged. The fallback snapshot of a rebuild
//! target is charged only what the head can have overwritten, because its owner deletes it when space runs low.
//! A replica in the trash reserves only its metadata area and what its head has allocated.
//!
//! *Invariant.* Concurrent operations never exceed the limit together. [`Ledger::admit`] first lists the lvols. Then,
//! under the lock, it adds the bytes of every [`Grant`] that was outstanding when the listing started or has been
//! issued since. Space allocated under a grant is therefore counted at least once: in the listing, as a grant, or both.
//!
//! *Failures.* A rejected operation reserves nothing. [`AgentError::NoSpace`] reports the required and the unreserved
//! space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use addax_api::node::reservation_limit;
use addax_api::replica::{reserved_bytes, scheduled_size, whole_clusters};
pub use addax_owner::replica::Claim;
use addax_proto::engine_v1 as pb;

use super::{MIB, ReadyDisk, Usage};
use crate::error::AgentError;
use crate::rpc::Lvol;
use crate::state::{Described, ReplicaRecord, lvol_prefixes, meta_lvol_name, snapshot_lvol_name};

/// Maximum number of admission attempts while other grants are outstanding. Their space may be counted twice (as a
/// grant and in the lvol listing), so a rejected claim may fit on a retry.
const ATTEMPTS: u32 = 4;
/// Pause between these attempts. The pause is short because host I/O may be waiting for a snapshot.
const PAUSE: Duration = Duration::from_millis(20);

/// The reservations of one disk; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Ledger(Arc<Mutex<State>>);

/// All sizes are in bytes.
#[derive(Debug, Default)]
struct State {
    /// Name of the disk in error messages, as `node/disk`.
    place: String,
    /// `None` if the disk has no limit.
    limit: Option<i64>,
    /// Capacity of the disk, or 0 until it has been measured.
    size: i64,
    /// Names of the unmanaged lvols. They are not charged, because their space was already subtracted from the limit.
    unmanaged: BTreeSet<String>,
    /// The reservations, by the name of the replica.
    replicas: BTreeMap<String, Reservation>,
    /// Running totals of the bytes granted and the bytes released. Both counters wrap around.
    granted: i64,
    released: i64,
}

/// The space that one replica reserves.
#[derive(Debug)]
struct Reservation {
    /// Name of the head lvol.
    head: String,
    /// Name of the lvol of the fallback snapshot.
    fallback: Option<String>,
    /// Size of the replica in bytes.
    size: i64,
    standby: bool,
    trashed: bool,
}

/// Space that an operation may allocate until the grant is dropped.
#[derive(Debug)]
#[must_use]
pub struct Grant {
    ledger: Ledger,
    bytes: i64,
}

impl Grant {
    /// The bytes that were granted.
    pub fn bytes(&self) -> u64 {
        self.bytes.unsigned_abs()
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        let mut state = self.ledger.lock();
        state.released = state.released.wrapping_add(self.bytes);
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

impl Ledger {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Derives the limit from the disk's reported state, using the scheduler's formula.
    pub(super) fn configure(&self, node: &str, disk: &pb::Disk, usage: &Usage) {
        let limit = disk.spec.as_ref().and_then(|desired| {
            let percent = desired.over_provisioning_percent?;
            let excluded = signed(desired.reserved_bytes.saturating_add(disk.unmanaged_bytes));
            Some(reservation_limit(signed(disk.size_bytes), excluded, percent.into()))
        });
        let mut state = self.lock();
        state.place = format!("{node}/{}", disk.name);
        state.limit = limit;
        state.size = signed(disk.size_bytes);
        state.unmanaged = usage.unmanaged.iter().map(|lvol| lvol.name.clone()).collect();
    }

    /// Records the reservation of an existing replica, even if it exceeds the limit.
    pub fn record(&self, record: &ReplicaRecord) {
        let head = record.data_name().to_owned();
        let fallback = record.fallback_snapshot().map(|snapshot| snapshot_lvol_name(&record.replica, &snapshot));
        let trashed = record.volume_description().trashed;
        let standby = !trashed && record.is_standby();
        let reservation = Reservation { head, fallback, size: signed(record.size), standby, trashed };
        self.lock().replicas.insert(record.replica.clone(), reservation);
    }

    /// Ends the reservation of a replica.
    pub(super) fn forget(&self, replica: &str) {
        self.lock().replicas.remove(replica);
    }

    /// Admits an operation on the open disk.
    ///
    /// # Errors
    /// [`AgentError::NoSpace`] if it would exceed the limit; others if the lvols cannot be listed.
    pub async fn admit(&self, disk: &ReadyDisk, claim: Claim<'_>) -> Result<Grant, AgentError> {
        let mut attempt = 1;
        loop {
            let (released, is_limited) = {
                let state = self.lock();
                (state.released, state.limit.is_some())
            };
            let lvols = if is_limited { disk.plane.client.lvols_of(&disk.store).await? } else { Vec::new() };
            let (decision, is_contended) = {
                let mut state = self.lock();
                let concurrent = state.granted.wrapping_sub(released);
                (state.admit(&lvols, signed(disk.cluster_bytes).max(1), concurrent, claim), concurrent > 0)
            };
            if decision.is_ok() || !is_contended || attempt == ATTEMPTS {
                return decision.map(|bytes| Grant { ledger: self.clone(), bytes });
            }
            attempt += 1;
            tokio::time::sleep(PAUSE).await;
        }
    }
}

impl State {
    /// Admits or rejects a claim, given a listing of the lvols and the bytes of concurrent grants. Returns the bytes
    /// that are granted.
    fn admit(&mut self, lvols: &[Lvol], cluster: i64, concurrent: i64, claim: Claim<'_>) -> Result<i64, AgentError> {
        if self.limit.is_some() && self.size == 0 {
            return Err(AgentError::Unavailable(format!("the space of disk {} has not been measured yet", self.place)));
        }
        let allocated = |lvol: &Lvol| signed(lvol.num_allocated_clusters).saturating_mul(cluster);
        let covered: BTreeSet<String> =
            self.replicas.iter().flat_map(|(name, has)| [has.head.clone(), meta_lvol_name(name)]).collect();
        let standby: Vec<String> =
            self.replicas.iter().filter(|(_, has)| has.standby).flat_map(|(name, _)| lvol_prefixes(name)).collect();
        let charged = lvols.iter().filter(|lvol| !covered.contains(&lvol.name) && !self.unmanaged.contains(&lvol.name));
        let charged = charged.filter(|lvol| !standby.iter().any(|prefix| lvol.name.starts_with(prefix)));
        let head_bytes = |has: &Reservation| lvols.iter().find(|lvol| lvol.name == has.head).map_or(0, allocated);
        let limits: BTreeMap<&String, i64> =
            self.replicas.values().filter_map(|has| Some((has.fallback.as_ref()?, head_bytes(has)))).collect();
        let charge = |lvol: &Lvol| allocated(lvol).min(limits.get(&lvol.name).copied().unwrap_or(i64::MAX));
        let snapshots = charged.map(charge).fold(concurrent, i64::saturating_add);
        let reserved = |size, standby| reserved_bytes(scheduled_size(size, standby), cluster);
        let waived = |has: &Reservation| if has.trashed { has.size - head_bytes(has) } else { 0 };
        let replicas = self
            .replicas
            .values()
            .map(|has| reserved(has.size, has.standby) - waived(has))
            .fold(0, i64::saturating_add);
        let limit = self.limit.unwrap_or(i64::MAX);
        let free = limit.saturating_sub(replicas).saturating_sub(snapshots).max(0);
        let is_standby_claim = matches!(claim, Claim::Standby(..));
        let (what, need) = match claim {
            Claim::Size(replica, size) | Claim::Standby(replica, size) => {
                let has = self.replicas.get(replica);
                let standby = is_standby_claim || has.is_some_and(|has| has.standby);
                ("the replica", reserved(signed(size), standby) - has.map_or(0, |has| reserved(has.size, has.standby)))
            }
            Claim::Snapshot(replica) => {
                let head = self.replicas.get(replica).filter(|has| !has.standby).map(|has| &has.head);
                ("the snapshot", lvols.iter().find(|lvol| Some(&lvol.name) == head).map_or(0, allocated))
            }
            Claim::Copy(most) => {
                let unit = whole_clusters(signed(MIB), cluster);
                ("copying the snapshot", whole_clusters(signed(most), unit).min(free / unit * unit).max(unit))
            }
        };
        if need > free {
            let need = need.unsigned_abs().div_ceil(MIB);
            let [free, limit, replicas, snapshots] = [free, limit, replicas, snapshots].map(|bytes| bytes >> 20);
            return Err(AgentError::NoSpace(format!(
                "{what} needs {need} MiB on disk {}, but only {free} MiB are unreserved: of the limit of {limit} MiB, replicas \
                 reserve {replicas} MiB and snapshots occupy {snapshots} MiB",
                self.place
            )));
        }
        if let Claim::Size(replica, size) | Claim::Standby(replica, size) = claim {
            let created =
                || Reservation { head: replica.to_owned(), fallback: None, size: 0, standby: false, trashed: false };
            let has = self.replicas.entry(replica.to_owned()).or_insert_with(created);
            has.size = signed(size).max(has.size);
            has.standby |= is_standby_claim;
            return Ok(0);
        }
        self.granted = self.granted.wrapping_add(need);
        Ok(need)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_in_the_trash_reserves_no_space_for_writes() {
        let mut state = State { limit: Some(4 << 30), size: 4 << 30, ..State::default() };
        assert!(state.admit(&[], 1 << 20, 0, Claim::Size("old", 3 << 30)).is_ok());
        assert!(state.admit(&[], 1 << 20, 0, Claim::Size("new", 3 << 30)).is_err());
        state.replicas.values_mut().for_each(|has| has.trashed = true);
        assert!(state.admit(&[], 1 << 20, 0, Claim::Size("new", 3 << 30)).is_ok());
    }
}
