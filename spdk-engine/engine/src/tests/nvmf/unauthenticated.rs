//! A peer that uses a host's NQN and source address, but lacks its key, cannot keep that host from connecting and learns no names.

use std::net::TcpStream;

use nvme_auth::{Algorithms, Concatenation, Group, MESSAGE_BYTES_MAX, Secret, Terms, host};
use nvme_target::limits::{AUTHENTICATING_MAX, CONNECTING_MAX, DISCOVERY_MAX};
use nvme_target::target::target;
use nvme_wire::admin::{AdminCommand, GetLogPage};
use nvme_wire::discovery::{DiscoveryEntry, DiscoveryLog};
use nvme_wire::fabrics::{AuthTransfer, CNTLID_DYNAMIC, ConnectResponse, FabricsCommand};
use nvme_wire::log::lid;
use nvme_wire::property::{Configuration, offset};
use nvme_wire::{DISCOVERY_NQN, IoCommand, Sgl, Status};
use serde_json::json;

use super::engine::{Engine, HOST, SUBSYSTEM};
use super::host::Queue;

const KEY: &str = "DHHC-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:";
const PSK: &str = "NVMeTLSkey-1:01:YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmLUSf1H:";
/// The queue ID and controller ID in the Connect of an admin queue.
const ADMIN: (u16, u16) = (0, CNTLID_DYNAMIC);
const GUESSED_HOST_ID: Option<[u8; 16]> = Some([9; 16]);

/// An engine at which [`HOST`] has [`KEY`], and the files of the keys `chap` and `psk`.
fn engine_with_key() -> (Engine, impl Sized) {
    let engine = Engine::with_namespace();
    let files = [("chap", KEY), ("psk", PSK)].map(|(name, key)| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, key).unwrap();
        engine.ok("keyring_file_add_key", json!({ "name": name, "path": file.path() }));
        file
    });
    engine.ok("nvmf_subsystem_set_keys", json!({ "nqn": SUBSYSTEM, "host": HOST, "dhchap_key": "chap" }));
    // The attacker waits for each connection, which batched accepts would slow down. The host has permits for two queues only.
    engine.ok("addax_nvmf_set_limits", json!({ "unauthenticated_per_sec": 0, "connections_per_host": 2 }));
    (engine, files)
}

/// A connection in the name of [`HOST`] after a successful Connect, and the controller ID in the response.
fn connect(engine: &Engine, nqn: &str, (qid, cntlid): (u16, u16), hostid: Option<[u8; 16]>) -> (Queue, u16) {
    let mut queue = Queue::open(engine.addr, false);
    queue.hostid = hostid;
    let cqe = queue.connect_as(HOST, nqn, qid, cntlid, 0);
    assert_eq!(cqe.status(), Status::SUCCESS);
    (queue, ConnectResponse::from_dw0(cqe.dw0.get()).cntlid)
}

fn terms(nqn: &str, group: Group) -> Terms {
    Terms {
        hostnqn: HOST.into(),
        subnqn: nqn.into(),
        host_secret: Secret::parse(KEY.as_bytes()).unwrap(),
        controller_secret: None,
        algorithms: Algorithms { groups: vec![group], ..Algorithms::default() },
        concatenation: Concatenation::None,
    }
}

fn send(queue: &mut Queue, message: &[u8]) {
    let length = message.len() as u32;
    queue.send(FabricsCommand::AuthSend(AuthTransfer::nvme(length)).to_sqe(0, Sgl::in_capsule(length)), message);
}

/// Sends a message of DH-HMAC-CHAP and fetches the response.
fn exchange(queue: &mut Queue, message: &[u8]) -> Result<Vec<u8>, Status> {
    send(queue, message);
    assert_eq!(queue.wait().expect("the connection was evicted").0.status(), Status::SUCCESS);
    let length = MESSAGE_BYTES_MAX as u32;
    let (cqe, data) =
        queue.run(FabricsCommand::AuthRecv(AuthTransfer::nvme(length)).to_sqe(0, Sgl::transport(length)), &[]);
    if cqe.status().is_success() { Ok(data) } else { Err(cqe.status()) }
}

