//! Buffers of the pool that wait for a host's data.
//!
//! *Invariants.* All connections of a host together have been asked for no more than a quarter of the pool's buffers, and one more for
//! each core. A connection that ends gives its part back.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use addax_hugepages::BufPool;

/// All buffers of one size, and what a host may owe of that.
const WHOLE: u32 = 1 << 24;
const MOST: u32 = WHOLE / 4;

/// What a host owes, on all cores.
#[derive(Debug, Clone, Default)]
pub struct Account(Arc<AtomicU32>);

/// What one connection owes; without an account there is no bound.
#[derive(Debug, Default)]
pub(super) struct Debt {
    account: Option<Account>,
    own: u32,
}

/// The part of the pool that a buffer for `len` bytes is.
fn share(pool: &BufPool, len: usize) -> u32 {
    WHOLE / pool.count(len).max(1)
}

impl Debt {
    pub(super) fn of(account: Account) -> Self {
        Self { account: Some(account), own: 0 }
    }

    /// Whether nothing more may be asked for.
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
