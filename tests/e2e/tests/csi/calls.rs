//! The orchestrator's side: blocking calls to the plugins, and the controller plugin as a process.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Child;

use addax_proto::csi_v1 as pb;
use e2e::cluster::LocalCluster;
use e2e::objects::{Objects, wait};
use pb::controller_client::ControllerClient;
use pb::group_controller_client::GroupControllerClient;
use pb::node_client::NodeClient;
use pb::snapshot_metadata_client::SnapshotMetadataClient;
use pb::volume_capability::access_mode::Mode;
use pb::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use pb::volume_content_source::{SnapshotSource, Type, VolumeSource};
use serde_json::json;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

pub const MIB: i64 = 1 << 20;
pub type Pairs<'a> = &'a [(&'a str, &'a str)];

pub fn map(entries: Pairs<'_>) -> BTreeMap<String, String> {
    entries.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
}

/// A file system, or `block`.
pub fn capability(kind: &str, mode: Mode) -> pb::VolumeCapability {
    let access = match kind {
        "block" => AccessType::Block(BlockVolume {}),
        _ => AccessType::Mount(MountVolume { fs_type: kind.to_owned(), ..MountVolume::default() }),
    };
    pb::VolumeCapability { access_type: Some(access), access_mode: Some(AccessMode { mode: mode.into() }) }
}

pub fn writer(kind: &str) -> pb::VolumeCapability {
    capability(kind, Mode::SingleNodeMultiWriter)
}

pub fn of_snapshot(id: &str) -> Option<Type> {
    Some(Type::Snapshot(SnapshotSource { snapshot_id: id.to_owned() }))
}

pub fn of_volume(id: &str) -> Option<Type> {
    Some(Type::Volume(VolumeSource { volume_id: id.to_owned() }))
}

fn range(mib: i64) -> Option<pb::CapacityRange> {
    Some(pb::CapacityRange { required_bytes: mib * MIB, limit_bytes: 0 })
}

/// A volume as a pod requests it.
#[derive(Clone)]
pub struct Claim {
    pub id: String,
    pub capability: pb::VolumeCapability,
    pub context: BTreeMap<String, String>,
    pub secrets: BTreeMap<String, String>,
    pub read_only: bool,
}

/// A cluster of three nodes with a controller plugin.
pub struct Orchestrator {
    pub runtime: Runtime,
    pub objects: Objects,
    pub directory: tempfile::TempDir,
    process: Child,
    channel: Channel,
    pub cluster: LocalCluster,
}

impl Drop for Orchestrator {
    fn drop(&mut self) {
        // Fails only for a process that has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Orchestrator {
    pub fn start() -> Self {
        let cluster = LocalCluster::up_with(3, &["--disk-size", "4GiB"]).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let endpoint = format!("unix://{}/controller", directory.path().display());
        let log = std::fs::File::create(cluster.dir().join("log/csi-controller.log")).unwrap();
        let process =
            cluster.command(&["csi", "controller", "--endpoint", &endpoint]).unwrap().stderr(log).spawn().unwrap();
        let runtime = Runtime::new().unwrap();
        let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
        let channel = connect(&runtime, &endpoint);
        Self { runtime, objects, directory, process, channel, cluster }
    }

    pub fn answer<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
        self.runtime.block_on(call).map(Response::into_inner)
    }

