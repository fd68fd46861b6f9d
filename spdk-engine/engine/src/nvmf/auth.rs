//! DH-HMAC-CHAP at the target: a [`Gate`] before every queue.
//!
//! *Invariants.* A queue of a host that has a key executes nothing before the host has proven itself on that very queue, within
//! [`PROOF_NS`], or in a handshake by a key that a proof has generated. New keys count for the next transaction: hosts that were let in stay, and their I/O goes on while they prove
//! themselves anew. Key exchanges run beside the reactors, one at a time for each queue; under a name that has lately sent many
//! messages and proven nothing they get little of a processor.
//!
//! *When things fail.* After a failed transaction the queue executes nothing more, and ends when the host has had time to read why.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;

use addax_hugepages::BufSlice;
use nvme_auth::controller::Transaction;
use nvme_auth::{Concatenation, MESSAGE_BYTES_MAX, Terms};
use nvme_wire::command::opcode;
use nvme_wire::fabrics::{AuthTransfer, FabricsCommand, fctype};
use nvme_wire::{Sqe, Status};

use super::conn::Conn;
use super::log_limit::LogLimit;
use crate::keyring::HostKeys;
use crate::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use crate::reactor::{CONTROL, Core, worker};

/// How long after its Connect a queue may be without a proof.
pub const PROOF_NS: Nanos = 60 * NANOS_PER_S;
/// How long a queue stays after a failure.
const FAILED_NS: Nanos = 100 * NANOS_PER_MS;
/// Messages under one name, none later than [`DOUBT_NS`] after the last, that are worked on at full speed without a proof.
const UNPROVEN_MESSAGES: u32 = 8;
const DOUBT_NS: Nanos = 10 * NANOS_PER_S;

/// By host and subsystem: messages on admin queues since the last proof, and the time of the last. Only names with keys get here.
#[derive(Default)]
struct Doubts(RefCell<HashMap<(String, String), (u32, Nanos)>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    Shut,
    Failed,
}

/// What a connection's channel means for its proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passage {
    /// A host that has a key proves itself, and nothing follows from that.
    Usual,
    /// A plain admin queue, whose proof can generate a key of TLS.
    MayGenerate { must: bool },
    /// It is encrypted by such a key.
    Generated { is_admin: bool },
}

impl Passage {
    /// Whether nothing is executed before a proof on this very queue.
    pub fn needs_proof(self, keys: &HostKeys) -> bool {
        !matches!(self, Self::Generated { .. }) && keys.terms().is_some()
    }

    /// Whether a proof counts only if it generates a key.
    pub fn must_generate(self) -> bool {
        self == Self::MayGenerate { must: true }
    }

    fn concatenation(self) -> Concatenation {
        match self {
            Self::MayGenerate { .. } => Concatenation::New,
            Self::Generated { is_admin: true } => Concatenation::Replace,
            Self::Usual | Self::Generated { is_admin: false } => Concatenation::None,
        }
    }
}

/// What stands between one connection and its queue; see the module.
pub struct Gate {
    /// The time of its Connect.
    pub since: Nanos,
    conn: Rc<Conn>,
    keys: HostKeys,
    passage: Passage,
    state: Cell<State>,
    transaction: RefCell<Option<Box<Transaction>>>,
    /// A message is being worked on.
    busy: Cell<bool>,
}

impl Gate {
    /// The gate of a connection whose Connect is about to be answered.
    pub fn new(core: &Core, conn: &Rc<Conn>, keys: HostKeys, passage: Passage) -> Rc<Self> {
        let state = Cell::new(if passage.needs_proof(&keys) { State::Shut } else { State::Open });
        let gate = Rc::new(Self {
            since: core.now(),
            conn: Rc::clone(conn),
            keys,
            passage,
            state,
            transaction: RefCell::default(),
            busy: Cell::new(false),
        });
        if !gate.is_open() {
            gate.end_unless_open(core, PROOF_NS);
        }
        gate
    }

    /// Whether commands are executed.
    pub fn is_open(&self) -> bool {
        self.state.get() == State::Open
    }

    /// Whether a command is for [`Self::answer`], not for the queue.
    #[inline]
    pub fn stops(&self, sqe: &Sqe) -> bool {
        !self.is_open()
            || (sqe.opcode == opcode::FABRICS && matches!(sqe.fctype(), fctype::AUTH_SEND | fctype::AUTH_RECV))
    }

