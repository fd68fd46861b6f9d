//! Simulated hosts. They read and write, record their operations in the history, and retry when a path is lost.
//!
//! Every attempt of a write uses a unique value, which is the same for all its blocks. A command that lost its path is
//! resent on the next path, and responses from the old path are ignored. The retry uses a new value because a host with
//! several overlapping writes in flight may observe the first attempt, then another write, then the second attempt. An
//! attempt on another engine can no longer take effect when the next one is sent (rule 15). An attempt on another
//! connection to the same engine may still be in flight. It completes or is aborted before the next one executes (rule
//! 17), and therefore before that one is acknowledged.

//! *The lagging reader.* The last host only reads. It stays on a superseded engine until that engine reports that it is
//! superseded, the engine exits, or the host times out. Its reads there must be consistent with the other hosts' writes
//! through the new engine (read lease, rule 16).

use mirror_core::{HostError, HostId, HostResult, Op};

use crate::Rng;
use crate::engine::Process;
use crate::faults::MS;
use crate::history::{History, Stamp};
use crate::world::{CLIENTS, EngineRef, Event, HostConn, ToEngine, World};

/// First ID of the commands that are sent to a superseded engine. They must never be acknowledged as successful.
pub(crate) const ZOMBIE: u64 = 1 << 60;

/// Maximum queue depth of a host. Each run chooses its own depth at random.
pub(crate) const DEPTH_MAX: u64 = 4;
/// Queue depth of the read-only host. It is larger because reads may wait a long time behind writes that never
/// complete.
const READER_DEPTH: usize = 12;

#[derive(Debug, Default)]
pub(crate) struct Client {
    pub(crate) inflight: usize,
    /// Sequence number of the host's connection.
    conn: u64,
    /// The superseded engine that this host still uses.
    stale_engine: Option<EngineRef>,
}

#[derive(Debug, Clone)]
pub(crate) struct ClientOp {
    pub(crate) client: usize,
    pub(crate) op: Op,
    pub(crate) lba: u64,
    pub(crate) blocks: u32,
    pub(crate) value: u64,
    pub(crate) start: Stamp,
    /// Time at which the host issued the command.
    pub(crate) issued_at: u64,
    pub(crate) sent_to: Option<EngineRef>,
    /// The current attempt. Responses to earlier attempts are ignored.
    attempt: Option<HostId>,
    /// Values of earlier attempts at the same engine.
    ghosts: Vec<u64>,
}

/// Lifetime of a write hotspot. `HOTSPOT_BLOCKS` is its size.
const HOTSPOT_NS: u64 = 150 * MS;
const HOTSPOT_BLOCKS: u64 = 6;

impl World {
    /// Lets a host choose and issue its next command.
    pub(crate) fn client_step(&mut self, client: usize) {
        if self.faults_over || self.outcome.ops >= self.scenario.ops {
            return;
        }
        // The commands of a focused run are spread over the whole duration of its faults.
        let think = self.rng.range(MS / 2, if self.scenario.focus.is_some() { 30 * MS } else { 14 * MS });
        self.post(think, Event::Client { client });
        if self.reverts.detached || self.now < self.idle_until {
            return;
        }
        let reader = client == CLIENTS - 1;
        if self.clients[client].inflight >= if reader { READER_DEPTH } else { self.depth } {
            return;
        }
        let op = match self.rng.range(0, 100) {
            85..=89 if self.scenario.reader_flushes => Op::Flush,
            _ if reader => Op::Read,
            0..=41 => Op::Read,
            42..=84 => Op::Write { fua: self.rng.permille(100) },
            85..=89 => Op::Flush,
            90..=94 => Op::Unmap,
            _ => Op::WriteZeroes,
        };
        // Half of the commands target a few blocks, so that they often overlap.
        let space = if self.rng.permille(500) { 6 } else { self.sizes.shown() };
        let lba = self.rng.range(0, space);
        let lba = if self.has_hotspots && op.changes_blocks() { self.map_to_hotspot(lba) } else { lba };
        let blocks = self.rng.range(1, if reader { 2 } else { 5 }).min(self.sizes.shown() - lba);
        self.begin(client, op, lba, u32::try_from(blocks).unwrap_or(1));
    }

