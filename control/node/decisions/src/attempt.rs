//! Prepares one attempt to open a volume, from the owner's knowledge of earlier engines and attempts.
//!
//! *Invariants.*
//! - The opener does not wait for the read lease (rule 16) of a *dead* engine, so the owner declares an engine dead
//!   only if it can verify this on its own node. The engine that last served on this node is dead if it has ended, or
//!   if this attempt removes it first. If that engine is dead, so are the engines of any failed attempts that this
//!   agent has made since, unless another engine has opened the volume in between.
//! - If an attempt raises the epoch but fails before a mirror exists, it reports that epoch as unused. The next attempt
//!   then knows that nothing was written in that epoch, and still trusts the write-intent bitmap of the last engine
//!   that served. This report is cleared as soon as a mirror may be created.

use std::collections::BTreeSet;

use mirror_core::{
    Config, ConfigError, EngineIncarnation, OpenAction, OpenWaits, Opener, OpenerParams, Options, UnservedEpoch,
    UpdateLog, VolumeId,
};

use crate::stores;

/// Timeout of a reopen from the log. The next attempt uses the API server if it has returned, and needs fewer replicas.
const REOPEN_GIVE_UP_NS: u64 = 10_000_000_000;

/// The owner's decisions for one attempt. `P` identifies a data-plane process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan<P> {
    /// Incarnation ID of the engine.
    pub instance: String,
    /// The process that will run the mirror, if the agent can tell when it exits.
    pub process: Option<P>,
    /// The engine that last served the volume on this node, if it has ended or will be removed first.
    pub ended: Option<String>,
    /// A record whose checkpoints the membership store may lack.
    pub previous: Option<Config>,
    /// The updates from which the volume is reopened, or `None` if the attempt takes a new epoch.
    pub reopen: Option<UpdateLog>,
}

impl<P> Plan<P> {
    /// Returns the opener's parameters. The driver adds those that come from the desired state. `evidence` is the
    /// volume's row of the `rollbacks` table.
    ///
    /// # Errors
    /// Fails if the volume's name or an incarnation ID is invalid.
    pub fn opener_params(
        &self,
        volume: &str,
        block_size: u32,
        failed: &FailedAttempts,
        evidence: Option<Config>,
    ) -> Result<OpenerParams, ConfigError> {
        let mut dead_engines = BTreeSet::new();
        if let Some(ended) = &self.ended {
            dead_engines.insert(EngineIncarnation::new(ended)?);
            dead_engines.extend(failed.dead.iter().cloned());
        }
        let mut waits = OpenWaits::default();
        if self.reopen.is_some() {
            waits.give_up_ns = REOPEN_GIVE_UP_NS;
        }
        Ok(OpenerParams {
            volume: VolumeId::new(volume)?,
            block_size,
            engine_incarnation: EngineIncarnation::new(&self.instance)?,
            min_in_sync: 0,
            lineage: None,
            local: BTreeSet::new(),
            unreachable: BTreeSet::new(),
            log: self.reopen.clone(),
            dead_engines,
            unserved: failed.raised,
            previous: stores::checkpoints_for_open(self.previous.clone(), evidence, self.reopen.is_some()),
            options: Options::default(),
            waits,
        })
    }
}

/// State that failed attempts leave for later ones.
#[derive(Clone, Debug, Default)]
pub struct FailedAttempts {
    raised: Option<UnservedEpoch>,
    /// Incarnation IDs of engines that never served the volume and whose predecessors have all ended.
    dead: BTreeSet<EngineIncarnation>,
}

impl FailedAttempts {
    /// Records the opener's state after the step that produced `actions`, before the driver performs them.
    pub fn note(&mut self, instance: &EngineIncarnation, opener: &Opener, actions: &[OpenAction]) {
        // Once the opener is ready, a mirror may write, so this epoch no longer counts as unused.
        if actions.iter().any(|action| matches!(action, OpenAction::Ready(_))) {
            *self = Self::default();
        } else if let Some(raised) = opener.unserved_epoch() {
            self.raised = Some(raised);
            if opener.follows_dead() {
                self.dead.insert(instance.clone());
            } else {
                self.dead.remove(instance);
            }
        }
    }
}
