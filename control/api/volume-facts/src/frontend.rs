//! The frontends of a volume. Replica labels and the state of agents store their names, so a variant must never be renamed.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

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
    /// Removed in version 0.3. The value is accepted so that stored objects stay readable, but no host can attach the volume.
    Vhost,
    /// No frontend. The engine runs, but hosts cannot access the volume.
    None,
}

impl Frontend {
    /// The supported values, as spelled in the API.
    pub const WORDS: &[&str] = &["nvmf", "rdma", "nbd", "ublk", "none"];

    /// Whether the frontend is local to the node. The volume's only host is then the node itself.
    pub fn is_local(self) -> bool {
        matches!(self, Self::Nbd | Self::Ublk | Self::Vhost)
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
