//! The host on blocking sockets, with one connection per queue.
//!
//! Every wait has a deadline. A queue is unusable after a connection error, and dropping it closes its socket.

use std::collections::HashMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use nvme_wire::admin::AdminCommand;
use nvme_wire::command::BlockRange;
use nvme_wire::fabrics::{CNTLID_DYNAMIC, Connect};
use nvme_wire::pdu::{H2cData, IcReq, R2t};
use nvme_wire::property::Configuration;
use nvme_wire::{Cqe, IoCommand, Pdu, Sgl, Sqe, Status};

use crate::{Codec, Names, WireError, configure};

/// Timeout for any response from the target.
const DEADLINE: Duration = Duration::from_secs(60);
/// The namespace of the reads and writes that [`Queue`] builds.
const NSID: u32 = 1;
/// In-capsule data size, in bytes, that all targets used here accept on I/O queues.
const IN_CAPSULE_BYTES: usize = 4096;

/// How to wait for bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// Block in the kernel.
    Block,
    /// Busy-poll, so that this host's wake-up time is not part of a measured latency.
    Spin,
}

/// A queue pair: one connection.
#[derive(Debug)]
pub struct Queue {
    /// The raw socket, for simulating a misbehaving host.
    pub stream: TcpStream,
    pub codec: Codec,
    /// Ignores failed sends, so that a test can still read what the target sent before it closed the connection.
    pub ignore_send_errors: bool,
    wait: Wait,
    next_cid: u16,
    /// The data of each pending write, and the number of its bytes that the target has requested.
    writes: HashMap<u16, (Vec<u8>, usize)>,
    /// The data that each pending read has received.
    reads: HashMap<u16, Vec<u8>>,
}

impl Queue {
    /// Connects and exchanges ICReq and ICResp, without digests.
    pub fn open(addr: SocketAddr) -> Result<Self, WireError> {
        Self::open_with(addr, IcReq::default())
    }

    /// Connects and negotiates the parameters in `request`.
    pub fn open_with(addr: SocketAddr, request: IcReq) -> Result<Self, WireError> {
        let mut stream = TcpStream::connect_timeout(&addr, DEADLINE)?;
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.set_write_timeout(Some(DEADLINE))?;
        stream.set_nodelay(true)?;
        let codec = Codec::new(request);
        let writes = HashMap::new();
        let reads = HashMap::new();
        stream.write_all(&codec.ic_req())?;
        let mut queue =
            Self { stream, codec, ignore_send_errors: false, wait: Wait::Block, next_cid: 0, writes, reads };
        match queue.pdu()?.0 {
            Pdu::IcResp(_) => Ok(queue),
            other => Err(WireError::Protocol(format!("the response to ICReq is {other:?}"))),
        }
    }

    /// Sets how to wait for subsequent responses.
    pub fn set_wait(&mut self, wait: Wait) -> Result<(), WireError> {
        self.stream.set_nonblocking(wait == Wait::Spin)?;
        self.wait = wait;
        Ok(())
    }

    /// Repeats a socket call until it transfers at least one byte, and returns the count.
    fn transfer(&self, mut call: impl FnMut(&TcpStream) -> io::Result<usize>) -> Result<usize, WireError> {
        let began = Instant::now();
        loop {
            match call(&self.stream) {
                Ok(0) => return Err(WireError::Closed),
                Ok(count) => return Ok(count),
                Err(error) => match error.kind() {
                    ErrorKind::Interrupted => {}
                    ErrorKind::ConnectionReset => return Err(WireError::Closed),
                    ErrorKind::WouldBlock if self.wait == Wait::Block || began.elapsed() > DEADLINE => {
                        return Err(io::Error::from(ErrorKind::TimedOut).into());
                    }
                    ErrorKind::WouldBlock => std::hint::spin_loop(),
                    _ => return Err(error.into()),
                },
            }
        }
    }

