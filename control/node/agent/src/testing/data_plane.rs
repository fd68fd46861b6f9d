//! A fake data plane for tests. It implements the methods that the agent uses, records calls, and supports fault
//! injection.
//!
//! Disk contents are kept in the [`Fabric`], keyed by file path, so that they outlive a fake data plane. Only the
//! metadata that identifies the lvstore is written to the files themselves.
//!
//! Sessions are created by tests ([`FakePlane::connect`]) or by `bdev_nvme_attach_controller` on any fake data plane in
//! the same [`Fabric`]. Allow-lists are enforced as on a real target.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use addax_proto::engine_v1 as pb;
use blobstore_format::SuperBlock;
use blobstore_format::directory::{Directory, DirectoryPage};
use blobstore_format::geometry::{Geometry, Plan};
use blobstore_format::lvs::StoreNames;
use blobstore_format::superblock::BsType;
use blobstore_format::{BlobId, Metadata};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use mirror_core::format::{META_BLOCK_BYTES, ReplicaState, Superblock};

use crate::disk::{DiskState, Disks};
use crate::membership_store::mirror_to_config;
use crate::rpc::{Framer, MirrorConfig};
use crate::state::meta_lvol_name;

type Answer = Result<Value, (i64, String)>;

/// Name and text of each key, by RPC parameter.
pub(crate) type FakeKeys = BTreeMap<&'static str, (String, String)>;

/// A subsystem of a fake data plane.
#[derive(Clone, Debug, Default)]
pub(crate) struct FakeSubsystem {
    pub(crate) hosts: BTreeSet<String>,
    /// Keys with which each host must authenticate.
    pub(crate) keys: BTreeMap<String, FakeKeys>,
    pub(crate) sessions: Vec<String>,
    pub(crate) listeners: Vec<Value>,
    pub(crate) namespaces: Vec<Value>,
}

/// A mirror of a fake data plane.
#[derive(Clone, Debug)]
pub(crate) struct FakeMirror {
    pub(crate) state: String,
    pub(crate) config: Value,
    pub(crate) legs: Vec<Value>,
    pub(crate) pending: Option<Value>,
    pub(crate) next_update: u64,
    pub(crate) hosts_must_detach: bool,
    pub(crate) verdict_wait: Option<Value>,
}

/// An lvol on a fake disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct FakeLvol {
    pub(crate) uuid: String,
    pub(crate) size: u64,
    pub(crate) clusters: u64,
    pub(crate) label: String,
    pub(crate) is_droppable: bool,
}

/// An lvstore on a fake disk.
#[derive(Clone, Debug)]
pub(crate) struct FakeStore {
    pub(crate) uuid: String,
    pub(crate) name: String,
    pub(crate) clusters: u64,
    pub(crate) lvols: BTreeMap<String, FakeLvol>,
}

impl FakeStore {
    /// Returns the lvstore layout for a device of the given size.
    pub(crate) fn geometry(device_size: u64) -> Geometry {
        let plan = Plan {
            device_size,
            block_size: 4096,
            physical_block_size: 4096,
            cluster_size: 1 << 20,
            md_page_size: 0,
            md_pages: 64,
        };
        Geometry::plan(&plan).and_then(|geometry| geometry.with_journal(8)?.with_redundancy()).unwrap()
    }

    /// Returns a super block whose directory lists the first segment of metadata pages.
    pub(crate) fn super_block(geometry: &Geometry) -> SuperBlock {
        let mut directory = Directory::new(DirectoryPage::default(), geometry).unwrap();
        directory.set(0, [1, 2]);
        let mut super_block = geometry.super_block(BsType::LVOLSTORE);
        super_block.directory = directory.pages()[0].clone();
        super_block
    }

    /// Writes the metadata that identifies the lvstore to a file.
    pub(crate) fn write_names(&self, path: &Path) {
        use std::os::unix::fs::FileExt;
        let file = std::fs::File::options().write(true).open(path).unwrap();
        let geometry = Self::geometry(file.metadata().unwrap().len());
        let names = StoreNames { name: self.name.clone(), uuid: self.uuid.parse().unwrap() };
        let mut blob = Metadata::new(BlobId::from_page(0), false);
        blob.xattrs = names.xattrs().unwrap();
        let mut super_block = Self::super_block(&geometry);
        super_block.super_blob = blob.id;
        file.write_all_at(&blob.emit().unwrap()[0].emit(), geometry.page_offset(0)).unwrap();
        file.write_all_at(&super_block.emit(), 0).unwrap();
    }
}

/// Creates a file-backed disk named `d` and waits until it is ready.
pub(crate) async fn ready_disk(disks: &Disks, path: &Path) {
    let put = pb::PutDiskRequest {
        name: "d".to_owned(),
        kind: pb::DiskKind::File.into(),
        path: path.display().to_string(),
        size_bytes: 64 << 20,
        create: true,
        ..pb::PutDiskRequest::default()
    };
    disks.put(put).await.unwrap();
    let mut state = disks.state("d");
    let ready = state.wait_for(|state| matches!(state, DiskState::Ready(_)));
    tokio::time::timeout(Duration::from_secs(30), ready).await.unwrap().unwrap();
}

/// Disk contents, by file path.
pub(crate) type FakeDisks = Arc<Mutex<BTreeMap<String, FakeStore>>>;

