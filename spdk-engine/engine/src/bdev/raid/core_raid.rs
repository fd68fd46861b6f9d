//! The per-core instance of a RAID, which performs its I/O on the members.
//!
//! *Flow.* I/O that matches a hold waits in a queue. A read goes to the member with the fewest blocks being read, and
//! is retried on the others if it fails. All other I/O goes to every member; the rebuild target gets only the part
//! below the boundary, which is the first block that has not been rebuilt yet.
//!
//! *Invariants.* There is one instance per core and RAID, regardless of the number of channels. An I/O with the usual
//! one or two buffers allocates nothing. A write that a member failed completes only after the control core has removed
//! that member and recorded the removal. So acknowledged data is never read from a member that lacks it, even after a
//! crash.
//!
//! *Failures.* A member that fails a write is reported once, and is read only if there is no other. A read that fails
//! on every member completes with the last error. A read that succeeds on another member completes immediately, and the
//! control core is asked to repair the unreadable blocks.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use futures::channel::oneshot;
use nvme_wire::Status;
use slab::Slab;
use smallvec::SmallVec;

use super::core_io::hold_matches;
use super::shared::{Held, Hold, Layout, Member, MemberId, Shared};
use crate::bdev::{BdevError, Chan, Channel, Io, IoStatus};
use crate::reactor::{Core, CoreId};

/// The control core's decision about a reported member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalOutcome {
    /// The member was removed, and the superblocks (if any) record that.
    Out,
    /// The member stays because it is the last one, or its removal could not be recorded.
    Unrecorded,
}

/// A member's channel on this core.
pub(super) struct Leg {
    pub(super) id: MemberId,
    /// This reference cycle is broken when the leg is dropped from `raid.legs`. In-flight I/O keeps both alive.
    pub(super) raid: Rc<CoreRaid>,
    pub(super) chan: Chan,
    pub(super) data_offset: u64,
    /// Whether the member supports unmap. If not, zeroes are written instead.
    pub(super) unmaps: bool,
    /// Blocks being read through this leg.
    pub(super) reading: Cell<u64>,
    /// The member was reported to the control core, which has not responded yet.
    pub(super) reported: Cell<bool>,
}

/// The submitter of an I/O.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// A channel; holds apply.
    Host,
    /// The RAID itself, which has locked the range. Never reads from the rebuild target or from `but`.
    Internal { but: Option<MemberId> },
}

pub(super) struct Running {
    pub(super) io: Io,
    pub(super) origin: Origin,
    /// Number of outstanding member completions.
    pub(super) left: u16,
    pub(super) succeeded: bool,
    pub(super) status: IoStatus,
    /// For reads: the member that was tried first, and the next slot to try.
    pub(super) first: Option<MemberId>,
    pub(super) next: u8,
    /// Members on which the I/O failed. Not used for reads.
    pub(super) failed: SmallVec<[MemberId; 2]>,
}

/// A write that succeeded on some members and failed on others.
pub(super) struct Parked {
    pub(super) io: Io,
    pub(super) waits_for: SmallVec<[MemberId; 2]>,
    pub(super) status: IoStatus,
    pub(super) unrecorded: bool,
}

pub(super) struct Waiter {
    pub(super) hold: Held,
    pub(super) done: oneshot::Sender<()>,
}

/// The per-core instance of a RAID; see the module documentation.
pub struct CoreRaid {
    pub(super) shared: Arc<Shared>,
    pub(super) users: Cell<u32>,
    pub(super) legs: RefCell<Vec<Option<Rc<Leg>>>>,
    pub(super) target: Cell<Option<u8>>,
    pub(super) boundary: Cell<u64>,
    pub(super) holds: RefCell<SmallVec<[Hold; 2]>>,
    pub(super) held: RefCell<VecDeque<Io>>,
    pub(super) running: RefCell<Slab<Running>>,
    pub(super) parked: RefCell<Vec<Parked>>,
    pub(super) waiters: RefCell<Vec<Waiter>>,
}

