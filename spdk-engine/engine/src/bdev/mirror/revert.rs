//! Revert RPC methods: `addax_mirror_revert_begin`, `_commit` and `_abort`.
//!
//! This module only handles parameters and responses. The mirror's driver and state machine make the decisions.
//!
//! *Invariants.* A head name is used for only one attempt. After a successful begin, no host command is executed unless
//! the revert fails. After a successful commit, the mirror is stopped and the volume must be reopened.
//!
//! *Failures.* Returns `EBUSY` with a reason if the volume was not reverted, which ends the attempt. Returns `ENODEV`
//! if the mirror does not exist or was deleted during the call, in which case the membership record has the outcome.

use engine_app::App;
use engine_app::rpc::{RpcError, RpcResult};
use engine_rpc::request::{RevertAbort, RevertBegin, RevertCommit};
use engine_rpc::{Committed, InSyncReplicas};
use mirror_core::{Head, HeadId, RevertError, SnapshotId};

use super::calls::{answer, members, replica_set, wait_ns};
use super::device::Table;
use super::{Mirrors, calls, refuse};

fn head_id(name: &str) -> Result<HeadId, RpcError> {
    HeadId::new(name).map_err(|error| refuse(error.to_string()))
}

/// Converts a revert result to an RPC result. If the mirror has stopped, the outcome is unknown and only the membership
/// record has it.
fn to_rpc_result<T>(answer: Option<Result<T, RevertError>>) -> Result<T, RpcError> {
    calls::to_rpc_result(answer.filter(|answer| !matches!(answer, Err(RevertError::Stopped))))
}

pub(super) async fn begin(app: &App, request: RevertBegin) -> RpcResult<InSyncReplicas> {
    let mirror = Mirrors::find(app, &request.name)?;
    let of = SnapshotId::new(&request.snapshot).map_err(|error| refuse(error.to_string()))?;
    let head = Head { id: head_id(&request.head)?, of };
    let name = request.name;
    let within_ns = wait_ns("within_ms", request.within_ms)?;
    let ready = app.core().call_async(mirror.home, move |core| {
        answer(Table::find(core, &name).map(|device| device.revert_begin(core, head, within_ns)))
    });
    Ok(members(&to_rpc_result(ready.await.flatten())?))
}

pub(super) async fn commit(app: &App, request: RevertCommit) -> RpcResult<Committed> {
    let mirror = Mirrors::find(app, &request.name)?;
    let id = head_id(&request.head)?;
    let replicas = replica_set(&request.replicas)?;
    let name = request.name;
    let done = app.core().call_async(mirror.home, move |core| {
        answer(Table::find(core, &name).map(|device| device.revert_commit(core, id, replicas)))
    });
    let version = to_rpc_result(done.await.flatten())?;
    Ok(Committed { version: version.0 })
}

pub(super) async fn abort(app: &App, request: RevertAbort) -> RpcResult<()> {
    let mirror = Mirrors::find(app, &request.name)?;
    let id = head_id(&request.head)?;
    let name = request.name;
    let done =
        app.core().call(mirror.home, move |core| Table::find(core, &name).map(|device| device.revert_abort(core, id)));
    done.await.flatten().ok_or_else(|| RpcError::errno(libc::ENODEV))
}
