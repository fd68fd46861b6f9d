//! VolumeAttachment: the attachment requests for a volume. There is one object per volume, with the same name.
//!
//! Each requester adds a ticket, and the controller selects one node. The ticket with the highest priority wins, and
//! ties go to the first ticket name in sort order. An attached volume stays on its node as long as any ticket requests
//! that node.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::SECRET_NAME;
use crate::condition::Condition;
use crate::contents::ContentsVersion;

/// The ticket that `addax volume attach` writes.
pub const TICKET_CLI: &str = "cli";
/// Prefix of the name of the ticket that the CSI driver writes for a node.
pub const TICKET_CSI_PREFIX: &str = "csi-node-";
/// Annotation: the access mode of each node to which the CSI driver has published the volume, as JSON.
pub const ANNOTATION_CSI_MODES: &str = "addax.io/csi-publish-options";

/// Attachment requests for the volume.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "VolumeAttachment",
    plural = "volumeattachments",
    shortname = "axva",
    category = "addax",
    namespaced,
    status = "VolumeAttachmentStatus",
    derive = "PartialEq",
    doc = "The attachment requests for a volume. The object has the same name as the volume.",
    validation = Rule::new("self.metadata.name == self.spec.volume").message("metadata.name must be the volume's name"),
    printcolumn(name = "Volume", type_ = "string", json_path = ".spec.volume"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct VolumeAttachmentSpec {
    /// Name of the volume. Immutable.
    #[schemars(length(min = 1, max = 52))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("volume cannot change"))]
    pub volume: String,

    /// Attachment tickets, by a name that the requester chooses.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub tickets: BTreeMap<String, Ticket>,

    /// Version of the volume's contents to which a host's block device was connected, by host NQN. `addax connect` and
    /// the CSI driver set it. After the contents were replaced, the host is not admitted until it has removed that device.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 128))]
    pub devices: BTreeMap<String, ContentsVersion>,

    /// Why a mount fails I/O until it is mounted again. The CSI node plugin sets the entry with the name of its node, and a
    /// plain host sets the entry with its NQN.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 128))]
    pub mount_failures: BTreeMap<String, String>,
}

/// Maximum length of an entry of `mountFailures` that is accepted from a client or shown.
pub const MOUNT_FAILURE_MAX: usize = 256;

impl VolumeAttachmentSpec {
    /// Whether the host may still have a block device from before a revert, a restore or a forced open.
    pub fn has_stale_device(&self, host: &str, current: &ContentsVersion) -> bool {
        self.devices.get(host).is_some_and(|device| current.replaces(device))
    }

    /// Whether a ticket requests failover, and all its hosts keep their devices when the volume moves.
    pub fn allows_failover(&self, ticket: &Ticket) -> bool {
        let mut devices = ticket.parameters.allowed_hosts.iter().filter_map(|host| self.devices.get(host));
        ticket.parameters.failover && devices.all(|device| !device.single_path)
    }
}

/// A request to attach the volume to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Ticket {
    /// Type of the requester, which determines the ticket's priority.
    #[serde(rename = "type")]
    pub type_: TicketType,

    /// Node to which the volume should be attached.
    #[serde(rename = "nodeID")]
    #[schemars(length(min = 1, max = 253))]
    pub node_id: String,

    /// Host access parameters of the ticket.
    #[serde(default, skip_serializing_if = "TicketParameters::is_empty")]
    pub parameters: TicketParameters,
}

/// Host access parameters of a ticket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TicketParameters {
    /// NQNs of the hosts that are allowed to connect while the volume is attached for this ticket.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 223)))]
    pub allowed_hosts: Vec<String>,

    /// Maps the NQN of a host in `allowedHosts` to the name of the Secret with which it must authenticate. An entry in
    /// the volume's `hostSecrets` takes precedence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64, "additionalProperties" = {"type": "string", "maxLength": 253, "pattern": SECRET_NAME}))]
    pub host_secrets: BTreeMap<String, String>,

    /// Whether the managers change `nodeID` to a node with an in-sync replica when the requested node is lost. The hosts
    /// must then connect to the new address, as `addax connect` does. It has no effect while the device of an allowed host
    /// has `singlePath`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failover: bool,

    /// The machine that has claimed this ticket, so that its clones do not connect. `addax connect` and `addax mount` set it to
    /// a digest of the hardware, the boot ID and the host NQN, separated by spaces. It has no effect on other hosts.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 320))]
    pub machine: String,
}

impl TicketParameters {
    /// Returns the allowed hosts that must authenticate, each with the name of its Secret. Entries for other hosts have
    /// no effect, because concurrent merge patches can leave them behind.
    pub fn secrets(&self) -> impl Iterator<Item = (&String, &String)> {
        self.host_secrets.iter().filter(|(host, _)| self.allowed_hosts.contains(host))
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Type of the requester of an attachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TicketType {
    /// A user, through the command line or the API.
    Api,
    /// The CSI driver, for a workload.
    CsiAttacher,
    /// A snapshot, an expansion, a rebuild or an eviction of a detached volume. Hosts cannot connect.
    Maintenance,
    /// A revert of a detached volume to a snapshot. Hosts cannot connect.
    SnapshotRevert,
    /// A restore from a backup, or the loading of a volume that no host has requested. Hosts cannot connect.
    Restore,
}

impl TicketType {
    /// Whether the ticket is for host I/O rather than for an internal operation.
    pub fn is_for_hosts(self) -> bool {
        matches!(self, Self::Api | Self::CsiAttacher)
    }

    /// Priority of this ticket type. The highest priority wins.
    pub fn priority(self) -> u32 {
        match self {
            Self::Api => 1000,
            Self::CsiAttacher => 900,
            Self::Maintenance => 800,
            Self::SnapshotRevert => 1100,
            Self::Restore => 1050,
        }
    }
}

/// Observed state of the attachment requests.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumeAttachmentStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Status of each ticket, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub tickets: BTreeMap<String, TicketStatus>,

    /// Conditions of the attachment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

/// Status of an attachment ticket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TicketStatus {
    /// Whether the volume is attached as the ticket requests.
    #[serde(default)]
    pub satisfied: bool,
    /// Reason why the ticket is not satisfied.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}
