//! Attacks on the NVMe/TCP target of an engine, for `tests/engine/attacks.rs` and `make bench SUITE=attacks`.
//!
//! An [`Attacker`] makes one attempt at a time, and fails if the target grants something that it must deny. Dropping it
//! closes all its connections.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use nvme_auth::{Algorithms, Concatenation, MESSAGE_BYTES_MAX, Secret, Terms, host};
use nvme_wire::admin::{AdminCommand, GetLogPage};
use nvme_wire::command::BlockRange;
use nvme_wire::fabrics::{AuthTransfer, CNTLID_DYNAMIC, FabricsCommand};
use nvme_wire::log::lid;
use nvme_wire::pdu::{H2cData, IcReq};
use nvme_wire::{DISCOVERY_NQN, IoCommand, Link, Pdu, Role, Sgl, Status};
use serde_json::{Value, json};

use crate::engine::Engine;
use crate::nvme_tcp::{HOST_NQN, Queue, Refused};
use crate::spdk::free_port;

/// The subsystem; [`HOST_NQN`] is its legitimate host.
pub const NQN: &str = "nqn.2026-11.io.addax:volume:attacked";
/// An allowed host that is hostile.
const INSIDER: &str = "nqn.2026-11.io.addax:host:insider";
/// An allowed host with a key that the attackers do not have.
const KEYED: &str = "nqn.2026-11.io.addax:host:keyed";
const UNKNOWN_HOST: &str = "nqn.2026-11.io.addax:host:stranger";
const KEY: &str = "DHHC-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:";
const LARGE_BYTES: u32 = 128 << 10;
/// The type of a C2HTermReq.
const TERMINATION: u8 = 3;

/// A kind of attack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attack {
    /// Connects with a host NQN that is not allowed.
    WrongHost,
    /// Replays a host's authentication messages that use the largest DH group.
    Replay,
    /// Holds 1000 connections that have sent one byte. Each attempt replaces the oldest.
    HalfOpen,
    /// Holds 200 connections. Each attempt sends one more byte of an ICReq on one of them.
    SlowLoris,
    /// Announces gigabytes in one of four length fields, and keeps sending.
    Oversized,
    /// As an allowed host, fills 32 queues with writes whose data is never sent, and sends unsolicited data.
    R2tAbuse,
    /// Connects, sends an ICReq and disconnects.
    ConnectStorm,
    /// Creates a discovery controller, reads its log and disconnects.
    DiscoveryStorm,
}

impl Attack {
    /// All attacks, with their attempts per second in the benchmark.
    pub const ALL: [(Self, u32); 8] = [
        (Self::WrongHost, 500),
        (Self::Replay, 20),
        (Self::HalfOpen, 500),
        (Self::SlowLoris, 1000),
        (Self::Oversized, 200),
        (Self::R2tAbuse, 50),
        (Self::ConnectStorm, 1000),
        (Self::DiscoveryStorm, 200),
    ];
}

/// An engine with one namespace, and an authentication exchange captured from it.
#[derive(Debug)]
pub struct Victim {
    /// The process.
    pub engine: Engine,
    /// Its listen address.
    pub address: SocketAddr,
    /// The Negotiate and Reply messages of a successful authentication.
    recorded: [Vec<u8>; 2],
}

impl Victim {
    /// Starts and configures the engine.
    ///
    /// # Errors
    /// The engine rejects its configuration or the correct key.
    pub fn start() -> Result<Self> {
        let engine = Engine::start(&["-m", "0x1"])?;
        engine.rpc("bdev_malloc_create", json!({"name": "M", "num_blocks": 4096, "block_size": 4096}))?;
        let address = engine.export("M", NQN, free_port()?)?;
        engine.rpc("nvmf_subsystem_allow_any_host", json!({"nqn": NQN, "allow_any_host": false}))?;
        let path = engine.directory().join("key");
        std::fs::write(&path, KEY).and_then(|()| std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)))?;
        engine.rpc("keyring_file_add_key", json!({"name": "key", "path": path}))?;
        engine.rpc("nvmf_subsystem_add_host", json!({"nqn": NQN, "host": KEYED, "dhchap_key": "key"}))?;
        for host in [HOST_NQN, INSIDER] {
            engine.rpc("nvmf_subsystem_add_host", json!({"nqn": NQN, "host": host}))?;
        }
        Ok(Self { recorded: authenticate(address)?, engine, address })
    }

    /// Counts the target's connections: unassociated, admin and I/O.
    ///
    /// # Errors
    /// The engine does not respond.
    pub fn connections(&self) -> Result<[u64; 3]> {
        let group = &self.engine.rpc("nvmf_get_stats", Value::Null)?["poll_groups"][0];
        let count = |kind| group[format!("current_{kind}_qpairs")].as_u64().context("no count of queues");
        Ok([count("unassociated")?, count("admin")?, count("io")?])
    }
}

