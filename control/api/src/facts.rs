//! The facts about a volume that its replicas store, so that no loss or rollback of an API object can undo them
//! (irreversible facts, rule 30; ADR 55).
//!
//! The agent of the engine's node changes the facts with the methods of [`VolumeFacts`], and makes each change durable
//! on the replicas before it acts on it. Controllers read them in `status.facts`, which may be behind.
//!
//! *Invariants.* A sealed volume stays sealed. No host is admitted while a restore is partly applied. A request that
//! a host or another request has followed is never carried out again.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::types::is_default;
use crate::{Volume, VolumeConfig};

/// Maximum length of `pastRequests`.
const PAST_REQUESTS_MAX: usize = 100;
/// The prefix of a forced open in `pastRequests`.
const FORCED_OPEN: &str = "forceOpen/";

/// Facts about a volume that every in-sync replica stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumeFacts {
    /// Epoch of the engine that recorded the facts.
    #[serde(default)]
    pub epoch: u64,

    /// Number of changes within that epoch.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sequence: u64,

    /// Lineage of the engine that recorded the facts.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub lineage: String,

    /// UUID of the head that the facts describe. Empty if the volume was never reverted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub head: String,

    /// Generation of the contents. It increases with every revert, restore and forced open, after which whatever a
    /// host has cached is invalid.
    #[serde(default, skip_serializing_if = "is_default")]
    pub generation: u64,

    /// Whether `spec.fromBackup` may never write to the volume again, because a host was admitted or a restore in place
    /// has begun.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sealed: bool,

    /// Latest epoch in which a host was admitted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub host_epoch: u64,

    /// NQNs of the hosts that are admitted, and may therefore have seen unflushed writes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attached_hosts: Vec<String>,

    /// NQNs of the hosts that were attached when all replicas lost power with unflushed writes. Each is denied until it
    /// has detached.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub denied_hosts: Vec<String>,

    /// Name of the last backup that was restored completely, unless a host or a revert has followed. The volume equals
    /// it unless `partial` is set.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub backup: String,

    /// ID of that backup.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub backup_id: String,

    /// The restore that has begun to write and has not completed. No host is admitted while this is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial: Option<PartialRestore>,

    /// The latest revert or restore in place, unless a host has followed. Repeating it loses nothing.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub request: String,

    /// Up to 100 earlier reverts, restores in place and forced opens, oldest first. They are never carried out again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past_requests: Vec<String>,
}

/// A restore that has begun to write to a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PartialRestore {
    /// The request, as `restore/ID`. Empty for the restore that `spec.fromBackup` requests.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub request: String,

    /// Name of the backup in the store.
    #[serde(default)]
    pub backup: String,

    /// ID of that backup.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub backup_id: String,

    /// Name of the snapshot that holds the volume's last complete contents, if there is one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub snapshot: String,
}

/// Binds a request that overwrites a volume to the point in the volume's history at which it was accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Binding {
    /// The request, as `revert/ID` or `restore/ID`. Empty for the restore that `spec.fromBackup` requests.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub request: String,

    /// Lineage of the membership record when the request was accepted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub lineage: String,

    /// Epoch of the membership record when the request was accepted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub epoch: u64,
}

impl Binding {
    /// The prefix of `request` for a restore in place.
    pub const RESTORE: &str = "restore/";

    /// Binds the revert with this ID to the membership record.
    pub fn revert(id: &str, config: &VolumeConfig) -> Self {
        Self { request: format!("revert/{id}"), lineage: config.lineage.clone(), epoch: config.epoch }
    }

    /// Binds the restore in place with this ID to the membership record.
    pub fn restore(id: &str, config: &VolumeConfig) -> Self {
        Self { request: format!("{}{id}", Self::RESTORE), lineage: config.lineage.clone(), epoch: config.epoch }
    }
}

/// Why the facts forbid an operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The source of a restored or standby volume would overwrite later data.
    #[error("the volume has been in use, so spec.fromBackup may not overwrite it; request a restore in place instead")]
    Sealed,
    /// The request was carried out before.
    #[error("request {0} was handled earlier and is not repeated; submit it with a new id if it is still wanted")]
    Repeated(String),
    /// A host was admitted after the request was accepted.
    #[error("request {0} is void, because a host has used the volume since; submit a new one if it is still wanted")]
    Overtaken(String),
    /// The request was accepted in another lineage, whose epochs prove nothing.
    #[error("request {0} is void, because the volume was recovered since; submit a new one if it is still wanted")]
    OtherLineage(String),
    /// The volume holds a mixture of old and new data.
    #[error("the volume holds a partial restore of backup {0}; complete the restore or cancel it")]
    Partial(String),
}

