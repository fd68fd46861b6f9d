//! The facts about a volume that its replicas store, so that no loss or rollback of an API object can undo them
//! (irreversible facts, rule 30; ADR 55).
//!
//! The agent of the engine's node changes the facts with the methods of [`VolumeFacts`], and makes each change durable
//! on the replicas before it acts on it. Controllers read them in `status.facts`, which may be behind.
//!
//! *Invariants.* A sealed volume stays sealed. No host is admitted while a restore is partly applied. A request that
//! a host or another request has followed is never carried out again. A load begins only on an unwritten volume, and
//! a unit that is loaded stays loaded (ADR 73). Facts that this release cannot fully obey are refused, and never count
//! as absent.
//!
//! The JSON form is an on-disk format, so this crate does not depend on the API.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod caches;
pub mod frontend;
pub mod undeclared;

use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::caches::HostCaches;
use crate::undeclared::UndeclaredDevices;

/// Maximum length of `pastRequests`.
const PAST_REQUESTS_MAX: usize = 100;
/// The prefix of a forced open in `pastRequests`.
const FORCED_OPEN: &str = "forceOpen/";
/// The smallest unit of a load, in bytes.
pub const UNIT_BYTES_MIN: u64 = 2 << 20;
/// Maximum number of units of a load. Their bitmap takes 22 KB of the replica label.
const UNITS_MAX: u64 = 1 << 17;
/// The entries of `requiredFeatures` that this release implements. The facts of release 0.1.0 need no entry.
const KNOWN_FEATURES: [&str; 0] = [];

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

    /// Whether `spec.fromBackup` may never write to the volume again, because a host was admitted, or a load or a
    /// restore in place has begun. A load that has begun continues while `loading` is set.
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

    /// The hosts that may have cached the volume's data, and whether those caches are outdated.
    #[serde(default, skip_serializing_if = "is_default")]
    pub caches: HostCaches,

    /// The hosts without Addax software that may have a device, and whether its cache is outdated.
    #[serde(default, skip_serializing_if = "is_default")]
    pub undeclared_devices: Box<UndeclaredDevices>,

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

    /// Whether the Volume requests an instant restore or live import that has not begun. No host is admitted while this
    /// is set. Only an engine that reopens an unwritten volume sets it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub awaits_load: bool,

    /// The instant restore or live import that has begun and has not completed. Hosts are admitted, but snapshots,
    /// reverts and restores in place are refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loading: Option<Loading>,

    /// The instant restore or live import that has completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loaded: Option<Loaded>,

    /// The latest revert or restore in place, unless a host has followed. Repeating it loses nothing.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub request: String,

    /// Up to 100 earlier reverts, restores in place and forced opens, oldest first. They are never carried out again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past_requests: Vec<String>,

    /// Features that an agent must implement to serve the volume correctly. An agent that does not know one of them
    /// refuses to open the volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub required_features: Vec<String>,

    /// The optional facts of later releases, which are written back unchanged. They are absent from every status.
    #[serde(flatten)]
    #[schemars(skip)]
    pub unknown: Map<String, Value>,
}

/// The stage of a volume's data in its lifecycle, as [`VolumeFacts::data_state`] parses it from the stored fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataState<'a> {
    /// The volume has the data with which it was created.
    Unwritten,
    /// A restore has begun to write, so the volume holds a mixture of old and new data.
    Restoring(&'a PartialRestore),
    /// The volume equals a backup.
    Restored {
        /// Name of the backup in the store.
        backup: &'a str,
        /// ID of the backup.
        id: &'a str,
    },
    /// A host, a load or a revert may have changed the data.
    Modified,
}

