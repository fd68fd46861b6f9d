//! One lvstore in an image file, served by `addax-engine` or by upstream SPDK.
//!
//! Both are driven by the same RPCs and accessed over NVMe/TCP. Neither opens an lvstore that the other has created.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use lvol_core::testing::model::{Call, Model, Parent, VolId};
use lvol_core::testing::pattern;
use serde_json::{Value, json};

use crate::engine::{Engine, rpc_at};
use crate::nvme_tcp::Namespace;
use crate::spdk::{BareTarget, free_port};

/// The lvstore's name.
pub const STORE: &str = "store";
/// The base device's name.
const BASE: &str = "base";
const NQN: &str = "nqn.2014-08.io.addax:test:lvol";
const MIB: u64 = 1 << 20;

/// Which data plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Addax's engine.
    Addax,
    /// Upstream SPDK.
    Spdk,
}

/// The files and geometry of an lvstore.
#[derive(Debug)]
pub struct Disk {
    directory: tempfile::TempDir,
    /// Bytes of a block.
    pub block_size: usize,
    tree: PathBuf,
}

/// The UUIDs that the data planes assigned to the lvols.
pub type Uuids = BTreeMap<VolId, String>;

impl Disk {
    /// Creates an empty image of `size_mib`.
    ///
    /// # Errors
    /// The files cannot be created.
    pub fn new(tree: &Path, block_size: usize, size_mib: u64) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        fs::File::create(directory.path().join("image"))?.set_len(size_mib * MIB)?;
        Ok(Self { directory, block_size, tree: tree.to_owned() })
    }

    /// The image file.
    pub fn image(&self) -> PathBuf {
        self.directory.path().join("image")
    }

    /// Preserves the files of a failed test and returns their directory.
    pub fn keep(self) -> PathBuf {
        self.directory.keep()
    }
}

#[derive(Debug)]
enum Process {
    Addax(Engine),
    Spdk(BareTarget),
}

/// A running data plane with the lvstore loaded.
#[derive(Debug)]
pub struct Plane {
    process: Process,
    socket: PathBuf,
    port: u16,
    block_size: usize,
    kind: Kind,
}

impl Plane {
    /// Starts a data plane on the disk. An existing lvstore is loaded by examine.
    ///
    /// # Errors
    /// The data plane does not start, or rejects a device.
    pub fn open(kind: Kind, disk: &Disk) -> Result<Self> {
        let process = match kind {
            Kind::Addax => Process::Addax(Engine::start(&["-m", "0x1"])?),
            Kind::Spdk => Process::Spdk(BareTarget::start(&disk.tree)?),
        };
        let socket = match &process {
            Process::Addax(engine) => engine.socket(),
            Process::Spdk(target) => target.socket(),
        };
        let plane = Self { process, socket, port: free_port()?, block_size: disk.block_size, kind };
        // Enable unmap. Without it, SPDK exposes old data in reused clusters.
        let device = json!({"name": BASE, "filename": disk.image(), "block_size": disk.block_size, "fallocate": true});
        plane.rpc("bdev_aio_create", device)?;
        plane.rpc("bdev_wait_for_examine", Value::Null)?;
        plane.rpc("nvmf_create_transport", json!({"trtype": "TCP"}))?;
        let subsystem = json!({"nqn": NQN, "allow_any_host": true, "serial_number": "ADDAX-TEST", "max_namespaces": 4});
        plane.rpc("nvmf_create_subsystem", subsystem)?;
        let address =
            json!({"trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": plane.port.to_string()});
        plane.rpc("nvmf_subsystem_add_listener", json!({"nqn": NQN, "listen_address": address}))?;
        Ok(plane)
    }

    /// Creates an lvstore with clusters of 1 MiB.
    ///
    /// # Errors
    /// The RPC fails.
    pub fn format(&self) -> Result<()> {
        self.rpc("bdev_lvol_create_lvstore", json!({"bdev_name": BASE, "lvs_name": STORE, "cluster_sz": MIB}))?;
        Ok(())
    }

    /// Creates an lvstore with clusters of 128 KiB, subclusters, and a journal of `pages` pages.
    ///
    /// # Errors
    /// The RPC fails.
    pub fn format_journaled(&self, pages: u32) -> Result<()> {
        let params = json!({"bdev_name": BASE, "lvs_name": STORE, "cluster_sz": MIB / 8, "addax_journal_pages": pages});
        self.rpc("bdev_lvol_create_lvstore", params).map(drop)
    }

    /// Shuts the data plane down cleanly.
    ///
    /// # Errors
    /// The shutdown fails.
    pub fn close(self) -> Result<()> {
        match self.process {
            Process::Addax(mut engine) => ensure!(engine.terminate()?, "the engine failed:\n{}", engine.log()),
            Process::Spdk(target) => target.terminate()?,
        }
        Ok(())
    }

    /// Kills the data plane with SIGKILL.
    pub fn kill(self) {
        drop(self.process);
    }

    /// The data plane's output.
    pub fn log(&self) -> String {
        match &self.process {
            Process::Addax(engine) => engine.log(),
            Process::Spdk(target) => target.log(),
        }
    }

    /// Calls a method.
    ///
    /// # Errors
    /// The RPC fails.
    pub fn rpc(&self, method: &str, params: Value) -> Result<Value> {
        rpc_at(&self.socket, method, params).with_context(|| format!("{:?}: {method}", self.kind))
    }

