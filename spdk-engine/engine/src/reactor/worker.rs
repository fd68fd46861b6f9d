//! Threads beside the reactors, for what computes or blocks for milliseconds. Each is started when it is first needed, and does its
//! jobs in order. A job whose caller has gone is left out; one that finds [`JOBS_MAX`] waiting is refused.

use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use futures::channel::oneshot;

/// Jobs that may wait for one worker.
pub const JOBS_MAX: usize = 1024;
/// A job that was held up by a busy machine has not had the processor for all its time.
const REST_MAX: Duration = Duration::from_secs(2);

/// For key exchanges.
pub static KEYS: Worker = Worker { name: "keys", rest: 0, jobs: OnceLock::new() };
/// For key exchanges that are likely to be in vain: they get a twentieth of a processor.
pub static DOUBTFUL_KEYS: Worker = Worker { name: "doubtful-keys", rest: 19, jobs: OnceLock::new() };
/// For steps of TLS handshakes, which are not to wait behind the far longer key exchanges.
pub static HANDSHAKES: Worker = Worker { name: "handshakes", rest: 0, jobs: OnceLock::new() };
/// For small files that have to be durable.
pub static FILES: Worker = Worker { name: "files", rest: 0, jobs: OnceLock::new() };

type Job = Box<dyn FnOnce() + Send>;

/// One thread.
#[derive(Debug)]
pub struct Worker {
    name: &'static str,
    /// After a job it rests so many times as long as that took, at most [`REST_MAX`].
    rest: u32,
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
        let rest = self.rest;
        let work = move |job: Job| {
            let began = Instant::now();
            job();
            std::thread::sleep((began.elapsed() * rest).min(REST_MAX));
        };
        if let Err(error) = thread.spawn(move || waiting.into_iter().for_each(work)) {
            tracing::error!(worker = self.name, %error, "cannot start a thread; its jobs are refused");
        }
        jobs
    }
}
