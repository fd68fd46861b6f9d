//! The RPC methods of scrubs: `addax_mirror_scrub_begin` and `addax_mirror_scrub_end`.
//!
//! *What it is.* All of a volume is read on all members and compared with its checksums; the core repairs what is
//! wrong. How far it is, what was found and where stands in `addax_mirror_get` under `integrity`.
//!
//! *When things fail.* `ENODEV` when there is no such mirror.

use serde::Deserialize;
use serde_json::{Value, json};

use super::device::{Device, Table};
use super::{Mirrors, refuse};
use crate::app::App;
use crate::bdev::Bdev as _;
use crate::reactor::Core;
use crate::rpc::params::{decode, invalid_parameters};
use crate::rpc::{RpcError, RpcResult};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Begin {
    name: String,
    /// Names this scrub, so that its caller knows it again.
    #[serde(default)]
    scrub: String,
    /// Where to begin, in bytes.
    #[serde(default)]
    position: u64,
    /// Most of the volume in a second, in bytes; 0: as fast as hosts hardly notice.
    #[serde(default)]
    bytes_per_s: u64,
}

pub(super) async fn begin(app: &App, params: Option<Value>) -> RpcResult {
    let request: Begin = decode(params, invalid_parameters)?;
    let mirror = Mirrors::find(app, &request.name)?;
    let size = mirror.bdev.num_blocks().saturating_mul(u64::from(mirror.block_size));
    if request.position > size {
        return Err(refuse(format!("position: {} is not allowed: 0 to {size}", request.position)));
    }
    let Begin { name, scrub, position, bytes_per_s } = request;
    on_device(app, &mirror, name, move |core, device| device.scrub_begin(core, scrub, position, bytes_per_s)).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct End {
    name: String,
}

pub(super) async fn end(app: &App, params: Option<Value>) -> RpcResult {
    let request: End = decode(params, invalid_parameters)?;
    let mirror = Mirrors::find(app, &request.name)?;
    on_device(app, &mirror, request.name, |core, device| device.scrub_end(core)).await
}

async fn on_device(
    app: &App,
    mirror: &super::Mirror,
    name: String,
    does: impl FnOnce(&Core, &std::rc::Rc<Device>) + Send + 'static,
) -> RpcResult {
    let done = app.core().call(mirror.home, move |core| Table::find(core, &name).map(|device| does(core, &device)));
    match done.await.flatten() {
        Some(()) => Ok(json!(true)),
        None => Err(RpcError::errno(libc::ENODEV)),
    }
}
