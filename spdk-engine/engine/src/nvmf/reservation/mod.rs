//! NVMe reservations, which let hosts that share a namespace fence each other.
//!
//! *Flow.* A command goes from its data core to the namespace's [`ReservationManager`] on the control core: `rules` →
//! `file` → every data core → notifications → completion. Data cores check I/O against their own copy of the state.
//!
//! *Invariants.* Each namespace has one change in progress at a time. Before the command completes, the change is
//! durable (if it persists) and known to every core. Preempt and Abort also waits for all commands that the preempted
//! hosts had started. A device that other processes may serve supports reservations only if they are stored
//! `outside`, because those processes would not see them otherwise.
//!
//! *Failures.* A change that cannot be stored in time fails and is not applied, but may take effect after a restart. If
//! the external store does not confirm a change in time, the change stays proposed and blocks other changes. A late
//! confirmation applies it, but hosts get no notifications.

mod file;
mod inbox;
mod outside;
mod rules;

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use futures::future::join_all;
use nvme_wire::command::opcode::io;
use nvme_wire::fabrics::CNTLID_DYNAMIC;
use nvme_wire::features::AsyncEvent;
use nvme_wire::namespace::rescap;
use nvme_wire::reservation::{AcquireAction, AcquireData, RegisteredController, ReleaseData, ReportHeader};
use nvme_wire::{IoCommand, Status};
use uuid::Uuid;

use super::poll_group::{self, IoQueue};
use super::queues::{self, QueueRef};
use super::subsystem::Subsystem;
use crate::bdev::{Bdev, BdevError};
use crate::events::EventRing;
use crate::reactor::driver::{NANOS_PER_S, Nanos};
use crate::reactor::wait::Waiters;
use crate::reactor::{CONTROL, Core, worker};
pub use inbox::Inbox;
use rules::Notices;
pub use rules::Reservations;

/// Timeout of each wait during a change.
const WAIT_NS: Nanos = 10 * NANOS_PER_S;

/// Whether a reservation forbids a host's command. Any command that is not known to be read-only counts as a write.
pub fn conflicts(state: &Reservations, host: Uuid, opcode: u8) -> bool {
    match opcode {
        io::RESERVATION_REGISTER | io::RESERVATION_REPORT | io::RESERVATION_ACQUIRE | io::RESERVATION_RELEASE => false,
        _ => !state.allows(
            host,
            !matches!(opcode, io::READ | io::COMPARE | io::VERIFY | nvme_wire::hash::OPCODE | nvme_wire::holes::OPCODE),
        ),
    }
}

/// Data core: executes the reservation command in `slot`.
pub async fn execute(core: Core, queue: Rc<IoQueue>, slot: u16, nsid: u32, command: IoCommand) -> Result<(), Status> {
    let data = queue.conn.session().data(slot).cloned().ok_or(Status::DATA_SGL_LENGTH_INVALID)?;
    let keys = match command {
        IoCommand::ReservationReport { extended: false, .. } => return Err(Status::HOST_ID_FORMAT),
        IoCommand::ReservationReport { .. } => Ok([0; 2]),
        // Hosts without a host ID would be indistinguishable.
        _ if queue.host.is_nil() => return Err(Status::COMMAND_SEQUENCE_ERROR),
        IoCommand::ReservationRelease(_) => ReleaseData::parse(&data.to_vec()).map(|data| [data.crkey, 0]),
        // The data of Register has the same layout.
        _ => AcquireData::parse(&data.to_vec()).map(|data| [data.crkey, data.prkey]),
    };
    let keys = keys.map_err(|_| Status::DATA_SGL_LENGTH_INVALID)?;
    let key = queue.key;
    let host = queue.host;
    let decide = move |core: Core| async move {
        let subsystem = &queues::controller(&core, key).ok_or(Status::ABORTED_SQ_DELETION)?.subsystem;
        let reservation_manager = subsystem.reservation_manager(nsid).ok_or(Status::INVALID_OPCODE.with_dnr())?;
        if let IoCommand::ReservationReport { .. } = command {
            return Ok(Some(report(&reservation_manager.state(), subsystem)));
        }
        let notices =
            reservation_manager.change(&core, subsystem, nsid, |state| state.after(host, command, keys)).await?;
        let aborts = matches!(command, IoCommand::ReservationAcquire(acquire) if acquire.action == AcquireAction::PreemptAndAbort);
        notify(&core, subsystem, nsid, &notices, aborts.then_some(&reservation_manager.state())).await.map(|()| None)
    };
    if let Some(report) =
        core.call_async(CONTROL, move |core| decide(core.clone())).await.ok_or(Status::INTERNAL_ERROR)??
    {
        data.fill(0);
        data.copy_from(&report[..report.len().min(data.len())], 0);
    }
    Ok(())
}

