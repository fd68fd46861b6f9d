//! Validation of the parameters of StorageClasses, VolumeAttributesClasses and VolumeSnapshotClasses, driven by one
//! table.
//!
//! *Invariants.* Unknown parameters are rejected, except those that Kubernetes adds. The table in
//! docs/reference/storage-class.md matches this one.

use addax_api::name::{MAX_LABEL, validate_label};
use addax_api::placement::{AutoBalance, DataLocality, Isolation};
use addax_api::recurring_job::{LABEL_ENABLED, LABEL_GROUP_PREFIX, LABEL_JOB_PREFIX};
use addax_api::volume::SECTOR_SIZES;
use addax_host::capability::VolumeAccess;
use serde_json::{Value, json};
use tonic::Status;

use crate::{Map, Result};

/// Prefix of the parameters that Kubernetes adds.
pub(crate) const KUBERNETES: &str = "csi.storage.k8s.io/";
pub(crate) const REPLICAS: &str = "numberOfReplicas";
pub(crate) const SECTOR_SIZE: &str = "sectorSize";
pub(crate) const TRASH_RETENTION: &str = "trashRetentionSeconds";
const ENCRYPTED: &str = "encrypted";
pub(crate) const MKFS_OPTIONS: &str = "mkfsOptions";
pub(crate) const TLS: &str = "tls";
const KEEP_IN_ZONE: &str = "keepInZone";
const CLONE_MODE: &str = "cloneMode";
const INSTANT_RESTORE: &str = "instantRestore";
pub(crate) const RESTORE_FROM_TARGET: &str = "restoreFromBackupTarget";

/// Definition of a volume parameter.
#[derive(Debug)]
pub struct Parameter {
    /// Name of the parameter.
    pub name: &'static str,
    /// Allowed values.
    pub values: Values,
    /// Default value, as shown in the documentation.
    pub default: &'static str,
    /// Description, as shown in the documentation.
    pub meaning: &'static str,
    place: Destination,
}

/// Allowed values of a parameter.
#[derive(Clone, Copy, Debug)]
pub enum Values {
    /// An integer in an inclusive range.
    Count(u32, u32),
    /// One of two integers.
    Either([u32; 2]),
    /// One of the listed values.
    Words(&'static [&'static str]),
    /// `true` or `false`.
    Switch,
    /// Only `false`: the feature was removed, but existing classes are immutable and may still name it.
    Removed,
    /// A comma-separated list of names.
    Names,
    /// Any string.
    Text,
}