/// Sends an authentication message and returns the response.
fn auth_exchange(queue: &mut Queue, message: &[u8]) -> Result<Vec<u8>> {
    let len = u32::try_from(message.len())?;
    let mut answer = vec![0; MESSAGE_BYTES_MAX];
    queue.exchange(
        FabricsCommand::AuthSend(AuthTransfer::nvme(len)).to_sqe(1, Sgl::transport(len)),
        message,
        &mut [],
    )?;
    let len = u32::try_from(answer.len())?;
    queue.exchange(
        FabricsCommand::AuthRecv(AuthTransfer::nvme(len)).to_sqe(1, Sgl::transport(len)),
        &[],
        &mut answer,
    )?;
    Ok(answer)
}

/// Authenticates as the host with the key and returns the messages that it sent.
fn authenticate(address: SocketAddr) -> Result<[Vec<u8>; 2]> {
    let terms = Terms {
        hostnqn: KEYED.into(),
        subnqn: NQN.into(),
        host_secret: Secret::parse(KEY.as_bytes())?,
        controller_secret: None,
        algorithms: Algorithms::default(),
        concatenation: Concatenation::None,
    };
    let mut queue = Queue::open(address.port())?;
    queue.connect_as(KEYED, NQN, 0, CNTLID_DYNAMIC)?;
    let negotiate = host::negotiate(&terms, 1);
    let (replied, reply) = host::reply(terms, 1, &auth_exchange(&mut queue, &negotiate)?)?;
    replied.conclude(&auth_exchange(&mut queue, &reply)?)?;
    queue.enable()?;
    Ok([negotiate, reply])
}

fn is_refused<T>(outcome: Result<T>, status: Status) -> bool {
    outcome.err().and_then(|error| error.downcast::<Refused>().ok()).is_some_and(|refused| refused.0.is(status))
}

/// An attack in progress.
#[derive(Debug)]
pub struct Attacker<'a> {
    attack: Attack,
    victim: &'a Victim,
    /// Number of attempts so far.
    pub strikes: usize,
    /// Number of held connections that the target has closed.
    pub dropped: usize,
    /// Held connections, oldest first, each with its number of bytes sent or R2Ts received.
    held: VecDeque<(TcpStream, usize)>,
    controller: Option<(Queue, u16)>,
}

impl<'a> Attacker<'a> {
    /// Opens the attack's initial connections.
    ///
    /// # Errors
    /// The target is not listening.
    pub fn new(victim: &'a Victim, attack: Attack) -> Result<Self> {
        let mut attacker = Self { attack, victim, strikes: 0, dropped: 0, held: VecDeque::new(), controller: None };
        match attack {
            Attack::HalfOpen => (0..1000).try_for_each(|_| attacker.hold_new())?,
            Attack::SlowLoris => (0..200).try_for_each(|_| attacker.hold_new())?,
            _ => {}
        }
        Ok(attacker)
    }

    /// Number of outstanding R2Ts on the held connections.
    pub fn owed(&self) -> usize {
        self.held.iter().map(|(_, asked)| asked).sum()
    }

    /// Makes one attempt.
    ///
    /// # Errors
    /// The target does not reject it correctly, or is unreachable.
    pub fn strike(&mut self) -> Result<()> {
        self.strikes += 1;
        let port = self.victim.address.port();
        match self.attack {
            Attack::WrongHost => {
                let outcome = Queue::open(port)?.connect_as(UNKNOWN_HOST, NQN, 0, CNTLID_DYNAMIC);
                ensure!(is_refused(outcome, Status::CONNECT_INVALID_HOST), "a stranger was not refused");
            }
            Attack::Replay => {
                let mut queue = Queue::open(port)?;
                queue.connect_as(KEYED, NQN, 0, CNTLID_DYNAMIC)?;
                auth_exchange(&mut queue, &self.victim.recorded[0])?;
                // Failure1, because the secrets differ.
                let verdict = auth_exchange(&mut queue, &self.victim.recorded[1])?;
                ensure!([verdict[1], verdict[7]] == [0xF1, 1], "the verdict is {:x?}", &verdict[..8]);
                ensure!(queue.enable().is_err(), "a replayed proof was accepted");
            }
            Attack::HalfOpen => {
                self.held.pop_front();
                self.hold_new()?;
            }
            Attack::SlowLoris => self.dribble()?,
            Attack::Oversized => self.announce_too_much()?,
            Attack::R2tAbuse => self.abuse_r2t()?,
            Attack::ConnectStorm => {
                // The target may disconnect first.
                let _ = TcpStream::connect(self.victim.address)?.write_all(&ic_req());
            }
            Attack::DiscoveryStorm => {
                let mut queue = Queue::open(port)?;
                queue.connect_as(UNKNOWN_HOST, DISCOVERY_NQN, 0, CNTLID_DYNAMIC)?;
                queue.enable()?;
                let page = GetLogPage { lid: lid::DISCOVERY, bytes: 4096, ..Default::default() };
                let mut log = [0; 4096];
                queue.exchange(AdminCommand::GetLogPage(page).to_sqe(1, 0, Sgl::transport(4096)), &[], &mut log)?;
                ensure!(log[8..16] == [0; 8], "a stranger is told of subsystems");
            }
        }
        Ok(())
    }

