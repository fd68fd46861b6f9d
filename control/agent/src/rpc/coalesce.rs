//! One listing for all who ask at the same time.
//!
//! A data plane with a thousand volumes needs milliseconds to list what it has. When each of them wants the list, as when a node
//! starts, it would do nothing else. So a listing that began after somebody asked answers him, too.
//!
//! *Invariants.* What is given back was begun after it was asked for: it knows everything that was done before. At most one
//! listing of a kind is under way on a connection.
//!
//! *When things fail.* An error goes to the one who asked the data plane; the next one asks it anew. Nobody waits for his turn
//! longer than [`TURN_DEADLINE`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;
use tokio::time::timeout;

use super::{Lvol, RpcError, TURN_DEADLINE};

/// The lists of a connection that many want at once.
#[derive(Debug, Default)]
pub(super) struct Looks {
    pub(super) controllers: Look<BTreeSet<String>>,
    pub(super) lvols: Look<Vec<Lvol>>,
}

/// One list.
#[derive(Debug)]
pub(super) struct Look<T> {
    /// Listings that were begun.
    begun: AtomicU64,
    /// The latest one that has ended well, and its number. Held while one is under way: who waits for it wants the next one.
    latest: Mutex<Option<(u64, Arc<T>)>>,
}

impl<T> Default for Look<T> {
    fn default() -> Self {
        Self { begun: AtomicU64::new(0), latest: Mutex::new(None) }
    }
}

impl<T> Look<T> {
    /// The list as it was at some time after this call.
    pub(super) async fn get(&self, look: impl AsyncFnOnce() -> Result<T, RpcError>) -> Result<Arc<T>, RpcError> {
        let asked = self.begun.load(Ordering::Acquire);
        let turn = timeout(TURN_DEADLINE, self.latest.lock()).await;
        let mut latest = turn.map_err(|_| RpcError::Timeout { method: "a list".to_owned(), after: TURN_DEADLINE })?;
        if let Some((number, list)) = &*latest
            && *number > asked
        {
            return Ok(Arc::clone(list));
        }
        let number = self.begun.fetch_add(1, Ordering::AcqRel) + 1;
        let list = Arc::new(look().await?);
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
    async fn who_asks_while_one_is_under_way_gets_the_next_one_with_all_others() {
        let (look, calls) = (Look::default(), Cell::new(0));
        let list = async || {
            calls.set(calls.get() + 1);
            let now = calls.get();
            yield_now().await;
            Ok(now)
        };
        let all = join_all((0..50).map(|_| look.get(list))).await;
        let seen: Vec<i32> = all.into_iter().map(|one| *one.unwrap()).collect();
        assert_eq!((seen[0], &seen[1..]), (1, &[2; 49][..]));
        assert_eq!(*look.get(list).await.unwrap(), 3, "an old list does not answer a new question");
    }

    #[tokio::test]
    async fn an_error_is_not_kept() {
        let look = Look::<()>::default();
        let gone = async || Err(RpcError::Disconnected { method: "m".to_owned() });
        assert!(look.get(gone).await.is_err());
        assert!(look.get(async || Ok(())).await.is_ok());
    }
}
