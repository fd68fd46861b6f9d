//! Shares the [account](addax_space) of one disk between its owner task and its replicas, and lists the lvols for it.
//!
//! *Failures.* A refused request fails with [`AgentError::NoSpace`], which states the numbers of the account.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use addax_proto::engine_v1 as pb;
use addax_space::{GrantId, Lvol, Request};
use engine_rpc::lvol::{GetSpace, Space};
use engine_rpc::{Capability, method};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{ReadyDisk, Usage};
use crate::error::AgentError;
use crate::rpc::RpcError;
use crate::state::{Described, ReplicaRecord};

/// The reservations of one disk; cheap to clone.
#[derive(Clone, Debug)]
pub struct Ledger {
    state: Arc<Mutex<State>>,
    /// Schedules a measurement of the disk, which publishes the account.
    look: Arc<Notify>,
    /// The origin of the ledger's clock.
    started: Instant,
}

#[derive(Debug, Default)]
struct State {
    ledger: addax_space::Ledger,
    /// Whether the disk has a limit that is not known yet.
    is_unmeasured: bool,
}

/// The lvols of a disk, and the time at which their listing began.
#[derive(Debug)]
pub(super) struct Listing {
    lvols: Vec<Lvol>,
    at: Duration,
    can_drop: bool,
}

/// Space that an operation may allocate until the grant is dropped.
#[derive(Debug)]
#[must_use]
pub struct Grant {
    ledger: Ledger,
    id: GrantId,
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.ledger.lock().ledger.release(self.id, self.ledger.started.elapsed());
        self.ledger.look.notify_one();
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

impl Ledger {
    pub(super) fn new(look: Arc<Notify>) -> Self {
        Self { state: Arc::default(), look, started: Instant::now() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Derives the limit from the disk's reported state.
    pub(super) fn configure(&self, node: &str, disk: &pb::Disk, usage: &Usage) {
        let limit = disk.spec.as_ref().and_then(|desired| {
            let [capacity, reserved, unmanaged] =
                [disk.size_bytes, desired.reserved_bytes, disk.unmanaged_bytes].map(signed);
            Some(addax_space::limit(capacity, reserved, unmanaged, desired.over_provisioning_percent?.into()))
        });
        let State { ledger, is_unmeasured } = &mut *self.lock();
        *is_unmeasured = limit.is_some() && disk.size_bytes == 0;
        ledger.disk = format!("{node}/{}", disk.name);
        ledger.limit = limit;
        ledger.unmanaged = usage.unmanaged.iter().map(|lvol| lvol.name.clone()).collect();
    }

    /// Records the reservation of an existing replica, even if it exceeds the limit.
    pub fn record(&self, record: &ReplicaRecord) {
        let trashed = record.volume_description().trashed;
        let reservation = record.reservation(!trashed && record.is_standby(), trashed);
        if self.lock().ledger.record(&record.replica, reservation) {
            self.look.notify_one();
        }
    }

    /// Ends the reservation of a replica.
    pub(super) fn forget(&self, replica: &str) {
        self.lock().ledger.forget(replica);
        self.look.notify_one();
    }

    /// Lists the space of the disk's lvols. `exclusive` also requests what their deletions would free.
    pub(super) async fn list(&self, disk: &ReadyDisk, exclusive: bool) -> Result<Listing, RpcError> {
        self.lock().ledger.cluster = signed(disk.cluster_bytes);
        let at = self.started.elapsed();
        let client = &disk.plane.client;
        let can_drop = disk.plane.can(Capability::DroppableLvols);
        let spaces = if can_drop {
            client.request(method::addax_lvol_get_space, &GetSpace { uuid: disk.store, exclusive }).await?
        } else {
            let stored = |lvol: crate::rpc::Lvol| {
                let allocated = lvol.num_allocated_clusters.saturating_mul(disk.cluster_bytes);
                Space { name: lvol.name, allocated, held: allocated, ..Space::default() }
            };
            client.lvols_of(&disk.store).await?.into_iter().map(stored).collect()
        };
        let lvol = |space: Space| Lvol {
            name: space.name,
            parent: space.parent,
            allocated: signed(space.allocated),
            held: signed(space.held),
            exclusive: signed(space.exclusive),
            metadata: signed(space.metadata),
            is_droppable: space.is_droppable,
        };
        Ok(Listing { lvols: spaces.into_iter().map(lvol).collect(), at, can_drop })
    }

    /// Returns the effect of deleting each lvol, by name.
    pub(super) fn freed(&self, listing: &Listing) -> std::collections::BTreeMap<String, addax_space::Freed> {
        self.lock().ledger.freed(&listing.lvols)
    }

    /// Returns the account, or `None` if the disk has no limit.
    pub(super) fn account(&self, listing: &Listing) -> Option<pb::Account> {
        let state = self.lock();
        let account = state.ledger.account(&listing.lvols, listing.at, self.started.elapsed());
        let describe = |share| {
            let addax_space::ReplicaAccount {
                reserved,
                size,
                snapshots,
                to_copy,
                stored,
                droppable,
                next_snapshot,
                demand,
                is_snapshot_refused,
                trashed,
            } = share;
            pb::ReplicaAccount {
                reserved,
                size,
                snapshots,
                to_copy,
                stored,
                droppable,
                next_snapshot,
                demand,
                is_snapshot_refused,
                trashed,
            }
        };
        Some(pb::Account {
            limit: state.ledger.limit?,
            promised: account.promised,
            droppable: account.droppable,
            replicas: account.replicas.into_iter().map(|(name, share)| (name, describe(share))).collect(),
            can_drop: listing.can_drop,
        })
    }

    /// Grants a request on the open disk.
    ///
    /// # Errors
    /// [`AgentError::NoSpace`] if it would exceed the limit; others if the lvols cannot be listed.
    pub async fn admit(&self, disk: &ReadyDisk, request: Request<'_>) -> Result<Grant, AgentError> {
        let listing = self.list(disk, false).await?;
        let State { ledger, is_unmeasured } = &mut *self.lock();
        if *is_unmeasured {
            return Err(AgentError::Unavailable(format!(
                "the space of disk {} has not been measured yet",
                ledger.disk
            )));
        }
        self.look.notify_one();
        let admitted = ledger.admit(&listing.lvols, listing.at, self.started.elapsed(), request);
        let id = admitted.map_err(|refused| AgentError::NoSpace(refused.to_string()))?;
        Ok(Grant { ledger: self.clone(), id })
    }
}
