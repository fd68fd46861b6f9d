//! Grants reservations on one disk, and computes its account.
//!
//! The lvols are the durable state, so every computation starts from a listing of them, which takes time. A grant therefore
//! counts until every listing that began before its release has ended. It states the total that its replica may reach, so space
//! that a listing already shows is not counted twice.
//!
//! *Failures.* A refused request reserves nothing, and is reported as a demand for [`DEMAND_LIFETIME`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::{reserved_bytes, scheduled_size};

/// Time for which a refused request counts as a demand, unless it is repeated.
pub const DEMAND_LIFETIME: Duration = Duration::from_secs(60);
/// Time after which no listing that began before the release of a grant is still in use.
const LISTING_TIME_MAX: Duration = Duration::from_secs(600);
const MIB: i64 = 1 << 20;

/// An lvol, as its lvstore reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lvol {
    /// Its name.
    pub name: String,
    /// Name of its parent snapshot.
    pub parent: Option<String>,
    /// The data that it stores.
    pub allocated: i64,
    /// The data that it would store after its droppable ancestors had been merged into it.
    pub held: i64,
    /// The data that its deletion would free.
    pub exclusive: i64,
    /// Its metadata pages.
    pub metadata: i64,
    /// Whether the lvstore can drop it. A snapshot on which several guaranteed lvols depend cannot be dropped, even if it is marked.
    pub is_droppable: bool,
}

/// What the ledger needs from the record of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reservation {
    /// Name of the lvol that the replica serves. Its first head is named like the replica.
    pub head: String,
    /// Name of the lvol of its metadata area.
    pub meta: String,
    /// The names of its other lvols begin with one of these prefixes.
    pub prefixes: Vec<String>,
    /// Its size.
    pub size: i64,
    /// The guaranteed snapshots that it has yet to copy.
    pub to_copy: i64,
    /// Name of the lvol into which it is copying a snapshot.
    pub part: Option<String>,
    /// Whether it belongs to a standby volume. It then reserves twice its size, which includes its snapshots.
    pub standby: bool,
    /// Whether it is in the trash. It then reserves only what it stores.
    pub trashed: bool,
}

/// A request for space. Each variant begins with the name of a replica.
#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    /// Creates the replica, or expands it. The space stays reserved after the grant is released.
    Replica {
        /// The replica.
        name: &'a str,
        /// Its size.
        size: u64,
        /// Whether a new replica belongs to a standby volume.
        standby: bool,
        /// The guaranteed snapshots that a new replica is going to copy.
        to_copy: u64,
    },
    /// A guaranteed snapshot takes over the data of the head, which must not be written until the grant is released.
    Snapshot(&'a str),
    /// The named lvol must no longer be dropped, because it becomes guaranteed or is cloned.
    Keep(&'a str, &'a str),
    /// A droppable head is prepared from the named droppable snapshot. This is free if the replica's reservation covers all its
    /// data, because nothing is written until the revert ends.
    Revert(&'a str, &'a str),
    /// A guaranteed snapshot of this size is copied. It draws on what the replica has reserved for copies.
    Copy(&'a str, u64),
    /// The replica's snapshots grow by this size.
    Growth(&'a str, u64),
}

/// A request that exceeds the limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{what} needs {} MiB on disk {disk}, but only {} MiB are unreserved: {} MiB of the limit of {} MiB are promised",
    (need + MIB - 1) / MIB, (limit - promised).max(0) / MIB, promised / MIB, limit / MIB
)]
pub struct Refused {
    what: &'static str,
    disk: String,
    need: i64,
    promised: i64,
    limit: i64,
}

/// Identifies a grant until it is [released](Ledger::release).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrantId(u64);

#[derive(Clone, Debug)]
struct Grant {
    replica: String,
    /// The size that the replica's guaranteed snapshots may reach.
    total: i64,
    released_at: Option<Duration>,
}

/// The space of a disk at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Account {
    /// The sum of all reservations, including those of the trash.
    pub promised: i64,
    /// The space that dropping all droppable lvols would free.
    pub droppable: i64,
    /// The share of each replica, by name.
    pub replicas: BTreeMap<String, ReplicaAccount>,
}

