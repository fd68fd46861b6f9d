//! Responds to the probes of other nodes' agents ([`engine_rpc::probe`]).
//!
//! *Invariants.* A probe needs no authentication, because it reaches no subsystem and its response contains nothing but
//! its length. The response is no longer than the request. Probing connections have a pool of their own, so that a flood
//! of idle connections cannot make a node appear dead to the nodes that watch it. No probe gets a response while a data
//! core hangs (see `liveness`).

use std::io;

use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::socket::Socket;
use engine_rpc::probe::{HEADER_BYTES, MAGIC, frame, frame_bytes};

/// Pause after each [`BURST`] of probes on one connection.
const PAUSE_NS: Nanos = 100 * NANOS_PER_MS;
const BURST: u32 = 16;

/// Serves a connection whose first byte has been received, until it fails or sends an invalid frame. Calls `on_probe`
/// for each complete frame.
pub async fn serve(socket: Socket, on_probe: impl Fn()) -> io::Result<()> {
    let mut header = [MAGIC[0]; HEADER_BYTES];
    socket.receive(&mut header[1..]).await?;
    let mut count = 0;
    while let Some(bytes) = frame_bytes(&header) {
        socket.receive(&mut vec![0; bytes - HEADER_BYTES]).await?;
        on_probe();
        // To other nodes, a process with a hung data core must look like a frozen one.
        if !engine_app::liveness::has_hung_core(socket.core()) {
            socket.send(&frame(bytes), None).await?;
        }
        // A peer that sends without waiting must not occupy the control core.
        count = (count + 1) % BURST;
        if count == 0 {
            socket.core().sleep(PAUSE_NS).await;
        }
        socket.receive(&mut header).await?;
    }
    Ok(())
}
