//! Restores a backup as a new PersistentVolumeClaim, for `addax backup restore` and the web UI (ADR 111).
//!
//! The claim names the ID of the backup in an annotation, and a label of the Backup permits the claim's namespace. The
//! CSI driver then provisions the claim from that backup.
//!
//! *Invariants.* The claim always names a StorageClass of Addax, because another driver would provision it empty. An
//! existing claim is never changed.
//!
//! *Failures.* A rejected request changes nothing, and an interrupted one can be repeated.

use addax_api::auto_restore::ANNOTATION_START_FROM;
use addax_api::backup::BackupState;
use addax_api::claim::{ClaimName, ClaimSpec, restore_label};
use addax_api::kubernetes::CSI_DRIVER;
use addax_api::scoped_name::Scoped;
use addax_api::{Backup, MIB, Volume};
use addax_host::LUKS_HEADER;
use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use serde_json::json;

use crate::text::{bytes, list, parse_volume_size, printable};
use crate::{api, api_error, ignore_not_found};

const ACCESS_MODES: [&str; 4] = ["ReadWriteOnce", "ReadWriteOncePod", "ReadWriteMany", "ReadOnlyMany"];
const FILESYSTEM: &str = "Filesystem";
const PARAMETER_FS_TYPE: &str = "csi.storage.k8s.io/fstype";
const ANNOTATION_DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

/// The properties of the new claim that differ from those of the original.
#[derive(Debug, Default, Deserialize, clap::Args)]
#[serde(rename_all = "camelCase")]
pub struct ClaimOptions {
    /// The PersistentVolumeClaim to create. Defaults to the claim that was backed up.
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub claim: Option<String>,
    /// Size of the claim, such as 10GiB. The size of the backup is the default and the minimum.
    #[arg(long, value_parser = parse_volume_size)]
    size: Option<i64>,
    /// StorageClass of the claim. Defaults to that of the original, or else to the default or only suitable class of Addax.
    #[arg(long, value_name = "CLASS")]
    storage_class: Option<String>,
    /// Access mode of the claim. Defaults to that of the original, or else to ReadWriteOnce.
    #[arg(long, value_name = "MODE", value_parser = ACCESS_MODES)]
    access_mode: Option<String>,
    /// Volume mode of the claim. Defaults to that of the original, or else to Filesystem.
    #[arg(long, value_name = "MODE", value_parser = [FILESYSTEM, "Block"])]
    volume_mode: Option<String>,
}

/// A claim that is restored from a backup.
pub struct Created {
    /// The claim.
    pub claim: PersistentVolumeClaim,
    /// Its namespace and name.
    pub name: ClaimName,
    /// Whether its StorageClass delays the restore until a pod uses the claim.
    pub waits_for_pod: bool,
}

/// Creates the claim. It succeeds if the claim already exists and is restored from this backup.
pub async fn create(client: &Client, backup: &Backup, options: &ClaimOptions) -> Result<Created> {
    let classes = ignore_not_found(Api::<StorageClass>::all(client.clone()).list(&ListParams::default()).await)?;
    let classes = classes.context(
        "only Kubernetes has PersistentVolumeClaims; restore the backup with `addax volume create NAME --from-backup BACKUP`",
    )?;
    // Backups of earlier releases record no spec, but their volume may still exist.
    let volume = api::<Volume>(client).get_opt(&backup.spec.volume).await.ok().flatten();
    let volume = volume.filter(|volume| volume.uuid() == backup.volume_uid());
    let original = backup.claim_spec().or_else(|| Some(volume?.status?.last_claim?.spec));
    let mut created = plan(backup, original.as_ref(), &classes.items, options)?;

    let name = &created.name;
    let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &name.namespace);
    let failed = || format!("cannot create PersistentVolumeClaim {name}");
    let existing = claims.get_opt(&name.name).await.map_err(api_error).with_context(failed)?;
    if let Some(found) = &existing {
        let source = found.annotations().get(ANNOTATION_START_FROM);
        ensure!(
            source.is_some_and(|id| id == backup.id()) && found.metadata.deletion_timestamp.is_none(),
            "PersistentVolumeClaim {name} already exists; choose another name with --claim, or delete that claim first"
        );
        let is_bound = found.spec.as_ref().is_some_and(|spec| spec.volume_name.is_some());
        ensure!(!is_bound, "PersistentVolumeClaim {name} was already restored from this backup, and was not changed");
    } else {
        // The namespace must not get access to the backup if its claim is rejected.
        let dry_run = PostParams { dry_run: true, ..PostParams::default() };
        claims.create(&dry_run, &created.claim).await.map_err(api_error).with_context(failed)?;
    }
    let permit = json!({"metadata": {"uid": backup.uid(), "labels": {restore_label(&name.namespace): "true"}}});
    let backups = api::<Backup>(client);
    backups.patch(backup.object_name(), &PatchParams::default(), &Patch::Merge(permit)).await.map_err(api_error)?;
    created.claim = match existing {
        Some(found) => found,
        None => claims.create(&PostParams::default(), &created.claim).await.map_err(api_error).with_context(failed)?,
    };
    Ok(created)
}

