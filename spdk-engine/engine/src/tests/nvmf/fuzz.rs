//! A hostile host against a live target: PDUs in a plausible order, some of them mutated, on several concurrent
//! connections.
//!
//! Whatever the host sends, the target must follow the protocol, release every buffer, connection and controller, and
//! serve another host's verified I/O. The input is derived from a seed and from the target's responses.
//! `ADDAX_FUZZ_PDUS` sets the number of PDUs, and `ADDAX_FUZZ_SEED` the first seed.

use std::collections::{BTreeMap, VecDeque};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use nvme_wire::admin::{AdminCommand, GetFeatures, GetLogPage, Identify, SetFeatures};
use nvme_wire::command::{BlockRange, Direction, Fuse};
use nvme_wire::fabrics::{AuthTransfer, CNTLID_DYNAMIC, Connect, ConnectData, FabricsCommand, PropertySize};
use nvme_wire::pdu::{H2cData, IcReq, R2t};
use nvme_wire::property::{Configuration, offset};
use nvme_wire::{Cqe, DISCOVERY_NQN, Decoded, IoCommand, Link, NulPadded, Pdu, Role, Sgl, Sqe, Status};
use serde_json::json;

use super::engine::{BLOCKS, Engine};
use super::host::Controller;

const PREY: &str = "nqn.2026-11.io.addax:volume:prey";
const HOSTS: [&str; 3] = ["nqn.2026-11.io.addax:host:a", "nqn.2026-11.io.addax:host:b", KEYED];
const KEYED: &str = "nqn.2026-11.io.addax:host:keyed";
const C2H_TERM_REQ: u8 = 3;
const DEPTH: u16 = 64;
/// Maximum number of PDUs per seed.
const ROUND_PDUS: u64 = 1500;
/// Time to wait for a response that may never come.
const SHORT_WAIT: Duration = Duration::from_millis(20);

/// One connection. An error only ends that connection.
struct Peer {
    stream: TcpStream,
    link: Link,
    request: IcReq,
    inbox: Vec<u8>,
    qid: u16,
    cid: u16,
    open: u16,
    asked: VecDeque<R2t>,
    last: Option<Cqe>,
    is_over: bool,
}

/// What was sent, and how often each status came back.
#[derive(Debug, Default)]
struct Tally {
    pdus: u64,
    terminations: u64,
    statuses: BTreeMap<(u8, u8), u64>,
}

struct Fuzzer {
    rng: Rng,
    addr: SocketAddr,
    tally: Tally,
}

impl Fuzzer {
    fn chance(&mut self, one_in: u32) -> bool {
        self.rng.u32(..one_in) == 0
    }

    fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.rng.usize(..of.len())]
    }

    fn mutate(&mut self, bytes: &mut [u8]) {
        for _ in 0..self.rng.u8(1..4) {
            let at = self.rng.usize(..bytes.len());
            let any = self.rng.u8(..);
            bytes[at] = self.pick(&[0, 1, 0xFF, any, bytes[at] ^ 1 << (any % 8), bytes[at].wrapping_add(1)]);
        }
    }

    fn send(&mut self, peer: &mut Peer, pdu: &Pdu, data: &[u8]) {
        let mut bytes = peer.link.encode(pdu, data.len() as u32).to_vec();
        let header = bytes.len();
        bytes.extend_from_slice(data);
        if !data.is_empty() && peer.link.data_digest() {
            bytes.extend((nvme_wire::crc32c(data) ^ u32::from(self.chance(50))).to_le_bytes());
        }
        match self.rng.u32(..600) {
            0 => self.mutate(&mut bytes[..8]),
            1 => self.mutate(&mut bytes[..header]),
            2 => bytes.truncate(self.rng.usize(..bytes.len())),
            3 => bytes.extend_from_within(..),
            _ => {}
        }
        self.tally.pdus += 1;
        peer.is_over |= peer.stream.write_all(&bytes).is_err();
    }

    fn command(&mut self, peer: &mut Peer, mut sqe: Sqe, data: &[u8]) {
        peer.cid = peer.cid.wrapping_add(1);
        peer.open += 1;
        sqe.cid = peer.cid.into();
        self.send(peer, &Pdu::CapsuleCmd(sqe), data);
    }

    /// Reads the available input, after a short wait if `waits` is set. Returns false if there was none.
    fn listen(&mut self, peer: &mut Peer, waits: bool) -> bool {
        let mut bytes = [0; 1 << 16];
        peer.stream.set_nonblocking(!waits).unwrap();
        let received = peer.stream.read(&mut bytes);
        peer.stream.set_nonblocking(false).unwrap();
        match received {
            Ok(count @ 1..) => peer.inbox.extend_from_slice(&bytes[..count]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => return false,
            _ => peer.is_over = true,
        }
        while !peer.is_over && !peer.inbox.is_empty() {
            // Not decoded: it may come in place of the ICResp.
            if peer.inbox[0] == C2H_TERM_REQ {
                self.tally.terminations += 1;
                peer.is_over = true;
                break;
            }
            let decoded = peer.link.decode(&peer.inbox).expect("the target has broken the protocol");
            let Decoded::Header(pdu, layout) = decoded else { break };
            if peer.inbox.len() < layout.plen as usize {
                break;
            }
            peer.inbox.drain(..layout.plen as usize);
            match pdu {
                Pdu::IcResp(response) => {
                    // A mutated ICReq requested different parameters.
                    let asked = (peer.request.hpda, peer.request.header_digest, peer.request.data_digest);
                    peer.is_over = asked != (response.cpda, response.header_digest, response.data_digest)
                        || peer.link.established(&peer.request, &response).is_err();
                }
                Pdu::R2t(r2t) => peer.asked.push_back(r2t),
                Pdu::C2hData(data) => peer.open = peer.open.saturating_sub(data.success.into()),
                Pdu::CapsuleResp(cqe) => {
                    *self.tally.statuses.entry((cqe.status().sct(), cqe.status().sc())).or_default() += 1;
                    peer.open = peer.open.saturating_sub(1);
                    peer.last = Some(cqe);
                }
                other => panic!("the target sent {other:?}"),
            }
        }
        !peer.is_over
    }

    /// Waits a while for `done`.
    fn await_that(&mut self, peer: &mut Peer, done: impl Fn(&Peer) -> bool) -> Option<()> {
        (0..25).find(|_| done(peer) || peer.is_over || self.listen(peer, true) && done(peer));
        done(peer).then_some(())
    }

    fn connect(&mut self, names: (&str, &str), qid: u16, cntlid: u16) -> Option<Peer> {
        let stream = TcpStream::connect(self.addr).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        stream.set_write_timeout(Some(SHORT_WAIT * 10)).unwrap();
        let hpda = self.pick(&[0, 0, 3, 31]);
        let header_digest = self.chance(3);
        let data_digest = self.chance(3);
        let request = IcReq { hpda, header_digest, data_digest, ..IcReq::default() };
        let link = Link::new(Role::Host);
        let inbox = Vec::new();
        let asked = VecDeque::new();
        let mut peer = Peer { stream, link, request, inbox, qid, cid: 0, open: 0, asked, last: None, is_over: false };
        self.send(&mut peer, &Pdu::IcReq(request), &[]);
        self.await_that(&mut peer, |peer| peer.link.is_ready())?;
        if self.chance(30) {
            return Some(peer);
        }
        let [subnqn, hostnqn] = [names.0, names.1].map(|name| NulPadded::new(name).unwrap());
        let mut data = ConnectData { hostid: [names.1.as_bytes()[26]; 16], cntlid, subnqn, hostnqn }.encode();
        if self.chance(20) {
            self.mutate(&mut data[..540]);
        }
        let connect = Connect { qid, sqsize: DEPTH - 1, cattr: self.pick(&[0, 4]), ..Connect::default() };
        self.command(&mut peer, FabricsCommand::Connect(connect).to_sqe(0, Sgl::in_capsule(1024)), &data);
        self.await_that(&mut peer, |peer| peer.last.is_some())?;
        Some(peer)
    }

    fn admin_command(&mut self, victim: (u16, u16)) -> (Sqe, u32) {
        let small = self.rng.u8(..0x14);
        let nsid = self.pick(&[0, 0, 1, 2, 3, u32::MAX]);
        let cdw11 = self.rng.u32(..);
        let id = self.pick(&[small, small, small, 0x1C, 0x70, 0x80, 0x81, 0x82, 0x83]);
        let size = self.pick(&[PropertySize::Four, PropertySize::Eight]);
        let at = self.rng.u32(..16) * 4;
        let fabrics = |command: FabricsCommand, len| (command.to_sqe(0, Sgl::NONE), len);
        let bytes = self.pick(&[4, 512, 4096, 16384]);
        let (command, len) = match self.rng.u8(..40) {
            0..4 => (AdminCommand::Identify(Identify { cns: id, ..Default::default() }), 4096),
            4..9 => {
                (AdminCommand::GetLogPage(GetLogPage { lid: id, bytes: bytes.into(), ..Default::default() }), bytes)
            }
            9..12 => (AdminCommand::GetFeatures(GetFeatures { fid: id, cdw11, ..Default::default() }), 512),
            12..15 => (AdminCommand::SetFeatures(SetFeatures { fid: id, cdw11, ..Default::default() }), 512),
            15 => (AdminCommand::AsyncEventRequest, 0),
            16 => (AdminCommand::KeepAlive, 0),
            17 => return fabrics(FabricsCommand::PropertyGet { size, offset: at }, 0),
            18 => return fabrics(FabricsCommand::PropertySet { size, offset: at, value: cdw11.into() }, 0),
            19 => return fabrics(FabricsCommand::AuthSend(AuthTransfer::nvme(72)), 72),
            20 => return fabrics(FabricsCommand::AuthRecv(AuthTransfer::nvme(4096)), 4096),
            _ => return (AdminCommand::Abort { sqid: victim.0, cid: victim.1 }.to_sqe(0, 0, Sgl::NONE), 0),
        };
        (command.to_sqe(0, nsid, Sgl::NONE), len)
    }

    /// One command, or a fused pair, which the target rejects.
    fn io_commands(&mut self) -> Vec<(Sqe, u32)> {
        let blocks = self.pick(&[1, 1, 1, 8, 8, 16, 17, 256]);
        let range = BlockRange::new(self.pick(&[0, 0, 4, 300, BLOCKS - 8]), blocks);
        let nsid = self.pick(&[1, 1, 2, 2, 2, 3]);
        let ranges = self.rng.u16(1..4);
        let sqe = |command: IoCommand, len| (command.to_sqe(0, nsid, Sgl::NONE), len);
        let write = sqe(IoCommand::Write(range), blocks * 512);
        vec![match self.rng.u8(..15) {
            0..4 => sqe(IoCommand::Read(range), blocks * 512),
            4..9 => write,
            9 => sqe(IoCommand::Flush, 0),
            10 => sqe(IoCommand::Verify(range), 0),
            11 => sqe(IoCommand::WriteZeroes { range, deallocate: false }, 0),
            12 => sqe(IoCommand::DatasetManagement { ranges, deallocate: true }, 64),
            13 => {
                let opcode = self.pick(&[nvme_wire::hash::OPCODE, nvme_wire::holes::OPCODE]);
                let cdw10 = (self.rng.u32(..3) | self.rng.u32(..7) << 8).into();
                (Sqe { cdw10, cdw11: 1.into(), ..Sqe::new(opcode, 0, nsid, Sgl::NONE) }, 64)
            }
            _ => {
                return vec![(write.0.with_fuse(Fuse::First), write.1), (write.0.with_fuse(Fuse::Second), write.1)];
            }
        }]
    }

    /// Zeroes, which are valid lists, with a few small numbers where ranges are.
    fn data(&mut self, len: u32) -> Vec<u8> {
        let mut data = vec![0; len as usize];
        if len <= 128 || self.chance(4) {
            data.iter_mut().step_by(8).take(4).for_each(|byte| *byte = self.rng.u8(..3));
        }
        if len > 0 && self.chance(10) {
            self.mutate(&mut data[..len.min(64) as usize]);
        }
        data
    }

    fn issue(&mut self, peer: &mut Peer, (mut sqe, len): (Sqe, u32)) {
        let sends = sqe.direction() == Direction::HostToController;
        let inside = sends && (1..=4096).contains(&len) && !self.chance(3);
        sqe.dptr = if inside { Sgl::in_capsule(len) } else { Sgl::transport(len) }.encode();
        if self.chance(5) {
            let mut bytes = peer.link.encode(&Pdu::CapsuleCmd(sqe), 0)[8..][..Sqe::SIZE].to_vec();
            // Most faults of the data pointer end the connection.
            let (from, to) = if self.chance(30) { (24, 40) } else { self.pick(&[(0, 8), (40, 52), (40, 64)]) };
            self.mutate(&mut bytes[from..to]);
            sqe = Sqe::parse(&bytes).unwrap();
        }
        let data = self.data(if inside { len } else { 0 });
        self.command(peer, sqe, &data);
    }

    /// Sends all or part of the data requested by an R2T.
    fn send_r2t_data(&mut self, peer: &mut Peer) -> Option<()> {
        let mut r2t = peer.asked.swap_remove_front(self.rng.usize(..peer.asked.len().max(1)))?;
        let datal =
            if self.chance(4) { self.rng.u32(1..=r2t.r2tl).next_multiple_of(4).min(r2t.r2tl) } else { r2t.r2tl };
        let header = H2cData { cid: r2t.cid, ttag: r2t.ttag, datao: r2t.r2to, datal, last: datal == r2t.r2tl };
        let data = self.data(datal);
        self.send(peer, &Pdu::H2cData(header), &data);
        r2t.r2to += datal;
        r2t.r2tl -= datal;
        peer.asked.extend((r2t.r2tl > 0).then_some(r2t));
        Some(())
    }

    fn step(&mut self, peer: &mut Peer, victim: (u16, u16)) {
        if self.chance(3) {
            self.listen(peer, false);
        }
        let is_full = peer.open + 2 > DEPTH && !self.chance(100);
        if (is_full || self.chance(2)) && self.send_r2t_data(peer).is_some() {
            return;
        }
        if is_full {
            peer.is_over |= !self.listen(peer, true);
        } else if (peer.qid == 0) != self.chance(50) {
            let command = self.admin_command(victim);
            self.issue(peer, command);
        } else {
            self.io_commands().into_iter().for_each(|command| self.issue(peer, command));
        }
    }

    /// Fuzzes one controller until its admin connection ends.
    fn round(&mut self) -> Option<()> {
        let names = (if self.chance(8) { DISCOVERY_NQN } else { PREY }, self.pick(&[&HOSTS[..2], &HOSTS[..]].concat()));
        let end = self.tally.pdus + ROUND_PDUS;
        let mut admin = self.connect(names, 0, CNTLID_DYNAMIC)?;
        let cntlid = admin.last.take()?.dw0.get() as u16;
        let value = Configuration::enabled().raw().into();
        let enable = FabricsCommand::PropertySet { size: PropertySize::Four, offset: offset::CC, value };
        self.command(&mut admin, enable.to_sqe(0, Sgl::NONE), &[]);
        self.await_that(&mut admin, |peer| peer.last.is_some())?;
        let mut queues = Vec::<Peer>::new();
        let mut qids = 1..12;
        while !admin.is_over && self.tally.pdus < end {
            queues.retain(|queue| !queue.is_over);
            if queues.len() < 3
                && let Some(qid) = qids.next()
            {
                let is_taken = |queue: &Peer| queue.last.is_none_or(|cqe| cqe.status().is_success());
                queues.extend(self.connect(names, qid, cntlid).filter(is_taken));
            }
            match queues.get_mut(self.rng.usize(..3)) {
                Some(queue) if !self.chance(8) => self.step(queue, (0, 0)),
                queue => {
                    let victim = queue.map_or((0, admin.cid), |queue| (queue.qid, queue.cid));
                    let back = self.rng.u16(..4);
                    self.step(&mut admin, (victim.0, victim.1.wrapping_sub(back)));
                }
            }
        }
        Some(())
    }
}

