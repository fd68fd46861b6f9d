//! The host of a stepped engine.

use nvme_test_host::{Codec, Names, WireError, configure};
use nvme_wire::command::BlockRange;
use nvme_wire::fabrics::{CNTLID_DYNAMIC, Connect};
use nvme_wire::pdu::{H2cData, IcReq};
use nvme_wire::property::Configuration;
use nvme_wire::{IoCommand, Pdu, Sgl, Sqe};

use crate::wire::{Dialled, World};
use crate::{BLOCK_BYTES, Failed, SUBSYSTEM, address_of};

/// Entries of the I/O queue.
const QUEUE_ENTRIES: u16 = 128;
/// Largest write whose data goes in the capsule, as the target offers.
const IN_CAPSULE: u32 = 4096;

/// The kind of an I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Op {
    /// Read the same blocks in every batch.
    Read,
    /// Overwrite the same blocks in every batch.
    Write,
    /// Write blocks that were never written, so that a thin volume allocates them.
    FirstWrite,
    /// Flush the volume.
    Flush,
}

/// A batch of identical I/Os that are sent together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Workload {
    pub op: Op,
    /// Bytes of one I/O, a multiple of 4096, at most 128 KiB.
    pub bytes: u32,
    /// I/Os per batch, at most 128.
    pub depth: u16,
}

impl From<WireError> for Failed {
    fn from(error: WireError) -> Self {
        Self(error.to_string())
    }
}

struct Queue {
    wire: Dialled,
    codec: Codec,
}

impl Queue {
    fn open(world: &World, turn: &mut dyn FnMut()) -> Result<Self, Failed> {
        let wire = world.dial(address_of(0)).ok_or_else(|| Failed("the target has no listener".into()))?;
        let mut queue = Self { wire, codec: Codec::new(IcReq::default()) };
        queue.wire.send(&queue.codec.ic_req());
        match queue.wait(turn)? {
            Pdu::IcResp(_) => Ok(queue),
            other => Err(Failed(format!("instead of an ICResp: {other:?}"))),
        }
    }

    fn wait(&mut self, turn: &mut dyn FnMut()) -> Result<Pdu, Failed> {
        for _ in 0..crate::ITERATIONS_MAX {
            turn();
            self.wire.receive(self.codec.inbox());
            if let Some((pdu, _)) = self.codec.decode()? {
                return Ok(pdu);
            }
        }
        Err(Failed("the target does not answer".into()))
    }

    /// Runs a command to completion and returns Dword 0 of the response.
    fn run(&mut self, turn: &mut dyn FnMut(), sqe: Sqe, data: &[u8]) -> Result<u32, Failed> {
        self.wire.send(&self.codec.encode(&Pdu::CapsuleCmd(sqe), data));
        match self.wait(turn)? {
            Pdu::CapsuleResp(cqe) if cqe.status().is_success() => Ok(cqe.dw0.get()),
            other => Err(Failed(format!("refused: {other:?}"))),
        }
    }

    fn connect(&mut self, turn: &mut dyn FnMut(), qid: u16, cntlid: u16) -> Result<u16, Failed> {
        let command = Connect { recfmt: 0, qid, sqsize: QUEUE_ENTRIES - 1, cattr: 0, kato_ms: 0 };
        let names = Names { host_id: [7; 16], ..Names::new(SUBSYSTEM, "nqn.2026-11.io.addax:step:host") };
        let (sqe, data) = names.connect_command(command, cntlid)?;
        Ok(self.run(turn, sqe, &data)? as u16)
    }
}

/// The host: an admin queue that only keeps the controller, and I/O queues.
pub struct Host {
    _admin: Queue,
    io: Vec<Queue>,
    /// Each queue's part of the last batch, as bytes.
    batch: Vec<Vec<u8>>,
    built: Option<Workload>,
    /// The block after the last one that a batch has used.
    unused_lba: u64,
    payload: Vec<u8>,
    outstanding: usize,
}

