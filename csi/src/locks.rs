//! Per-volume locks that serialize operations.
//!
//! *Invariants.* An operation acquires all its locks atomically, so two operations cannot deadlock.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tonic::{Response, Status};

use crate::{Result, RpcResult};

/// Maximum time to wait for a lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);

/// Set of the names that are currently locked.
#[derive(Clone, Default)]
pub struct Locks(Arc<watch::Sender<BTreeSet<String>>>);

/// Guard that releases its locks when it is dropped.
pub struct LockGuard(Locks, Vec<String>);

impl Locks {
    /// Locks all `names`. Fails with `ABORTED` after a timeout.
    pub async fn take(&self, names: &[&str]) -> Result<LockGuard> {
        let mut changes = self.0.subscribe();
        let is_taken = || {
            self.0.send_if_modified(|busy| {
                let is_free = names.iter().all(|name| !busy.contains(*name));
                busy.extend(names.iter().filter(|_| is_free).map(|name| (*name).to_owned()));
                is_free
            })
        };
        let until = tokio::time::Instant::now() + LOCK_TIMEOUT;
        while !is_taken() {
            if tokio::time::timeout_at(until, changes.changed()).await.is_err() {
                return Err(Status::aborted(format!("another operation on {} is in progress", names.join(" or "))));
            }
        }
        Ok(LockGuard(self.clone(), names.iter().map(|name| (*name).to_owned()).collect()))
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|busy| busy.retain(|name| !self.1.contains(name)));
    }
}

/// Runs an operation in its own task, so that it is not cancelled when the caller disconnects, and logs the result.
pub async fn run_to_completion<T: Send + 'static>(
    call: &'static str,
    subject: String,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> RpcResult<T> {
    let logged = async move {
        work.await
            .inspect(|_| tracing::info!(call, subject, "done"))
            .inspect_err(|status| tracing::warn!(call, subject, code = ?status.code(), "{}", status.message()))
    };
    tokio::spawn(logged).await.map_err(|error| Status::internal(format!("{call}: {error}")))?.map(Response::new)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_waiting_operation_holds_no_locks() {
        let locks = Locks::default();
        let first = locks.take(&["a"]).await.unwrap();
        let mut both = std::pin::pin!(locks.take(&["b", "a"]));
        assert!(both.as_mut().now_or_never().is_none());
        assert!(locks.take(&["b"]).now_or_never().is_some());
        drop(first);
        let _both = both.await.unwrap();
        assert!(locks.take(&["b"]).now_or_never().is_none());
    }
}