async fn notify(
    core: &Core,
    subsystem: &Subsystem,
    nsid: u32,
    notices: &Notices,
    aborts: Option<&Reservations>,
) -> Result<(), Status> {
    let mut fenced = Vec::new();
    for controller in subsystem.controllers() {
        for (_, kind) in notices.iter().filter(|(host, _)| host.into_bytes() == controller.hostid()) {
            if controller.inbox.borrow_mut().put(nsid, *kind) {
                controller.raise(core, AsyncEvent::ReservationLog);
            }
        }
        // This includes hosts preempted by an earlier attempt that timed out while waiting for them.
        if aborts.is_some_and(|state| state.key_of(Uuid::from_bytes(controller.hostid())).is_none()) {
            fenced.extend(controller.queues());
        }
    }
    let settle =
        |(_, queue): (u16, QueueRef)| core.call_async(queue.core, move |core| poll_group::settle(core, queue.key));
    core.timeout(WAIT_NS, join_all(fenced.into_iter().map(settle))).await.map(drop).ok_or(Status::COMMAND_INTERRUPTED)
}

fn report(state: &Reservations, subsystem: &Subsystem) -> Vec<u8> {
    let header = ReportHeader {
        generation: state.generation,
        rtype: state.held.map_or(0, |(kind, _)| kind.raw()),
        registered: state.registrants.len() as u16,
        ptpls: state.persists.into(),
    };
    let controllers = subsystem.controllers();
    let entries = state.registrants.iter().flat_map(|one| {
        let hostid = one.host_uuid.into_bytes();
        let cntlid = controllers.iter().find(|c| c.hostid() == hostid).map_or(CNTLID_DYNAMIC, |c| c.cntlid());
        RegisteredController { cntlid, rcsts: state.is_holder(one.host_uuid).into(), rkey: one.rkey, hostid }.encode()
    });
    header.encode().into_iter().chain(entries).collect()
}

/// Where the reservations of a namespace are stored, in addition to this process's memory.
#[derive(Debug, Clone, Default)]
pub enum ReservationStore {
    #[default]
    Nowhere,
    /// Reservations that must persist through power loss are stored in this file.
    File(PathBuf),
    /// All reservations are stored by the consumer of these events. The second field is the state that it has stored so
    /// far.
    Outside(Rc<EventRing>, Reservations),
}

/// Owner of the reservations of one namespace, on the control core.
#[derive(Debug)]
pub struct ReservationManager {
    pub storage: ReservationStore,
    device: Uuid,
    name: String,
    state: RefCell<Arc<Reservations>>,
    /// The change that is waiting to be stored externally, and the number of changes confirmed so far.
    proposed: RefCell<Option<Reservations>>,
    confirmed: Cell<u64>,
    busy: Cell<bool>,
    idle: Waiters,
}

impl ReservationManager {
    /// Loads the stored state. Returns `None` for a device that cannot support reservations.
    pub fn open(bdev: &dyn Bdev, storage: ReservationStore) -> Result<Option<Rc<Self>>, BdevError> {
        let device = bdev.info().uuid;
        let state = match (&storage, bdev.has_other_paths()) {
            (ReservationStore::Nowhere, true) => return Ok(None),
            (ReservationStore::Nowhere, false) => Reservations::default(),
            (ReservationStore::File(path), true) => {
                return Err(BdevError::Invalid {
                    field: "ptpl_file",
                    value: path.display().to_string(),
                    allowed: "none for a mirror",
                });
            }
            (ReservationStore::File(path), false) => {
                file::load(path, device).map_err(|error| BdevError::io(path.display().to_string(), &error))?
            }
            (ReservationStore::Outside(_, kept), _) => kept.clone(),
        };
        Ok(Some(Rc::new(Self {
            storage,
            device,
            name: bdev.info().name.clone(),
            state: Arc::new(state).into(),
            proposed: RefCell::default(),
            confirmed: Cell::new(0),
            busy: Cell::new(false),
            idle: Waiters::default(),
        })))
    }

