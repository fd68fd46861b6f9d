//! Directory layout of a local cluster, as created by `addax up`.
//!
//! ```text
//! <dir>/cluster.json        nodes, addresses, ports
//! <dir>/kubeconfig          for kubectl and addax
//! <dir>/pki/                certificate authority and one certificate per component
//! <dir>/api/objects.log     data file of the embedded API server, duplicated in objects.log.copy
//! <dir>/nodes/<n>/disks/    disk files of the node, each with an lvstore
//! <dir>/nodes/<n>/agent/    state of the agent
//! <dir>/run/*.pid, *.sock   running processes
//! <dir>/log/*.log           process output
//! ```
//!
//! *Failures.* An unreadable `cluster.json` results in an error that names the file. It is never replaced with
//! defaults.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};

use crate::data_plane::{DataPlane, ReactorMode};

/// Maximum number of nodes in a local cluster. Each node has its own address, by default 127.0.0.n.
pub const NODES_MAX: u32 = 32;

/// The file that marks a directory as a cluster.
pub const CLUSTER_FILE: &str = "cluster.json";

/// Bounds of the default disk size, in bytes.
const DISK_SIZE_MIN: i64 = 1 << 30;
const DISK_SIZE_MAX: i64 = 256 << 30;

/// Configuration of a local cluster, stored in `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Cluster {
    /// Port of the API server.
    pub api_port: u16,
    /// The machine of the API server, if other machines can reach it. Otherwise the API server listens on 127.0.0.1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_host: Option<ApiHost>,
    /// Whether this machine has joined the cluster, and so has one node and no API server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_joined: bool,
    /// Port of every agent on its node's address.
    pub agent_port: u16,
    /// NVMe/TCP port on every node's address.
    pub data_port: u16,
    /// Metrics port on every node's address.
    #[serde(default = "metrics_port")]
    pub metrics_port: u16,
    /// Size of each node's sparse disk file, in bytes.
    pub disk_size: i64,
    /// The nodes.
    pub nodes: Vec<NodeLayout>,
    /// Paths, relative to the directory, that have names that Addax uses but existed before the cluster. They are never deleted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub preexisting: BTreeSet<PathBuf>,
}

/// The address of the API server and of the join service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ApiHost {
    pub address: IpAddr,
    pub join_port: u16,
}

/// Default metrics port.
pub fn metrics_port() -> u16 {
    9808
}

/// One node of a local cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NodeLayout {
    /// Name of the node.
    pub name: String,
    /// IP address of the node.
    pub address: IpAddr,
    /// IP address for NVMe traffic, if it is another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_address: Option<IpAddr>,
    /// Data plane of the node.
    #[serde(default, skip_serializing_if = "DataPlane::is_default")]
    pub data_plane: DataPlane,
    /// CPUs of the data plane, if they were chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cores: Option<String>,
    /// Reactor mode of `addax-spdk`, if it was chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reactor_mode: Option<ReactorMode>,
}

impl NodeLayout {
    /// The address at which the node serves volumes and replicas.
    pub fn storage_ip(&self) -> IpAddr {
        self.storage_address.unwrap_or(self.address)
    }
}

