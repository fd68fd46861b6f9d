//! The two adapters of `addax-spdk`, without an agent.

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use e2e::engine::Engine;
use e2e::load::Load;
use e2e::nvme_tcp::{Namespace, Refused};
use e2e::spdk::free_port;
use nvme_test_host::{Host, Names, Queue, WireError, configure};
use nvme_wire::admin::{AdminCommand, GetLogPage};
use nvme_wire::command::{Fuse, opcode};
use nvme_wire::fabrics::{CNTLID_DYNAMIC, Connect};
use nvme_wire::identify::ControllerData;
use nvme_wire::log::lid;
use nvme_wire::namespace::NamespaceData;
use nvme_wire::pdu::H2cData;
use nvme_wire::property::Configuration;
use nvme_wire::{DISCOVERY_NQN, Pdu, Sgl, Sqe};
use serde_json::{Value, json};

const NQN: &str = "nqn.2026-11.io.addax:volume:v";
const HOST: &str = "nqn.2026-11.io.addax:host:h";
const SIZE: u64 = 8 << 20;

fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + Duration::from_secs(90);
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        assert!(Instant::now() < until, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Creates SPDK's bdev `name` on a file, with 512-byte blocks.
fn drive(engine: &Engine, name: &str) -> File {
    let path = engine.directory().join(name);
    let file = File::create(&path).unwrap();
    file.set_len(4 * SIZE).unwrap();
    engine.spdk("bdev_aio_create", json!({"name": name, "filename": path, "block_size": 512})).unwrap();
    file
}

fn import(engine: &Engine, name: &str, spdk_name: &str) {
    engine.rpc("addax_spdk_import_bdev", json!({"name": name, "spdk_name": spdk_name})).unwrap();
}

fn export(engine: &Engine, name: &str) -> u16 {
    engine.rpc("addax_spdk_export_bdev", json!({"name": name})).unwrap();
    engine.export(name, NQN, free_port().unwrap()).unwrap().port()
}

/// SPDK denies a host until its previous connection is gone.
fn connect(port: u16) -> Namespace {
    eventually("a connection", || Namespace::connect(port, NQN, 1).ok())
}

fn wait_for_writes(engine: &Engine, bdev: &str) {
    let count =
        || engine.spdk("bdev_get_iostat", json!({"names": [bdev]})).unwrap()["bdevs"][0]["num_write_ops"].as_u64();
    let goal = count().map(|count| count + 100);
    eventually("writes", || (count() > goal).then_some(()));
}

/// Runs a mirror over two drives through I/O, the removal of a drive, the replacement of the mirror, and shutdown.
fn life_cycle(wrapper: Option<&str>, args: &[&str]) {
    let mut engine = Engine::start_binary("addax-spdk", wrapper.map(str::to_owned), args).unwrap();
    for name in ["a", "b"] {
        drive(&engine, name);
        import(&engine, name, name);
    }
    // The metadata of an lvstore is on the heap, so it needs bounce buffers.
    engine.rpc("bdev_lvol_create_lvstore", json!({"bdev_name": "a", "lvs_name": "s", "cluster_sz": 1 << 20})).unwrap();
    let lvol = json!({"lvs_name": "s", "lvol_name": "l", "size_in_mib": SIZE >> 20, "thin_provision": true});
    let lvol = engine.rpc("bdev_lvol_create", lvol).unwrap().as_str().unwrap().to_owned();
    engine.mirror("v", &[&lvol, "b"], SIZE).unwrap();
    let port = export(&engine, "v");

    let mut host = connect(port);
    let mut data: Vec<u8> = (0..1_u32 << 18).flat_map(u32::to_le_bytes).collect();
    host.write(0, &data).unwrap();
    host.write_zeroes(1, 1).unwrap();
    host.deallocate(2, 1).unwrap();
    host.flush().unwrap();
    data[4096..3 * 4096].fill(0);
    assert!(host.read(0, 256).unwrap() == data);
    assert!(std::fs::read(engine.directory().join("b")).unwrap()[..data.len()] == data);

    let workload = "--rw randrw --bs 16k --qd 8 --connections 2 --offset 1M --time 10m";
    let start_load =
        || Load::start(([127, 0, 0, 1], port).into(), NQN, &workload.split(' ').collect::<Vec<_>>()).unwrap();
    let load = start_load();
    wait_for_writes(&engine, "b");
    std::thread::scope(|scope| {
        scope.spawn(|| engine.spdk("bdev_aio_delete", json!({"name": "b"})).unwrap());
        let update = eventually("a membership update", || {
            let mut batch = engine.rpc("addax_wait_events", json!({"after": 0, "timeout_ms": 0})).unwrap();
            batch["events"]
                .as_array_mut()?
                .iter_mut()
                .find(|event| event["type"] == "membership_update")
                .map(Value::take)
        });
        assert_eq!(update["next"]["in_sync"], json!([lvol]));
        let outcome = json!({"name": "v", "update": update["update"], "outcome": "committed"});
        engine.rpc("addax_mirror_complete_update", outcome).unwrap();
    });
    eventually("the removal", || engine.rpc("bdev_get_bdevs", json!({"name": "b"})).err());
    wait_for_writes(&engine, "a");
    assert_eq!(load.stop().unwrap().errors, 0);

    // Without its mirror, the namespace stays, and a command closes the connection instead of failing.
    engine.rpc("addax_mirror_delete", json!({"name": "v"})).unwrap();
    let error = host.read(0, 1).unwrap_err();
    assert!(!error.is::<Refused>(), "{error:#}");
    let error = engine.rpc("addax_spdk_unexport_bdev", json!({"name": "v"})).unwrap_err();
    assert!(error.to_string().contains("still a namespace"), "{error:#}");
    engine.spdk("nvmf_delete_subsystem", json!({"nqn": NQN})).unwrap();
    engine.rpc("addax_spdk_unexport_bdev", json!({"name": "v"})).unwrap();

    engine.rpc("addax_spdk_release_bdev", json!({"name": "a"})).unwrap();
    import(&engine, "a", "a");
    engine.rpc("bdev_wait_for_examine", Value::Null).unwrap();
    engine.rpc("bdev_malloc_delete", json!({"name": format!("{lvol}-meta")})).unwrap();
    engine.mirror("v", &[&lvol], SIZE).unwrap();
    engine.rpc("addax_spdk_export_bdev", json!({"name": "v"})).unwrap();
    engine.export("v", NQN, port).unwrap();
    assert!(connect(port).read(0, 256).unwrap() == data);

    let _load = start_load();
    wait_for_writes(&engine, "a");
    assert!(engine.terminate().unwrap(), "{}", engine.log());
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn a_mirror_runs_on_several_polled_reactors() {
    life_cycle(None, &["-m", "0x3"]);
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn a_mirror_runs_on_several_reactors_in_interrupt_mode() {
    life_cycle(None, &["-m", "0x3", "--interrupt-mode"]);
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn the_adapters_make_no_invalid_memory_access() {
    // `tests/support/scripts/setup.sh` installs this valgrind. It cannot see that io_uring initializes buffers.
    let valgrind = concat!(
        "env PATH=/opt/addax-valgrind/bin:\"$PATH\" valgrind -q --error-exitcode=9 --fair-sched=yes ",
        "--undef-value-errors=no --suppressions='",
        env!("CARGO_MANIFEST_DIR"),
        "/tests/spdk/valgrind.supp'"
    );
    life_cycle(Some(valgrind), &["-m", "0x3", "--interrupt-mode"]);
}

/// Creates a bdev that forwards all I/O to `base` without a delay.
fn pass_through(engine: &Engine, name: &str, base: &str) {
    let params = json!({"name": name, "base_bdev_name": base, "avg_read_latency": 0, "p99_read_latency": 0,
        "avg_write_latency": 0, "p99_write_latency": 0});
    engine.rpc("bdev_delay_create", params).unwrap();
}

/// SPDK passes the flag to a bdev module only as an unnamed bit or not at all, so a new version could drop it unnoticed.
#[test]
#[ignore = "needs SPDK_DIR"]
fn rule_28_flushes_and_forced_unit_access_reach_the_drive() {
    let engine = Engine::start_binary("addax-spdk", None, &[]).unwrap();
    drive(&engine, "a");
    engine.spdk("bdev_error_create", json!({"base_name": "a"})).unwrap();
    import(&engine, "lower", "EE_a");
    pass_through(&engine, "v", "lower");
    let mut host = connect(export(&engine, "v"));
    // The larger write does not fit into a capsule.
    for bytes in [4096, 64 << 10] {
        let failures = json!({"name": "EE_a", "io_type": "flush", "error_type": "failure", "num": 3});
        engine.spdk("bdev_error_inject_error", failures).unwrap();
        host.fua = false;
        host.write(0, &vec![1; bytes]).unwrap();
        host.write_zeroes(0, 1).unwrap();
        assert!(host.flush().unwrap_err().is::<Refused>());
        host.fua = true;
        assert!(host.write(0, &vec![2; bytes]).unwrap_err().is::<Refused>());
        assert!(host.write_zeroes(0, 1).unwrap_err().is::<Refused>());
        host.write(0, &vec![3; bytes]).unwrap();
        host.write_zeroes(0, 1).unwrap();
    }
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn an_import_follows_its_drive_and_rejects_an_unsuitable_one() {
    let engine = Engine::start_binary("addax-spdk", None, &["--interrupt-mode"]).unwrap();
    let file = drive(&engine, "a");
    import(&engine, "a", "a");
    file.set_len(8 * SIZE).unwrap();
    engine.spdk("bdev_aio_rescan", json!({"name": "a"})).unwrap();
    let blocks = || engine.rpc("bdev_get_bdevs", json!({"name": "a"})).unwrap()[0]["num_blocks"].as_u64();
    eventually("the new size", || blocks().filter(|blocks| *blocks == 8 * SIZE / 4096));

    engine.spdk("bdev_null_create", json!({"name": "large", "num_blocks": 1024, "block_size": 8192})).unwrap();
    for (spdk_name, reason) in
        [("a", "not permitted"), ("missing", "No such device"), ("large", "blocks of 8192 bytes")]
    {
        let error = engine.rpc("addax_spdk_import_bdev", json!({"name": "x", "spdk_name": spdk_name})).unwrap_err();
        assert!(error.to_string().contains(reason), "{error:#}");
    }
    // This would wait for a descriptor that the rejected import had left open.
    engine.spdk("bdev_null_delete", json!({"name": "large"})).unwrap();
}

/// Serves a drive on a transport that asks for zero copy, as an agent of version 0.1 does.
fn serve() -> (Engine, SocketAddr) {
    let engine = Engine::start_binary("addax-spdk", None, &["--interrupt-mode"]).unwrap();
    engine.spdk("nvmf_create_transport", json!({"trtype": "TCP", "zcopy": true})).unwrap();
    drive(&engine, "a");
    import(&engine, "lower", "a");
    pass_through(&engine, "v", "lower");
    let port = export(&engine, "v");
    (engine, ([127, 0, 0, 1], port).into())
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn zero_copy_stays_off_and_a_read_after_a_rejected_connect_fails() {
    let (engine, address) = serve();
    let mut peer = Queue::open(address).unwrap();
    let connect = Connect { qid: 1, sqsize: 31, ..Connect::default() };
    let (sqe, data) = Names::new(NQN, HOST).connect_command(connect, 77).unwrap();
    assert!(!peer.execute(sqe, &data).unwrap().0.status().is_success());
    peer.read(0, 1, 4096).unwrap_err();
    assert_eq!(engine.spdk("nvmf_get_transports", Value::Null).unwrap()[0]["zcopy"], false);
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn an_oversized_buffer_returns_no_earlier_data() {
    const BYTES: u32 = 128 << 10;
    let (_engine, address) = serve();
    let host = Host::connect(address, Names::new(NQN, HOST), 0).unwrap();
    let mut queue = host.io_queue(1, 32).unwrap();
    let read = Queue::read_command(0, 1, BYTES);
    queue.write(0, BYTES / 4096, &vec![7; BYTES as usize]).unwrap();
    let (_, data) = queue.execute(read, &[]).unwrap();
    assert_eq!(data.len(), BYTES as usize);
    assert!(data[4096..].iter().all(|byte| *byte == 0));
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn rule_17_only_an_authenticated_controller_excludes_another() {
    let (engine, address) = serve();
    let keyed = add_keyed_host(&engine);
    let mut peer = Queue::open(address).unwrap();
    let (sqe, data) = keyed.connect_command(Connect { sqsize: 31, ..Connect::default() }, CNTLID_DYNAMIC).unwrap();
    assert!(peer.execute(sqe, &data).unwrap().0.status().is_success());
    let enable = configure(Configuration::enabled()).to_sqe(0, Sgl::NONE);
    assert!(!peer.execute(enable, &[]).unwrap().0.status().is_success());

    let connect = || Host::connect(address, Names { host_id: keyed.host_id, ..Names::new(NQN, HOST) }, 0);
    let first = connect().unwrap();
    assert!(matches!(connect(), Err(WireError::Refused { .. })));
    drop(first);
    eventually("the next controller", || connect().ok());
}

fn add_keyed_host(engine: &Engine) -> Names {
    let path = engine.directory().join("key");
    std::fs::write(&path, "DHHC-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:").unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    engine.spdk("keyring_file_add_key", json!({"name": "key", "path": path})).unwrap();
    let keyed = Names::new(NQN, "nqn.2026-11.io.addax:host:keyed");
    engine.spdk("nvmf_subsystem_add_host", json!({"nqn": NQN, "host": keyed.host, "dhchap_key": "key"})).unwrap();
    keyed
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn compare_copy_and_reservations_are_neither_advertised_nor_accepted() {
    let (_engine, address) = serve();
    let mut host = Host::connect(address, Names::new(NQN, HOST), 0).unwrap();
    let mut identify = Sqe::new(opcode::admin::IDENTIFY, 0, 0, Sgl::transport(4096));
    identify.cdw10 = 1_u32.into();
    let (_, data) = host.admin().execute(identify, &[]).unwrap();
    let controller = ControllerData::parse(&data).unwrap();
    const ONCS_COMPARE_RESERVATIONS_COPY: u16 = 1 | 1 << 5 | 1 << 8;
    assert_eq!((controller.oncs & ONCS_COMPARE_RESERVATIONS_COPY, controller.fuses), (0, 0));
    let identify = Sqe::new(opcode::admin::IDENTIFY, 0, 1, Sgl::transport(4096));
    let (_, data) = host.admin().execute(identify, &[]).unwrap();
    assert_eq!(NamespaceData::parse(&data).unwrap().rescap, 0);
    let mut queue = host.io_queue(1, 32).unwrap();
    for (name, code) in [
        ("Compare", 0x05),
        ("Reservation Register", 0x0D),
        ("Reservation Report", 0x0E),
        ("Reservation Acquire", 0x11),
        ("Reservation Release", 0x15),
        ("Copy", 0x19),
    ] {
        let command = Sqe::new(code, 0, 1, Sgl::transport(4096));
        let status = queue.execute(command, &[0; 4096]).unwrap().0.status();
        assert!(status.is(nvme_wire::Status::INVALID_OPCODE), "{name}: {status}");
    }
    queue.read(0, 1, 4096).unwrap();
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn a_connect_needs_its_data_and_an_otherwise_idle_queue() {
    let (_engine, address) = serve();
    let names = Names::new(NQN, HOST);
    let (sqe, data) = names.connect_command(Connect { sqsize: 31, ..Connect::default() }, CNTLID_DYNAMIC).unwrap();
    let with_length = |bytes| Sqe { dptr: Sqe::new(0, 0, 0, Sgl::transport(bytes)).dptr, ..sqe };
    for bytes in [0, 4, 1020] {
        let mut peer = Queue::open(address).unwrap();
        assert!(!peer.execute(with_length(bytes), &data[..bytes as usize]).unwrap().0.status().is_success());
    }
    // The first Connect stays in the queue, because the peer ignores the request for its data.
    let mut peer = Queue::open(address).unwrap();
    peer.send(with_length(1024), &data).unwrap();
    peer.pdu().unwrap();
    assert!(!peer.execute(sqe, &data).unwrap().0.status().is_success());
    Host::connect(address, names, 0).unwrap();
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn idle_connections_do_not_exhaust_the_heap() {
    let (_engine, address) = serve();
    let host = Host::connect(address, Names::new(NQN, HOST), 0).unwrap();
    // Together, these connections would need more than twice the heap.
    let mut peers: Vec<_> = (0..600).map(|_| Queue::open(address).unwrap()).collect();
    host.io_queue(1, 32).unwrap().read(0, 1, 4096).unwrap();
    peers[0].pdu().unwrap_err();
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn peers_that_withhold_data_do_not_exhaust_the_buffers() {
    const BYTES: u32 = 128 << 10;
    let (_engine, address) = serve();
    let host = Host::connect(address, Names::new(NQN, HOST), 0).unwrap();
    let mut queue = host.io_queue(1, 32).unwrap();
    let write = Sqe::new(opcode::io::WRITE, 0, 1, Sgl::transport(BYTES));
    let mut peers = Vec::new();
    // A peer either asks for as many buffers as SPDK's queue allows, or stays within the limit.
    for commands in [[127; 16], [8; 16], [8; 16], [8; 16], [8; 16]].concat() {
        let mut peer = Queue::open(address).unwrap();
        for _ in 0..commands {
            // The target may already have closed the connection.
            peer.send(write, &[]).ok();
        }
        peer.pdu().ok();
        peers.push(peer);
        queue.write(0, BYTES / 4096, &vec![7; BYTES as usize]).unwrap();
    }
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn a_header_that_the_transport_would_mishandle_ends_its_connection() {
    let (engine, address) = serve();
    let write = Sqe::new(opcode::io::WRITE, 0, 1, Sgl::transport(128 << 10));
    // The transfer tag 0, no data, and a length that wraps around when it is added to the offset.
    for (has_tag, datal) in [(false, 4096), (true, 0), (true, u32::MAX - 4095)] {
        let mut peer = Queue::open(address).unwrap();
        peer.send(write, &[]).unwrap();
        let (Pdu::R2t(r2t), _) = peer.pdu().unwrap() else { panic!("the target did not request the data") };
        let mut header = [6, 0, 24, 24].to_vec();
        let tag = u32::from(r2t.ttag) * u32::from(has_tag);
        header.extend([24, u32::from(r2t.cid) | (tag << 16), 4096, datal, 0].into_iter().flat_map(u32::to_le_bytes));
        let first = H2cData { cid: r2t.cid, ttag: r2t.ttag, datao: 0, datal: 4096, last: false };
        peer.send_pdu(&Pdu::H2cData(first), &[0; 4096]).unwrap();
        (&peer.stream).write_all(&header).unwrap();
        assert_closed(&peer);
    }
    let mut peer = Queue::open(address).unwrap();
    peer.send(write.with_fuse(Fuse::First), &[]).unwrap();
    assert_closed(&peer);

    let peer = Queue::open(address).unwrap();
    (&peer.stream).write_all(&[4, 0, 72, 0, 72, 0, 0, 0, 1]).unwrap();
    peer.stream.shutdown(Shutdown::Write).unwrap();
    assert_closed(&peer);

    // On a loopback address, SPDK copies the data in any case.
    let options = engine.spdk("sock_impl_get_options", json!({"impl_name": "posix"})).unwrap();
    assert_eq!(options["enable_zerocopy_send_server"], false);
    Host::connect(address, Names::new(NQN, HOST), 0).unwrap();
}

fn assert_closed(peer: &Queue) {
    match (&peer.stream).read(&mut [0]) {
        Ok(count) => assert_eq!(count, 0, "the target has responded"),
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
    }
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn discovery_omits_a_subsystem_that_needs_a_key() {
    let (engine, address) = serve();
    let keyed = add_keyed_host(&engine);
    let is_listed = |host: &str| {
        let mut peer = Queue::open(address).unwrap();
        let connect = Connect { sqsize: 31, ..Connect::default() };
        let (sqe, data) = Names::new(DISCOVERY_NQN, host).connect_command(connect, CNTLID_DYNAMIC).unwrap();
        peer.execute(sqe, &data).unwrap();
        peer.execute(configure(Configuration::enabled()).to_sqe(0, Sgl::NONE), &[]).unwrap();
        let page = GetLogPage { lid: lid::DISCOVERY, bytes: 8192, ..GetLogPage::default() };
        let (cqe, log) = peer.execute(AdminCommand::GetLogPage(page).to_sqe(0, 0, Sgl::transport(8192)), &[]).unwrap();
        assert!(cqe.status().is_success());
        String::from_utf8_lossy(&log).contains(NQN)
    };
    let listener =
        json!({"trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": address.port().to_string()});
    engine.spdk("nvmf_subsystem_add_listener", json!({"nqn": DISCOVERY_NQN, "listen_address": listener})).unwrap();
    assert!(is_listed(HOST));
    assert!(!is_listed(&keyed.host));
}
