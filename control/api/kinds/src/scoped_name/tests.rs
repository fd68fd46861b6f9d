//! Tests of scoped names, against a model in which every volume has a set of names.

use std::collections::BTreeSet;

use super::*;
use crate::{BackupSpec, SnapshotSpec};

const VOLUMES: [&str; 2] = ["a", "b"];
const NAMES: [&str; 2] = ["x", "y"];

fn snapshot(object: &str, volume: &str, given: &str) -> Snapshot {
    let name = spec_name(object, given);
    Snapshot::new(object, SnapshotSpec { volume: volume.to_owned(), name, ..SnapshotSpec::default() })
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A creator lists the objects and chooses an object name.
    Choose(&'static str, &'static str),
    /// The creator that chose first, or last, sends its request.
    Send {
        is_first: bool,
    },
    Delete(&'static str, &'static str),
    /// Adoption or a backup store adds an object under an object name of its own, whatever the volume has.
    Adopt(&'static str, &'static str),
}

#[derive(Clone, Default)]
struct World {
    /// The API server.
    objects: Vec<Snapshot>,
    /// The objects that creators have not sent yet.
    unsent: Vec<Snapshot>,
    /// The model: the volume and the given name of each object, by object name.
    model: BTreeMap<String, (String, String)>,
    steps: Vec<Step>,
}

impl World {
    fn holders(&self, volume: &str, name: &str) -> Vec<&str> {
        let holds = self.model.iter().filter(|(_, (own, given))| own == volume && given == name);
        holds.map(|(object, _)| object.as_str()).collect()
    }

    fn add(&mut self, object: Snapshot, given: &str) {
        if !self.model.contains_key(object.object_name()) {
            self.model.insert(object.object_name().to_owned(), (object.spec.volume.clone(), given.to_owned()));
            self.objects.push(object);
        }
    }

    /// Returns the world after a step, or `None` if the step changes nothing.
    fn after(&self, step: Step) -> Option<Self> {
        let names = Names::new(&self.objects);
        let mut next = self.clone();
        next.steps.push(step);
        match step {
            Step::Choose(volume, name) => {
                let chosen = names.choose(volume, name);
                assert_eq!(chosen.is_ok(), self.holders(volume, name).is_empty(), "{:?}", next.steps);
                let chosen = chosen.ok()?;
                assert!(!self.model.contains_key(&chosen), "{:?}", next.steps);
                assert_eq!(chosen == name, !self.model.contains_key(name), "{:?}", next.steps);
                let mut object = snapshot(&chosen, volume, name);
                object.spec.description = name.to_owned();
                (self.unsent.len() < 2).then(|| next.unsent.push(object))?;
            }
            Step::Send { is_first } => {
                let last = self.unsent.len().checked_sub(1).filter(|last| is_first || *last > 0)?;
                let object = next.unsent.remove(if is_first { 0 } else { last });
                let given = object.spec.description.clone();
                next.add(object, &given);
            }
            Step::Delete(volume, name) => {
                let deleted = names.resolve(name, Some(volume)).ok()?.object_name();
                next.model.remove(deleted);
                next.objects.retain(|object| object.object_name() != deleted);
            }
            Step::Adopt(volume, name) => {
                next.add(snapshot(&format!("adopted-{}", self.steps.len()), volume, name), name)
            }
        }
        Some(next)
    }

    fn check(&self) {
        let names = Names::new(&self.objects);
        let resolve = |text: &str, within| names.resolve(text, within).map(Scoped::object_name);
        for object in &self.objects {
            assert_eq!(resolve(&names.full_name(object), None), Ok(object.object_name()), "{:?}", self.steps);
        }
        for name in NAMES {
            let mut selectable = BTreeSet::new();
            for volume in VOLUMES {
                let mut holders = self.holders(volume, name);
                if let [only] = holders[..] {
                    assert_eq!(names.shown(only), name, "{:?}", self.steps);
                }
                if holders.contains(&name) {
                    holders = vec![name];
                }
                let expected = holders.first().copied().filter(|_| holders.len() == 1);
                assert_eq!(resolve(name, Some(volume)).ok(), expected, "{:?}", self.steps);
                assert_eq!(resolve(&format!("{volume}/{name}"), None).ok(), expected, "{:?}", self.steps);
                selectable.extend(holders);
            }
            let found: BTreeSet<&str> = match resolve(name, None) {
                Ok(only) => [only].into(),
                Err(ScopeError::Ambiguous { candidates, .. }) => {
                    assert!(candidates.len() > 1);
                    candidates.iter().map(|candidate| resolve(candidate, None).unwrap()).collect()
                }
                Err(_) => BTreeSet::new(),
            };
            assert_eq!(found, selectable, "{:?}", self.steps);
        }
    }
}

#[test]
fn names_resolve_as_in_the_model_after_every_sequence_of_steps() {
    let mut steps = vec![Step::Send { is_first: true }, Step::Send { is_first: false }, Step::Adopt("a", "x")];
    for (volume, name) in [("a", "x"), ("b", "x")] {
        steps.extend([Step::Choose(volume, name), Step::Delete(volume, name)]);
    }
    let mut worlds = vec![World::default()];
    while let Some(world) = worlds.pop() {
        world.check();
        if world.steps.len() < 7 {
            worlds.extend(steps.iter().filter_map(|step| world.after(*step)));
        }
    }
}

#[test]
fn a_volume_in_the_name_must_be_the_volume_of_the_command() {
    let objects = [snapshot("x", "a", "x"), snapshot("other", "b", "x")];
    let names = Names::new(&objects);
    assert!(matches!(names.resolve("a/x", Some("b")), Err(ScopeError::OtherVolume { .. })));
    assert!(matches!(names.resolve("a/other", None), Err(ScopeError::Missing { .. })));
    assert_eq!(names.resolve("other", None).unwrap().volume_name(), "b");
    assert!(matches!(names.choose("b", "other"), Err(ScopeError::Exists { .. })));
}

#[test]
fn qualified_names_are_labels_that_depend_on_the_whole_name() {
    assert_eq!(qualified_name("b", "before-upgrade"), "before-upgrade-819424fd7e635690");
    let [one, other] = ["x", "y"].map(|end| qualified_name(&"v".repeat(52), &format!("{}{end}", "n".repeat(62))));
    validate_label("name", &one, MAX_LABEL).unwrap();
    assert_ne!(one, other);
}

#[test]
fn a_backup_has_its_name_in_the_store_if_that_is_a_label() {
    let backup = |name: &str, stored_name: &str| {
        let spec = BackupSpec { name: name.into(), stored_name: stored_name.into(), ..BackupSpec::new("a", "t") };
        let backup = Backup::new("object", spec);
        [backup.given_name().to_owned(), backup.location().backup]
    };
    assert_eq!(backup("", ""), ["object", "object"]);
    assert_eq!(backup("daily", ""), ["daily", "daily"]);
    assert_eq!(backup("", "found"), ["found", "found"]);
    assert_eq!(backup("", "Not a label"), ["object", "Not a label"]);
}
