//! Disk selectors, which choose the disks of many nodes by node labels and device patterns (ADR 115).
//!
//! Each entry of the ConfigMap [`CONFIG_MAP`] is one selector in JSON. The chart renders them from its value `disks`.
//! A node's manager adds the matching devices to `spec.disks` of its Node, and reports the others in the Node's status.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::name::{self, NameError};
use crate::shell::quote;
use crate::types::is_default;

/// The ConfigMap that contains the selectors, by name.
pub const CONFIG_MAP: &str = "addax-disks";
/// Number of hexadecimal digits that follow the selector's name and a hyphen in the name of a disk.
pub const SUFFIX_LEN: usize = 8;

/// The devices that become disks on some nodes. An unknown field is an error, because it may restrict the selection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DiskSelector {
    /// Labels that the Kubernetes Node must have. If empty, all nodes are selected.
    #[serde(default)]
    pub node_selector: BTreeMap<String, String>,
    /// Absolute paths of block devices, with the wildcards of a shell.
    pub devices: Vec<String>,
    /// Tags of the disks.
    #[serde(default)]
    pub tags: Vec<String>,
}

/// Why a selector is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SelectorError {
    /// The selector's name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The text is not the JSON of a selector.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The Node would reject the tags.
    #[error("tags: {0:?} must be at most 64 tags of 1 to 63 characters")]
    Tags(Vec<String>),
}

impl DiskSelector {
    /// Parses an entry of the ConfigMap.
    ///
    /// # Errors
    /// See [`SelectorError`].
    pub fn parse(name: &str, json: &str) -> Result<Self, SelectorError> {
        name::validate_label("name", name, name::MAX_LABEL - 1 - SUFFIX_LEN)?;
        let selector: Self = serde_json::from_str(json)?;
        if selector.tags.len() > 64 || selector.tags.iter().any(|tag| !(1..=63).contains(&tag.chars().count())) {
            return Err(SelectorError::Tags(selector.tags));
        }
        Ok(selector)
    }
}

/// What a disk selector has found on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SelectorStatus {
    /// Tags that the selector has last given to its disks. A manual change lasts until the selector's tags change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Up to 128 matching devices that are not disks of the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<MatchedDevice>,
}

spelled! {
    /// What happens to a device that a disk selector matches.
    enum DeviceState {
        /// The device is not used, for the reason in its message.
        #[default]
        Excluded = "excluded",
        /// The device was not available when the selector first applied to the node, so an operator must add it.
        Unconfirmed = "unconfirmed",
        /// The device is about to become a disk.
        Accepted = "accepted",
    }
}

/// A device that a disk selector matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MatchedDevice {
    /// Path of the device, under /dev/disk/by-id if it has such a path.
    pub path: String,
    /// What happens to the device.
    pub state: DeviceState,
    /// Why the device is excluded.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Name that the device gets as a disk.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub disk: String,
    /// Identity of the device, such as its serial number. Empty if the device has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub device: String,
    /// Size of the device in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub size: i64,
    /// UUID of the lvstore on the device. Empty if the device is blank or excluded.
    #[serde(default, rename = "foundUUID", skip_serializing_if = "String::is_empty")]
    pub found_uuid: String,
}

impl SelectorStatus {
    /// Returns the devices that wait for an operator, each with the command that adds it to the node.
    pub fn unconfirmed<'a>(&'a self, node: &'a str) -> impl Iterator<Item = (&'a MatchedDevice, String)> {
        self.devices.iter().filter(|device| device.state == DeviceState::Unconfirmed).map(move |device| {
            let verb = if device.found_uuid.is_empty() { "create" } else { "import" };
            let tags: String = self.tags.iter().map(|tag| format!(" --tag {}", quote(tag))).collect();
            let disk = quote(&device.disk);
            (device, format!("addax disk {verb} {node} {disk} --block {}{tags}", quote(&device.path)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selector_that_cannot_be_applied_as_written_is_rejected() {
        let valid = r#"{"devices": ["/dev/sd?"], "nodeSelector": {"a": "b"}, "tags": ["fast"]}"#;
        assert_eq!(DiskSelector::parse(&"n".repeat(54), valid).unwrap().tags, ["fast"]);
        for (name, json) in [
            (&*"n".repeat(55), valid),
            ("Upper", valid),
            ("n", "{}"),
            ("n", r#"{"devices": ["/dev/sd?"], "except": ["/dev/sda"]}"#),
            ("n", r#"{"devices": ["/dev/sd?"], "tags": [""]}"#),
        ] {
            assert!(DiskSelector::parse(name, json).is_err(), "{name} {json}");
        }
    }
}