/// Decides which claim to create. `original` is the spec of the claim that was backed up, if it is known.
fn plan(
    backup: &Backup,
    original: Option<&ClaimSpec>,
    classes: &[StorageClass],
    options: &ClaimOptions,
) -> Result<Created> {
    let source = backup.given_name();
    ensure!(
        backup.state() == BackupState::Completed && backup.metadata.deletion_timestamp.is_none(),
        "backup {source} is incomplete or is being deleted; choose another one from `addax backup ls`"
    );
    ensure!(
        !backup.was_found_corrupt(),
        "backup {source} is corrupt; repair it with `addax backup verify`, or choose another one"
    );
    if let Some(why) = backup.ambiguity() {
        bail!("backup {source} cannot be restored as a claim: {why}; use a target with the key");
    }
    let name = match &options.claim {
        Some(text) => ClaimName::parse(text).with_context(|| {
            format!("--claim {text:?}: must be NAMESPACE/NAME, with lower-case letters, digits and '-'")
        })?,
        None => backup.claim().with_context(|| format!("backup {source} has no claim; pass --claim NAMESPACE/NAME"))?,
    };
    let recorded_mode = original.map(|spec| spec.volume_mode.as_str()).filter(|mode| !mode.is_empty());
    let volume_mode = options.volume_mode.as_deref().or(recorded_mode).unwrap_or(FILESYSTEM);
    let access_modes = match (&options.access_mode, original) {
        (Some(mode), _) => vec![mode.clone()],
        (None, Some(spec)) if !spec.access_modes.is_empty() => spec.access_modes.clone(),
        (None, _) => vec![ACCESS_MODES[0].to_owned()],
    };
    let class = choose_class(classes, options.storage_class.as_deref(), original)?;
    let overhead = if is_encrypted(class) { LUKS_HEADER } else { 0 };
    let stored = backup.status.as_ref().map_or(0, |status| status.volume_size);
    let least = (stored.saturating_add(MIB - 1) / MIB * MIB - overhead).max(MIB);
    let size = options.size.unwrap_or(least);
    ensure!(size >= least, "--size {}: must be at least {}, the size of backup {source}", bytes(size), bytes(least));
    let claim = json!({
        "metadata": {"namespace": name.namespace, "name": name.name, "annotations": {ANNOTATION_START_FROM: backup.id()}},
        "spec": {
            "storageClassName": class.name_any(),
            "accessModes": access_modes,
            "volumeMode": volume_mode,
            "resources": {"requests": {"storage": format!("{}Mi", size / MIB)}},
        },
    });
    let waits_for_pod = class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer");
    Ok(Created { claim: serde_json::from_value(claim)?, name, waits_for_pod })
}

fn parameter<'a>(class: &'a StorageClass, name: &str) -> &'a str {
    class.parameters.as_ref().and_then(|parameters| parameters.get(name)).map_or("", String::as_str)
}

fn is_encrypted(class: &StorageClass) -> bool {
    parameter(class, "encrypted") == "true"
}

/// Returns why pods could not use the original's data through this class. A class without a file system mounts any.
fn class_obstacle(class: &StorageClass, original: Option<&ClaimSpec>) -> Option<String> {
    if class.provisioner != CSI_DRIVER {
        return Some(format!("its provisioner is not {CSI_DRIVER}"));
    }
    let ClaimSpec { fs_type, encrypted, .. } = original?;
    if is_encrypted(class) != *encrypted {
        return Some(format!("its parameter encrypted must be {encrypted}, as it was for the original"));
    }
    let conflicts = !fs_type.is_empty() && !["", fs_type].contains(&parameter(class, PARAMETER_FS_TYPE));
    conflicts.then(|| format!("its parameter {PARAMETER_FS_TYPE} must be {} or unset", printable(fs_type)))
}

