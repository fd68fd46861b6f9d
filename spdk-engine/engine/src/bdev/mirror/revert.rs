//! The RPC methods of reverts: `addax_mirror_revert_begin`, `_commit` and `_abort`.
//!
//! *What it is.* Parameters and answers. The device and the core behind it decide.
//!
//! *Invariants.* The name of a head is given to one attempt only. From a successful begin until the revert has failed no
//! command of a host is carried out. After a successful commit the mirror is stopped, and the volume is to be opened anew.
//!
//! *When things fail.* `EBUSY` with the reason when the volume is not reverted, and the attempt is over; `ENODEV` when there
//! is no such mirror, or it went away meanwhile, and then the record tells what the volume is.

use mirror_core::{Head, HeadId, RevertError, SnapshotId};
use serde::Deserialize;
use serde_json::{Value, json};

use super::calls::{answer, members, replica_set, wait_ns};
use super::device::Table;
use super::{Mirrors, calls, refuse};
use crate::app::App;
use crate::rpc::params::{decode, invalid_parameters};
use crate::rpc::{RpcError, RpcResult};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Begin {
    name: String,
    /// The new head; never used before.
    head: String,
    /// The snapshot that it begins as.
    snapshot: String,
    /// Longest time until the record is to be changed, at most [`WAIT_MS_MAX`](calls::WAIT_MS_MAX).
    within_ms: u64,
}

fn head_id(name: &str) -> Result<HeadId, RpcError> {
    HeadId::new(name).map_err(|error| refuse(error.to_string()))
}

/// What a device has said, or why the volume is not reverted. Whether one that stopped has recorded it, the record tells.
fn told<T>(answer: Option<Result<T, RevertError>>) -> Result<T, RpcError> {
    calls::told(answer.filter(|answer| !matches!(answer, Err(RevertError::Stopped))))
}

pub(super) async fn begin(app: &App, params: Option<Value>) -> RpcResult {
    let request: Begin = decode(params, invalid_parameters)?;
    let mirror = Mirrors::find(app, &request.name)?;
    let of = SnapshotId::new(&request.snapshot).map_err(|error| refuse(error.to_string()))?;
    let head = Head { id: head_id(&request.head)?, of };
    let (name, within_ns) = (request.name, wait_ns("within_ms", request.within_ms)?);
    let ready = app.core().call_async(mirror.home, move |core| {
        answer(Table::find(core, &name).map(|device| device.revert_begin(core, head, within_ns)))
    });
    Ok(members(&told(ready.await.flatten())?))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Commit {
    name: String,
    head: String,
    /// Who has prepared it.
    replicas: Vec<String>,
}

pub(super) async fn commit(app: &App, params: Option<Value>) -> RpcResult {
    let request: Commit = decode(params, invalid_parameters)?;
    let mirror = Mirrors::find(app, &request.name)?;
    let id = head_id(&request.head)?;
    let replicas = replica_set(&request.replicas)?;
    let name = request.name;
    let done = app.core().call_async(mirror.home, move |core| {
        answer(Table::find(core, &name).map(|device| device.revert_commit(core, id, replicas)))
    });
    let version = told(done.await.flatten())?;
    Ok(json!({ "version": version.0 }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Abort {
    name: String,
    head: String,
}

pub(super) async fn abort(app: &App, params: Option<Value>) -> RpcResult {
    let request: Abort = decode(params, invalid_parameters)?;
    let mirror = Mirrors::find(app, &request.name)?;
    let id = head_id(&request.head)?;
    let name = request.name;
    let done =
        app.core().call(mirror.home, move |core| Table::find(core, &name).map(|device| device.revert_abort(core, id)));
    match done.await.flatten() {
        Some(()) => Ok(json!(true)),
        None => Err(RpcError::errno(libc::ENODEV)),
    }
}
