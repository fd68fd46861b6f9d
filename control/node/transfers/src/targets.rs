//! Clients of backup targets. Jobs share them, so that connections and listing caches are reused.
//!
//! *Invariants.* A client belongs to one URL and one set of credentials, which includes the key of an encrypted target.
//! An encrypted target has no client without a valid key. At most [`CLIENTS_MAX`] are kept.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use addax_agent::steps;
use addax_api::backup_target::ENCRYPTION_KEY;
use addax_backup_store::target::{self, Listing, Object, ObjectLock, Scope, Versions};
use addax_backup_store::{Credentials, EncryptionKey, Options, Store, Target, TargetError};
use addax_proto::backup_v1 as pb;
use bytes::Bytes;
use jiff::Timestamp;

use super::catalog::Cache;
use super::locked;

const CLIENTS_MAX: usize = 8;
/// Memory for the block buffers of one job.
const JOB_BUFFER_BYTES: u64 = 64 << 20;

/// The recently used clients, with the most recent one last.
#[derive(Default)]
pub(super) struct Clients(Mutex<Vec<Arc<Client>>>);

/// The client of one target.
pub(super) struct Client {
    url: String,
    credentials: Credentials,
    key: Option<EncryptionKey>,
    records_bad_blocks: bool,
    target: Arc<dyn Target>,
    pub(super) cache: Mutex<Cache>,
    /// The UUIDs of this cluster's backing images, each with the checksum that its contents were found to have.
    pub(super) confirmed_images: Mutex<BTreeSet<(String, String)>>,
}

impl Clients {
    /// Returns the client for a job's target, without contacting the target.
    pub(super) fn get(
        &self,
        pb::Target { url, encrypted_url, credentials, records_bad_blocks, .. }: pb::Target,
    ) -> Result<Arc<Client>, TargetError> {
        let credentials: Credentials = credentials.into_iter().collect();
        let key = credentials.get(ENCRYPTION_KEY).map(String::as_str).or((!encrypted_url.is_empty()).then_some(""));
        let key = key.map(str::parse::<EncryptionKey>).transpose().map_err(|error| {
            TargetError::Invalid(format!("invalid entry {ENCRYPTION_KEY} in the target's encryptionSecret: {error}"))
        })?;
        let mut clients = locked(&self.0);
        let is_same = |client: &Arc<Client>| {
            client.url == url && client.credentials == credentials && client.records_bad_blocks == records_bad_blocks
        };
        let client = match clients.iter().position(is_same) {
            Some(index) => clients.remove(index),
            None => {
                let target = target::open(&url, &credentials)?;
                Arc::new(Client {
                    url,
                    credentials,
                    key,
                    records_bad_blocks,
                    target,
                    cache: Mutex::default(),
                    confirmed_images: Mutex::default(),
                })
            }
        };
        if clients.len() == CLIENTS_MAX {
            clients.remove(0);
        }
        clients.push(client.clone());
        Ok(client)
    }
}

impl Client {
    /// Returns the store for one job. Unless `is_writable` is set, the job can change only lock files and, on a
    /// target that is not read-only, the records of bad blocks.
    pub(super) fn store(&self, is_writable: bool) -> Store {
        let options = Options { memory: JOB_BUFFER_BYTES, ..Options::default() };
        let guarded = Guarded { target: self.target.clone(), is_writable, records_bad_blocks: self.records_bad_blocks };
        let store = Store::new(Arc::new(guarded), options);
        match &self.key {
            Some(key) => store.with_key(key.clone()),
            None => store,
        }
    }
}

/// A target that enforces read-only jobs, and reports each change as a step, such as `store_put_block`.
struct Guarded {
    target: Arc<dyn Target>,
    is_writable: bool,
    records_bad_blocks: bool,
}

impl Guarded {
    fn admit(&self, verb: &str, key: &str) -> Result<(), TargetError> {
        let kind = match key.rsplit_once('.') {
            Some((_, "blk")) => "block",
            Some((_, "lck")) => "lock",
            Some((stem, "cfg")) if stem.ends_with("/volume") => "volume",
            Some((_, "cfg")) => "backup",
            _ => "other",
        };
        let is_report = self.records_bad_blocks && key.ends_with("/addax-bad-blocks.json");
        if !self.is_writable && kind != "lock" && !is_report {
            return Err(TargetError::Denied(format!("cannot {verb} {key}: the job is read-only")));
        }
        steps::before(&format!("store_{verb}_{kind}"));
        Ok(())
    }
}

#[tonic::async_trait]
impl Target for Guarded {
    async fn get(&self, key: &str, limit: u64) -> Result<Bytes, TargetError> {
        self.target.get(key, limit).await
    }

    async fn head(&self, key: &str) -> Result<Object, TargetError> {
        self.target.head(key).await
    }

    async fn put(&self, key: &str, data: Bytes) -> Result<(), TargetError> {
        self.admit("put", key)?;
        self.target.put(key, data).await
    }

    async fn create(&self, key: &str, data: Bytes) -> Result<(), TargetError> {
        self.admit("put", key)?;
        self.target.create(key, data).await
    }

    async fn delete(&self, key: &str) -> Result<(), TargetError> {
        self.admit("delete", key)?;
        self.target.delete(key).await
    }

    async fn list(&self, directory: &str) -> Result<Listing, TargetError> {
        self.target.list(directory).await
    }

    async fn list_all(&self, directory: &str) -> Result<Vec<Object>, TargetError> {
        self.target.list_all(directory).await
    }

    async fn check_object_lock(&self) -> Result<(), TargetError> {
        self.target.check_object_lock().await
    }

    async fn versions(&self, key: &str, scope: Scope, until: Timestamp) -> Result<Versions, TargetError> {
        self.target.versions(key, scope, until).await
    }

    async fn get_version(&self, key: &str, version: &str, limit: u64) -> Result<Bytes, TargetError> {
        self.target.get_version(key, version, limit).await
    }

    async fn put_locked(&self, key: &str, data: Bytes, lock: ObjectLock) -> Result<(), TargetError> {
        self.admit("put", key)?;
        self.target.put_locked(key, data, lock).await
    }

    async fn version_lock(&self, key: &str, version: &str) -> Result<Option<ObjectLock>, TargetError> {
        self.target.version_lock(key, version).await
    }

    async fn lock_version(&self, key: &str, version: &str, lock: ObjectLock) -> Result<(), TargetError> {
        self.admit("extend", key)?;
        self.target.lock_version(key, version, lock).await
    }
}
