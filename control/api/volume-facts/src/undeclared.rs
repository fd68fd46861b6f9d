//! Tracks the devices of hosts that declare none, because they run no Addax software (irreversible facts, rule 30; ADR 92).
//!
//! Such a host stays on the allow-list when its device is outdated, and the target refuses only its reconnections.
//!
//! *Invariants.* A host is outdated only if it was admitted before the contents were replaced, before a power loss, or before
//! another host was admitted without it. It is current again as soon as it may have created a new device.
//!
//! *Bounds.* Up to 32 current hosts and the latest 32 outdated hosts are tracked. Any other host is never refused.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{VolumeFacts, is_default};

const HOSTS_MAX: usize = 32;

/// The hosts without Addax software that may have a device of the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UndeclaredDevices {
    /// The volume's `hostEpoch` when the lists were updated. They are void if an earlier release has admitted hosts since.
    #[serde(default, skip_serializing_if = "is_default")]
    pub host_epoch: u64,

    /// Generation of the contents to which the hosts in `current` were admitted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub generation: u64,

    /// NQNs of the hosts that were admitted last, and may reconnect their devices.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub current: Vec<String>,

    /// NQNs of the hosts that must create a new device, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outdated: Vec<String>,

    /// NQNs of the hosts in `outdated` whose reconnection was refused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<String>,
}

impl UndeclaredDevices {
    /// Returns the lists for the host epoch `next`, given that the facts around them have the host epoch `last`.
    pub(crate) fn carried_over(&self, last: u64, next: u64) -> Self {
        // An earlier release does not record that a host has created a new device.
        let valid = if self.host_epoch == last { self.clone() } else { Self::default() };
        Self { host_epoch: next, ..valid }
    }

    /// Outdates the current hosts that match `which`.
    pub(crate) fn outdate(&mut self, which: impl Fn(&String) -> bool) {
        self.outdated.extend(self.current.iter().filter(|host| which(host)).cloned());
        self.current.retain(|host| !which(host));
        self.outdated.drain(..self.outdated.len().saturating_sub(HOSTS_MAX));
    }

    /// Records that the target has refused a reconnection of an outdated host.
    pub fn record_refusal(&mut self, host: &str) {
        if !self.refused.iter().any(|refused| refused == host) {
            self.refused.push(host.to_owned());
        }
    }

    /// Records that an outdated host is admitted, and may have created a new device.
    pub fn record_new_device(&mut self, host: &str) {
        self.outdated.retain(|outdated| outdated != host);
        self.refused.retain(|refused| refused != host);
        self.current.push(host.to_owned());
        self.current.sort();
        self.current.truncate(HOSTS_MAX);
    }
}

impl VolumeFacts {
    /// Applies an allow-list to the hosts that have not `declared` a device. [`Self::admit_hosts`] must precede it.
    pub fn track_undeclared_devices(&mut self, allowed: &[String], declared: &BTreeMap<String, u64>) {
        let mut admitted: Vec<String> = allowed.iter().filter(|host| self.admits(host)).cloned().collect();
        if admitted.is_empty() {
            return;
        }
        let devices = &mut *self.undeclared_devices;
        let is_replaced = devices.generation != self.generation;
        devices.generation = self.generation;
        devices.outdate(|host| is_replaced || !admitted.contains(host));
        devices.outdated.retain(|host| !(declared.contains_key(host) && admitted.contains(host)));
        devices.refused.retain(|host| devices.outdated.contains(host));
        admitted.retain(|host| !declared.contains_key(host) && !devices.outdated.contains(host));
        admitted.sort();
        admitted.truncate(HOSTS_MAX);
        devices.current = admitted;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Binding, PartialRestore};

    /// Admits the hosts in a new engine, and returns those among them that are outdated.
    fn serve(facts: &mut VolumeFacts, hosts: &[&str]) -> Vec<String> {
        let mut allowed: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        facts.epoch += 1;
        facts.admit_hosts().unwrap();
        facts.attach_hosts(&allowed);
        facts.track_undeclared_devices(&allowed, &BTreeMap::new());
        allowed.retain(|host| facts.undeclared_devices.outdated.contains(host));
        allowed
    }

    #[test]
    fn rule_30_a_device_is_outdated_from_a_change_by_other_means_until_it_is_replaced() {
        let changes: [fn(&mut VolumeFacts); 5] = [
            |facts| facts.opened("", 9, "reverted"),
            |facts| {
                let binding = Binding { request: "restore/1".to_owned(), epoch: 9, ..Binding::default() };
                facts.begin_restore(&binding, PartialRestore::default()).unwrap();
                facts.finish_restore();
            },
            |facts| {
                let known = std::mem::replace(facts, VolumeFacts { epoch: 1, ..VolumeFacts::default() });
                facts.inherit(&known);
                facts.forced_open("1");
            },
            |facts| {
                facts.deny_attached_hosts(&[]);
                facts.denied_hosts.clear();
            },
            |facts| assert!(serve(facts, &["b"]).is_empty()),
        ];
        for (index, change) in changes.into_iter().enumerate() {
            let facts = &mut VolumeFacts::default();
            serve(facts, &["a"]);
            serve(facts, &[]);
            assert!(serve(facts, &["a", "b"]).is_empty(), "no other host had the volume");
            change(facts);
            assert_eq!(serve(facts, &["a", "new"]), ["a"], "change {index}");
            assert_eq!(serve(facts, &["a", "new"]), ["a"], "change {index}");
            facts.undeclared_devices.record_refusal("a");
            facts.undeclared_devices.record_new_device("a");
            assert!(serve(facts, &["a"]).is_empty() && facts.undeclared_devices.refused.is_empty());
        }
    }

    #[test]
    fn a_host_is_not_outdated_after_a_declaration_or_an_engine_of_an_earlier_release() {
        let mut facts = VolumeFacts::default();
        serve(&mut facts, &["a"]);
        serve(&mut facts, &["b"]);
        let mut downgraded = VolumeFacts { epoch: 3, host_epoch: 3, ..facts.clone() };
        assert!(serve(&mut downgraded, &["a"]).is_empty());
        facts.track_undeclared_devices(&["a".to_owned()], &BTreeMap::from([("a".to_owned(), 0)]));
        assert_eq!(facts.undeclared_devices.outdated, ["b"]);
    }
}
