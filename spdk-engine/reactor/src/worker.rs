//! Worker threads for jobs that compute or block for milliseconds. Each thread starts on first use and runs its jobs in
//! order. A job whose caller was dropped is skipped. A job is rejected if [`JOBS_MAX`] are already queued.

use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};

use futures::channel::oneshot;

/// Maximum number of queued jobs per worker.
pub const JOBS_MAX: usize = 1024;
/// The nice value of a low-priority worker. If it shares a CPU with a busy reactor, it gets about a tenth of the time.
const LOW_PRIORITY: libc::c_int = 10;

/// For key exchanges of the initiator and of authenticated hosts.
pub static KEYS: Worker = Worker::new("keys", 0);
/// For steps of the initiator's TLS handshakes, which should not wait behind the much longer key exchanges.
pub static HANDSHAKES: Worker = Worker::new("handshakes", 0);
/// For handshakes of unauthenticated peers, in the order that [`super::fair`] chooses.
pub(super) static PENDING: Worker = Worker::new("pending", 0);
/// The same for peers whose recent handshakes have not succeeded.
pub(super) static SUSPECT: Worker = Worker::new("suspect", LOW_PRIORITY);

pub(super) type Job = Box<dyn FnOnce() + Send>;

/// One thread.
#[derive(Debug)]
pub struct Worker {
    name: &'static str,
    /// Added to the nice value of the thread.
    nice: libc::c_int,
    jobs: OnceLock<SyncSender<Job>>,
}

impl Worker {
    /// Creates a worker, whose thread ends when it is dropped.
    pub(super) const fn new(name: &'static str, nice: libc::c_int) -> Self {
        Self { name, nice, jobs: OnceLock::new() }
    }

    /// Runs `job` and returns its result, or `None` if the job was rejected.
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
        let nice = self.nice;
        let work = move || {
            // SAFETY: the call takes no pointer. On Linux it affects the calling thread only; if it fails, the priority
            // is unchanged.
            #[allow(unsafe_code)]
            let _ = unsafe { libc::nice(nice) };
            waiting.into_iter().for_each(|job| job());
        };
        if let Err(error) = thread.spawn(work) {
            tracing::error!(worker = self.name, %error, "cannot start a thread; its jobs are refused");
        }
        jobs
    }
}