/// Returns the given class, or else the first suitable one of these: that of the original, the default, the only one.
fn choose_class<'a>(
    classes: &'a [StorageClass],
    given: Option<&str>,
    original: Option<&ClaimSpec>,
) -> Result<&'a StorageClass> {
    let suitable: Vec<&StorageClass> = classes.iter().filter(|one| class_obstacle(one, original).is_none()).collect();
    let names = list(&suitable.iter().map(|class| class.name_any()).collect::<Vec<_>>());
    let find = |name: &str| classes.iter().find(|class| class.name_any() == name);
    if let Some(name) = given {
        let class = find(name).with_context(|| format!("StorageClass {name:?} does not exist; suitable: {names}"))?;
        return match class_obstacle(class, original) {
            Some(why) => bail!("StorageClass {name} cannot restore the backup, because {why}; suitable: {names}"),
            None => Ok(class),
        };
    }
    let is_original = |class: &&&StorageClass| original.is_some_and(|spec| spec.storage_class_name == class.name_any());
    let is_default =
        |class: &&&StorageClass| class.annotations().get(ANNOTATION_DEFAULT_CLASS).is_some_and(|text| text == "true");
    let only = suitable.first().filter(|_| suitable.len() == 1);
    let chosen = suitable.iter().find(is_original).or(suitable.iter().find(is_default)).or(only);
    chosen.copied().with_context(|| {
        format!(
            "choose a StorageClass with --storage-class; it needs the provisioner {CSI_DRIVER}, and the encryption and the \
             file system of the original; suitable: {names}"
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::backups::tests::backup;

    fn planned(original: Option<Value>, options: Value) -> Result<Value> {
        let classes = json!([
            {"metadata": {"name": "local", "annotations": {ANNOTATION_DEFAULT_CLASS: "true"}}, "provisioner": "other"},
            {"metadata": {"name": "ext4"}, "provisioner": CSI_DRIVER, "parameters": {PARAMETER_FS_TYPE: "ext4"}},
            {"metadata": {"name": "any"}, "provisioner": CSI_DRIVER},
            {"metadata": {"name": "sealed"}, "provisioner": CSI_DRIVER, "parameters": {"encrypted": "true"}},
        ]);
        let classes: Vec<StorageClass> = serde_json::from_value(classes)?;
        let original: Option<ClaimSpec> = original.map(serde_json::from_value).transpose()?;
        let created = plan(&backup("a1", "shop", None), original.as_ref(), &classes, &serde_json::from_value(options)?);
        Ok(json!(created?.claim))
    }

    #[test]
    fn the_claim_is_like_the_original_unless_options_differ() {
        let spec = json!({"storageClassName": "sealed", "accessModes": ["ReadWriteMany"], "volumeMode": "Block"});
        let mut original = spec.clone();
        original["encrypted"] = true.into();
        let claim = planned(Some(original.clone()), json!({})).unwrap();
        let metadata = json!({"namespace": "shop", "name": "data", "annotations": {ANNOTATION_START_FROM: "id-a1"}});
        let mut expected = spec;
        expected["resources"] = json!({"requests": {"storage": "64Mi"}});
        assert_eq!((&claim["metadata"], &claim["spec"]), (&metadata, &expected));

        let options = json!({"claim": "test/copy", "size": 128 * MIB, "accessMode": "ReadWriteOnce"});
        let claim = planned(Some(original), options).unwrap();
        expected["resources"] = json!({"requests": {"storage": "128Mi"}});
        expected["accessModes"] = json!(["ReadWriteOnce"]);
        assert_eq!((&claim["metadata"]["namespace"], &claim["spec"]), (&json!("test"), &expected));
    }

    #[test]
    fn only_a_class_that_can_mount_the_data_is_chosen() {
        let xfs = || Some(json!({"storageClassName": "gone", "fsType": "xfs"}));
        assert_eq!(planned(xfs(), json!({})).unwrap()["spec"]["storageClassName"], "any");
        for options in [
            json!({"storageClass": "local"}),
            json!({"storageClass": "ext4"}),
            json!({"storageClass": "sealed"}),
            json!({"size": 64 * MIB}),
            json!({"claim": "copy"}),
        ] {
            assert!(planned(xfs(), options.clone()).is_err(), "{options}");
        }
        assert!(planned(None, json!({})).is_err(), "the default class belongs to another driver");
    }
}
