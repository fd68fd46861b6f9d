//! The etcd member of a control node: its configuration, its command line and its client.
//!
//! *Invariants.* etcd has its own CA, whose key only control nodes have. Clients connect over loopback. Every join gets a
//! new member name and data directory, so a member never starts with the data of another one.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_apiserver::store::etcd::Client;
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::etcd_calls;
use crate::layout::{Cluster, Layout};
use crate::member::EtcdPeer;
use crate::pki;

/// The start of the value of `--initial-cluster-token`, by which the process is recognized.
pub(crate) const TOKEN_PREFIX: &str = "addax-";
/// Default port for the other members. The port for clients follows it.
const PEER_PORT: u16 = 7445;

/// Grace period of the process. It can wait much longer for a lost peer, and loses nothing when it is killed.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(8);
/// Size of the reserve, which holds the files that etcd allocates when it starts.
const RESERVE_BYTES: u64 = 256 << 20;
/// Size of the spare segment of the write-ahead log, which etcd allocates when it starts and deletes when it stops.
const SEGMENT_BYTES: u64 = 64_000_000;

/// Options whose names or defaults differ between releases of etcd, which only warns about an unknown variable.
pub(crate) const ENVIRONMENT: [(&str, &str); 5] = [
    ("ETCD_ENABLE_GRPC_GATEWAY", "false"),
    ("ETCD_LOGGER", "zap"),
    // A member that returns from a partition must not force an election.
    ("ETCD_PRE_VOTE", "true"),
    // The source address of a machine with several interfaces need not be the one in its certificate.
    ("ETCD_EXPERIMENTAL_PEER_SKIP_CLIENT_SAN_VERIFICATION", "true"),
    ("ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION", "true"),
];

/// The etcd member of this machine, stored in `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EtcdMember {
    /// Name of the member and of its data directory.
    pub name: String,
    /// Port for the other members, on the node's address.
    pub peer_port: u16,
    /// Port for the API server, on 127.0.0.1.
    pub client_port: u16,
    /// The members at the time when this one was added. It is empty for the member that created the cluster.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub initial_cluster: String,
}