/// The stage of an instant restore or live import. It is separate from [`DataState`], because a load remains complete
/// through later restores and reverts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadState<'a> {
    /// No load has begun.
    NotStarted,
    /// The volume still depends on its source.
    Loading(&'a Loading),
    /// The load has completed.
    Loaded(&'a Loaded),
}

/// What the API objects say about a load that has not completed. They may be older or newer than the facts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpectedLoad {
    /// The load that `status.facts` shows.
    pub loading: Option<Loading>,
    /// Whether the status shows that the load has begun, or that the replicas have lost their facts.
    pub may_have_begun: bool,
    /// Whether `status.facts` shows that a host was admitted.
    pub had_host: bool,
    /// Whether an operator has given up the source.
    pub is_abandoned: bool,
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

/// A source that is being copied into a volume that serves hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Loading {
    /// Name of the backup in the store. Empty for an import.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub backup: String,

    /// ID of the backup, or fingerprint of the imported data. The load never continues from another source.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub source_id: String,

    /// Number of bytes at the start of the volume that the source defines.
    #[serde(default)]
    pub size_bytes: u64,

    /// Whether the source was given up. The rest of the volume is then filled with zeroes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub abandoned: bool,

    /// The progress. Only the replicas store it, so it is absent from every status.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(skip)]
    pub progress: LoadProgress,
}

/// The units of a load that are durable on the replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoadProgress {
    /// Number of loaded units, which orders copies of the facts that differ only in their progress.
    pub count: u64,

    /// One bit for each unit, starting with the least significant bit of the first byte.
    #[serde(with = "as_base64")]
    pub bitmap: Vec<u8>,

    /// Number of bytes that were filled with zeroes because the source was given up.
    #[serde(default, skip_serializing_if = "is_default")]
    pub missing_bytes: u64,

    /// The evidence of an import. Release 0.1 drops it, and `sourceId` alone then identifies the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evidence: Option<Box<SourceEvidence>>,
}

/// Digests by which an import recognizes its source when it reconnects (ADR 94).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SourceEvidence {
    /// Offsets of the samples that were chosen from the allocated ranges, in bytes.
    pub offsets: Vec<u64>,

    /// Digest of those samples, and of the samples at fixed positions.
    pub digest: String,

    /// Start, end and digest of some of the blocks that were copied.
    pub blocks: Vec<(u64, u64, String)>,

    /// Start and end of all ranges that were copied or skipped as holes. Absent once they are too large to compare.
    pub copied: Option<Vec<(u64, u64)>>,

    /// Combined digest of the blocks in `copied` that differ from zeroes.
    pub copied_digest: [u32; 4],

    /// Number of copied blocks that differ from zeroes.
    pub copied_blocks: u64,

    /// Digest of the URL of the source.
    pub location: String,

    /// Digest of the identity of a file or a device. Empty for an NBD export, which has none.
    pub object: String,

    /// Whether the source has failed since it was last recognized.
    pub interrupted: bool,
}

/// A source that was copied into a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Loaded {
    /// Name of the backup in the store. Empty for an import.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub backup: String,

    /// ID of the backup, or fingerprint of the imported data.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub source_id: String,

    /// Number of bytes that were filled with zeroes because the source was given up.
    #[serde(default, skip_serializing_if = "is_default")]
    pub missing_bytes: u64,
}

mod as_base64 {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::{BASE64, Engine};

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        BASE64.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

impl Loading {
    /// Returns the size of a unit in bytes, which is a power of two. Stored bitmaps depend on this formula.
    pub fn unit_bytes(&self) -> u64 {
        self.size_bytes.div_ceil(UNITS_MAX).next_power_of_two().max(UNIT_BYTES_MIN)
    }

    /// Returns the number of units. The last one may be shorter than the others.
    pub fn units(&self) -> u64 {
        self.size_bytes.div_ceil(self.unit_bytes())
    }