    /// Answers a command that was stopped. If it completes the first proof, the gate opens once `ready` has said yes.
    #[cold]
    pub fn answer(self: &Rc<Self>, core: &Core, slot: u16, ready: impl Future<Output = bool> + 'static) {
        let (mut transaction, is_send, data) = match self.admit(slot) {
            Ok(admitted) => admitted,
            Err(status) => return self.conn.complete(core, slot, status),
        };
        let (gate, core) = (Rc::clone(self), core.clone());
        core.clone().spawn(async move {
            let stepped = if is_send {
                let message = data.to_vec();
                let take = move || {
                    transaction.take(&message);
                    transaction
                };
                gate.compute(&core, take).await.ok_or(Status::INTERNAL_ERROR)
            } else {
                let message = Some(transaction.give()).filter(|message| message.len() <= data.len());
                message.map(|message| data.copy_from(&message, 0)).map(|()| transaction).ok_or(Status::INVALID_FIELD)
            };
            let status = stepped.as_ref().err().copied().unwrap_or(Status::SUCCESS);
            match stepped.map(|transaction| (transaction.verdict(), transaction)) {
                Ok((None, transaction)) => *gate.transaction.borrow_mut() = Some(transaction),
                Ok((Some(Ok(())), proof)) if gate.passage.must_generate() && proof.generated().is_none() => {
                    gate.fail(&core, &"the listener demands a secure channel, and the host has not asked for one")
                }
                Ok((Some(Ok(())), proof)) if gate.is_open() || ready.await => {
                    if let Some(psk) = proof.generated() {
                        gate.keys.keep_generated(psk, &proof.terms().host_secret);
                    }
                    gate.state.set(State::Open);
                    gate.names().and_then(|names| core.local(Doubts::default).0.borrow_mut().remove(&names));
                    gate.conn.session().set_stranger(false);
                }
                Ok((Some(Ok(())), _)) => {
                    gate.fail(&core, &"older connections of the host still execute commands, or it has too many")
                }
                Ok((Some(Err(why)), _)) => gate.fail(&core, &why),
                Err(status) => gate.fail(&core, &status),
            }
            gate.busy.set(false);
            gate.conn.complete(&core, slot, status);
        });
    }

    fn names(&self) -> Option<(String, String)> {
        self.keys.terms().map(|terms| (terms.hostnqn, terms.subnqn))
    }

    /// Counts a message. I/O queues follow a proof, and come many at once.
    fn is_doubtful(&self, core: &Core) -> bool {
        let Some(names) = self.names().filter(|_| core.id() == CONTROL && !self.is_open()) else { return false };
        let doubts = core.local(Doubts::default);
        let mut doubts = doubts.0.borrow_mut();
        doubts.retain(|_, (_, last)| core.now() < *last + DOUBT_NS);
        let (count, last) = doubts.entry(names).or_default();
        (*count, *last) = (count.saturating_add(1), core.now());
        *count > UNPROVEN_MESSAGES
    }

    /// What `job` gives; it is left out if the connection ends before its turn.
    async fn compute<T: Send + 'static>(&self, core: &Core, job: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let worker = if self.is_doubtful(core) { &worker::DOUBTFUL_KEYS } else { &worker::KEYS };
        let mut result = std::pin::pin!(worker.run(job));
        for _ in (0..PROOF_NS / NANOS_PER_S).take_while(|_| self.conn.is_open()) {
            if let Some(result) = core.timeout(NANOS_PER_S, &mut result).await {
                return result;
            }
        }
        None
    }

    /// The transaction that a command belongs to, whether it sends, and its data.
    fn admit(&self, slot: u16) -> Result<(Box<Transaction>, bool, BufSlice), Status> {
        let session = self.conn.session();
        let (transfer, is_send) = match FabricsCommand::parse(session.sqe(slot)) {
            Ok(FabricsCommand::AuthSend(transfer)) => (transfer, true),
            Ok(FabricsCommand::AuthRecv(transfer)) => (transfer, false),
            _ => return Err(Status::AUTHENTICATION_REQUIRED),
        };
        let terms = self.keys.terms().ok_or(Status::INVALID_OPCODE)?;
        let terms = Terms { concatenation: self.passage.concatenation(), ..terms };
        let fits =
            |data: &&BufSlice| data.len() <= MESSAGE_BYTES_MAX && transfer == AuthTransfer::nvme(data.len() as u32);
        let data = session.data(slot).filter(fits).ok_or(Status::INVALID_FIELD)?;
        if self.state.get() == State::Failed || self.busy.replace(true) {
            return Err(Status::COMMAND_SEQUENCE_ERROR);
        }
        if !is_send {
            data.fill(0);
        }
        Ok((self.transaction.take().unwrap_or_else(|| Box::new(Transaction::new(terms))), is_send, data.clone()))
    }

    fn fail(self: &Rc<Self>, core: &Core, why: &dyn std::fmt::Display) {
        if let Some(left_out) = core.local(LogLimit::default).allow(core.now()) {
            let (host, subsystem) = self.names().unzip();
            tracing::warn!(host, subsystem, peer = ?self.conn.peer, %why, left_out, "authentication failed");
        }
        self.state.set(State::Failed);
        self.end_unless_open(core, FAILED_NS);
    }

    fn end_unless_open(self: &Rc<Self>, core: &Core, after: Nanos) {
        let gate = Rc::downgrade(self);
        let look = move |core: &Core| {
            if let Some(gate) = gate.upgrade().filter(|gate| !gate.is_open()) {
                gate.conn.lost(core);
            }
        };
        core.after(after, Rc::new(look));
    }
}