impl VolumeFacts {
    /// Parses the JSON form. Returns `None` if the text is empty or malformed.
    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// Returns the JSON form.
    pub fn to_json(&self) -> String {
        // Structs of strings and numbers always serialize.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Returns the version, by which the newest of several copies is chosen.
    pub fn version(&self) -> (u64, u64) {
        (self.epoch, self.sequence)
    }

    /// Takes the facts over for an engine that has opened the volume.
    ///
    /// The membership record commits a revert, so a revert shows here as another head. A crash therefore cannot
    /// separate the revert from its facts.
    pub fn opened(&mut self, lineage: &str, epoch: u64, head: &str) {
        lineage.clone_into(&mut self.lineage);
        self.epoch = epoch;
        self.sequence = 0;
        if self.head != head {
            head.clone_into(&mut self.head);
            self.partial = None;
            self.forget_backup();
            self.raise_generation();
        }
    }

    /// Adds the history that `known` has and that a replica missed before it was forced open. What describes the
    /// replica's own data stays as it is.
    pub fn inherit(&mut self, known: &Self) {
        // A partial restore from `spec.fromBackup` must be able to complete, and holds nothing that a host wrote.
        self.sealed |= known.sealed && self.partial.as_ref().is_none_or(|partial| !partial.request.is_empty());
        self.generation = self.generation.max(known.generation);
        if known.version() > self.version() {
            self.attached_hosts.clone_from(&known.attached_hosts);
            self.denied_hosts.clone_from(&known.denied_hosts);
            self.retire_request();
            known.past_requests.iter().chain([&known.request]).for_each(|request| self.remember(request));
        }
    }

    /// Records that the request with this ID has forced the volume open.
    pub fn forced_open(&mut self, id: &str) {
        self.remember(&format!("{FORCED_OPEN}{id}"));
        self.raise_generation();
    }

    /// Checks that the request with this ID has not forced the volume open before.
    ///
    /// # Errors
    /// [`Refusal::Repeated`] if it has.
    pub fn check_forced_open(&self, id: &str) -> Result<(), Refusal> {
        let request = format!("{FORCED_OPEN}{id}");
        if self.past_requests.contains(&request) { Err(Refusal::Repeated(request)) } else { Ok(()) }
    }

    /// Records that the contents were replaced.
    fn raise_generation(&mut self) {
        // A plain counter could repeat a value that only lost replicas have seen.
        self.generation = self.generation.saturating_add(1).max(self.epoch);
    }

    /// Records that hosts are admitted in the current epoch.
    ///
    /// # Errors
    /// [`Refusal::Partial`] while a restore is partly applied.
    pub fn admit_hosts(&mut self) -> Result<(), Refusal> {
        self.check_complete()?;
        self.sealed = true;
        self.host_epoch = self.epoch;
        self.forget_backup();
        self.retire_request();
        Ok(())
    }

    /// Records which of the `allowed` hosts are admitted. The removal of only some hosts changes nothing, so that it
    /// never waits for a replica.
    pub fn attach_hosts(&mut self, allowed: &[String]) {
        let admitted: Vec<String> = allowed.iter().filter(|host| !self.denied_hosts.contains(host)).cloned().collect();
        if allowed.is_empty() || admitted.iter().any(|host| !self.attached_hosts.contains(host)) {
            self.attached_hosts = admitted;
        }
    }

    /// Denies the attached hosts, because all replicas may have lost writes that they have seen (rule 1). If the facts
    /// know of no host, they may have been lost too, and the `allowed` hosts are denied.
    pub fn deny_attached_hosts(&mut self, allowed: &[String]) {
        self.denied_hosts.append(&mut self.attached_hosts);
        if self.host_epoch == 0 {
            self.denied_hosts.extend_from_slice(allowed);
        }
        self.denied_hosts.sort();
        self.denied_hosts.dedup();
    }

    /// Checks that the volume's contents may be served or copied.
    ///
    /// # Errors
    /// [`Refusal::Partial`] while a restore is partly applied.
    pub fn check_complete(&self) -> Result<(), Refusal> {
        self.partial.as_ref().map_or(Ok(()), |partial| Err(Refusal::Partial(partial.backup.clone())))
    }

    /// Checks that a request may overwrite the volume, whose membership record has this lineage.
    ///
    /// # Errors
    /// The reason why the request is void.
    pub fn check(&self, binding: &Binding, lineage: &str) -> Result<(), Refusal> {
        let request = &binding.request;
        if request.is_empty() {
            return if self.sealed { Err(Refusal::Sealed) } else { Ok(()) };
        }
        if *request == self.request || self.partial.as_ref().is_some_and(|partial| partial.request == *request) {
            return Ok(());
        }
        if self.past_requests.contains(request) {
            return Err(Refusal::Repeated(request.clone()));
        }
        if binding.lineage != lineage {
            return Err(Refusal::OtherLineage(request.clone()));
        }
        if binding.epoch < self.host_epoch {
            return Err(Refusal::Overtaken(request.clone()));
        }
        Ok(())
    }

    /// Records that a revert is about to be attempted.
    ///
    /// # Errors
    /// The reason why the request is void.
    pub fn begin_revert(&mut self, binding: &Binding) -> Result<(), Refusal> {
        self.check(binding, &self.lineage)?;
        if self.request != binding.request {
            self.retire_request();
            self.request.clone_from(&binding.request);
        }
        Ok(())
    }

    /// Records that a restore is about to write. The request in `partial` is taken from the binding.
    ///
    /// # Errors
    /// The reason why the request is void.
    pub fn begin_restore(&mut self, binding: &Binding, partial: PartialRestore) -> Result<(), Refusal> {
        self.begin_revert(binding)?;
        self.sealed |= !binding.request.is_empty();
        self.partial = Some(PartialRestore { request: binding.request.clone(), ..partial });
        self.raise_generation();
        Ok(())
    }

    /// Records that the restore is durable.
    pub fn finish_restore(&mut self) {
        if let Some(partial) = self.partial.take() {
            self.backup = partial.backup;
            self.backup_id = partial.backup_id;
        }
    }

    /// Whether neither a host nor a restore has written to the volume.
    pub fn is_unwritten(&self) -> bool {
        !self.sealed && self.partial.is_none() && self.backup.is_empty() && self.head.is_empty()
    }

    /// Whether the volume equals the backup with this name and ID.
    pub fn holds(&self, backup: &str, id: &str) -> bool {
        self.partial.is_none() && !backup.is_empty() && self.backup == backup && self.backup_id == id
    }

    fn forget_backup(&mut self) {
        self.backup.clear();
        self.backup_id.clear();
    }

    fn retire_request(&mut self) {
        let request = std::mem::take(&mut self.request);
        self.remember(&request);
    }

    /// Records that a request must never be carried out again.
    pub fn remember(&mut self, request: &str) {
        if !request.is_empty() && !self.past_requests.iter().any(|past| past == request) {
            self.past_requests.push(request.to_owned());
            self.past_requests.drain(..self.past_requests.len().saturating_sub(PAST_REQUESTS_MAX));
        }
    }
}

impl Volume {
    /// Returns the facts that the replicas have reported, if any.
    pub fn facts(&self) -> Option<&VolumeFacts> {
        self.status.as_ref()?.facts.as_deref()
    }