    /// Maps a block into the current write hotspot.
    fn map_to_hotspot(&self, lba: u64) -> u64 {
        let stretch = Rng::salted(self.scenario.seed ^ (self.now / HOTSPOT_NS)).range(0, self.sizes.shown());
        (stretch + lba % HOTSPOT_BLOCKS) % self.sizes.shown()
    }

    pub(crate) fn begin(&mut self, client: usize, op: Op, lba: u64, blocks: u32) {
        let id = HostId(self.fresh_id());
        let start = self.stamp();
        let value = if op.changes_blocks() { id.0 } else { 0 };
        let sent_to = None;
        let attempt = None;
        let ghosts = Vec::new();
        let command = ClientOp { client, op, lba, blocks, value, start, issued_at: self.now, sent_to, attempt, ghosts };
        self.trace(|| format!("host {client} begins {}: {op:?} {lba}+{blocks}", id.0));
        if op.changes_blocks() {
            for block in lba..lba + u64::from(blocks) {
                self.history.write_begins(block, value, start);
            }
        }
        self.ops.insert(id, command);
        self.clients[client].inflight += 1;
        self.outcome.ops += 1;
        self.submit(id);
    }

    /// Sends a command on the current path. If there is none, the command waits for the next path.
    pub(crate) fn submit(&mut self, id: HostId) {
        let Some(op) = self.ops.get(&id) else { return };
        let path = self.stale_engine(op.client).or(self.manager.active);
        let Some(to) = path.filter(|to| op.sent_to != Some(*to)) else { return };
        if op.attempt.is_some() && op.op.changes_blocks() {
            self.replace_value(id, true);
        }
        self.send(id, to);
    }

    /// Assigns a new value for a new attempt. `dead` means that all earlier attempts have already taken effect or never
    /// will.
    fn replace_value(&mut self, id: HostId, dead: bool) {
        let value = self.fresh_id();
        let at = self.stamp();
        let Some(op) = self.ops.get_mut(&id) else { return };
        op.ghosts.push(std::mem::replace(&mut op.value, value));
        let ghosts = if dead { std::mem::take(&mut op.ghosts) } else { Vec::new() };
        for block in op.lba..op.lba + u64::from(op.blocks) {
            ghosts.iter().for_each(|ghost| self.history.write_abandoned(block, *ghost, at));
            self.history.write_begins(block, value, at);
        }
    }

    fn send(&mut self, id: HostId, to: EngineRef) {
        let attempt = HostId(self.fresh_id());
        let Some(op) = self.ops.get_mut(&id) else { return };
        op.sent_to = Some(to);
        op.attempt = Some(attempt);
        self.attempts.insert(attempt, id);
        let conn = HostConn { client: op.client, number: self.clients[op.client].conn };
        let body = ToEngine::Host { conn, id: attempt, op: op.op, lba: op.lba, blocks: op.blocks, value: op.value };
        let delay =
            if self.has_latency_spike() { self.rng.range(MS, 60 * MS) } else { self.rng.range(MS / 100, MS / 2) };
        self.post(delay, Event::Engine { to, body });
    }

    /// Breaks a host's connection. The host reconnects immediately and resends its outstanding commands.
    pub(crate) fn break_host(&mut self, client: usize) {
        self.clients[client].conn += 1;
        let waiting: Vec<_> = self.ops.iter().filter(|(_, o)| o.client == client).collect();
        let waiting: Vec<_> = waiting.iter().filter_map(|(id, o)| Some((**id, o.sent_to?))).collect();
        for (id, to) in waiting {
            if self.ops.get(&id).is_some_and(|o| o.op.changes_blocks()) {
                self.replace_value(id, false);
            }
            self.send(id, to);
        }
    }

    /// Restarts all hosts. In-flight commands are forgotten, and the current contents of the blocks become the
    /// baseline.
    pub(crate) fn restart_hosts(&mut self, restart: impl FnOnce(&mut History)) {
        if let Err(contradiction) = self.history.check() {
            return self.fail(contradiction.to_string());
        }
        self.trace(|| "hosts start anew".to_owned());
        restart(&mut self.history);
        self.forget_snapshots();
        self.ops.clear();
        self.attempts.clear();
        for client in &mut self.clients {
            client.inflight = 0;
            client.stale_engine = None;
            client.conn += 1;
        }
    }