/// Destination of a parameter's value.
#[derive(Clone, Copy, Debug)]
enum Destination {
    /// The Volume spec field with the same name.
    Spec,
    /// Like `Spec`, but immutable.
    Fixed,
    /// The `spec.qos` field with the same name.
    Qos,
    /// Labels of the Volume with this prefix.
    Labels(&'static str),
    /// Interpreted by the driver itself.
    Driver,
}

const fn row(
    name: &'static str,
    values: Values,
    place: Destination,
    default: &'static str,
    meaning: &'static str,
) -> Parameter {
    Parameter { name, values, default, meaning, place }
}

/// All volume parameters.
#[rustfmt::skip]
pub const PARAMETERS: &[Parameter] = {
    use Destination::{Driver, Fixed, Labels, Qos, Spec};
    use Values::{Count, Names, Switch, Text, Words};
    const IOPS: Values = Count(0, 100_000_000);
    const MIBS: Values = Count(0, 1_000_000);
    &[
        row(REPLICAS, Count(1, 20), Spec, "cluster setting", "number of replicas"),
        row("minInSync", Count(1, 20), Fixed, "1", "minimum number of replicas that must have a write before it is acknowledged"),
        row("checksums", Switch, Spec, "true", "store and verify block checksums"),
        row("writeThrough", Switch, Fixed, "false", "make every write durable before it is acknowledged"),
        row(SECTOR_SIZE, Values::Either(SECTOR_SIZES), Fixed, "4096, or that of the source", "logical sector size in bytes"),
        row("reservations", Values::Removed, Spec, "false", "removed in version 0.3"),
        row("frontend", Words(&["nvmf", "rdma"]), Fixed, "nvmf", "rdma connects over [NVMe/RDMA](../limits/data-planes.md); nvmf uses the frontend of the node plugin"),
        row("dataLocality", Words(DataLocality::WORDS), Spec, "disabled", "keep a replica on the node of the pod"),
        row("replicaAutoBalance", Words(AutoBalance::WORDS), Spec, "cluster setting", "policy for rebalancing replicas"),
        row("replicaSoftAntiAffinity", Switch, Spec, "cluster setting", "allow replicas to share a node"),
        row("replicaZoneSoftAntiAffinity", Switch, Spec, "cluster setting", "allow replicas to share a zone"),
        row("replicaDiskSoftAntiAffinity", Switch, Spec, "cluster setting", "allow replicas to share a disk"),
        row("offlineReplicaRebuilding", Switch, Spec, "cluster setting", "rebuild replicas while the volume is detached"),
        row("reactors", Count(1, addax_api::volume::REACTORS_MAX), Spec, "1", "number of [reactors](../limits/volumes.md) over which the volume's I/O is spread"),
        row("isolation", Words(Isolation::WORDS), Spec, "cluster setting", "run the engine in the shared process of the node, or in a dedicated one"),
        row("zone", Text, Fixed, "none", "[zone](../tasks/place-replicas.md) in which the replicas and the pods stay"),
        row(KEEP_IN_ZONE, Switch, Driver, "false", "keep the replicas and the pods in the zone of the first pod"),
        row("nodeSelector", Names, Spec, "none", "tags that a node must have to hold a replica"),
        row("diskSelector", Names, Spec, "none", "tags that a disk must have to hold a replica"),
        row("snapshotMaxCount", Count(0, 500), Spec, "cluster setting", "maximum number of snapshots"),
        row(TRASH_RETENTION, Count(0, addax_api::trash::RETENTION_SECONDS_MAX), Spec, "cluster setting", "seconds for which a deleted volume stays in the [trash](../tasks/undelete-a-volume.md); 0 erases it immediately"),
        row("iops", IOPS, Qos, "0", "maximum combined read and write operations per second; 0 means unlimited"),
        row("readIops", IOPS, Qos, "0", "maximum read operations per second"),
        row("writeIops", IOPS, Qos, "0", "maximum write operations per second"),
        row("mibPerSecond", MIBS, Qos, "0", "maximum combined read and write throughput, in MiB/s"),
        row("readMibPerSecond", MIBS, Qos, "0", "maximum read throughput, in MiB/s"),
        row("writeMibPerSecond", MIBS, Qos, "0", "maximum write throughput, in MiB/s"),
        row("burstSeconds", Count(0, 3600), Qos, "0", "seconds of unused I/O allowance that can be spent in a burst"),
        row("recurringJobs", Names, Labels(LABEL_JOB_PREFIX), "none", "recurring jobs that apply to the volume"),
        row("recurringJobGroups", Names, Labels(LABEL_GROUP_PREFIX), "default", "recurring job groups to which the volume belongs"),
        row("backingImage", Text, Driver, "none", "[backing image](../tasks/create-volumes-from-an-image.md) with whose contents the volume starts"),
        row("backingImageDataSourceType", Words(&["download", "export-from-volume"]), Driver, "none", "source from which the image is created if it does not exist"),
        row("backingImageDataSourceParameters", Text, Driver, "none", "JSON object with the `url` or `volume-name` of the source"),
        row("backingImageChecksum", Text, Driver, "none", "SHA-256 or SHA-512 checksum of the downloaded file"),
        row("backingImageMinNumberOfCopies", Count(1, 20), Driver, "2", "minimum number of copies of a new image"),
        row("backingImageNodeSelector", Names, Driver, "none", "tags that a node must have to hold one of these copies"),
        row("backingImageDiskSelector", Names, Driver, "none", "tags that a disk must have to hold one of these copies"),
        row(CLONE_MODE, Words(&["full", "linked"]), Driver, "full", "whether a clone copies its source or is backed by it"),
        row(RESTORE_FROM_TARGET, Text, Driver, "none", "[backup target](../tasks/rebuild-from-git.md) from whose newest backup of the same namespace and name a new claim starts"),
        row(INSTANT_RESTORE, Switch, Driver, "false, or true for an automatic restore", "bind a claim that is restored from a backup [while its data is copied](../limits/imports.md)"),
        row(ENCRYPTED, Switch, Driver, "false", "encrypt with LUKS2 on the node of the pod"),
        row(TLS, Switch, Driver, "false", "require [TLS](#tls) between the node of the pod and the engine"),
        row(MKFS_OPTIONS, Text, Driver, "none", "[allowed options](#mkfs-options) for mkfs, separated by spaces"),
    ]
};

impl std::fmt::Display for Values {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Count(least, most) => write!(f, "{least} to {most}"),
            Self::Either([one, other]) => write!(f, "{one} or {other}"),
            Self::Words(words) => f.write_str(&words.join(" or ")),
            Self::Switch => f.write_str("true or false"),
            Self::Names => f.write_str("a comma-separated list of names"),
            Self::Removed => f.write_str("false"),
            Self::Text => f.write_str("any text"),
        }
    }
}

