//! The DH-HMAC-CHAP keys of this node.
//!
//! The last keys are stored in the state directory with mode 0600, so that a restarted plugin can connect volumes while the cluster
//! controller is unavailable.

use std::path::PathBuf;
use std::time::Duration;

use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR};
use addax_api::kubernetes::csi_object_name;
use addax_credentials::host_keys::KeySource;
use addax_host::host::{HostKeys, Key};
use tonic::Status;
use zeroize::Zeroizing;

use crate::Result;

const FILE: &str = "host.keys";
/// Time after which the stored keys are used instead of fresh ones.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The source of the keys, and the directory in which they are stored.
#[derive(Clone)]
pub struct NodeKeys {
    pub source: KeySource,
    pub node: String,
    pub state: PathBuf,
}

impl NodeKeys {
    /// Fetches and stores the keys, and returns them with their version. With a `known` version it waits for a change.
    pub async fn fetch(&self, known: Option<&str>) -> Result<(String, HostKeys)> {
        let failed = |error| Status::unavailable(format!("cannot get the host keys of node {}: {error}", self.node));
        let mut secret = self.source.get_for_csi_node(&self.node, false, known).await.map_err(failed)?;
        if secret.version.is_empty() {
            // The Secret was deleted during the wait. The next request creates it again.
            secret = self.source.get_for_csi_node(&self.node, false, None).await.map_err(failed)?;
        }
        let keys = secret.keys.unwrap_or_default();
        let parsed = self.parse(&keys.dhchap, &keys.dhchap_ctrlr)?;
        let text = Zeroizing::new(format!("{}\n{}", keys.dhchap.trim(), keys.dhchap_ctrlr.trim()));
        if self.stored().as_ref() != Some(&text)
            && let Err(error) = addax_credentials::client::replace(&self.state, &self.state.join(FILE), &text)
        {
            tracing::warn!(%error, "cannot store the host keys; connecting needs the cluster controller until this is fixed");
        }
        Ok((secret.version, parsed))
    }

    /// The current keys, or the stored ones if their source is unavailable.
    pub async fn current(&self) -> Result<HostKeys> {
        let Some(stored) = self.stored() else { return Ok(self.fetch(None).await?.1) };
        match tokio::time::timeout(FETCH_TIMEOUT, self.fetch(None)).await {
            Ok(Ok((_, keys))) => Ok(keys),
            Ok(Err(status)) if status.code() != tonic::Code::Unavailable => Err(status),
            _ => stored.split_once('\n').map_or_else(|| self.parse(&stored, ""), |(own, other)| self.parse(own, other)),
        }
    }

    fn stored(&self) -> Option<Zeroizing<String>> {
        std::fs::read_to_string(self.state.join(FILE)).ok().map(Zeroizing::new)
    }

    fn parse(&self, own: &str, controller: &str) -> Result<HostKeys> {
        let key = |entry: &str, text: &str| match text.trim() {
            "" => Ok(None),
            // The kernel receives the key in a comma-separated list of options.
            text if text.starts_with("DHHC-1:") && !text.contains([',', '\n']) => Ok(Some(Key::new(text))),
            _ => Err(Status::failed_precondition(format!(
                "entry {entry} of Secret {} is not a key of the form DHHC-1:…; delete the Secret to generate new keys",
                csi_object_name(&self.node)
            ))),
        };
        Ok(HostKeys { own: key(ENTRY_DHCHAP, own)?, controller: key(ENTRY_DHCHAP_CTRLR, controller)?, psk: None })
    }
}
