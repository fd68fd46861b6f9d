//! The mirror's per-I/O data path.
//!
//! A [`Port`] is a leg's channel together with its completion sink. An I/O's tag is the state machine's own I/O ID, so
//! no lookup table is needed. Common I/O takes the fast path (`mirror_core::Mirror::submit_fast`): it is submitted to all
//! its legs in one step, and completions are counted without an action list. All other I/O goes through
//! [`Device::input_at`]. The state machine accepts all commands of a poll iteration and selects their legs before the
//! first is submitted, because copying data in between would evict the state machine's tables from the CPU cache.
//!
//! *Invariants.* I/O accepted on the fast path is submitted before any later action of the state machine, and before a
//! leg is reset. A port lives as long as its leg exists or it has I/O in flight. No I/O completes before its submit
//! call returns, so the tables may stay borrowed during that call.
//!
//! *Failures.* Late and failed completions are handled in [`super`].

use std::rc::Rc;

use addax_hugepages::BufSlice;
use engine_bdev::{Bufs, Chan, Io, IoOp, IoSink, IoStatus, share};
use engine_reactor::{Core, CoreId};
use mirror_core::{Answered, BlockRange, HostId, Input, IoId, LegError, LegId, LegIo, Op, Sent};
use nvme_wire::Status;
use nvme_wire::checksums::Mode;

use super::{Device, LATE_NS, LegRun, Part, SEND_DECIDED};

/// A leg's data channel.
pub(super) struct Port {
    device: Rc<Device>,
    leg: LegId,
    chan: Chan,
}

/// A host command that the fast path has accepted and that has not been sent to the legs yet.
#[derive(Clone, Copy)]
pub(super) struct QueuedCommand {
    id: HostId,
    op: Op,
    sent: Sent,
}

/// Maps an operation to the one sent to a leg. Holes must read as zeroes on every replica (zeroed reads, rule 5), so an
/// unmap becomes a write-zeroes, which also frees space.
pub(super) fn leg_op(op: Op) -> IoOp {
    match op {
        Op::Read | Op::AcceptAndRead => IoOp::Read,
        Op::CheckChecksums => IoOp::ComputeChecksums { mode: Mode::Check },
        Op::ComputeChecksums => IoOp::ComputeChecksums { mode: Mode::Compute },
        Op::Write { fua } => IoOp::Write { fua },
        Op::Flush => IoOp::Flush,
        Op::Unmap | Op::WriteZeroes => IoOp::WriteZeroes,
        Op::WriteUncorrectable => IoOp::WriteUncorrectable,
    }
}

impl Device {
    pub(super) fn open_port(self: &Rc<Self>, leg: LegId, chan: &Chan) {
        let port = Rc::new(Port { device: Rc::clone(self), leg, chan: chan.clone() });
        let mut ports = self.ports.borrow_mut();
        let at = leg.0 as usize;
        if ports.len() <= at {
            ports.resize_with(at + 1, || None);
        }
        ports[at] = Some(port);
    }

    pub(super) fn close_port(&self, leg: LegId) {
        if let Some(port) = self.ports.borrow_mut().get_mut(leg.0 as usize) {
            *port = None;
        }
    }

    /// Starts a host I/O that is already stored in `hosts`.
    pub(super) fn begin(self: &Rc<Self>, core: &Core, id: HostId, op: Op, BlockRange { lba, blocks }: BlockRange) {
        let now = self.advance(core.now());
        let sent = self.machine.borrow_mut().submit_fast(now, id, op, lba, blocks);
        self.check_invariants();
        match sent {
            Some(sent) => {
                let mut decided = self.decided.borrow_mut();
                if decided.is_empty() {
                    core.notify(Rc::clone(self) as Rc<dyn IoSink>, SEND_DECIDED);
                }
                decided.push(QueuedCommand { id, op, sent });
            }
            None => self.input_at(core, now, Input::Host { id, op, lba, blocks }),
        }
    }

