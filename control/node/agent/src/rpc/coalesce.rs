//! Coalesces concurrent list requests.
//!
//! A data plane with a thousand volumes needs milliseconds to list its objects. When a node starts, every volume needs
//! the list, and separate requests would leave the data plane no time for other work. One listing therefore serves
//! every request that arrived before it started.
//!
//! *Invariants.* A caller gets the result of a listing that started after its request, so the result reflects all
//! earlier changes. At most one listing of each kind is in flight on a connection.
//!
//! *Failures.* Only the caller that made the RPC gets its error, and the next caller retries. No caller queues for
//! longer than [`QUEUE_DEADLINE`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;
use tokio::time::timeout;

use super::{Lvol, QUEUE_DEADLINE, RpcError};

/// The coalesced lists of one connection.
#[derive(Debug, Default)]
pub(super) struct CoalescedLists {
    pub(super) controllers: CoalescedList<BTreeSet<String>>,
    pub(super) lvols: CoalescedList<Vec<Lvol>>,
}

/// One coalesced list.
#[derive(Debug)]
pub(super) struct CoalescedList<T> {
    /// Number of listings started.
    begun: AtomicU64,
    /// The latest successful listing and its number. The lock is held during a listing, so waiters get the next one.
    latest: Mutex<Option<(u64, Arc<T>)>>,
}

impl<T> Default for CoalescedList<T> {
    fn default() -> Self {
        Self { begun: AtomicU64::new(0), latest: Mutex::new(None) }
    }
}

impl<T> CoalescedList<T> {
    /// Returns the list as of some time after this call started.
    pub(super) async fn get(&self, list_now: impl AsyncFnOnce() -> Result<T, RpcError>) -> Result<Arc<T>, RpcError> {
        let asked = self.begun.load(Ordering::Acquire);
        let turn = timeout(QUEUE_DEADLINE, self.latest.lock()).await;
        let mut latest = turn.map_err(|_| RpcError::Timeout { method: "a list".to_owned(), after: QUEUE_DEADLINE })?;
        if let Some((number, list)) = &*latest
            && *number > asked
        {
            return Ok(Arc::clone(list));
        }
        let number = self.begun.fetch_add(1, Ordering::AcqRel) + 1;
        let list = Arc::new(list_now().await?);
        *latest = Some((number, Arc::clone(&list)));
        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::cell::Cell;

    use futures::future::join_all;
    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn requests_during_a_listing_share_the_next_one() {
        let cache = CoalescedList::default();
        let calls = Cell::new(0);
        let list = async || {
            calls.set(calls.get() + 1);
            let now = calls.get();
            yield_now().await;
            Ok(now)
        };
        let all = join_all((0..50).map(|_| cache.get(list))).await;
        let seen: Vec<i32> = all.into_iter().map(|one| *one.unwrap()).collect();
        assert_eq!((seen[0], &seen[1..]), (1, &[2; 49][..]));
        assert_eq!(*cache.get(list).await.unwrap(), 3, "an old list does not answer a new question");
    }

    #[tokio::test]
    async fn an_error_is_not_kept() {
        let cache = CoalescedList::<()>::default();
        let gone = async || Err(RpcError::Disconnected { method: "m".to_owned() });
        assert!(cache.get(gone).await.is_err());
        assert!(cache.get(async || Ok(())).await.is_ok());
    }
}
