//! Determines at open which in-sync replicas still hold every acknowledged write despite volatile caches
//! (acknowledgement, rule 1).
//!
//! A replica on a disk with a volatile cache reports a boot ID (`instance`), which changes whenever unflushed data may
//! have been lost: after a power loss or, for in-process devices, a process restart. Its superblock stores the boot ID
//! from a time when it was certain to hold every acknowledged write. If the two match, the replica is *unchanged*: it
//! has received every acknowledged write since and lost none. Otherwise it is *changed* and may lack acknowledged
//! writes that were not flushed.
//!
//! | activated replicas of `S` | sources | hosts |
//! |---|---|---|
//! | some unchanged | those; the changed ones are rebuilt in full | served |
//! | all changed | any | previously attached hosts must detach first, because they may have seen lost writes |
//!
//! A replica whose superblock records a clean close was flushed then and has received no acknowledged write since, so
//! it is unchanged regardless of its boot ID. This matters if an open after the close failed partway. A replica that
//! ignores flushes still counts as changed (see [`crate::io::flushes`]), but does not require hosts to detach.
//!
//! A replica that was not activated in time is not considered. If no replica is known to be unchanged and an activated
//! one could not be read, the open fails and is retried.
//!
//! A replica without a superblock is unchanged. A mirror acknowledges nothing before every in-sync replica has a
//! superblock. A missing superblock therefore means that the first open was interrupted, or that the volume was served
//! by the `raid1` device of upstream SPDK, which gives no guarantee about power loss. A superblock that has vanished is
//! a rollback (see [`super::verify`]).
//!
//! *Failures.* A replica whose metadata area cannot be read is no source while another replica is unchanged. Read errors
//! do not prove a cache loss, so they never cause hosts to be denied: the open fails instead.

use std::collections::{BTreeMap, BTreeSet};

use super::ReplicaFacts;
use crate::io::flushes::may_have_lost_flushed;
use crate::membership::record::ReplicaId;

/// Result of the source selection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sources {
    /// Replicas that may be sources.
    pub(super) usable: BTreeSet<ReplicaId>,
    /// No replica is unchanged, so previously attached hosts are rejected until they have detached.
    pub(super) hosts_must_detach: bool,
}

/// Cache state recorded in a superblock.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Recorded {
    /// The recorded boot ID.
    pub(super) instance: String,
    /// The engine that wrote the superblock flushed everything and closed cleanly.
    pub(super) closed: bool,
}

/// Whether a replica may lack acknowledged writes. `recorded` is `None` if it has no superblock.
pub(super) fn is_changed(facts: &ReplicaFacts, recorded: Option<&Recorded>) -> bool {
    let unchanged = |r: &Recorded| r.closed || (!r.instance.is_empty() && r.instance == facts.instance);
    recorded.is_some_and(|r| (facts.volatile && !unchanged(r)) || may_have_lost_flushed(&r.instance, &facts.instance))
}

/// Selects the sources. `members` maps each activated in-sync replica to whether it is changed.
pub(super) fn sources(members: &BTreeMap<ReplicaId, bool>) -> Sources {
    let unchanged: BTreeSet<ReplicaId> =
        members.iter().filter(|(_, changed)| !**changed).map(|(replica, _)| replica.clone()).collect();
    if unchanged.is_empty() {
        return Sources { usable: members.keys().cloned().collect(), hosts_must_detach: !members.is_empty() };
    }
    Sources { usable: unchanged, hosts_must_detach: false }
}
