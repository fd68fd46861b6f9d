//! Keys for NVMe/TCP connections.
//!
//! *Invariant.* Keys never appear in logs or errors.

use addax_proto::engine_v1 as pb;
pub use nvme_auth::Key;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::error::AgentError;

/// Keys shared by one host and one subsystem. The default has no keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Keys {
    /// DH-HMAC-CHAP key that authenticates the host.
    pub dhchap: Option<Key>,
    /// DH-HMAC-CHAP key that authenticates the target.
    pub dhchap_ctrlr: Option<Key>,
    /// TLS pre-shared key.
    pub psk: Option<Key>,
    /// Whether [each replica](Self::for_replica) gets its own keys. An engine that an earlier release has started keeps one set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_seed: bool,
}

impl Keys {
    /// Generates keys for bidirectional authentication, and a TLS key if `encrypted` is set.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn generate(encrypted: bool) -> Result<Self, AgentError> {
        let failed = |error: nvme_auth::RandomError| AgentError::Internal(error.to_string());
        let psk = encrypted.then(Key::new_psk).transpose().map_err(failed)?;
        let dhchap = Some(Key::new_dhchap().map_err(failed)?);
        let dhchap_ctrlr = Some(Key::new_dhchap().map_err(failed)?);
        Ok(Self { dhchap, dhchap_ctrlr, psk, is_seed: false })
    }

    /// Generates the keys from which an engine derives those of its replicas.
    ///
    /// # Errors
    /// As [`Self::generate`].
    pub fn generate_seed(encrypted: bool) -> Result<Self, AgentError> {
        Ok(Self { is_seed: true, ..Self::generate(encrypted)? })
    }

    /// Returns the keys for one replica. They open no other replica, so a node that is removed keeps no access through them.
    pub fn for_replica(&self, replica: &str) -> Self {
        let own =
            |key: &Option<Key>| key.as_ref().map(|key| if self.is_seed { key.derive(replica) } else { key.clone() });
        Self { dhchap: own(&self.dhchap), dhchap_ctrlr: own(&self.dhchap_ctrlr), psk: own(&self.psk), is_seed: false }
    }

    /// Returns the keys to use for a connection. A local connection does not cross the network and is not encrypted.
    pub fn towards(&self, is_local: bool) -> Self {
        Self { psk: self.psk.clone().filter(|_| !is_local), ..self.clone() }
    }

    /// Validates the keys, ignoring surrounding white space.
    ///
    /// # Errors
    /// [`AgentError::Invalid`], which never includes a key.
    pub fn parse(keys: pb::Keys) -> Result<Self, AgentError> {
        let key = |text: String| {
            let text = Zeroizing::new(text);
            Some(text.trim()).filter(|text| !text.is_empty()).map(Key::new)
        };
        let keys =
            Self { dhchap: key(keys.dhchap), dhchap_ctrlr: key(keys.dhchap_ctrlr), psk: key(keys.psk), is_seed: false };
        let invalid = |field, allowed: String| AgentError::Invalid { field, value: "not shown".to_owned(), allowed };
        for (field, key) in [("dhchapKey", &keys.dhchap), ("dhchapCtrlrKey", &keys.dhchap_ctrlr)] {
            let parsed = key.as_ref().map(|key| nvme_auth::Secret::parse(key.text().as_bytes())).transpose();
            parsed.map_err(|error| invalid(field, error.to_string()))?;
        }
        let parsed = keys.psk.as_ref().map(|key| nvme_auth::psk::Psk::parse(key.text().as_bytes())).transpose();
        parsed.map_err(|error| invalid("psk", error.to_string()))?;
        if keys.dhchap.is_none() && keys.dhchap_ctrlr.is_some() {
            return Err(invalid("dhchapCtrlrKey", "it is allowed only with a dhchapKey".to_owned()));
        }
        Ok(keys)
    }

    /// Converts the keys to a message for another agent.
    pub fn to_message(&self) -> pb::Keys {
        let text = |key: &Option<Key>| key.as_ref().map(|key| key.text().to_owned()).unwrap_or_default();
        pb::Keys { dhchap: text(&self.dhchap), dhchap_ctrlr: text(&self.dhchap_ctrlr), psk: text(&self.psk) }
    }

    /// Iterates over the keys that are set, each with the name of its RPC parameter.
    pub(crate) fn by_parameter(&self) -> impl Iterator<Item = (&'static str, &Key)> {
        let all = [("dhchap_key", &self.dhchap), ("dhchap_ctrlr_key", &self.dhchap_ctrlr), ("psk", &self.psk)];
        all.into_iter().filter_map(|(parameter, key)| Some((parameter, key.as_ref()?)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_replica_has_its_own_valid_keys() {
        let seed = Keys::generate_seed(true).unwrap();
        let [a, b] = ["a", "b"].map(|replica| seed.for_replica(replica));
        assert_eq!(Keys::parse(a.to_message()).unwrap(), seed.for_replica("a"));
        let texts = [&seed, &a, &b].into_iter().flat_map(Keys::by_parameter).map(|(_, key)| key.text());
        assert_eq!(texts.collect::<BTreeSet<_>>().len(), 9);
        let earlier = Keys::generate(true).unwrap();
        assert_eq!(earlier.for_replica("a"), earlier);
    }

    #[test]
    fn generated_keys_are_valid_and_never_displayed() {
        let keys = Keys::generate(true).unwrap();
        assert_eq!(Keys::parse(keys.to_message()).unwrap(), keys);
        assert_ne!(keys.dhchap, keys.dhchap_ctrlr);
        let mut invalid = keys.to_message();
        invalid.dhchap = invalid.dhchap.replacen("DHHC-1:00:", "DHHC-1:00:AAAA", 1);
        let shown = format!("{keys:?} {:?} {}", keys.to_message(), Keys::parse(invalid).unwrap_err());
        assert!(shown.contains("dhchapKey"), "{shown}");
        assert!(keys.by_parameter().all(|(_, key)| !shown.contains(&key.text()[20..40])), "{shown}");
        assert!(Keys::parse(pb::Keys { dhchap: String::new(), ..keys.to_message() }).is_err());
    }
}
