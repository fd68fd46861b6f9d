//! The blocking test host, with methods that panic on every error except a closed connection.

use std::net::SocketAddr;
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nvme_test_host::{Names, WireError};
use nvme_wire::admin::{AdminCommand, Identify};
use nvme_wire::fabrics::{CNTLID_DYNAMIC, Connect, FabricsCommand, PropertySize};
use nvme_wire::identify::IDENTIFY_SIZE;
use nvme_wire::pdu::{IcReq, R2t};
use nvme_wire::property::{Configuration, offset};
use nvme_wire::{Cqe, IoCommand, Pdu, Sgl, Sqe, Status};

use super::engine::{HOST, SUBSYSTEM};

/// A queue pair.
pub struct Queue {
    inner: nvme_test_host::Queue,
    /// Replaces the host ID that is derived from the host NQN.
    pub hostid: Option<[u8; 16]>,
}

fn unless_closed<T>(result: Result<T, WireError>) -> Option<T> {
    (!matches!(result, Err(WireError::Closed))).then(|| result.unwrap())
}

impl Queue {
    /// A connection after its initialisation.
    pub fn open(addr: SocketAddr, digests: bool) -> Self {
        let request = IcReq { header_digest: digests, data_digest: digests, ..IcReq::default() };
        let mut inner = nvme_test_host::Queue::open_with(addr, request).unwrap();
        inner.ignore_send_errors = true;
        Self { inner, hostid: None }
    }

    /// The next PDU and its data; `None` when the target has closed.
    pub fn pdu(&mut self) -> Option<(Pdu, Vec<u8>)> {
        unless_closed(self.inner.pdu())
    }

    /// Whether the target has sent something that is unread, or has closed.
    pub fn has_input(&self) -> bool {
        poll(&mut [PollFd::new(self.inner.stream.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1)
    }

    /// Sends a command and returns its command ID.
    pub fn send(&mut self, sqe: Sqe, data: &[u8]) -> u16 {
        self.inner.send(sqe, data).unwrap()
    }

    /// Sends the data requested by an R2T.
    pub fn answer(&mut self, r2t: &R2t) {
        self.inner.serve(r2t).unwrap();
    }

    /// The next completion and the data that was read; `None` when the target has closed.
    pub fn wait(&mut self) -> Option<(Cqe, Vec<u8>)> {
        unless_closed(self.inner.wait())
    }

    /// Waits until the target closes the connection, and discards any completions.
    pub fn wait_closed(&mut self) {
        while self.wait().is_some() {}
    }

    /// Sends a command and waits for it.
    pub fn run(&mut self, sqe: Sqe, data: &[u8]) -> (Cqe, Vec<u8>) {
        self.inner.execute(sqe, data).unwrap()
    }

    pub fn connect_as(&mut self, host: &str, nqn: &str, qid: u16, cntlid: u16, kato_ms: u32) -> Cqe {
        let command = Connect { recfmt: 0, qid, sqsize: 31, cattr: 0, kato_ms };
        let derived = uuid::Uuid::new_v5(&uuid::Uuid::nil(), host.as_bytes()).into_bytes();
        let host_id = self.hostid.unwrap_or(if host == HOST { [7; 16] } else { derived });
        let (sqe, data) = Names { host_id, ..Names::new(nqn, host) }.connect_command(command, cntlid).unwrap();
        self.run(sqe, &data).0
    }

    pub fn get_property(&mut self, size: PropertySize, offset: u32) -> Cqe {
        self.run(FabricsCommand::PropertyGet { size, offset }.to_sqe(0, Sgl::NONE), &[]).0
    }

    pub fn set_property(&mut self, offset: u32, value: u64) -> Cqe {
        let command = FabricsCommand::PropertySet { size: PropertySize::Four, offset, value };
        self.run(command.to_sqe(0, Sgl::NONE), &[]).0
    }

    pub fn admin(&mut self, command: AdminCommand, nsid: u32, room: u32) -> (Cqe, Vec<u8>) {
        self.run(command.to_sqe(0, nsid, Sgl::transport(room)), &[])
    }

    pub fn identify(&mut self, cns: u8, nsid: u32) -> (Cqe, Vec<u8>) {
        let command = AdminCommand::Identify(Identify { cns, ..Default::default() });
        self.admin(command, nsid, IDENTIFY_SIZE as u32)
    }

    pub fn io(&mut self, command: IoCommand, len: u32, data: &[u8]) -> (Cqe, Vec<u8>) {
        self.run(command.to_sqe(0, 1, Sgl::transport(len)), data)
    }
}

/// A controller: an admin queue that is enabled.
pub struct Controller {
    pub admin: Queue,
    pub cntlid: u16,
    host: &'static str,
    addr: SocketAddr,
    digests: bool,
}

impl Controller {
    pub fn connect(addr: SocketAddr) -> Self {
        Self::connect_with(addr, false, 0)
    }

    pub fn connect_with(addr: SocketAddr, digests: bool, kato_ms: u32) -> Self {
        Self::connect_as(HOST, addr, digests, kato_ms)
    }

    pub fn connect_as(host: &'static str, addr: SocketAddr, digests: bool, kato_ms: u32) -> Self {
        let mut admin = Queue::open(addr, digests);
        let cqe = admin.connect_as(host, SUBSYSTEM, 0, CNTLID_DYNAMIC, kato_ms);
        assert_eq!(cqe.status(), Status::SUCCESS);
        let cntlid = cqe.dw0.get() as u16;
        assert_eq!(admin.set_property(offset::CC, Configuration::enabled().raw().into()).status(), Status::SUCCESS);
        Self { admin, cntlid, host, addr, digests }
    }

    pub fn io_queue(&self, qid: u16) -> Queue {
        let mut queue = Queue::open(self.addr, self.digests);
        let cqe = queue.connect_as(self.host, SUBSYSTEM, qid, self.cntlid, 0);
        assert_eq!(cqe.status(), Status::SUCCESS);
        queue
    }
}
