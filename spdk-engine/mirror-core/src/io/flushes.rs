//! Replicas whose data plane acknowledges flushes without passing them to a volatile cache (rule 28).
//!
//! Nothing on such a replica counts as flushed, its metadata area included. Once its boot ID changes (rule 1), the
//! replica may lack any write, even after a clean close, and neither its bitmap nor its region generations show which.
//! It is then copied in full.
//!
//! The boot ID (`instance`) encodes this property, so each superblock records whether the data plane that wrote the
//! superblock ignored flushes.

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
