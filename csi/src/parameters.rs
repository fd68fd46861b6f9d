//! The parameters of StorageClasses, VolumeAttributesClasses and VolumeSnapshotClasses: all are checked here, by one table.
//!
//! *Invariant.* A parameter that is not in the table is refused, but for those that Kubernetes adds. The table of docs/guide/csi.md is
//! this one.

use addax_api::name::{MAX_LABEL, validate_label};
use addax_api::placement::{AutoBalance, DataLocality, Isolation};
use addax_api::recurring_job::{LABEL_ENABLED, LABEL_GROUP_PREFIX, LABEL_JOB_PREFIX};
use serde_json::{Value, json};
use tonic::Status;

use crate::{Map, Result};

/// Begins the names of what Kubernetes adds.
pub(crate) const KUBERNETES: &str = "csi.storage.k8s.io/";
pub(crate) const REPLICAS: &str = "numberOfReplicas";
const ENCRYPTED: &str = "encrypted";
const MKFS_OPTIONS: &str = "mkfsOptions";
const CLONE_MODE: &str = "cloneMode";

/// Bytes at the start of an encrypted volume that are not its user's.
pub(crate) const LUKS_HEADER: i64 = 16 * addax_api::MIB;

/// A parameter of volumes.
#[derive(Debug)]
pub struct Parameter {
    /// Its name.
    pub name: &'static str,
    /// What it may be.
    pub values: Values,
    /// What holds without it.
    pub default: &'static str,
    /// What it does.
    pub meaning: &'static str,
    place: Place,
}

/// What a parameter may be.
#[derive(Clone, Copy, Debug)]
pub enum Values {
    /// A number, from one to the other.
    Count(u32, u32),
    /// One of these.
    Words(&'static [&'static str]),
    /// `true` or `false`.
    Switch,
    /// Names with commas between.
    Names,
    /// Anything.
    Text,
}

/// Where the value of a parameter goes.
#[derive(Clone, Copy, Debug)]
enum Place {
    /// The field of the same name of the Volume's spec.
    Spec,
    /// The same, but it cannot change.
    Fixed,
    /// That of `spec.qos`.
    Qos,
    /// Labels of the Volume that begin so.
    Labels(&'static str),
    /// The driver itself looks at it.
    Driver,
}

const fn row(
    name: &'static str,
    values: Values,
    place: Place,
    default: &'static str,
    meaning: &'static str,
) -> Parameter {
    Parameter { name, values, default, meaning, place }
}

/// All parameters of volumes.
#[rustfmt::skip]
pub const PARAMETERS: &[Parameter] = {
    use Place::{Driver, Fixed, Labels, Qos, Spec};
    use Values::{Count, Names, Switch, Text, Words};
    const IOPS: Values = Count(0, 100_000_000);
    const MIBS: Values = Count(0, 1_000_000);
    &[
        row(REPLICAS, Count(1, 20), Spec, "the setting", "copies to keep"),
        row("minInSync", Count(1, 20), Fixed, "1", "the fewest copies that must have a write"),
        row("checksums", Switch, Spec, "false", "checksums beside the data, from the next attachment on"),
        row("writeThrough", Switch, Fixed, "false", "every write is durable before it is acknowledged"),
        row("reservations", Switch, Spec, "false", "NVMe reservations, from the next attachment on"),
        row("dataLocality", Words(DataLocality::WORDS), Spec, "disabled", "a copy on the node of the pod"),
        row("replicaAutoBalance", Words(AutoBalance::WORDS), Spec, "the setting", "copies move to better places"),
        row("replicaSoftAntiAffinity", Switch, Spec, "the setting", "copies may share a node"),
        row("replicaZoneSoftAntiAffinity", Switch, Spec, "the setting", "copies may share a zone"),
        row("replicaDiskSoftAntiAffinity", Switch, Spec, "the setting", "copies may share a disk"),
        row("offlineReplicaRebuilding", Switch, Spec, "the setting", "rebuilds while no pod has it"),
        row("isolation", Words(Isolation::WORDS), Spec, "the setting", "the process of its engine"),
        row("nodeSelector", Names, Spec, "none", "tags that the node of a copy must have"),
        row("diskSelector", Names, Spec, "none", "tags that the disk of a copy must have"),
        row("snapshotMaxCount", Count(0, 500), Spec, "the setting", "snapshots that it may have"),
        row("iops", IOPS, Qos, "0", "reads and writes in a second; 0 for no limit"),
        row("readIops", IOPS, Qos, "0", "reads in a second"),
        row("writeIops", IOPS, Qos, "0", "writes in a second"),
        row("mibPerSecond", MIBS, Qos, "0", "MiB read and written in a second"),
        row("readMibPerSecond", MIBS, Qos, "0", "MiB read in a second"),
        row("writeMibPerSecond", MIBS, Qos, "0", "MiB written in a second"),
        row("burstSeconds", Count(0, 3600), Qos, "0", "for how long unused rates are saved up"),
        row("recurringJobs", Names, Labels(LABEL_JOB_PREFIX), "none", "recurring jobs that it gets"),
        row("recurringJobGroups", Names, Labels(LABEL_GROUP_PREFIX), "default", "groups of such jobs"),
        row(CLONE_MODE, Words(&["full", "linked"]), Driver, "full", "whether a source is copied, or rested on"),
        row(ENCRYPTED, Switch, Driver, "false", "LUKS2 on the node of the pod"),
        row(MKFS_OPTIONS, Text, Driver, "none", "[allowed options](#mkfs-options) for mkfs, separated by spaces"),
    ]
};

impl std::fmt::Display for Values {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Count(least, most) => write!(f, "{least} to {most}"),
            Self::Words(words) => f.write_str(&words.join(" or ")),
            Self::Switch => f.write_str("true or false"),
            Self::Names => f.write_str("a list of names with commas between"),
            Self::Text => f.write_str("any text"),
        }
    }
}

