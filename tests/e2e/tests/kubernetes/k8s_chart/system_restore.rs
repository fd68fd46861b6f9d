//! A system backup and its restore, with the permissions of the chart and Kubernetes' own binder of claims.

use serde_json::{Value, json};

use super::Site;

pub fn kubectl(site: &Site, line: &str, input: &str) -> String {
    site.kubectl.run(&line.split(' ').collect::<Vec<_>>(), input).unwrap()
}

fn delete_all(site: &Site) {
    kubectl(site, "delete --timeout=120s namespace/app persistentvolume/claimed storageclass/fast", "");
    site.objects.delete("volumes/claimed");
    site.objects.until("volumes/claimed", Value::Null);
}

/// A claim is bound to its volume again after its namespace, PersistentVolume, class and volume were deleted.
pub fn restores_a_bound_claim(site: &Site) {
    let store = site.directory.path().join("store");
    std::fs::create_dir(&store).unwrap();
    site.cli(&format!("backup-target create default vfs://{}", store.display()));
    site.cli("volume create claimed --size 16MiB --replicas 1");
    let modes = ["ReadWriteOnce"];
    let size = json!({"storage": "16Mi"});
    let items = json!([
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "app"}},
        {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "fast"}, "provisioner": "csi.addax.io"},
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "claimed"}, "spec": {
            "accessModes": modes, "capacity": size, "storageClassName": "fast",
            "csi": {"driver": "csi.addax.io", "volumeHandle": "claimed"},
        }},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data", "namespace": "app"}, "spec": {
            "accessModes": modes, "resources": {"requests": size}, "storageClassName": "fast",
        }},
    ]);
    kubectl(site, "create -f -", &json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string());
    let bound = "wait -n app --timeout=120s --for=jsonpath={.status.phase}=Bound pvc/data";
    kubectl(site, bound, "");
    site.cli("system-backup create all");
    delete_all(site);

    site.cli("system-backup restore all");
    kubectl(site, bound, "");
    kubectl(site, "get storageclass/fast", "");
    site.objects.until("pvs/claimed", json!({"spec": {"claimRef": {"name": "data"}}, "status": {"phase": "Bound"}}));
    site.objects.status("volumes/claimed", json!({"restore": {"phase": "restored"}}));
    let skipped = json!(["Volume vol: it already exists, and is not replaced"]);
    site.objects.count(
        "systemrestores",
        json!({"status": {"state": "completed", "volumes": 1, "skipped": skipped}}),
        1,
    );
    delete_all(site);
}
