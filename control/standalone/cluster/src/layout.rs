//! Directory layout of a local cluster, as created by `addax up`.
//!
//! ```text
//! <dir>/cluster.json        nodes, addresses, ports
//! <dir>/kubeconfig          for kubectl and addax
//! <dir>/pki/                certificate authority and one certificate per component
//! <dir>/api/objects.log     data file of the embedded API server, duplicated in objects.log.copy
//! <dir>/api/snapshot.log    recent copy of the objects, if they are in etcd
//! <dir>/api/superseded      URL of the API server that has replaced the control plane of this machine
//! <dir>/etcd/<member>/      data of the etcd member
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
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use addax_credentials::tls::TlsFiles;
use addax_credentials::{AGENT_DNS_NAME, ControlPlaneId};
use anyhow::{Context, Result, bail, ensure};
use kube::config::Kubeconfig;
use serde::{Deserialize, Serialize};

use crate::control_plane::etcd::EtcdMember;
use crate::data_plane::{DataPlane, ReactorMode};
use crate::kubeconfig;

/// Default port of the API server.
pub const API_PORT: u16 = 7443;

/// Maximum number of nodes in a local cluster. Each node has its own address, by default 127.0.0.n.
pub const NODES_MAX: u32 = 32;

/// The file that marks a directory as a cluster.
pub const CLUSTER_FILE: &str = "cluster.json";

/// Bounds of the default disk size, in bytes.
const DISK_SIZE_MIN: i64 = 512 << 20;
const DISK_SIZE_MAX: i64 = 256 << 30;
/// Minimum space that the default disks leave to the system, in bytes, unless that is more than half of the free space.
const SYSTEM_BYTES_MIN: i64 = 1 << 30;

/// Divides the `free` bytes of a file system among the disks of `nodes` nodes, and leaves a fifth to the system.
fn disk_size_within(free: i64, nodes: u32) -> i64 {
    let for_system = (free / 5).max(SYSTEM_BYTES_MIN).min(free / 2);
    let size = ((free - for_system) / i64::from(nodes.max(1))).clamp(DISK_SIZE_MIN, DISK_SIZE_MAX);
    size / addax_api::MIB * addax_api::MIB
}

