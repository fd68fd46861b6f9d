//! The access policy of an engine. The agent persists it with the hosts' keys, so that it can serve the volume after a
//! crash without a manager.
//!
//! *Invariants.* A host that must authenticate is never admitted without keys. A deleted or invalid Secret does not
//! lock a host out: its last valid keys apply until the host is given another Secret, or none.

use std::collections::BTreeMap;

use addax_proto::engine_v1 as pb;
use serde::{Deserialize, Serialize};

use crate::keys::Keys;

/// Host secrets and QoS limits of an attached volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessPolicy {
    /// Secrets by host NQN.
    secrets: BTreeMap<String, HostSecret>,
    /// QoS limits.
    pub limits: pb::Limits,
    /// The socket owner that version 0.2 stored. It remains until the engine is closed, and prevents an NBD export.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub socket_owner: String,
    /// The handover that each host has declared with its device, by host NQN.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub handovers: BTreeMap<String, u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct HostSecret {
    name: String,
    version: String,
    /// The last valid keys.
    keys: Option<Keys>,
    /// Why the keys of `version` cannot be used.
    problem: Option<String>,
}

impl AccessPolicy {
    /// Parses a policy from a manager. Invalid keys are not an error, so that they do not affect other hosts.
    pub fn parse(access_policy: pb::AccessPolicy) -> Self {
        let secret = |pb::HostSecret { host, name, version, keys }| {
            let keys = match Keys::parse(keys.unwrap_or_default()) {
                _ if version.is_empty() => Err("does not exist".to_owned()),
                Ok(keys) if keys == Keys::default() => Err("has neither a dhchapKey nor a psk".to_owned()),
                parsed => parsed.map_err(|error| format!("cannot be used: {error}")),
            };
            (host, HostSecret { name, version, problem: keys.clone().err(), keys: keys.ok() })
        };
        Self {
            secrets: access_policy.secrets.into_iter().map(secret).collect(),
            limits: access_policy.limits.unwrap_or_default(),
            socket_owner: String::new(),
            handovers: access_policy.handovers.into_iter().collect(),
        }
    }

    /// Returns this policy with missing keys filled in from the same Secrets in `old`.
    pub fn after(mut self, old: &Self) -> Self {
        for (host, secret) in self.secrets.iter_mut().filter(|(_, secret)| secret.keys.is_none()) {
            secret.keys = old.secrets.get(host).filter(|old| old.name == secret.name).and_then(|old| old.keys.clone());
        }
        self.socket_owner.clone_from(&old.socket_owner);
        self
    }

    /// Returns the keys with which a host must authenticate, which may be empty. Returns `None` if they are unknown.
    pub fn keys_of(&self, host: &str) -> Option<Keys> {
        self.secrets.get(host).map_or(Some(Keys::default()), |secret| secret.keys.clone())
    }

    /// Describes the Secrets that cannot be used, and the effect on their hosts.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.secrets.iter().filter_map(|(host, secret)| {
            let follows = if secret.keys.is_some() { "its last keys still apply to" } else { "access is denied to" };
            Some(format!("Secret '{}' {}; {follows} {host}", secret.name, secret.problem.as_ref()?))
        })
    }

    /// Returns the policy as the manager sent it, without keys.
    pub fn describe(&self) -> pb::AccessPolicy {
        let secret = |(host, HostSecret { name, version, .. }): (&String, &HostSecret)| pb::HostSecret {
            host: host.clone(),
            name: name.clone(),
            version: version.clone(),
            keys: None,
        };
        pb::AccessPolicy {
            secrets: self.secrets.iter().map(secret).collect(),
            limits: Some(self.limits),
            handovers: self.handovers.clone().into_iter().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access_policy(name: &str, version: &str, keys: pb::Keys) -> AccessPolicy {
        let secret = pb::HostSecret {
            host: "h".to_owned(),
            name: name.to_owned(),
            version: version.to_owned(),
            keys: Some(keys),
        };
        AccessPolicy::parse(pb::AccessPolicy { secrets: vec![secret], ..pb::AccessPolicy::default() })
    }

    #[test]
    fn missing_or_invalid_secret_neither_grants_nor_revokes_access() {
        let keys = Keys::generate(false).unwrap();
        let good = access_policy("s", "1", keys.to_message());
        assert_eq!((good.keys_of("h"), good.keys_of("other")), (Some(keys.clone()), Some(Keys::default())));
        assert_eq!((good.problems().count(), good.describe().secrets[0].keys.clone()), (0, None));
        let invalid = pb::Keys { dhchap: "DHHC-1:00:x:".to_owned(), ..pb::Keys::default() };
        for (version, given) in [("", pb::Keys::default()), ("2", pb::Keys::default()), ("2", invalid)] {
            let bad = access_policy("s", version, given.clone());
            assert_eq!((bad.keys_of("h"), bad.problems().count()), (None, 1));
            assert_eq!(bad.clone().after(&bad.after(&good)).keys_of("h"), Some(keys.clone()));
            assert_eq!(access_policy("another", version, given).after(&good).keys_of("h"), None);
        }
    }
}
