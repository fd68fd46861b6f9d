//! Every listener of the `addax-engine` process under floods and without descriptors, the modes of its files, and its log.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn, UnixAddr, sockopt};
use nix::sys::time::TimeVal;
use nvme_wire::fabrics::{CNTLID_DYNAMIC, Connect, ConnectData, FabricsCommand};
use nvme_wire::pdu::IcReq;
use nvme_wire::{Link, NulPadded, Pdu, Role, Sgl};
use serde_json::{Value, json};

/// Only a broken engine reaches this timeout.
const TIMEOUT: Duration = Duration::from_secs(60);
const NQN: &str = "nqn.2026-11.io.addax:volume:test";
const HOST: &str = "nqn.2026-11.io.addax:host:test";
const KEY: &str = "DHHC-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:";
const PSK: &str = "NVMeTLSkey-1:01:YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmLUSf1H:";
const CLIENT: Ipv4Addr = Ipv4Addr::LOCALHOST;
const ATTACKER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Listener {
    Rpc,
    Nvme,
    NbdTcp,
    NbdUnix,
}

use Listener::*;

const LISTENERS: [Listener; 4] = [Rpc, Nvme, NbdTcp, NbdUnix];

impl Listener {
    /// The bound of its pending connections.
    fn capacity(self) -> usize {
        if self == Nvme { 1024 } else { 256 }
    }

    /// Beginnings of a handshake: nothing, and incomplete messages. The last one of NVMe/TCP is TLS.
    fn incomplete_handshakes(self) -> &'static [&'static [u8]] {
        match self {
            Rpc => &[b"", br#"{"jsonrpc":"#],
            Nvme => &[b"", b"\0\0\x80", b"\x16\x03\x01\x01\0\x01"],
            NbdTcp | NbdUnix => &[b"", b"\0\0\0\x03IHAVE"],
        }
    }
}

fn until(what: &str, mut done: impl FnMut() -> bool) {
    let began = Instant::now();
    while !done() {
        assert!(began.elapsed() < TIMEOUT, "timed out: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn receive<const N: usize>(connection: &mut File) -> [u8; N] {
    let mut bytes = [0; N];
    connection.read_exact(&mut bytes).unwrap();
    bytes
}

fn wait_closed(mut connection: &File) {
    if let Err(error) = connection.read_to_end(&mut Vec::new()) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "the engine has not closed the connection");
    }
}

fn call(connection: &mut File, method: &str, params: &Value) -> Value {
    let request = json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params });
    connection.write_all(request.to_string().as_bytes()).unwrap();
    let mut line = String::new();
    BufReader::new(connection).read_line(&mut line).unwrap();
    let mut response: Value = serde_json::from_str(&line).unwrap();
    assert!(response["error"].is_null(), "{method}: {response}");
    response["result"].take()
}

/// An engine with every kind of listener, started with a umask of 0 and a low soft limit of open files.
struct Engine {
    process: Child,
    directory: tempfile::TempDir,
    nvme_port: u16,
    nbd_port: u16,
}

impl Engine {
    fn start() -> Self {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let process = Self::spawn(directory.path());
        let ports = [(); 2].map(|()| TcpListener::bind((CLIENT, 0)).unwrap());
        let [nvme_port, nbd_port] = ports.map(|listener| listener.local_addr().unwrap().port());
        let engine = Self { process, directory, nvme_port, nbd_port };
        engine.configure();
        engine
    }

    fn spawn(directory: &Path) -> Child {
        let script = r#"umask 0; ulimit -Sn 256; exec "$0" -r "$1/rpc" -s 8 --no-huge --interrupt-mode 2>"$1/log""#;
        let mut command = Command::new("sh");
        command.args(["-c", script, env!("CARGO_BIN_EXE_addax-engine")]).arg(directory);
        let process = command.spawn().unwrap();
        until("the engine listens", || std::os::unix::net::UnixStream::connect(directory.join("rpc")).is_ok());
        process
    }