/// A replica's share of an [`Account`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaAccount {
    /// Its whole reservation.
    pub reserved: i64,
    /// The size that has been granted.
    pub size: i64,
    /// The guaranteed snapshots that it stores, with their metadata.
    pub snapshots: i64,
    /// The guaranteed snapshots that it has reserved and not copied yet.
    pub to_copy: i64,
    /// All data that it stores.
    pub stored: i64,
    /// The part of `stored` that dropping its droppable lvols would free.
    pub droppable: i64,
    /// The space that a guaranteed snapshot of its head would reserve.
    pub next_snapshot: i64,
    /// The additional space that a recently refused request needs, unless that was a snapshot.
    pub demand: i64,
    /// Whether a snapshot was refused recently.
    pub is_snapshot_refused: bool,
    /// Whether it is in the trash.
    pub trashed: bool,
}

/// The effect of deleting a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Freed {
    /// The free space grows by this size.
    pub free: i64,
    /// The promised space shrinks by at least this size.
    pub promised: i64,
}

/// The reservations of one disk. Times are those of one monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// Name of the disk in messages.
    pub disk: String,
    /// The result of [`limit`](crate::limit), or `None` if the disk has no limit.
    pub limit: Option<i64>,
    /// Size of a cluster.
    pub cluster: i64,
    /// Names of the lvols that do not belong to Addax. The limit excludes their space.
    pub unmanaged: BTreeSet<String>,
    replicas: BTreeMap<String, Reservation>,
    grants: BTreeMap<GrantId, Grant>,
    grant_count: u64,
    /// The size and the time of each replica's last refused request. A snapshot has no size, because it grows with the head.
    demands: BTreeMap<String, (Option<i64>, Duration)>,
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Returns the nearest droppable lvol, from the named one upwards, on which a guaranteed lvol other than `except` depends. It can no
/// longer be dropped when a second guaranteed lvol depends on it.
fn fork_of<'a>(lvols: &'a [Lvol], name: &str, except: &str) -> Option<&'a Lvol> {
    let by_name: BTreeMap<&str, &Lvol> = lvols.iter().map(|lvol| (lvol.name.as_str(), lvol)).collect();
    let lineage = |name: &str| {
        let parent = |child: &&Lvol| by_name.get(child.parent.as_deref()?).copied();
        std::iter::successors(by_name.get(name).copied(), parent).take(lvols.len())
    };
    let guaranteed = lvols.iter().filter(|lvol| !lvol.is_droppable && lvol.name != except);
    let needed: BTreeSet<&String> = guaranteed.flat_map(|lvol| lineage(&lvol.name)).map(|lvol| &lvol.name).collect();
    lineage(name).find(|lvol| needed.contains(&lvol.name)).filter(|fork| fork.is_droppable)
}

/// Returns an upper bound of the space that the named lvol adds to the account when it becomes guaranteed.
fn cost_of_keeping(lvols: &[Lvol], name: &str) -> i64 {
    let own = lvols.iter().find(|lvol| lvol.name == name && lvol.is_droppable);
    let fork = fork_of(lvols, name, "").filter(|fork| fork.name != name);
    own.into_iter().chain(fork).map(|lvol| lvol.held + lvol.metadata).sum()
}

/// Finds the replica to which an lvol belongs.
struct Owners<'a> {
    names: BTreeMap<&'a str, &'a str>,
    prefixes: BTreeMap<&'a str, &'a str>,
}

impl<'a> Owners<'a> {
    fn new(replicas: &'a BTreeMap<String, Reservation>) -> Self {
        let mut owners = Self { names: BTreeMap::new(), prefixes: BTreeMap::new() };
        for (name, replica) in replicas {
            owners.names.extend([name, &replica.head, &replica.meta].map(|lvol| (lvol.as_str(), name.as_str())));
            owners.prefixes.extend(replica.prefixes.iter().map(|prefix| (prefix.as_str(), name.as_str())));
        }
        owners
    }

    fn of(&self, lvol: &str) -> Option<&'a str> {
        let mut prefixes = lvol.match_indices('-').filter_map(|(end, _)| self.prefixes.get(&lvol[..=end]));
        self.names.get(lvol).or_else(|| prefixes.next_back()).copied()
    }
}

impl Ledger {
    /// Records the reservation of an existing replica, even if it exceeds the limit. Returns whether it has changed.
    pub fn record(&mut self, replica: &str, reservation: Reservation) -> bool {
        self.replicas.insert(replica.to_owned(), reservation.clone()) != Some(reservation)
    }

    /// Ends the reservation and the demand of a replica.
    pub fn forget(&mut self, replica: &str) {
        self.replicas.remove(replica);
        self.demands.remove(replica);
    }

    /// Returns the size that a replica's guaranteed snapshots may reach under the grants that a listing may lack.
    fn granted(&self, replica: &str, listed_at: Duration) -> i64 {
        let counts = |grant: &&Grant| grant.replica == replica && grant.released_at.is_none_or(|at| at >= listed_at);
        self.grants.values().filter(counts).map(|grant| grant.total).max().unwrap_or(0)
    }

