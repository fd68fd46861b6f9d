//! The sans-I/O state machine of one NVMe/TCP connection of the target. It turns bytes into commands, and completions
//! into bytes.
//!
//! The owner of a [`Session`] receives into [`Session::target`], reports the count with [`Session::received`], takes
//! commands from [`Session::next_command`] until there are none, completes each with [`Session::complete`], and sends
//! the contents of [`Session::output`]. A session can move between cores at any time.
//!
//! *Flow of a command.* whole capsule → slot → (buffer → R2T → H2CData | data left in place | buffer) →
//! [`Session::next_command`] → [`Session::complete`] → (C2HData) → response. One R2T per command covers all of its
//! data.
//!
//! *Invariants.* The number of outstanding commands never exceeds the queue depth. Commands get buffers in order of
//! arrival, as long as the controller holds no more buffers than are free and its host is within its buffer quota
//! (`debt`). Only authorized I/O queues use the pool. Nothing is parsed while more than [`OUTPUT_BYTES_MAX`] are
//! waiting for the socket.
//!
//! *Failures.* A peer that violates the protocol gets a termination request ([`Fault::Terminated`]). Nothing more is
//! parsed, and the owner waits for the peer to close. A data digest mismatch fails only its command. Exceeding the
//! queue depth, or a termination request from the host, ends the connection immediately ([`Fault::Broken`]).
//!
//! # Example
//! A Write of 128 KiB arrives without data while no buffer is free, so its slot is `Starved`. When it gets a buffer,
//! the session sends an R2T (`Receiving`). After the last H2CData, [`Session::next_command`] returns the command
//! (`Executing`). [`Session::complete`] queues the response, and the slot is `Free`.

mod buffer_quota;
mod slots;
#[cfg(test)]
pub(super) mod tests;

use std::collections::VecDeque;

use addax_hugepages::{Buf, BufPool, BufSlice};
pub use buffer_quota::BufferQuota;
use buffer_quota::QuotaUsage;
use engine_bdev::can_spare;
use nvme_transport::rx::{CAPSULE_OVERHEAD_MAX, Input};
use nvme_transport::tx::Output;
use nvme_wire::command::{Direction, Fuse, opcode};
use nvme_wire::pdu::{C2hData, DIGEST_SIZE, Fes, H2cData, MAX_HEADER_SIZE, R2t};
use nvme_wire::{Cqe, Decoded, Layout, Link, Pdu, Role, Sgl, Sqe, Status, TermError};
pub use slots::HeldBuffers;
use slots::{Slots, Stage};

/// Output beyond which no further command is taken from the input.
pub const OUTPUT_BYTES_MAX: usize = 4 << 20;
/// Maximum number of buffers that a queue of a loading volume allocates when the pool cannot spare any.
const LOADING_UNPOOLED_MAX: usize = 16;
/// Minimum remaining payload that is received directly into the command's buffer.
const DIRECT_BYTES_MIN: u32 = 4096;

/// Maximum bytes per receive into the input buffer while R2T data is outstanding.
const INPUT_BYTES_DURING_R2T: usize = 1 << 10;

/// Maximum number of commands that an unauthenticated peer may send, and the maximum data bytes of each.
const UNAUTHENTICATED_COMMANDS: u8 = 32;
const UNAUTHENTICATED_BYTES: u32 = 4096;
/// Pending output of an admin queue above which commands that return data are rejected.
const ADMIN_OUTPUT_BYTES: usize = 256 << 10;
/// Bytes that a peer may still send after a termination request.
const IGNORED_BYTES_MAX: usize = 1 << 20;

/// Limits set by the transport options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum outstanding commands until a Connect sets the queue depth.
    pub depth: u16,
    /// Bytes of one command's data.
    pub max_io: u32,
    /// Bytes of in-capsule data of I/O commands.
    pub in_capsule: u32,
    /// The same for admin and Fabrics commands.
    pub in_capsule_control: u32,
    /// Whether a successful read may omit the response capsule.
    pub c2h_success: bool,
}

/// What kind of queue the connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Queue {
    /// No Connect has succeeded yet.
    None,
    Admin,
    Io,
}

