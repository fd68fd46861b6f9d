//! The RPC method `addax_mirror_scrub_begin`.
//!
//! A scrub compares the data of all in-sync replicas, which verify their checksums. The state machine repairs any
//! corruption. `addax_mirror_get` reports the progress and the findings under `integrity`.
//!
//! *Failures.* Returns `ENODEV` if the mirror does not exist.

use engine_app::App;
use engine_app::rpc::{RpcError, RpcResult};
use engine_rpc::request::ScrubBegin;

use super::device::Table;
use super::{Mirrors, refuse};

pub(super) async fn begin(app: &App, request: ScrubBegin) -> RpcResult<()> {
    let mirror = Mirrors::find(app, &request.name)?;
    let size = mirror.bdev.size_bytes();
    if request.position > size {
        return Err(refuse(format!("position: {} is not allowed: 0 to {size}", request.position)));
    }
    let ScrubBegin { name, scrub, position, bytes_per_s } = request;
    let done = app.core().call(mirror.home, move |core| {
        Table::find(core, &name).map(|device| device.scrub_begin(core, scrub, position, bytes_per_s))
    });
    done.await.flatten().ok_or_else(|| RpcError::errno(libc::ENODEV))
}