/// Configuration of a local cluster, stored in `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Cluster {
    /// Port of the API server.
    pub api_port: u16,
    /// The address of this machine's API server, if other machines can reach it. Otherwise it listens on 127.0.0.1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_host: Option<ApiHost>,
    /// Whether this machine is not a control node, and so has one node and no API server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_joined: bool,
    /// Whether this machine has joined as a witness, and so gets no default disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_witness: bool,
    /// The etcd member of this machine, if the control plane is replicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd: Option<EtcdMember>,
    /// On a control node, the identities that the control plane has had since the first one, oldest first (one control
    /// plane, rule 39).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub control_planes: Vec<ControlPlaneId>,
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
    /// DNS name from which `address` was resolved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_name: Option<String>,
    /// DNS name from which `storage_address` was resolved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_dns_name: Option<String>,
    /// Data plane of the node.
    #[serde(default, skip_serializing_if = "DataPlane::is_default")]
    pub data_plane: DataPlane,
    /// CPUs of the data plane, if they were chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cores: Option<String>,
    /// Memory for the data plane's I/O buffers in MiB, if it was chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u32>,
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
                dns_name: None,
                storage_dns_name: None,
                data_plane: DataPlane::Builtin,
                cores: None,
                memory_mib: None,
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
        let mut cluster = Self {
            api_port: 0,
            api_host: None,
            is_joined: false,
            is_witness: false,
            etcd: None,
            control_planes: Vec::new(),
            agent_port: free_port(&nodes, 7450)?,
            data_port: free_port(&nodes, data_port)?,
            metrics_port: free_port(&nodes, metrics_port())?,
            disk_size,
            nodes,
            preexisting: BTreeSet::new(),
        };
        match first.is_loopback() {
            true => cluster.api_port = cluster.unused_port(API_PORT)?,
            false => cluster.plan_api_host()?,
        }
        Ok(cluster)
    }

    /// Places the API server and the join service on free ports at the address of the first node.
    pub(crate) fn plan_api_host(&mut self) -> Result<()> {
        let address = self.nodes.first().context("cluster.json has no node")?.address;
        self.api_port = free_port(&self.nodes[..1], API_PORT)?;
        self.api_host = Some(ApiHost { address, join_port: free_port(&self.nodes[..1], self.api_port + 1)? });
        Ok(())
    }

    /// Makes this machine a node without an API server.
    pub(crate) fn give_up_control_plane(&mut self) {
        self.is_joined = true;
        self.api_host = None;
        self.etcd = None;
        self.control_planes.clear();
    }

    /// The identity of the control plane of this control node.
    pub(crate) fn control_plane(&self) -> ControlPlaneId {
        self.control_planes.last().copied().unwrap_or_default()
    }

    /// Records all consecutive identities up to `target`, because a client may have seen any of them.
    pub(crate) fn advance_control_plane(&mut self, target: ControlPlaneId) {
        let next = self.control_plane().0 + 1;
        self.control_planes.extend((next..=target.0).map(ControlPlaneId));
    }

    /// Gives the control plane of this control node a new identity.
    pub(crate) fn renew_control_plane(&mut self) {
        self.control_planes.push(self.control_plane().successor(uuid::Uuid::new_v4().as_fields().0));
    }

    /// Returns the first port from `wanted` on that is free on 127.0.0.1 and at the API server's address, and that no
    /// service of this cluster has.
    pub(crate) fn unused_port(&self, wanted: u16) -> Result<u16> {
        let taken = [Some(self.api_port), Some(self.agent_port), self.api_host.map(|host| host.join_port)];
        let addresses = [Ipv4Addr::LOCALHOST.into(), self.api_address().ip()];
        let is_free = |port: &u16| addresses.iter().all(|ip| std::net::TcpListener::bind((*ip, *port)).is_ok());
        let last = wanted.saturating_add(1000);
        let found = (wanted..=last).filter(|port| !taken.contains(&Some(*port))).find(is_free);
        found.with_context(|| format!("no free port between {wanted} and {last}"))
    }

    /// Whether the cluster can have other machines.
    pub fn is_shared(&self) -> bool {
        self.is_joined || self.api_host.is_some()
    }

    /// Whether the API can be unavailable although all processes of this machine are running.
    pub fn needs_other_machines(&self) -> bool {
        self.is_joined || self.etcd.is_some()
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

    /// URL of this machine's API server.
    pub fn api_url(&self) -> String {
        self.url(self.api_port)
    }

    /// URL of a port at the API server's address, with the node's DNS name if it has one.
    pub(crate) fn url(&self, port: u16) -> String {
        match self.nodes.first().and_then(|node| node.dns_name.as_ref()) {
            Some(name) => format!("https://{name}:{port}"),
            None => format!("https://{}", SocketAddr::new(self.api_address().ip(), port)),
        }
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

pub(crate) fn is_own(address: IpAddr) -> bool {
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
pub const SERVICE_DIR: &str = "/var/lib/addax";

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
    /// Path of the snapshot of the objects in etcd.
    pub fn api_snapshot(&self) -> PathBuf {
        self.dir.join("api").join("snapshot.log")
    }
    /// The directory that contains the data directory of the etcd member.
    pub fn etcd_dir(&self) -> PathBuf {
        self.dir.join("etcd")
    }
    /// The certificate files of a node, of `admin` or of `apiserver`.
    pub fn tls(&self, party: &str) -> TlsFiles {
        TlsFiles { server_name: Some(AGENT_DNS_NAME.to_owned()), ..TlsFiles::named(&self.pki(), party) }
    }

    /// The URLs of the API servers that this machine knows, beginning with its own.
    pub fn servers(&self, cluster: &Cluster) -> Vec<String> {
        let own = (!cluster.is_joined).then(|| cluster.api_url());
        let file = Kubeconfig::read_from(self.kubeconfig()).ok().filter(|_| cluster.needs_other_machines());
        let others = file.iter().flat_map(kubeconfig::servers).filter(|url| Some(url) != own.as_ref());
        own.iter().cloned().chain(others).collect()
    }

    /// The control plane to which this machine belongs, unless its cluster listens only on loopback.
    pub(crate) fn control_plane(&self, cluster: &Cluster) -> Option<ControlPlaneId> {
        let file = Kubeconfig::read_from(self.kubeconfig()).ok().filter(|_| cluster.is_joined);
        file.as_ref().and_then(kubeconfig::control_plane).or(cluster.is_shared().then(|| cluster.control_plane()))
    }

    /// Returns a kubeconfig with the certificate of a node or of `admin`, for all API servers that this machine knows.
    pub fn kubeconfig_of(&self, cluster: &Cluster, party: &str) -> Result<String> {
        let servers = self.servers(cluster);
        ensure!(
            !servers.is_empty(),
            "this node knows no API server; name a control node with `addax up --server HOST`"
        );
        Ok(kubeconfig::text(party, &self.tls(party).read()?, &servers, self.control_plane(cluster)))
    }

    /// Durably renames the API server's data file, if it exists, and deletes its second copy.
    pub(crate) fn move_api_file(&self, to: &Path) -> Result<()> {
        let file = self.api_file();
        // The second copy goes first, because a missing file would be restored from it.
        crate::delete(&file.with_extension("log.copy"))?;
        if !file.exists() {
            return Ok(());
        }
        let moved = fs::rename(&file, to).and_then(|()| fs::File::open(self.dir.join("api"))?.sync_all());
        moved.with_context(|| format!("cannot rename {}", file.display()))
    }

    pub fn node_dir(&self, node: &str) -> PathBuf {
        self.dir.join("nodes").join(node)
    }
    /// State directory of a node's agent.
    pub fn agent_dir(&self, node: &str) -> PathBuf {
        self.node_dir(node).join("agent")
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
    /// Default disk size of a new cluster with `nodes` nodes on this machine, in bytes. The files are sparse.
    pub fn disk_size_default(&self, nodes: u32) -> i64 {
        let there = self.dir.ancestors().find_map(|dir| nix::sys::statvfs::statvfs(dir).ok());
        let free = there.map_or(0, |stat| stat.blocks_available().saturating_mul(stat.fragment_size()));
        disk_size_within(i64::try_from(free).unwrap_or(i64::MAX), nodes)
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
        let dir = addax_api::shell::quote(&self.dir);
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

    #[test]
    fn full_default_disks_leave_space_for_the_system() {
        for (free_gib, nodes, size_mib) in
            [(1, 1, 512), (3, 1, 2048), (100, 1, 80 << 10), (30, 3, 8 << 10), (10_240, 1, 256 << 10)]
        {
            assert_eq!(disk_size_within(free_gib << 30, nodes) >> 20, size_mib);
        }
    }
}
