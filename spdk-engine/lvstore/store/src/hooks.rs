//! Callbacks that let the store synchronize metadata changes with in-flight I/O.
//!
//! The store's own data path ([`crate::Lvol::read`] and related methods) synchronizes internally. An engine whose
//! reactors read a [`crate::Map`] and submit I/O directly to the disk must implement these hooks across its reactors.

use crate::{device::LocalFuture, types::BlobId};

/// I/O pauses and barriers requested by the store.
pub trait Hooks {
    /// Pauses new I/O to one volume and waits for its in-flight I/O to complete, including requests to the store (such
    /// as [`crate::Lvol::write`]). While waiting, the store holds no lock that these requests need. New I/O
    /// is queued until [`Hooks::resume`].
    fn quiesce(&self, lvol: BlobId) -> LocalFuture<'_, ()>;

    /// Resumes I/O to the volume. Queued I/O must repeat its map lookup.
    fn resume(&self, lvol: BlobId);

    /// Waits for all disk I/O, to any volume of this store, that is based on a map lookup made before this call. It
    /// must not wait for requests that the store itself is serving (unmap, write zeroes, allocation), because one of
    /// them may be the caller.
    fn grace(&self) -> LocalFuture<'_, ()>;
}

/// For users that do all I/O through [`crate::Lvol`].
#[derive(Clone, Copy, Debug, Default)]
pub struct NoHooks;

impl Hooks for NoHooks {
    fn quiesce(&self, _lvol: BlobId) -> LocalFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn resume(&self, _lvol: BlobId) {}

    fn grace(&self) -> LocalFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}