    /// Returns the facts if they are newer than the last outcome in `status.restore`.
    pub fn facts_after_restore(&self) -> Option<&VolumeFacts> {
        let settled = self.status.as_ref()?.restore.as_ref().map_or(0, |restore| restore.settled_epoch);
        self.facts().filter(|facts| facts.epoch > settled)
    }

    /// Checks a request against the reported facts. The agent repeats the check against the replicas.
    ///
    /// # Errors
    /// The reason why the request is void.
    pub fn check_binding(&self, binding: &Binding) -> Result<(), Refusal> {
        let config = self.status.as_ref().and_then(|status| status.config.as_ref());
        self.facts().zip(config).map_or(Ok(()), |(facts, config)| facts.check(binding, &config.lineage))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(epoch: u64) -> VolumeFacts {
        let mut facts = VolumeFacts::default();
        facts.opened("l", epoch, "");
        facts
    }

    fn accepted(request: &str, epoch: u64) -> Binding {
        Binding { request: request.to_owned(), lineage: "l".to_owned(), epoch }
    }

    fn of_backup(backup: &str) -> PartialRestore {
        PartialRestore { backup: backup.to_owned(), backup_id: "id".to_owned(), ..PartialRestore::default() }
    }

    #[test]
    fn rule_30_the_source_writes_only_until_a_host_or_a_restore_in_place_has_followed() {
        let source = Binding::default();
        let mut restored = open(1);
        assert!(restored.is_unwritten());
        restored.begin_restore(&source, of_backup("b1")).unwrap();
        assert_eq!(restored.admit_hosts(), Err(Refusal::Partial("b1".to_owned())));
        restored.finish_restore();
        assert!(
            restored.holds("b1", "id")
                && !restored.holds("b1", "namesake")
                && !restored.is_unwritten()
                && restored.check(&source, "l").is_ok()
        );

        let mut used = restored.clone();
        used.admit_hosts().unwrap();
        used.opened("recovered", 7, "reverted");
        assert_eq!(used.begin_restore(&source, of_backup("b1")), Err(Refusal::Sealed));
        assert!(!used.holds("b1", "id"));

        restored.begin_restore(&accepted("restore/1", 1), of_backup("b2")).unwrap();
        assert_eq!(restored.check(&source, "l"), Err(Refusal::Sealed));
    }

    #[test]
    fn rule_30_a_request_is_void_after_a_later_host_or_in_another_lineage() {
        let mut facts = open(4);
        facts.admit_hosts().unwrap();
        assert_eq!(facts.check(&accepted("revert/1", 4), "l"), Ok(()));
        assert!(matches!(facts.check(&accepted("revert/1", 3), "l"), Err(Refusal::Overtaken(_))));
        assert!(matches!(facts.check(&accepted("revert/1", 4), "other"), Err(Refusal::OtherLineage(_))));
    }

    #[test]
    fn rule_30_a_request_can_be_repeated_only_until_something_has_followed_it() {
        let mut facts = open(4);
        facts.begin_revert(&accepted("revert/1", 4)).unwrap();
        facts.begin_revert(&accepted("revert/1", 4)).unwrap();
        facts.begin_revert(&accepted("revert/2", 4)).unwrap();
        facts.admit_hosts().unwrap();
        for request in ["revert/1", "revert/2"] {
            // The status was lost, so the request was accepted a second time.
            assert!(matches!(facts.check(&accepted(request, 9), "l"), Err(Refusal::Repeated(_))));
        }
    }

    #[test]
    fn rule_30_the_hosts_of_a_power_loss_stay_denied_through_maintenance_a_revert_and_a_forced_open() {
        let hosts = ["a".to_owned(), "b".to_owned()];
        let mut facts = open(1);
        let mut stale = facts.clone();
        facts.admit_hosts().unwrap();
        facts.attach_hosts(&hosts[..1]);
        facts.opened("l", 2, "");
        // The engine that finds the loss serves another host.
        facts.deny_attached_hosts(&hosts[1..]);
        facts.attach_hosts(&[]);
        facts.opened("l", 3, "reverted");
        stale.inherit(&facts);
        stale.attach_hosts(&hosts);
        assert_eq!(stale.denied_hosts, ["a"]);
        assert_eq!(stale.attached_hosts, ["b"]);
    }

    #[test]
    fn a_partial_restore_can_be_completed_or_reverted_in_any_lineage() {
        let binding = accepted("restore/1", 2);
        let mut facts = open(3);
        facts.begin_restore(&binding, of_backup("b1")).unwrap();
        let generation = facts.generation;
        facts.opened("recovered", 5, "");
        assert!(facts.generation == generation && facts.check_complete().is_err());
        facts.begin_revert(&binding).unwrap();
        facts.opened("recovered", 6, "head");
        assert!(facts.generation > generation && facts.admit_hosts().is_ok());
    }

    #[test]
    fn a_replica_that_is_forced_open_inherits_the_history_that_it_missed() {
        let mut stale = open(1);
        let mut latest = open(5);
        latest.begin_restore(&accepted("restore/1", 4), of_backup("b1")).unwrap();
        stale.inherit(&latest);
        assert!(stale.sealed && stale.partial.is_none() && stale.generation == latest.generation);
        assert_eq!(stale.past_requests, ["restore/1"]);
        assert_eq!(VolumeFacts::parse(&stale.to_json()), Some(stale));
    }
}