    fn hold_new(&mut self) -> Result<()> {
        let mut stream = TcpStream::connect(self.victim.address)?;
        stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true))?;
        // The target closes connections beyond its limit. The next attempt on the connection detects that.
        let _ = stream.write_all(&ic_req()[..1]);
        self.held.push_back((stream, 1));
        Ok(())
    }

    fn dribble(&mut self) -> Result<()> {
        let (mut stream, sent) = self.held.pop_front().context("no connection is kept")?;
        if !stream.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            self.dropped += 1;
            return self.hold_new();
        }
        // Never send the last byte. A closed connection is detected next time.
        let more = stream.write(ic_req()[..127].get(sent..=sent).unwrap_or_default()).unwrap_or(0);
        self.held.push_back((stream, sent + more));
        Ok(())
    }

    fn announce_too_much(&self) -> Result<()> {
        let queue = Queue::open(self.victim.address.port())?.0;
        let mut stream = queue.stream;
        let link = queue.codec.link;
        let capsule = |sgl| Pdu::CapsuleCmd(IoCommand::Write(BlockRange::new(0, 1)).to_sqe(1, 1, sgl));
        let huge = 0xFFFF_0000;
        let header = match self.strikes % 4 {
            0 => link.encode(&capsule(Sgl::transport(huge)), 0),
            1 => link.encode(&capsule(Sgl::in_capsule(huge)), huge),
            2 => link.encode(&capsule(Sgl::in_capsule(512)), huge),
            _ => link.encode(&Pdu::H2cData(H2cData { cid: 1, ttag: 1, datao: 0, datal: huge, last: true }), huge),
        };
        stream.write_all(&[&header[..], &[0; 16 << 10]].concat())?;
        let mut answer = [0];
        stream.read_exact(&mut answer)?;
        ensure!(answer == [TERMINATION], "length {} was not refused", self.strikes % 4);
        Ok(())
    }

    fn abuse_r2t(&mut self) -> Result<()> {
        let port = self.victim.address.port();
        let cntlid = match &self.controller {
            Some((_, cntlid)) => *cntlid,
            None => {
                let mut admin = Queue::open(port)?;
                let cntlid = admin.connect_as(INSIDER, NQN, 0, CNTLID_DYNAMIC)?;
                admin.enable()?;
                self.controller.insert((admin, cntlid)).1
            }
        };
        let mut queue = Queue::open(port)?;
        queue.connect_as(INSIDER, NQN, u16::try_from(self.strikes % 127 + 1)?, cntlid)?;
        let Queue(mut queue) = queue;
        let write = IoCommand::Write(BlockRange::new(0, LARGE_BYTES / 4096));
        for cid in 0..30 {
            queue.send_pdu(&Pdu::CapsuleCmd(write.to_sqe(cid, 1, Sgl::transport(LARGE_BYTES))), &[])?;
        }
        // The completion of the flush arrives after all R2Ts that the target will send.
        queue.send_pdu(&Pdu::CapsuleCmd(IoCommand::Flush.to_sqe(30, 1, Sgl::NONE)), &[])?;
        let mut asked = 0;
        while matches!(queue.pdu()?.0, Pdu::R2t(_)) {
            asked += 1;
        }
        if self.strikes.is_multiple_of(2) {
            // Use an unassigned transfer tag, or an offset beyond the end.
            let (ttag, datao) = if self.strikes.is_multiple_of(4) { (999, 0) } else { (1, LARGE_BYTES) };
            queue.send_pdu(&Pdu::H2cData(H2cData { cid: 0, ttag, datao, datal: 512, last: true }), &[0; 512])?;
            while !matches!(queue.pdu()?.0, Pdu::C2hTermReq(_)) {}
            return Ok(());
        }
        self.held.push_back((queue.stream, asked));
        if self.held.len() > 32 {
            self.held.pop_front();
        }
        Ok(())
    }
}

fn ic_req() -> Vec<u8> {
    Link::new(Role::Host).encode(&Pdu::IcReq(IcReq::default()), 0).to_vec()
}
