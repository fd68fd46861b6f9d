//! A local cluster of three nodes, and its volumes with three replicas.
//!
//! *Invariants.* Only the scheduler's space limits differ from the default settings, because the sparse disk files can be
//! larger than their file system. Dropping a testbed saves its logs next to the report, and removes its processes and files.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use addax_api::volume::{Robustness, VolumeState, VolumeStatus};
use e2e::cluster::{HOST, LocalCluster};
use e2e::objects::Objects;
use nix::unistd::Pid;

use crate::host::Host;
use crate::runner::{Runner, free_bytes};
use crate::{Error, GIB, MIB, Result};

/// The names of the nodes. Volumes are attached to the first one.
pub const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
/// Size of the reference volume.
pub const REFERENCE_BYTES: u64 = 128 * MIB;

/// A running cluster.
pub struct Testbed<'a> {
    pub runner: &'a Runner,
    pub cluster: LocalCluster,
    objects: Objects,
}

/// An attached volume.
pub struct Volume<'a> {
    pub testbed: &'a Testbed<'a>,
    pub name: &'static str,
    pub host: Host,
}

impl<'a> Testbed<'a> {
    /// Starts a cluster whose disks can store `bytes` each.
    pub fn start(runner: &'a Runner, bytes: u64) -> Result<Self> {
        Self::start_build(runner, 3, bytes, None)
    }

    /// As [`Self::start`], but with `nodes` nodes, and the binaries in the directory `build` if it is given.
    pub fn start_build(runner: &'a Runner, nodes: u32, bytes: u64, build: Option<&Path>) -> Result<Self> {
        let options = format!("--disk-size {} {}", bytes + bytes / 64 + 4 * GIB, runner.args.up_options);
        let mut cluster = LocalCluster::plan(nodes, &options.split_whitespace().collect::<Vec<_>>())?;
        if let Some(build) = build {
            cluster = cluster.of_build(build);
        }
        cluster.up_again()?;
        let testbed = Self { runner, objects: Objects::of(&cluster.dir().join("kubeconfig"))?, cluster };
        testbed.cli("setting set storage-over-provisioning-percentage 10000")?;
        testbed.cli("setting set storage-minimal-available-percentage 0")?;
        Ok(testbed)
    }

    /// Runs a subcommand of `addax`.
    pub fn cli(&self, line: &str) -> Result<()> {
        Ok(self.cluster.cli(&line.split_whitespace().collect::<Vec<_>>()).map(drop)?)
    }

    /// The data-plane process of a node, whichever engine image it runs.
    pub fn data_plane(&self, node: &str) -> Result<Pid> {
        let path = self.cluster.dir().join(format!("nodes/{node}/agent/data-plane.pid"));
        let text = fs::read(&path).map_err(|source| Error::File { path, source })?;
        let mut record: serde_json::Value = serde_json::from_slice(&text)?;
        Ok(Pid::from_raw(serde_json::from_value(record["pid"].take())?))
    }

