//! The durable stores on which an open depends, and the precedence among them.
//!
//! Every store survives a crash of the agent or the data plane. The table lists the further failures that it survives.
//!
//! | Store | Contents | Writer | Survives | Precedence |
//! |---|---|---|---|---|
//! | Volume status | Membership record; a copy of the facts | The engine's agent, by compare-and-swap ([`decide_update`]); managers | The loss of any storage node | Decides the epoch ([`record_admits`]). Its facts count only for a new lineage or an unwritten volume ([`ReportedFacts`]). |
//! | Superblock | Last known membership, checkpoints, boot ID | The mirror | A reboot; the loss of the API objects or the state directory | Its ejections amend the record (a majority keeps serving, rule 33). It loses to a higher checkpoint from any store (rollback detection, rule 24). [`mirror_core::Opener`] decides both. |
//! | Replica label | Admitted engine, facts, description | The replica's agent | The same as the superblock | The newest facts among the in-sync replicas win ([`ReportedFacts`], [`replaces_facts`]). |
//! | Label cache | A copy of the label | The replica's agent | A reboot; a missing data disk | Wins only if it is newer and was never written as the label ([`cache_precedes_label`]). The higher admitted epoch of the two is kept. |
//! | `engines` table | Desired state, the agent's engines, facts | The engine's agent | A reboot, but possibly as an older version | Its facts win within their own epoch, and count in no other ([`kept_facts`]). |
//! | `rollbacks` table | Checkpoints that revealed a rollback | The engine's agent | A reboot; the removal of the engine | Adds to the checkpoints of its own lineage ([`checkpoints_for_open`], [`record_with`]). |
//! | Engine log | Sent updates, checkpoints | The engine's agent | A failed system disk, but no reboot | Replaces an unavailable record, only for the last engine that served ([`log_for_reopen`]). |
//! | Admission file | The engine that a replica admitted last | The replica's agent | The same as the engine log | Replaces an unavailable record, only if the label names the same engine. |
//! | Clean-stop marker | The boot ID before a clean stop | The node's agent | One reboot; it is deleted at the next start | Replaces the machine's boot ID. Without it, a reboot counts as a power loss (acknowledgement, rule 1). |
//!
//! *Invariants.* The first three stores suffice to open a volume (self-describing disks, rule 25). The last three are
//! current or absent: a restored copy of one is invalid. New state belongs in one of these nine stores.

use addax_facts::{ExpectedLoad, Refusal, VolumeFacts};
use mirror_core::rollback::merge_evidence;
use mirror_core::{Config, ConfigVersion, UpdateLog};

/// Result of comparing the current record with a proposed update.
#[derive(Debug, PartialEq, Eq)]
pub enum UpdateDecision {
    /// The record has the expected version. Write this value.
    Write(Box<Config>),
    /// The record already equals `next`, because an earlier attempt was committed.
    Done,
    /// The record has changed in another way.
    Refuse,
}

/// Compares the record with the version that an update expects. Only one engine instance writes within an epoch, and
/// its agent sends one proposal at a time, so a record equal to `next` was written by an earlier attempt of the same
/// proposal.
pub fn decide_update(current: &Config, expect: &ConfigVersion, next: &Config) -> UpdateDecision {
    let mut next = next.clone();
    next.keep_checkpoints(current);
    if *current == next {
        UpdateDecision::Done
    } else if current.version() == *expect {
        UpdateDecision::Write(Box::new(next))
    } else {
        UpdateDecision::Refuse
    }
}

/// Decides whether to merge the checkpoints of an engine's record, `of`, into the stored record, `current`.
pub fn decide_checkpoints(current: &Config, of: &Config) -> UpdateDecision {
    if current.engine_incarnation != of.engine_incarnation {
        return UpdateDecision::Refuse;
    }
    let mut next = current.clone();
    next.keep_checkpoints(of);
    decide_update(current, &current.version(), &next)
}

/// Whether a replica whose label may be stale admits this engine, given a freshly read membership record
/// (self-describing disks, rule 25).
pub fn record_admits(record: &Config, epoch: u64, instance: &str) -> bool {
    epoch > record.epoch.0 || (epoch == record.epoch.0 && instance == record.engine_incarnation.as_str())
}

/// Whether a cached record takes precedence over the label. Each version is an admitted epoch and a sequence number.
///
/// A cached record that was written as the label loses even to an older label, because the disk has then been restored
/// from an older image.
pub fn cache_precedes_label(cached: (u64, u64), was_labeled: bool, label: Option<(u64, u64)>) -> bool {
    !was_labeled && label.is_none_or(|label| cached > label)
}

/// Whether the admitted engine's facts replace those with the version `stored` in a label. A call that timed out may
/// arrive after a later one.
pub fn replaces_facts(stored: Option<(u64, u64, u64)>, facts: &VolumeFacts) -> bool {
    stored.is_none_or(|old| old.0 != facts.epoch || old <= facts.version())
}

/// Returns the updates from which the engine `ended` may be reopened, with that reopen counted.
pub fn log_for_reopen(updates: Option<UpdateLog>, ended: Option<&str>) -> Option<UpdateLog> {
    let mut updates = updates.filter(|updates| Some(updates.recorded.engine_incarnation.as_str()) == ended)?;
    updates.reopens = updates.reopens.checked_add(1)?;
    updates.may_reopen().then_some(updates)
}

