//! The faults and scenarios that exercise the engine owner: agent crashes, and lost or failing state files.
//!
//! Random faults rarely combine into a reopen from the engine log or the loss of all caches, so scenarios cause those.

use std::rc::Rc;

use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use futures::future::join_all;
use mirror_sim::Rng;

use super::{Fault, PAUSE_NS, REPLICAS, Run};
use crate::membership_store::MEMBERSHIP_STORE;
use crate::node::FileFault;
use crate::volume::Serving;

/// Maximum time that one step of a scenario may take.
const STEP_NS: Nanos = 8 * NANOS_PER_S;

#[derive(Debug, Clone, Copy)]
enum AgentFault {
    /// The agent is down for a while.
    Crash,
    /// The agent crashes after this many steps of its writes.
    CrashAfter(u64),
    /// The agent restarts without its engine log.
    LoseLog,
    /// The agent restarts without its `engines` table.
    LoseTable,
    /// The machine reboots with a table that lacks this many writes.
    RollBackTable(usize),
    /// The state files cannot be written for a while.
    Files(FileFault),
    /// The agent cannot reach the membership store for a while.
    LoseStore,
}

impl Run {
    /// Injects random faults into the agents, mostly on the engine's machine. All of them end by `until`.
    pub(super) async fn inject_agent_faults(self: Rc<Self>, mut rng: Rng, until: Nanos) {
        loop {
            self.core.sleep(rng.range(50 * NANOS_PER_MS, 2 * NANOS_PER_S)).await;
            let Some(left) = until.checked_sub(self.core.now()) else { return };
            let machine = if rng.percent(70) { self.wanted.get() } else { 1 + rng.index(3) };
            let fault = match rng.below(12) {
                0..2 => AgentFault::Crash,
                2..4 => AgentFault::CrashAfter(rng.below(16)),
                4 => AgentFault::LoseLog,
                5 => AgentFault::LoseTable,
                6 => AgentFault::RollBackTable(1 + rng.index(6)),
                7..10 => AgentFault::Files([FileFault::Full, FileFault::ReadOnly, FileFault::Hung][rng.index(3)]),
                _ => AgentFault::LoseStore,
            };
            let lasts = rng.range(10 * NANOS_PER_MS, 3 * NANOS_PER_S).min(left);
            self.core.spawn(Rc::clone(&self).inject_into_agent(machine, fault, lasts));
            // An agent in steady state neither writes its files nor reads the record.
            if rng.percent(40) {
                self.core.spawn(Rc::clone(&self).inject(Fault::Kill(machine), NANOS_PER_MS));
            }
        }
    }

    async fn inject_into_agent(self: Rc<Self>, machine: usize, fault: AgentFault, lasts: Nanos) {
        self.count(|outcome| outcome.faults += 1);
        self.site.log_event(|| format!("fault {fault:?} of agent {machine} for {} ms", lasts / NANOS_PER_MS));
        let node = &self.volume.nodes[&machine];
        match fault {
            AgentFault::Crash => node.crash(self.core.now() + lasts),
            AgentFault::CrashAfter(steps) => {
                node.crash_after.set(Some(steps));
                self.core.sleep(lasts).await;
                node.crash_after.set(None);
            }
            AgentFault::LoseLog => {
                node.crash(0);
                node.log.take();
            }
            AgentFault::LoseTable => {
                node.crash(0);
                node.rows.take();
            }
            AgentFault::RollBackTable(writes) => {
                let kept = node.rows.borrow().len().saturating_sub(writes);
                node.rows.borrow_mut().truncate(kept);
                Rc::clone(&self).inject(Fault::PowerOff(machine), NANOS_PER_MS).await;
            }
            AgentFault::Files(fault) => {
                node.file_fault.set(Some(fault));
                self.core.sleep(lasts).await;
                node.file_fault.set(None);
            }
            AgentFault::LoseStore => Rc::clone(&self).inject(Fault::Cut(machine, MEMBERSHIP_STORE), lasts).await,
        }
    }

    /// Runs the scenario with this number on a healthy volume.
    pub(super) async fn run_owner_scenario(self: &Rc<Self>, number: u64) -> Result<(), String> {
        self.core.sleep(NANOS_PER_S / 2).await;
        let fails_over = self.fails_over.replace(false);
        match number % 3 {
            0 => self.lose_all_caches().await?,
            1 => self.admit_host_without_an_agent().await?,
            _ => self.reopen_from_log().await?,
        }
        self.fails_over.set(fails_over);
        Ok(())
    }

    /// Waits until the hosts use an export that `is_expected` accepts.
    async fn expect_export(&self, step: &str, is_expected: impl Fn(&Serving) -> bool) -> Result<(), String> {
        let limit = self.core.now() + STEP_NS;
        while !self.serving.borrow().as_ref().is_some_and(&is_expected) {
            if self.core.now() > limit {
                return Err(format!("{step} took more than {} s", STEP_NS / NANOS_PER_S));
            }
            self.volume.tick(20 * NANOS_PER_MS).await;
        }
        Ok(())
    }

    /// Cuts the power of all replicas (rule 1), and then moves the volume away from a healthy engine.
    async fn lose_all_caches(self: &Rc<Self>) -> Result<(), String> {
        let old = self.serving_engine()?;
        join_all(REPLICAS.map(|machine| Rc::clone(self).inject(Fault::PowerOff(machine), NANOS_PER_MS))).await;
        self.expect_export("the open after a power loss", |serving| serving.engine.run != old.run).await?;
        self.wanted.set(old.machine % 3 + 1);
        self.expect_export("the move", |serving| serving.engine.machine != old.machine).await
    }

    /// Admits another host while the agent of a connected replica is down, so that the replica must leave (rule 30).
    async fn admit_host_without_an_agent(&self) -> Result<(), String> {
        let node = &self.volume.nodes[&(self.wanted.get() % 3 + 1)];
        node.crash(Nanos::MAX);
        let host = self.volume.host.get() + 1;
        self.volume.host.set(host);
        self.expect_export("the admission of a host", |serving| serving.host == host).await?;
        node.restart_at.set(0);
        Ok(())
    }

    /// Restarts the agent and its data plane twice without the membership store (rule 33). In between, the log is lost,
    /// and a replica is ejected.
    async fn reopen_from_log(self: &Rc<Self>) -> Result<(), String> {
        let machine = self.wanted.get();
        let cut = |other: usize, apart: bool| self.site.network.cut(machine, other, apart);
        cut(MEMBERSHIP_STORE, true);
        self.restart_engine().await?;
        Rc::clone(self).inject_into_agent(machine, AgentFault::LoseLog, 0).await;
        self.core.sleep(NANOS_PER_S / 2).await;
        cut(machine % 3 + 1, true);
        self.core.sleep(PAUSE_NS).await;
        self.restart_engine().await?;
        let successes = || self.hosts.commands.get() - self.hosts.errors.get();
        let before = successes();
        self.expect_export("the I/O after a reopen", |_| successes() > before + 100).await?;
        cut(MEMBERSHIP_STORE, false);
        cut(machine % 3 + 1, false);
        Ok(())
    }

    async fn restart_engine(self: &Rc<Self>) -> Result<(), String> {
        let old = self.serving_engine()?;
        self.volume.nodes[&old.machine].crash(0);
        Rc::clone(self).inject(Fault::Kill(old.machine), NANOS_PER_MS).await;
        self.expect_export("the reopen from the log", |serving| serving.engine.run != old.run).await
    }
}
