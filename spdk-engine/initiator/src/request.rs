//! One block request, as a state machine without I/O. It sends one NVMe command at a time, and decides what follows each
//! completion.
//!
//! # Example: a discard meets a move
//!
//! 1. The range exceeds the limit of the namespace, so [`Request::command`] covers only its start.
//! 2. That command succeeds, and [`Request::completed`] returns [`Next::Send`] for the rest.
//! 3. The second command ends with a path error, which leads to [`Next::Reconnect`]. The request keeps its position.
//! 4. The same command succeeds on the next engine, and the request is [`Next::Done`].

use addax_hugepages::{Buf, BufSlice};
use nvme_initiator::{Command, Data, NamespaceInfo};
use nvme_wire::command::{BlockRange, DsmRange};
use nvme_wire::{IoCommand, Sgl, Status};

/// Number of retries after errors without Do Not Retry, as in Linux.
const RETRIES_MAX: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Read,
    Write,
    Flush,
    Deallocate,
    WriteZeroes,
}

/// What follows the completion of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Send the next command.
    Send,
    /// Repeat the command after a pause.
    Retry,
    /// Repeat the command on a new association.
    Reconnect,
    /// Reply with success, or with an errno.
    Done(Result<(), i32>),
}

/// A request of the kernel. Positions are in bytes, and are multiples of the block size.
#[derive(Debug)]
pub struct Request {
    /// The kernel's ID of the request.
    pub unique: u64,
    pub operation: Operation,
    offset: u64,
    pub length: u64,
    /// Length of the part that has succeeded.
    done: u64,
    /// Length of the latest command.
    sent: u64,
    retries: u32,
}

impl Request {
    pub fn new(unique: u64, operation: Operation, offset: u64, length: u64) -> Self {
        Self { unique, operation, offset, length, done: 0, sent: 0, retries: 0 }
    }

    /// Returns the command for the next part. `data` is the buffer of the whole request.
    pub fn command(&mut self, namespace: &NamespaceInfo, data: &BufSlice) -> Command {
        let limits = namespace.limits;
        let block = u64::from(limits.block_size);
        let limit = match self.operation {
            Operation::Read | Operation::Write | Operation::Flush => limits.transfer,
            Operation::Deallocate => limits.unmap,
            Operation::WriteZeroes => limits.write_zeroes,
        };
        let blocks = ((self.length - self.done) / block).min(limit);
        self.sent = blocks * block;
        let slba = (self.offset + self.done) / block;
        let range = || BlockRange::new(slba, blocks as u32);
        let part = || [data.slice(self.done as usize..(self.done + self.sent) as usize)].into_iter().collect();
        let (command, data) = match self.operation {
            Operation::Read => (IoCommand::Read(range()), Data::Receive(part())),
            Operation::Write => (IoCommand::Write(range()), Data::Send(part())),
            Operation::Flush => (IoCommand::Flush, Data::None),
            Operation::WriteZeroes => (IoCommand::WriteZeroes { range: range(), deallocate: false }, Data::None),
            Operation::Deallocate => {
                let list = Buf::copy_of(&DsmRange { attributes: 0, blocks: blocks as u32, slba }.encode()).into_slice();
                (IoCommand::DatasetManagement { ranges: 1, deallocate: true }, Data::Send([list].into_iter().collect()))
            }
        };
        Command { sqe: command.to_sqe(0, namespace.nsid, Sgl::NONE), data }
    }

    /// Takes the status of the latest command.
    pub fn completed(&mut self, status: Status) -> Next {
        if status.is_success() {
            self.done += self.sent;
            self.retries = 0;
            return if self.done < self.length { Next::Send } else { Next::Done(Ok(())) };
        }
        if status.is_path_error() || status.is(Status::ABORTED_SQ_DELETION) {
            return Next::Reconnect;
        }
        self.retries += 1;
        if !status.dnr() && self.retries <= RETRIES_MAX {
            return Next::Retry;
        }
        Next::Done(Err(if status.is(Status::CAPACITY_EXCEEDED) { libc::ENOSPC } else { libc::EIO }))
    }
}

#[cfg(test)]
mod tests {
    use nvme_initiator::NsLimits;

    use super::*;

    #[test]
    fn a_request_keeps_its_position_through_path_errors_and_fails_only_for_other_errors() {
        let limits = NsLimits { block_size: 512, transfer: 2, write_zeroes: 2, unmap: 2, hash: 0 };
        let namespace = NamespaceInfo {
            nsid: 1,
            blocks: 64,
            uuid: None,
            limits,
            physical_block_size: 512,
            optimal_io_boundary: 0,
            shared: true,
            unmap: true,
            write_zeroes: true,
            read_only: false,
        };
        let data = Buf::copy_of(&[[1; 512], [2; 512], [3; 512]].concat()).into_slice();
        let mut request = Request::new(1, Operation::Write, 4096, 3 * 512);
        let mut step = |status| {
            let command = request.command(&namespace, &data);
            (command.sqe.cdw10_11(), command.data.bufs()[0].to_vec().pop().unwrap(), request.completed(status))
        };
        assert_eq!(step(Status::SUCCESS), (8, 2, Next::Send));
        for _ in 0..2 * RETRIES_MAX {
            assert_eq!(step(Status::ANA_INACCESSIBLE.with_dnr()), (10, 3, Next::Reconnect));
        }
        for _ in 0..RETRIES_MAX {
            assert_eq!(step(Status::INTERNAL_ERROR), (10, 3, Next::Retry));
        }
        assert_eq!(step(Status::INTERNAL_ERROR).2, Next::Done(Err(libc::EIO)));
    }
}
