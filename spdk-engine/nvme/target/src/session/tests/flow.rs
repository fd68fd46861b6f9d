//! Slots, flow control, buffers, aborts, draining.

use engine_rpc::nvme::IN_CAPSULE_BYTES;
use nvme_wire::Status;
use nvme_wire::command::opcode::io;

use super::super::{Abort, BufferQuota, Completion, HeldBuffers, OUTPUT_BYTES_MAX, Session, Target};
use super::host::{Got, Host, LIMITS, command, feed, pool};
use crate::options::TransportOptions;

fn connect(host: &mut Host, session: &mut Session, flow_control: bool) -> Got {
    feed(session, &host.capsule(&command(io::FLUSH, 0, 0), &[]));
    let slot = session.next_command().unwrap();
    session.complete_connect(slot, false, 3, flow_control, 0x1234);
    host.collect(session).pop().unwrap()
}

fn sqhd(got: &Got) -> u16 {
    match got {
        Got::Response(cqe) => cqe.sqhd.get(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn queue_head_goes_round_with_flow_control() {
    let (mut host, mut session) = Host::connected(0, false, false);
    assert_eq!(sqhd(&connect(&mut host, &mut session, true)), 1);
    let mut heads = Vec::new();
    for cid in 1..6 {
        feed(&mut session, &host.capsule(&command(io::FLUSH, cid, 0), &[]));
        let slot = session.next_command().unwrap();
        session.complete(slot, Status::SUCCESS.into());
        heads.push(sqhd(&host.collect(&mut session)[0]));
    }
    assert_eq!(heads, [2, 3, 0, 1, 2]);
}

#[test]
fn success_without_response_only_when_flow_control_is_off() {
    for flow_control in [true, false] {
        let (mut host, mut session) = Host::connected(0, false, false);
        let connected = connect(&mut host, &mut session, flow_control);
        assert_eq!(sqhd(&connected), if flow_control { 1 } else { 0xFFFF });
        let mut read = |completion: Completion| {
            feed(&mut session, &host.capsule(&command(io::READ, 9, 512), &[]));
            let slot = session.next_command().unwrap();
            session.data(slot).unwrap().fill(7);
            session.complete(slot, completion);
            host.collect(&mut session)
        };
        let plain = read(Completion::dw0(0));
        let Got::Data(data, bytes) = &plain[0] else { panic!("{plain:?}") };
        assert_eq!((data.success, data.last, plain.len()), (!flow_control, true, 1 + usize::from(flow_control)));
        assert_eq!(bytes, &vec![7; 512]);
        let with_result = read(Completion::dw0(5));
        let Got::Data(data, _) = &with_result[0] else { panic!("{with_result:?}") };
        assert!(!data.success && with_result.len() == 2);
        let failed = read(Status::LBA_OUT_OF_RANGE.into());
        assert!(matches!(&failed[..], [Got::Response(cqe)] if cqe.status() == Status::LBA_OUT_OF_RANGE));
    }
}

#[test]
fn the_queues_of_a_stalled_controller_leave_buffers_for_others() {
    let pool = pool(1, 32);
    let fill_queue = |held: &HeldBuffers| {
        let mut host = Host::new(0, false, false);
        let mut session = Session::new(LIMITS, pool.clone());
        session.set_quota(BufferQuota::default(), held.clone());
        feed(&mut session, &host.ic_req());
        session.next_command();
        host.collect(&mut session);
        for cid in 1..=8 {
            feed(&mut session, &host.capsule(&command(io::READ, cid, 65_536), &[]));
        }
        let started = std::iter::from_fn(|| session.next_command()).count();
        (session, started)
    };
    let stalled = HeldBuffers::default();
    let (mut queues, started): (Vec<Session>, Vec<usize>) = (0..6).map(|_| fill_queue(&stalled)).unzip();
    assert_eq!([0, 0, 2, 2].map(|index| queues[index].retry_buffers_after_delay()), [false, false, false, true]);
    assert_eq!(started, [8, 8, 1, 1, 1, 1]);
    assert_eq!(fill_queue(&HeldBuffers::default()).1, 7);
    drop(queues);
    assert_eq!(fill_queue(&stalled).1, 8);
}

#[test]
fn commands_get_buffers_in_order_of_arrival() {
    let mut host = Host::new(0, false, false);
    let mut session = Session::new(LIMITS, pool(1, 1));
    feed(&mut session, &host.ic_req());
    session.next_command();
    host.collect(&mut session);
    for cid in 1..=4 {
        feed(&mut session, &host.capsule(&command(io::READ, cid, 8192), &[]));
    }
    let mut order = Vec::new();
    while let Some(slot) = session.next_command() {
        order.push(session.sqe(slot).cid.get());
        assert_eq!(session.next_command(), None, "one buffer, one command");
        assert_eq!(session.is_starved(), order.len() < 4);
        session.complete(slot, Completion::dw0(0));
        host.collect(&mut session);
        session.retry_buffers();
    }
    assert_eq!(order, [1, 2, 3, 4]);
}

#[test]
fn an_aborted_command_is_answered_at_once_or_after_its_data_and_never_given_out() {
    let mut host = Host::new(0, false, false);
    let mut session = Session::new(LIMITS, pool(1, 1));
    feed(&mut session, &host.ic_req());
    session.next_command();
    host.collect(&mut session);
    for cid in [1, 2, 3] {
        feed(&mut session, &host.capsule(&command(io::WRITE, cid, 8192), &[]));
    }
    assert_eq!(session.next_command(), None);
    assert_eq!([1, 2, 2].map(|cid| session.abort(cid)), [Abort::Cancelled, Abort::Cancelled, Abort::Unknown]);
    let got = host.collect(&mut session);
    assert!(matches!(&got[..], [Got::R2t(r2t), Got::Response(cqe)]
        if r2t.cid == 1 && cqe.cid.get() == 2 && cqe.status() == Status::ABORTED_BY_REQUEST));
    feed(&mut session, &host.h2c(1, 1, 0, &[0; 8192], true));
    assert_eq!(session.next_command(), None);
    let got = host.collect(&mut session);
    assert!(matches!(&got[..], [Got::Response(cqe), Got::R2t(r2t)]
        if r2t.cid == 3 && cqe.cid.get() == 1 && cqe.status() == Status::ABORTED_BY_REQUEST));
}

#[test]
fn in_capsule_data_needs_no_pool() {
    let mut host = Host::new(0, false, false);
    let mut session = Session::new(LIMITS, pool(1, 1));
    feed(&mut session, &host.ic_req());
    session.next_command();
    host.collect(&mut session);
    for cid in 1..=4 {
        let sqe = nvme_wire::Sqe::new(io::WRITE, cid, 1, nvme_wire::Sgl::in_capsule(4096));
        feed(&mut session, &host.capsule(&sqe, &[cid as u8; 4096]));
        let slot = session.next_command().unwrap();
        assert_eq!(session.data(slot).unwrap().to_vec(), vec![cid as u8; 4096]);
    }
}

#[test]
fn database_pages_take_one_round_trip_and_do_not_exhaust_the_pool() {
    let options = TransportOptions { in_capsule_data_size: IN_CAPSULE_BYTES, ..TransportOptions::default() };
    let pool = pool(8, 8);
    let mut host = Host::new(0, true, true);
    let mut session = Session::new(options.limits(), pool.clone());
    feed(&mut session, &host.ic_req());
    session.next_command();
    host.collect(&mut session);
    feed(&mut session, &host.capsule(&command(io::FLUSH, 0, 0), &[]));
    let slot = session.next_command().unwrap();
    session.complete_connect(slot, false, 127, true, 0);
    host.collect(&mut session);
    let mut held = Vec::new();
    for cid in 0..100 {
        let data = vec![cid as u8; 8192 << (cid % 2)];
        let sqe = nvme_wire::Sqe::new(io::WRITE, cid, 1, nvme_wire::Sgl::in_capsule(data.len() as u32));
        for segment in host.capsule(&sqe, &data).chunks(1448) {
            assert_eq!(session.next_command(), None);
            feed(&mut session, segment);
        }
        held.push((session.next_command().unwrap(), data));
    }
    assert_eq!(host.collect(&mut session), [], "the target has sent an R2T");
    assert_eq!(pool.free(128 << 10), 4);
    assert!(held.iter().all(|(slot, data)| session.data(*slot).unwrap().to_vec() == *data));
}

#[test]
fn stopping_keeps_what_executes() {
    let (mut host, mut session) = Host::connected(0, false, false);
    for cid in [1, 2] {
        feed(&mut session, &host.capsule(&command(io::READ, cid, 512), &[]));
    }
    feed(&mut session, &host.capsule(&command(io::WRITE, 3, 512), &[]));
    let slot = session.next_command().unwrap();
    session.stop();
    assert_eq!(session.next_command(), None);
    assert_eq!(session.executing(), 1);
    assert_eq!(session.sqe(slot).cid.get(), 1);
    session.complete(slot, Status::SUCCESS.into());
    assert_eq!(session.executing(), 0);
    assert!(host.collect(&mut session).is_empty());
}

#[test]
fn clogged_output_stops_the_input() {
    let mut host = Host::new(0, false, false);
    let mut session = Session::new(super::super::Limits { depth: 128, ..LIMITS }, pool(1, 64));
    feed(&mut session, &host.ic_req());
    session.next_command();
    host.collect(&mut session);
    let mut sent = 0;
    while !session.is_clogged() {
        sent += 1;
        feed(&mut session, &host.capsule(&command(io::READ, sent, 131_072), &[]));
        let slot = session.next_command().unwrap();
        session.complete(slot, Completion::dw0(0));
    }
    assert!(usize::from(sent) * 131_072 > OUTPUT_BYTES_MAX - 131_072);
    assert!(matches!(session.target(), Target::Paused));
    assert_eq!(session.next_command(), None);
    host.collect(&mut session);
    assert!(!session.is_clogged() && matches!(session.target(), Target::Scratch(_)));
}
