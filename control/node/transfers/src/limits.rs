//! The limits of a listing (ADR 58). Nothing in this module performs I/O.
//!
//! *Invariants.* An entry that the controller knows is never omitted. Other entries are admitted up to the numbers in the
//! listing's scope, and every description is bounded in size. [`Limits::omissions`] reports each limit that was reached.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::fmt::{self, Debug, Write};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use addax_api::backup_target::{DEFAULT_IMPORT_LIMIT, ImportLimits};
use addax_backup_store::BackupEntry;
use addax_proto::backup_v1 as pb;

use super::locked;

/// The longest name that the API accepts, in bytes.
const NAME_MAX: usize = 253;
/// The longest error message, in bytes. Messages can quote the contents of a file.
const MESSAGE_MAX: usize = 1024;
/// Maximum size in bytes of the labels of one entry.
const LABELS_MAX: usize = 4096;
/// Maximum size in bytes of the other fields of one entry, including the field names.
const FIELDS_MAX: usize = 4096;

/// The limits that a listing can reach.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Limit {
    Volumes,
    Backups,
    SystemBackups,
    Images,
    Directory,
    Name,
    Labels,
}

/// The remaining allowance of one listing.
pub(super) struct Limits {
    pub scope: pb::ListScope,
    volumes: AtomicU32,
    backups: AtomicU32,
    omissions: Mutex<BTreeMap<Limit, String>>,
}

/// Takes up to `wanted` from the counter, and returns the amount taken.
fn take(counter: &AtomicU32, wanted: u32) -> u32 {
    let (Ok(before) | Err(before)) =
        counter.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| Some(left.saturating_sub(wanted)));
    before.min(wanted)
}

impl Limits {
    pub fn new(scope: Option<pb::ListScope>) -> Self {
        let default = ImportLimits::new(DEFAULT_IMPORT_LIMIT);
        let scope = scope.unwrap_or_else(|| pb::ListScope {
            new_volumes: default.volumes,
            new_backups: default.backups,
            new_backups_per_volume: default.backups_per_volume,
            new_system_backups: default.others,
            new_image_backups: default.others,
            ..Default::default()
        });
        Self {
            volumes: scope.new_volumes.into(),
            backups: scope.new_backups.into(),
            scope,
            omissions: Mutex::default(),
        }
    }

    /// Records that a limit was reached. The first message of each limit is kept.
    pub fn omit(&self, limit: Limit, message: &str) {
        locked(&self.omissions).entry(limit).or_insert_with(|| shorten(&message));
    }

    pub fn omissions(&self) -> Vec<String> {
        locked(&self.omissions).values().cloned().collect()
    }

    fn is_name(&self, name: &str) -> bool {
        if name.len() > NAME_MAX {
            self.omit(Limit::Name, &format!("entries with names of more than {NAME_MAX} bytes are omitted"));
        }
        name.len() <= NAME_MAX
    }

    /// Whether the volume is known, or could still be admitted.
    pub fn may_admit_volume(&self, volume: &str) -> bool {
        self.check_volume(volume, || {
            self.volumes.load(Ordering::Relaxed) > 0 && self.backups.load(Ordering::Relaxed) > 0
        })
    }

    /// Admits a volume that exists.
    pub fn admit_volume(&self, volume: &str) -> bool {
        self.check_volume(volume, || take(&self.volumes, 1) == 1)
    }

    fn check_volume(&self, volume: &str, has_allowance: impl FnOnce() -> bool) -> bool {
        if !self.is_name(volume) {
            return false;
        }
        let is_admitted = self.scope.volumes.contains_key(volume) || has_allowance();
        if !is_admitted {
            self.omit(Limit::Volumes, "volumes are omitted because of spec.importLimit");
        }
        is_admitted
    }

    /// Keeps the known backups and the newest of the others. Returns whether the import limit omitted any.
    pub fn admit_backups(&self, volume: &str, entries: &mut Vec<BackupEntry>) -> bool {
        let scope = self.scope.volumes.get(volume);
        let known: HashSet<&String> = scope.into_iter().flat_map(|scope| &scope.backups).collect();
        entries.retain(|entry| self.is_name(&entry.name));
        let new = entries.iter().filter(|entry| !known.contains(&entry.name)).count();
        let allowance = scope.map_or(self.scope.new_backups_per_volume, |scope| scope.new_backups);
        let wanted = u32::try_from(new).unwrap_or(u32::MAX).min(allowance);
        let admitted = if scope.is_some_and(|scope| scope.is_source) { wanted } else { take(&self.backups, wanted) };
        let omitted = new - admitted as usize;
        if omitted > 0 {
            entries.sort_by_key(|entry| (!known.contains(&entry.name), Reverse(entry.modified)));
            entries.truncate(entries.len() - omitted);
            self.omit(Limit::Backups, "backups are omitted because of spec.importLimit");
        }
        omitted > 0
    }

    /// Keeps the known system backups, and the first of the others.
    pub fn admit_system_backups(&self, names: Vec<String>) -> Vec<String> {
        let scope = &self.scope;
        self.admit(names, &scope.system_backups, scope.new_system_backups, Limit::SystemBackups, "system backups")
    }

    /// Keeps the known backing images, and the first of the others.
    pub fn admit_images(&self, names: Vec<String>) -> Vec<String> {
        self.admit(names, &self.scope.image_backups, self.scope.new_image_backups, Limit::Images, "backing images")
    }

    fn admit(&self, names: Vec<String>, known: &[String], new: u32, limit: Limit, kind: &str) -> Vec<String> {
        let known: HashSet<&String> = known.iter().collect();
        let (mut admitted, others): (Vec<_>, Vec<_>) =
            names.into_iter().filter(|name| self.is_name(name)).partition(|name| known.contains(name));
        if others.len() > new as usize {
            self.omit(limit, &format!("{kind} are omitted because of spec.importLimit"));
        }
        admitted.extend(others.into_iter().take(new as usize));
        admitted
    }
}