impl std::fmt::Debug for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Host").field("outstanding", &self.outstanding).finish_non_exhaustive()
    }
}

impl Host {
    pub(crate) fn attach(world: &World, queues: u16, turn: &mut dyn FnMut()) -> Result<Self, Failed> {
        let mut admin = Queue::open(world, turn)?;
        let cntlid = admin.connect(turn, 0, CNTLID_DYNAMIC)?;
        admin.run(turn, configure(Configuration::enabled()).to_sqe(1, Sgl::NONE), &[])?;
        let mut io = Vec::new();
        for qid in 1..=queues {
            let mut queue = Queue::open(world, turn)?;
            queue.connect(turn, qid, cntlid)?;
            io.push(queue);
        }
        let payload = vec![0xa5; 128 << 10];
        Ok(Self { _admin: admin, io, batch: Vec::new(), built: None, unused_lba: 0, payload, outstanding: 0 })
    }

    /// Number of commands that were sent and have not completed.
    #[must_use]
    pub fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// Sends one batch.
    pub fn send(&mut self, io: &Workload) {
        if self.built != Some(*io) || io.op == Op::FirstWrite {
            self.build(io);
        }
        self.outstanding = usize::from(io.depth);
        self.io.iter().zip(&self.batch).for_each(|(queue, part)| queue.wire.send(part));
    }

    fn build(&mut self, io: &Workload) {
        self.built = Some(*io);
        self.batch = vec![Vec::new(); self.io.len()];
        if io.op == Op::Flush {
            let flush =
                |cid| self.io[0].codec.encode(&Pdu::CapsuleCmd(IoCommand::Flush.to_sqe(cid, 1, Sgl::NONE)), &[]);
            self.batch[0] = (0..io.depth).flat_map(flush).collect();
            return;
        }
        let first_lba = if io.op == Op::FirstWrite { self.unused_lba } else { 0 };
        let in_capsule = io.op != Op::Read && io.bytes <= IN_CAPSULE;
        let sgl = if in_capsule { Sgl::in_capsule(io.bytes) } else { Sgl::transport(io.bytes) };
        for cid in 0..io.depth {
            let blocks = io.bytes / BLOCK_BYTES;
            let slba = first_lba + u64::from(u32::from(cid) * blocks);
            self.unused_lba = self.unused_lba.max(slba + u64::from(blocks));
            let range = BlockRange { slba, blocks, ..BlockRange::default() };
            let command = if io.op == Op::Read { IoCommand::Read(range) } else { IoCommand::Write(range) };
            let sqe = command.to_sqe(cid, 1, sgl);
            let data = if in_capsule { &self.payload[..io.bytes as usize] } else { &[] };
            let queue = usize::from(cid) % self.io.len();
            self.batch[queue].extend(self.io[queue].codec.encode(&Pdu::CapsuleCmd(sqe), data));
        }
    }

    /// Processes the target's output, and sends the data that it requests.
    ///
    /// # Errors
    /// If a command has failed.
    pub fn receive(&mut self) -> Result<(), Failed> {
        for queue in &mut self.io {
            queue.wire.receive(queue.codec.inbox());
            while let Some((pdu, _)) = queue.codec.decode()? {
                match pdu {
                    Pdu::C2hData(data) if data.success => self.outstanding -= 1,
                    Pdu::C2hData(_) => {}
                    Pdu::CapsuleResp(cqe) if cqe.status().is_success() => self.outstanding -= 1,
                    Pdu::R2t(r2t) => {
                        let data =
                            H2cData { cid: r2t.cid, ttag: r2t.ttag, datao: r2t.r2to, datal: r2t.r2tl, last: true };
                        queue.wire.send(&queue.codec.link.encode(&Pdu::H2cData(data), r2t.r2tl));
                        queue.wire.send(&self.payload[..r2t.r2tl as usize]);
                    }
                    other => return Err(Failed(format!("a command failed: {other:?}"))),
                }
            }
        }
        Ok(())
    }
}
