//! Tracks whose caches are outdated, as part of the facts on the replicas (irreversible facts, rule 30; ADR 55).
//!
//! A kernel reconnects its old device as soon as it can. Only the engine can prevent that.
//!
//! *Invariants.* A host that has declared a device, and is not allowed while another host is admitted, is not admitted again
//! until it declares a handover that did not exist before. No older API object can hold that number.
//!
//! *Bounds.* The oldest entries are forgotten beyond 128 hosts.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::is_default;

const DEVICES_MAX: usize = 128;
/// Each epoch has its own range of handovers, so that an engine never repeats one that its predecessor only reported.
const HANDOVERS_PER_EPOCH: u64 = 1_000_000;

/// The hosts that may have cached the volume's data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HostCaches {
    /// Number of the latest handover. It rises whenever a host in `devices` loses the volume to another host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub handover: u64,

    /// Maps the NQN of each host that has declared a handover with its device to the handover that outdated its device,
    /// or to 0 if its device is current.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, u64>,
}

impl HostCaches {
    /// Returns the handover that outdated the host's device, or 0 if there is none.
    pub fn outdated_by(&self, host: &str) -> u64 {
        self.devices.get(host).copied().unwrap_or(0)
    }

    /// Whether the host may still have an outdated device, given the handover that it has `declared`.
    pub fn is_outdated(&self, host: &str, declared: Option<u64>) -> bool {
        self.outdated_by(host) > declared.unwrap_or(0)
    }

    /// Applies an allow-list in the engine of this `epoch`. `declared` has the handover of each host that declares a device.
    pub fn allow(&mut self, allowed: &[String], declared: &BTreeMap<String, u64>, epoch: u64) {
        for (host, handover) in declared {
            let outdated_by = self.devices.entry(host.clone()).or_default();
            if allowed.contains(host) && *handover >= *outdated_by {
                *outdated_by = 0;
            }
        }
        if allowed.iter().any(|host| self.outdated_by(host) == 0) {
            let next = self.handover.saturating_add(1).max(epoch.saturating_mul(HANDOVERS_PER_EPOCH));
            for (host, outdated_by) in &mut self.devices {
                if *outdated_by == 0 && !allowed.contains(host) {
                    *outdated_by = next;
                    self.handover = next;
                }
            }
        }
        while self.devices.len() > DEVICES_MAX {
            // A host that has disconnected cleanly declares no device, so it is forgotten first.
            let absent = self.devices.iter().filter(|(host, _)| !allowed.contains(host));
            let oldest = absent.min_by_key(|(host, outdated_by)| (declared.contains_key(*host), **outdated_by));
            let Some(host) = oldest.map(|(host, _)| host.clone()) else { break };
            self.devices.remove(&host);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies an allow-list, and returns the hosts that are admitted.
    fn allow(caches: &mut HostCaches, allowed: &[&str], declared: &[(&str, u64)]) -> Vec<String> {
        let mut allowed: Vec<_> = allowed.iter().map(|host| (*host).to_owned()).collect();
        let declared = declared.iter().map(|(host, handover)| ((*host).to_owned(), *handover)).collect();
        caches.allow(&allowed, &declared, 1);
        allowed.retain(|host| caches.outdated_by(host) == 0);
        allowed
    }

    #[test]
    fn rule_30_a_replaced_host_returns_only_with_a_later_handover() {
        let caches = &mut HostCaches::default();
        assert_eq!(allow(caches, &["a"], &[("a", 0)]), ["a"]);
        allow(caches, &[], &[("a", 0)]);
        assert_eq!(allow(caches, &["a", "b"], &[("a", 0)]), ["a", "b"], "no other host had the volume");
        assert_eq!(allow(caches, &["b"], &[("a", 0)]), ["b"]);
        assert!(allow(caches, &["a"], &[("a", 0)]).is_empty() && allow(caches, &["a"], &[]).is_empty());

        let first = [("a", caches.handover)];
        assert_eq!(allow(caches, &["a"], &first), ["a"]);
        assert_eq!(allow(caches, &["a"], &[("a", 0)]), ["a"], "older objects do not interrupt a current device");
        assert_eq!(allow(caches, &["b"], &[]), ["b"], "a host that declares no device is not tracked");
        assert!(allow(caches, &["a"], &first).is_empty());
    }

    #[test]
    fn hosts_that_have_disconnected_cleanly_are_forgotten_first() {
        let caches = &mut HostCaches::default();
        allow(caches, &["lost"], &[("lost", 0)]);
        for index in 0..2 * DEVICES_MAX {
            let host = index.to_string();
            allow(caches, &[&host], &[("lost", 0), (&host, 0)]);
        }
        assert!(caches.devices.len() == DEVICES_MAX && caches.is_outdated("lost", Some(0)));
    }

    #[test]
    fn the_sockets_that_version_0_2_recorded_are_ignored() {
        let stored = r#"{"handover":7,"sockets":[{"boot":"b","frontend":"vhost","outdated":true}]}"#;
        let caches: HostCaches = serde_json::from_str(stored).unwrap();
        assert_eq!(caches, HostCaches { handover: 7, ..HostCaches::default() });
    }
}