/// The destination of the next receive.
#[derive(Debug)]
pub enum Target<'a> {
    /// Plain memory.
    Scratch(&'a mut [u8]),
    /// Directly into a command's buffer. Any following bytes go to plain memory.
    Payload(BufSlice, &'a mut [u8]),
    /// Nothing is to be received now: too much output is waiting.
    Paused,
}

/// Why a session takes no more commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A termination request was queued, and the peer is expected to close.
    Terminated(TermError),
    /// The connection must be closed immediately.
    Broken(Reason),
}

/// Why a connection is closed without a termination request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    #[error("the host sent a termination request: {0}")]
    PeerTerminated(TermError),
    #[error("the host exceeded the queue depth")]
    Overrun,
    #[error("the host keeps sending after a termination request")]
    Flood,
    #[error("the target closes the queue")]
    Stopped,
}

/// The outcome of an attempt to abort a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Abort {
    /// No such command is outstanding, or it has already failed.
    Unknown,
    /// The command completes as aborted, now or when its data has arrived (but see [`Session::revoke_abort`]).
    Cancelled,
    /// The command in this slot was already dispatched.
    Executing(u16),
}

/// The completion of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Completion {
    pub status: Status,
    pub dw0: u32,
    pub dw1: u32,
}

impl Completion {
    /// A completion without a result.
    #[must_use]
    pub const fn status(status: Status) -> Self {
        Self { status, dw0: 0, dw1: 0 }
    }

    /// Success with a result in Dword 0.
    #[must_use]
    pub const fn dw0(dw0: u32) -> Self {
        Self { status: Status::SUCCESS, dw0, dw1: 0 }
    }
}

impl From<Status> for Completion {
    fn from(status: Status) -> Self {
        Self::status(status)
    }
}

/// Data of a PDU that is being received.
#[derive(Debug, Clone, Copy)]
struct Payload {
    slot: u16,
    /// Padding still to be skipped.
    skip: u32,
    /// Offset and length of the PDU's payload within the command's data.
    start: u32,
    len: u32,
    /// Bytes received of it.
    got: u32,
    digest: bool,
}

/// One connection; see the module.
#[derive(Debug)]
pub struct Session {
    link: Link,
    limits: Limits,
    pool: BufPool,
    input: Input,
    output: Output,
    payload: Option<Payload>,
    slots: Slots,
    /// Number of bytes that the current receive may write directly into a command's buffer.
    direct: usize,
    /// Number of commands whose R2T data has not fully arrived.
    receiving: u32,
    starved: VecDeque<u16>,
    ready: VecDeque<u16>,
    fault: Option<Fault>,
    /// Completions are dropped instead of sent.
    muted: bool,
    /// Number of commands that an unauthenticated peer may still send.
    unauthenticated: Option<u8>,
    /// Whether commands get buffers of the pool.
    uses_pool: bool,
    /// See [`Self::set_loading`].
    is_loading: bool,
    debt: QuotaUsage,
    /// Whether a waiting command has got a buffer since the last delayed retry.
    has_progressed: bool,
    /// Bytes received after a fault.
    ignored: usize,
    queue: Queue,
    flow_control: bool,
    sq_size: u16,
    sq_head: u16,
}

impl Session {
    /// A connection on which nothing was exchanged yet.
    #[must_use]
    pub fn new(limits: Limits, pool: BufPool) -> Self {
        Self {
            link: Link::new(Role::Controller),
            limits,
            pool,
            input: Input::with_room(),
            output: Output::default(),
            payload: None,
            slots: Slots::new(limits.depth),
            direct: 0,
            receiving: 0,
            starved: VecDeque::new(),
            ready: VecDeque::new(),
            fault: None,
            muted: false,
            unauthenticated: None,
            uses_pool: true,
            is_loading: false,
            debt: QuotaUsage::default(),
            has_progressed: false,
            ignored: 0,
            queue: Queue::None,
            flow_control: true,
            sq_size: limits.depth,
            sq_head: 0,
        }
    }

    /// Moves the session out, for transfer to another core. Leaves a stopped, empty session behind.
    #[must_use]
    pub fn take(&mut self) -> Self {
        let husk = Self {
            link: self.link,
            limits: self.limits,
            pool: self.pool.clone(),
            input: Input::empty(),
            output: Output::default(),
            payload: None,
            slots: Slots::new(0),
            direct: 0,
            receiving: 0,
            starved: VecDeque::new(),
            ready: VecDeque::new(),
            fault: Some(Fault::Broken(Reason::Stopped)),
            muted: true,
            unauthenticated: None,
            uses_pool: false,
            is_loading: false,
            debt: QuotaUsage::default(),
            has_progressed: false,
            ignored: 0,
            queue: Queue::None,
            flow_control: true,
            sq_size: self.sq_size,
            sq_head: self.sq_head,
        };
        std::mem::replace(self, husk)
    }