#[derive(Debug, Default)]
pub(crate) struct FakeState {
    pub(crate) instance: String,
    pub(crate) disks: FakeDisks,
    /// Paths of the open base devices, by device.
    pub(crate) bases: BTreeMap<String, String>,
    pub(crate) bdevs: BTreeMap<String, Value>,
    pub(crate) subsystems: BTreeMap<String, FakeSubsystem>,
    pub(crate) controllers: BTreeMap<String, Value>,
    /// The idle time of every subsystem.
    pub(crate) idle_ns: u64,
    /// The result of `addax_nvmf_set_outdated_hosts`.
    pub(crate) outdated_devices: BTreeMap<String, engine_rpc::nvme::OutdatedDevice>,
    /// Paths of keys, by their names.
    pub(crate) keyring: BTreeMap<String, String>,
    pub(crate) mirrors: BTreeMap<String, FakeMirror>,
    pub(crate) events: Vec<Value>,
    /// Every call, in order: method and parameters.
    pub(crate) calls: Vec<(String, Value)>,
    /// Methods that fail, with their error code and message.
    pub(crate) failing: BTreeMap<String, (i64, String)>,
    /// Methods whose next call fails.
    pub(crate) failing_once: BTreeSet<String>,
    /// Whether removing a host returns immediately and leaves its sessions to drain later.
    pub(crate) lingering: bool,
    /// Whether its initiators have lost their targets.
    pub(crate) lost: bool,
    /// Whether the data plane is waiting for `framework_start_init`.
    pub(crate) starting: bool,
    /// Whether it behaves like SPDK's target, which lacks the `addax_*` methods.
    pub(crate) is_spdk: bool,
    /// Whether its lvstores have space for a checksum table, and whether they have the table.
    pub(crate) fits_checksums: bool,
    pub(crate) has_checksums: bool,
    /// Whether it reports version 0.1.0.
    pub(crate) is_version_0_1: bool,
    /// The damaged lvols of every lvstore.
    pub(crate) damaged: Vec<engine_rpc::lvol::DamagedLvol>,
    /// Number of clusters that the deletion of a snapshot has yet to copy.
    pub(crate) unmerged: u64,
    /// The numbers of writes, unmaps and failed commands of every bdev.
    pub(crate) io_counts: [u64; 3],
    /// Contents of the reachable metadata areas, by replica name or lvol UUID. All others read as zeroes.
    pub(crate) metas: BTreeMap<String, Vec<u8>>,
}

/// A fake network that maps listen addresses to fake data planes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fabric {
    pub(crate) disks: FakeDisks,
    /// Superblocks that engines wrote to the metadata areas of replicas.
    superblocks: Arc<Mutex<BTreeMap<String, Superblock>>>,
    targets: Arc<Mutex<BTreeMap<String, FakePlane>>>,
}

impl Fabric {
    /// Clears all superblocks, as if the replicas had only been used by engines without metadata areas.
    pub(crate) fn forget_superblocks(&self) {
        self.superblocks.lock().unwrap().clear();
    }
}

#[derive(Clone, Debug)]
pub(crate) struct FakePlane {
    pub(crate) state: Arc<Mutex<FakeState>>,
    pub(crate) changed: Arc<Notify>,
    pub(crate) socket: PathBuf,
    fabric: Fabric,
    life: CancellationToken,
}