fn authenticate(queue: &mut Queue, nqn: &str, group: Group) -> Result<(), Status> {
    let terms = terms(nqn, group);
    let challenge = exchange(queue, &host::negotiate(&terms, 1))?;
    let (replied, reply) = host::reply(terms, 1, &challenge).unwrap();
    replied.conclude(&exchange(queue, &reply)?).unwrap();
    Ok(())
}

fn enable(admin: &mut Queue) {
    assert_eq!(admin.set_property(offset::CC, Configuration::enabled().raw().into()).status(), Status::SUCCESS);
}

fn flush(queue: &mut Queue) -> Status {
    queue.io(IoCommand::Flush, 0, &[]).0.status()
}

fn controllers(engine: &Engine) -> usize {
    engine.ok("nvmf_subsystem_get_controllers", json!({ "nqn": SUBSYSTEM })).as_array().unwrap().len()
}

#[test]
fn a_peer_without_the_key_takes_no_controller_and_no_queue() {
    let (engine, _keys) = engine_with_key();
    // The attacker even knows the host ID. Every other connection stalls in the middle of its authentication.
    let squat = |number: usize, queue_id| {
        let (mut queue, _) = connect(&engine, SUBSYSTEM, queue_id, None);
        if number.is_multiple_of(2) {
            exchange(&mut queue, &host::negotiate(&terms(SUBSYSTEM, Group::Null), 1)).unwrap();
        }
        queue
    };
    let mut squatters: Vec<_> = (0..2000).map(|number| squat(number, ADMIN)).collect();
    assert_eq!(controllers(&engine), 0);
    assert!(engine.on_control(|app| target(app).stats().unassociated) <= AUTHENTICATING_MAX);
    squatters[0].wait_closed();

    let (mut admin, cntlid) = connect(&engine, SUBSYSTEM, ADMIN, None);
    authenticate(&mut admin, SUBSYSTEM, Group::Null).unwrap();
    enable(&mut admin);
    squatters = (0..16).map(|number| squat(number, (1, cntlid))).collect();
    let (mut io, _) = connect(&engine, SUBSYSTEM, (1, cntlid), None);
    authenticate(&mut io, SUBSYSTEM, Group::Null).unwrap();
    assert!(squatters.iter_mut().all(|queue| flush(queue) == Status::AUTHENTICATION_REQUIRED));

    // An authenticated admin queue of this host would replace its controller.
    let _admin = squat(0, ADMIN);
    drop(squatters);
    assert_eq!((flush(&mut io), controllers(&engine)), (Status::SUCCESS, 1));

    // Without the host ID, a controller that exists cannot be told from one that does not.
    let [existing, missing] = [cntlid, cntlid + 100].map(|cntlid| {
        let mut queue = Queue::open(engine.addr, false);
        queue.hostid = GUESSED_HOST_ID;
        let cqe = queue.connect_as(HOST, SUBSYSTEM, 2, cntlid, 0);
        (cqe.status(), cqe.dw0.get())
    });
    assert_eq!((existing, existing.0), (missing, Status::CONNECT_INVALID_PARAMETERS));
}

#[test]
fn floods_from_the_same_address_do_not_evict_a_host_that_is_authenticating() {
    let (engine, _keys) = engine_with_key();
    let (mut admin, cntlid) = connect(&engine, SUBSYSTEM, ADMIN, None);
    let idle: Vec<_> = (0..=CONNECTING_MAX).map(|_| TcpStream::connect(engine.addr).unwrap()).collect();
    let mut discovery: Vec<_> = (0..=DISCOVERY_MAX).map(|_| connect(&engine, DISCOVERY_NQN, ADMIN, None).0).collect();
    discovery[0].wait_closed();
    authenticate(&mut admin, SUBSYSTEM, Group::Null).unwrap();
    enable(&mut admin);
    drop((idle, discovery));

    // The host ID is known now, so that Connect commands with another one do not evict the host either.
    let (mut io, _) = connect(&engine, SUBSYSTEM, (1, cntlid), None);
    let mut flood: Vec<_> =
        (0..=AUTHENTICATING_MAX).map(|_| connect(&engine, SUBSYSTEM, ADMIN, GUESSED_HOST_ID).0).collect();
    flood[0].wait_closed();
    authenticate(&mut io, SUBSYSTEM, Group::Null).unwrap();
    assert_eq!(flush(&mut io), Status::SUCCESS);
}