/// Returns the size of the value's debug output, in which control characters are escaped as in JSON, unless it exceeds
/// `limit`. This measure covers every field of a message, including those that are added later.
fn size_within(value: &impl Debug, limit: usize) -> Option<usize> {
    struct Remaining(usize);
    impl Write for Remaining {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0 = self.0.checked_sub(text.len()).ok_or(fmt::Error)?;
            Ok(())
        }
    }
    let mut remaining = Remaining(limit);
    write!(remaining, "{value:?}").ok().map(|()| limit - remaining.0)
}

/// Fails with a message if a description without its labels is too large to be genuine.
pub(super) fn check_size(description: &impl Debug) -> Result<(), String> {
    let too_large = || format!("its description has more than {FIELDS_MAX} bytes; remove it from the store");
    size_within(description, FIELDS_MAX).map(drop).ok_or_else(too_large)
}

/// Returns the smallest labels that fit the limit together.
pub(super) fn smallest_labels(labels: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut sized: Vec<_> =
        labels.into_iter().filter_map(|label| Some((size_within(&label, LABELS_MAX)?, label))).collect();
    sized.sort_unstable();
    let mut total = 0;
    let fitting = sized.into_iter().take_while(|(size, _)| {
        total += size;
        total <= LABELS_MAX
    });
    fitting.map(|(_, label)| label).collect()
}

/// Bounds the description of a backup. Also returns whether labels were omitted.
pub(super) fn bound_backup(mut info: pb::BackupInfo) -> (pb::BackupInfo, bool) {
    let count = info.labels.len();
    let labels = smallest_labels(std::mem::take(&mut info.labels));
    let lacks_labels = labels.len() < count;
    match check_size(&info) {
        Ok(()) => (pb::BackupInfo { labels, ..info }, lacks_labels),
        Err(error) => (pb::BackupInfo { name: info.name, error, ..Default::default() }, false),
    }
}

/// Describes the limit on labels for the status of the target.
pub(super) fn labels_omission() -> String {
    format!("labels beyond {LABELS_MAX} bytes per backup are omitted")
}

/// Shortens a message. The end is kept as well, because it has the advice.
pub(super) fn shorten(message: &impl ToString) -> String {
    let text = message.to_string();
    let text = match text.len().checked_sub(MESSAGE_MAX / 4).filter(|_| text.len() > MESSAGE_MAX) {
        Some(end) => {
            let head = (0..=MESSAGE_MAX / 2).rev().find_map(|index| text.get(..index));
            let tail = (end..=text.len()).find_map(|index| text.get(index..));
            format!("{} ... {}", head.unwrap_or_default(), tail.unwrap_or_default())
        }
        None => text,
    };
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    fn admitted(limits: &Limits, volume: &str) -> String {
        let entry = |(index, name): (usize, char)| BackupEntry {
            name: name.to_string(),
            modified: Timestamp::from_second(index as i64).unwrap(),
            size: 1,
        };
        let mut entries = "abcdef".chars().enumerate().map(entry).collect();
        limits.admit_backups(volume, &mut entries);
        entries.into_iter().map(|entry| entry.name).collect()
    }

    #[test]
    fn a_flood_displaces_neither_known_entries_nor_the_source_of_a_restore() {
        let known = |is_source| pb::VolumeScope { backups: vec!["a".to_owned()], new_backups: 2, is_source };
        let limits = Limits::new(Some(pb::ListScope {
            volumes: [("own".to_owned(), known(false)), ("source".to_owned(), known(true))].into(),
            system_backups: vec!["z".to_owned()],
            new_volumes: 2,
            new_backups: 4,
            new_backups_per_volume: 3,
            new_system_backups: 1,
            ..Default::default()
        }));
        assert!(limits.omissions().is_empty());
        assert!(!limits.admit_volume(&"x".repeat(254)));
        assert_eq!(["x", "y", "z", "own"].map(|volume| limits.admit_volume(volume)), [true, true, false, true]);
        assert_eq!(["x", "y", "own", "source"].map(|volume| admitted(&limits, volume)), ["fed", "f", "a", "afe"]);
        assert_eq!(limits.admit_system_backups(["x", "y", "z"].map(str::to_owned).into()), ["z", "x"]);
        assert!(limits.admit_images(vec!["x".to_owned()]).is_empty());
        assert_eq!(limits.omissions().len(), 5);
    }

    #[test]
    fn descriptions_and_messages_are_bounded() {
        let mut labels: BTreeMap<_, _> = (0..1000).map(|index| (format!("label-{index}"), "x".repeat(50))).collect();
        labels.insert("job".to_owned(), "daily".to_owned());
        labels.insert("huge".to_owned(), "x".repeat(100_000));
        let info = pb::BackupInfo { name: "b".to_owned(), complete: true, labels, ..Default::default() };
        let (bounded, lacks_labels) = bound_backup(info.clone());
        assert!(lacks_labels && bounded.complete && bounded.labels["job"] == "daily");
        assert!(size_within(&bounded, LABELS_MAX + FIELDS_MAX).is_some());
        let (bounded, _) = bound_backup(pb::BackupInfo { snapshot: "\u{1}".repeat(1000), ..info });
        assert!(!bounded.complete && bounded.snapshot.is_empty() && !bounded.error.is_empty());
        let message = shorten(&format!("cause {}; advice", "\u{20ac}".repeat(10_000)));
        assert!(message.len() <= MESSAGE_MAX && message.starts_with("cause") && message.ends_with("advice"));
    }
}