impl FakePlane {
    /// Serves on a socket in `dir`.
    pub(crate) fn serve(dir: &Path, fabric: Fabric) -> Self {
        let socket = dir.join("rpc.sock");
        let _ = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket).unwrap();
        let instance = uuid::Uuid::new_v4().to_string();
        let state = FakeState { instance, disks: fabric.disks.clone(), ..FakeState::default() };
        let plane = Self {
            state: Arc::new(Mutex::new(state)),
            changed: Arc::default(),
            socket,
            fabric,
            life: CancellationToken::new(),
        };
        tokio::spawn(plane.clone().accept(listener));
        plane
    }

    /// Closes all connections, as a process crash does.
    pub(crate) fn kill(&self) {
        self.life.cancel();
        let _ = std::fs::remove_file(&self.socket);
    }

    async fn accept(self, listener: UnixListener) {
        loop {
            tokio::select! {
                () = self.life.cancelled() => return,
                stream = listener.accept() => {
                    tokio::spawn(self.clone().connection(stream.unwrap().0));
                }
            }
        }
    }

    async fn connection(self, stream: UnixStream) {
        let (mut read, write) = stream.into_split();
        let write = Arc::new(tokio::sync::Mutex::new(write));
        let mut framer = Framer::new();
        let mut chunk = vec![0_u8; 4096];
        loop {
            let count = tokio::select! {
                () = self.life.cancelled() => return,
                count = read.read(&mut chunk) => count.unwrap_or(0),
            };
            if count == 0 {
                return;
            }
            framer.push(&chunk[..count]);
            while let Some(request) = framer.next_value().unwrap() {
                let plane = self.clone();
                let write = write.clone();
                tokio::spawn(async move {
                    let answer = tokio::select! {
                        () = plane.life.cancelled() => return,
                        answer = plane.answer(&request) => answer,
                    };
                    let body = match answer {
                        Ok(result) => json!({"jsonrpc": "2.0", "id": request["id"], "result": result}),
                        Err((code, message)) => {
                            json!({"jsonrpc": "2.0", "id": request["id"], "error": {"code": code, "message": message}})
                        }
                    };
                    let _ = write.lock().await.write_all(format!("{body}\n").as_bytes()).await;
                });
            }
        }
    }

    async fn answer(&self, request: &Value) -> Answer {
        let method = request["method"].as_str().unwrap().to_owned();
        let params = request["params"].clone();
        {
            let mut state = self.state.lock().unwrap();
            state.calls.push((method.clone(), params.clone()));
            if let Some(failure) = state.failing.get(&method) {
                return Err(failure.clone());
            }
            if state.failing_once.remove(&method) {
                return Err((-5, "Input/output error".to_owned()));
            }
            if state.is_spdk && method.starts_with("addax_") {
                return Err((-32601, "Method not found".to_owned()));
            }
        }
        let answer = match method.as_str() {
            "addax_wait_events" => self.wait_events(&params).await,
            "addax_mirror_close" => self.close_mirror(&params).await,
            "addax_mirror_expand" => self.expand_mirror(&params).await,
            "bdev_nvme_attach_controller" => self.attach(&params),
            "addax_mirror_read_metadata" => self.read_meta(&method, &params),
            "addax_mirror_create" => {
                self.write_superblocks(&params);
                self.state.lock().unwrap().call(&method, &params)
            }
            _ => self.state.lock().unwrap().call(&method, &params),
        };
        self.changed.notify_waiters();
        answer
    }

    /// Writes superblocks as a mirror would. The write-intent bitmap is never written, so every region counts as dirty.
    fn write_superblocks(&self, params: &Value) {
        let config: MirrorConfig = serde_json::from_value(params["config"].clone()).unwrap();
        let record = mirror_to_config(&config).unwrap();
        let geometry = mirror_core::format::Geometry::for_volume(config.size / 4096, 4096).unwrap();
        for leg in params["legs"].as_array().unwrap().iter().filter(|leg| !leg["meta_bdev_name"].is_null()) {
            let certain = params["hosts_must_detach"] == json!(false) && leg["changed"] != json!(true);
            let instance = leg["boot_id"].as_str().filter(|_| certain).unwrap_or_default().to_owned();
            let replica = leg["replica"].as_str().unwrap();
            let superblock = Superblock {
                volume: mirror_core::VolumeId::new(params["volume"].as_str().unwrap()).unwrap(),
                replica: mirror_core::ReplicaId::new(replica).unwrap(),
                record: record.clone(),
                block_size: 4096,
                region_blocks: geometry.region_blocks(),
                state: ReplicaState::Member,
                instance,
                checkpoint: Default::default(),
                unrecorded: 0,
                sequence: 1,
            };
            self.fabric.superblocks.lock().unwrap().insert(replica.to_owned(), superblock);
        }
    }

    /// Returns the metadata set by a test or, if there is none, the superblock written by an engine.
    fn read_meta(&self, method: &str, params: &Value) -> Answer {
        let mut state = self.state.lock().unwrap();
        // `m.<volume>.<replica>.<epoch>n2`; anything else is an lvol.
        let replica = params["bdev_name"].as_str().unwrap().split('.').nth(2);
        let superblock = replica.and_then(|replica| self.fabric.superblocks.lock().unwrap().get(replica).cloned());
        let Some(superblock) = superblock.filter(|_| state.metas.is_empty()) else { return state.call(method, params) };
        let mut area = vec![0; params["blocks"].as_u64().unwrap() as usize * META_BLOCK_BYTES];
        area[..META_BLOCK_BYTES].copy_from_slice(&superblock.encode().unwrap());
        Ok(json!({"data": base64::Engine::encode(&base64::engine::general_purpose::STANDARD, area)}))
    }

    fn attach(&self, params: &Value) -> Answer {
        let target = {
            let key = address_key(&params["traddr"], &params["trsvcid"]);
            self.fabric.targets.lock().unwrap().get(&key).cloned()
        };
        let target = target.ok_or((-5, "Input/output error".to_owned()))?;
        let host = params["hostnqn"].as_str().unwrap();
        let texts = |keys: &FakeKeys| keys.iter().map(|(kind, (_, text))| (*kind, text.clone())).collect::<Vec<_>>();
        let shown = texts(&self.state.lock().unwrap().keys_of(params));
        let subsystem = target.state.lock().unwrap().subsystems.get(params["subnqn"].as_str().unwrap()).cloned();
        let is_proven = subsystem.and_then(|found| found.keys.get(host).map(texts)).unwrap_or_default() == shown;
        if target.life.is_cancelled() || !is_proven || !target.connect(params["subnqn"].as_str().unwrap(), host) {
            return Err((-5, "Input/output error".to_owned()));
        }
        let name = params["name"].as_str().unwrap();
        let nsids: BTreeSet<u64> = {
            let target = target.state.lock().unwrap();
            let namespaces = &target.subsystems[params["subnqn"].as_str().unwrap()].namespaces;
            namespaces.iter().map(|namespace| namespace["nsid"].as_u64().unwrap()).collect()
        };
        let mut state = self.state.lock().unwrap();
        state.controllers.insert(name.to_owned(), params.clone());
        let devices: Vec<String> = nsids.iter().map(|nsid| format!("{name}n{nsid}")).collect();
        for device in &devices {
            let bdev = json!({"name": device, "product_name": "NVMe disk", "block_size": 4096, "num_blocks": 256});
            state.bdevs.insert(device.clone(), bdev);
        }
        Ok(json!(devices))
    }

    /// Connects a host. Returns false if the host is not allowed.
    pub(crate) fn connect(&self, nqn: &str, host: &str) -> bool {
        let mut state = self.state.lock().unwrap();
        match state.subsystems.get_mut(nqn) {
            Some(subsystem) if subsystem.hosts.contains(host) => {
                subsystem.sessions.push(host.to_owned());
                true
            }
            _ => false,
        }
    }

    /// Ends the remaining sessions of a subsystem.
    pub(crate) fn drain(&self, nqn: &str) {
        self.state.lock().unwrap().subsystems.get_mut(nqn).unwrap().sessions.clear();
        self.changed.notify_waiters();
    }

    /// Registers a listen address, so that other fake data planes can reach this one.
    pub(crate) fn listen_at(&self, traddr: &str, trsvcid: u16) {
        let key = format!("{traddr}:{trsvcid}");
        self.fabric.targets.lock().unwrap().insert(key, self.clone());
    }

    /// Makes a target from another fabric reachable from this data plane.
    pub(crate) fn reach(&self, target: &Self, traddr: &str, trsvcid: u16) {
        self.fabric.targets.lock().unwrap().insert(format!("{traddr}:{trsvcid}"), target.clone());
    }

    /// Waits until a condition is true.
    pub(crate) async fn wait_until(&self, what: &str, mut holds: impl FnMut(&FakeState) -> bool) {
        let wait = async {
            loop {
                let notified = self.changed.notified();
                if holds(&self.state.lock().unwrap()) {
                    return;
                }
                let _ = tokio::time::timeout(Duration::from_millis(20), notified).await;
            }
        };
        let late = tokio::time::timeout(Duration::from_secs(30), wait).await;
        assert!(late.is_ok(), "never: {what}; state {:#?}", self.state.lock().unwrap());
    }

    /// Makes the mirror request a membership update.
    pub(crate) fn request_membership_update(&self, name: &str, change: impl FnOnce(&mut Value)) {
        {
            let mut state = self.state.lock().unwrap();
            let mut next = state.mirrors[name].config.clone();
            change(&mut next);
            state.propose(name, next);
        }
        self.changed.notify_waiters();
    }

    async fn wait_events(&self, params: &Value) -> Answer {
        let after = usize::try_from(params["after"].as_u64().unwrap()).unwrap();
        let wait = Duration::from_millis(params["timeout_ms"].as_u64().unwrap());
        let poll = async {
            loop {
                let notified = self.changed.notified();
                {
                    let state = self.state.lock().unwrap();
                    if state.events.len() > after {
                        return json!({"events": &state.events[after..], "next": state.events.len()});
                    }
                }
                let _ = tokio::time::timeout(Duration::from_millis(20), notified).await;
            }
        };
        Ok(tokio::time::timeout(wait, poll).await.unwrap_or_else(|_| json!({"events": [], "next": after})))
    }

    async fn close_mirror(&self, params: &Value) -> Answer {
        let name = params["name"].as_str().unwrap();
        if !self.state.lock().unwrap().mirrors.contains_key(name) {
            return Err((-19, "No such device".to_owned()));
        }
        self.request_membership_update(name, |next| next["clean"] = json!(true));
        self.updated(name, |mirror| mirror.state = "closed".to_owned()).await;
        Ok(json!(true))
    }

    /// Like the real mirror, requires all in-sync replicas to be listed, and records the new size before responding.
    async fn expand_mirror(&self, params: &Value) -> Answer {
        let name = params["name"].as_str().unwrap();
        let config = self.state.lock().unwrap().mirrors.get(name).map(|mirror| mirror.config.clone());
        let config = config.ok_or((-19, "No such device".to_owned()))?;
        let named = params["replicas"].as_array().unwrap();
        let missing = config["in_sync"].as_array().unwrap().iter().any(|member| !named.contains(member));
        if missing || !config["rebuilding"].as_array().unwrap().is_empty() {
            return Err((-16, "a member has no room, or a replica is being rebuilt".to_owned()));
        }
        self.request_membership_update(name, |next| {
            next["size"] = params["size_bytes"].clone();
            next["config_number"] = json!(next["config_number"].as_u64().unwrap() + 1);
        });
        match self.updated(name, |mirror| mirror.state.clone()).await.as_str() {
            "open" => Ok(json!(true)),
            _ => Err((-19, "No such device".to_owned())),
        }
    }

    /// Waits until the mirror's membership update has completed.
    async fn updated<T>(&self, name: &str, then: impl FnOnce(&mut FakeMirror) -> T) -> T {
        loop {
            let notified = self.changed.notified();
            {
                let mut state = self.state.lock().unwrap();
                let mirror = state.mirrors.get_mut(name).unwrap();
                if mirror.pending.is_none() {
                    return then(mirror);
                }
            }
            let _ = tokio::time::timeout(Duration::from_millis(20), notified).await;
        }
    }
}

