//! Snapshot RPC methods: `addax_mirror_snapshot_begin`, `_commit` and `_abort`.
//!
//! This module only handles parameters and responses. The mirror's driver and state machine make the decisions.
//!
//! *Invariants.* A snapshot name is used for only one attempt. No host modifies a block between a successful begin and
//! the response to the commit, unless the hold expires first.
//!
//! *Failures.* Returns `EBUSY` with a reason if no snapshot was taken, which ends the attempt. Returns `ENODEV` if the
//! mirror does not exist or was deleted during the call, in which case the membership record shows whether the snapshot
//! is valid.

use engine_app::App;
use engine_app::rpc::{RpcError, RpcResult};
use engine_rpc::request::{SnapshotAbort, SnapshotBegin, SnapshotCommit};
use engine_rpc::{Committed, InSyncReplicas};
use mirror_core::SnapshotId;

use super::calls::{answer, members, replica_set, to_rpc_result, wait_ns};
use super::device::Table;
use super::{Mirrors, refuse};

fn snapshot_id(name: &str) -> Result<SnapshotId, RpcError> {
    SnapshotId::new(name).map_err(|error| refuse(error.to_string()))
}

pub(super) async fn begin(app: &App, request: SnapshotBegin) -> RpcResult<InSyncReplicas> {
    let mirror = Mirrors::find(app, &request.name)?;
    let id = snapshot_id(&request.snapshot)?;
    let name = request.name;
    let hold_ns = wait_ns("hold_ms", request.hold_ms)?;
    let held = app.core().call_async(mirror.home, move |core| {
        answer(Table::find(core, &name).map(|device| device.snapshot_begin(core, id, hold_ns)))
    });
    Ok(members(&to_rpc_result(held.await.flatten())?))
}

pub(super) async fn commit(app: &App, request: SnapshotCommit) -> RpcResult<Committed> {
    let mirror = Mirrors::find(app, &request.name)?;
    let id = snapshot_id(&request.snapshot)?;
    let replicas = replica_set(&request.replicas)?;
    let name = request.name;
    let done = app.core().call_async(mirror.home, move |core| {
        answer(Table::find(core, &name).map(|device| device.snapshot_commit(core, id, replicas)))
    });
    let version = to_rpc_result(done.await.flatten())?;
    Ok(Committed { version: version.0 })
}

pub(super) async fn abort(app: &App, request: SnapshotAbort) -> RpcResult<()> {
    let mirror = Mirrors::find(app, &request.name)?;
    let id = snapshot_id(&request.snapshot)?;
    let name = request.name;
    let done = app
        .core()
        .call(mirror.home, move |core| Table::find(core, &name).map(|device| device.snapshot_abort(core, id)));
    done.await.flatten().ok_or_else(|| RpcError::errno(libc::ENODEV))
}