    /// Returns the ascending byte ranges of the loaded units, with adjacent units merged.
    pub fn loaded_ranges(&self) -> Vec<Range<u64>> {
        let unit_bytes = self.unit_bytes();
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for (index, byte) in (0u64..).zip(&self.progress.bitmap).filter(|(_, byte)| **byte != 0) {
            for start in (0..8).filter(|bit| byte >> bit & 1 == 1).map(|bit| (index * 8 + bit) * unit_bytes) {
                let end = self.size_bytes.min(start + unit_bytes);
                match ranges.last_mut() {
                    Some(last) if last.end == start => last.end = end,
                    _ => ranges.push(start..end),
                }
            }
        }
        ranges
    }

    /// Marks the units that lie entirely within a byte range as loaded.
    fn mark(&mut self, range: &Range<u64>) {
        let unit_bytes = self.unit_bytes();
        let end = if range.end >= self.size_bytes { self.units() } else { range.end / unit_bytes };
        let LoadProgress { count, bitmap, .. } = &mut self.progress;
        bitmap.resize(bitmap.len().max(end.div_ceil(8) as usize), 0);
        for unit in range.start.div_ceil(unit_bytes)..end {
            let byte = &mut bitmap[(unit / 8) as usize];
            *count += u64::from(*byte >> (unit % 8) & 1 == 0);
            *byte |= 1 << (unit % 8);
        }
    }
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
    /// The volume still depends on its source.
    #[error("the volume is still loading its data from its source; try again when the load is complete")]
    Loading,
    /// The source differs from the one with which the load began.
    #[error("the source is not the one that the volume began to load; provide the original or set spec.abandonSource")]
    OtherSource,
    /// A host would read an empty volume in place of the source.
    #[error("the volume has not begun to load its source; detach it, so that the load can begin")]
    AwaitsLoad,
    /// Neither the loaded data nor the writes of hosts can be told from missing data.
    #[error(
        "the replicas have lost the record of which data was loaded from the source, so the volume is not served; load \
         the source into a new volume, or run `addax volume abandon-source` to keep the writes of hosts and accept zeroes \
         for the data that was not loaded"
    )]
    LostLoad,
    /// The facts were written by a later release, and must not be ignored.
    #[error("the volume requires the feature {0:?}, which this release does not have; upgrade Addax on this node")]
    UnknownFeature(String),
    /// The facts are present, but cannot be parsed.
    #[error(
        "the facts on a replica cannot be read ({0}); if a later release has served the volume, upgrade Addax on this \
         node, and otherwise remove that replica"
    )]
    Unreadable(String),
}

/// Checks that this release implements all of the features.
fn check_features<'a>(mut features: impl Iterator<Item = &'a str>) -> Result<(), Refusal> {
    let unknown = features.find(|feature| !KNOWN_FEATURES.contains(feature));
    unknown.map_or(Ok(()), |feature| Err(Refusal::UnknownFeature(feature.to_owned())))
}

impl VolumeFacts {
    /// Parses the JSON form for a report. Returns `None` if the text is empty or malformed. Whatever serves a volume must
    /// use [`Self::read`].
    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// Parses facts that will be acted on. Returns `None` only if the text is empty.
    ///
    /// # Errors
    /// [`Refusal::UnknownFeature`] or [`Refusal::Unreadable`].
    pub fn read(text: &str) -> Result<Option<Self>, Refusal> {
        if text.is_empty() {
            return Ok(None);
        }
        let unreadable = |error: serde_json::Error| Refusal::Unreadable(error.to_string());
        let value: Value = serde_json::from_str(text).map_err(unreadable)?;
        // The features come first, because they may have changed the type of any other field.
        check_features(value["requiredFeatures"].as_array().into_iter().flatten().filter_map(Value::as_str))?;
        serde_json::from_value(value).map(Some).map_err(unreadable)
    }

    /// Checks that this release implements the features that the facts require.
    ///
    /// # Errors
    /// [`Refusal::UnknownFeature`] with the first one that it lacks.
    pub fn check_features(&self) -> Result<(), Refusal> {
        check_features(self.required_features.iter().map(String::as_str))
    }

    /// Whether these are the empty facts that a used replica reports after it has lost its own. No engine records them,
    /// because epochs start at 1.
    pub fn are_lost(&self) -> bool {
        self.epoch == 0
    }