fn address_key(traddr: &Value, trsvcid: &Value) -> String {
    format!("{}:{}", traddr.as_str().unwrap(), trsvcid.as_str().unwrap())
}

impl FakeState {
    /// Queues a mirror's request for a membership update.
    fn propose(&mut self, name: &str, next: Value) {
        let mirror = self.mirrors.get_mut(name).unwrap();
        let pending = json!({"update": mirror.next_update, "next": next, "reason": "test"});
        mirror.next_update += 1;
        mirror.pending = Some(pending.clone());
        let mut event = pending;
        event["type"] = json!("membership_update");
        event["name"] = json!(name);
        self.event(event);
    }

    pub(crate) fn event(&mut self, mut event: Value) {
        event["seq"] = json!(self.events.len() + 1);
        self.events.push(event);
    }

    /// Returns the methods called so far whose names contain `part`.
    pub(crate) fn called(&self, part: &str) -> Vec<String> {
        self.calls.iter().map(|(method, _)| method.clone()).filter(|method| method.contains(part)).collect()
    }

    fn keys_of(&self, params: &Value) -> FakeKeys {
        let key = |kind| {
            let name = params[kind].as_str()?;
            Some((kind, (name.to_owned(), std::fs::read_to_string(&self.keyring[name]).unwrap())))
        };
        ["dhchap_key", "dhchap_ctrlr_key", "psk"].into_iter().filter_map(key).collect()
    }

    /// Counts references to a key. SPDK's target keeps a reference to the keys of its hosts.
    fn uses_of(&self, key: &str) -> usize {
        let all = self.subsystems.values().flat_map(|subsystem| subsystem.keys.values()).flat_map(FakeKeys::values);
        all.filter(|(name, _)| self.is_spdk && name == key).count()
    }

    fn subsystem(&mut self, nqn: &Value) -> Result<&mut FakeSubsystem, (i64, String)> {
        let nqn = nqn.as_str().unwrap();
        let absent = || (-32602, format!("Subsystem with NQN '{nqn}' not found"));
        self.subsystems.get_mut(nqn).ok_or_else(absent)
    }