    fn configure(&self) {
        for (name, key) in [("chap", KEY), ("psk", PSK)] {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(self.path(name)).unwrap();
            file.write_all(key.as_bytes()).unwrap();
            self.rpc("keyring_file_add_key", json!({ "name": name, "path": self.path(name) }));
        }
        for name in ["nvme", "nbd-tcp", "nbd-unix"] {
            self.rpc("bdev_malloc_create", json!({ "name": name, "num_blocks": 64, "block_size": 512 }));
        }
        self.rpc(
            "bdev_nvme_set_options",
            json!({ "dhchap_dhgroups": ["ffdhe2048"], "tcp_connect_timeout_ms": 30_000 }),
        );
        self.rpc("nvmf_create_transport", json!({ "trtype": "TCP" }));
        self.rpc("nvmf_create_subsystem", json!({ "nqn": NQN }));
        // The initiator runs in the same process, where the device's own UUID is taken.
        let namespace = json!({ "bdev_name": "nvme", "uuid": uuid::Uuid::new_v4(), "nguid": "AB".repeat(16) });
        self.rpc("nvmf_subsystem_add_ns", json!({ "nqn": NQN, "namespace": namespace }));
        self.rpc("nvmf_subsystem_add_host", json!({ "nqn": NQN, "host": HOST, "dhchap_key": "chap", "psk": "psk" }));
        self.rpc("nvmf_subsystem_add_listener", json!({ "nqn": NQN, "listen_address": self.nvme_address() }));
        self.rpc(
            "addax_nbd_add_export",
            json!({ "address": format!("{CLIENT}:{}", self.nbd_port), "bdev_name": "nbd-tcp", "name": "d" }),
        );
        self.rpc("addax_nbd_add_export", json!({ "address": self.path("nbd"), "bdev_name": "nbd-unix", "name": "d" }));
    }

