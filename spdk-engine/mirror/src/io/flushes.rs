//! Replicas whose data plane acknowledges flushes without flushing the disk's volatile cache (real flushes, rule 28).
//!
//! Nothing on such a replica counts as flushed, its metadata area included. Once its boot ID changes (acknowledgement,
//! rule 1), the replica may have lost any of its writes, even after a clean close. Neither its bitmap nor its region
//! generations show which writes were lost. The replica therefore receives a full copy.
//!
//! The boot ID (`instance`) of such a replica has a special prefix. Each superblock stores the boot ID, and therefore
//! records whether flushes were ignored when it was written.

const PREFIX: &str = "ignores-flushes/";

/// Returns the boot ID to use for a replica whose flushes do not reach its volatile cache.
#[must_use]
pub fn instance_ignoring_flushes(instance: &str) -> String {
    format!("{PREFIX}{instance}")
}

/// Whether a boot ID was returned by [`instance_ignoring_flushes`].
#[must_use]
pub fn ignores_flushes(instance: &str) -> bool {
    instance.starts_with(PREFIX)
}

/// Whether writes that were flushed under the boot ID `then` may have been lost now that the boot ID is `now`. An
/// unknown boot ID differs from every boot ID.
pub(crate) fn may_have_lost_flushed(then: &str, now: &str) -> bool {
    then.strip_prefix(PREFIX).is_some_and(|boot| boot.is_empty() || then != now)
}
