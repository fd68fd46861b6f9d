//! Passes the keys of NVMe/TCP connections to a data plane.
//!
//! [`Keys`] are the secrets shared by one host and one subsystem. A data plane accepts keys only as files registered in
//! its keyring. Each key is therefore written to a temporary file next to the RPC socket, referenced by name in one
//! call, and removed once it is no longer needed. Addax's target and initiator read the files before the call returns.
//! The SPDK inside `addax-spdk` reads them for every connection and counts references to them.
//!
//! *Invariants.* Keys never appear in logs, errors, process arguments or RPC parameters. Key files have mode 0600.
//!
//! *Failures.* Files left by a cancelled call are removed the next time the agent connects to the data plane. While the
//! system disk cannot be written, the files are created in the agent's memory directory.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use engine_rpc::method::{self, Method};
use engine_rpc::nvme::SetHostPsk;
use engine_rpc::request::Name;
use engine_rpc::spdk::{AddKey, Host};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use uuid::Uuid;

use super::Plane;
use crate::error::{AgentError, blocking};
use crate::keys::{Key, Keys};
use crate::rpc::{AttachParams, CALL_DEADLINE, parse};
use crate::state::reserve::with_space;
use crate::state::slots::remove_file;
use crate::state::{memory, system_disk};

/// Name prefix of every temporary key.
const PREFIX: &str = "addax-key-";

/// Names of the keys used by calls in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeysInUse(Arc<Mutex<BTreeSet<String>>>);

impl KeysInUse {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps a name in [`KeysInUse`] until dropped, so that a cancelled call also releases it.
struct KeyGuard<'a> {
    lent: &'a KeysInUse,
    name: String,
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        self.lent.lock().remove(&self.name);
    }
}

impl Plane {
    /// Allows a host that authenticates with the given keys.
    ///
    /// # Errors
    /// See [`Self::check_can_enforce`]. Also fails if the RPC fails.
    pub async fn add_host(&self, nqn: &str, host: &str, keys: &Keys) -> Result<(), AgentError> {
        self.check_can_enforce(keys)?;
        let params = Host { nqn: nqn.to_owned(), host: host.to_owned() };
        self.call_with(method::nvmf_subsystem_add_host, &params, keys, CALL_DEADLINE).await
    }

    /// Replaces the keys with which a host must authenticate. Existing connections stay open.
    ///
    /// # Errors
    /// As [`Self::add_host`].
    pub async fn set_keys(&self, nqn: &str, host: &str, keys: &Keys) -> Result<(), AgentError> {
        self.check_can_enforce(keys)?;
        let params = Host { nqn: nqn.to_owned(), host: host.to_owned() };
        let without_psk = Keys { psk: None, ..keys.clone() };
        let set_dhchap = self.call_with(method::nvmf_subsystem_set_keys, &params, &without_psk, CALL_DEADLINE);
        if self.is_embedded_spdk {
            return set_dhchap.await;
        }
        let psk_params = SetHostPsk { nqn: nqn.to_owned(), host: host.to_owned(), psk: None };
        let only_psk = Keys { psk: keys.psk.clone(), ..Keys::default() };
        let set_psk = self.call_with(method::addax_nvmf_set_psk, &psk_params, &only_psk, CALL_DEADLINE);
        // Add new requirements before dropping old ones, so that the host NQN alone never grants access between the two
        // calls.
        if keys.psk.is_some() {
            set_psk.await?;
            set_dhchap.await
        } else {
            set_dhchap.await?;
            set_psk.await
        }
    }

    /// Connects to a remote subsystem and returns the names of its bdevs.
    ///
    /// # Errors
    /// Fails if the RPC fails.
    pub async fn attach(
        &self,
        params: &AttachParams,
        keys: &Keys,
        deadline: Duration,
    ) -> Result<Vec<String>, AgentError> {
        self.call_with(method::bdev_nvme_attach_controller, params, keys, deadline).await
    }

    /// Checks that the data plane can require a host to use these keys.
    ///
    /// # Errors
    /// [`AgentError::Forbidden`] for a PSK on SPDK's target. Its ports serve either TLS or plain connections, never
    /// both, so it would accept the key but still admit the host without it.
    pub fn check_can_enforce(&self, keys: &Keys) -> Result<(), AgentError> {
        match keys.psk.is_some() && self.is_embedded_spdk {
            true => Err(AgentError::Forbidden(format!("the data plane ({}) cannot enforce TLS", self.version))),
            false => Ok(()),
        }
    }

    /// Calls a method with the keyring names of `keys` added to its parameters.
    async fn call_with<P: Serialize, R: DeserializeOwned>(
        &self,
        method: Method<P, R>,
        params: &P,
        keys: &Keys,
        deadline: Duration,
    ) -> Result<R, AgentError> {
        let mut params = json!(params);
        let mut guards = Vec::new();
        let call = async {
            for (parameter, key) in keys.by_parameter() {
                let name = format!("{PREFIX}{}", Uuid::new_v4().simple());
                self.lent.lock().insert(name.clone());
                guards.push(KeyGuard { lent: &self.lent, name: name.clone() });
                self.add_key(&name, key.clone()).await?;
                params[parameter] = name.into();
            }
            Ok(parse(method, self.client.call(method.name, params, deadline).await?)?)
        };
        let answer = call.await;
        if !self.is_embedded_spdk {
            for guard in &guards {
                self.remove_key(&guard.name).await;
            }
        } else if !guards.is_empty() {
            drop(guards);
            self.sweep_keys().await;
        }
        answer
    }

    fn key_file(&self, name: &str) -> PathBuf {
        std::path::absolute(&self.socket).unwrap_or_else(|_| self.socket.clone()).with_added_extension(name)
    }