    /// Executes a model call. The UUID of a new lvol is added to `uuids`.
    ///
    /// # Errors
    /// The data plane rejects the call.
    pub fn call(&self, call: &Call, uuids: &mut Uuids) -> Result<()> {
        if let Some((vol, first, count, tag)) = call.blocks() {
            let uuid = uuid(uuids, vol)?;
            return self.with_namespace(uuid, |namespace| match call {
                Call::Write { .. } => namespace.write(first, &pattern::blocks(self.block_size, first, count, tag)),
                Call::Zero { .. } => namespace.write_zeroes(first, count),
                _ => namespace.deallocate(first, count),
            });
        }
        let of = |vol: &VolId| uuid(uuids, *vol).map(|uuid| json!(uuid));
        let made = match call {
            Call::Create { id, name, clusters, thin } => {
                let params =
                    json!({"lvol_name": name, "size_in_mib": clusters, "thin_provision": thin, "lvs_name": STORE});
                Some((*id, self.rpc("bdev_lvol_create", params)?))
            }
            Call::Snapshot { vol, id, name } => {
                let params = json!({"lvol_name": of(vol)?, "snapshot_name": name});
                Some((*id, self.rpc("bdev_lvol_snapshot", params)?))
            }
            Call::Clone { vol, id, name } => {
                let params = json!({"snapshot_name": of(vol)?, "clone_name": name});
                Some((*id, self.rpc("bdev_lvol_clone", params)?))
            }
            _ => {
                self.change(call, &of)?;
                None
            }
        };
        if let Some((id, made)) = made {
            uuids.insert(id, made.as_str().context("the answer is no UUID")?.to_owned());
        }
        Ok(())
    }

    fn change(&self, call: &Call, of: &dyn Fn(&VolId) -> Result<Value>) -> Result<()> {
        match call {
            Call::Flush { vol } => {
                let uuid = of(vol)?;
                self.with_namespace(uuid.as_str().unwrap_or_default(), Namespace::flush)?;
            }
            Call::Delete { vol } => drop(self.rpc("bdev_lvol_delete", json!({"name": of(vol)?}))?),
            Call::Resize { vol, clusters } => {
                self.rpc("bdev_lvol_resize", json!({"name": of(vol)?, "size_in_mib": clusters}))?;
            }
            Call::Rename { vol, name } => {
                self.rpc("bdev_lvol_rename", json!({"old_name": of(vol)?, "new_name": name}))?;
            }
            other => bail!("{other:?} is no call by RPC"),
        }
        Ok(())
    }

    /// Exports an lvol, given by its UUID or alias, for as long as `code` runs.
    ///
    /// # Errors
    /// The export, the connection or `code` fails.
    pub fn with_namespace<T>(&self, lvol: &str, code: impl FnOnce(&mut Namespace) -> Result<T>) -> Result<T> {
        let added = self.rpc("nvmf_subsystem_add_ns", json!({"nqn": NQN, "namespace": {"bdev_name": lvol}}))?;
        let nsid = u32::try_from(added.as_u64().context("the answer is no namespace")?)?;
        let result = Namespace::connect(self.port, NQN, nsid).and_then(|mut namespace| {
            let result = code(&mut namespace);
            namespace.close()?;
            result
        });
        self.rpc("nvmf_subsystem_remove_ns", json!({"nqn": NQN, "nsid": nsid}))?;
        result
    }

    /// Compares names, sizes, parents and flags with the model. Returns the allocated clusters of each lvol and the
    /// number of free clusters.
    ///
    /// # Errors
    /// The first difference.
    pub fn check_tree(&self, model: &Model, uuids: &Uuids) -> Result<(BTreeMap<VolId, u64>, u64)> {
        let listed = self.rpc("bdev_lvol_get_lvols", json!({"lvs_name": STORE}))?;
        let listed = listed.as_array().context("no list of lvols")?;
        ensure!(listed.len() == model.volumes.len(), "{} lvols in place of {}", listed.len(), model.volumes.len());
        let bdevs = self.rpc("bdev_get_bdevs", Value::Null)?;
        let bdevs = bdevs.as_array().context("no list of devices")?;
        let mut allocated = BTreeMap::new();
        for (vol, volume) in &model.volumes {
            let uuid = uuid(uuids, *vol)?;
            let lvol = listed.iter().find(|lvol| lvol["uuid"] == uuid).with_context(|| format!("no lvol {vol}"))?;
            let bdev = bdevs.iter().find(|bdev| bdev["name"] == uuid).with_context(|| format!("no device of {vol}"))?;
            let driver = &bdev["driver_specific"]["lvol"];
            let size = bdev["num_blocks"].as_u64().unwrap_or(0) * bdev["block_size"].as_u64().unwrap_or(0);
            let parent = match volume.parent {
                Parent::Vol(parent) => model.volumes.get(&parent).map(|parent| json!(parent.name)).unwrap_or_default(),
                _ => Value::Null,
            };
            let seen = json!([lvol["name"], size, driver["thin_provision"], driver["base_snapshot"]]);
            let expected = json!([volume.name, volume.clusters * MIB, volume.thin, parent]);
            ensure!(seen == expected, "lvol {vol} is {seen} in place of {expected}");
            allocated.insert(*vol, lvol["num_allocated_clusters"].as_u64().unwrap_or(0));
        }
        let stores = self.rpc("bdev_lvol_get_lvstores", json!({"lvs_name": STORE}))?;
        let free = stores[0]["free_clusters"].as_u64().context("no free clusters")?;
        let total = stores[0]["total_data_clusters"].as_u64().context("no clusters")?;
        let used: u64 = allocated.values().sum();
        ensure!(used + free == total, "{used} clusters are in lvols and {free} are free of {total}");
        Ok((allocated, free))
    }
}

fn uuid(uuids: &Uuids, vol: VolId) -> Result<&str> {
    uuids.get(&vol).map(String::as_str).with_context(|| format!("lvol {vol} has no UUID"))
}
