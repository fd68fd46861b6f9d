//! Unauthenticated peers use few resources and cannot lock out hosts.

use std::io::{Read, Write};
use std::net::TcpStream;

use nvme_target::target::target;
use nvme_wire::command::BlockRange;
use nvme_wire::fabrics::{CNTLID_DYNAMIC, ConnectResponse};
use nvme_wire::{IoCommand, Pdu, Sgl, Status};
use serde_json::json;

use super::engine::{Engine, HOST, SUBSYSTEM, TIMEOUT};
use super::host::{Controller, Queue};

#[test]
fn data_that_is_announced_and_never_sent_holds_no_buffer() {
    let engine = Engine::with_namespace();
    let free = || engine.on_control(|app| [4096, 128 << 10].map(|bytes| app.core().pool().free(bytes)));
    let mut unauthenticated = Queue::open(engine.addr, false);
    let before = free();
    let mut announce = |bytes| {
        unauthenticated.send(IoCommand::Write(BlockRange::new(0, 1)).to_sqe(0, 1, Sgl::transport(bytes)), &[]);
        unauthenticated.pdu().unwrap().0
    };
    for _ in 0..16 {
        assert!(matches!(announce(4096), Pdu::R2t(_)));
        assert!(matches!(announce(128 << 10), Pdu::CapsuleResp(cqe) if cqe.status() == Status::COMMAND_SEQUENCE_ERROR));
    }
    assert_eq!(free(), before);
    assert!(matches!(announce(512), Pdu::C2hTermReq(_)), "one command too many");
}

#[test]
fn handshakes_that_are_wrong_or_endless_are_ended_and_those_that_stall_are_counted() {
    let engine = Engine::with_namespace();
    let begin = |bytes: &[u8]| {
        let mut stream = TcpStream::connect(engine.addr).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let _ = stream.write_all(bytes);
        stream
    };
    let held = |count| while engine.on_control(|app| target(app).stats().unassociated) != count {};
    // A first message that announces 100 000 bytes.
    let endless = [&[22, 3, 1, 0x40, 0, 1, 1, 0x86, 0xA0][..], &[0; 16 << 10]].concat();
    let stalled: Vec<_> = (1..20).map(|bytes| begin(&endless[..bytes])).collect();
    held(stalled.len());
    for hello in [&endless[..], b"\x16\x03\x01\x00\x05\x01\x00\x00\x01x", b"\x16GET / HTTP/1.1"] {
        let _ = begin(hello).read_to_end(&mut Vec::new());
    }
    // The timeout did not close it, because the timeout would have closed the older connections first.
    assert!(engine.on_control(|app| target(app).stats().unassociated) >= stalled.len());
    assert_eq!(Controller::connect(engine.addr).io_queue(1).io(IoCommand::Flush, 0, &[]).0.status(), Status::SUCCESS);
    drop(stalled);
    held(0);
}

#[test]
fn an_unauthenticated_queue_executes_nothing_even_if_another_is_authenticated() {
    let engine = Engine::with_namespace();
    let controller = Controller::connect(engine.addr);
    let mut before = controller.io_queue(1);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "DHHC-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:").unwrap();
    engine.ok("keyring_file_add_key", json!({ "name": "k", "path": file.path() }));
    engine.ok("nvmf_subsystem_set_keys", json!({ "nqn": SUBSYSTEM, "host": HOST, "dhchap_key": "k" }));

    let read = IoCommand::Read(BlockRange::new(0, 1));
    let (cqe, data) = controller.io_queue(2).io(read, 512, &[]);
    assert_eq!((cqe.status(), data), (Status::AUTHENTICATION_REQUIRED, Vec::new()));
    let mut admin = Queue::open(engine.addr, false);
    assert!(ConnectResponse::from_dw0(admin.connect_as(HOST, SUBSYSTEM, 0, CNTLID_DYNAMIC, 0).dw0.get()).auth_required);
    assert_eq!(admin.identify(1, 0).0.status(), Status::AUTHENTICATION_REQUIRED);
    assert_eq!(before.io(read, 512, &[]).0.status(), Status::SUCCESS);
}