/// The RAIDs of this core, by ID.
#[derive(Default)]
struct CoreRaids(RefCell<HashMap<u64, Rc<CoreRaid>>>);

fn find(core: &Core, id: u64) -> Option<Rc<CoreRaid>> {
    core.local(CoreRaids::default).0.borrow().get(&id).cloned()
}

impl CoreRaid {
    /// Returns this core's instance, creating it on first use. Pair every call with a [`Self::release`].
    ///
    /// # Errors
    /// If a member cannot be opened.
    pub fn acquire(core: &Core, shared: &Arc<Shared>) -> Result<Rc<Self>, BdevError> {
        if let Some(raid) = find(core, shared.id) {
            raid.users.set(raid.users.get() + 1);
            return Ok(raid);
        }
        let raid = Rc::new(Self {
            shared: Arc::clone(shared),
            users: Cell::new(1),
            legs: RefCell::default(),
            target: Cell::new(None),
            boundary: Cell::new(0),
            holds: RefCell::default(),
            held: RefCell::default(),
            running: RefCell::default(),
            parked: RefCell::default(),
            waiters: RefCell::default(),
        });
        if let Err(error) = raid.apply_layout(core, &shared.layout()) {
            raid.close_legs(core);
            return Err(error);
        }
        core.local(CoreRaids::default).0.borrow_mut().insert(shared.id, Rc::clone(&raid));
        Ok(raid)
    }

    /// Releases one reference. The members are closed after the last one, once no I/O is in flight.
    pub fn release(&self, core: &Core) {
        self.users.set(self.users.get() - 1);
        self.close_if_unused(core);
    }

    pub(super) fn close_if_unused(&self, core: &Core) {
        let busy = !self.running.borrow().is_empty() || !self.parked.borrow().is_empty();
        if self.users.get() > 0 || busy || !self.held.borrow().is_empty() {
            return;
        }
        core.local(CoreRaids::default).0.borrow_mut().remove(&self.shared.id);
        self.close_legs(core);
    }

    fn close_legs(&self, core: &Core) {
        let legs = self.legs.take();
        legs.into_iter().flatten().for_each(|leg| leg.chan.close(core));
    }

    /// Applies the published layout on this core. With a hold, resolves when no in-flight I/O on this core matches it.
    ///
    /// # Errors
    /// If a new member cannot be opened on this core. The rest of the layout is still applied.
    pub async fn apply(core: Core, shared: Arc<Shared>, hold: Option<Held>) -> Result<(), BdevError> {
        let Some(raid) = find(&core, shared.id) else { return Ok(()) };
        let taken_up = raid.apply_layout(&core, &shared.layout());
        raid.resubmit_held(&core);
        if let Some(hold) = hold
            && raid.touches(&hold)
        {
            let (done, wait) = oneshot::channel();
            raid.waiters.borrow_mut().push(Waiter { hold, done });
            let _ = wait.await;
        }
        taken_up
    }

    /// Delivers the control core's decision about a member that this core reported.
    pub fn on_removal_outcome(core: &Core, raid: u64, member: MemberId, verdict: RemovalOutcome) {
        let Some(raid) = find(core, raid) else { return };
        if let Some(leg) = raid.legs.borrow().get(usize::from(member.slot)).and_then(Option::as_ref)
            && leg.id == member
        {
            leg.reported.set(false);
        }
        for mut parked in raid.parked.take() {
            let waited = parked.waits_for.len();
            parked.waits_for.retain(|id| *id != member);
            parked.unrecorded |= parked.waits_for.len() < waited && verdict == RemovalOutcome::Unrecorded;
            if parked.waits_for.is_empty() {
                let status = if parked.unrecorded { parked.status } else { Status::SUCCESS };
                core.complete(parked.io, status);
            } else {
                raid.parked.borrow_mut().push(parked);
            }
        }
        raid.close_if_unused(core);
    }

