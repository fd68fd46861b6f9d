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
use engine_app::rpc::params::{decode, invalid_parameters};
use engine_app::rpc::{RpcError, RpcResult};
use engine_rpc::Committed;
use engine_rpc::request::{SnapshotAbort, SnapshotBegin, SnapshotCommit};
use mirror_core::SnapshotId;
use serde_json::{Value, json};

use super::calls::{answer, members, replica_set, to_rpc_result, wait_ns};
use super::device::Table;
use super::{Mirrors, refuse};

fn snapshot_id(name: &str) -> Result<SnapshotId, RpcError> {
    SnapshotId::new(name).map_err(|error| refuse(error.to_string()))
}

pub(super) async fn begin(app: &App, params: Option<Value>) -> RpcResult {
    let request: SnapshotBegin = decode(params, invalid_parameters)?;
    let mirror = Mirrors::find(app, &request.name)?;
    let id = snapshot_id(&request.snapshot)?;
    let name = request.name;
    let hold_ns = wait_ns("hold_ms", request.hold_ms)?;
    let held = app.core().call_async(mirror.home, move |core| {
        answer(Table::find(core, &name).map(|device| device.snapshot_begin(core, id, hold_ns)))
    });
    Ok(members(&to_rpc_result(held.await.flatten())?))
}

pub(super) async fn commit(app: &App, params: Option<Value>) -> RpcResult {
    let request: SnapshotCommit = decode(params, invalid_parameters)?;
    let mirror = Mirrors::find(app, &request.name)?;
    let id = snapshot_id(&request.snapshot)?;
    let replicas = replica_set(&request.replicas)?;
    let name = request.name;
    let done = app.core().call_async(mirror.home, move |core| {
        answer(Table::find(core, &name).map(|device| device.snapshot_commit(core, id, replicas)))
    });
    let version = to_rpc_result(done.await.flatten())?;
    Ok(json!(Committed { version: version.0 }))
}

pub(super) async fn abort(app: &App, params: Option<Value>) -> RpcResult {
    let request: SnapshotAbort = decode(params, invalid_parameters)?;
    let mirror = Mirrors::find(app, &request.name)?;
    let id = snapshot_id(&request.snapshot)?;
    let name = request.name;
    let done = app
        .core()
        .call(mirror.home, move |core| Table::find(core, &name).map(|device| device.snapshot_abort(core, id)));
    match done.await.flatten() {
        Some(()) => Ok(json!(true)),
        None => Err(RpcError::errno(libc::ENODEV)),
    }
}