/// Writes and reads on both data cores until it is stopped. Returns the number of rounds.
fn bystander(addr: SocketAddr, stop: &AtomicBool) -> u64 {
    let controller = Controller::connect(addr);
    let mut queues = [1, 2, 3, 4].map(|qid| controller.io_queue(qid));
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        let blocks = [1, 8, 256][count as usize % 3];
        let range = BlockRange::new(count % 1000, blocks);
        let data = vec![count as u8 | 1; blocks as usize * 512];
        queues.rotate_left(1);
        assert_eq!(queues[0].io(IoCommand::Write(range), blocks * 512, &data).0.status(), Status::SUCCESS);
        assert!(queues[1].io(IoCommand::Read(range), blocks * 512, &[]).1 == data, "another host's data has changed");
        count += 1;
        std::thread::sleep(SHORT_WAIT);
    }
    count
}

/// A subsystem with a plain namespace and one that is slow and limited; one of its hosts has a key.
fn add_fuzzed_subsystem(engine: &Engine, key: &std::path::Path) {
    engine.ok("addax_nvmf_set_limits", json!({ "unauthenticated_per_sec": 0 }));
    engine.ok("nvmf_create_subsystem", json!({ "nqn": PREY, "allow_any_host": true, "ana_reporting": true }));
    engine.ok("nvmf_subsystem_add_listener", json!({ "nqn": PREY, "listen_address": engine.address() }));
    for name in ["P0", "P1"] {
        engine.ok("bdev_malloc_create", json!({ "name": name, "num_blocks": BLOCKS, "block_size": 512 }));
    }
    engine.add_delay("P1", 300, 300);
    engine.ok("addax_set_qos", json!({ "name": "D0", "limits": { "w_ios_per_sec": 5000 } }));
    for name in ["P0", "D0"] {
        engine.ok("nvmf_subsystem_add_ns", json!({ "nqn": PREY, "namespace": { "bdev_name": name } }));
    }
    std::fs::write(key, "DHHC-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:").unwrap();
    engine.ok("keyring_file_add_key", json!({ "name": "k", "path": key }));
    engine.ok("nvmf_subsystem_add_host", json!({ "nqn": PREY, "host": KEYED, "dhchap_key": "k" }));
}

