//! Scrubs, unreadable blocks, and checksums that a power loss has left outdated.

mod outdated;
pub(crate) mod scrub;
pub(crate) mod unreadable;