    fn nvme_address(&self) -> Value {
        json!({ "trtype": "TCP", "adrfam": "IPv4", "traddr": CLIENT, "trsvcid": self.nvme_port.to_string() })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    fn proc(&self, name: &str) -> String {
        format!("/proc/{}/{name}", self.process.id())
    }

    fn descriptors(&self) -> usize {
        fs::read_dir(self.proc("fd")).unwrap().count()
    }

    /// User and system time, in hundredths of a second.
    fn cpu_time(&self) -> u64 {
        let stat = fs::read_to_string(self.proc("stat")).unwrap();
        stat.split(' ').skip(13).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum()
    }

    fn set_descriptor_limit(&self, soft: u64) {
        let arguments = [format!("--pid={}", self.process.id()), format!("--nofile={soft}:")];
        assert!(Command::new("prlimit").args(arguments).status().unwrap().success());
    }

    /// A connection; one by TCP has the source address `from`.
    fn connect(&self, listener: Listener, from: Ipv4Addr) -> File {
        let family = if matches!(listener, Nvme | NbdTcp) { AddressFamily::Inet } else { AddressFamily::Unix };
        let fd = socket::socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
        socket::setsockopt(&fd, sockopt::ReceiveTimeout, &TimeVal::new(TIMEOUT.as_secs() as _, 0)).unwrap();
        let unix = |name| socket::connect(fd.as_raw_fd(), &UnixAddr::new(&self.path(name)).unwrap());
        let tcp = |port| {
            socket::bind(fd.as_raw_fd(), &SockaddrIn::from(SocketAddrV4::new(from, 0)))?;
            socket::connect(fd.as_raw_fd(), &SockaddrIn::from(SocketAddrV4::new(CLIENT, port)))
        };
        let connected = match listener {
            Rpc => unix("rpc"),
            Nvme => tcp(self.nvme_port),
            NbdTcp => tcp(self.nbd_port),
            NbdUnix => unix("nbd"),
        };
        connected.unwrap();
        fd.into()
    }

    #[allow(clippy::needless_pass_by_value)]
    fn rpc(&self, method: &str, params: Value) -> Value {
        call(&mut self.connect(Rpc, CLIENT), method, &params)
    }

    /// Connections that never complete their handshake.
    fn flood(&self, listener: Listener, count: usize) -> Vec<File> {
        let open = |bytes: &&[u8]| {
            let mut connection = self.connect(listener, ATTACKER);
            // The engine may have evicted the connection already.
            let _ = connection.write_all(bytes);
            connection
        };
        listener.incomplete_handshakes().iter().cycle().take(count).map(open).collect()
    }

    /// Attaches the engine's initiator to its target, with TLS and DH-HMAC-CHAP, and reads from the namespace.
    fn attach_and_read(&self) {
        let mut params = self.nvme_address();
        let more = json!({ "name": "N", "subnqn": NQN, "hostnqn": HOST, "dhchap_key": "chap", "psk": "psk",
            "fabrics_connect_timeout_us": 30_000_000 });
        params.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        self.rpc("bdev_nvme_attach_controller", params);
        self.rpc("addax_nbd_add_export", json!({ "address": self.path("nbd"), "bdev_name": "Nn1", "name": "n" }));
        nbd_read(&mut self.connect(NbdUnix, CLIENT), b'n');
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Selects an export with NBD_OPT_EXPORT_NAME and reads its first block.
fn nbd_read(connection: &mut File, export: u8) {
    assert!(receive::<18>(connection).starts_with(b"NBDMAGIC"));
    connection.write_all(&[&b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x01"[..], &[export]].concat()).unwrap();
    receive::<10>(connection);
    connection.write_all(&[&b"\x25\x60\x95\x13"[..], &[0; 20], &512_u32.to_be_bytes()].concat()).unwrap();
    assert_eq!(receive::<{ 16 + 512 }>(connection)[4..], [0; 12 + 512]);
}

/// Completes the first exchange of the listener's protocol.
fn converse(listener: Listener, connection: &mut File) {
    match listener {
        Rpc => assert!(call(connection, "bdev_get_bdevs", &json!({})).is_array()),
        Nvme => {
            connection.write_all(&Link::new(Role::Host).encode(&Pdu::IcReq(IcReq::default()), 0)).unwrap();
            assert_eq!(receive::<128>(connection)[0], 1, "an ICResp");
        }
        NbdTcp | NbdUnix => nbd_read(connection, b'd'),
    }
}

#[test]
fn every_listener_serves_a_client_during_a_flood_of_2000_connections() {
    let engine = Engine::start();
    let limits = fs::read_to_string(engine.proc("limits")).unwrap();
    let open_files: Vec<_> = limits.split("Max open files").nth(1).unwrap().split_whitespace().take(2).collect();
    assert_eq!(open_files[0], open_files[1], "the soft limit is raised to the hard limit");
    for listener in LISTENERS {
        let before = engine.descriptors();
        let flood = engine.flood(listener, 2000);
        // This connection is accepted after all those of the flood.
        converse(listener, &mut engine.connect(listener, CLIENT));
        let held = engine.descriptors().saturating_sub(before);
        assert!(held <= listener.capacity() + 32, "{listener:?} holds {held} descriptors");
        wait_closed(&flood[0]);
        if listener == Nvme {
            engine.attach_and_read();
        }
        drop(flood);
        until("the descriptors are released", || engine.descriptors() <= before + 8);
    }
    assert!(engine.log().lines().count() < 200, "{}", engine.log());
}

#[test]
fn every_listener_closes_incomplete_handshakes_and_keeps_established_connections() {
    let engine = Engine::start();
    let mut established = engine.connect(Rpc, CLIENT);
    converse(Rpc, &mut established);
    let before = engine.cpu_time();
    LISTENERS.map(|listener| engine.flood(listener, 3)).iter().flatten().for_each(wait_closed);
    assert!(engine.cpu_time() - before < 100, "the engine polls incomplete handshakes");
    converse(Rpc, &mut established);
}

#[test]
fn every_listener_survives_emfile_without_spinning() {
    let engine = Engine::start();
    engine.set_descriptor_limit(3);
    let waiting = LISTENERS.map(|listener| (listener, engine.connect(listener, CLIENT)));
    until("an accept fails", || engine.log().contains("Too many open files"));
    let before = engine.cpu_time();
    std::thread::sleep(Duration::from_millis(500));
    assert!(engine.cpu_time() - before < 10, "the engine spins");
    engine.set_descriptor_limit(1024);
    for (listener, mut connection) in waiting {
        converse(listener, &mut connection);
    }
}

#[test]
fn files_and_sockets_are_private_whatever_the_umask() {
    let engine = Engine::start();
    for name in ["rpc", "rpc.lock", "nbd"] {
        assert_eq!(engine.path(name).metadata().unwrap().mode() & 0o777, 0o600, "{name}");
    }
}

#[test]
fn a_peer_cannot_forge_log_lines_or_send_terminal_escapes() {
    let engine = Engine::start();
    let mut connection = engine.connect(Nvme, ATTACKER);
    converse(Nvme, &mut connection);
    let [subnqn, hostnqn] = [NQN, "peer\nforged\r\x1b[2J"].map(|name| NulPadded::new(name).unwrap());
    let data = ConnectData { hostid: [1; 16], cntlid: CNTLID_DYNAMIC, subnqn, hostnqn };
    let connect = Connect { recfmt: 0, qid: 0, sqsize: 31, cattr: 0, kato_ms: 0 };
    let length = ConnectData::SIZE as u32;
    let capsule = Pdu::CapsuleCmd(FabricsCommand::Connect(connect).to_sqe(0, Sgl::in_capsule(length)));
    connection.write_all(&[&Link::new(Role::Host).encode(&capsule, length)[..], &data.encode()[..]].concat()).unwrap();
    until("the Connect is logged", || engine.log().contains("forged"));
    let log = engine.log();
    assert!(log.lines().any(|line| line.contains("peer") && line.contains("forged")), "{log}");
    assert!(!log.contains(['\r', '\x1b']), "{log}");
}

#[test]
fn the_rpc_socket_of_a_killed_engine_refuses_connections_immediately() {
    for _ in 0..5 {
        let mut engine = Engine::start();
        engine.process.kill().unwrap();
        engine.process.wait().unwrap();
        let error = std::os::unix::net::UnixStream::connect(engine.path("rpc")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    }
}