    /// Waits for the next PDU and returns it with its data.
    pub fn pdu(&mut self) -> Result<(Pdu, Vec<u8>), WireError> {
        loop {
            if let Some((pdu, data)) = self.codec.decode()? {
                return Ok((pdu, data.to_vec()));
            }
            let mut bytes = [0; 64 << 10];
            let count = self.transfer(|mut stream| stream.read(&mut bytes))?;
            self.codec.inbox().extend_from_slice(&bytes[..count]);
        }
    }

    /// Sends any PDU, whether or not the protocol allows it now.
    pub fn send_pdu(&self, pdu: &Pdu, data: &[u8]) -> Result<(), WireError> {
        let bytes = self.codec.encode(pdu, data);
        let mut sent = 0;
        while sent < bytes.len() {
            match self.transfer(|mut stream| stream.write(&bytes[sent..])) {
                Ok(count) => sent += count,
                Err(_) if self.ignore_send_errors => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sends a command without waiting for its completion, and returns its command ID. `data` is sent in the capsule if
    /// the command's SGL specifies that, and otherwise in response to R2T.
    pub fn send(&mut self, mut sqe: Sqe, data: &[u8]) -> Result<u16, WireError> {
        self.next_cid = self.next_cid.wrapping_add(1);
        sqe.cid = self.next_cid.into();
        let in_capsule = matches!(Sgl::parse(&sqe.dptr), Ok(Sgl::InCapsule { .. }));
        if !in_capsule && !data.is_empty() {
            self.writes.insert(self.next_cid, (data.to_vec(), 0));
        }
        self.send_pdu(&Pdu::CapsuleCmd(sqe), if in_capsule { data } else { &[] })?;
        Ok(self.next_cid)
    }

    /// Sends the data that an R2T requests. The target must request each byte once, and in order.
    pub fn serve(&mut self, r2t: &R2t) -> Result<(), WireError> {
        let from = r2t.r2to as usize;
        let to = r2t.r2to as usize + r2t.r2tl as usize;
        let write = self.writes.remove(&r2t.cid).filter(|(data, requested)| from == *requested && to <= data.len());
        let (data, _) = write.ok_or_else(|| WireError::Protocol(format!("R2T matches no pending write: {r2t:?}")))?;
        let mut datao = r2t.r2to;
        for part in data[from..to].chunks(self.codec.link.max_h2c_data() as usize) {
            let datal = part.len() as u32;
            let last = (datao + datal) as usize == to;
            self.send_pdu(&Pdu::H2cData(H2cData { cid: r2t.cid, ttag: r2t.ttag, datao, datal, last }), part)?;
            datao += datal;
        }
        self.writes.insert(r2t.cid, (data, to));
        Ok(())
    }

    /// Waits for the next completion, serving R2Ts in the meantime, and returns it with the data that was read.
    pub fn wait(&mut self) -> Result<(Cqe, Vec<u8>), WireError> {
        let cqe = loop {
            match self.pdu()? {
                (Pdu::R2t(r2t), _) => self.serve(&r2t)?,
                (Pdu::C2hData(c2h), mut data) => {
                    let read = self.reads.entry(c2h.cid).or_default();
                    if c2h.datao as usize != read.len() {
                        return Err(WireError::Protocol(format!("C2HData is out of order: {c2h:?}")));
                    }
                    read.append(&mut data);
                    if c2h.success {
                        break Cqe::new(c2h.cid, 0, Status::SUCCESS);
                    }
                }
                (Pdu::CapsuleResp(cqe), _) => break cqe,
                (other, _) => return Err(WireError::Protocol(format!("unexpected {other:?}"))),
            }
        };
        self.writes.remove(&cqe.cid.get());
        Ok((cqe, self.reads.remove(&cqe.cid.get()).unwrap_or_default()))
    }

    /// Sends a command and waits for its completion, which may have any status.
    pub fn execute(&mut self, sqe: Sqe, data: &[u8]) -> Result<(Cqe, Vec<u8>), WireError> {
        let cid = self.send(sqe, data)?;
        let (cqe, read) = self.wait()?;
        match cqe.cid.get() {
            completed if completed == cid => Ok((cqe, read)),
            other => Err(WireError::Protocol(format!("received the completion of command {other} instead of {cid}"))),
        }
    }

    /// Executes a command that must succeed.
    fn run(&mut self, what: &'static str, sqe: Sqe, data: &[u8]) -> Result<Cqe, WireError> {
        let (cqe, _) = self.execute(sqe, data)?;
        if cqe.status().is_success() { Ok(cqe) } else { Err(WireError::Refused { what, status: cqe.status() }) }
    }

    /// Builds a read of `blocks` blocks of `block_size` bytes.
    pub fn read_command(lba: u64, blocks: u32, block_size: u32) -> Sqe {
        IoCommand::Read(BlockRange::new(lba, blocks)).to_sqe(0, NSID, Sgl::transport(blocks * block_size))
    }

    /// Builds a write of `blocks` blocks of `block_size` bytes whose data is sent in response to R2T.
    pub fn write_command(lba: u64, blocks: u32, block_size: u32) -> Sqe {
        IoCommand::Write(BlockRange::new(lba, blocks)).to_sqe(0, NSID, Sgl::transport(blocks * block_size))
    }

    /// Reads and drops the data.
    pub fn read(&mut self, lba: u64, blocks: u32, block_size: u32) -> Result<(), WireError> {
        self.run("Read", Self::read_command(lba, blocks, block_size), &[]).map(drop)
    }

    /// Writes whole blocks.
    pub fn write(&mut self, lba: u64, blocks: u32, data: &[u8]) -> Result<(), WireError> {
        let length = data.len() as u32;
        let sgl = if data.len() <= IN_CAPSULE_BYTES { Sgl::in_capsule(length) } else { Sgl::transport(length) };
        let sqe = IoCommand::Write(BlockRange::new(lba, blocks)).to_sqe(0, NSID, sgl);
        self.run("Write", sqe, data).map(drop)
    }
}

/// An association: an admin queue whose controller is enabled.
#[derive(Debug)]
pub struct Host {
    admin: Queue,
    cntlid: u16,
    addr: SocketAddr,
    names: Names,
}

impl Host {
    /// Connects without authentication. A `keep_alive_ms` of 0 disables the keep-alive timeout.
    pub fn connect(addr: SocketAddr, names: Names, keep_alive_ms: u32) -> Result<Self, WireError> {
        let mut admin = Queue::open(addr)?;
        let connect = Connect { sqsize: 31, kato_ms: keep_alive_ms, ..Connect::default() };
        let (sqe, data) = names.connect_command(connect, CNTLID_DYNAMIC)?;
        let cntlid = admin.run("Connect", sqe, &data)?.dw0.get() as u16;
        admin.run("Property Set", configure(Configuration::enabled()).to_sqe(0, Sgl::NONE), &[])?;
        Ok(Self { admin, cntlid, addr, names })
    }

    /// Connects an I/O queue of `entries` entries.
    pub fn io_queue(&self, qid: u16, entries: u16) -> Result<Queue, WireError> {
        let mut queue = Queue::open(self.addr)?;
        let connect = Connect { qid, sqsize: entries.saturating_sub(1), ..Connect::default() };
        let (sqe, data) = self.names.connect_command(connect, self.cntlid)?;
        queue.run("Connect", sqe, &data)?;
        Ok(queue)
    }

    /// Sends a Keep Alive command.
    pub fn keep_alive(&mut self) -> Result<(), WireError> {
        self.admin.run("Keep Alive", AdminCommand::KeepAlive.to_sqe(0, 0, Sgl::NONE), &[]).map(drop)
    }

    /// Returns the admin queue.
    pub fn admin(&mut self) -> &mut Queue {
        &mut self.admin
    }
}