    /// Continues with another partition of the same pool, after a transfer to another core.
    #[must_use]
    pub fn with_pool(mut self, pool: BufPool) -> Self {
        self.pool = pool;
        self
    }

    /// Marks the peer as unauthenticated or not. An unauthenticated peer may send a few small commands, and gets no
    /// pool buffers.
    pub fn set_unauthenticated(&mut self, is: bool) {
        self.unauthenticated = is.then_some(UNAUTHENTICATED_COMMANDS);
        self.uses_pool = !is && self.queue != Queue::Admin;
    }

    /// Charges future R2T buffers to a host's quota, and counts all pool buffers in its controller's `held`.
    pub fn set_quota(&mut self, quota: BufferQuota, held: HeldBuffers) {
        self.slots.share_count(held);
        self.debt = QuotaUsage::of(quota);
    }

    /// Sets whether commands may be held indefinitely. Such sessions together leave half of the pool to the others, and
    /// each may then allocate a few buffers, so that loading volumes do not stop each other.
    pub fn set_loading(&mut self, is_loading: bool) {
        self.is_loading = is_loading;
    }

    fn must_avoid_pool(&self, len: usize) -> bool {
        self.is_loading && !can_spare(&self.pool, len)
    }

    /// Returns the number of commands whose data was not in their capsule and is not in a pool buffer.
    fn unpooled(&self) -> usize {
        let allocated = self.slots.used().filter(|(_, slot)| slot.data.is_some() && !slot.pooled);
        allocated.filter(|(_, slot)| matches!(Sgl::parse(&slot.sqe.dptr), Ok(Sgl::Transport { .. }))).count()
    }

    /// Whether any command is waiting for the host to send its data.
    #[must_use]
    pub fn is_waiting_for_host(&self) -> bool {
        self.receiving > 0
    }

    /// Advances the wait timers by one second, and returns the longest wait for the host in seconds.
    pub fn age(&mut self) -> u8 {
        self.slots.age()
    }

    /// Whether other connections may be waiting for the buffers that this session holds.
    #[must_use]
    pub fn is_under_buffer_pressure(&self) -> bool {
        let is_scarce = |len| self.pool.free(len) < self.pool.count(len) / 2;
        self.debt.is_full() || is_scarce(1) || is_scarce(self.limits.max_io as usize)
    }

    /// The reason that the session accepts no more commands, if any.
    #[must_use]
    pub fn fault(&self) -> Option<Fault> {
        self.fault
    }

    /// Whether commands wait for buffers.
    #[must_use]
    pub fn is_starved(&self) -> bool {
        !self.starved.is_empty()
    }

    /// Whether so much output is pending that no command is accepted.
    #[must_use]
    pub fn is_clogged(&self) -> bool {
        self.output.bytes() > OUTPUT_BYTES_MAX
    }

    /// Number of commands returned by [`Self::next_command`] and not yet completed.
    #[must_use]
    pub fn executing(&self) -> usize {
        self.slots.used().filter(|(index, s)| s.stage == Stage::Executing && !self.ready.contains(index)).count()
    }

    /// The pending output.
    pub fn output(&mut self) -> &mut Output {
        &mut self.output
    }

    /// The command in a slot.
    #[must_use]
    pub fn sqe(&self, slot: u16) -> &Sqe {
        &self.slots.get(slot).sqe
    }

    /// The transfer length of a command, in bytes.
    #[must_use]
    pub fn transfer_len(&self, slot: u16) -> u32 {
        self.slots.get(slot).len
    }

    /// The data buffer of a command, which holds received data or takes the data to send. `None` if the command has no
    /// data.
    #[must_use]
    pub fn data(&self, slot: u16) -> Option<&BufSlice> {
        self.slots.get(slot).data.as_ref()
    }

