//! Block checksums, their storage on replicas, and scrubbing.

pub(crate) mod checksum_io;
pub(crate) mod checksums;
pub(crate) mod scrub;
