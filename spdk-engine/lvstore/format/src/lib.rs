//! The on-disk formats of SPDK's blobstore and lvstore.
//!
//! Parses bytes into typed values and serializes them again. The output is byte for byte what SPDK writes for the same
//! content. This crate performs no I/O itself: the `image` reader and the checker read through a trait.
//!
//! | Module | Contents |
//! |---|---|
//! | [`superblock`] | the super block of a blobstore |
//! | [`geometry`] | the layout of a new or existing store |
//! | [`bits`], [`mask`] | bit arrays, and the masks of used pages, clusters and blob IDs |
//! | [`page`], [`descriptor`] | metadata pages and their descriptors |
//! | [`extent`] | extent tables, extent pages, run-length lists of clusters |
//! | [`entry`], [`journal`] | Addax's extension: map entries with subclusters, and the journal of their changes |
//! | [`directory`], [`copies`] | Addax's redundant format: the two copies of each page, and the choice between them |
//! | [`checksums`] | the table and the log of data checksums in a redundant store |
//! | [`metadata`] | a blob's complete metadata, stored as a chain of pages |
//! | [`lvs`] | the lvstore layer: names, UUIDs, parents |
//! | [`repair`] | recovery rules for unfinished snapshots |
//! | [`image`], [`read`] | a read-only reader of whole images |
//! | [`check`], [`dump`] | the consistency checker and the metadata dump |
//!
//! # Invariants
//! * All on-disk integers are little-endian. "Page" means a metadata page. Its content is always [`PAGE_SIZE`] bytes;
//!   in a store with larger metadata pages, the remainder is unused.
//! * No input makes a parser panic or allocate memory out of proportion to the input.
//! * A parse error names the field, its value and the allowed values. Input that SPDK tolerates is accepted.
//! * Reserved bytes and unknown flags or descriptors are preserved when written back.
#![warn(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod bytes;

pub mod bits;
pub mod check;
pub mod checksums;
pub mod copies;
pub mod crc;
pub mod descriptor;
pub mod directory;
pub mod dump;
pub mod entry;
pub mod extent;
pub mod geometry;
pub mod id;
pub mod image;
pub mod journal;
pub mod lvs;
pub mod mask;
pub mod metadata;
pub mod page;
pub mod read;
pub mod repair;
pub mod superblock;

pub use bits::Bits;
pub use entry::Entry;
pub use geometry::Geometry;
pub use id::BlobId;
pub use mask::MaskKind;
pub use metadata::Metadata;
pub use page::{MdPage, PAGE_SIZE};
pub use read::ReadAt;
pub use superblock::SuperBlock;