    fn call(&mut self, method: &str, params: &Value) -> Answer {
        let yes = Ok(json!(true));
        let name = params["name"].as_str().unwrap_or_default().to_owned();
        match method {
            "rpc_get_methods" if params["current"] == json!(true) && self.starting => {
                Ok(json!(["framework_start_init"]))
            }
            "rpc_get_methods" if self.is_spdk => Ok(json!(["spdk_get_version"])),
            "rpc_get_methods" => Ok(json!(["spdk_get_version", "addax_get_info"])),
            "bdev_nvme_set_options" if self.starting => yes,
            "framework_start_init" if self.starting => {
                self.starting = false;
                yes
            }
            _ if self.starting => Err((-1, "Method may only be called after framework is initialized".to_owned())),
            "addax_lvol_prepare_delete" => {
                let most = params["max_clusters"].as_u64().unwrap();
                self.unmerged = self.unmerged.saturating_sub(most);
                let next = (self.unmerged > 0).then(|| params["first_cluster"].as_u64().unwrap() + most);
                Ok(json!({"next_cluster": next}))
            }
            "addax_lvol_enable_checksums" if !self.fits_checksums => Err((-28, "No space left on device".to_owned())),
            "addax_lvol_enable_checksums" => {
                self.has_checksums = true;
                yes
            }
            "addax_lvol_set_checksums" => yes,
            "addax_lvol_verify" => Ok(json!({"read_bytes": 4096, "failed_blocks": 0, "unknown_blocks": 0})),
            "bdev_examine" | "addax_lvol_abandon" | "addax_nvmf_set_psk" | "addax_set_qos" => yes,
            // Every cluster of the lvol counts as shared.
            "addax_lvol_flatten" => Ok(json!({"next_cluster": params["max_clusters"]})),
            "addax_lvol_preallocate" | "addax_lvol_grow_lvstore_to_limit" => yes,
            "addax_mirror_configure" | "addax_set_rebuild_limit" => yes,
            "addax_ublk_attach_disk" => Ok(json!({"ublk_device": "/dev/ublkb0"})),
            "ublk_get_disks" => {
                let last = self.calls.iter().rfind(|(method, _)| method.starts_with("addax_ublk"));
                let attached = last.filter(|(method, _)| method == "addax_ublk_attach_disk");
                let disk = attached
                    .map(|(_, call)| json!({"ublk_device": "/dev/ublkb0", "id": 0, "bdev_name": call["bdev_name"]}));
                Ok(disk.into_iter().collect())
            }
            "addax_ublk_detach_disk" | "addax_lvol_watch_disk" | "addax_spdk_export_bdev" => yes,
            "addax_lvol_flush_disk" => Ok(json!({})),
            "addax_nbd_remove_export" | "addax_spdk_unexport_bdev" => Err((-19, "No such device".to_owned())),
            "addax_nvmf_set_outdated_hosts" => Ok(json!(self.outdated_devices)),
            "addax_nvmf_get_idle_ns" => Ok(json!(self.idle_ns)),
            "keyring_file_add_key" => {
                self.keyring.insert(name, params["path"].as_str().unwrap().to_owned());
                yes
            }
            "keyring_file_remove_key" => self.keyring.remove(&name).map_or(Err((-126, "No key".to_owned())), |_| yes),
            "keyring_get_keys" => {
                Ok(self.keyring.keys().map(|name| json!({"name": name, "refcnt": 1 + self.uses_of(name)})).collect())
            }
            "spdk_get_version" => Ok(json!({"version": "fake 1"})),
            "framework_wait_init" | "nvmf_create_transport" => yes,
            "addax_get_info" => {
                let version = if self.is_version_0_1 { "0.1.0" } else { "0" };
                let mut data_plane = engine_rpc::DataPlane::default();
                data_plane.capabilities.push(engine_rpc::Capability::DroppableLvols);
                Ok(json!({"engine_incarnation": self.instance, "version": version, "data_plane": data_plane}))
            }
            _ if method.starts_with("addax_mirror_gate_") => Ok(json!({"state": "closed"})),
            "addax_get_liveness" => Ok(json!({})),
            "nvmf_get_transports" => Ok(json!([])),
            "bdev_get_iostat" => {
                let [writes, unmaps, errors] = self.io_counts;
                Ok(
                    json!({"bdevs": [{"num_write_ops": writes, "num_unmap_ops": unmaps, "io_error": {"error": errors}}]}),
                )
            }
            "bdev_get_bdevs" if params.is_null() => Ok(self.all_bdevs().into_values().collect()),
            "bdev_get_bdevs" => match self.all_bdevs().remove(&name) {
                Some(bdev) => Ok(json!([bdev])),
                None => Err((-19, "No such device".to_owned())),
            },
            "bdev_uring_create" => {
                let path = params["filename"].as_str().unwrap();
                let length = std::fs::metadata(path).unwrap().len();
                let bdev =
                    json!({"name": name, "product_name": "file", "block_size": 4096, "num_blocks": length / 4096});
                self.bdevs.insert(name.clone(), bdev);
                // Disks are keyed by path. A /proc file descriptor link resolves to the file's most recent path.
                let target = std::fs::read_link(path).map_or(path.to_owned(), |target| target.display().to_string());
                self.bases.insert(name.clone(), target.trim_end_matches(" (deleted)").to_owned());
                Ok(json!(name))
            }
            "bdev_uring_delete" => match self.bdevs.remove(&name) {
                Some(_) => {
                    self.bases.remove(&name);
                    yes
                }
                None => Err((-19, "No such device".to_owned())),
            },
            "addax_lvol_get_activity" => Ok(json!({})),
            "addax_lvol_delete_damaged" => {
                self.damaged.retain(|lvol| params["blob_id"] != lvol.blob_id);
                yes
            }
            "bdev_wait_for_examine" | "bdev_uring_rescan" => yes,
            _ if method.starts_with("bdev_lvol_") || method.starts_with("addax_lvol_") => {
                self.call_lvol(method, params)
            }
            "bdev_nvme_detach_controller" => match self.controllers.remove(&name) {
                Some(_) => {
                    self.bdevs.retain(|device, _| !["n1", "n2"].iter().any(|ns| *device == format!("{name}{ns}")));
                    yes
                }
                None => Err((-19, "No such device".to_owned())),
            },
            "bdev_nvme_reset_controller" => match self.controllers.contains_key(&name) {
                true => yes,
                false => Err((-19, "No such device".to_owned())),
            },
            "bdev_nvme_get_controllers" => {
                let state = if self.lost { "reconnect_is_delayed" } else { "enabled" };
                Ok(self.controllers.keys().map(|name| json!({"name": name, "ctrlrs": [{"state": state}]})).collect())
            }
            _ if method.starts_with("nvmf_") => self.call_nvmf(method, params),
            _ => self.call_mirror(method, params, &name),
        }
    }

