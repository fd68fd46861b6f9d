//! DH-HMAC-CHAP at the target: a [`Gate`] before every queue.
//!
//! *Invariants.* A connection of a host that has a key executes nothing before the host has authenticated on that very connection, or in
//! a TLS handshake with a key that an authentication has generated. New keys apply to the next transaction: connected hosts stay, and
//! their I/O continues while they authenticate again. Key exchanges run on worker threads, one at a time for each connection; those of
//! unauthenticated connections are scheduled by [`fair`].
//!
//! *When things fail.* After a failed transaction the queue executes nothing more, and ends when the host has had time to read why.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use addax_hugepages::BufSlice;
use nvme_auth::controller::Transaction;
use nvme_auth::{Concatenation, Group, MESSAGE_BYTES_MAX, Terms};
use nvme_wire::command::opcode;
use nvme_wire::fabrics::{AuthTransfer, FabricsCommand, fctype};
use nvme_wire::{Sqe, Status};

use super::conn::Conn;
use super::log_limit::LogLimit;
use crate::keyring::HostKeys;
use crate::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use crate::reactor::fair::{self, Class};
use crate::reactor::net::Source;
use crate::reactor::{Core, worker};

/// Time limit for a queue to authenticate after its Connect.
pub const AUTH_TIMEOUT_NS: Nanos = 60 * NANOS_PER_S;
/// Delay between a failed authentication and closing the connection.
const FAILED_NS: Nanos = 100 * NANOS_PER_MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// The first authentication is pending. The fields are those of [`Class`].
    Shut {
        source: Source,
        is_known: bool,
    },
    Failed,
}

/// How a connection's transport security affects its authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChannelMode {
    /// A host that has a key must authenticate, and no TLS key is generated.
    Usual,
    /// An unencrypted admin queue whose authentication can generate a TLS pre-shared key.
    MayGenerate { must: bool },
    /// The connection is encrypted with a generated pre-shared key.
    Generated { is_admin: bool },
}

impl ChannelMode {
    /// Whether this queue must authenticate before it executes any command.
    pub fn needs_auth(self, keys: &HostKeys) -> bool {
        !matches!(self, Self::Generated { .. }) && keys.terms().is_some()
    }

    /// Whether the authentication must generate a TLS key to succeed.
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

/// Authentication gate between a connection and its queue; see the module documentation.
pub struct Gate {
    conn: Rc<Conn>,
    keys: HostKeys,
    channel_mode: ChannelMode,
    state: Cell<State>,
    transaction: RefCell<Option<Box<Transaction>>>,
    /// An authentication message is being processed.
    busy: Cell<bool>,
    /// The class of its key exchanges before the first authentication.
    class: Cell<Option<Class>>,
}

impl Gate {
    /// The gate of an established queue.
    pub fn open(conn: &Rc<Conn>, keys: HostKeys, channel_mode: ChannelMode) -> Rc<Self> {
        let (transaction, busy, class) = Default::default();
        Rc::new(Self {
            conn: Rc::clone(conn),
            keys,
            channel_mode,
            state: Cell::new(State::Open),
            transaction,
            busy,
            class,
        })
    }

    /// The gate of a connection that has yet to authenticate. It never opens: the queue that is established afterwards has its own.
    pub fn shut(
        conn: &Rc<Conn>,
        keys: HostKeys,
        channel_mode: ChannelMode,
        source: Source,
        is_known: bool,
    ) -> Rc<Self> {
        let gate = Self::open(conn, keys, channel_mode);
        gate.state.set(State::Shut { source, is_known });
        gate
    }

    /// Whether commands are executed.
    fn is_open(&self) -> bool {
        self.state.get() == State::Open
    }

    /// Whether a command must go to [`Self::answer`] instead of the queue.
    #[inline]
    pub fn stops(&self, sqe: &Sqe) -> bool {
        !self.is_open()
            || (sqe.opcode == opcode::FABRICS && matches!(sqe.fctype(), fctype::AUTH_SEND | fctype::AUTH_RECV))
    }

    /// Completes a command that was stopped on an established queue.
    #[cold]
    pub fn answer(self: &Rc<Self>, core: &Core, slot: u16) {
        let Some(step) = self.step(core, slot) else { return };
        let (conn, task_core) = (Rc::clone(&self.conn), core.clone());
        core.spawn(async move {
            if step.await {
                conn.complete(&task_core, slot, Status::SUCCESS);
            }
        });
    }

