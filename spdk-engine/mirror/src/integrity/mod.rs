//! Scrubs, unreadable blocks, and checksums that a replica lacks or that a power loss has left outdated.

mod outdated;
pub(crate) mod scrub;
pub(crate) mod support;
pub(crate) mod unreadable;