    /// Every device by each of its names, lvols included.
    fn all_bdevs(&self) -> BTreeMap<String, Value> {
        let mut all = self.bdevs.clone();
        let disks = self.disks.lock().unwrap();
        // A remote device has the size of its lvol. `m.<volume>.<replica>.<epoch>n1` is the data and `n2` is the
        // metadata area.
        for (name, bdev) in &mut all {
            let Some(replica) = name.strip_prefix("m.").and_then(|rest| rest.split('.').nth(1)) else { continue };
            let lvol = if name.ends_with("n2") { meta_lvol_name(replica) } else { replica.to_owned() };
            if let Some(found) = disks.values().find_map(|store| store.lvols.get(&lvol)) {
                bdev["num_blocks"] = json!(found.size / 4096);
            }
        }
        for store in self.bases.values().filter_map(|path| disks.get(path)) {
            for (name, lvol) in &store.lvols {
                let bdev = json!({"name": lvol.uuid, "uuid": lvol.uuid, "product_name": "Logical Volume",
                    "block_size": 4096, "num_blocks": lvol.size / 4096});
                all.insert(lvol.uuid.clone(), bdev.clone());
                all.insert(format!("{}/{name}", store.name), bdev);
            }
        }
        all
    }

    fn call_lvol(&mut self, method: &str, params: &Value) -> Answer {
        let absent = || (-19, "No such device".to_owned());
        let mut disks = self.disks.lock().unwrap();
        match method {
            "bdev_lvol_get_lvstores" => {
                let entry = |(base, path): (&String, &String)| {
                    let store = disks.get(path)?;
                    let taken: u64 = store.lvols.values().map(|lvol| lvol.clusters).sum();
                    Some(json!({"uuid": store.uuid, "name": store.name, "base_bdev": base, "block_size": 4096,
                        "total_data_clusters": store.clusters, "free_clusters": store.clusters - taken,
                        "addax_redundant": true, "addax_checksums": self.has_checksums,
                        "addax_damaged": self.damaged, "cluster_size": 1 << 20}))
                };
                Ok(self.bases.iter().filter_map(entry).collect())
            }
            "bdev_lvol_create_lvstore" => {
                let path = self.bases.get(params["bdev_name"].as_str().unwrap()).ok_or_else(absent)?;
                if disks.contains_key(path) {
                    return Err((-1, "Operation not permitted".to_owned()));
                }
                let clusters = std::fs::metadata(path).unwrap().len() >> 20;
                let uuid = uuid::Uuid::new_v4().to_string();
                let name = params["lvs_name"].as_str().unwrap().to_owned();
                let store = FakeStore { uuid: uuid.clone(), name, clusters, lvols: BTreeMap::new() };
                store.write_names(Path::new(path));
                disks.insert(path.clone(), store);
                Ok(json!(uuid))
            }
            "bdev_lvol_grow_lvstore" => {
                let named = |path: &&String| disks.get(*path).is_some_and(|store| params["uuid"] == json!(store.uuid));
                let path = self.bases.values().find(named).ok_or_else(absent)?;
                if let Ok(meta) = std::fs::metadata(path) {
                    disks.get_mut(path).unwrap().clusters = meta.len() >> 20;
                }
                Ok(json!(true))
            }
            "bdev_lvol_get_lvols" => {
                let mut all = Vec::new();
                for store in self.bases.values().filter_map(|path| disks.get(path)) {
                    all.extend(store.lvols.iter().map(|(name, lvol)| {
                        json!({"name": name, "uuid": lvol.uuid, "num_allocated_clusters": lvol.clusters,
                            // As in version 0.2 after a restart, because no lvol of this data plane has children.
                            "is_snapshot": name.contains("-meta-"),
                            "lvs": {"uuid": store.uuid, "name": store.name}})
                    }));
                }
                Ok(json!(all))
            }
            "addax_lvol_get_space" => {
                let store = disks.values().find(|store| params["uuid"] == json!(store.uuid)).ok_or_else(absent)?;
                let space = |(name, lvol): (&String, &FakeLvol)| engine_rpc::lvol::Space {
                    name: name.clone(),
                    allocated: lvol.clusters << 20,
                    held: lvol.clusters << 20,
                    is_droppable: lvol.is_droppable,
                    ..Default::default()
                };
                Ok(json!(Vec::from_iter(store.lvols.iter().map(space))))
            }
            "addax_lvol_set_drop_rank" => {
                let named = params["lvol_name"].as_str().unwrap().rsplit('/').next().unwrap();
                let mut lvols = disks.values_mut().flat_map(|store| &mut store.lvols);
                let (_, lvol) = lvols.find(|(name, lvol)| *name == named || lvol.uuid == named).ok_or_else(absent)?;
                lvol.is_droppable = !params["rank"].is_null();
                Ok(json!(true))
            }
            "bdev_lvol_create" => {
                let store = disks.values_mut().find(|store| params["uuid"] == json!(store.uuid)).ok_or_else(absent)?;
                let uuid = uuid::Uuid::new_v4().to_string();
                let size = params["size_in_mib"].as_u64().unwrap() << 20;
                let lvol = FakeLvol { uuid: uuid.clone(), size, clusters: 0, ..FakeLvol::default() };
                match store.lvols.insert(params["lvol_name"].as_str().unwrap().to_owned(), lvol) {
                    None => Ok(json!(uuid)),
                    Some(_) => Err((-17, "File exists".to_owned())),
                }
            }
            "bdev_lvol_snapshot" => {
                let of = params["lvol_name"].as_str().unwrap();
                let has = |store: &&mut FakeStore| store.lvols.values().any(|lvol| lvol.uuid == of);
                let store = disks.values_mut().find(has).ok_or_else(absent)?;
                let size = store.lvols.values().find(|lvol| lvol.uuid == of).map_or(0, |lvol| lvol.size);
                let name = params["snapshot_name"].as_str().unwrap().to_owned();
                if store.lvols.contains_key(&name) {
                    return Err((-17, "File exists".to_owned()));
                }
                let uuid = uuid::Uuid::new_v4().to_string();
                let is_droppable = !params["addax_drop_rank"].is_null();
                let lvol = FakeLvol { uuid: uuid.clone(), size, clusters: 1, is_droppable, ..FakeLvol::default() };
                store.lvols.insert(name, lvol);
                Ok(json!(uuid))
            }
            "bdev_lvol_clone" => {
                let of = params["snapshot_name"].as_str().unwrap();
                let name = params["clone_name"].as_str().unwrap();
                for store in disks.values_mut() {
                    let named = |lvol: &str| format!("{}/{lvol}", store.name) == of;
                    let Some(size) = store.lvols.iter().find(|(lvol, _)| named(lvol)).map(|(_, lvol)| lvol.size) else {
                        continue;
                    };
                    let uuid = uuid::Uuid::new_v4().to_string();
                    store.lvols.insert(
                        name.to_owned(),
                        FakeLvol { uuid: uuid.clone(), size, clusters: 0, ..FakeLvol::default() },
                    );
                    return Ok(json!(uuid));
                }
                Err(absent())
            }
            "addax_lvol_copy_difference" | "addax_lvol_get_difference" => {
                // Each cluster differs.
                let name = params["lvol_name"].as_str().unwrap();
                let named = |store: &FakeStore, lvol: &str| format!("{}/{lvol}", store.name) == name;
                let mut all = disks.values().flat_map(|store| store.lvols.iter().map(move |lvol| (store, lvol)));
                let found = all.find(|(store, (lvol, _))| named(store, lvol)).ok_or_else(absent)?;
                let clusters = found.1.1.size >> 20;
                let first = params["first_cluster"].as_u64().unwrap();
                let next = clusters.min(first + params["max_clusters"].as_u64().unwrap()).max(first);
                if method == "addax_lvol_get_difference" {
                    let differing = Vec::from_iter(first..next);
                    return Ok(json!({"differing_clusters": differing, "next_cluster": next, "clusters": clusters}));
                }
                if !self.bdevs.contains_key(params["bdev_name"].as_str().unwrap()) {
                    return Err(absent());
                }
                let mut lvols = disks.values().flat_map(|store| &store.lvols);
                if lvols.any(|(name, lvol)| name.contains("-part-") && lvol.size >> 20 < clusters) {
                    return Err((-22, "the target is too small".to_owned()));
                }
                Ok(json!({"next_cluster": next, "clusters": clusters, "copied_clusters": next - first}))
            }
            "addax_lvol_get_label" | "addax_lvol_set_label" => {
                let mut lvols = disks.values_mut().flat_map(|store| store.lvols.values_mut());
                let lvol = lvols.find(|lvol| params["lvol_name"] == json!(lvol.uuid)).ok_or_else(absent)?;
                if let Some(label) = params["label"].as_str() {
                    lvol.label = label.to_owned();
                }
                Ok(json!(lvol.label))
            }
            "bdev_lvol_resize" => {
                let mut lvols = disks.values_mut().flat_map(|store| store.lvols.values_mut());
                let lvol = lvols.find(|lvol| params["name"] == json!(lvol.uuid)).ok_or_else(absent)?;
                lvol.size = params["size_in_mib"].as_u64().unwrap() << 20;
                Ok(json!(true))
            }
            "bdev_lvol_delete" => {
                let name = params["name"].as_str().unwrap();
                for store in disks.values_mut() {
                    let before = store.lvols.len();
                    let alias = |lvol: &str| format!("{}/{lvol}", store.name);
                    store.lvols.retain(|lvol, entry| entry.uuid != name && alias(lvol) != name);
                    if store.lvols.len() < before {
                        return Ok(json!(true));
                    }
                }
                Err(absent())
            }
            _ => Err((-32601, "Method not found".to_owned())),
        }
    }

