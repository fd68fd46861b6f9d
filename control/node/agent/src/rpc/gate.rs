//! RPC methods for the gate of a loading volume, which [`engine_rpc::gate`] describes.

use std::ops::Range;
use std::time::Duration;

use engine_rpc::frontend::NbdExport;
use engine_rpc::gate::{
    ByteRange, CloseGate, Demands, GateState, GateStatus, UPDATE_RANGES_MAX, UpdateGate, WaitDemands,
};
use engine_rpc::request::Name;
use serde_json::json;

use super::{CALL_DEADLINE, Client, RpcError};

impl Client {
    /// Gates the first `size_bytes` of a mirror, unless they are gated already.
    pub(crate) async fn addax_mirror_gate_close(&self, mirror: &str, size_bytes: u64) -> Result<(), RpcError> {
        let params = json!(CloseGate { name: mirror.to_owned(), size_bytes });
        self.call("addax_mirror_gate_close", params, CALL_DEADLINE).await.map(drop)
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
            let params = json!(UpdateGate { name: mirror.to_owned(), readable, writable, failed });
            self.call("addax_mirror_gate_update", params, CALL_DEADLINE).await?;
        }
        Ok(())
    }

    /// Opens the gate of a mirror permanently, if it has a closed one.
    pub(crate) async fn open_closed_gate(&self, mirror: &str) -> Result<(), RpcError> {
        let params = json!(Name { name: mirror.to_owned() });
        let gate: GateStatus = self.call_as("addax_mirror_gate_get", params.clone(), CALL_DEADLINE).await?;
        if gate.state == GateState::Closed {
            self.call("addax_mirror_gate_open", params, CALL_DEADLINE).await?;
        }
        Ok(())
    }

    /// Returns the held I/O that follows `after`, and waits at most `timeout` for the first one.
    pub(crate) async fn addax_mirror_gate_wait_demands(
        &self,
        mirror: &str,
        after: u64,
        timeout: Duration,
    ) -> Result<Demands, RpcError> {
        let params = json!(WaitDemands { name: mirror.to_owned(), after, timeout_ms: timeout.as_millis() as u64 });
        self.call_as("addax_mirror_gate_wait_demands", params, timeout + CALL_DEADLINE).await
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
        self.call("addax_nbd_add_export", json!(export), CALL_DEADLINE).await.map(drop)
    }
}
