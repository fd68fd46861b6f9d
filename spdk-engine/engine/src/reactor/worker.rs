//! Threads beside the reactors, for what computes or blocks for milliseconds. Each is started when it is first needed, and does its
//! jobs in order. A job whose caller has gone is left out; one that finds [`JOBS_MAX`] waiting is refused.

use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};

use futures::channel::oneshot;

/// Jobs that may wait for one worker.
pub const JOBS_MAX: usize = 1024;

/// For key exchanges.
pub static KEYS: Worker = Worker { name: "keys", jobs: OnceLock::new() };
/// For steps of TLS handshakes, which are not to wait behind the far longer key exchanges.
pub static HANDSHAKES: Worker = Worker { name: "handshakes", jobs: OnceLock::new() };
/// For small files that have to be durable.
pub static FILES: Worker = Worker { name: "files", jobs: OnceLock::new() };

type Job = Box<dyn FnOnce() + Send>;

/// One thread.
#[derive(Debug)]
pub struct Worker {
    name: &'static str,
    jobs: OnceLock<SyncSender<Job>>,
}

impl Worker {
    /// What `job` gives; `None` when it was refused.
    pub async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (answer, answered) = oneshot::channel();
        let job = move || {
            if !answer.is_canceled() {
                let _ = answer.send(job());
            }
        };
        self.jobs.get_or_init(|| self.start()).try_send(Box::new(job)).ok()?;
        answered.await.ok()
    }

    fn start(&self) -> SyncSender<Job> {
        let (jobs, waiting) = sync_channel::<Job>(JOBS_MAX);
        let thread = std::thread::Builder::new().name(self.name.to_owned());
        if let Err(error) = thread.spawn(move || waiting.into_iter().for_each(|job| job())) {
            tracing::error!(worker = self.name, %error, "cannot start a thread; its jobs are refused");
        }
        jobs
    }
}