    fn call_nvmf(&mut self, method: &str, params: &Value) -> Answer {
        let yes = Ok(json!(true));
        let nqn = &params["nqn"];
        let host = params["host"].as_str().unwrap_or_default().to_owned();
        let lingering = self.lingering;
        match method {
            "nvmf_get_subsystems" => {
                let entry = |(nqn, subsystem): (&String, &FakeSubsystem)| {
                    let hosts: Vec<Value> = subsystem.hosts.iter().map(|host| json!({"nqn": host})).collect();
                    json!({"nqn": nqn, "allow_any_host": false, "hosts": hosts,
                        "listen_addresses": subsystem.listeners, "namespaces": subsystem.namespaces})
                };
                if !nqn.is_null() {
                    self.subsystem(nqn)?;
                }
                Ok(self.subsystems.iter().filter(|(name, _)| nqn.is_null() || nqn == *name).map(entry).collect())
            }
            "nvmf_create_subsystem" => {
                self.subsystems.insert(nqn.as_str().unwrap().to_owned(), FakeSubsystem::default());
                yes
            }
            "nvmf_delete_subsystem" => {
                self.subsystem(nqn)?;
                self.subsystems.remove(nqn.as_str().unwrap());
                yes
            }
            "nvmf_subsystem_add_ns" => {
                let namespace = params["namespace"].clone();
                let nsid = namespace["nsid"].clone();
                let namespaces = &mut self.subsystem(nqn)?.namespaces;
                if namespaces.iter().any(|known| known["nsid"] == nsid) {
                    return Err((-32602, "Invalid parameters".to_owned()));
                }
                namespaces.push(namespace);
                Ok(nsid)
            }
            "nvmf_subsystem_add_listener" => {
                self.subsystem(nqn)?.listeners.push(params["listen_address"].clone());
                yes
            }
            "nvmf_subsystem_listener_set_ana_state" => {
                let known = self.subsystem(nqn)?.listeners.contains(&params["listen_address"]);
                if known { yes } else { Err((-32603, "error setting ANA state: -22".to_owned())) }
            }
            "nvmf_subsystem_add_host" => {
                let keys = self.keys_of(params);
                let subsystem = self.subsystem(nqn)?;
                if !subsystem.hosts.insert(host.clone()) {
                    return Err((-32603, "Internal error".to_owned()));
                }
                subsystem.keys.insert(host, keys);
                yes
            }
            "nvmf_subsystem_set_keys" => {
                let keys = self.keys_of(params);
                *self.subsystem(nqn)?.keys.get_mut(&host).unwrap() = keys;
                yes
            }
            "nvmf_subsystem_remove_host" => {
                let subsystem = self.subsystem(nqn)?;
                if !subsystem.hosts.remove(&host) {
                    return Err((-32603, "Internal error".to_owned()));
                }
                subsystem.keys.remove(&host);
                if !lingering {
                    subsystem.sessions.retain(|session| *session != host);
                }
                yes
            }
            "nvmf_subsystem_get_controllers" | "nvmf_subsystem_get_qpairs" => {
                Ok(self.subsystem(nqn)?.sessions.iter().map(|host| json!({"cntlid": 1, "hostnqn": host})).collect())
            }
            _ => Err((-32601, "Method not found".to_owned())),
        }
    }