/// Stops the bystander on drop, including when the fuzzer panics.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_hostile_host_leaves_nothing_behind_and_harms_no_other() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let pdus = number("ADDAX_FUZZ_PDUS", 40_000);
    let first_seed = number("ADDAX_FUZZ_SEED", 0);
    let engine = Engine::with_namespace();
    let key = tempfile::NamedTempFile::new().unwrap();
    add_fuzzed_subsystem(&engine, key.path());
    let free = || engine.on_control(|app| [4096, 128 << 10].map(|bytes| app.core().pool().free(bytes)));
    let before = free();
    let addr = engine.addr;
    let stop = AtomicBool::new(false);
    let mut fuzzer = Fuzzer { rng: Rng::with_seed(0), addr, tally: Tally::default() };
    let (seeds, verified) = std::thread::scope(|scope| {
        let other = scope.spawn(|| bystander(addr, &stop));
        let stop = Stop(&stop);
        let mut seed = first_seed;
        while fuzzer.tally.pdus < pdus {
            assert!(!other.is_finished(), "the other host has failed before seed {seed}");
            fuzzer.rng.seed(seed);
            fuzzer.round();
            seed += 1;
        }
        drop(stop);
        (first_seed..seed, other.join().unwrap())
    });
    let Tally { pdus, terminations, statuses } = fuzzer.tally;
    println!(
        "live target: {pdus} PDUs by seeds {seeds:?}, {terminations} terminations, {verified} verified writes beside"
    );
    println!("answers by status: {statuses:x?}");
    for status in [Status::SUCCESS, Status::LBA_OUT_OF_RANGE, Status::ABORTED_BY_REQUEST, Status::INVALID_FIELD] {
        assert!(statuses.contains_key(&(status.sct(), status.sc())), "it never came as far as {status}");
    }
    let left = || {
        let groups = engine.ok("nvmf_get_stats", json!({}))["poll_groups"].take();
        let kinds = ["current_admin_qpairs", "current_io_qpairs", "current_unassociated_qpairs"];
        kinds.map(|kind| groups.as_array().unwrap().iter().map(|group| group[kind].as_u64().unwrap()).sum::<u64>())
    };
    engine.until(|| left() == [0; 3] && free() == before);
    engine.ok("addax_nvmf_set_limits", json!({ "connections_per_listener": 1 }));
    Controller::connect(addr);
    engine.ok("nvmf_delete_subsystem", json!({ "nqn": PREY }));
}
