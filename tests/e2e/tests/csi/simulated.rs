//! The controller plugin as a process, and node plugins in this process on simulated machines. The cluster, engines and
//! replicas are real.

use std::process::Command;
use std::sync::Arc;

use addax_api::access::Frontend;
use addax_api::nqn::{csi_host_nqn, volume_nqn};
use addax_csi::node;
use addax_host::Abilities;
use addax_host::host::Host;
use addax_host::testing::Machine;
use addax_proto::csi_v1 as pb;
use e2e::objects::{Objects, wait};
use kube::config::{KubeConfigOptions, Kubeconfig};
use pb::volume_capability::access_mode::Mode;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::calls::{Claim, Kubelet, MIB, Orchestrator, capability, inline, map, of_snapshot, of_volume, writer};
use crate::sanity;

/// Starts a node's plugin, at the socket of this name.
pub fn plugin<'a>(of: &'a Orchestrator, node: &str, socket: &str) -> (Kubelet<'a>, Arc<Machine>) {
    let kubeconfig = of.cluster.dir().join("kubeconfig");
    let socket = of.directory.path().join(socket);
    // Leaked, because its runtime must not be dropped inside another runtime.
    let objects: &Objects = Box::leak(Box::new(Objects::of(&kubeconfig).unwrap()));
    let machine = Arc::new(Machine::new(move |nqn| {
        let volume = objects.get(&format!("volumes/{}", &nqn[volume_nqn("").len()..]));
        (volume["metadata"]["uid"].as_str().unwrap().to_owned(), volume["status"]["config"]["size"].as_u64().unwrap())
    }));
    let can = Abilities {
        frontend: Frontend::Nvmf,
        multipath: true,
        keys: true,
        tls: true,
        max_volumes: sanity::MAX_VOLUMES,
    };
    let state = of.directory.path().join(format!("{node}-state"));
    let options =
        node::Options { node: node.to_owned(), state: state.clone(), can, ephemeral_max_size: Some(64 * MIB) };
    let host = machine.clone();
    let endpoint = format!("unix://{}", socket.display());
    of.runtime.spawn(async move {
        let file = Kubeconfig::read_from(kubeconfig).unwrap();
        let config = kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await.unwrap();
        let client = kube::Client::try_from(config).unwrap();
        let keys = addax_credentials::host_keys::KeySource::Secrets(client.clone());
        node::run(&socket, client, keys, host, options, None, CancellationToken::new()).await.unwrap();
    });
    (of.kubelet(&endpoint, &state), machine)
}