    pub fn state(&self) -> Arc<Reservations> {
        Arc::clone(&self.state.borrow())
    }

    /// The state that I/O must be checked against, or `None` while no host holds a reservation.
    pub fn in_force(&self) -> Option<Arc<Reservations>> {
        Some(self.state()).filter(|state| state.held.is_some())
    }

    /// RESCAP.
    pub fn capabilities(&self) -> u8 {
        rescap::ALL_TYPES | if matches!(self.storage, ReservationStore::Nowhere) { 0 } else { rescap::PERSIST }
    }

    async fn change(
        self: &Rc<Self>,
        core: &Core,
        subsystem: &Subsystem,
        nsid: u32,
        decide: impl FnOnce(&Reservations) -> Result<(Reservations, Notices), Status>,
    ) -> Result<Notices, Status> {
        core.timeout(WAIT_NS, self.idle.until(|| !self.busy.get())).await.ok_or(Status::COMMAND_INTERRUPTED)?;
        let (next, notices) = decide(&self.state())?;
        match &self.storage {
            ReservationStore::Outside(events, _) if next != *self.state() => self.propose(core, events, next).await?,
            ReservationStore::Outside(..) => {}
            storage => {
                if next.persists || self.state().persists {
                    let ReservationStore::File(path) = storage else { return Err(Status::INVALID_FIELD) };
                    self.store(core, path.clone(), next.clone()).await?;
                }
                self.state.replace(Arc::new(next));
            }
        }
        self.update_cores(core, subsystem, nsid).await.map(|()| notices)
    }

    async fn store(&self, core: &Core, path: PathBuf, next: Reservations) -> Result<(), Status> {
        let device = self.device;
        self.busy.set(true);
        let stored = core.timeout(WAIT_NS, worker::FILES.run(move || file::store(&path, device, &next))).await;
        self.busy.set(false);
        self.idle.wake();
        stored.flatten().unwrap_or(Err(std::io::ErrorKind::TimedOut.into())).map_err(|error| {
            tracing::error!(file = ?self.storage, %error, "cannot store reservations");
            Status::INTERNAL_ERROR
        })
    }

    /// Proposes a change to the external store, and waits until it is confirmed.
    async fn propose(&self, core: &Core, events: &EventRing, next: Reservations) -> Result<(), Status> {
        let before = self.confirmed.get();
        self.busy.set(true);
        self.proposed.replace(Some(next));
        events.publish(&engine_rpc::Event::Reservations { name: self.name.clone() });
        core.timeout(WAIT_NS, self.idle.until(|| self.confirmed.get() > before))
            .await
            .ok_or(Status::COMMAND_INTERRUPTED)
    }

    /// The change that is waiting to be stored externally.
    pub fn proposed(&self) -> Option<Reservations> {
        self.proposed.borrow().clone()
    }

    /// Confirms that `kept` is durable in the external store. It takes effect now if it matches the proposed change.
    pub async fn confirm(
        self: &Rc<Self>,
        core: &Core,
        subsystem: &Subsystem,
        nsid: u32,
        kept: &Reservations,
    ) -> Result<(), Status> {
        let Some(next) = self.proposed.borrow_mut().take_if(|next| next == kept) else { return Ok(()) };
        self.state.replace(Arc::new(next));
        self.confirmed.set(self.confirmed.get() + 1);
        self.busy.set(false);
        self.idle.wake();
        // The command that proposed the change may have timed out, so update the cores here.
        self.update_cores(core, subsystem, nsid).await
    }

    async fn update_cores(self: &Rc<Self>, core: &Core, subsystem: &Subsystem, nsid: u32) -> Result<(), Status> {
        // The NSID may belong to another namespace by now.
        subsystem.reservation_manager(nsid).filter(|now| Rc::ptr_eq(now, self)).ok_or(Status::INVALID_NAMESPACE)?;
        let tell = |to| {
            let id = subsystem.id;
            let state = self.in_force();
            core.call(to, move |core| poll_group::set_reservations(core, id, nsid, state))
        };
        core.timeout(WAIT_NS, join_all(core.data_cores().into_iter().map(tell)))
            .await
            .map(drop)
            .ok_or(Status::COMMAND_INTERRUPTED)
    }
}
