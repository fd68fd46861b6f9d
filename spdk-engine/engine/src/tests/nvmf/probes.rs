//! The target responds to the probes of other nodes' agents.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use engine_rpc::probe::{FRAME_BYTES_MAX, HEADER_BYTES, frame};
use nvme_target::limits::CONNECTING_MAX;
use serde_json::json;

use super::engine::{Engine, SUBSYSTEM};

fn connect(engine: &Engine) -> TcpStream {
    let stream = TcpStream::connect(engine.addr).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream
}

fn exchange(stream: &mut TcpStream, request: &[u8]) -> std::io::Result<Vec<u8>> {
    stream.write_all(request)?;
    let mut response = vec![1; request.len()];
    stream.read_exact(&mut response).map(|()| response)
}

#[test]
fn a_probe_gets_zeroes_of_its_own_length_even_without_a_subsystem() {
    let engine = Engine::with_namespace();
    for _ in 0..2 {
        engine.ok("addax_nvmf_listen_for_probes", json!({ "address": engine.addr }));
    }
    engine.ok("nvmf_delete_subsystem", json!({ "nqn": SUBSYSTEM }));
    let mut stream = connect(&engine);
    for bytes in [HEADER_BYTES, 1448, FRAME_BYTES_MAX] {
        let mut request = frame(bytes);
        request[HEADER_BYTES..].fill(0xaa);
        assert_eq!(exchange(&mut stream, &request).unwrap(), frame(bytes));
    }
    let mut oversized = frame(HEADER_BYTES);
    oversized[HEADER_BYTES - 2..].fill(0xff);
    assert!(exchange(&mut stream, &oversized).is_err());
}

#[test]
fn a_flood_of_idle_connections_does_not_end_a_probing_connection() {
    let engine = Engine::with_namespace();
    engine.ok("addax_nvmf_set_limits", json!({ "unauthenticated_per_sec": 0 }));
    let mut prober = connect(&engine);
    let mut flood = Vec::new();
    for count in 0..CONNECTING_MAX + 100 {
        if count % 50 == 0 {
            exchange(&mut prober, &frame(1448)).unwrap();
        }
        flood.push(connect(&engine));
    }
    assert_eq!(flood[0].read(&mut [0]).unwrap_or(0), 0, "the oldest idle connection is evicted");
    exchange(&mut prober, &frame(1448)).unwrap();
}
