//! The frontends of a volume. The facts store their names, so a variant must never be renamed.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Directory of a node for the sockets that have an owner. It contains nothing else.
pub const SOCKET_DIR: &str = "/run/addax-sockets";

/// Interface through which hosts access a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Frontend {
    /// NVMe/TCP.
    #[default]
    Nvmf,
    /// NVMe/RDMA. The attached node must run `addax-spdk` and have an RDMA device.
    Rdma,
    /// NBD, on a Unix socket of the attached node.
    Nbd,
    /// A ublk block device on the attached node.
    Ublk,
    /// vhost-user-blk, for a virtual machine on the attached node.
    Vhost,
    /// No frontend. The engine runs, but hosts cannot access the volume.
    None,
}

impl Frontend {
    /// All values, as spelled in the API.
    pub const WORDS: &[&str] = &["nvmf", "rdma", "nbd", "ublk", "vhost", "none"];

    /// Whether the frontend is local to the node. The volume's only host is then the node itself.
    pub fn is_local(self) -> bool {
        matches!(self, Self::Nbd | Self::Ublk | Self::Vhost)
    }

    /// The path of the frontend's socket if the volume has a socket owner, or `None` for a frontend without a socket.
    ///
    /// The path contains half of the volume's UUID, so a client that reconnects never reaches a later volume of the same
    /// name (rule 29). With the whole UUID, it could exceed the 107 bytes of a socket address.
    pub fn owned_socket(self, volume: &str, uuid: u128) -> Option<String> {
        let extension = match self {
            Self::Nbd => "nbd",
            Self::Vhost => "vhost",
            Self::Nvmf | Self::Rdma | Self::Ublk | Self::None => return None,
        };
        Some(format!("{SOCKET_DIR}/{volume}.{:016x}.{extension}", uuid >> 64))
    }

    /// The transport over which hosts connect, if the frontend is an NVMe over Fabrics subsystem.
    pub fn transport(self) -> Option<Transport> {
        match self {
            Self::Nvmf => Some(Transport::Tcp),
            Self::Rdma => Some(Transport::Rdma),
            Self::Nbd | Self::Ublk | Self::Vhost | Self::None => None,
        }
    }
}

/// NVMe over Fabrics transport.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// NVMe/TCP.
    #[default]
    Tcp,
    /// NVMe/RDMA.
    Rdma,
}

impl Transport {
    /// The name of the transport in the API, in nvme-cli and in Linux.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Rdma => "rdma",
        }
    }
}
