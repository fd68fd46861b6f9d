//! Recovery from a lost session: when to reconnect, when to fail I/O and when to stop trying.
//!
//! # Example
//! The reconnect delay is 2 s, the fast I/O failure timeout is 5 s, the controller loss timeout is 30 s, and the target
//! stops. The controller alternates between `Resetting` and `ReconnectDelayed` while its queues hold their I/O. After 5
//! s, that I/O fails. A successful attempt makes the controller `Enabled` again. The first attempt that fails after 30
//! s makes it `Deleting`.

use std::rc::Rc;

use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use futures::channel::oneshot;

use super::{Ctrl, CtrlState};
use crate::bdev::nvme::queue::Down;

/// Initial reconnect backoff for a caller that replays I/O itself and so needs a quick result. It doubles up to the
/// reconnect delay.
const QUICK_RETRY_NS: Nanos = 50 * NANOS_PER_MS;

impl Ctrl {
    /// Handles the loss of any connection of a session.
    pub(super) fn session_lost(self: &Rc<Self>, session: u64, loss: &str) {
        if session != self.session.get() {
            return;
        }
        match self.state.get() {
            CtrlState::Enabled => {
                tracing::warn!(controller = self.shared.name, loss, "session lost");
                self.start_recovery();
            }
            // The users of the bdevs must close them, so no I/O may wait for another session.
            CtrlState::Deleting => self.post_all(Down::Failed),
            _ => self.broken.set(session),
        }
    }

    pub(super) fn start_recovery(self: &Rc<Self>) {
        self.state.set(CtrlState::Resetting);
        let ctrl = Rc::clone(self);
        self.core().spawn(async move { ctrl.recover().await });
    }

    /// Ends the session and reconnects for as long as the timeouts allow.
    async fn recover(self: Rc<Self>) {
        let core = self.core().clone();
        let lost_at = core.now();
        self.failing.set(false);
        self.end_session(Down::Reconnecting).await;
        self.arm_fast_fail();
        if self.shared.no_replay && self.timeouts.ctrlr_loss_sec == 0 && self.waiters.borrow().is_empty() {
            // The caller must prepare the target before the next session may start, and then requests a reset.
            return self.stop_reconnecting().await;
        }
        let mut quick = QUICK_RETRY_NS;
        // A target can be away for months, so only rounds 1, 2, 4 and so on are logged.
        let mut round = 1_u64;
        while !self.is_deleting() {
            self.state.set(CtrlState::Resetting);
            let outcome = self.bring_up().await;
            if self.is_deleting() {
                break;
            }
            self.notify_waiters(outcome.is_ok());
            let Err(error) = outcome else {
                tracing::info!(controller = self.shared.name, "session restored");
                return;
            };
            if round.is_power_of_two() {
                tracing::warn!(controller = self.shared.name, %error, round, "reconnect failed");
            }
            round += 1;
            if error.is_host_rejected() {
                self.post_all(Down::Refused);
            }
            let Some(delay) = self.next_attempt(lost_at, error.is_host_rejected(), &mut quick) else {
                return self.stop_reconnecting().await;
            };
            self.state.set(CtrlState::ReconnectDelayed);
            let (sender, woken) = oneshot::channel();
            *self.wake.borrow_mut() = Some(sender);
            let _ = core.timeout(delay, woken).await;
        }
        self.notify_waiters(false);
    }

    /// Returns the delay before the next attempt, or `None` if there is no further attempt.
    fn next_attempt(&self, lost_at: Nanos, refused: bool, quick: &mut Nanos) -> Option<Nanos> {
        let full = Nanos::from(self.timeouts.reconnect_delay_sec) * NANOS_PER_S;
        if full == 0 {
            return None;
        }
        let delay = if self.shared.no_replay && !refused { (*quick).min(full) } else { full };
        *quick = quick.saturating_mul(2);
        match u64::try_from(self.timeouts.ctrlr_loss_sec) {
            Ok(loss) if self.core().now() >= lost_at + loss * NANOS_PER_S => None,
            _ => Some(delay),
        }
    }

    /// Stops reconnecting. As in SPDK, a controller without timeouts is kept, and one whose loss timeout has expired is
    /// removed.
    async fn stop_reconnecting(self: &Rc<Self>) {
        if self.timeouts.ctrlr_loss_sec == 0 {
            self.state.set(CtrlState::Failed);
            self.post_all(Down::Failed);
            return;
        }
        tracing::error!(controller = self.shared.name, "controller loss timeout expired; removing the controller");
        self.state.set(CtrlState::Deleting);
        self.remove().await;
    }

    fn arm_fast_fail(self: &Rc<Self>) {
        let limit = Nanos::from(self.timeouts.fast_io_fail_sec) * NANOS_PER_S;
        if limit == 0 {
            return;
        }
        let ctrl = Rc::downgrade(self);
        let lost = self.session.get();
        let fail = move |ctrl: &Rc<Self>| {
            let never_back =
                !matches!(ctrl.state.get(), CtrlState::Enabled | CtrlState::Deleting) && ctrl.recovering(lost);
            if never_back {
                ctrl.post_all(Down::Failed);
            }
        };
        self.core().after(limit, Rc::new(move |_| ctrl.upgrade().iter().for_each(&fail)));
    }

    /// Whether no session after `lost` has been put into use.
    fn recovering(&self, lost: u64) -> bool {
        self.restored.get() <= lost
    }

    pub(super) fn notify_waiters(&self, done: bool) {
        for waiter in std::mem::take(&mut *self.waiters.borrow_mut()) {
            let _ = waiter.send(done);
        }
    }

    pub(super) fn wake_up(&self) {
        let wake = self.wake.borrow_mut().take();
        if let Some(wake) = wake {
            let _ = wake.send(());
        }
    }
}