impl Cluster {
    /// Plans a cluster of `count` nodes at consecutive addresses, on ports that are currently free.
    pub fn plan(first: IpAddr, count: u32, data_port: u16, disk_size: i64) -> Result<Self> {
        if !(1..=NODES_MAX).contains(&count) {
            bail!("--nodes {count}: must be in the range 1 to {NODES_MAX}");
        }
        let nodes: Vec<NodeLayout> = (1..=count)
            .map(|n| NodeLayout {
                name: format!("node-{n}"),
                address: match first {
                    IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits().wrapping_add(n - 1)).into(),
                    IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits().wrapping_add(u128::from(n - 1))).into(),
                },
                storage_address: None,
                data_plane: DataPlane::Builtin,
                cores: None,
                reactor_mode: None,
            })
            .collect();
        if !is_own(first) {
            bail!("--address {first}: this machine does not have that address");
        }
        for NodeLayout { name, address, .. } in &nodes {
            if !is_own(*address) {
                bail!(
                    "{name} needs the address {address}, which this machine does not have; change --address or --nodes"
                );
            }
        }
        let address = if first.is_loopback() { Ipv4Addr::LOCALHOST.into() } else { first };
        let api_port = free_port(&[NodeLayout { address, ..nodes[0].clone() }], 7443)?;
        let api_host = match first.is_loopback() {
            true => None,
            false => Some(ApiHost { address, join_port: free_port(&nodes[..1], api_port + 1)? }),
        };
        let agent_port = free_port(&nodes, 7450)?;
        let data_port = free_port(&nodes, data_port)?;
        let metrics_port = free_port(&nodes, metrics_port())?;
        let is_joined = false;
        let preexisting = BTreeSet::new();
        Ok(Self { api_port, api_host, is_joined, agent_port, data_port, metrics_port, disk_size, nodes, preexisting })
    }

    /// Gives the only node a separate address for NVMe traffic, and a data port that is also free there.
    pub fn plan_storage_address(&mut self, address: IpAddr, data_port: u16) -> Result<()> {
        let [node] = &mut self.nodes[..] else { bail!("--storage-address needs --nodes 1") };
        if !is_own(address) {
            bail!("--storage-address {address}: this machine does not have that address");
        }
        node.storage_address = Some(address);
        self.data_port = free_port(&self.nodes, data_port)?;
        Ok(())
    }

    /// Raises the data port until the port below it, where `addax-spdk` serves replicas, is also free.
    pub fn plan_replica_port(&mut self) -> Result<()> {
        let has_spdk = self.nodes.iter().any(|node| node.data_plane.is_spdk());
        while has_spdk && (self.data_port < 2 || !is_free(&self.nodes, self.data_port - 1)) {
            let next = self.data_port.checked_add(1).context("no two adjacent ports are free; pass a lower --port")?;
            self.data_port = free_port(&self.nodes, next)?;
        }
        Ok(())
    }

    /// Address of the API server.
    pub fn api_address(&self) -> SocketAddr {
        SocketAddr::new(self.api_host.map_or(Ipv4Addr::LOCALHOST.into(), |host| host.address), self.api_port)
    }

    /// URL of the API server.
    pub fn api_url(&self) -> String {
        format!("https://{}", self.api_address())
    }

    /// Address of a node's agent.
    pub fn agent_address(&self, node: &NodeLayout) -> SocketAddr {
        SocketAddr::new(node.address, self.agent_port)
    }

    /// Finds a node by name.
    pub fn node(&self, name: &str) -> Result<&NodeLayout> {
        self.nodes.iter().find(|n| n.name == name).with_context(|| format!("node {name:?} is not in this cluster"))
    }
}

fn is_own(address: IpAddr) -> bool {
    !address.is_unspecified() && !address.is_multicast() && std::net::TcpListener::bind((address, 0)).is_ok()
}

fn is_free(nodes: &[NodeLayout], port: u16) -> bool {
    let mut addresses = nodes.iter().flat_map(|node| [node.address].into_iter().chain(node.storage_address));
    addresses.all(|address| std::net::TcpListener::bind((address, port)).is_ok())
}

/// Returns the first port, starting at `wanted`, that can be bound on every node's address.
fn free_port(nodes: &[NodeLayout], wanted: u16) -> Result<u16> {
    let last = wanted.saturating_add(1000);
    (wanted..=last)
        .find(|port| is_free(nodes, *port))
        .with_context(|| format!("no free port between {wanted} and {last}"))
}

/// The directory that `addax.service` uses.
const SERVICE_DIR: &str = "/var/lib/addax";

/// Paths in the directory of a local cluster.
#[derive(Debug, Clone)]
pub struct Layout {
    dir: PathBuf,
}