/// Returns the path of etcd: `ADDAX_ETCD`, or `etcd` on the `PATH`.
pub fn program() -> Result<PathBuf> {
    if !cfg!(feature = "etcd") {
        return Err(crate::needs_full_build("a replicated control plane"));
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = || std::env::split_paths(&path).map(|directory| directory.join("etcd")).find(|file| file.is_file());
    std::env::var_os("ADDAX_ETCD").map_or_else(on_path, |named| Some(PathBuf::from(named)).filter(|file| file.is_file())).context(
        "a replicated control plane needs etcd 3.4 or later on every control node, but it is not installed; install the \
         package etcd-server, or set ADDAX_ETCD to the path of the program",
    )
}

impl EtcdMember {
    /// Plans a new member for the only node of `cluster`. It keeps the ports of a member that it replaces.
    pub(crate) fn plan(cluster: &Cluster) -> Result<Self> {
        let (peer_port, client_port) = match &cluster.etcd {
            Some(old) => (old.peer_port, old.client_port),
            None => {
                let peer_port = cluster.unused_port(PEER_PORT)?;
                (peer_port, cluster.unused_port(peer_port + 1)?)
            }
        };
        let node = cluster.nodes.first().context("cluster.json has no node")?;
        let name = format!("{}-{:08x}", node.name, uuid::Uuid::new_v4().as_fields().0);
        Ok(Self { name, peer_port, client_port, initial_cluster: String::new() })
    }

    /// The name and the URL by which the other members know this one.
    pub(crate) fn peer(&self, cluster: &Cluster) -> EtcdPeer {
        EtcdPeer { name: self.name.clone(), url: cluster.url(self.peer_port) }
    }

    fn client_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.client_port)
    }

    /// The arguments of the process.
    pub(crate) fn args(&self, layout: &Layout, cluster: &Cluster) -> Vec<String> {
        let peer = self.peer(cluster);
        let text = |path: &Path| path.display().to_string();
        let tls = pki::etcd_files(&layout.pki());
        let is_first = self.initial_cluster.is_empty();
        // A first member that has lost its data must not create the cluster again, because it has already voted.
        let state = if super::is_converting(layout, cluster) { "new" } else { "existing" };
        let initial_cluster =
            if is_first { format!("{}={}", peer.name, peer.url) } else { self.initial_cluster.clone() };
        let listen = std::net::SocketAddr::new(cluster.api_address().ip(), self.peer_port);
        let options = [
            ("--name", peer.name),
            ("--data-dir", text(&layout.etcd_dir().join(&self.name))),
            ("--listen-client-urls", self.client_url()),
            ("--advertise-client-urls", self.client_url()),
            ("--listen-peer-urls", format!("https://{listen}")),
            ("--initial-advertise-peer-urls", peer.url),
            ("--initial-cluster", initial_cluster),
            ("--initial-cluster-state", state.to_owned()),
            ("--initial-cluster-token", format!("{TOKEN_PREFIX}{}", self.name)),
            ("--cert-file", text(&tls.cert)),
            ("--key-file", text(&tls.key)),
            ("--trusted-ca-file", text(&tls.ca)),
            ("--peer-cert-file", text(&tls.cert)),
            ("--peer-key-file", text(&tls.key)),
            ("--peer-trusted-ca-file", text(&tls.ca)),
            // The API servers keep their own history for watches.
            ("--auto-compaction-mode", "revision".to_owned()),
            ("--auto-compaction-retention", "5000".to_owned()),
            // This bounds the part of the Raft log that is kept in memory.
            ("--snapshot-count", "5000".to_owned()),
            ("--max-request-bytes", (2 * addax_apiserver::store::OBJECT_BYTES_MAX).to_string()),
            ("--log-level", "warn".to_owned()),
        ];
        let options = options.into_iter().flat_map(|(option, value)| [option.to_owned(), value]);
        options.chain(["--client-cert-auth", "--peer-client-cert-auth"].map(str::to_owned)).collect()
    }

    /// Returns a client of this member, which connects on demand.
    pub async fn connect(&self, layout: &Layout) -> Result<Client> {
        etcd_calls::connect(self.client_url(), pki::etcd_files(&layout.pki()).read()?).await
    }
}

/// Sets space aside while there is plenty, and releases a part if etcd is about to start on a full file system. A disk file may
/// have filled it, and only the API can free that space (out of space, rule 27). A failure loses nothing but the
/// reserve.
pub(crate) fn adjust_reserve(layout: &Layout) {
    let path = layout.etcd_dir().join("reserve");
    let Ok(stat) = nix::sys::statvfs::statvfs(layout.dir()) else { return };
    let free = stat.blocks_available().saturating_mul(stat.fragment_size());
    if free < RESERVE_BYTES {
        // Another program may take whatever etcd does not use, so the rest is kept for later starts.
        let file = fs::File::options().write(true).open(path);
        let _ = file.and_then(|file| file.set_len(file.metadata()?.len().saturating_sub(RESERVE_BYTES / 3)));
    } else if free > 3 * RESERVE_BYTES
        && let Ok(file) = fs::create_dir_all(layout.etcd_dir()).and_then(|()| fs::File::create(path))
    {
        let _ = nix::fcntl::posix_fallocate(&file, 0, RESERVE_BYTES.cast_signed());
    }
}

/// Returns the space that a stopped etcd has freed to a reserve that was partly released.
pub(crate) fn refill_reserve(layout: &Layout) {
    if let Ok(file) = fs::File::options().write(true).open(layout.etcd_dir().join("reserve"))
        && let Ok(found) = file.metadata()
    {
        let _ = nix::fcntl::posix_fallocate(&file, 0, (found.len() + SEGMENT_BYTES).min(RESERVE_BYTES).cast_signed());
    }
}

/// Deletes the data of every member that this machine had before its current one, if it has one.
pub(crate) fn remove_old_data(layout: &Layout, current: Option<&EtcdMember>) -> Result<()> {
    for entry in fs::read_dir(layout.etcd_dir()).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.join("member/wal").is_dir() && current.is_none_or(|current| entry.file_name() != *current.name) {
            fs::remove_dir_all(&path).with_context(|| format!("cannot delete {}", path.display()))?;
        }
    }
    Ok(())
}