    /// Creates an empty volume of `span` bytes, of which hosts use `subset` bytes.
    pub fn volume(&self, span: u64, subset: u64) -> Result<Volume<'_>> {
        self.create("data", span, subset, &self.runner.args.volume_options)
    }

    /// Creates and writes the small volume without checksums with which others are compared.
    pub fn reference(&self) -> Result<Volume<'_>> {
        self.create("reference", REFERENCE_BYTES, REFERENCE_BYTES, "--checksums=false")?.filled()
    }

    /// Creates and writes a volume of the reference's size with the measured options.
    pub fn small(&self, name: &'static str) -> Result<Volume<'_>> {
        self.create(name, REFERENCE_BYTES, REFERENCE_BYTES, &self.runner.args.volume_options)?.filled()
    }

    /// Creates and attaches an empty volume with these options.
    pub fn create(&self, name: &'static str, span: u64, subset: u64, options: &str) -> Result<Volume<'_>> {
        // The scheduler grants at most the free space of the file system at a time, so a larger volume is expanded in steps.
        let step = (free_bytes()? / 2 / GIB).max(1) * GIB;
        self.cli(&format!("volume create {name} --size {} {options}", span.min(step)))?;
        for count in 2..=span.div_ceil(step) {
            self.cli(&format!("volume expand {name} {}", span.min(count * step)))?;
        }
        self.cli(&format!("volume attach {name} --node {} --host-nqn {HOST} --failover", NODES[0]))?;
        let volume = Volume { testbed: self, name, host: self.host(name, span, subset)? };
        volume.wait_healthy()?;
        Ok(volume)
    }

    fn status(&self, volume: &str) -> Result<VolumeStatus> {
        Ok(serde_json::from_value(self.objects.get(&format!("volumes/{volume}"))["status"].take())?)
    }

    /// A host that connects to the volume's current node.
    pub fn host(&self, volume: &str, span: u64, subset: u64) -> Result<Host> {
        let status = self.status(volume)?;
        let endpoint = status.endpoint.ok_or(Error::Missing("the volume's endpoint"))?;
        let address = format!("{}:{}", endpoint.traddr, endpoint.trsvcid).parse();
        let mut host = Host::new(address.map_err(|_| Error::Missing("an IPv4 endpoint"))?, &endpoint.nqn, span, subset);
        host.options += &format!(" --host-nqn {HOST} --dir {}", self.cluster.dir().display());
        Ok(host)
    }
}

/// The options with which a host follows its volume to the other nodes.
pub fn standby_paths(host: &Host) -> String {
    let paths = (1..=3).map(|node| SocketAddr::from((Ipv4Addr::new(127, 0, 0, node), host.address.port())));
    paths.filter(|path| *path != host.address).map(|path| format!(" --standby {path}")).collect()
}

impl Drop for Testbed<'_> {
    fn drop(&mut self) {
        // The logs only help to explain a result, so a failure to save them is ignored.
        let directory = self.runner.args.out.join("log");
        let _ = fs::create_dir_all(&directory);
        for log in fs::read_dir(self.cluster.dir().join("log")).into_iter().flatten().flatten() {
            let _ = fs::copy(log.path(), directory.join(log.file_name()));
        }
    }
}

impl Volume<'_> {
    /// Writes the part of the volume that hosts use.
    pub fn filled(self) -> Result<Self> {
        self.host.fill(self.testbed.runner)?;
        Ok(self)
    }

    /// The volume's current status.
    pub fn status(&self) -> Result<VolumeStatus> {
        self.testbed.status(self.name)
    }

    /// The epoch and the number of the membership record.
    pub fn record(&self) -> Result<(u64, u64)> {
        let config = self.status()?.config.ok_or(Error::Missing("the membership record"))?;
        Ok((config.epoch, config.config_number))
    }

    /// Waits until all replicas are in sync, and returns the Unix time.
    pub fn wait_healthy(&self) -> Result<f64> {
        self.testbed.runner.wait("the volume to become healthy", || {
            let status = self.status()?;
            Ok(status.state == VolumeState::Attached && status.robustness == Robustness::Healthy)
        })
    }

    /// Runs a measurement that is valid only with all replicas, because a degraded volume writes faster.
    pub fn while_healthy(&self, run: impl FnOnce(&Host) -> Result<f64>) -> Result<f64> {
        self.wait_healthy()?;
        let before = self.record()?;
        let result = run(&self.host)?;
        if self.record()? == before { Ok(result) } else { Err(Error::Degraded(self.name.to_owned())) }
    }

    /// Takes a snapshot.
    pub fn snapshot(&self) -> Result<()> {
        self.testbed.cli(&format!("snapshot create {}", self.name))
    }

    /// Deletes all snapshots of the cluster.
    pub fn delete_snapshots(&self) -> Result<()> {
        let objects = &self.testbed.objects;
        let list = || objects.list("snapshots", &serde_json::json!({}));
        for name in list().iter().filter_map(|snapshot| snapshot["metadata"]["name"].as_str()) {
            self.testbed.cli(&format!("snapshot delete {name} --yes --no-wait"))?;
        }
        self.testbed.runner.wait("the snapshots to be deleted", || Ok(list().is_empty())).map(drop)
    }

    /// Removes the volume, which frees its disk space.
    pub fn remove(self) -> Result<()> {
        self.testbed.cli(&format!("volume detach {} --yes", self.name))?;
        self.testbed.cli(&format!("volume rm {} --erase --yes", self.name))
    }
}
