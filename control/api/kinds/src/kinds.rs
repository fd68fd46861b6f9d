//! The table of kinds, and their CustomResourceDefinitions.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, JSONSchemaProps, JSONSchemaPropsOrArray, JSONSchemaPropsOrBool,
};
use kube::CustomResourceExt;

use crate::{
    BackingImage, Backup, BackupBackingImage, BackupTarget, BackupVolume, Engine, EngineImage, InstanceManager, Node,
    Orphan, RecurringJob, Replica, Setting, ShareManager, Snapshot, SupportBundle, SystemBackup, SystemRestore, Volume,
    VolumeAttachment, conversion,
};

/// The names of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KindInfo {
    /// Kind, as used in manifests.
    pub kind: &'static str,
    /// Plural name, as used in URLs.
    pub plural: &'static str,
    /// Short name for `kubectl`.
    pub short_name: &'static str,
}

/// Every kind of the API.
pub const KINDS: &[KindInfo] = &[
    KindInfo { kind: "BackingImage", plural: "backingimages", short_name: "axbi" },
    KindInfo { kind: "Backup", plural: "backups", short_name: "axb" },
    KindInfo { kind: "BackupBackingImage", plural: "backupbackingimages", short_name: "axbbi" },
    KindInfo { kind: "BackupTarget", plural: "backuptargets", short_name: "axbt" },
    KindInfo { kind: "BackupVolume", plural: "backupvolumes", short_name: "axbv" },
    KindInfo { kind: "Engine", plural: "engines", short_name: "axe" },
    KindInfo { kind: "EngineImage", plural: "engineimages", short_name: "axei" },
    KindInfo { kind: "InstanceManager", plural: "instancemanagers", short_name: "axim" },
    KindInfo { kind: "Node", plural: "nodes", short_name: "axn" },
    KindInfo { kind: "Orphan", plural: "orphans", short_name: "axo" },
    KindInfo { kind: "RecurringJob", plural: "recurringjobs", short_name: "axrj" },
    KindInfo { kind: "Replica", plural: "replicas", short_name: "axr" },
    KindInfo { kind: "Setting", plural: "settings", short_name: "axset" },
    KindInfo { kind: "ShareManager", plural: "sharemanagers", short_name: "axsm" },
    KindInfo { kind: "Snapshot", plural: "snapshots", short_name: "axsnap" },
    KindInfo { kind: "SupportBundle", plural: "supportbundles", short_name: "axsb" },
    KindInfo { kind: "SystemBackup", plural: "systembackups", short_name: "axsysb" },
    KindInfo { kind: "SystemRestore", plural: "systemrestores", short_name: "axsysr" },
    KindInfo { kind: "Volume", plural: "volumes", short_name: "axv" },
    KindInfo { kind: "VolumeAttachment", plural: "volumeattachments", short_name: "axva" },
];

/// Returns the CRDs of all kinds, in the order of [`KINDS`]. Install these rather than the derived CRDs, whose integer
/// formats cause API server warnings.
pub fn crds() -> Vec<CustomResourceDefinition> {
    let mut crds = vec![
        BackingImage::crd(),
        Backup::crd(),
        BackupBackingImage::crd(),
        BackupTarget::crd(),
        BackupVolume::crd(),
        Engine::crd(),
        EngineImage::crd(),
        InstanceManager::crd(),
        Node::crd(),
        Orphan::crd(),
        RecurringJob::crd(),
        Replica::crd(),
        Setting::crd(),
        ShareManager::crd(),
        Snapshot::crd(),
        SupportBundle::crd(),
        SystemBackup::crd(),
        SystemRestore::crd(),
        Volume::crd(),
        VolumeAttachment::crd(),
    ];
    let settings = crds.iter_mut().filter(|crd| crd.spec.names.kind == "Setting");
    for schema in settings.flat_map(|crd| &mut crd.spec.versions).filter_map(|version| version.schema.as_mut()) {
        let schema = schema.open_api_v3_schema.get_or_insert_default();
        schema.x_kubernetes_validations.get_or_insert_default().extend(crate::setting::rules());
    }
    crds.iter_mut().filter(|crd| crd.spec.names.kind == "RecurringJob").for_each(conversion::serve_preview);
    for version in crds.iter_mut().flat_map(|crd| &mut crd.spec.versions) {
        let schema = version.schema.as_mut().and_then(|schema| schema.open_api_v3_schema.as_mut());
        if let Some(schema) = schema {
            use_known_formats(schema);
        }
    }
    // The deletion of a CRD deletes all its objects, so GitOps tools must not prune it.
    let keep = [
        ("argocd.argoproj.io/sync-options", "Prune=false,Delete=false"),
        ("kustomize.toolkit.fluxcd.io/prune", "disabled"),
    ];
    for crd in &mut crds {
        crd.metadata.annotations = Some(keep.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    }
    crds
}

/// Replaces unsigned formats, because OpenAPI defines only `int32` and `int64`. The ranges in the schema exclude
/// negative values.
fn use_known_formats(schema: &mut JSONSchemaProps) {
    schema.format = schema.format.take().map(|format| match format.as_str() {
        "uint8" | "uint16" | "uint32" => "int32".to_owned(),
        "uint64" => "int64".to_owned(),
        _ => format,
    });
    // An API server drops `nullable: false`, and the installed definition would then differ from this one.
    schema.nullable = schema.nullable.filter(|nullable| *nullable);
    for property in schema.properties.iter_mut().flat_map(|properties| properties.values_mut()) {
        use_known_formats(property);
    }
    if let Some(JSONSchemaPropsOrArray::Schema(items)) = &mut schema.items {
        use_known_formats(items);
    }
    if let Some(JSONSchemaPropsOrBool::Schema(values)) = &mut schema.additional_properties {
        use_known_formats(values);
    }
}
