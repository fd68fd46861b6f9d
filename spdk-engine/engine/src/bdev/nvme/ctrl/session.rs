//! Session setup and teardown: the admin queue, the namespaces, and an I/O queue on every core that requests one.

use std::rc::{Rc, Weak};

use engine_reactor::driver::{NANOS_PER_S, Nanos};
use engine_reactor::{CONTROL, Core, CoreId};
use futures::future::join_all;
use nvme_initiator::controller::connect_socket;
use nvme_initiator::{Controller, ControllerEvents, HostError, Loss};
use nvme_target::direct::Placement;
use nvme_wire::features::AsyncEvent;

use super::{CoreQueue, Ctrl, CtrlState};
use crate::bdev::lvol;
use crate::bdev::nvme::queue::{self, Down};

/// Interval after which an error is logged if a core has not closed its connection.
const CLOSE_NS: Nanos = 5 * NANOS_PER_S;

impl Ctrl {
    /// Establishes a new session and puts it into use.
    pub(super) async fn bring_up(self: &Rc<Self>) -> Result<(), HostError> {
        let session = self.session.get() + 1;
        self.session.set(session);
        let made = self.make_session(session).await;
        if made.is_err() {
            let why = if self.failing.get() { Down::Failed } else { Down::Reconnecting };
            self.end_session(why).await;
        }
        made
    }

    async fn make_session(self: &Rc<Self>, session: u64) -> Result<(), HostError> {
        let core = self.core().clone();
        let net = Rc::clone(self.app.net());
        let controller = Controller::connect(&core, &*net, self.params.clone()).await?;
        *self.controller.borrow_mut() = Some(Rc::clone(&controller));
        self.check(session)?;
        self.shared.learn(&controller, &self.trid());
        controller.watch(&core, Rc::new(SessionEvents { ctrl: Rc::downgrade(self), session }));
        // This precedes the I/O queues, so that an lvstore never trusts a read or a flush of the new session.
        for device in self.bdevs.borrow().values().filter(|_| !self.shared.no_replay) {
            lvol::base_reconnected(&self.app, device.name());
        }
        self.scan(&controller).await?;
        self.connect_queues(session, &controller).await?;
        self.check(session)?;
        self.failing.set(false);
        self.restored.set(session);
        self.state.set(CtrlState::Enabled);
        Ok(())
    }

    /// Fails if the session was lost or superseded, or the controller is being deleted.
    fn check(&self, session: u64) -> Result<(), HostError> {
        if self.is_deleting() || self.session.get() != session || self.broken.get() == session {
            return Err(HostError::Lost { what: "new session", loss: Loss::Closed });
        }
        Ok(())
    }

    /// Connects all queues that are not connected, including those requested in the meantime.
    pub(super) async fn connect_queues(
        self: &Rc<Self>,
        session: u64,
        controller: &Rc<Controller>,
    ) -> Result<(), HostError> {
        loop {
            self.check(session)?;
            let wanting = self.assign(controller);
            if wanting.is_empty() {
                return Ok(());
            }
            let core = self.core().clone();
            let mut opening = Vec::new();
            let mut placements = Vec::new();
            for (seat, instance, qid) in wanting {
                let stream = connect_socket(&**self.app.net(), controller.params())?;
                let address = stream.local_addr().ok().filter(|_| self.shared.no_replay && seat != CONTROL);
                placements.extend(address.map(|address| Placement::new(&core, address, seat)));
                let id = self.shared.id;
                let spec = controller.queue(qid);
                opening.push(
                    core.call_async(seat, move |core| {
                        queue::connect(core.clone(), id, instance, session, stream, spec)
                    }),
                );
            }
            for outcome in join_all(opening).await {
                outcome.unwrap_or(Err(HostError::Lost { what: "I/O queue", loss: Loss::Closed }))?;
            }
        }
    }

    /// Assigns a queue ID to every core that lacks one. If none is free, that core's I/O fails.
    fn assign(&self, controller: &Controller) -> Vec<(CoreId, u64, u16)> {
        let mut core_queues = self.core_queues.borrow_mut();
        let mut given = Vec::new();
        for index in 0..core_queues.len() {
            if core_queues[index].qid.is_some() {
                continue;
            }
            let most = controller.io_queues().min(0xFFFE) as u16;
            let Some(qid) = self.free_qid(&core_queues, most) else {
                tracing::error!(controller = self.shared.name, most, "no I/O queue left for another core");
                self.post_down(&core_queues[index], Down::Failed);
                continue;
            };
            core_queues[index].qid = Some(qid);
            given.push((core_queues[index].core, core_queues[index].instance, qid));
        }
        given
    }

    /// Allocates queue IDs round-robin, because the controller may not have noticed yet that a recently released ID is
    /// free.
    fn free_qid(&self, core_queues: &[CoreQueue], most: u16) -> Option<u16> {
        let last = self.last_qid.get().min(most);
        let used = |qid: &u16| core_queues.iter().any(|s| s.qid == Some(*qid));
        let qid = (last + 1..=most).chain(1..=last).find(|qid| !used(qid))?;
        self.last_qid.set(qid);
        Some(qid)
    }

    pub(super) fn post_down(&self, seat: &CoreQueue, why: Down) {
        let id = self.shared.id;
        let instance = seat.instance;
        self.core().post(seat.core, move |core| queue::down(core, id, instance, why));
    }

    pub(super) fn post_all(&self, why: Down) {
        self.failing.set(self.failing.get() || why == Down::Failed);
        self.core_queues.borrow().iter().for_each(|seat| self.post_down(seat, why));
    }

    /// Closes every connection of the session and waits for every core to confirm.
    pub(super) async fn end_session(&self, why: Down) {
        let core = self.core().clone();
        let mut closing = Vec::new();
        for seat in self.core_queues.borrow_mut().iter_mut() {
            seat.qid = None;
            let id = self.shared.id;
            let instance = seat.instance;
            closing.push(core.call(seat.core, move |core| queue::down(core, id, instance, why)));
        }
        let controller = self.controller.borrow_mut().take();
        if let Some(controller) = controller {
            controller.close(&core);
        }
        let mut closed = join_all(closing);
        // Wait indefinitely, because a connection that is still open could overwrite data of the next session.
        while core.timeout(CLOSE_NS, &mut closed).await.is_none() {
            tracing::error!(controller = self.shared.name, "still waiting for a core to close its connection");
        }
    }
}

struct SessionEvents {
    ctrl: Weak<Ctrl>,
    session: u64,
}

impl ControllerEvents for SessionEvents {
    fn event(self: Rc<Self>, core: &Core, event: AsyncEvent) {
        let Some(ctrl) = self.ctrl.upgrade() else { return };
        tracing::debug!(controller = ctrl.shared.name, ?event, "event");
        if matches!(event, AsyncEvent::NamespaceAttribute | AsyncEvent::AnaChange) {
            core.spawn(async move { ctrl.scan_after_event().await });
        }
    }

    fn lost(self: Rc<Self>, _core: &Core, loss: &Loss) {
        if let Some(ctrl) = self.ctrl.upgrade() {
            ctrl.session_lost(self.session, &loss.to_string());
        }
    }
}