    pub fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.channel.clone())
    }

    pub fn metadata(&self) -> SnapshotMetadataClient<Channel> {
        SnapshotMetadataClient::new(self.channel.clone())
    }

    pub fn groups(&self) -> GroupControllerClient<Channel> {
        GroupControllerClient::new(self.channel.clone())
    }

    pub fn create_from(
        &self,
        name: &str,
        mib: i64,
        capability: &pb::VolumeCapability,
        parameters: Pairs<'_>,
        source: Option<Type>,
    ) -> Result<Claim, Status> {
        let request = pb::CreateVolumeRequest {
            name: name.to_owned(),
            capacity_range: range(mib),
            volume_capabilities: vec![capability.clone()],
            parameters: map(parameters),
            volume_content_source: source.map(|source| pb::VolumeContentSource { r#type: Some(source) }),
            ..Default::default()
        };
        let made = self.answer(self.controller().create_volume(request))?.volume.unwrap();
        let id = made.volume_id;
        let context = made.volume_context;
        let secrets = map(&[("passphrase", "first")]);
        Ok(Claim { id, capability: capability.clone(), context, secrets, read_only: false })
    }

    pub fn create(&self, name: &str, mib: i64, kind: &str, parameters: Pairs<'_>) -> Claim {
        self.create_from(name, mib, &writer(kind), parameters, None).unwrap()
    }

    pub fn delete(&self, id: &str) -> Result<(), Status> {
        let request = pb::DeleteVolumeRequest { volume_id: id.to_owned(), ..Default::default() };
        self.answer(self.controller().delete_volume(request)).map(drop)
    }

    pub fn attach(&self, claim: &Claim, node: &str) -> Result<(), Status> {
        let request = pb::ControllerPublishVolumeRequest {
            volume_id: claim.id.clone(),
            node_id: node.to_owned(),
            volume_context: claim.context.clone(),
            volume_capability: Some(claim.capability.clone()),
            ..Default::default()
        };
        self.answer(self.controller().controller_publish_volume(request)).map(drop)
    }

    pub fn detach(&self, claim: &Claim, node: &str) {
        let request = pb::ControllerUnpublishVolumeRequest {
            volume_id: claim.id.clone(),
            node_id: node.to_owned(),
            ..Default::default()
        };
        self.answer(self.controller().controller_unpublish_volume(request)).unwrap();
    }

    pub fn expand(&self, claim: &Claim, mib: i64) -> Result<i64, Status> {
        let request = pb::ControllerExpandVolumeRequest {
            volume_id: claim.id.clone(),
            capacity_range: range(mib),
            ..Default::default()
        };
        Ok(self.answer(self.controller().controller_expand_volume(request))?.capacity_bytes)
    }

    pub fn snapshot(&self, name: &str, volume: &str) -> pb::Snapshot {
        let request =
            pb::CreateSnapshotRequest { name: name.into(), source_volume_id: volume.into(), ..Default::default() };
        self.answer(self.controller().create_snapshot(request)).unwrap().snapshot.unwrap()
    }

    pub fn delete_snapshot(&self, id: &str) -> Result<(), Status> {
        let request = pb::DeleteSnapshotRequest { snapshot_id: id.to_owned(), ..Default::default() };
        self.answer(self.controller().delete_snapshot(request)).map(drop)
    }

    pub fn group(&self, name: &str, volumes: &[&str]) -> Result<pb::VolumeGroupSnapshot, Status> {
        let source_volume_ids = volumes.iter().map(|id| (*id).to_owned()).collect();
        let request =
            pb::CreateVolumeGroupSnapshotRequest { name: name.into(), source_volume_ids, ..Default::default() };
        Ok(self.answer(self.groups().create_volume_group_snapshot(request))?.group_snapshot.unwrap())
    }

    pub fn delete_group(&self, id: &str) {
        let request = pb::DeleteVolumeGroupSnapshotRequest { group_snapshot_id: id.into(), ..Default::default() };
        self.answer(self.groups().delete_volume_group_snapshot(request)).unwrap();
    }

    /// Checks that only the trash holds data, that no inline volume is in it, and that it can be emptied.
    pub fn nothing_is_left(&self) {
        for kind in ["volumes", "snapshots", "volumeattachments", "engines", "replicas"] {
            self.objects.count(kind, json!({}), 0);
        }
        let trash = self.cluster.cli(&["trash", "ls"]).unwrap();
        assert!(!trash.contains("inline-"), "{trash}");
        self.cluster.cli(&["trash", "rm", "--all", "--yes"]).unwrap();
        self.objects.count("orphans", json!({}), 0);
    }

    /// The plugin of a node at an endpoint, once it has registered. It stages and publishes in `directory`.
    pub fn kubelet(&self, endpoint: &str, directory: &Path) -> Kubelet<'_> {
        let client = NodeClient::new(connect(&self.runtime, endpoint));
        let info = || self.answer(client.clone().node_get_info(pb::NodeGetInfoRequest::default()));
        let node = wait(info, Result::is_ok).unwrap().node_id;
        Kubelet { of: self, client, directory: directory.display().to_string(), node }
    }
}

