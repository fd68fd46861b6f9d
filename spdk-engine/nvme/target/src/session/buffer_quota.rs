//! Per-host quota of outstanding R2T buffers, which are pool buffers that wait for a host's data.
//!
//! *Invariants.* Across all its connections, a host has outstanding R2Ts for at most a quarter of the pool's buffers,
//! plus one per core. A connection releases its share when it ends.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use addax_hugepages::BufPool;

/// Usage is a fixed-point fraction. `WHOLE` represents all buffers of one size class, and a host may use `HOST_QUOTA`.
const WHOLE: u32 = 1 << 24;
const HOST_QUOTA: u32 = WHOLE / 4;

/// A host's quota usage across all cores.
#[derive(Debug, Clone, Default)]
pub struct BufferQuota(Arc<AtomicU32>);

/// One connection's quota usage. It is unlimited if `quota` is `None`.
#[derive(Debug, Default)]
pub(super) struct QuotaUsage {
    quota: Option<BufferQuota>,
    own: u32,
}

/// The fraction of the pool that one buffer of `len` bytes represents.
fn share(pool: &BufPool, len: usize) -> u32 {
    WHOLE / pool.count(len).max(1)
}

impl QuotaUsage {
    pub(super) fn of(quota: BufferQuota) -> Self {
        Self { quota: Some(quota), own: 0 }
    }

    /// Whether the quota is exhausted, so that no further R2T may be sent.
    pub(super) fn is_full(&self) -> bool {
        self.quota.as_ref().is_some_and(|quota| quota.0.load(Relaxed) >= HOST_QUOTA)
    }

    pub(super) fn charge(&mut self, pool: &BufPool, len: usize) {
        if let Some(quota) = &self.quota {
            self.own += share(pool, len);
            quota.0.fetch_add(share(pool, len), Relaxed);
        }
    }

    pub(super) fn release(&mut self, pool: &BufPool, len: usize) {
        self.subtract(share(pool, len));
    }

    pub(super) fn release_all(&mut self) {
        self.subtract(self.own);
    }

    fn subtract(&mut self, by: u32) {
        if let Some(quota) = &self.quota {
            quota.0.fetch_sub(by, Relaxed);
            self.own -= by;
        }
    }
}

impl Drop for QuotaUsage {
    fn drop(&mut self) {
        self.release_all();
    }
}
