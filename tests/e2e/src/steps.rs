//! Records the steps of a cluster's agents: mutating data-plane RPCs, membership updates, and writes of their own
//! state. It can kill a process just before a chosen step, while the agent waits. Only debug builds report their steps.

use std::io::{BufRead, BufReader};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::arguments;

/// One step, identified independently of how the agents' work interleaves.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Step {
    /// The node of the agent.
    pub node: String,
    /// A method of the data plane, `record` or `state`.
    pub name: String,
    /// Number of earlier steps of this agent with the same name.
    pub nth: usize,
}

/// Follows the agents that were started with [`Self::socket`].
#[derive(Clone, Debug)]
pub struct Steps {
    socket: PathBuf,
    trail: Arc<Mutex<Trail>>,
}

#[derive(Debug, Default)]
struct Trail {
    taken: Vec<Step>,
    trap: Option<(Step, Pid)>,
    /// The name of the step to hold, the number of such steps to allow first, and the receiver of the held step.
    hold: Option<(String, usize, mpsc::SyncSender<Held>)>,
}

/// A step that an agent does not take until this value is dropped, or for five seconds.
#[derive(Debug)]
pub struct Held {
    /// The node of the agent.
    pub node: String,
    _connection: UnixStream,
}

impl Steps {
    pub(crate) fn listen(socket: PathBuf) -> Result<Self> {
        let listener = UnixListener::bind(&socket)?;
        let steps = Self { socket, trail: Arc::default() };
        let follower = steps.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                follower.follow(&stream);
            }
        });
        Ok(steps)
    }

    /// The socket on which agents report their steps.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Resets the recording. If `trap` is set, its process is killed before its step.
    pub fn begin(&self, trap: Option<(Step, Pid)>) {
        *self.lock() = Trail { trap, ..Trail::default() };
    }

    /// Resets the recording, allows `skip` steps of that name on any nodes, and delivers the next one.
    pub fn hold(&self, name: &str, skip: usize) -> mpsc::Receiver<Held> {
        let (sender, receiver) = mpsc::sync_channel(1);
        *self.lock() = Trail { hold: Some((name.to_owned(), skip, sender)), ..Trail::default() };
        receiver
    }

    /// The steps that were reached since [`Self::begin`].
    pub fn taken(&self) -> Vec<Step> {
        self.lock().taken.clone()
    }

    /// As [`Self::taken`], and disarms the trap.
    pub fn end(&self) -> Vec<Step> {
        std::mem::take(&mut *self.lock()).taken
    }

    /// Handles one report. Returns `None` if it is not a step or the agent has exited.
    fn follow(&self, stream: &UnixStream) -> Option<()> {
        let line = BufReader::new(stream).lines().next()?.ok()?;
        // The periodic health check flushes each disk.
        let only_looks =
            |name: &str| ["_get", "_wait_", "_read_", "_flush_disk"].iter().any(|part| name.contains(part));
        let (pid, name) = line.split_once(' ').filter(|(_, name)| !only_looks(name))?;
        let node = arguments(Pid::from_raw(pid.parse().ok()?)).into_iter().skip_while(|arg| arg != "--node").nth(1)?;
        let mut trail = self.lock();
        let nth = trail.taken.iter().filter(|step| step.node == node && step.name == name).count();
        let step = Step { node, name: name.to_owned(), nth };
        if let Some((_, victim)) = trail.trap.take_if(|(at, _)| *at == step) {
            kill(victim, Signal::SIGKILL).ok()?;
        }
        let earlier = trail.taken.iter().filter(|step| step.name == name).count();
        if let Some((.., test)) = trail.hold.take_if(|(held, skip, _)| held == name && *skip == earlier) {
            test.try_send(Held { node: step.node.clone(), _connection: stream.try_clone().ok()? }).ok()?;
        }
        trail.taken.push(step);
        Some(())
    }

    fn lock(&self) -> MutexGuard<'_, Trail> {
        self.trail.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