impl Values {
    fn parse(self, name: &str, text: &str) -> Result<Value> {
        let value = match self {
            Self::Count(least, most) => text.parse().ok().filter(|n| (least..=most).contains(n)).map(Value::from),
            Self::Either(both) => text.parse::<u32>().ok().filter(|n| both.contains(n)).map(Value::from),
            Self::Words(words) => words.contains(&text).then(|| text.into()),
            Self::Switch => text.parse::<bool>().ok().map(Value::from),
            Self::Names => Some(names(text).collect()).filter(|_| names(text).all(|one| one.len() <= MAX_LABEL)),
            Self::Removed if text == "false" => Some(false.into()),
            Self::Removed => {
                return Err(Status::invalid_argument(format!(
                    "parameter {name} is {text:?}, but version 0.3 removed this feature; recreate the class without it"
                )));
            }
            Self::Text => Some(text.into()),
        };
        value.ok_or_else(|| Status::invalid_argument(format!("parameter {name} is {text:?}: must be {self}")))
    }
}

pub(crate) fn names(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|name| !name.is_empty())
}

impl Parameter {
    /// Whether a VolumeAttributesClass can set the parameter.
    pub fn is_mutable(&self) -> bool {
        matches!(self.place, Destination::Spec | Destination::Qos)
    }
}

/// Validated parameters.
#[derive(Debug, Default)]
pub(crate) struct Class {
    /// A merge patch of the Volume's spec.
    pub spec: serde_json::Map<String, Value>,
    pub labels: Map,
    /// The workload of a new volume.
    pub workload: crate::controller::placement::Workload,
}