    /// Returns the superseded engine that a host still uses, if that engine is still serving I/O.
    pub(crate) fn stale_engine(&self, client: usize) -> Option<EngineRef> {
        let engine = self.clients[client].stale_engine?;
        self.process_ref(engine).is_some_and(Process::is_serving).then_some(engine)
    }

    /// Keeps the last host on the old engine for a while after a new engine has started serving I/O.
    pub(crate) fn stay_on_old_engine(&mut self, old: Option<EngineRef>) {
        let client = CLIENTS - 1;
        if self.faults_over || self.stale_engine(client).is_some() {
            return;
        }
        self.clients[client].stale_engine = old;
        let after = self.rng.range(20 * MS, 900 * MS);
        self.post(after, Event::LeaveOldEngine { client });
    }

    pub(crate) fn leave_old_engine(&mut self, client: usize) {
        self.clients[client].stale_engine = None;
        self.switch_path();
    }

    /// Moves all hosts to the new path and resends their in-flight commands there.
    pub(crate) fn switch_path(&mut self) {
        let waiting: Vec<HostId> = self.ops.keys().copied().collect();
        for id in waiting {
            self.submit(id);
        }
    }

    pub(crate) fn client_done(&mut self, from: EngineRef, id: HostId, result: HostResult, data: Option<Vec<u64>>) {
        if id.0 >= ZOMBIE {
            if result.is_ok() {
                self.fail(format!("{from:?} was replaced and acknowledged write {} given to it later", id.0));
            }
            return;
        }
        let now = self.stamp();
        let attempt = id;
        let Some(id) = self.attempts.remove(&attempt) else { return };
        let Some(op) = self.ops.get_mut(&id).filter(|o| o.attempt == Some(attempt)) else { return };
        if result.is_err_and(HostError::is_retryable) {
            op.sent_to = None;
            let client = &mut self.clients[op.client];
            client.stale_engine = client.stale_engine.filter(|e| *e != from);
            self.post(5 * MS, Event::Resubmit { id });
            return;
        }
        let Some(op) = self.ops.remove(&id) else { return };
        self.clients[op.client].inflight -= 1;
        self.command_completed(&op);
        self.trace(|| format!("host {} hears of {}: {result:?} {data:?}", op.client, id.0));
        if let Err(error) = result {
            if self.is_verifying() {
                self.fail(format!("read {} fails after the last fault: {error}", id.0));
            }
            return; // A failed write may or may not take effect. A failed read observed nothing.
        }
        if op.op == Op::Flush {
            self.history.flushed(op.start);
        }
        self.outcome.acked += 1;
        self.reverts.answered = true;
        for (i, block) in (op.lba..op.lba + u64::from(op.blocks)).enumerate() {
            if op.op.changes_blocks() {
                self.history.write_ends(block, op.value, now);
                op.ghosts.iter().for_each(|ghost| self.history.write_abandoned(block, *ghost, now));
            } else if op.op == Op::Read && !self.may_read_stale(from) {
                let Some(value) = data.as_ref().and_then(|d| d.get(i)) else {
                    return self.fail(format!("read {} was answered without data", id.0));
                };
                if let Err(contradiction) = self.history.read(block, *value, op.start, now) {
                    return self.fail(contradiction.to_string());
                }
            }
        }
    }

    /// Sends writes to engines that have been superseded but have not noticed yet.
    pub(crate) fn write_to_old_engines(&mut self) {
        for to in self.old_engines() {
            for _ in 0..2 {
                let id = HostId(ZOMBIE + self.fresh_id());
                let lba = self.rng.range(0, self.sizes.shown());
                let conn = HostConn { client: CLIENTS, number: 0 };
                let body = ToEngine::Host { conn, id, op: Op::Write { fua: false }, lba, blocks: 1, value: id.0 };
                let delay = self.rng.range(0, 40 * MS);
                let at = self.stamp();
                let epoch = self.process_ref(to).map_or(0, |process| process.epoch.0);
                self.history.stray_begins(lba, id.0, at, epoch);
                self.post(delay, Event::Engine { to, body });
            }
        }
    }
}
