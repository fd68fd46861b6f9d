//! Pings a data plane, and decides when it counts as hung.
//!
//! A ping is *missed* if the control reactor does not respond within [`Supervision::ping_deadline`], or reports that a
//! data reactor has not. After a miss, the agent asks the kernel about the thread in question. A thread that is stopped
//! or asleep, and has not run since the previous miss, is *blocked*: more CPU time would not help it. Any other thread
//! may be waiting for a CPU, a disk or memory, or be in a long step, and gets [`Supervision::ping_misses`] attempts.
//!
//! *Invariants.* Misses are counted instead of time, so a suspension of the agent counts only once. A late response
//! still resets the count.

use std::pin::pin;

use engine_rpc::method;
use tokio::time::sleep;

use super::Supervision;
use crate::rpc::{Client, RpcError};

/// Why a process counts as hung.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Hang {
    #[error("missed {0} pings")]
    Silent(u32),
    #[error("does not respond, and its thread {0} is stopped or blocked")]
    Blocked(i32),
}

/// A thread that is stopped or in an interruptible sleep. Two equal samples show that it has not run in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Waiting {
    thread: i32,
    context_switches: u64,
}

impl Waiting {
    fn sample(pid: i32, thread: i32) -> Option<Self> {
        Self::parse(thread, &std::fs::read_to_string(format!("/proc/{pid}/task/{thread}/status")).ok()?)
    }

    fn parse(thread: i32, status: &str) -> Option<Self> {
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        // An uninterruptible sleep usually ends by itself, and SIGKILL usually does not end it.
        if !field("State:")?.starts_with(['S', 'T', 't']) {
            return None;
        }
        Some(Self { thread, context_switches: field("voluntary_ctxt_switches:")?.parse().ok()? })
    }
}

/// A series of missed pings.
#[derive(Debug, Default)]
struct Misses {
    count: u32,
    previous: Option<Waiting>,
}

impl Misses {
    /// Counts a miss. `waiting` describes the thread that has not responded, if it is known to wait.
    fn record(&mut self, config: &Supervision, waiting: Option<Waiting>) -> Result<(), Hang> {
        self.count += 1;
        let previous = std::mem::replace(&mut self.previous, waiting);
        match waiting {
            Some(now) if config.restarts_when_blocked && previous == waiting => Err(Hang::Blocked(now.thread)),
            _ if self.count >= config.ping_misses => Err(Hang::Silent(self.count)),
            _ => Ok(()),
        }
    }
}

/// Pings the process until it counts as hung.
pub(super) async fn until_hung(config: &Supervision, pid: i32) -> Hang {
    // Ping on a dedicated connection, so that a long queue of calls is not mistaken for a hang.
    let mut connection = None;
    loop {
        sleep(config.ping_interval).await;
        if let Err(hang) = until_response(config, pid, &mut connection).await {
            return hang;
        }
    }
}

/// Returns when all reactors have responded. Counts one miss per deadline until then.
async fn until_response(config: &Supervision, pid: i32, connection: &mut Option<Client>) -> Result<(), Hang> {
    let mut misses = Misses::default();
    let mut miss = |thread: Option<i32>| {
        tracing::warn!(pid, thread, misses = misses.count + 1, "the data plane missed a ping");
        misses.record(config, thread.and_then(|thread| Waiting::sample(pid, thread)))
    };
    loop {
        let mut call = pin!(ping(config, connection));
        let mut deadline = pin!(sleep(config.ping_deadline));
        let result = loop {
            tokio::select! {
                biased;
                result = &mut call => break result,
                () = &mut deadline => {
                    // The main thread runs the control reactor.
                    miss(Some(pid))?;
                    deadline.set(sleep(config.ping_deadline));
                }
            }
        };
        let stalled_thread = match result {
            Ok(None) => return Ok(()),
            Ok(thread) => thread,
            Err(error) => {
                tracing::warn!(pid, %error, "cannot ping the data plane");
                None
            }
        };
        deadline.await;
        miss(stalled_thread)?;
    }
}

/// Sends one ping, and returns the thread of a data reactor that has not responded.
async fn ping(config: &Supervision, connection: &mut Option<Client>) -> Result<Option<i32>, RpcError> {
    let client = match connection.take().filter(|client| !client.is_closed()) {
        Some(client) => client,
        None => Client::connect(&config.socket).await?,
    };
    let deadline = config.ping_deadline * config.ping_misses;
    let liveness = client.request_within(method::addax_get_liveness, &(), deadline).await?;
    *connection = Some(client);
    Ok(liveness.stalled_thread)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    /// Returns the number of misses after which a thread counts as hung, and the reason. `state` gives its state and
    /// its context switches at each miss.
    fn verdict(is_dedicated: bool, state: impl Fn(u32) -> (&'static str, u32)) -> Option<(u32, Hang)> {
        let defaults = Supervision::new(None, Vec::new(), PathBuf::new(), PathBuf::new());
        let config = if is_dedicated { defaults.for_one_volume() } else { defaults };
        let mut misses = Misses::default();
        (1..100).find_map(|miss| {
            let (state, switches) = state(miss);
            let status = format!("Name:\ta\nState:\t{state} (b)\nvoluntary_ctxt_switches:\t{switches}\n");
            Some((miss, misses.record(&config, Waiting::parse(7, &status)).err()?))
        })
    }

    #[test]
    fn only_a_blocked_thread_of_a_dedicated_process_causes_an_early_restart() {
        let late = Some((19, Hang::Silent(19)));
        for state in ["T", "t", "S"] {
            assert_eq!(verdict(true, |_| (state, 5)), Some((2, Hang::Blocked(7))));
            assert_eq!(verdict(true, |miss| (state, miss)), late, "the thread runs between the samples");
            assert_eq!(verdict(true, |miss| (if miss % 2 == 0 { state } else { "R" }, 5)), late);
            assert_eq!(verdict(false, |_| (state, 5)), late);
        }
        assert_eq!(verdict(true, |_| ("R", 5)), late, "the thread is starved or busy");
        assert_eq!(verdict(true, |_| ("D", 5)), late, "the thread waits for a disk or for memory");
    }
}