    /// Replaces the buffer of a read with `data`. Returns false if the lengths differ.
    pub fn lend(&mut self, slot: u16, data: &BufSlice) -> bool {
        let slot = self.slots.get_mut(slot);
        let fits = slot.len as usize == data.len() && slot.direction == Direction::ControllerToHost;
        if fits {
            slot.data = Some(data.clone());
        }
        fits
    }

    /// Makes the completion of a read or write carry, in Dword 0, the microseconds for which it has waited for its share of a disk.
    /// The specification reserves that field, and only the namespaces of replicas set it (ADR 106).
    pub fn note_queued(&mut self, slot: u16, micros: u32) {
        self.slots.get_mut(slot).queued_micros = micros;
    }

    /// Returns the destination of the next receive.
    pub fn target(&mut self) -> Target<'_> {
        if self.fault.is_some() {
            // Only the end of the stream is of interest now.
            self.ignored += self.input.unread().len();
            if self.ignored > IGNORED_BYTES_MAX {
                self.fault = Some(Fault::Broken(Reason::Flood));
            }
            self.input.clear();
            return Target::Scratch(self.input.space());
        }
        if self.is_clogged() {
            return Target::Paused;
        }
        if let Some(payload) = self.payload.filter(|p| p.skip == 0 && p.len - p.got >= DIRECT_BYTES_MIN)
            && self.input.unread().is_empty()
            && let Some(data) = &self.slots.get(payload.slot).data
        {
            let from = payload.start + payload.got;
            let to = payload.start + payload.len;
            let rest = data.slice(from as usize..to as usize);
            self.direct = rest.len();
            let space = self.input.space();
            let most = if self.receiving > 1 { space.len().min(INPUT_BYTES_DURING_R2T) } else { space.len() };
            return Target::Payload(rest, &mut space[..most]);
        }
        // Keep the receive short, so that only the H2CData header passes through the input buffer and the data goes
        // directly to the command's buffer. The rest of a command capsule precedes that header.
        let most = if self.receiving > 0 { self.rest_of_capsule() + INPUT_BYTES_DURING_R2T } else { usize::MAX };
        let space = self.input.space();
        let most = most.min(space.len());
        Target::Scratch(&mut space[..most])
    }

    /// Returns the number of bytes that the command capsule in the input still lacks.
    fn rest_of_capsule(&self) -> usize {
        let unread = self.input.unread();
        match self.link.decode(unread) {
            Ok(Decoded::Header(Pdu::CapsuleCmd(_), layout)) if self.payload.is_none() => {
                (layout.plen as usize).saturating_sub(unread.len())
            }
            _ => 0,
        }
    }

    /// Records that `count` bytes were received into [`Self::target`].
    pub fn received(&mut self, count: usize) {
        let direct = std::mem::take(&mut self.direct).min(count);
        if let Some(payload) = &mut self.payload {
            payload.got += direct as u32;
        }
        self.input.filled(count - direct);
    }

    /// The next command to execute, from what was received.
    pub fn next_command(&mut self) -> Option<u16> {
        loop {
            if let Some(slot) = self.ready.pop_front() {
                return Some(slot);
            }
            if self.fault.is_some() || self.is_clogged() {
                return None;
            }
            match self.advance() {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => self.terminate(error),
            }
        }
    }

    /// Parses one step. Returns false if more bytes are needed.
    fn advance(&mut self) -> Result<bool, TermError> {
        if let Some(payload) = self.payload {
            return Ok(self.advance_payload(payload));
        }
        if let Some((sqe, layout)) = self.link.decode_command(self.input.unread()) {
            return self.take_capsule(&sqe, &layout);
        }
        match self.link.decode(self.input.unread())? {
            Decoded::Need(_) => Ok(false),
            Decoded::Header(Pdu::CapsuleCmd(sqe), layout) => self.take_capsule(&sqe, &layout),
            Decoded::Header(pdu, layout) => {
                self.take_pdu(&pdu, &layout)?;
                self.input.consume(layout.header_end as usize);
                Ok(true)
            }
        }
    }

    /// Accepts a command capsule once it is complete. Returns false if more bytes are needed.
    fn take_capsule(&mut self, sqe: &Sqe, layout: &Layout) -> Result<bool, TermError> {
        let whole = layout.plen as usize;
        // An oversized capsule is rejected below.
        let longest = || CAPSULE_OVERHEAD_MAX + self.limits.in_capsule.max(self.limits.in_capsule_control) as usize;
        if self.input.unread().len() < whole && whole <= longest() {
            return Ok(false);
        }
        let behind = self.input.unread().len().saturating_sub(whole);
        self.take_command(sqe, layout)?;
        // In-capsule data has been consumed by now.
        self.input.consume(self.input.unread().len() - behind);
        Ok(true)
    }

    fn take_pdu(&mut self, pdu: &Pdu, layout: &Layout) -> Result<(), TermError> {
        match pdu {
            Pdu::IcReq(request) => {
                let response = self.link.accept(request, self.limits.max_io);
                let header = self.link.encode(&Pdu::IcResp(response), 0);
                self.output.push_bytes(&header);
                Ok(())
            }
            Pdu::H2cData(data) => self.take_data(data, layout),
            Pdu::H2cTermReq(error) => {
                self.fault = Some(Fault::Broken(Reason::PeerTerminated(*error)));
                Ok(())
            }
            _ => Err(TermError::field(0)),
        }
    }

    fn take_command(&mut self, sqe: &Sqe, layout: &Layout) -> Result<(), TermError> {
        let Some(index) = self.slots.take(sqe) else {
            self.fault = Some(Fault::Broken(Reason::Overrun));
            return Ok(());
        };
        if (sqe.fuse() != Fuse::Normal) | self.unauthenticated.is_some() {
            self.take_slow_path(index)?;
        }
        self.sq_head = if self.sq_head + 1 >= self.sq_size { 0 } else { self.sq_head + 1 };
        let direction = self.slots.get(index).direction;
        let moves_data = matches!(direction, Direction::HostToController | Direction::ControllerToHost);
        if !moves_data && layout.data_len == 0 {
            if direction == Direction::Bidirectional {
                self.slots.get_mut(index).early_status = Some(Status::INVALID_OPCODE);
            }
            self.make_ready(index);
            return Ok(());
        }
        let sgl = Sgl::parse(&sqe.dptr)?;
        let control = self.queue != Queue::Io || sqe.opcode == opcode::FABRICS;
        let in_capsule = if control { self.limits.in_capsule_control } else { self.limits.in_capsule };
        sgl.check(self.limits.max_io, in_capsule, layout.data_len)?;
        self.slots.get_mut(index).len = sgl.length();
        match sgl {
            // The capsule carries data that the command's SGL does not describe.
            Sgl::Transport { .. } if layout.data_len > 0 => Err(TermError::field(4)),
            Sgl::InCapsule { length: 1.., .. } => {
                self.take_in_capsule(index, layout);
                Ok(())
            }
            Sgl::Transport { length: length @ 1.. } if !self.uses_pool && moves_data => {
                self.take_unpooled(index, length);
                Ok(())
            }
            Sgl::Transport { length: 1.. } if moves_data => {
                self.slots.get_mut(index).stage = Stage::Starved;
                self.starved.push_back(index);
                self.retry_buffers();
                Ok(())
            }
            _ => {
                self.make_ready(index);
                Ok(())
            }
        }
    }

    #[cold]
    fn take_slow_path(&mut self, index: u16) -> Result<(), TermError> {
        if let Some(left) = &mut self.unauthenticated {
            *left = left.checked_sub(1).ok_or(TermError::sequence())?;
        }
        // The target supports no fused operation.
        let slot = self.slots.get_mut(index);
        if slot.sqe.fuse() != Fuse::Normal {
            slot.early_status = Some(Status::INVALID_FIELD);
        }
        Ok(())
    }

    /// Allocates a buffer outside the pool for an unauthenticated connection or an admin queue. Admin queues do not use
    /// the pool because any peer can open one to the discovery subsystem.
    #[cold]
    fn take_unpooled(&mut self, index: u16, length: u32) {
        let to_host = self.slots.get(index).direction == Direction::ControllerToHost;
        let refusal = match self.unauthenticated {
            Some(_) => (length > UNAUTHENTICATED_BYTES).then_some(Status::COMMAND_SEQUENCE_ERROR),
            None if to_host => (self.output.bytes() > ADMIN_OUTPUT_BYTES).then_some(Status::COMMAND_INTERRUPTED),
            None => (length > self.limits.in_capsule_control).then_some(Status::INVALID_FIELD),
        };
        if let Some(status) = refusal {
            return self.complete(index, status.into());
        }
        self.slots.get_mut(index).data = Some(Buf::alloc_unpooled(length as usize).into_slice());
        self.has_buffer(index);
    }

    fn take_in_capsule(&mut self, index: u16, layout: &Layout) {
        let from = layout.data_offset as usize;
        let to = (layout.data_offset + layout.data_len) as usize;
        let pool = (!self.must_avoid_pool(to - from)).then_some(&self.pool);
        let mut data = self.input.part(from, to, pool);
        let digest = self.input.unread().first_chunk::<DIGEST_SIZE>().copied();
        let intact = !layout.data_digest || digest.is_some_and(|received| verify(&mut data, received));
        let slot = self.slots.get_mut(index);
        slot.data = Some(data);
        match slot.direction {
            Direction::ControllerToHost => slot.early_status = Some(Status::INVALID_FIELD),
            Direction::Bidirectional => slot.early_status = Some(Status::INVALID_OPCODE),
            Direction::HostToController | Direction::None if intact => {}
            Direction::HostToController | Direction::None => {
                slot.early_status = Some(Status::TRANSIENT_TRANSPORT_ERROR)
            }
        }
        self.make_ready(index);
    }

    fn begin_payload(&mut self, slot: u16, start: u32, layout: &Layout) {
        self.payload = Some(Payload {
            slot,
            skip: layout.data_offset - layout.header_end,
            start,
            len: layout.data_len,
            got: 0,
            digest: layout.data_digest,
        });
    }

    fn take_data(&mut self, data: &H2cData, layout: &Layout) -> Result<(), TermError> {
        let index = self.slots.by_tag(data.ttag).ok_or(TermError::sequence())?;
        let slot = self.slots.get(index);
        if slot.sqe.cid.get() != data.cid {
            return Err(TermError::sequence());
        }
        if slot.stage != Stage::Receiving {
            return Err(TermError::field(0));
        }
        if data.datao != slot.received || u64::from(data.datao) + u64::from(data.datal) > u64::from(slot.len) {
            return Err(TermError::new(Fes::DataOutOfRange, 0));
        }
        if data.datal > 0 {
            self.begin_payload(index, data.datao, layout);
        }
        Ok(())
    }

    /// Consumes the data of a PDU from the input. Returns false if more bytes are needed.
    fn advance_payload(&mut self, mut payload: Payload) -> bool {
        let skip = (payload.skip as usize).min(self.input.unread().len());
        self.input.consume(skip);
        payload.skip -= skip as u32;
        if payload.skip == 0 && payload.got < payload.len {
            let unread = self.input.unread();
            let count = unread.len().min((payload.len - payload.got) as usize);
            if let Some(data) = &self.slots.get(payload.slot).data {
                data.copy_from(&unread[..count], (payload.start + payload.got) as usize);
            }
            self.input.consume(count);
            payload.got += count as u32;
        }
        self.payload = Some(payload);
        if payload.got < payload.len {
            return false;
        }
        if payload.digest {
            let Some(digest) = self.input.unread().first_chunk::<DIGEST_SIZE>().copied() else { return false };
            self.input.consume(DIGEST_SIZE);
            self.check_digest(payload, digest);
        }
        self.payload = None;
        self.end_payload(payload);
        true
    }

    fn check_digest(&mut self, payload: Payload, received: [u8; DIGEST_SIZE]) {
        let slot = self.slots.get_mut(payload.slot);
        let Some(data) = &mut slot.data else { return };
        let range = payload.start as usize..(payload.start + payload.len) as usize;
        let is_intact =
            if range.len() == data.len() { verify(data, received) } else { digest_of(&data.slice(range)) == received };
        if !is_intact {
            slot.early_status = Some(Status::TRANSIENT_TRANSPORT_ERROR);
        }
    }

    fn end_payload(&mut self, payload: Payload) {
        let slot = self.slots.get_mut(payload.slot);
        slot.received += payload.len;
        if slot.received >= slot.len {
            if slot.stage == Stage::Receiving {
                self.receiving -= 1;
            }
            if slot.pooled {
                self.debt.release(&self.pool, slot.len as usize);
            }
            slot.stage = Stage::Executing;
            self.make_ready(payload.slot);
            self.retry_buffers();
        }
    }

    /// Dispatches a command that has all its data, or completes it if its status is already determined.
    fn make_ready(&mut self, index: u16) {
        match self.slots.get(index).early_status {
            Some(early_status) => self.complete(index, early_status.into()),
            None => self.ready.push_back(index),
        }
    }

    /// Assigns buffers to waiting commands, in order. Returns true if any command got one.
    pub fn retry_buffers(&mut self) -> bool {
        let mut any = false;
        while let Some(index) = self.starved.front().copied() {
            let slot = self.slots.get(index);
            let len = slot.len as usize;
            if self.must_avoid_pool(len) {
                if self.unpooled() >= LOADING_UNPOOLED_MAX {
                    break;
                }
                self.starved.pop_front();
                any = true;
                self.slots.get_mut(index).data = Some(Buf::alloc_unpooled(len).into_slice());
                self.has_buffer(index);
                continue;
            }
            if slot.direction != Direction::ControllerToHost && self.debt.is_full() {
                break;
            }
            // The limit applies to all queues together, so a slow device cannot exhaust the pool by having many.
            let is_large = self.pool.is_large(len);
            if self.slots.has_its_share(is_large, self.pool.free(len)) {
                break;
            }
            let Some(buf) = self.pool.take(len) else { break };
            self.starved.pop_front();
            any = true;
            self.slots.give(index, buf.into_slice(), is_large);
            self.has_buffer(index);
        }
        self.has_progressed |= any;
        any
    }

    /// Like [`Self::retry_buffers`], but returns whether commands wait and none has got a buffer since the previous call.
    pub fn retry_buffers_after_delay(&mut self) -> bool {
        self.retry_buffers();
        !std::mem::take(&mut self.has_progressed) && self.is_starved()
    }

    /// Continues a command that has its buffer: dispatches it, or requests its data with an R2T.
    #[inline]
    fn has_buffer(&mut self, index: u16) {
        let slot = self.slots.get_mut(index);
        if slot.direction == Direction::ControllerToHost {
            slot.stage = Stage::Executing;
            return self.make_ready(index);
        }
        slot.stage = Stage::Receiving;
        slot.waited_s = 0;
        self.receiving += 1;
        if slot.pooled {
            self.debt.charge(&self.pool, slot.len as usize);
        }
        let r2t = R2t { cid: slot.sqe.cid.get(), ttag: index + 1, r2to: 0, r2tl: slot.len };
        let header = self.link.encode(&Pdu::R2t(r2t), 0);
        self.output.push_bytes(&header);
    }

    fn terminate(&mut self, error: TermError) {
        let unread = self.input.unread();
        let hlen = unread.get(2).map_or(0, |len| usize::from(*len));
        let offending = &unread[..hlen.min(unread.len()).min(MAX_HEADER_SIZE)];
        let header = self.link.encode_term(error, offending);
        self.output.push_bytes(&header);
        self.fault = Some(Fault::Terminated(error));
        self.muted = true;
        self.drop_unstarted();
    }

    /// Stops accepting commands and drops those that were not dispatched. Executing commands must still be completed,
    /// and their responses are sent.
    pub fn drain(&mut self) {
        if self.fault.is_none() {
            self.fault = Some(Fault::Broken(Reason::Stopped));
        }
        self.drop_unstarted();
    }

    /// Like [`Self::drain`], but also discards all output.
    pub fn stop(&mut self) {
        self.drain();
        self.muted = true;
        self.output.clear();
    }

    fn drop_unstarted(&mut self) {
        self.payload = None;
        self.direct = 0;
        self.receiving = 0;
        self.debt.release_all();
        self.starved.clear();
        let ready = std::mem::take(&mut self.ready);
        let unstarted = |(index, slot): (u16, &slots::Slot)| {
            (slot.stage != Stage::Executing || ready.contains(&index)).then_some(index)
        };
        let drop: Vec<u16> = self.slots.used().filter_map(unstarted).collect();
        for index in drop {
            self.slots.release(index);
        }
    }

    /// Completes a command and frees its slot.
    pub fn complete(&mut self, index: u16, completion: Completion) {
        let sqhd = if self.flow_control { self.sq_head } else { 0 };
        self.complete_with(index, completion, sqhd);
    }

    /// Completes a Connect. The connection becomes a queue of `sqsize` + 1 entries.
    pub fn complete_connect(&mut self, index: u16, admin: bool, sqsize: u16, flow_control: bool, dw0: u32) {
        self.queue = if admin { Queue::Admin } else { Queue::Io };
        self.set_unauthenticated(nvme_wire::fabrics::ConnectResponse::from_dw0(dw0).auth_required);
        self.flow_control = flow_control;
        self.sq_size = sqsize.saturating_add(1);
        self.sq_head %= self.sq_size;
        self.slots.set_depth(self.sq_size);
        let sqhd = if flow_control { self.sq_head } else { nvme_wire::fabrics::SQHD_NO_FLOW_CONTROL };
        self.complete_with(index, Completion::dw0(dw0), sqhd);
    }

    fn complete_with(&mut self, index: u16, completion: Completion, sqhd: u16) {
        let slot = self.slots.get_mut(index);
        let cid = slot.sqe.cid.get();
        let direction = slot.direction;
        let data = slot.data.take();
        let Completion { status, dw0, dw1 } = completion;
        let dw0 = dw0 | std::mem::take(&mut slot.queued_micros);
        self.slots.release(index);
        if self.muted {
            return;
        }
        if status.is_success()
            && direction == Direction::ControllerToHost
            && let Some(data) = data
        {
            let success = self.limits.c2h_success && !self.flow_control && dw0 == 0 && dw1 == 0;
            self.send_data(cid, data, success);
            if success {
                return;
            }
        }
        let mut cqe = Cqe::new(cid, sqhd, status).with_dw0(dw0);
        cqe.dw1 = dw1.into();
        match self.link.encode_response(&cqe) {
            Some(header) => self.output.push_bytes(&header),
            None => self.output.push_bytes(&self.link.encode(&Pdu::CapsuleResp(cqe), 0)),
        }
    }

    fn send_data(&mut self, cid: u16, data: BufSlice, success: bool) {
        let datal = data.len() as u32;
        let pdu = C2hData { cid, datao: 0, datal, last: true, success };
        match self.link.encode_c2h_data(&pdu) {
            Some(header) => self.output.push_bytes(&header),
            None => self.output.push_bytes(&self.link.encode(&Pdu::C2hData(pdu), datal)),
        }
        let digest = self.link.data_digest().then(|| digest_of(&data));
        self.output.push_payload(data);
        if let Some(digest) = digest {
            self.output.push_bytes(&digest);
        }
    }

    /// Aborts a command unless it was already dispatched.
    pub fn abort(&mut self, cid: u16) -> Abort {
        let Some(index) = self.find(cid) else { return Abort::Unknown };
        if self.slots.get(index).stage == Stage::Executing {
            return Abort::Executing(index);
        }
        // Keep an earlier failure, such as a digest error, so that revoking the abort cannot erase it.
        if self.slots.get(index).early_status.is_some() {
            return Abort::Unknown;
        }
        let slot = self.slots.get_mut(index);
        slot.early_status = Some(Status::ABORTED_BY_REQUEST);
        // If an R2T is outstanding, the completion waits for the data, which must still find its slot.
        if slot.stage != Stage::Receiving {
            self.starved.retain(|starved| *starved != index);
            self.complete(index, Status::ABORTED_BY_REQUEST.into());
        }
        Abort::Cancelled
    }

    /// Whether an aborted command still waits for its data.
    #[must_use]
    pub fn is_abort_pending(&self, cid: u16) -> bool {
        self.find(cid).is_some_and(|index| self.slots.get(index).early_status == Some(Status::ABORTED_BY_REQUEST))
    }

    /// Lets an aborted command that still waits for its data execute normally. Returns whether there was one.
    pub fn revoke_abort(&mut self, cid: u16) -> bool {
        let Some(index) = self.find(cid).filter(|_| self.is_abort_pending(cid)) else { return false };
        self.slots.get_mut(index).early_status = None;
        true
    }

    fn find(&self, cid: u16) -> Option<u16> {
        self.slots.used().find(|(_, slot)| slot.sqe.cid.get() == cid).map(|(index, _)| index)
    }
}

fn digest_of(data: &BufSlice) -> [u8; DIGEST_SIZE] {
    data.crc_after(0).to_le_bytes()
}

/// Returns whether all the data of a command matches its digest. The handle keeps the CRCs for the device.
fn verify(data: &mut BufSlice, received: [u8; DIGEST_SIZE]) -> bool {
    data.remember_crcs();
    digest_of(data) == received
}
