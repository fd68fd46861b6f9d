//! The environment of an agent's process: its state files, its crashes, and its interface to the manager.
//!
//! *Invariants.* The files behave as [`addax_owner::stores`] describes. All survive a crash of the agent. A reboot
//! invalidates the engine log and the admission file, and may leave any earlier version of the `engines` table.
//!
//! *Failures.* Writes fail or hang while a [`FileFault`] lasts, and the agent can crash before or after each of them.

use std::cell::{Cell, RefCell};
use std::pin::pin;

use addax_facts::VolumeFacts;
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use futures::channel::oneshot;
use futures::future::{AbortHandle, Either, FutureExt, Shared, abortable, select};

use crate::volume::Serving;

/// The engine log. A process is identified by [`crate::site::Process::run`].
pub(crate) type Log = addax_owner::log::Log<u64>;
pub(crate) type Logged = addax_owner::log::Logged<u64>;

/// A task that is aborted when this handle is dropped.
pub(crate) struct Task(AbortHandle);

impl Task {
    pub(crate) fn spawn(core: &Core, work: impl Future<Output = ()> + 'static) -> Self {
        let (work, handle) = abortable(work);
        core.spawn(async move { work.await.unwrap_or_default() });
        Self(handle)
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The volume's row of the `engines` table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Row {
    pub(crate) instances: Vec<String>,
    /// The last engine that served the volume, and the boot in which it did.
    pub(crate) served: Option<(String, u64)>,
    pub(crate) facts: VolumeFacts,
    pub(crate) facts_recorded: bool,
}

/// A fault of the file systems that hold the state files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileFault {
    /// Files can be deleted, but not written.
    Full,
    /// Files can be neither written nor deleted.
    ReadOnly,
    /// Writes wait until the fault ends.
    Hung,
}

/// One machine that can serve the volume.
#[derive(Default)]
pub(crate) struct Node {
    /// All versions of the row, newest last.
    pub(crate) rows: RefCell<Vec<Row>>,
    pub(crate) log: RefCell<Option<Logged>>,
    /// The cached record of the machine's replica.
    pub(crate) label_cache: RefCell<Option<String>>,
    /// The label that was last written to the disk of that replica. Only checks read it.
    pub(crate) written_label: RefCell<Option<String>>,
    pub(crate) admission: RefCell<Option<String>>,
    /// Number of times that the agent has crashed.
    pub(crate) crashes: Cell<u64>,
    /// A channel that the next crash closes.
    alive: RefCell<Option<(oneshot::Sender<()>, Shared<oneshot::Receiver<()>>)>>,
    pub(crate) file_fault: Cell<Option<FileFault>>,
    /// Number of crash points that the agent passes before it crashes.
    pub(crate) crash_after: Cell<Option<u64>>,
    pub(crate) agent: RefCell<Option<Task>>,
    /// Earliest time at which the agent restarts.
    pub(crate) restart_at: Cell<Nanos>,
    /// The manager's requests that the agent has not handled yet.
    pub(crate) must_open: Cell<bool>,
    pub(crate) must_close: Cell<bool>,
    /// Whether the agent does nothing until the manager requests the volume.
    pub(crate) is_idle: Cell<bool>,
    /// The engine that the agent reports as exported.
    pub(crate) exported: RefCell<Option<Serving>>,
}

impl Node {
    /// Kills the agent. Its data plane keeps running.
    pub(crate) fn crash(&self, restart_at: Nanos) {
        self.agent.take();
        self.alive.take();
        self.crashes.set(self.crashes.get() + 1);
        self.restart_at.set(restart_at);
        self.must_open.set(false);
        self.is_idle.set(false);
        self.exported.take();
    }

    /// Kills the agent together with its machine.
    pub(crate) fn lose_power(&self, restart_at: Nanos) {
        self.crash(restart_at);
        self.log.take();
        self.admission.take();
    }

    /// Runs `work` until the agent crashes.
    pub(crate) async fn until_crash<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let channel = || {
            let (alive, crashed) = oneshot::channel();
            (alive, crashed.shared())
        };
        let crashed = self.alive.borrow_mut().get_or_insert_with(channel).1.clone();
        match select(crashed, pin!(work)).await {
            Either::Left(_) => None,
            Either::Right((result, _)) => Some(result),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.agent.borrow().is_some()
    }

    pub(crate) async fn crash_point(&self) {
        let left = self.crash_after.get();
        self.crash_after.set(left.and_then(|left| left.checked_sub(1)));
        if left == Some(0) {
            self.crash(0);
            std::future::pending::<()>().await;
        }
    }

    /// Waits until a write takes effect, and returns the fault that makes it fail.
    async fn begin_write(&self, core: &Core) -> Option<FileFault> {
        self.crash_point().await;
        core.sleep(NANOS_PER_MS / 4).await;
        while self.file_fault.get() == Some(FileFault::Hung) {
            core.sleep(20 * NANOS_PER_MS).await;
        }
        self.file_fault.get()
    }

    pub(crate) async fn put_row(&self, core: &Core, row: &Row) -> Result<(), String> {
        if let Some(fault) = self.begin_write(core).await {
            return Err(format!("cannot write the engines table: {fault:?}"));
        }
        self.rows.borrow_mut().push(row.clone());
        self.crash_point().await;
        Ok(())
    }

    /// Replaces or deletes a file of the replica owner.
    pub(crate) async fn put(
        &self,
        core: &Core,
        file: &RefCell<Option<String>>,
        text: Option<String>,
    ) -> Result<(), String> {
        match self.begin_write(core).await {
            Some(FileFault::Full) if text.is_none() => {}
            Some(fault) => return Err(format!("cannot write a state file: {fault:?}")),
            None => {}
        }
        file.replace(text);
        self.crash_point().await;
        Ok(())
    }

    pub(crate) fn read_admission(&self) -> Option<String> {
        // A file that cannot be written may have missed a change.
        self.admission.borrow().clone().filter(|_| self.file_fault.get().is_none())
    }

    pub(crate) fn load_log(&self) -> Log {
        // A file that cannot be written may have missed a change.
        Log::new(self.log.borrow().clone().filter(|_| self.file_fault.get() != Some(FileFault::ReadOnly)))
    }

    /// Writes the changes that the file may lack, or deletes the file if it cannot be written.
    pub(crate) async fn save_log(&self, core: &Core, log: &RefCell<Log>) -> Result<(), String> {
        let Some(change) = log.borrow().unsaved() else { return Ok(()) };
        let fault = self.begin_write(core).await;
        if fault == Some(FileFault::ReadOnly) && self.log.borrow().is_some() {
            return Err("cannot write or delete the engine log".to_owned());
        }
        self.log.replace(log.borrow().get().filter(|_| fault.is_none()).cloned());
        log.borrow_mut().note_saved(change);
        self.crash_point().await;
        Ok(())
    }
}