fn connect(runtime: &Runtime, endpoint: &str) -> Channel {
    wait(|| runtime.block_on(Endpoint::from_shared(endpoint.to_owned()).unwrap().connect()), Result::is_ok).unwrap()
}

/// Calls a node's plugin.
pub struct Kubelet<'a> {
    of: &'a Orchestrator,
    pub client: NodeClient<Channel>,
    directory: String,
    pub node: String,
}

impl Kubelet<'_> {
    pub fn staging(&self, claim: &Claim) -> String {
        format!("{}/{}-staging", self.directory, claim.id)
    }

    pub fn target(&self, claim: &Claim) -> String {
        format!("{}/{}", self.directory, claim.id)
    }

    pub fn stage(&self, claim: &Claim) -> Result<(), Status> {
        let request = pb::NodeStageVolumeRequest {
            volume_id: claim.id.clone(),
            staging_target_path: self.staging(claim),
            volume_capability: Some(claim.capability.clone()),
            secrets: claim.secrets.clone(),
            volume_context: claim.context.clone(),
            ..Default::default()
        };
        self.of.answer(self.client.clone().node_stage_volume(request)).map(drop)
    }

    pub fn publish(&self, claim: &Claim) -> Result<(), Status> {
        let request = pb::NodePublishVolumeRequest {
            volume_id: claim.id.clone(),
            staging_target_path: self.staging(claim),
            target_path: self.target(claim),
            volume_capability: Some(claim.capability.clone()),
            volume_context: claim.context.clone(),
            readonly: claim.read_only,
            ..Default::default()
        };
        self.of.answer(self.client.clone().node_publish_volume(request)).map(drop)
    }

    pub fn unpublish(&self, claim: &Claim) -> Result<(), Status> {
        let request = pb::NodeUnpublishVolumeRequest { volume_id: claim.id.clone(), target_path: self.target(claim) };
        self.of.answer(self.client.clone().node_unpublish_volume(request)).map(drop)
    }

    pub fn unstage(&self, claim: &Claim) -> Result<(), Status> {
        let request =
            pb::NodeUnstageVolumeRequest { volume_id: claim.id.clone(), staging_target_path: self.staging(claim) };
        self.of.answer(self.client.clone().node_unstage_volume(request)).map(drop)
    }

    /// Expands the volume at the controller and then on this node.
    pub fn expand(&self, claim: &Claim, mib: i64) {
        assert_eq!(self.of.expand(claim, mib).unwrap(), mib * MIB);
        let volume_id = claim.id.clone();
        let volume_path = self.target(claim);
        let request =
            pb::NodeExpandVolumeRequest { volume_id, volume_path, capacity_range: range(mib), ..Default::default() };
        assert_eq!(self.of.answer(self.client.clone().node_expand_volume(request)).unwrap().capacity_bytes, mib * MIB);
    }

    /// The total capacity in bytes.
    pub fn total(&self, claim: &Claim) -> i64 {
        let request = pb::NodeGetVolumeStatsRequest {
            volume_id: claim.id.clone(),
            volume_path: self.target(claim),
            ..Default::default()
        };
        self.of.answer(self.client.clone().node_get_volume_stats(request)).unwrap().usage[0].total
    }

    /// Makes all calls needed to start a pod, and returns the volume's path.
    pub fn start(&self, claim: &Claim) -> String {
        self.of.attach(claim, &self.node).unwrap();
        self.stage(claim).unwrap();
        self.publish(claim).unwrap();
        self.target(claim)
    }

    pub fn stop(&self, claim: &Claim) {
        self.unpublish(claim).unwrap();
        self.unstage(claim).unwrap();
        self.of.detach(claim, &self.node);
    }
}

/// An inline volume of `mib` MiB.
pub fn inline(mib: u32) -> Claim {
    let context = map(&[("csi.storage.k8s.io/ephemeral", "true"), ("size", &format!("{mib}Mi"))]);
    Claim {
        id: format!("csi-{}", "a".repeat(64)),
        capability: writer(""),
        context,
        secrets: map(&[]),
        read_only: false,
    }
}