    fn key_file_in_memory(&self, name: &str) -> Option<PathBuf> {
        Some(memory::of(&self.runtime_dir)?.join(self.key_file(name).file_name()?))
    }

    async fn add_key(&self, name: &str, key: Key) -> Result<(), AgentError> {
        let on_disk = self.key_file(name);
        let in_memory = self.key_file_in_memory(name);
        let runtime_dir = self.runtime_dir.clone();
        let write = move || {
            let to_disk = {
                let path = on_disk.clone();
                let key = key.clone();
                let runtime_dir = runtime_dir.clone();
                move || write_key(&path, &key, &runtime_dir)
            };
            // An externally managed data plane may have another `/dev/shm`, so the disk is preferred.
            let Err(error) = system_disk::write(&runtime_dir, to_disk) else { return Ok(on_disk) };
            let is_written = |path: &PathBuf| {
                memory::create(&path.with_file_name("")).and_then(|()| write_key(path, &key, path)).is_ok()
            };
            in_memory
                .filter(is_written)
                .ok_or_else(|| AgentError::Unavailable(format!("cannot write {}: {error}", on_disk.display())))
        };
        let path = blocking(write).await??;
        let params = AddKey { name: name.to_owned(), path: path.display().to_string() };
        Ok(self.client.request(method::keyring_file_add_key, &params).await?)
    }

    async fn remove_key(&self, name: &str) {
        // Ignore errors: the key may never have been added, or the process may have exited. A keyring entry without its
        // file exposes no secret.
        let _ = self.client.request(method::keyring_file_remove_key, &Name::new(name)).await;
        let on_disk = self.key_file(name);
        let in_memory = self.key_file_in_memory(name);
        let runtime_dir = self.runtime_dir.clone();
        let remove = move || {
            let was_in_memory = in_memory.is_some_and(|path| std::fs::remove_file(path).is_ok());
            let removed = system_disk::write(&runtime_dir, move || remove_file(&on_disk));
            removed.err().filter(|_| !was_in_memory)
        };
        if let Ok(Some(error)) = blocking(remove).await {
            tracing::warn!(%error, name, "cannot remove key file");
        }
    }

    /// Removes keys that neither a call nor the data plane uses. Failed removals are retried in the next sweep.
    pub(crate) async fn sweep_keys(&self) {
        let sockets = [Some(self.key_file("")), self.key_file_in_memory("")];
        let names_at = |socket: PathBuf| {
            let files = std::fs::read_dir(socket.with_file_name(".")).into_iter().flatten().flatten();
            let own = files.map(|file| file.path()).filter(|path| path.with_extension("") == socket);
            own.filter_map(|path| Some(path.extension()?.to_str()?.to_owned())).collect::<Vec<_>>()
        };
        let list = move || sockets.into_iter().flatten().flat_map(names_at).collect::<Vec<_>>();
        let mut names = blocking(list).await.unwrap_or_default();
        // Exclude the keys of calls in progress before reading the reference counts. In the opposite order, a call
        // could finish in between, and the outdated count would show its key as unused.
        names.retain(|name| name.starts_with(PREFIX) && !self.lent.lock().contains(name));
        if names.is_empty() {
            return;
        }
        let listed = self.client.request(method::keyring_get_keys, &()).await;
        let Ok(listed) = listed.inspect_err(|error| tracing::warn!(%error, "cannot remove unused keys")) else {
            return;
        };
        let used: BTreeSet<String> = listed.into_iter().filter(|key| key.refcnt > 1).map(|key| key.name).collect();
        for name in names.iter().filter(|name| !used.contains(*name)) {
            self.remove_key(name).await;
        }
    }
}

/// Creates a key file, if necessary with the reserved space that is found in or above `reserve`.
fn write_key(path: &Path, key: &Key, reserve: &Path) -> std::io::Result<()> {
    let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
    with_space(reserve, || file.write_all_at(key.text().as_bytes(), 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::NewSubsystem;
    use crate::supervise::tests::initialize;
    use crate::testing::data_plane::{Fabric, FakePlane};

    #[tokio::test]
    async fn key_files_exist_only_while_the_data_plane_needs_them() {
        for (is_spdk, while_used) in [(false, 0), (true, 2)] {
            let dir = tempfile::tempdir().unwrap();
            let fake = FakePlane::serve(dir.path(), Fabric::default());
            std::fs::write(fake.socket.with_added_extension(format!("{PREFIX}left")), "of a call that was given up")
                .unwrap();
            let mut plane = initialize(&fake.socket).await;
            plane.is_embedded_spdk = is_spdk;
            fake.state.lock().unwrap().is_spdk = is_spdk;
            let files = || {
                std::fs::read_dir(dir.path())
                    .unwrap()
                    .flatten()
                    .filter(|file| file.path().to_str().unwrap().contains(PREFIX))
                    .count()
            };
            assert_eq!(files(), 0);
            let new = NewSubsystem { nqn: "s", serial: "1", model: "m", max_namespaces: 1, path: None };
            plane.client.nvmf_create_subsystem(&new).await.unwrap();
            for _ in 0..3 {
                plane.add_host("s", "h", &Keys::generate(false).unwrap()).await.unwrap();
                assert_eq!((files(), fake.state.lock().unwrap().keyring.len()), (while_used, while_used));
                plane.client.nvmf_subsystem_remove_host("s", "h", CALL_DEADLINE).await.unwrap();
            }
            assert_eq!(plane.add_host("s", "h", &Keys::generate(true).unwrap()).await.is_err(), is_spdk);
        }
    }
}
