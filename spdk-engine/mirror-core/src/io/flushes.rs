//! Replicas whose data plane acknowledges flushes without passing them to a volatile cache (rule 28).
//!
//! Nothing on such a replica counts as flushed, its metadata area included. Once its instance changes (rule 1), it may lack any
//! write, even after a clean close, and neither its bitmap nor its region generations show which. It is then copied in full.
//!
//! The property is part of the instance, so that a superblock records it for the data plane that wrote it.

const PREFIX: &str = "ignores-flushes/";

/// Returns the instance to use for a replica whose flushes do not reach its volatile cache.
#[must_use]
pub fn instance_ignoring_flushes(instance: &str) -> String {
    format!("{PREFIX}{instance}")
}

/// Whether an instance came from [`instance_ignoring_flushes`].
#[must_use]
pub fn ignores_flushes(instance: &str) -> bool {
    instance.starts_with(PREFIX)
}

/// Whether writes that were flushed under the instance `then` may be gone under the instance `now`. An unknown instance differs
/// from every instance.
pub(crate) fn may_have_lost_flushed(then: &str, now: &str) -> bool {
    then.strip_prefix(PREFIX).is_some_and(|boot| boot.is_empty() || then != now)
}
