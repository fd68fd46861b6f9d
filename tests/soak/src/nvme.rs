//! An NVMe/TCP host on one path, with two I/O queues, so that the target can use two reactors.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;

use e2e::cluster::HOST;
use nvme_test_host::{Host, Names, Queue, WireError};
use nvme_wire::admin::{AdminCommand, Identify, cns};
use nvme_wire::command::{BlockRange, DsmRange};
use nvme_wire::namespace::NamespaceData;
use nvme_wire::{IoCommand, Sgl, Sqe, Status};

use crate::connection::{Command, Connection, Interruption, Reply, Request, SILENCE, Watchdog};
use crate::model::{BLOCK, SECTOR};

const NSID: u32 = 1;
const QUEUE_ENTRIES: u16 = 32;

pub struct Nvme {
    _controller: Host,
    queues: [Queue; 2],
    sectors: usize,
    /// The sectors of a logical block.
    unit: usize,
}

impl From<WireError> for Interruption {
    fn from(error: WireError) -> Self {
        Self::Lost(error.to_string())
    }
}

impl Nvme {
    /// Connects to a path, and fails unless the path is accessible.
    pub fn connect(address: SocketAddr, nqn: &str, watchdog: Watchdog) -> Result<Self, Interruption> {
        let mut controller = Host::connect(address, Names::new(nqn, HOST), 0)?;
        let identify = AdminCommand::Identify(Identify { cns: cns::NAMESPACE, ..Identify::default() });
        let (_, page) = controller.admin().execute(identify.to_sqe(0, NSID, Sgl::transport(4096)), &[])?;
        let geometry = NamespaceData::parse(&page).ok().and_then(|found| Some((found.nsze, found.block_size()?)));
        let (blocks, block_bytes) = geometry
            .filter(|(blocks, _)| *blocks > 0)
            .ok_or_else(|| Interruption::Lost(format!("{address} has no active namespace")))?;
        let queues = [controller.io_queue(1, QUEUE_ENTRIES)?, controller.io_queue(2, QUEUE_ENTRIES)?];
        queues.iter().try_for_each(|queue| queue.stream.set_read_timeout(Some(SILENCE)))?;
        let unit = block_bytes as usize / SECTOR;
        let mut nvme = Self { _controller: controller, queues, sectors: blocks as usize * unit, unit };
        nvme.execute(Request { command: Command::Read, sectors: 0..BLOCK }, watchdog)?;
        Ok(nvme)
    }

    fn encode(&self, Request { command, sectors }: &Request) -> (Sqe, Vec<u8>) {
        let slba = (sectors.start / self.unit) as u64;
        let blocks = (sectors.len() / self.unit) as u32;
        let range = || BlockRange::new(slba, blocks);
        let transfer = Sgl::transport((sectors.len() * SECTOR) as u32);
        let (command, sgl, data) = match *command {
            Command::Read => (IoCommand::Read(range()), transfer, Vec::new()),
            Command::Write { content, is_fua } => {
                (IoCommand::Write(BlockRange { fua: is_fua, ..range() }), transfer, content.bytes(sectors.clone()))
            }
            Command::Trim => {
                let list = DsmRange { attributes: 0, blocks, slba }.encode().to_vec();
                (IoCommand::DatasetManagement { ranges: 1, deallocate: true }, Sgl::transport(list.len() as u32), list)
            }
            Command::WriteZeroes => {
                (IoCommand::WriteZeroes { range: range(), deallocate: false }, Sgl::NONE, Vec::new())
            }
            Command::Flush => (IoCommand::Flush, Sgl::NONE, Vec::new()),
        };
        (command.to_sqe(0, NSID, sgl), data)
    }
}

fn interpret(status: Status, data: Vec<u8>) -> Reply {
    if status.is_success() {
        Reply::Done(data)
    } else if status.is(Status::CAPACITY_EXCEEDED) {
        Reply::NoSpace
    } else if status.is_path_error() || (status.sct() == 0 && !status.dnr()) {
        Reply::Missing
    } else {
        Reply::Failed(status.to_string())
    }
}

impl Connection for Nvme {
    fn sectors(&self) -> usize {
        self.sectors
    }

    fn exchange(
        &mut self,
        requests: &[Request],
        replies: &mut [Reply],
        watchdog: Watchdog,
    ) -> Result<(), Interruption> {
        // A batch uses one queue: a write whose data is not sent could otherwise block a command on the other queue.
        self.queues.swap(0, 1);
        let mut pending = BTreeMap::new();
        for (index, request) in requests.iter().enumerate() {
            let (sqe, data) = self.encode(request);
            pending.insert(self.queues[0].send(sqe, &data)?, index);
        }
        while !pending.is_empty() {
            match self.queues[0].wait() {
                Err(WireError::Io(error)) if error.kind() == ErrorKind::TimedOut => watchdog()?,
                completion => {
                    let (cqe, data) = completion?;
                    let unknown = || WireError::Protocol(format!("completion {} matches no command", cqe.cid.get()));
                    replies[pending.remove(&cqe.cid.get()).ok_or_else(unknown)?] = interpret(cqe.status(), data);
                }
            }
        }
        Ok(())
    }
}