#[test]
fn a_host_does_not_wait_for_the_key_exchanges_of_an_attacker() {
    let (engine, _keys) = engine_with_key();
    let mut attackers: Vec<_> = (0..500).map(|_| connect(&engine, SUBSYSTEM, ADMIN, None).0).collect();
    let negotiate = host::negotiate(&terms(SUBSYSTEM, Group::Ffdhe8192), 1);
    attackers.iter_mut().for_each(|queue| send(queue, &negotiate));
    authenticate(&mut connect(&engine, SUBSYSTEM, ADMIN, None).0, SUBSYSTEM, Group::Ffdhe2048).unwrap();
    let served = attackers.iter().filter(|queue| queue.has_input()).count();
    assert!(served < attackers.len() / 2, "{served} key exchanges ran before those of the host");
}

#[test]
fn a_host_that_is_removed_while_it_authenticates_gets_no_controller() {
    let (engine, _keys) = engine_with_key();
    let (mut admin, _) = connect(&engine, SUBSYSTEM, ADMIN, None);
    engine.ok("nvmf_subsystem_remove_host", json!({ "nqn": SUBSYSTEM, "host": HOST }));
    assert_eq!(authenticate(&mut admin, SUBSYSTEM, Group::Null), Err(Status::CONNECT_INVALID_HOST));
    admin.wait_closed();
    assert_eq!(controllers(&engine), 0);
}

fn discover(admin: &mut Queue) -> Vec<DiscoveryEntry> {
    enable(admin);
    let command = AdminCommand::GetLogPage(GetLogPage { lid: lid::DISCOVERY, bytes: 4096, ..Default::default() });
    DiscoveryLog::parse(&admin.admin(command, 0, 4096).1).unwrap().entries
}

#[test]
fn discovery_lists_a_subsystem_with_keys_only_after_authentication() {
    let (engine, _keys) = engine_with_key();
    let listed = || discover(&mut connect(&engine, DISCOVERY_NQN, ADMIN, None).0).len();
    assert_eq!(listed(), 0);
    engine.ok("nvmf_subsystem_set_keys", json!({ "nqn": SUBSYSTEM, "host": HOST }));
    assert_eq!(listed(), 1);
    engine.ok("addax_nvmf_set_psk", json!({ "nqn": SUBSYSTEM, "host": HOST, "psk": "psk" }));
    assert_eq!(listed(), 0);

    engine.ok("nvmf_subsystem_add_host", json!({ "nqn": DISCOVERY_NQN, "host": HOST, "dhchap_key": "chap" }));
    let (mut admin, _) = connect(&engine, DISCOVERY_NQN, ADMIN, None);
    assert_eq!(admin.identify(1, 0).0.status(), Status::AUTHENTICATION_REQUIRED);
    authenticate(&mut admin, DISCOVERY_NQN, Group::Null).unwrap();
    // An authenticated discovery controller is in no pool from which it could be evicted.
    engine.until(|| engine.on_control(|app| target(app).pools.discovery.count()) == 0);
    let entries = discover(&mut admin);
    assert_eq!(entries, [entries[0].clone().secured()]);
}

#[test]
fn a_host_that_is_not_allowed_cannot_probe_for_volume_names() {
    let engine = Engine::start();
    let [existing, missing] = ["existing", "missing"].map(|name| format!("nqn.2026-11.io.addax:volume:{name}"));
    engine.ok("nvmf_create_subsystem", json!({ "nqn": existing }));
    for nqn in [existing, missing] {
        let cqe = Queue::open(engine.addr, false).connect_as(HOST, &nqn, 0, CNTLID_DYNAMIC, 0);
        assert_eq!((cqe.status(), cqe.dw0.get()), (Status::CONNECT_INVALID_HOST, 0));
    }
}