/// Merges the checkpoints of the previous mirror or the log with the `evidence` in the `rollbacks` table.
pub fn checkpoints_for_open(previous: Option<Config>, evidence: Option<Config>, is_reopen: bool) -> Option<Config> {
    // The first argument wins if the lineages differ. A log has the lineage that is reopened. Otherwise, the last mirror
    // may predate a forced open, whereas outdated evidence is deleted as soon as the record can be read.
    if is_reopen { merge_evidence(previous, evidence) } else { merge_evidence(evidence, previous) }
}

/// Returns `record` with the checkpoints of `evidence`, or `None` if they add nothing to it.
pub fn record_with(record: &Config, evidence: &Config) -> Option<Config> {
    let mut evidence = evidence.clone();
    // A record with an earlier epoch was restored from a backup. If the disks were restored with it, their checkpoints
    // continue below these. Otherwise the record needs a recovery (missing record, rule 21).
    evidence.checkpoints.retain(|_, confirmed| confirmed.epoch <= record.epoch);
    let mut next = record.clone();
    next.keep_checkpoints(&evidence);
    (next != *record).then_some(next)
}

/// Returns the facts in the `engines` table if they are those of the engine in `config`.
///
/// # Errors
/// [`Refusal::UnknownFeature`] if a later release has kept them, before the agent was downgraded.
pub fn kept_facts(kept: &VolumeFacts, config: &Config) -> Result<Option<VolumeFacts>, Refusal> {
    let is_same = kept.epoch == config.epoch.0 && kept.lineage == config.lineage.as_str();
    is_same.then(|| kept.check_features().map(|()| kept.clone())).transpose()
}

/// The parts of a Volume that can add to the facts on its replicas.
#[derive(Clone, Debug, Default)]
pub struct StatusFacts {
    /// The facts in `status.facts`.
    pub facts: Option<Box<VolumeFacts>>,
    /// The load that the Volume requests or shows, unless it has ended.
    pub load: Option<ExpectedLoad>,
    /// The ID and the resulting epoch of each completed forced open, oldest first.
    pub forced_opens: Vec<(String, u64)>,
}

/// The facts in the labels of the in-sync replicas (irreversible facts, rule 30).
///
/// Every in-sync replica has all facts on which an engine has acted, so the newest version is current, even if
/// some replicas were rolled back. Only a forced open makes a replica in sync that has missed facts. The first engine of
/// a new lineage therefore adds the facts in the Volume's status. Facts that show an unwritten volume are compared with
/// the Volume too, which may know of a load that they lack (ADR 73).
#[derive(Clone, Debug)]
pub struct ReportedFacts {
    newest: VolumeFacts,
    are_any_lost: bool,
}

impl ReportedFacts {
    /// Parses the JSON that each replica reports.
    ///
    /// # Errors
    /// Fails if the facts of any replica cannot be read, because they may be the newest.
    pub fn read(reported: &[String]) -> Result<Self, Refusal> {
        let parsed = reported.iter().filter_map(|text| VolumeFacts::read(text).transpose());
        let parsed = parsed.collect::<Result<Vec<_>, _>>()?;
        let mut newest = parsed.iter().max_by_key(|facts| facts.version()).cloned().unwrap_or_default();
        // Facts with the same version differ if a failed request has reached only some of the descriptions.
        let version = newest.version();
        let current = parsed.iter().filter(|facts| facts.version() == version);
        current.flat_map(|facts| &facts.past_requests).for_each(|request| newest.remember(request));
        Ok(Self { newest, are_any_lost: parsed.iter().any(VolumeFacts::are_lost) })
    }

    /// Whether the engine in `config` directly succeeds the one with this `lineage` and `epoch`. An engine records its
    /// facts before it admits a host or a restore, so no other engine has then changed the data.
    pub fn continues(&self, config: &Config, lineage: &str, epoch: u64) -> bool {
        lineage == config.lineage.as_str() && self.newest.epoch <= epoch && !self.newest.are_lost()
    }

    /// Whether [`Self::resolve`] needs the Volume's status.
    pub fn needs_status(&self, config: &Config) -> bool {
        (self.newest.lineage != config.lineage.as_str() || self.newest.is_unwritten()) && config.epoch.0 > 1
    }

    /// Returns the facts of the engine in `config`.
    ///
    /// # Errors
    /// Fails if the progress of a load is lost, or if the facts are from a later release.
    pub fn resolve(
        self,
        config: &Config,
        block_size: u32,
        status: Option<StatusFacts>,
    ) -> Result<VolumeFacts, Refusal> {
        let mut facts = self.newest;
        let lineage = config.lineage.as_str();
        let mut forced_by = None;
        if let Some(status) = status {
            if let Some(known) = status.facts.as_ref().filter(|_| facts.are_lost()) {
                known.check_features()?;
            }
            facts.awaits_load = false;
            if let Some(mut expected) = status.load {
                // The status may not show the loss yet.
                expected.may_have_begun |= self.are_any_lost;
                facts.expect_load(&expected, lineage, config.size_blocks * u64::from(block_size))?;
            }
            if facts.lineage != lineage {
                forced_by = status.forced_opens.into_iter().rfind(|(_, epoch)| *epoch > facts.epoch);
                if let Some(known) = &status.facts {
                    facts.inherit(known);
                }
            }
        }
        let head = config.tree.head.as_ref().map(|head| head.id.to_string()).unwrap_or_default();
        facts.opened(lineage, config.epoch.0, &head);
        if let Some((id, _)) = forced_by {
            facts.forced_open(&id);
        }
        Ok(facts)
    }
}