impl Layout {
    /// Uses `dir`, or the user's default state directory.
    pub fn new(dir: Option<PathBuf>) -> Result<Self> {
        let dir = match dir {
            Some(dir) => dir,
            None => default_dir().context("--dir is required because neither XDG_STATE_HOME nor HOME is set")?,
        };
        let dir = if dir.is_absolute() { dir } else { std::env::current_dir()?.join(dir) };
        Ok(Self { dir })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("kubeconfig")
    }
    pub fn pki(&self) -> PathBuf {
        self.dir.join("pki")
    }
    pub fn run(&self) -> PathBuf {
        self.dir.join("run")
    }
    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }
    pub fn api_file(&self) -> PathBuf {
        self.dir.join("api").join("objects.log")
    }
    pub fn node_dir(&self, node: &str) -> PathBuf {
        self.dir.join("nodes").join(node)
    }
    /// Path of a node's default disk file.
    pub fn disk_file(&self, node: &str) -> PathBuf {
        self.node_dir(node).join("disks").join("disk-1")
    }
    /// The files in the `disks` directories of all possible nodes, each with the number of its node.
    pub fn disk_files(&self) -> Vec<(u32, PathBuf)> {
        let of_node = |number| {
            let entries = fs::read_dir(self.node_dir(&format!("node-{number}")).join("disks"));
            let shown =
                entries.into_iter().flatten().flatten().filter(|entry| !entry.file_name().as_bytes().starts_with(b"."));
            shown.map(move |entry| (number, entry.path()))
        };
        (1..=NODES_MAX).flat_map(of_node).collect()
    }
    /// Default disk size of a new cluster, in bytes: the free space of the file system, within bounds. The file is
    /// sparse.
    pub fn disk_size_default(&self) -> i64 {
        let there = self.dir.ancestors().find_map(|dir| nix::sys::statvfs::statvfs(dir).ok());
        let free = there.map_or(0, |stat| stat.blocks_available().saturating_mul(stat.fragment_size()));
        let free = i64::try_from(free).unwrap_or(i64::MAX).clamp(DISK_SIZE_MIN, DISK_SIZE_MAX);
        free / addax_api::MIB * addax_api::MIB
    }
    /// Path of a node's data-plane RPC socket. It is short because Unix socket paths are limited to 107 bytes.
    pub fn engine_socket(&self, node: &str) -> PathBuf {
        self.run().join(format!("{node}.sock"))
    }

    fn cluster_file(&self) -> PathBuf {
        self.dir.join(CLUSTER_FILE)
    }

    /// Loads the cluster configuration, if there is one.
    pub fn load(&self) -> Result<Option<Cluster>> {
        let path = self.cluster_file();
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        serde_json::from_str(&text).map(Some).with_context(|| format!("{} is damaged", path.display()))
    }

    /// Loads the cluster configuration, and fails if there is none.
    pub fn require(&self) -> Result<Cluster> {
        let dir = self.dir.display();
        self.load()?.with_context(|| match Path::new(SERVICE_DIR).join(CLUSTER_FILE).exists() {
            true => format!("there is no cluster in {dir}; to use that of the service, set ADDAX_DIR={SERVICE_DIR}"),
            false => format!("there is no cluster in {dir}; create one with `addax up --dir {dir}`"),
        })
    }

    /// Checks that the directory's path is short enough for the cluster's sockets.
    pub fn check_length(&self, cluster: &Cluster) -> Result<()> {
        let suffix = |node: &NodeLayout| if node.data_plane.is_spdk() { ".spdk".len() } else { 0 };
        let length = |node: &NodeLayout| self.engine_socket(&node.name).as_os_str().len() + suffix(node);
        let longest = cluster.nodes.iter().map(length).max().unwrap_or(0);
        if longest > 100 {
            bail!("--dir {}: the path is too long for a Unix socket by {} bytes", self.dir.display(), longest - 100);
        }
        Ok(())
    }

    /// Writes the plan durably into the existing directory, and creates the subdirectories.
    pub fn save(&self, cluster: &Cluster) -> Result<()> {
        // The plan comes first, so that `down --delete` can clean up after an interrupted `up`.
        if self.load()?.as_ref() != Some(cluster) {
            write_durable(&self.cluster_file(), serde_json::to_string_pretty(cluster)?.as_bytes(), 0o644)?;
        }
        let nodes = cluster.nodes.iter().flat_map(|n| ["disks", "agent"].map(|dir| self.node_dir(&n.name).join(dir)));
        for dir in [self.pki(), self.run(), self.log(), self.dir.join("api")].into_iter().chain(nodes) {
            fs::create_dir_all(&dir).with_context(|| format!("cannot create directory {}", dir.display()))?;
        }
        Ok(())
    }
}

/// Writes a file atomically and durably.
pub fn write_durable(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    use std::os::unix::fs::OpenOptionsExt;
    let part = path.with_extension("part");
    let write = || -> std::io::Result<()> {
        let mut file = fs::OpenOptions::new().create(true).truncate(true).write(true).mode(mode).open(&part)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&part, path)?;
        fs::File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

fn default_dir() -> Option<PathBuf> {
    let base = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
    let base = base.or_else(|| std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".local/state")));
    base.map(|base| base.join("addax"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_configuration_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(dir.path().to_owned())).unwrap();
        assert_eq!(layout.load().unwrap(), None);
        let mut cluster = Cluster::plan([127, 0, 0, 1].into(), 3, 14420, 1 << 30).unwrap();
        cluster.nodes[1].data_plane = DataPlane::Binary("/bin/spdk_tgt".into());
        cluster.nodes[2].data_plane = DataPlane::Spdk;
        layout.save(&cluster).unwrap();
        assert_eq!(layout.load().unwrap(), Some(cluster));
    }

    #[test]
    fn invalid_node_counts_and_damaged_files_are_rejected() {
        for count in [0, 33] {
            assert!(
                Cluster::plan([127, 0, 0, 1].into(), count, 14420, 1 << 30)
                    .unwrap_err()
                    .to_string()
                    .contains("1 to 32")
            );
        }
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cluster.json"), "{").unwrap();
        let layout = Layout::new(Some(dir.path().to_owned())).unwrap();
        assert!(layout.load().unwrap_err().to_string().contains("damaged"));
    }
}