    /// Submits the I/O that the state machine accepted on the fast path.
    pub(super) fn send_decided(self: &Rc<Self>, core: &Core) {
        for QueuedCommand { id, op, sent } in self.decided.borrow_mut().drain(..) {
            self.send_host(core, id, op, sent);
        }
    }

    /// Sends a host's I/O to several legs.
    fn send_host(self: &Rc<Self>, core: &Core, id: HostId, op: Op, sent: Sent) {
        let hosts = self.hosts.borrow();
        let ports = self.ports.borrow();
        let Some(host) = hosts.get(id.0 as usize) else { return };
        let op = leg_op(op);
        let has_data = matches!(op, IoOp::Read | IoOp::Write { .. });
        for target in sent.ios() {
            let Some(port) = ports.get(target.leg.0 as usize).and_then(Option::as_ref) else {
                self.refuse(core, target, LegError::Gone);
                continue;
            };
            let bufs = if has_data { share(&host.bufs) } else { Bufs::new() };
            let sink = Rc::clone(port) as Rc<dyn IoSink>;
            let note = self.machine.borrow().note_of(target.leg, target.io);
            let io = Io::new(op, host.lba, host.blocks, bufs, sink, target.io.0);
            port.chan.submit(core, io.with_note(note).with_lane(host.lane));
        }
    }

    /// Sends an I/O to one leg.
    pub(super) fn send_data(
        self: &Rc<Self>,
        core: &Core,
        target: LegIo,
        op: IoOp,
        range: BlockRange,
        bufs: Bufs,
        lane: Option<CoreId>,
    ) {
        let ports = self.ports.borrow();
        match ports.get(target.leg.0 as usize).and_then(Option::as_ref) {
            Some(port) => {
                let sink = Rc::clone(port) as Rc<dyn IoSink>;
                let note = self.machine.borrow().note_of(target.leg, target.io);
                let io = Io::new(op, range.lba, u64::from(range.blocks), bufs, sink, target.io.0);
                port.chan.submit(core, io.with_note(note).with_lane(lane));
            }
            None => self.refuse(core, target, LegError::Gone),
        }
    }

    fn answer(self: &Rc<Self>, core: &Core, id: HostId) {
        let io = self.hosts.borrow_mut().try_remove(id.0 as usize);
        if let Some(io) = io {
            core.complete(io, Status::SUCCESS);
        }
        self.admit_waiting(core);
    }

    /// Handles a completion that cannot take the fast path.
    fn data_done(self: &Rc<Self>, core: &Core, leg: LegId, io: IoId, status: IoStatus) {
        // The submission time is irrelevant for an I/O that the state machine no longer tracks.
        let known = self.machine.borrow().sent_at(leg, io);
        let sent = known.unwrap_or_else(|| core.now());
        self.run_done(core, LegRun { leg, io, part: Part::Data, sent, asked: 0 }, status);
    }
}

impl IoSink for Port {
    fn queued(&self, tag: u64, micros: u32) {
        self.device.machine.borrow_mut().note_queued(self.leg, IoId(tag), u64::from(micros) * 1000);
    }

    fn exchange(&self, tag: u64, data: &BufSlice) -> bool {
        let Some(id) = self.device.machine.borrow().host_read(self.leg, IoId(tag)) else { return false };
        self.device.hosts.borrow_mut().get_mut(id.0 as usize).is_some_and(|host| host.exchange(data))
    }

    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        let device = &self.device;
        let io = IoId(tag);
        if status.is_success() {
            let now = device.advance(core.completion_clock());
            let answered = device.machine.borrow_mut().complete_fast(now, self.leg, io, LATE_NS);
            device.check_invariants();
            match answered {
                Some(Answered::Waits) => return,
                Some(Answered::Host(id)) => return device.answer(core, id),
                None => {}
            }
        }
        device.data_done(core, self.leg, io, status);
    }
}