impl Values {
    fn parse(self, name: &str, text: &str) -> Result<Value> {
        let value = match self {
            Self::Count(least, most) => text.parse().ok().filter(|n| (least..=most).contains(n)).map(Value::from),
            Self::Words(words) => words.contains(&text).then(|| text.into()),
            Self::Switch => text.parse::<bool>().ok().map(Value::from),
            Self::Names => Some(names(text).collect()).filter(|_| names(text).all(|one| one.len() <= MAX_LABEL)),
            Self::Text => Some(text.into()),
        };
        value.ok_or_else(|| Status::invalid_argument(format!("parameter {name} is {text:?}: {self} is allowed")))
    }
}

fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|name| !name.is_empty())
}

impl Parameter {
    /// Whether a VolumeAttributesClass may have it.
    pub fn is_mutable(&self) -> bool {
        matches!(self.place, Place::Spec | Place::Qos)
    }
}

/// Parameters that were checked.
#[derive(Debug, Default)]
pub(crate) struct Class {
    /// A merge patch of the Volume's spec.
    pub spec: serde_json::Map<String, Value>,
    pub labels: Map,
}

impl Class {
    /// Those of a StorageClass, and over them those of a VolumeAttributesClass.
    pub fn parse(fixed: &Map, mutable: &Map) -> Result<Self> {
        let mut class = Self::default();
        for (given, only_mutable) in [(fixed, false), (mutable, true)] {
            let allowed = || PARAMETERS.iter().filter(move |known| known.is_mutable() || !only_mutable);
            for (name, text) in own(given) {
                let Some(known) = allowed().find(|known| known.name == name) else {
                    let all: Vec<&str> = allowed().map(|known| known.name).collect();
                    let kind = if only_mutable { " that can change" } else { "" };
                    let all = all.join(", ");
                    return Err(Status::invalid_argument(format!(
                        "there is no parameter {name:?}{kind}; there are {all}"
                    )));
                };
                class.put(known, &text)?;
            }
        }
        Ok(class)
    }

    fn put(&mut self, known: &Parameter, text: &str) -> Result<()> {
        let value = known.values.parse(known.name, text)?;
        match known.place {
            Place::Spec | Place::Fixed => drop(self.spec.insert(known.name.to_owned(), value)),
            Place::Qos => self.spec.entry("qos").or_insert(json!({}))[known.name] = value,
            Place::Labels(prefix) => {
                for name in names(text) {
                    validate_label(known.name, name, MAX_LABEL)
                        .map_err(|error| Status::invalid_argument(format!("parameter {error}")))?;
                    self.labels.insert(format!("{prefix}{name}"), LABEL_ENABLED.to_owned());
                }
            }
            Place::Driver => {}
        }
        Ok(())
    }
}

/// Without what Kubernetes adds.
pub(crate) fn own(given: &Map) -> Map {
    given.clone().into_iter().filter(|(name, _)| !name.starts_with(KUBERNETES)).collect()
}