    /// Returns the state of the volume's data.
    pub fn data_state(&self) -> DataState<'_> {
        match &self.partial {
            Some(partial) => DataState::Restoring(partial),
            None if !self.backup.is_empty() => DataState::Restored { backup: &self.backup, id: &self.backup_id },
            None if self.sealed || !self.head.is_empty() => DataState::Modified,
            None => DataState::Unwritten,
        }
    }

    /// Returns the state of the volume's load.
    pub fn load_state(&self) -> LoadState<'_> {
        match (&self.loading, &self.loaded) {
            (Some(loading), _) => LoadState::Loading(loading),
            (None, Some(loaded)) => LoadState::Loaded(loaded),
            (None, None) => LoadState::NotStarted,
        }
    }

    /// Returns the JSON form.
    pub fn to_json(&self) -> String {
        // Structs of strings and numbers always serialize.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Returns the version, by which the newest of several copies is chosen.
    ///
    /// The progress of a load is counted separately from `sequence`, so that it causes no writes to the API server.
    pub fn version(&self) -> (u64, u64, u64) {
        (self.epoch, self.sequence, self.loading.as_ref().map_or(0, |loading| loading.progress.count))
    }

    /// Returns the facts without the progress of a load and without unknown facts, as a status shows them.
    #[must_use]
    pub fn summary(mut self) -> Self {
        self.unknown.clear();
        if let Some(loading) = &mut self.loading {
            loading.progress = LoadProgress::default();
        }
        self
    }

    /// Takes the facts over for an engine that has opened the volume.
    ///
    /// The membership record commits a revert, so a revert shows here as another head. A crash therefore cannot
    /// separate the revert from its facts.
    pub fn opened(&mut self, lineage: &str, epoch: u64, head: &str) {
        // An agent that adopts a running mirror continues its epoch, and replicas ignore an older version of that epoch.
        if self.epoch != epoch {
            self.sequence = 0;
        }
        lineage.clone_into(&mut self.lineage);
        self.epoch = epoch;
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
        // A replica that missed the start of a load begins it again. One without facts may hold a host's data.
        if self.epoch > 0 && self.is_unwritten() {
            self.loading = known.clone().summary().loading;
        }
        // A partial restore from `spec.fromBackup` must be able to complete, and holds nothing that a host wrote.
        self.sealed |= known.sealed && self.partial.as_ref().is_none_or(|partial| !partial.request.is_empty());
        self.generation = self.generation.max(known.generation);
        if known.version() > self.version() {
            self.attached_hosts.clone_from(&known.attached_hosts);
            self.denied_hosts.clone_from(&known.denied_hosts);
            self.caches.clone_from(&known.caches);
            // Lost facts name no head, so the open may raise the generation although the contents are unchanged.
            if !self.are_lost() {
                *self.undeclared_devices = known.undeclared_devices.carried_over(known.host_epoch, self.host_epoch);
            }
            self.retire_request();
            known.past_requests.iter().chain([&known.request]).for_each(|request| self.remember(request));
        }
    }

    /// Makes sure that facts which show no load do not let an engine serve a volume that must be loaded. The facts are
    /// those of the replicas, before [`Self::opened`]. `lineage` and `size_bytes` are those of the membership record.
    ///
    /// # Errors
    /// [`Refusal::LostLoad`] if a host may have written to the volume, and the source is not abandoned.
    pub fn expect_load(&mut self, expected: &ExpectedLoad, lineage: &str, size_bytes: u64) -> Result<(), Refusal> {
        if !self.is_unwritten() {
            return Ok(());
        }
        let may_hold_writes = match self.epoch {
            0 => expected.may_have_begun,
            // A replica that was forced open has missed the hosts together with their writes.
            _ => expected.had_host && self.lineage == lineage,
        };
        if !may_hold_writes {
            // A status can show a load that an engine began, but did not live to record.
            self.loading.clone_from(&expected.loading);
            self.sealed = self.loading.is_some();
            self.awaits_load = self.loading.is_none();
            return Ok(());
        }
        if !expected.is_abandoned {
            return Err(Refusal::LostLoad);
        }
        // Any unit may hold a host's data, so none is filled with zeroes, and all count as missing.
        let loading = expected.loading.clone().unwrap_or(Loading { size_bytes, ..Loading::default() });
        self.loaded =
            Some(Loaded { backup: loading.backup, source_id: loading.source_id, missing_bytes: loading.size_bytes });
        self.sealed = true;
        Ok(())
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
    /// [`Refusal::Partial`] while a restore is partly applied, and [`Refusal::AwaitsLoad`] before a requested load.
    pub fn admit_hosts(&mut self) -> Result<(), Refusal> {
        self.check_complete()?;
        if self.awaits_load {
            return Err(Refusal::AwaitsLoad);
        }
        self.sealed = true;
        *self.undeclared_devices = self.undeclared_devices.carried_over(self.host_epoch, self.epoch);
        self.host_epoch = self.epoch;
        self.forget_backup();
        self.retire_request();
        Ok(())
    }

    /// Whether an allowed host is admitted, because it is not denied and its device is not outdated.
    pub fn admits(&self, host: &str) -> bool {
        !self.denied_hosts.iter().any(|denied| denied == host) && self.caches.outdated_by(host) == 0
    }

    /// Records which of the `allowed` hosts are admitted. The removal of only some hosts changes nothing, so that it
    /// never waits for a replica.
    pub fn attach_hosts(&mut self, allowed: &[String]) {
        let admitted: Vec<String> = allowed.iter().filter(|host| self.admits(host)).cloned().collect();
        if allowed.is_empty() || admitted.iter().any(|host| !self.attached_hosts.contains(host)) {
            self.attached_hosts = admitted;
        }
    }

    /// Denies the attached hosts, because all replicas may have lost writes that they have seen (acknowledgement,
    /// rule 1). If the facts know of no host, they may have been lost too, and the `allowed` hosts are denied.
    pub fn deny_attached_hosts(&mut self, allowed: &[String]) {
        self.denied_hosts.append(&mut self.attached_hosts);
        if self.host_epoch == 0 {
            self.denied_hosts.extend_from_slice(allowed);
        }
        self.denied_hosts.sort();
        self.denied_hosts.dedup();
        self.undeclared_devices.outdate(|host| self.denied_hosts.contains(host));
    }

    /// Checks that the volume's contents may be served or copied.
    ///
    /// # Errors
    /// [`Refusal::Partial`] while a restore is partly applied.
    pub fn check_complete(&self) -> Result<(), Refusal> {
        match self.data_state() {
            DataState::Restoring(partial) => Err(Refusal::Partial(partial.backup.clone())),
            DataState::Unwritten | DataState::Restored { .. } | DataState::Modified => Ok(()),
        }
    }

    /// Checks that the replicas hold all of the volume's contents.
    ///
    /// # Errors
    /// [`Refusal::Loading`] while the volume is loading.
    pub fn check_loaded(&self) -> Result<(), Refusal> {
        match self.load_state() {
            LoadState::Loading(_) => Err(Refusal::Loading),
            LoadState::NotStarted | LoadState::Loaded(_) => Ok(()),
        }
    }

    /// Records that a load begins, unless it has begun or completed before. This seals the volume.
    ///
    /// # Errors
    /// [`Refusal::OtherSource`] if the volume is loading another source, and [`Refusal::Sealed`] if it holds other data.
    pub fn begin_load(&mut self, backup: &str, source_id: &str, size_bytes: u64) -> Result<(), Refusal> {
        let is_same = |name: &str, id: &str| name == backup && id == source_id;
        match self.load_state() {
            LoadState::Loading(loading) if is_same(&loading.backup, &loading.source_id) => Ok(()),
            LoadState::Loading(_) => Err(Refusal::OtherSource),
            LoadState::Loaded(loaded) if is_same(&loaded.backup, &loaded.source_id) => Ok(()),
            _ if self.is_unwritten() => {
                let backup = backup.to_owned();
                self.loading =
                    Some(Loading { backup, source_id: source_id.to_owned(), size_bytes, ..Loading::default() });
                self.sealed = true;
                self.awaits_load = false;
                Ok(())
            }
            _ => Err(Refusal::Sealed),
        }
    }

    /// Records that the source of the load is given up.
    pub fn abandon_load(&mut self) {
        if let Some(loading) = &mut self.loading {
            loading.abandoned = true;
        }
    }

    /// Replaces the evidence of the load if the facts differ from version `before`. Copies of one version must be equal.
    pub fn update_evidence(&mut self, before: (u64, u64, u64), evidence: Option<Box<SourceEvidence>>) {
        if self.version() != before {
            self.set_evidence(evidence);
        }
    }

    /// Replaces the evidence of a load that makes no progress, in a new version of the facts.
    pub fn revise_evidence(&mut self, evidence: Option<Box<SourceEvidence>>) {
        if self.loading.as_ref().is_some_and(|loading| loading.progress.evidence != evidence) {
            self.sequence += 1;
            self.set_evidence(evidence);
        }
    }

    /// Sets the evidence of a load that has just begun.
    pub fn set_evidence(&mut self, evidence: Option<Box<SourceEvidence>>) {
        if let Some(loading) = &mut self.loading {
            loading.progress.evidence = evidence;
        }
    }

    /// Records that the units in these byte ranges are durable, and how many of their bytes the source did not provide.
    /// The last unit completes the load. Repeating a call changes nothing.
    pub fn commit_load(&mut self, ranges: &[Range<u64>], missing_bytes: u64) {
        let Some(loading) = &mut self.loading else { return };
        let before = loading.progress.count;
        ranges.iter().for_each(|range| loading.mark(range));
        if loading.progress.count > before {
            loading.progress.missing_bytes += missing_bytes;
        }
        if let Some(Loading { backup, source_id, progress, .. }) =
            self.loading.take_if(|loading| loading.progress.count >= loading.units())
        {
            self.loaded = Some(Loaded { backup, source_id, missing_bytes: progress.missing_bytes });
        }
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
        self.check_loaded()?;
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
        self.data_state() == DataState::Unwritten
    }

    /// Whether the volume equals the backup with this name and ID.
    pub fn holds(&self, backup: &str, id: &str) -> bool {
        self.data_state() == DataState::Restored { backup, id }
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

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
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
    fn a_load_remains_complete_while_the_data_passes_through_later_states() {
        let mut facts = open(1);
        assert_eq!((facts.data_state(), facts.load_state()), (DataState::Unwritten, LoadState::NotStarted));
        facts.begin_load("b1", "id", UNIT_BYTES_MIN).unwrap();
        assert!(matches!((facts.data_state(), facts.load_state()), (DataState::Modified, LoadState::Loading(_))));
        facts.commit_load(std::slice::from_ref(&(0..UNIT_BYTES_MIN)), 0);
        for backup in ["b2", "b3"] {
            facts.begin_restore(&accepted(&format!("restore/{backup}"), 1), of_backup(backup)).unwrap();
            assert!(matches!(facts.data_state(), DataState::Restoring(partial) if partial.backup == backup));
            facts.finish_restore();
            assert_eq!(facts.data_state(), DataState::Restored { backup, id: "id" });
        }
        facts.opened("l", 2, "reverted");
        assert!(matches!((facts.data_state(), facts.load_state()), (DataState::Modified, LoadState::Loaded(_))));
    }

    #[test]
    fn the_version_does_not_fall_when_an_epoch_is_adopted() {
        let mut facts = VolumeFacts { sequence: 3, ..open(2) };
        let before = facts.clone();
        facts.opened(&before.lineage, 2, "");
        assert_eq!(facts, before);
    }

    #[test]
    fn rule_30_a_load_begins_once_and_continues_only_from_its_source() {
        const UNIT: u64 = UNIT_BYTES_MIN;
        let mut facts = open(1);
        facts.begin_load("b1", "id", 3 * UNIT + 4096).unwrap();
        facts.admit_hosts().unwrap();
        let begun = facts.clone();
        facts.commit_load(&[0..UNIT + 1, 3 * UNIT..3 * UNIT + 4096], 0);
        assert!(facts.version() > begun.version() && facts.clone().summary() == begun);
        facts.opened("recovered", 2, "");
        facts.begin_load("b1", "id", 9 * UNIT).unwrap();
        assert_eq!(facts.loading.as_ref().unwrap().loaded_ranges(), [0..UNIT, 3 * UNIT..3 * UNIT + 4096]);
        assert_eq!(facts.begin_load("b1", "namesake", UNIT), Err(Refusal::OtherSource));
        assert_eq!(facts.begin_restore(&Binding::default(), of_backup("b1")), Err(Refusal::Sealed));
        assert_eq!(facts.begin_revert(&accepted("revert/1", 2)), Err(Refusal::Loading));

        facts.commit_load(&[UNIT..2 * UNIT, 2 * UNIT..3 * UNIT], 7);
        facts.begin_load("b1", "id", UNIT).unwrap();
        assert!(facts.check_loaded().is_ok() && facts.loaded.as_ref().unwrap().missing_bytes == 7);
        assert_eq!(facts.begin_load("b2", "other", UNIT), Err(Refusal::Sealed));
    }

    #[test]
    fn rule_30_a_replica_that_is_forced_open_keeps_its_own_progress() {
        let mut missed = open(1);
        let mut latest = open(1);
        latest.begin_load("", "id", 8 * UNIT_BYTES_MIN).unwrap();
        latest.commit_load(std::slice::from_ref(&(0..UNIT_BYTES_MIN)), 0);
        let mut stale = latest.clone();
        latest.commit_load(std::slice::from_ref(&(0..4 * UNIT_BYTES_MIN)), 0);
        let mut unlabeled = VolumeFacts::default();
        [&mut missed, &mut stale, &mut unlabeled].into_iter().for_each(|facts| facts.inherit(&latest));
        assert_eq!([missed, stale].map(|facts| facts.loading.unwrap().progress.count), [0, 1]);
        assert!(unlabeled.sealed && unlabeled.loading.is_none());
    }

    #[test]
    fn facts_of_a_later_release_are_kept_if_optional_and_refused_otherwise() {
        let mut facts = VolumeFacts::read(r#"{"epoch":3,"later":{"a":[1]}}"#).unwrap().unwrap();
        facts.admit_hosts().unwrap();
        assert!(facts.to_json().contains(r#""later":{"a":[1]}"#) && !facts.summary().to_json().contains("later"));
        let required = r#"{"epoch":"3.1","requiredFeatures":["tiering"]}"#;
        assert_eq!(VolumeFacts::read(required), Err(Refusal::UnknownFeature("tiering".to_owned())));
        for text in ["{", "7", r#"{"loading":true}"#, r#"{"requiredFeatures":[1]}"#] {
            assert!(matches!(VolumeFacts::read(text), Err(Refusal::Unreadable(_))), "{text}");
        }
        assert_eq!(VolumeFacts::read(""), Ok(None));
    }

    #[test]
    fn the_progress_of_any_load_fits_the_label() {
        for size in [256 << 30, (256 << 30) + 4096, 1 << 50] {
            let mut facts = open(1);
            facts.begin_load("b1", "id", size).unwrap();
            facts.commit_load(std::slice::from_ref(&(1..size)), 0);
            assert!(facts.loading.is_some() && facts.to_json().len() < 23_000);
            assert_eq!(VolumeFacts::parse(&facts.to_json()), Some(facts));
        }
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
