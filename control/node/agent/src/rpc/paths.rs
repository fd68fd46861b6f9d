//! Typed wrappers for the RPC methods of standby paths and discovery.
//!
//! *Failures.* [`RpcError`]. This module never retries.

use engine_rpc::bdev::SetPlaceholder;
use engine_rpc::nvme::SetPaths;
use serde_json::{Value, json};

use super::lvol::ignore_not_found;
use super::{AnaState, CALL_DEADLINE, Client, Listener, RpcError};

impl Client {
    /// Creates a placeholder, or expands it.
    pub(crate) async fn addax_placeholder_set(&self, placeholder: &SetPlaceholder) -> Result<(), RpcError> {
        self.call("addax_placeholder_set", json!(placeholder), CALL_DEADLINE).await.map(drop)
    }

    /// Deletes a placeholder, if it exists.
    pub(crate) async fn addax_placeholder_delete(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(self.call("addax_placeholder_delete", json!({"name": name}), CALL_DEADLINE).await)
    }

    /// Replaces the placeholder behind a subsystem's first namespace with another bdev. Hosts keep the namespace.
    pub(crate) async fn replace_placeholder(&self, nqn: &str, bdev: &str) -> Result<(), RpcError> {
        let params = json!({"nqn": nqn, "nsid": 1, "bdev_name": bdev});
        self.call("addax_nvmf_replace_placeholder", params, CALL_DEADLINE).await.map(drop)
    }

    /// Opens a listener that is inaccessible from the start.
    pub(crate) async fn add_inaccessible_listener(&self, nqn: &str, listener: &Listener) -> Result<(), RpcError> {
        let params = json!({"nqn": nqn, "listen_address": listener, "ana_state": AnaState::Inaccessible});
        self.call("nvmf_subsystem_add_listener", params, CALL_DEADLINE).await.map(drop)
    }

    /// Refers hosts to another discovery service. An existing referral is not an error.
    pub(crate) async fn nvmf_discovery_add_referral(&self, address: &Listener) -> Result<(), RpcError> {
        self.call("nvmf_discovery_add_referral", json!({"address": address}), CALL_DEADLINE).await.map(drop)
    }

    /// Sets the paths of a subsystem that the discovery log page lists.
    pub(crate) async fn addax_nvmf_set_paths(&self, paths: &SetPaths) -> Result<(), RpcError> {
        self.call("addax_nvmf_set_paths", json!(paths), CALL_DEADLINE).await.map(drop)
    }

    /// Undoes [`Self::addax_nvmf_set_paths`], if the subsystem is listed.
    pub(crate) async fn addax_nvmf_remove_paths(&self, nqn: &str) -> Result<(), RpcError> {
        self.call("addax_nvmf_remove_paths", json!({"nqn": nqn}), CALL_DEADLINE).await.map(drop)
    }

    /// Returns the NQNs of the subsystems whose paths are listed.
    pub(crate) async fn addax_nvmf_get_paths(&self) -> Result<Vec<String>, RpcError> {
        let all: Vec<SetPaths> = self.call_as("addax_nvmf_get_paths", Value::Null, CALL_DEADLINE).await?;
        Ok(all.into_iter().map(|paths| paths.nqn).collect())
    }
}
