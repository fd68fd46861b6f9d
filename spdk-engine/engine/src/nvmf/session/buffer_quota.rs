//! Per-host quota of outstanding R2T buffers, which are pool buffers that wait for a host's data.
//!
//! *Invariants.* Across all its connections, a host has outstanding R2Ts for at most a quarter of the pool's buffers,
//! plus one per core. A connection releases its share when it ends.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use addax_hugepages::BufPool;

/// Fixed-point value for all buffers of one size, and a host's quota of it.
const WHOLE: u32 = 1 << 24;
const MOST: u32 = WHOLE / 4;

/// A host's quota usage across all cores.
#[derive(Debug, Clone, Default)]
pub struct Account(Arc<AtomicU32>);

/// One connection's quota usage. Without an account, it is unlimited.
#[derive(Debug, Default)]
pub(super) struct Debt {
    account: Option<Account>,
    own: u32,
}

/// The fraction of the pool that one buffer of `len` bytes represents.
fn share(pool: &BufPool, len: usize) -> u32 {
    WHOLE / pool.count(len).max(1)
}

impl Debt {
    pub(super) fn of(account: Account) -> Self {
        Self { account: Some(account), own: 0 }
    }

    /// Whether the quota is exhausted, so that no further R2T may be sent.
    pub(super) fn is_full(&self) -> bool {
        self.account.as_ref().is_some_and(|account| account.0.load(Relaxed) >= MOST)
    }

    pub(super) fn incur(&mut self, pool: &BufPool, len: usize) {
        if let Some(account) = &self.account {
            self.own += share(pool, len);
            account.0.fetch_add(share(pool, len), Relaxed);
        }
    }

    pub(super) fn pay(&mut self, pool: &BufPool, len: usize) {
        self.lessen(share(pool, len));
    }

    pub(super) fn forgive(&mut self) {
        self.lessen(self.own);
    }

    fn lessen(&mut self, by: u32) {
        if let Some(account) = &self.account {
            account.0.fetch_sub(by, Relaxed);
            self.own -= by;
        }
    }
}

impl Drop for Debt {
    fn drop(&mut self) {
        self.forgive();
    }
}
