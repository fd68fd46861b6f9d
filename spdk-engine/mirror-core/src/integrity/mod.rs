//! Block checksums, their storage on replicas, scrubbing, and unreadable blocks.

pub(crate) mod checksum_io;
pub(crate) mod checksums;
pub(crate) mod scrub;
pub(crate) mod unreadable;