    /// Computes the account from a listing of the lvols that began at `listed_at`.
    pub fn account(&self, lvols: &[Lvol], listed_at: Duration, now: Duration) -> Account {
        let owners = Owners::new(&self.replicas);
        let mut account = Account::default();
        for (name, replica) in &self.replicas {
            let Reservation { size, to_copy, trashed, .. } = *replica;
            let refused = self.demands.get(name).filter(|(_, at)| now < *at + DEMAND_LIFETIME).map(|(need, _)| *need);
            let demand = refused.flatten().unwrap_or(0);
            let is_snapshot_refused = refused == Some(None);
            let share = ReplicaAccount { size, to_copy, trashed, demand, is_snapshot_refused, ..Default::default() };
            account.replicas.insert(name.clone(), share);
        }
        let mut heads = BTreeMap::new();
        for lvol in lvols.iter().filter(|lvol| !self.unmanaged.contains(&lvol.name)) {
            let kept = if lvol.is_droppable { 0 } else { lvol.held };
            account.droppable += lvol.allocated - kept;
            let owner = owners.of(&lvol.name);
            let Some((replica, share)) =
                owner.and_then(|name| self.replicas.get(name).zip(account.replicas.get_mut(name)))
            else {
                // The lvols of a replica whose record is being restored or deleted still occupy the disk.
                account.promised += kept;
                continue;
            };
            share.stored += lvol.allocated;
            share.droppable += lvol.allocated - kept;
            if lvol.name == replica.head {
                share.next_snapshot = if replica.standby { 0 } else { lvol.held + lvol.metadata };
                heads.insert(owner, lvol.held);
            } else if lvol.name != replica.meta && !lvol.is_droppable && !replica.standby {
                share.snapshots += lvol.held + lvol.metadata;
                if replica.part.as_ref() == Some(&lvol.name) {
                    share.to_copy = (share.to_copy - lvol.held - lvol.metadata).max(0);
                }
            }
        }
        for ((name, replica), share) in self.replicas.iter().zip(account.replicas.values_mut()) {
            let mut own = reserved_bytes(scheduled_size(replica.size, replica.standby), self.cluster);
            if replica.trashed {
                own -= replica.size - heads.get(&Some(name.as_str())).unwrap_or(&0);
                share.to_copy = 0;
            }
            share.reserved = own.saturating_add((share.snapshots + share.to_copy).max(self.granted(name, listed_at)));
            // A linked clone can inherit the clusters of another replica's droppable snapshot.
            share.droppable = share.droppable.max(0);
            account.promised = account.promised.saturating_add(share.reserved);
        }
        account
    }