impl Class {
    /// Parses the parameters of a StorageClass, overridden by those of a VolumeAttributesClass.
    pub fn parse(fixed: &Map, mutable: &Map) -> Result<Self> {
        let mut class = Self::default();
        for (given, only_mutable) in [(fixed, false), (mutable, true)] {
            let allowed = || PARAMETERS.iter().filter(move |known| known.is_mutable() || !only_mutable);
            for (name, text) in own(given) {
                let Some(known) = allowed().find(|known| known.name == name) else {
                    let all: Vec<&str> = allowed().map(|known| known.name).collect();
                    let kind = if only_mutable { " that can be modified" } else { "" };
                    let all = all.join(", ");
                    return Err(Status::invalid_argument(format!(
                        "there is no parameter {name:?}{kind}; valid parameters are {all}"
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
            Destination::Spec | Destination::Fixed => drop(self.spec.insert(known.name.to_owned(), value)),
            Destination::Qos => self.spec.entry("qos").or_insert(json!({}))[known.name] = value,
            Destination::Labels(prefix) => {
                for name in names(text) {
                    validate_label(known.name, name, MAX_LABEL)
                        .map_err(|error| Status::invalid_argument(format!("parameter {error}")))?;
                    self.labels.insert(format!("{prefix}{name}"), LABEL_ENABLED.to_owned());
                }
            }
            Destination::Driver => {}
        }
        Ok(())
    }
}

/// Returns the parameters without those that Kubernetes adds.
pub(crate) fn own(given: &Map) -> Map {
    given.clone().into_iter().filter(|(name, _)| !name.starts_with(KUBERNETES)).collect()
}

pub(crate) fn keeps_zone(parameters: &Map) -> bool {
    parameters.get(KEEP_IN_ZONE).is_some_and(|text| text == "true")
}

pub(crate) fn is_linked(parameters: &Map) -> bool {
    parameters.get(CLONE_MODE).is_some_and(|mode| mode == "linked")
}

pub(crate) fn is_instant(parameters: &Map, is_automatic: bool) -> bool {
    parameters.get(INSTANT_RESTORE).map_or(is_automatic, |text| text == "true")
}

/// Volume parameters that the node plugin needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Context {
    pub encrypted: bool,
    pub mkfs_options: Vec<String>,
}

impl Context {
    /// Parses parameters or a volume context. A hand-written context is validated like parameters, so that a typo
    /// cannot disable encryption. Keys with a domain prefix, which sidecars add, are ignored.
    pub fn parse(given: &Map) -> Result<Self> {
        Class::parse(&given.clone().into_iter().filter(|(name, _)| !name.contains('/')).collect(), &Map::new())?;
        let options = given.get(MKFS_OPTIONS).into_iter().flat_map(|options| options.split_whitespace());
        Ok(Self { encrypted: is_encrypted(given), mkfs_options: options.map(str::to_owned).collect() })
    }

    /// The volume context for these parameters.
    pub fn part(parameters: &Map) -> Map {
        parameters
            .clone()
            .into_iter()
            .filter(|(name, _)| [ENCRYPTED, TLS, MKFS_OPTIONS].contains(&name.as_str()))
            .collect()
    }
}

pub(crate) fn is_encrypted(parameters: &Map) -> bool {
    parameters.get(ENCRYPTED).is_some_and(|text| text == "true")
}

/// Whether parameters or a volume context require TLS. Fails if they do, and this kind of access has no TLS.
pub(crate) fn requires_tls(given: &Map, how: &VolumeAccess) -> Result<bool> {
    let Some(text) = given.get(TLS) else { return Ok(false) };
    let other = if Values::Switch.parse(TLS, text)? == false {
        return Ok(false);
    } else if how.nfs {
        "a ReadWriteMany file system uses NFS"
    } else if given.get("frontend").is_some_and(|frontend| frontend == "rdma") {
        "parameter frontend selects NVMe/RDMA"
    } else {
        return Ok(true);
    };
    Err(Status::invalid_argument(format!("parameter tls needs NVMe/TCP, but {other}; use a StorageClass without tls")))
}

/// The parameters of a VolumeSnapshotClass.
pub(crate) struct SnapshotClass {
    /// Whether a mounted file system must be frozen.
    pub freeze: bool,
    /// Whether the snapshot is droppable. By default, only the snapshot for a backup is.
    pub droppable: bool,
    /// Whether the snapshot is stored in a backup target.
    pub is_backup: bool,
    pub backup_target: String,
    /// Whether the backup uploads every block again.
    pub full: bool,
}

impl SnapshotClass {
    pub(crate) fn parse(given: &Map) -> Result<Self> {
        let backup_target = addax_api::backup_target::DEFAULT.to_owned();
        let mut class = Self { freeze: true, droppable: false, is_backup: false, backup_target, full: false };
        let mut droppable = None;
        for (name, text) in &own(given) {
            match name.as_str() {
                "freeze" => class.freeze = Values::Switch.parse(name, text)? == true,
                "droppable" => droppable = Some(Values::Switch.parse(name, text)? == true),
                // `snap` and `bak` are Longhorn's spellings.
                "type" => {
                    Values::Words(&["snapshot", "backup", "snap", "bak"]).parse(name, text)?;
                    class.is_backup = matches!(text.as_str(), "backup" | "bak");
                }
                "backupMode" => class.full = Values::Words(&["incremental", "full"]).parse(name, text)? == "full",
                "backupTarget" => {
                    validate_label(name, text, MAX_LABEL)
                        .map_err(|error| Status::invalid_argument(error.to_string()))?;
                    class.backup_target.clone_from(text);
                }
                _ => {
                    return Err(Status::invalid_argument(format!(
                        "there is no parameter {name:?} for snapshots; the valid parameters are freeze, droppable, \
                         type, backupTarget and backupMode"
                    )));
                }
            }
        }
        class.droppable = droppable.unwrap_or(class.is_backup);
        match given.keys().find(|name| name.starts_with("backup") && !class.is_backup) {
            Some(name) => Err(Status::invalid_argument(format!("parameter {name} requires type: backup"))),
            None => Ok(class),
        }
    }
}

#[cfg(test)]
mod tests {
    use addax_api::VolumeSpec;

    use super::*;

    fn one(name: &str, text: &str) -> Map {
        [(name.to_owned(), text.to_owned())].into()
    }

    #[test]
    fn each_spec_parameter_sets_its_field() {
        for known in
            PARAMETERS.iter().filter(|known| !matches!(known.place, Destination::Driver | Destination::Labels(_)))
        {
            let text = match known.values {
                Values::Count(_, most) => most.to_string(),
                Values::Removed => continue,
                Values::Either([one, _]) => one.to_string(),
                Values::Words(words) => words[1].to_owned(),
                _ => (known.default != "true").to_string(),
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
    fn an_error_states_the_name_the_value_and_the_allowed_values() {
        let said = |fixed: &Map, mutable: &Map| Class::parse(fixed, mutable).unwrap_err().message().to_owned();
        let none = Map::new();
        assert_eq!(said(&one(REPLICAS, "0"), &none), "parameter numberOfReplicas is \"0\": must be 1 to 20");
        assert!(
            said(&one("replicas", "2"), &none)
                .contains("\"replicas\"; valid parameters are numberOfReplicas, minInSync")
        );
        assert!(said(&none, &one(ENCRYPTED, "true")).contains("\"encrypted\" that can be modified"));
        assert!(said(&one("recurringJobs", "a,B"), &none).contains("recurringJobs: 'B'"));
        assert!(Context::parse(&one("encrypt", "true")).is_err() && Context::parse(&one(ENCRYPTED, "yes")).is_err());
        for (name, text) in [("kind", "snap"), ("type", "image"), ("backupTarget", "default")] {
            assert!(SnapshotClass::parse(&one(name, text)).is_err(), "{name}");
        }
        Class::parse(&one("csi.storage.k8s.io/pvc/name", "data"), &none).unwrap();
        assert_eq!(Class::parse(&one("iops", "1"), &one("iops", "2")).unwrap().spec["qos"], json!({"iops": 2}));
    }

    #[test]
    fn only_the_snapshot_for_a_backup_is_droppable_by_default() {
        let is_droppable = |given: &Map| SnapshotClass::parse(given).unwrap().droppable;
        assert!(!is_droppable(&Map::new()));
        assert!(is_droppable(&one("droppable", "true")));
        let mut backup = one("type", "backup");
        assert!(is_droppable(&backup));
        backup.extend(one("droppable", "false"));
        assert!(!is_droppable(&backup));
    }

    #[test]
    fn a_class_can_disable_reservations_but_cannot_enable_them() {
        let parse = |text| Class::parse(&one("reservations", text), &Map::new());
        assert_eq!(parse("false").unwrap().spec["reservations"], false);
        assert!(parse("true").unwrap_err().message().contains("version 0.3 removed"));
    }

    #[test]
    fn the_documentation_matches_the_parameter_table() {
        let line = |known: &Parameter| {
            let Parameter { name, values, default, meaning, .. } = known;
            let changes = if known.is_mutable() { "yes" } else { "no" };
            format!("| `{name}` | {values} | {default} | {changes} | {meaning} |\n")
        };
        let table: String = PARAMETERS.iter().map(line).collect();
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/storage-class.md");
        let page = std::fs::read_to_string(path).unwrap();
        assert!(page.contains(&format!("---|\n{table}\n")), "{path} should have:\n{table}");
    }
}