pub(crate) fn is_linked(parameters: &Map) -> bool {
    parameters.get(CLONE_MODE).is_some_and(|mode| mode == "linked")
}

/// What a node has to know of a volume's parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Context {
    pub encrypted: bool,
    pub mkfs_options: Vec<String>,
}

impl Context {
    /// Of parameters, or of a volume context. One that was written by hand must not lose its encryption by a slip, so it is
    /// checked like parameters, but for the names with a domain that sidecars add.
    pub fn parse(given: &Map) -> Result<Self> {
        Class::parse(&given.clone().into_iter().filter(|(name, _)| !name.contains('/')).collect(), &Map::new())?;
        let options = given.get(MKFS_OPTIONS).into_iter().flat_map(|options| options.split_whitespace());
        Ok(Self { encrypted: is_encrypted(given), mkfs_options: options.map(str::to_owned).collect() })
    }

    /// The volume context for these parameters.
    pub fn part(parameters: &Map) -> Map {
        parameters.clone().into_iter().filter(|(name, _)| [ENCRYPTED, MKFS_OPTIONS].contains(&name.as_str())).collect()
    }
}

pub(crate) fn is_encrypted(parameters: &Map) -> bool {
    parameters.get(ENCRYPTED).is_some_and(|text| text == "true")
}

/// Of the parameters of a VolumeSnapshotClass: whether a mounted file system is frozen.
pub(crate) fn freezes(given: &Map) -> Result<bool> {
    own(given).iter().try_fold(true, |_, (name, text)| match name.as_str() {
        "freeze" => Ok(Values::Switch.parse(name, text)? == true),
        _ => Err(Status::invalid_argument(format!("there is no parameter {name:?} of snapshots; there is freeze"))),
    })
}

#[cfg(test)]
mod tests {
    use addax_api::VolumeSpec;

    use super::*;

    fn one(name: &str, text: &str) -> Map {
        [(name.to_owned(), text.to_owned())].into()
    }

    #[test]
    fn each_one_of_the_spec_reaches_its_field() {
        for known in PARAMETERS.iter().filter(|known| !matches!(known.place, Place::Driver | Place::Labels(_))) {
            let text = match known.values {
                Values::Count(_, most) => most.to_string(),
                Values::Words(words) => words[1].to_owned(),
                _ => "true".to_owned(),
            };
            let mut spec = Class::parse(&one(known.name, &text), &Map::new()).unwrap().spec;
            spec.insert("size".into(), 1.into());
            assert_ne!(
                serde_json::from_value::<VolumeSpec>(spec.into()).unwrap(),
                VolumeSpec::with_size(1),
                "{known:?}"
            );
        }
    }

    #[test]
    fn a_refusal_says_the_name_the_value_and_what_is_allowed() {
        let said = |fixed: &Map, mutable: &Map| Class::parse(fixed, mutable).unwrap_err().message().to_owned();
        let none = Map::new();
        assert_eq!(said(&one(REPLICAS, "0"), &none), "parameter numberOfReplicas is \"0\": 1 to 20 is allowed");
        assert!(said(&one("replicas", "2"), &none).contains("\"replicas\"; there are numberOfReplicas, minInSync"));
        assert!(said(&none, &one(ENCRYPTED, "true")).contains("\"encrypted\" that can change"));
        assert!(said(&one("recurringJobs", "a,B"), &none).contains("recurringJobs: 'B'"));
        assert!(Context::parse(&one("encrypt", "true")).is_err() && Context::parse(&one(ENCRYPTED, "yes")).is_err());
        assert!(freezes(&one("type", "snap")).is_err());
        Class::parse(&one("csi.storage.k8s.io/pvc/name", "data"), &none).unwrap();
        assert_eq!(Class::parse(&one("iops", "1"), &one("iops", "2")).unwrap().spec["qos"], json!({"iops": 2}));
    }

    #[test]
    fn the_documents_have_this_table() {
        let line = |known: &Parameter| {
            let Parameter { name, values, default, meaning, .. } = known;
            let changes = if known.is_mutable() { "yes" } else { "no" };
            format!("| `{name}` | {values} | {default} | {changes} | {meaning} |\n")
        };
        let table: String = PARAMETERS.iter().map(line).collect();
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide/csi.md")).unwrap();
        assert!(page.contains(&format!("---|\n{table}\n")), "docs/guide/csi.md should have:\n{table}");
    }
}