    /// Grants a request as a whole, given a listing of the lvols that began at `listed_at`.
    ///
    /// # Errors
    /// The request would take the promised space beyond the limit.
    pub fn admit(
        &mut self,
        lvols: &[Lvol],
        listed_at: Duration,
        now: Duration,
        request: Request<'_>,
    ) -> Result<GrantId, Refused> {
        self.grants.retain(|_, grant| grant.released_at.is_none_or(|at| now < at + LISTING_TIME_MAX));
        let (Request::Replica { name, .. }
        | Request::Snapshot(name)
        | Request::Keep(name, _)
        | Request::Revert(name, _)
        | Request::Copy(name, _)
        | Request::Growth(name, _)) = request;
        let account = self.account(lvols, listed_at, now);
        let share = account.replicas.get(name).cloned().unwrap_or_default();
        let old = self.replicas.get(name);
        let own = |replica: &Reservation| reserved_bytes(scheduled_size(replica.size, replica.standby), self.cluster);
        let stored = share.snapshots.max(self.granted(name, listed_at));
        let reserved = stored.max(share.snapshots + share.to_copy);
        let is_standby = old.is_some_and(|old| old.standby);
        let with_more = |what, more: i64| (what, if is_standby { 0 } else { more }, reserved.saturating_add(more));
        let mut new = None;
        let (what, need, total) = match request {
            Request::Replica { size, standby, to_copy, .. } => {
                let to_copy = signed(to_copy);
                let created = || Reservation { head: name.to_owned(), standby, to_copy, ..Reservation::default() };
                let replica = new.insert(old.cloned().unwrap_or_else(created));
                replica.size = replica.size.max(signed(size));
                ("the replica", own(replica).saturating_sub(old.map_or(-to_copy, own)), 0)
            }
            Request::Snapshot(_) => with_more("the snapshot", share.next_snapshot),
            Request::Keep(_, lvol) => with_more("keeping the droppable snapshot", cost_of_keeping(lvols, lvol)),
            Request::Revert(_, lvol) => {
                let head = old.map_or("", |old| &old.head);
                let fits = share.stored - share.snapshots <= share.size && fork_of(lvols, lvol, head).is_none();
                with_more("reverting to the droppable snapshot", if fits { 0 } else { cost_of_keeping(lvols, lvol) })
            }
            Request::Growth(_, bytes) => with_more("the replica's snapshots", signed(bytes)),
            Request::Copy(_, bytes) => {
                let total = stored.saturating_add(signed(bytes));
                ("copying the snapshot", if is_standby { 0 } else { total - reserved }, total)
            }
        };
        if let Some(limit) = self.limit.filter(|limit| need > 0 && account.promised.saturating_add(need) > *limit) {
            self.demands
                .insert(name.to_owned(), (Some(need).filter(|_| !matches!(request, Request::Snapshot(_))), now));
            return Err(Refused { what, disk: self.disk.clone(), need, promised: account.promised, limit });
        }
        if need > 0 || matches!(request, Request::Revert(..)) {
            self.demands.remove(name);
        }
        let total = if is_standby { 0 } else { total };
        // The operations that are still running keep their space in addition to this one's.
        for grant in self.grants.values_mut().filter(|grant| grant.replica == name && grant.released_at.is_none()) {
            grant.total = grant.total.max(total);
        }
        self.replicas.extend(new.map(|new| (name.to_owned(), new)));
        self.grant_count += 1;
        self.grants.insert(GrantId(self.grant_count), Grant { replica: name.to_owned(), total, released_at: None });
        Ok(GrantId(self.grant_count))
    }

    /// Ends a grant, after its operation has ended.
    pub fn release(&mut self, grant: GrantId, now: Duration) {
        if let Some(grant) = self.grants.get_mut(&grant) {
            grant.released_at = Some(now);
        }
    }

    /// Returns the effect of deleting each lvol, by name.
    pub fn freed(&self, lvols: &[Lvol]) -> BTreeMap<String, Freed> {
        let owners = Owners::new(&self.replicas);
        let replica = |lvol: &Lvol| self.replicas.get(owners.of(&lvol.name)?);
        let by_name: BTreeMap<&str, &Lvol> = lvols.iter().map(|lvol| (lvol.name.as_str(), lvol)).collect();
        // The heirs of a guaranteed snapshot are its nearest guaranteed descendants.
        let mut heirs: BTreeMap<&str, Vec<&Lvol>> = BTreeMap::new();
        for lvol in lvols.iter().filter(|lvol| !lvol.is_droppable) {
            let ancestors = std::iter::successors(Some(lvol), |child| by_name.get(child.parent.as_deref()?).copied());
            if let Some(kept) = ancestors.skip(1).take(lvols.len()).find(|ancestor| !ancestor.is_droppable) {
                heirs.entry(&kept.name).or_default().push(lvol);
            }
        }
        // A snapshot with several children is retained, even if all but one of them are droppable.
        let mut children: BTreeMap<&str, usize> = BTreeMap::new();
        for parent in lvols.iter().filter_map(|lvol| lvol.parent.as_deref()) {
            *children.entry(parent).or_default() += 1;
        }
        let is_reserved_in_full = |lvol: &Lvol| replica(lvol).is_some_and(|of| of.head == lvol.name && !of.trashed);
        let effect = |lvol: &Lvol| {
            let promised = match heirs.get(lvol.name.as_str()).map_or(&[][..], Vec::as_slice) {
                _ if lvol.is_droppable || replica(lvol).is_none_or(|of| of.standby) => 0,
                _ if children.get(lvol.name.as_str()) > Some(&1) => 0,
                [] => lvol.held + lvol.metadata,
                [heir] if is_reserved_in_full(heir) => lvol.held + lvol.metadata,
                [_] => lvol.exclusive,
                _ => 0,
            };
            (lvol.name.clone(), Freed { free: lvol.exclusive, promised })
        };
        lvols.iter().map(effect).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T0: Duration = Duration::ZERO;
    const T1: Duration = Duration::from_secs(1);
    const T2: Duration = Duration::from_secs(2);

    /// A disk with a limit of 100, on which replica `a` has the size 30.
    fn ledger(to_copy: i64) -> Ledger {
        let mut ledger = Ledger { limit: Some(100), ..Ledger::default() };
        let prefixes = vec!["a-snap-".to_owned()];
        let part = Some("a-snap-part".to_owned());
        ledger
            .record("a", Reservation { head: "a".to_owned(), prefixes, size: 30, to_copy, part, ..Default::default() });
        ledger
    }

    fn lvol(name: &str, allocated: i64) -> Lvol {
        Lvol { name: name.to_owned(), allocated, held: allocated, ..Lvol::default() }
    }

    fn create(size: u64, to_copy: u64) -> Request<'static> {
        Request::Replica { name: "b", size, standby: false, to_copy }
    }