    /// Fails all waiting I/O, because the RAID is being deleted.
    pub fn fail_waiting_io(core: &Core, raid: u64) {
        let Some(raid) = find(core, raid) else { return };
        let held = raid.held.take();
        let parked = raid.parked.take();
        for io in held.into_iter().chain(parked.into_iter().map(|p| p.io)) {
            core.complete(io, Status::INTERNAL_PATH_ERROR);
        }
        raid.close_if_unused(core);
    }

    fn apply_layout(self: &Rc<Self>, core: &Core, layout: &Layout) -> Result<(), BdevError> {
        let mut outcome = Ok(());
        let mut legs = self.legs.take();
        let count = legs.len().max(layout.members.len());
        legs.resize_with(count, || None);
        for (slot, leg) in legs.iter_mut().enumerate() {
            let member = layout.members.get(slot).and_then(Option::as_ref);
            if leg.as_ref().map(|l| l.id) == member.map(|m| m.id) {
                continue;
            }
            if let Some(old) = leg.take() {
                old.chan.close(core);
            }
            let Some(member) = member else { continue };
            match self.open_leg(core, member) {
                Ok(opened) => *leg = Some(opened),
                Err(error) => outcome = Err(error),
            }
        }
        *self.legs.borrow_mut() = legs;
        self.target.set(layout.target);
        self.boundary.set(layout.boundary);
        *self.holds.borrow_mut() = layout.holds.clone();
        outcome
    }

    fn open_leg(self: &Rc<Self>, core: &Core, member: &Member) -> Result<Rc<Leg>, BdevError> {
        let unmaps = member.entry.bdev.info().io_types.unmap;
        Ok(Rc::new(Leg {
            id: member.id,
            raid: Rc::clone(self),
            chan: member.entry.open(core)?,
            data_offset: member.data_offset,
            unmaps,
            reading: Cell::new(0),
            reported: Cell::new(false),
        }))
    }

    /// Resubmits the I/O that no longer matches a hold.
    fn resubmit_held(self: &Rc<Self>, core: &Core) {
        for io in self.held.take() {
            self.submit(core, io);
        }
        self.close_if_unused(core);
    }

    pub(super) fn is_held(&self, io: &Io) -> bool {
        self.holds.borrow().iter().any(|hold| hold_matches(&hold.what, io))
    }

    pub(super) fn touches(&self, hold: &Held) -> bool {
        self.running.borrow().iter().any(|(_, run)| run.origin == Origin::Host && hold_matches(hold, &run.io))
    }
}

/// A channel of the raid's device.
pub struct RaidChannel {
    raid: Rc<CoreRaid>,
    closed: Cell<bool>,
}

impl RaidChannel {
    /// A channel on this core.
    ///
    /// # Errors
    /// As [`CoreRaid::acquire`].
    pub fn open(core: &Core, shared: &Arc<Shared>) -> Result<Self, BdevError> {
        Ok(Self { raid: CoreRaid::acquire(core, shared)?, closed: Cell::new(false) })
    }
}

impl Channel for RaidChannel {
    fn submit(&self, core: &Core, io: Io) {
        self.raid.submit(core, io);
    }

    fn close(&self, core: &Core) {
        if !self.closed.replace(true) {
            self.raid.release(core);
        }
    }
}

/// Makes every core apply the published layout and, with a hold, drain the I/O that matches it.
///
/// # Errors
/// The first core's error.
pub async fn apply_everywhere(core: &Core, shared: &Arc<Shared>, hold: Option<Held>) -> Result<(), BdevError> {
    let everywhere = core.peers().iter().map(|peer| peer.id).collect::<Vec<CoreId>>();
    let answers = everywhere.into_iter().map(|id| {
        let shared = Arc::clone(shared);
        let hold = hold.clone();
        core.call_async(id, move |core| CoreRaid::apply(core.clone(), shared, hold))
    });
    // A core that has stopped has no I/O.
    futures::future::join_all(answers).await.into_iter().flatten().collect()
}
