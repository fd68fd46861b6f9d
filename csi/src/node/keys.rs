//! The host keys of this node. It has one set for volumes with TLS, and one for the others.
//!
//! The last keys are stored in the state directory with mode 0600, so that a restarted plugin can connect volumes while the cluster
//! controller is unavailable.
//!
//! *Invariant.* The set for TLS is never returned without its pre-shared key.

use std::path::PathBuf;
use std::time::Duration;

use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK};
use addax_api::kubernetes::csi_secret_name;
use addax_credentials::host_keys::KeySource;
use addax_host::host::{HostKeys, Key};
use tonic::Status;
use zeroize::Zeroizing;

use crate::Result;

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
    pub async fn fetch(&self, tls: bool, known: Option<&str>) -> Result<(String, HostKeys)> {
        let failed = |error| Status::unavailable(format!("cannot get the host keys of node {}: {error}", self.node));
        let mut secret = self.source.get_for_csi_node(&self.node, tls, known).await.map_err(failed)?;
        if secret.version.is_empty() {
            // The Secret was deleted during the wait. The next request creates it again.
            secret = self.source.get_for_csi_node(&self.node, tls, None).await.map_err(failed)?;
        }
        let keys = secret.keys.unwrap_or_default();
        let mut entries = vec![keys.dhchap.trim(), keys.dhchap_ctrlr.trim()];
        entries.extend(tls.then_some(keys.psk.trim()));
        let parsed = self.parse(tls, &entries)?;
        let text = Zeroizing::new(entries.join("\n"));
        if self.stored(tls).as_ref() != Some(&text)
            && let Err(error) = addax_credentials::client::replace(&self.state, &self.file(tls), &text)
        {
            tracing::warn!(%error, "cannot store the host keys; connecting needs the cluster controller until this is fixed");
        }
        Ok((secret.version, parsed))
    }

    /// The current keys, or the stored ones if their source is unavailable.
    pub async fn current(&self, tls: bool) -> Result<HostKeys> {
        let Some(stored) = self.stored(tls) else { return Ok(self.fetch(tls, None).await?.1) };
        match tokio::time::timeout(FETCH_TIMEOUT, self.fetch(tls, None)).await {
            Ok(Ok((_, keys))) => Ok(keys),
            Ok(Err(status)) if status.code() != tonic::Code::Unavailable => Err(status),
            _ => self.parse(tls, &stored.lines().collect::<Vec<_>>()),
        }
    }

    fn file(&self, tls: bool) -> PathBuf {
        self.state.join(if tls { "tls.keys" } else { "host.keys" })
    }

    fn stored(&self, tls: bool) -> Option<Zeroizing<String>> {
        std::fs::read_to_string(self.file(tls)).ok().map(Zeroizing::new)
    }

    /// Parses the host's key, the controller's key and the pre-shared key, in this order.
    fn parse(&self, tls: bool, entries: &[&str]) -> Result<HostKeys> {
        let key = |index: usize, entry: &str, prefix: &str| match entries.get(index).map_or("", |text| text.trim()) {
            "" if !tls => Ok(None),
            // The kernel receives the key in a comma-separated list of options.
            text if text.starts_with(prefix) && !text.contains([',', '\n']) => Ok(Some(Key::new(text))),
            _ => Err(Status::failed_precondition(format!(
                "entry {entry} of Secret {} is not a key of the form {prefix}…; delete the Secret to generate new keys",
                csi_secret_name(&self.node, tls)
            ))),
        };
        Ok(HostKeys {
            own: key(0, ENTRY_DHCHAP, "DHHC-1:")?,
            controller: key(1, ENTRY_DHCHAP_CTRLR, "DHHC-1:")?,
            psk: key(2, ENTRY_PSK, "NVMeTLSkey-1:")?,
        })
    }
}
