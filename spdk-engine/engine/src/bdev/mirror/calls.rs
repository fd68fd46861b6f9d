//! What the RPC methods of snapshots, reverts and expansion share: parameters, and answers that a device gives in its time.

use std::collections::BTreeSet;
use std::fmt::Display;

use futures::channel::oneshot;
use mirror_core::ReplicaId;
use serde_json::{Value, json};

use super::refuse;
use crate::reactor::driver::{NANOS_PER_MS, Nanos};
use crate::rpc::RpcError;

/// Longest time for which hosts are held back, or a change of the record waited for: hosts give their commands up some time
/// after.
pub(super) const WAIT_MS_MAX: u64 = 20_000;

/// A time of at most [`WAIT_MS_MAX`].
///
/// # Errors
/// One that is not allowed, with the field's name.
pub(super) fn wait_ns(field: &str, ms: u64) -> Result<Nanos, RpcError> {
    match ms {
        1..=WAIT_MS_MAX => Ok(ms * NANOS_PER_MS),
        _ => Err(refuse(format!("{field}: {ms} is not allowed: 1 to {WAIT_MS_MAX}"))),
    }
}

/// Replicas by their names.
///
/// # Errors
/// A name that is none.
pub(super) fn replica_set(names: &[String]) -> Result<BTreeSet<ReplicaId>, RpcError> {
    let set = names.iter().map(|name| ReplicaId::new(name)).collect::<Result<BTreeSet<_>, _>>();
    set.map_err(|error| refuse(error.to_string()))
}

/// What a device says in its time; none when there is no device, or it goes away meanwhile.
pub(super) async fn answer<T>(waiting: Option<oneshot::Receiver<T>>) -> Option<T> {
    waiting?.await.ok()
}

/// What a device has said: `ENODEV` when it has not, `EBUSY` with the reason when it will not.
///
/// # Errors
/// These.
pub(super) fn told<T, E: Display>(answer: Option<Result<T, E>>) -> Result<T, RpcError> {
    let answer = answer.ok_or_else(|| RpcError::errno(libc::ENODEV))?;
    answer.map_err(|error| RpcError::new(-i64::from(libc::EBUSY), error.to_string()))
}

/// Who is to do its part.
pub(super) fn members(members: &[ReplicaId]) -> Value {
    let names: Vec<String> = members.iter().map(ToString::to_string).collect();
    json!({ "in_sync": names })
}
