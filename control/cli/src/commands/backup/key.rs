//! The keys of encrypted backup targets: `addax backup generate-key` and `addax backup-target rotate-key`.
//!
//! *Invariants.* No command overwrites or deletes a key, in a file or in a Secret. At every step of a rotation, the
//! store accepts the key that the target's spec names, so an interrupted rotation can be repeated.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_api::backup_target::{ENCRYPTION_KEY, credential_keys};
use addax_api::{BackupTarget, NAMESPACE, ObjectMeta};
use addax_backup_store::{Credentials, EncryptionKey, Store};
use anyhow::{Context as _, Result, ensure};
use clap::Args;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::PostParams;
use serde_json::{Map, json};

use crate::commands::{api, api_error, patch_spec, targets};
use crate::context::Context;
use crate::output::{self, Format};

/// Selects the key of an encrypted target.
#[derive(Debug, Args)]
pub struct KeyOptions {
    /// File with the encryption key, from `addax backup generate-key`. The key is copied to the Secret backup-key-ID.
    /// Only a new target can be made encrypted, and `rotate-key` changes the key that its store accepts.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Existing Secret whose entry ADDAX_ENCRYPTION_KEY holds the encryption key.
    #[arg(long, value_name = "SECRET", conflicts_with = "key_file")]
    key_secret: Option<String>,
}

#[derive(Debug, Args)]
pub struct RotateArgs {
    /// Name of the target.
    name: String,
    #[command(flatten)]
    key: KeyOptions,
    /// Let the old key work too, until other clusters have the new one. Then repeat the command without this option.
    #[arg(long)]
    keep_old_key: bool,
    /// Maximum time to wait for the cluster to list the target with the new key, in seconds.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..=604800))]
    timeout: u64,
}

impl KeyOptions {
    /// Returns the name of a Secret that holds the selected key, after creating it if necessary.
    pub(super) async fn secret(&self, client: &Client) -> Result<Option<String>> {
        let Some(path) = &self.key_file else {
            if let Some(name) = &self.key_secret {
                read_key(client, name).await?;
            }
            return Ok(self.key_secret.clone());
        };
        let context = || format!("--key-file {}", path.display());
        let key: EncryptionKey = std::fs::read_to_string(path).with_context(context)?.parse().with_context(context)?;
        let name = format!("backup-key-{}", key.id());
        let secrets = api::<Secret>(client);
        if secrets.get_opt(&name).await.map_err(api_error)?.is_none() {
            let metadata = ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() };
            let data = Some([(ENCRYPTION_KEY.to_owned(), ByteString(key.to_hex().into_bytes()))].into());
            let created = secrets.create(&PostParams::default(), &Secret { metadata, data, ..Secret::default() }).await;
            created.map_err(api_error).with_context(|| format!("cannot write Secret {name}"))?;
        }
        ensure!(read_key(client, &name).await?.id() == key.id(), "Secret {name} holds another key; rename that Secret");
        Ok(Some(name))
    }
}

async fn read_secret(client: &Client, name: &str) -> Result<Credentials> {
    let found = api::<Secret>(client).get_opt(name).await.map_err(api_error)?;
    let entries =
        found.with_context(|| format!("there is no Secret {name:?} in {NAMESPACE}"))?.data.unwrap_or_default();
    Ok(entries.into_iter().map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into_owned())).collect())
}

async fn read_key(client: &Client, name: &str) -> Result<EncryptionKey> {
    let text = read_secret(client, name).await?.remove(ENCRYPTION_KEY).unwrap_or_default();
    text.parse().with_context(|| format!("entry {ENCRYPTION_KEY} of Secret {name}"))
}

/// Returns the key in the environment. An empty variable is an error, because it usually stands for an unreadable file.
pub(super) fn from_env() -> Result<Option<EncryptionKey>> {
    let key = std::env::var_os(ENCRYPTION_KEY).map(|text| text.to_string_lossy().parse::<EncryptionKey>());
    key.transpose().with_context(|| format!("environment variable {ENCRYPTION_KEY}"))
}

/// Fails if the target has an encrypted store that `store` cannot see. It explains why a command found nothing.
pub(super) async fn require_for(store: &Store) -> Result<()> {
    ensure!(
        !store.lacks_key().await.unwrap_or(false),
        "found no such unencrypted backup, but the target holds encrypted ones; to read them, set the environment \
         variable {ENCRYPTION_KEY} to their key"
    );
    Ok(())
}

/// Writes a new key to a new file that only its owner can read.
pub(super) fn generate(path: &Path, format: Format) -> Result<()> {
    let key = EncryptionKey::generate()?;
    let write = || {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        writeln!(file, "{}", key.to_hex())?;
        file.sync_all()
    };
    write().with_context(|| format!("cannot create the key file {}", path.display()))?;
    eprintln!("Keep a copy of this file outside the cluster. Without it, encrypted backups cannot be restored.");
    let row = vec![path.display().to_string(), key.id().to_string()];
    output::print(format, &["file", "key id"], &[json!({ "file": row[0], "keyID": row[1] })], |_| row.clone())
}

/// Adds the new key to the store, switches the target to it, and removes the other keys once agents can use it.
pub(super) async fn rotate(cx: &Context, args: RotateArgs) -> Result<BackupTarget> {
    let RotateArgs { name, key, keep_old_key, timeout } = args;
    let client = &cx.client;
    targets::require_writable(client, &name).await?;
    let spec = targets::require(client, &name).await?.spec;
    ensure!(spec.is_encrypted(), "backup target {name} is not encrypted; create another target with --key-file");
    let secret = key.secret(client).await?.context("name the new key with --key-file or --key-secret")?;
    let new = read_key(client, &secret).await?;
    let old = read_key(client, &spec.encryption_secret).await?;
    let credentials = match spec.credential_secret.is_empty() || credential_keys(&spec.url).is_empty() {
        true => Credentials::new(),
        false => read_secret(client, &spec.credential_secret).await?,
    };
    let store = super::object_lock::configure(Store::open(&spec.url, &credentials)?, &spec);
    store.with_key(old).add_key(&new).await.with_context(|| {
        format!(
            "cannot add the new key to backup target {name}, which this machine must be able to reach; if the target \
             has never held a backup, use `addax backup-target set` instead"
        )
    })?;
    let fields = Map::from_iter([("encryptionSecret".to_owned(), secret.into())]);
    patch_spec::<BackupTarget>(client, &name, fields).await?;
    let unfinished = || format!("backup target {name} still accepts the old key; repeat the command to finish");
    targets::sync(cx, &name, Duration::from_secs(timeout)).await.with_context(unfinished)?;
    if !keep_old_key {
        store.with_key(new).remove_other_keys().await.with_context(unfinished)?;
    }
    targets::require(client, &name).await
}
