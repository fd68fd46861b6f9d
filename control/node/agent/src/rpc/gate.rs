//! RPC methods for the gate of a loading volume, which [`engine_rpc::gate`] describes.

use std::ops::Range;

use engine_rpc::frontend::NbdExport;
use engine_rpc::gate::{ByteRange, CloseGate, GateState, UPDATE_RANGES_MAX, UpdateGate};
use engine_rpc::method;
use engine_rpc::request::Name;

use super::{Client, RpcError};

impl Client {
    /// Gates the first `size_bytes` of a mirror, unless they are gated already.
    pub(crate) async fn addax_mirror_gate_close(&self, mirror: &str, size_bytes: u64) -> Result<(), RpcError> {
        let params = CloseGate { name: mirror.to_owned(), size_bytes };
        self.request(method::addax_mirror_gate_close.without_result(), &params).await
    }

    /// Marks ranges as readable, writable and failed, in this order and in as many calls as necessary.
    pub(crate) async fn addax_mirror_gate_update(
        &self,
        mirror: &str,
        readable: &[Range<u64>],
        writable: &[Range<u64>],
        failed: &[Range<u64>],
    ) -> Result<(), RpcError> {
        let mut lists = [readable.iter(), writable.iter(), failed.iter()];
        while lists.iter().any(|list| list.len() > 0) {
            let mut room = UPDATE_RANGES_MAX;
            let [readable, writable, failed] = lists.each_mut().map(|list| {
                let convert = |range: &Range<u64>| ByteRange { offset: range.start, length: range.end - range.start };
                let taken: Vec<_> = list.take(room).map(convert).collect();
                room -= taken.len();
                taken
            });
            let params = UpdateGate { name: mirror.to_owned(), readable, writable, failed };
            self.request(method::addax_mirror_gate_update.without_result(), &params).await?;
        }
        Ok(())
    }

    /// Opens the gate of a mirror permanently, if it has a closed one.
    pub(crate) async fn open_closed_gate(&self, mirror: &str) -> Result<(), RpcError> {
        let params = Name::new(mirror);
        let gate = self.request(method::addax_mirror_gate_get, &params).await?;
        if gate.state == GateState::Closed {
            self.request(method::addax_mirror_gate_open.without_result(), &params).await?;
        }
        Ok(())
    }

    /// Creates a temporary NBD export that writes to a mirror below its gate.
    pub(crate) async fn add_fill_export(&self, socket: &str, name: &str, mirror: &str) -> Result<(), RpcError> {
        let export = NbdExport {
            address: socket.to_owned(),
            name: name.to_owned(),
            bdev_name: mirror.to_owned(),
            temporary: true,
            fill: true,
            ..NbdExport::default()
        };
        self.request(method::addax_nbd_add_export, &export).await
    }
}