    /// Starts a command, or rejects it and returns `None`. The future yields true if the command concludes a successful authentication;
    /// only then the caller has to complete the command.
    pub fn step(self: &Rc<Self>, core: &Core, slot: u16) -> Option<impl Future<Output = bool> + use<>> {
        let (transaction, is_send, data) =
            self.admit(slot).map_err(|status| self.conn.complete(core, slot, status)).ok()?;
        let (gate, core) = (Rc::clone(self), core.clone());
        Some(async move {
            let stepped = if is_send {
                gate.take(&core, transaction, data.to_vec()).await.ok_or(Status::INTERNAL_ERROR)
            } else {
                let mut transaction = transaction;
                let message = Some(transaction.give()).filter(|message| message.len() <= data.len());
                message.map(|message| data.copy_from(&message, 0)).map(|()| transaction).ok_or(Status::INVALID_FIELD)
            };
            gate.busy.set(false);
            let status = stepped.as_ref().err().copied().unwrap_or(Status::SUCCESS);
            match stepped.map(|transaction| (transaction.verdict(), transaction)) {
                Ok((None, transaction)) => *gate.transaction.borrow_mut() = Some(transaction),
                Ok((Some(Ok(())), proof)) if gate.channel_mode.must_generate() && proof.generated().is_none() => {
                    gate.fail(&core, &"the listener demands a secure channel, and the host has not asked for one")
                }
                Ok((Some(Ok(())), proof)) => {
                    if let Some(psk) = proof.generated() {
                        gate.keys.store_generated_psk(psk, &proof.terms().host_secret);
                    }
                    if let Some(class) = gate.class.get() {
                        fair::succeeded(&core, class);
                    }
                    return true;
                }
                Ok((Some(Err(why)), _)) => gate.fail(&core, &why),
                Err(status) => gate.fail(&core, &status),
            }
            gate.conn.complete(&core, slot, status);
            false
        })
    }

    /// Passes a message to the transaction: on a worker thread if that takes a key exchange.
    async fn take(&self, core: &Core, mut transaction: Box<Transaction>, message: Vec<u8>) -> Option<Box<Transaction>> {
        let (cost, is_continuation) = (cost(transaction.group_for(&message)), transaction.is_challenged());
        let job = move || {
            transaction.take(&message);
            transaction
        };
        if cost == 0 {
            return Some(job());
        }
        if let State::Shut { source, is_known } = self.state.get() {
            let class = Class { source, cost, is_known };
            self.class.set(Some(class));
            return fair::run(core, class, is_continuation, job).await;
        }
        // The job is skipped if the connection ends before the job starts.
        let mut result = std::pin::pin!(worker::KEYS.run(job));
        for _ in (0..AUTH_TIMEOUT_NS / NANOS_PER_S).take_while(|_| self.conn.is_open()) {
            if let Some(result) = core.timeout(NANOS_PER_S, &mut result).await {
                return result;
            }
        }
        None
    }

    /// Validates an authentication command. Returns its transaction, whether it is a Send, and its data.
    fn admit(&self, slot: u16) -> Result<(Box<Transaction>, bool, BufSlice), Status> {
        let session = self.conn.session();
        let (transfer, is_send) = match FabricsCommand::parse(session.sqe(slot)) {
            Ok(FabricsCommand::AuthSend(transfer)) => (transfer, true),
            Ok(FabricsCommand::AuthRecv(transfer)) => (transfer, false),
            _ => return Err(Status::AUTHENTICATION_REQUIRED),
        };
        let terms = self.keys.terms().ok_or(Status::INVALID_OPCODE)?;
        let terms = Terms { concatenation: self.channel_mode.concatenation(), ..terms };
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

    /// Rejects all further commands, and closes the connection once the host has had time to read the reason.
    pub fn fail(&self, core: &Core, why: &dyn std::fmt::Display) {
        if let Some(left_out) = core.local(LogLimit::default).allow(core.now()) {
            let (host, subsystem) = self.keys.terms().map(|terms| (terms.hostnqn, terms.subnqn)).unzip();
            tracing::warn!(host, subsystem, peer = ?self.conn.peer, %why, left_out, "authentication failed");
        }
        self.state.set(State::Failed);
        let conn = Rc::downgrade(&self.conn);
        core.after(FAILED_NS, Rc::new(move |core| conn.upgrade().into_iter().for_each(|conn| conn.lost(core))));
    }
}

/// The cost of one exponentiation, in the unit of [`Class::cost`]. It grows with the square of the modulus length.
fn cost(group: Group) -> u32 {
    match group {
        Group::Null => 0,
        Group::Ffdhe2048 => 8,
        Group::Ffdhe3072 => 18,
        Group::Ffdhe4096 => 32,
        Group::Ffdhe6144 => 72,
        Group::Ffdhe8192 => 128,
    }
}