    #[test]
    fn a_replica_is_granted_with_its_snapshots_or_not_at_all() {
        let mut ledger = ledger(0);
        assert_eq!(ledger.admit(&[], T0, T0, create(40, 31)).unwrap_err().need, 71);
        assert_eq!(ledger.account(&[], T0, T0).promised, 30);
        ledger.admit(&[], T0, T0, create(40, 30)).unwrap();
        ledger.admit(&[], T0, T0, Request::Copy("b", 30)).unwrap();
        assert_eq!(ledger.account(&[], T0, T0).promised, 100);
    }

    #[test]
    fn a_grant_counts_once_and_until_a_later_listing() {
        let mut ledger = ledger(0);
        let before = [lvol("a", 20)];
        let after = [lvol("a", 0), lvol("a-snap-1", 20)];
        let grant = ledger.admit(&before, T0, T0, Request::Snapshot("a")).unwrap();
        assert_eq!(ledger.account(&after, T0, T0).promised, 50);
        ledger.release(grant, T1);
        assert_eq!(ledger.account(&before, T0, T2).promised, 50);
        assert_eq!(ledger.account(&before, T2, T2).promised, 30);
    }

    #[test]
    fn a_snapshot_does_not_take_the_space_of_a_copy() {
        let mut ledger = ledger(40);
        ledger.admit(&[], T0, T0, Request::Copy("a", 40)).unwrap();
        let grant = ledger.admit(&[lvol("a", 30), lvol("a-snap-part", 10)], T0, T0, Request::Snapshot("a")).unwrap();
        ledger.release(grant, T1);
        assert_eq!(ledger.account(&[lvol("a-snap-1", 30), lvol("a-snap-part", 20)], T2, T2).promised, 100);
    }

    #[test]
    fn keeping_a_branch_also_keeps_the_snapshot_that_it_shares_with_the_head() {
        let parent = Some("a-snap-1".to_owned());
        let lvols = [
            Lvol { is_droppable: true, ..lvol("a-snap-1", 30) },
            Lvol { is_droppable: true, parent: parent.clone(), ..lvol("a-snap-2", 30) },
            Lvol { parent, ..lvol("a", 30) },
        ];
        assert_eq!(["a-snap-1", "a-snap-2", "a"].map(|name| cost_of_keeping(&lvols, name)), [30, 60, 0]);
    }

    #[test]
    fn a_revert_is_free_while_the_reservation_covers_both_heads() {
        let mut ledger = ledger(0);
        ledger.admit(&[], T0, T0, create(70, 0)).unwrap();
        let mut revert = |changed, heir: &str| {
            let snapshot = Lvol { is_droppable: true, ..lvol("a-snap-1", 20) };
            let heir = Lvol { parent: Some("a-snap-1".to_owned()), ..lvol(heir, changed) };
            ledger.admit(&[snapshot, heir], T0, T0, Request::Revert("a", "a-snap-1")).is_ok()
        };
        assert_eq!([revert(10, "a"), revert(11, "a"), revert(0, "a-snap-2")], [true, false, false]);
    }

    #[test]
    fn a_droppable_snapshot_costs_only_what_its_heir_would_inherit() {
        let mut ledger = ledger(0);
        let base = Lvol { is_droppable: true, ..lvol("a-snap-1", 30) };
        let lvols = [base, Lvol { held: 30, ..lvol("a", 5) }];
        let account = ledger.account(&lvols, T0, T0);
        assert_eq!((account.promised, account.droppable, account.replicas["a"].next_snapshot), (30, 5, 30));
        ledger.admit(&lvols, T0, T0, create(50, 0)).unwrap();
        ledger.admit(&lvols, T0, T0, Request::Keep("a", "a-snap-1")).unwrap_err();
        assert_eq!(ledger.account(&lvols, T0, T1).replicas["a"].demand, 30);
        assert_eq!(ledger.account(&lvols, T0, DEMAND_LIFETIME).replicas["a"].demand, 0);
    }
}
