//! ShareManager: the NFS export of a volume's file system. The object has the name of the volume.
//!
//! *Invariants.* A node becomes the server by a compare-and-swap of the status, and only that node writes the status
//! until its heartbeat stops. The address and the port that clients mount never change.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::types::is_default;

/// Ports on which servers listen. They are below the NodePort and ephemeral ranges.
pub const SERVICE_PORTS: std::ops::Range<u16> = 21000..29000;
/// Mount options of clients. The short timeout makes a client replace its connection to a lost node promptly.
pub const MOUNT_OPTIONS: &str = "vers=4.1,proto=tcp,hard,timeo=50,retrans=2";

/// The file system to export, its address and its clients.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "ShareManager",
    plural = "sharemanagers",
    shortname = "axsm",
    category = "addax",
    namespaced,
    status = "ShareManagerStatus",
    derive = "PartialEq",
    doc = "The NFS export of a volume's file system. The object has the same name as the volume.",
    printcolumn(name = "State", type_ = "string", json_path = ".status.state"),
    printcolumn(name = "Node", type_ = "string", json_path = ".status.ownerID"),
    printcolumn(name = "Address", type_ = "string", json_path = ".spec.address"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct ShareManagerSpec {
    /// IP address of the Service that clients mount. Immutable.
    #[schemars(length(min = 2, max = 45), extend("pattern" = "^[0-9a-fA-F:.]+$"))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("address cannot change"))]
    pub address: String,
    /// TCP port that clients mount. Immutable.
    #[schemars(range(min = 1, max = 65535))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("port cannot change"))]
    pub port: u16,
    /// Removed in version 0.3. The field is accepted so that stored objects stay readable, but no node serves a share that
    /// sets it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub floating: bool,
    /// Clients that may mount the share, by name. Without clients, the server stops and the volume is detached.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 1024))]
    pub clients: BTreeMap<String, ShareClient>,
    /// File system of the volume: ext4 or xfs. If it is empty, a blank volume is formatted with XFS, or with ext4 if it is
    /// smaller than 300 MiB or has `mkfsOptions`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 8), extend("pattern" = "^(ext4|xfs)?$"))]
    pub fs_type: String,
    /// Options for creating the file system, as in the StorageClass.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 256)))]
    pub mkfs_options: Vec<String>,
    /// Whether the volume is encrypted with LUKS. Only a node that has the passphrase can then serve it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub encrypted: bool,
}

/// A client of a share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ShareClient {
    /// IP addresses, or networks in CIDR notation, from which the client connects.
    #[schemars(length(max = 32), inner(length(min = 2, max = 49)))]
    pub addresses: Vec<String>,
    /// Whether the server denies writes from this client.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,
}

spelled! {
    /// State of a share.
    enum ShareState {
        /// No node serves the share.
        #[default]
        Stopped = "stopped",
        /// A node is attaching the volume and starting the NFS server.
        Starting = "starting",
        /// The NFS server is running.
        Running = "running",
    }
}

/// Observed state of the share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ShareManagerStatus {
    /// State of the share.
    pub state: ShareState,
    /// Node that serves the share. Empty if there is none.
    #[serde(rename = "ownerID")]
    pub node_id: String,
    /// Counter that the serving node increments every few seconds. Another node takes over when it stops changing.
    pub heartbeat: i64,
    /// Whether the serving node is cordoned and waits for a successor.
    pub draining: bool,
    /// Node that has offered to take over from a cordoned node.
    pub successor: String,
    /// TCP port on which the server listens. It differs from `spec.port` if that port is in use on the node.
    pub port: u16,
    /// Names of the clients that the running server admits.
    pub clients: Vec<String>,
    /// Size of the volume when its file system was last expanded, in bytes.
    pub size: i64,
    /// The most recent failure. Empty while the share is healthy.
    pub message: String,
}

impl ShareManager {
    /// Returns the source argument of `mount -t nfs`.
    pub fn source(&self) -> String {
        let address = &self.spec.address;
        let name = self.metadata.name.as_deref().unwrap_or_default();
        if address.contains(':') { format!("[{address}]:/{name}") } else { format!("{address}:/{name}") }
    }

    /// Returns the options of `mount -t nfs`.
    pub fn mount_options(&self) -> String {
        let protocol = if self.spec.address.contains(':') { "tcp6" } else { "tcp" };
        format!("{},port={}", MOUNT_OPTIONS.replace("tcp", protocol), self.spec.port)
    }

    /// Explains why no node serves the share, if version 0.2 created it with a floating address (ADR 99).
    pub fn removed_floating_address(&self) -> Option<String> {
        let name = self.metadata.name.as_deref().unwrap_or_default();
        self.spec.floating.then(|| {
            format!(
                "the share of volume {name} has a floating address, which version 0.3 has removed; unmount it on all \
                 clients, and run `addax volume detach {name} --force`; to share the volume on Kubernetes, also delete \
                 its ShareManager"
            )
        })
    }

    /// Whether a running server admits the client with this name.
    pub fn admits(&self, client: &str) -> bool {
        let running = self.status.as_ref().filter(|status| status.state == ShareState::Running);
        running.is_some_and(|status| status.clients.iter().any(|name| name == client))
    }
}

/// Returns `spec.port` for a share. It depends on the name, so that shares rarely compete for a port.
pub fn service_port(volume: &str) -> u16 {
    let hash = volume.bytes().fold(0_u16, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    SERVICE_PORTS.start + hash % (SERVICE_PORTS.end - SERVICE_PORTS.start)
}

/// Whether `text` is an IP address or a network in CIDR notation. The unspecified address is neither, because NFS
/// servers treat it as a wildcard. NFS-Ganesha cannot represent prefix lengths of 100 to 127.
pub fn is_client_address(text: &str) -> bool {
    let (address, prefix) = text.split_once('/').unwrap_or((text, "1"));
    let (Ok(address), Ok(bits)) = (address.parse::<std::net::IpAddr>(), prefix.parse::<u8>()) else { return false };
    let maximum = if address.is_ipv4() { 32 } else { 128 };
    !address.is_unspecified()
        && (1..=maximum).contains(&bits)
        && !(100..128).contains(&bits)
        && bits.to_string() == prefix
}