#[test]
#[ignore = "needs Go"]
fn sanity_passes() {
    let program = sanity::program();
    let of = Orchestrator::start();
    plugin(&of, "node-1", "node");
    let run = Command::new("sh")
        .arg("-c")
        .arg(sanity::script(&program, of.directory.path(), "mount", false))
        .output()
        .unwrap();
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
    sanity::check_report(&String::from_utf8_lossy(&run.stdout));
    of.nothing_is_left();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn capacity_depends_on_the_node_only_if_the_replica_must_be_local() {
    let of = Orchestrator::start();
    let largest = |node: &str, parameters: &[(&str, &str)]| {
        let request = pb::GetCapacityRequest {
            parameters: map(parameters),
            accessible_topology: Some(pb::Topology { segments: map(&[("topology.addax.io/node", node)]) }),
            ..Default::default()
        };
        let capacity = of.answer(of.controller().get_capacity(request)).unwrap();
        assert!(capacity.maximum_volume_size.unwrap() <= capacity.available_capacity, "{capacity:?}");
        capacity.maximum_volume_size.unwrap()
    };
    let node = of.objects.list("nodes", &json!({})).remove(0)["metadata"]["name"].as_str().unwrap().to_owned();
    let local = [("numberOfReplicas", "1"), ("dataLocality", "strict-local")];
    assert!(largest(&node, &local) > 0);
    assert_eq!(largest("without-disks", &local), 0);
    assert_eq!(largest(&node, &[("numberOfReplicas", "4")]), 0);
    let size = largest("without-disks", &[]);
    assert!(size > 0);
    assert_eq!(largest(&node, &[]), size);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn volumes_are_placed_for_their_workload() {
    let of = Orchestrator::start();
    let on = |node: &str| pb::Topology { segments: map(&[("topology.addax.io/node", node)]) };
    let create = |name: &str, node: &str, parameters: &[(&str, &str)]| {
        let claim = [("csi.storage.k8s.io/pvc/namespace", "shop"), ("csi.storage.k8s.io/pvc/name", name)];
        let request = pb::CreateVolumeRequest {
            name: name.to_owned(),
            capacity_range: Some(pb::CapacityRange { required_bytes: 16 * MIB, limit_bytes: 0 }),
            volume_capabilities: vec![writer("")],
            parameters: map(&[&[("numberOfReplicas", "1")], parameters, &claim].concat()),
            accessibility_requirements: Some(pb::TopologyRequirement { requisite: vec![on(node)], preferred: vec![] }),
            ..Default::default()
        };
        let created = of.answer(of.controller().create_volume(request));
        created.map(|response| response.volume.unwrap().accessible_topology).map_err(|why| why.code())
    };
    let node_of = |volume: &str| {
        let replicas = of.objects.list("replicas", &json!({}));
        let replica = replicas.iter().find(|replica| replica["spec"]["volumeName"] == volume).unwrap();
        replica["spec"]["nodeID"].as_str().unwrap().to_owned()
    };
    let local = [("dataLocality", "strict-local")];
    for name in ["first", "second", "first"] {
        assert_eq!((create(name, "node-2", &local), node_of(name)), (Ok(vec![on("node-2")]), "node-2".into()));
    }
    assert_eq!(create("third", "without-disks", &local), Err(Code::ResourceExhausted));

    let members = ["data-db-0", "data-db-1", "data-db-2"];
    std::thread::scope(|scope| {
        for name in members {
            scope.spawn(move || assert_eq!(create(name, "node-1", &[]), Ok(vec![])));
        }
    });
    assert_eq!(std::collections::BTreeSet::from(members.map(node_of)).len(), 3);

    let zonal = [("keepInZone", "true")];
    assert_eq!(create("zonal", "node-2", &zonal), Err(Code::ResourceExhausted));
    of.objects.patch("nodes/node-2", json!({"spec": {"zone": "b"}}));
    // Kubernetes does not know this zone, so the pods are not confined.
    assert_eq!((create("zonal", "node-2", &zonal), node_of("zonal")), (Ok(vec![]), "node-2".into()));
    assert_eq!(of.objects.get("volumes/zonal")["spec"]["zone"], "b");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn rule_41_the_total_capacity_includes_over_provisioning() {
    let of = Orchestrator::start();
    let total =
        || of.answer(of.controller().get_capacity(pb::GetCapacityRequest::default())).unwrap().available_capacity;
    let before = wait(total, |bytes| *bytes > 0);
    of.cluster.cli(&["setting", "set", "storage-over-provisioning-percentage", "500"]).unwrap();
    wait(total, |bytes| *bytes > 4 * before);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn snapshots_outlive_their_volume_and_what_cannot_be_leaves_nothing() {
    let of = Orchestrator::start();
    let code = |name, mib, parameters, source| {
        of.create_from(name, mib, &writer(""), parameters, source).err().map(|why| why.code())
    };
    let capacity = of.answer(of.controller().get_capacity(pb::GetCapacityRequest::default())).unwrap();
    let largest = capacity.maximum_volume_size.unwrap() / MIB;
    assert!((1024..4096).contains(&largest), "{largest}");
    assert_eq!(code("large", largest + 64, &[], None), Some(Code::ResourceExhausted));
    assert_eq!(code("many", 16, &[("numberOfReplicas", "4")], None), Some(Code::ResourceExhausted));
    assert_eq!(code("odd", 16, &[("minInSync", "4")], None), Some(Code::InvalidArgument));
    of.nothing_is_left();

    let source = of.create("source", 16, "", &[("numberOfReplicas", "2"), ("recurringJobs", "nightly")]);
    assert_eq!(code("source", 16, &[], None), Some(Code::AlreadyExists));
    assert_eq!(of.expand(&source, 8192).unwrap_err().code(), Code::ResourceExhausted);
    let mutable_parameters = map(&[("numberOfReplicas", "3"), ("writeIops", "700")]);
    let modify =
        pb::ControllerModifyVolumeRequest { volume_id: "source".into(), mutable_parameters, ..Default::default() };
    of.answer(of.controller().controller_modify_volume(modify)).unwrap();
    let labels = json!({"labels": {"recurring-job.addax.io/nightly": "enabled"}});
    of.objects.until(
        "volumes/source",
        json!({"metadata": labels, "spec": {"numberOfReplicas": 3, "qos": {"writeIops": 700}}}),
    );
    assert_eq!(of.expand(&source, 32).unwrap(), 32 * MIB);

    // The state left by a controller that crashed before it knew whether the file system stayed frozen.
    let labels = json!({"addax.io/csi-purpose": "snapshot"});
    let left =
        of.objects.create("snapshots/kept", json!({"metadata": {"labels": labels}, "spec": {"volume": "source"}}));
    assert_eq!(of.snapshot("kept", "source").size_bytes, 32 * MIB);
    assert_ne!(of.objects.get("snapshots/kept")["metadata"]["uid"], left["metadata"]["uid"]);
    of.objects.status("volumes/source", json!({"state": "detached"}));

    assert_eq!(code("linked", 32, &[("cloneMode", "linked")], of_volume("source")), None);
    of.delete("source").unwrap();
    assert_eq!(code("late", 32, &[], of_volume("source")), Some(Code::NotFound));
    assert_eq!(code("other", 32, &[("encrypted", "true")], of_snapshot("kept")), Some(Code::InvalidArgument));
    assert_eq!(code("restored", 48, &[], of_snapshot("kept")), None);
    let listed = of.answer(of.controller().list_volumes(pb::ListVolumesRequest::default())).unwrap().entries;
    assert_eq!(
        listed.into_iter().map(|entry| entry.volume.unwrap().volume_id).collect::<Vec<_>>(),
        ["linked", "restored"]
    );
    of.delete_snapshot("kept").unwrap();
    of.delete("linked").unwrap();
    of.delete("restored").unwrap();
    of.nothing_is_left();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn tls_is_chosen_per_volume_follows_a_rotation_and_is_never_dropped() {
    let of = Orchestrator::start();
    let (one, first) = plugin(&of, "node-1", "one");
    let (two, second) = plugin(&of, "node-2", "two");
    let encrypted =
        |machine: &Machine| Vec::from_iter(machine.connections().unwrap().iter().map(|one| one.is_encrypted));
    let tls = ("tls", "true");
    let create = |kind: &str, frontend: &str| {
        let capability = capability(kind, Mode::MultiNodeMultiWriter);
        of.create_from("shared", 16, &capability, &[tls, ("frontend", frontend)], None)
    };
    for (kind, frontend) in [("ext4", "nvmf"), ("block", "rdma")] {
        assert_eq!(create(kind, frontend).err().unwrap().code(), Code::InvalidArgument);
    }

    // An older controller plugin publishes a volume without TLS, regardless of its context.
    let plain = of.create("plain", 16, "", &[]);
    of.attach(&plain, "node-1").unwrap();
    assert_eq!(
        one.stage(&Claim { context: map(&[tls]), ..plain.clone() }).unwrap_err().code(),
        Code::FailedPrecondition
    );
    one.start(&plain);
    let shared = create("block", "nvmf").unwrap();
    one.start(&shared);
    two.start(&shared);
    assert_eq!((encrypted(&first), encrypted(&second)), (vec![false, true], vec![true]));
    let secrets = json!({csi_host_nqn("node-1"): "addax-psk-node-1", csi_host_nqn("node-2"): "addax-psk-node-2"});
    assert_eq!(of.objects.get("engines/shared-e")["spec"]["accessPolicy"]["hostSecrets"], secrets);

    let before = first.connections().unwrap();
    of.cluster.cli(&["host-secret", "rotate", "addax-psk-node-1"]).unwrap();
    let after = wait(|| first.connections().unwrap(), |now| now.len() == 2 && now[1].keys.psk != before[1].keys.psk);
    assert!(after[0] == before[0] && after[1].is_encrypted, "{after:?}");

    let mut scratch = inline(16);
    scratch.context.extend(map(&[tls]));
    two.publish(&scratch).unwrap();
    assert_eq!(encrypted(&second), [true, true]);

    two.unpublish(&shared).unwrap();
    two.unstage(&shared).unwrap();
    of.objects.patch("secrets/addax-psk-node-2", json!({"data": {"psk": null}}));
    assert!(two.stage(&shared).unwrap_err().message().contains("entry psk"));
    assert_eq!(encrypted(&second), [true]);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn recurring_jobs_flush_or_freeze_a_mounted_file_system() {
    let of = Orchestrator::start();
    let run = |line: &str| of.cluster.cli(&Vec::from_iter(line.split(' '))).unwrap();
    let (kubelet, machine) = plugin(&of, "node-1", "one");
    let claim = of.create("a", 16, "", &[]);
    kubelet.start(&claim);
    let store = tempfile::tempdir().unwrap();
    run(&format!("backup-target create default vfs://{}", store.path().display()));
    for (job, options, reason, expected) in [
        ("hourly", "--task snapshot", "Synced", "Sync"),
        ("nightly", "--task backup --freeze", "Frozen", "Sync Freeze Thaw"),
    ] {
        let before = machine.changes().len();
        run(&format!("recurring-job create {job} --schedule @yearly --group default --retain 1 {options}"));
        run(&format!("recurring-job run-now {job}"));
        let snapshots = || json!(of.objects.list("snapshots", &json!({}))).to_string();
        wait(snapshots, |all| all.contains(&format!(r#""reason":"{reason}""#)));
        let mut changes = machine.changes().split_off(before);
        changes.retain(|name| ["Sync", "Freeze", "Thaw"].contains(&name.as_str()));
        assert_eq!(changes.join(" "), expected);
    }
    wait(|| of.objects.get("volumes/a").to_string(), |volume| !volume.contains(r#""addax.io/csi-freeze""#));
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn nodes_share_only_what_may_be_shared_and_freeze_for_groups() {
    let of = Orchestrator::start();
    let (one, first) = plugin(&of, "node-1", "one");
    let (two, second) = plugin(&of, "node-2", "two");
    let a = of.create("a", 16, "", &[]);
    let b = of.create("b", 16, "", &[]);
    one.start(&a);
    two.start(&b);
    // The deletion of a published volume stays pending through a restart of its pod, until DeleteVolume confirms it.
    of.objects.delete("volumes/b");
    two.stop(&b);
    two.start(&b);
    assert_eq!(of.attach(&a, "node-2").unwrap_err().code(), Code::FailedPrecondition);
    assert_eq!(two.stage(&a).unwrap_err().code(), Code::FailedPrecondition);
    assert_eq!(of.delete("a").unwrap_err().code(), Code::FailedPrecondition);
    let secrets = json!({csi_host_nqn("node-1"): "addax-csi-node-1"});
    assert_eq!(of.objects.get("engines/a-e")["spec"]["accessPolicy"]["hostSecrets"], secrets);

    let group = of.group("both", &["a", "b"]).unwrap();
    assert!(group.ready_to_use && group.snapshots.len() == 2);
    assert_eq!(of.group("both", &["b", "a"]).unwrap(), group);
    assert_eq!(of.group("both", &["a"]).unwrap_err().code(), Code::AlreadyExists);
    for machine in [first, second] {
        assert_eq!(machine.changes().iter().filter(|name| ["Freeze", "Thaw"].contains(&name.as_str())).count(), 2);
    }
    assert_eq!(of.delete_snapshot(&group.snapshots[0].snapshot_id).unwrap_err().code(), Code::InvalidArgument);
    two.stop(&b);

    let shared = of.create_from("shared", 16, &capability("block", Mode::MultiNodeMultiWriter), &[], None).unwrap();
    one.start(&shared);
    two.start(&shared);
    assert_eq!(of.group("raw", &["a", "shared"]).unwrap_err().code(), Code::FailedPrecondition);
    let request = pb::ControllerGetVolumeRequest { volume_id: "shared".into() };
    let status = of.answer(of.controller().controller_get_volume(request)).unwrap().status.unwrap();
    assert_eq!(status.published_node_ids, ["node-1", "node-2"]);
    one.stop(&shared);
    of.objects.until(
        "engines/shared-e",
        json!({"spec": {"nodeID": "node-2"}, "status": {"allowedHosts": [csi_host_nqn("node-2")]}}),
    );
    // The node that has left returns with a new handover, and the device of the other one stays current.
    let handovers = || {
        let volume = of.objects.get("volumes/shared");
        ["node-1", "node-2"].map(|node| volume["status"]["facts"]["caches"]["devices"][csi_host_nqn(node)].as_u64())
    };
    wait(handovers, |found| matches!(found, [Some(1..), Some(0)]));
    one.start(&shared);
    wait(handovers, |found| *found == [Some(0); 2]);
    one.stop(&shared);
    two.stop(&shared);
    one.stop(&a);

    assert_eq!(one.publish(&inline(65)).unwrap_err().code(), Code::InvalidArgument);
    one.publish(&inline(32)).unwrap();
    one.publish(&inline(32)).unwrap();
    assert_eq!(one.total(&inline(32)), 32 * MIB);
    // A foreign ticket makes the deletion fail. The pod stops anyway, and the plugin deletes the volume later.
    let volumes = of.answer(of.controller().list_volumes(pb::ListVolumesRequest::default())).unwrap().entries;
    let name = volumes.into_iter().map(|entry| entry.volume.unwrap().volume_id).find(|id| id.starts_with("inline-"));
    let attachment = format!("volumeattachments/{}", name.unwrap());
    of.objects.edit(&attachment, json!({"tickets": {"other": {"type": "api", "nodeID": "node-1"}}}));
    one.unpublish(&inline(32)).unwrap();
    of.objects.edit(&attachment, json!({"tickets": {"other": null}}));
    ["a", "b", "shared"].into_iter().for_each(|id| of.delete(id).unwrap());
    of.delete_group("both");
    of.nothing_is_left();
}

/// No NFS server runs here, so the test writes the status and the ticket of the server.
#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn nfs_clients_are_published_without_tickets_and_unmount_without_the_server() {
    let of = Orchestrator::start();
    let (one, first) = plugin(&of, "node-1", "one");
    let (two, second) = plugin(&of, "node-2", "two");
    let count = |machine: &Machine, change: &str| machine.changes().iter().filter(|name| *name == change).count();
    let report = |status: serde_json::Value| of.objects.patch("sharemanagers/rwx/status", json!({"status": status}));
    let mut claim = of.create_from("rwx", 16, &capability("", Mode::MultiNodeMultiWriter), &[], None).unwrap();
    let mount = pb::volume_capability::MountVolume { volume_mount_group: "7".into(), ..Default::default() };
    claim.capability.access_type = Some(pb::volume_capability::AccessType::Mount(mount));
    let direct = crate::calls::Claim { capability: writer(""), ..claim.clone() };

    // The embedded API server has no Services.
    let error = of.attach(&claim, "node-1").unwrap_err();
    assert!(error.message().contains("require Kubernetes"), "{error:?}");
    of.objects.create("sharemanagers/rwx", json!({"spec": {"address": "192.0.2.9", "port": 2049, "floating": true}}));
    let error = of.attach(&claim, "node-1").unwrap_err();
    assert!(error.message().contains("floating address, which version 0.3 has removed"), "{error:?}");
    let error = of.cluster.cli(&["volume", "share", "rwx", "--address", "192.0.2.9"]).unwrap_err();
    assert!(error.to_string().contains("only on Kubernetes"), "{error}");
    // This ShareManager stands in for one with the address of a Service.
    of.objects.edit("sharemanagers/rwx", json!({"floating": false}));
    of.attach(&direct, "node-1").unwrap();
    assert_eq!(of.attach(&claim, "node-2").unwrap_err().code(), Code::FailedPrecondition);

    // From here on, the ticket of node-1 represents that of the server.
    report(json!({"state": "running", "ownerID": "node-1", "clients": ["node-1", "node-2"], "size": 16 * MIB}));
    assert_eq!(two.stage(&claim).unwrap_err().code(), Code::FailedPrecondition);
    for kubelet in [&one, &two, &two] {
        kubelet.start(&claim);
    }
    assert_eq!(["MountNfs", "Bind", "Connect"].map(|change| count(&second, change)), [1, 1, 0]);
    assert_eq!((count(&first, "GiveToGroup"), one.total(&claim)), (1, 16 * MIB));
    assert_eq!(of.attach(&direct, "node-1").unwrap_err().code(), Code::FailedPrecondition);
    assert_eq!(one.unstage(&claim).unwrap_err().code(), Code::FailedPrecondition);

    report(json!({"clients": ["node-2"]}));
    one.stop(&claim);
    one.stop(&claim);
    assert_eq!(["Unmount", "AbortNfs"].map(|change| count(&first, change)), [2, 0]);
    assert!(of.objects.get("volumeattachments/rwx")["spec"]["tickets"]["csi-node-node-1"].is_object());
    let mut listed = of.answer(of.controller().list_volumes(pb::ListVolumesRequest::default())).unwrap().entries;
    assert_eq!(listed.remove(0).status.unwrap().published_node_ids, ["node-2"]);

    let stall = second.stall();
    report(json!({"state": "stopped", "ownerID": "", "clients": []}));
    let request = pb::NodeGetVolumeStatsRequest {
        volume_id: "rwx".into(),
        volume_path: two.target(&claim),
        ..Default::default()
    };
    let error = of.answer(two.client.clone().node_get_volume_stats(request)).unwrap_err();
    assert_eq!(error.code(), Code::Unavailable);
    assert!(error.message().contains("addax volume detach rwx --force"), "{error:?}");
    assert_eq!(count(&second, "InterruptNfs"), 0);
    of.cluster.cli(&["volume", "detach", "rwx", "--force", "--yes"]).unwrap();
    wait(|| count(&second, "InterruptNfs"), |count| *count > 1);
    // Kubernetes tries to publish the volume again while the pod exists.
    assert_eq!(of.attach(&claim, "node-2").unwrap_err().code(), Code::FailedPrecondition);
    two.unpublish(&claim).unwrap();
    two.unstage(&claim).unwrap();
    wait(|| of.attach(&claim, "node-2").is_ok(), |is_published| *is_published);
    of.detach(&claim, "node-2");
    assert_eq!(["Unmount", "AbortNfs"].map(|change| count(&second, change)), [1, 1]);
    drop(stall);

    of.detach(&direct, "node-1");
    of.delete("rwx").unwrap();
    of.nothing_is_left();
}