    fn call_mirror(&mut self, method: &str, params: &Value, name: &str) -> Answer {
        let yes = Ok(json!(true));
        let absent = || (-19, "No such device".to_owned());
        match method {
            "addax_mirror_create" => {
                let in_sync: Vec<String> = serde_json::from_value(params["config"]["in_sync"].clone()).unwrap();
                let leg = |leg: &Value| {
                    let member = in_sync.iter().any(|name| leg["replica"] == json!(name));
                    let state = if member { "in_sync" } else { "rebuilding" };
                    json!({"replica": leg["replica"], "bdev_name": leg["bdev_name"], "state": state,
                        "boot_id": leg["boot_id"].as_str().unwrap_or_default()})
                };
                let legs = params["legs"].as_array().unwrap().iter().map(leg).collect();
                let config = params["config"].clone();
                let hosts_must_detach = params["hosts_must_detach"].as_bool().unwrap();
                let state = "open".to_owned();
                let mirror = FakeMirror {
                    state,
                    config,
                    legs,
                    pending: None,
                    next_update: 1,
                    hosts_must_detach,
                    verdict_wait: None,
                };
                self.mirrors.insert(name.to_owned(), mirror);
                Ok(json!(name))
            }
            "addax_mirror_read_metadata" => {
                let device = params["bdev_name"].as_str().unwrap();
                let bytes = params["blocks"].as_u64().unwrap() as usize * 4096;
                let is_of = |of: &String| device == of || device.contains(&format!(".{of}."));
                let held = self.metas.iter().find(|(of, _)| is_of(of));
                // Default to zeroes, as on a replica whose metadata area was never written.
                let mut held = held.map(|(_, held)| held.clone()).unwrap_or_default();
                if let Some(path) = self.bases.get(device) {
                    held.resize(bytes, 0);
                    std::io::Read::read_exact(&mut std::fs::File::open(path).unwrap(), &mut held).unwrap();
                }
                held.resize(bytes, 0);
                Ok(json!({"data": base64::Engine::encode(&base64::engine::general_purpose::STANDARD, held)}))
            }
            "addax_mirror_set_boot_id" => {
                let mirror = self.mirrors.get_mut(name).ok_or_else(absent)?;
                let leg = mirror.legs.iter_mut().find(|leg| leg["replica"] == params["replica"]);
                leg.ok_or_else(absent)?["boot_id"] = params["boot_id"].clone();
                yes
            }
            "addax_mirror_hosts_detached" => {
                self.mirrors.get_mut(name).ok_or_else(absent)?.hosts_must_detach = false;
                yes
            }
            "addax_mirror_get" => {
                let entry = |(name, mirror): (&String, &FakeMirror)| {
                    json!({"name": name, "volume": name, "state": mirror.state, "config": mirror.config,
                        "legs": mirror.legs, "pending_update": mirror.pending,
                        "hosts_must_detach": mirror.hosts_must_detach, "verdict_wait": mirror.verdict_wait})
                };
                if !self.mirrors.contains_key(name) {
                    return Err(absent());
                }
                Ok(self.mirrors.iter().filter(|(other, _)| *other == name).map(entry).collect())
            }
            "addax_mirror_add_leg" => {
                let mirror = self.mirrors.get_mut(name).ok_or_else(absent)?;
                mirror.legs.push(json!({"replica": params["replica"], "bdev_name": params["bdev_name"],
                    "state": "rebuilding"}));
                yes
            }
            "addax_mirror_remove_leg" => {
                let mirror = self.mirrors.get_mut(name).ok_or_else(absent)?;
                let had = mirror.legs.len();
                mirror.legs.retain(|leg| leg["replica"] != params["replica"]);
                // A replica without a leg is removed by a membership update alone.
                let mut next = mirror.config.clone();
                let Some(rebuilding) = next["rebuilding"].as_array_mut() else { return yes };
                rebuilding.retain(|replica| *replica != params["replica"]);
                if mirror.legs.len() == had && next != mirror.config {
                    next["config_number"] = json!(next["config_number"].as_u64().unwrap() + 1);
                    self.propose(name, next);
                }
                yes
            }
            "addax_mirror_complete_update" => {
                let mirror = self.mirrors.get_mut(name).ok_or_else(absent)?;
                let pending = mirror.pending.take().ok_or((-22, "no such update".to_owned()))?;
                match params["outcome"].as_str().unwrap() {
                    "committed" => mirror.config = pending["next"].clone(),
                    "refused" => mirror.state = "stopped".to_owned(),
                    // Retry with a new request number, as the real mirror does.
                    _ => {
                        let mut again = pending;
                        again["update"] = json!(mirror.next_update);
                        mirror.next_update += 1;
                        mirror.pending = Some(again.clone());
                        again["type"] = json!("membership_update");
                        again["name"] = json!(name);
                        self.event(again);
                        return yes;
                    }
                }
                let state = mirror.state.clone();
                self.event(json!({"type": "mirror_state", "name": name, "state": state, "reason": "answer"}));
                yes
            }
            "addax_mirror_delete" => match self.mirrors.remove(name) {
                Some(_) => yes,
                None => Err(absent()),
            },
            _ => Err((-32601, "Method not found".to_owned())),
        }
    }
}
