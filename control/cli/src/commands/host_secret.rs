//! `addax host-secret create|rotate|export|ls|rm`: manages the Secrets with which hosts authenticate.
//!
//! *Invariants.* Keys are never printed or accepted on the command line. `export` writes files that only their owner
//! can read.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, Permissions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK};
use addax_api::{Engine, ObjectMeta, Volume};
use addax_client::host_secret::{ENTRIES, entries, find};
use addax_standalone::access::grants::new_keys;
use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Client, ResourceExt};
use serde::Serialize;

use super::instructions::KeyStore;
use super::{api, api_error, list};
use crate::context::Context;

#[derive(Debug, Subcommand)]
pub enum HostSecretCommand {
    /// Create a Secret with new keys for bidirectional DH-HMAC-CHAP authentication between a host and a volume.
    #[command(after_help = "Example: addax host-secret create db1 --tls\n         \
                            addax volume attach data --node node-1 --host-nqn NQN --host-secret db1")]
    Create {
        /// Name of the Secret.
        name: String,
        /// Also generate a TLS pre-shared key. The host must then connect with TLS.
        #[arg(long)]
        tls: bool,
        /// Use unidirectional authentication: the host authenticates, but the volume does not.
        #[arg(long)]
        one_way: bool,
    },
    /// Replace all keys of a Secret. Connected hosts stay connected, but need the new keys to reconnect.
    #[command(after_help = "Example: addax host-secret rotate db1 && addax host-secret export db1 --to /etc/nvme")]
    Rotate {
        /// Name of the Secret.
        name: String,
        #[command(flatten)]
        keys: KeyStore,
    },
    /// Write the keys of a Secret to files named NAME.ENTRY, for use on the host.
    #[command(after_help = "Example: addax host-secret export db1 --to /etc/nvme")]
    Export {
        /// Name of the Secret.
        name: String,
        /// Directory for the files. It is created if it does not exist.
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
    },
    /// List the Secrets that hold host keys, and the volumes that use them.
    #[command(after_help = "Example: addax host-secret ls")]
    Ls,
    /// Remove a Secret that no volume uses.
    #[command(after_help = "Example: addax host-secret rm db1")]
    Rm {
        /// Name of the Secret.
        name: String,
    },
}

/// Summary of a Secret, without key material.
#[derive(Serialize)]
struct Summary {
    name: String,
    entries: Vec<&'static str>,
    volumes: Vec<String>,
}

pub async fn run(cx: &Context, command: HostSecretCommand) -> Result<()> {
    let client = &cx.client;
    let secrets = api::<Secret>(client);
    let shown = match command {
        HostSecretCommand::Create { name, tls, one_way } => {
            let entries = [Some(ENTRY_DHCHAP), (!one_way).then_some(ENTRY_DHCHAP_CTRLR), tls.then_some(ENTRY_PSK)];
            let secret = Secret {
                metadata: ObjectMeta { name: Some(name), ..ObjectMeta::default() },
                data: Some(new_keys(entries.into_iter().flatten())?),
                ..Secret::default()
            };
            vec![secrets.create(&PostParams::default(), &secret).await.map_err(api_error)?]
        }
        HostSecretCommand::Rotate { name, keys: store } => {
            let mut secret = find(client, &name).await?;
            let keys = new_keys(entries(&secret))?;
            secret.data.get_or_insert_default().extend(keys);
            let rotated = secrets.replace(&name, &PostParams::default(), &secret).await.map_err(api_error)?;
            for volume in users(client).await?.remove(&name).unwrap_or_default() {
                if let Err(error) = store.refresh(client, &volume).await {
                    eprintln!("warning: cannot update the saved key files of volume {volume}: {error:#}");
                }
            }
            vec![rotated]
        }
        HostSecretCommand::Export { name, to } => {
            let files: Vec<PathBuf> = export(&find(client, &name).await?, &to, &name)?.into_values().collect();
            return cx.print(&["file"], &files, |file| vec![file.display().to_string()]);
        }
        HostSecretCommand::Ls => secrets.list(&ListParams::default()).await.map_err(api_error)?.items,
        HostSecretCommand::Rm { name } => {
            find(client, &name).await?;
            let volumes = users(client).await?.remove(&name).unwrap_or_default();
            ensure!(volumes.is_empty(), "Secret {name} is used by the volumes {}", volumes.join(", "));
            return secrets.delete(&name, &DeleteParams::default()).await.map(drop).map_err(api_error);
        }
    };
    let mut users = users(client).await?;
    let summary = |secret: &Secret| {
        let name = secret.name_any();
        Summary { entries: entries(secret), volumes: users.remove(&name).unwrap_or_default(), name }
    };
    let all: Vec<Summary> = shown.iter().map(summary).filter(|found| !found.entries.is_empty()).collect();
    cx.print(&["name", "entries", "volumes"], &all, |found| {
        vec![found.name.clone(), found.entries.join(", "), found.volumes.join(", ")]
    })
}

/// Atomically writes each key to `<dir>/<stem>.<entry>` with mode 0600, and returns the files by entry. Missing directories are
/// created with mode 0700.
pub(super) fn export(secret: &Secret, dir: &Path, stem: &str) -> Result<BTreeMap<&'static str, PathBuf>> {
    let write = |path: &Path, key: &[u8]| {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut file =
            tempfile::Builder::new().suffix(".part").permissions(Permissions::from_mode(0o600)).tempfile_in(dir)?;
        file.write_all(key)?;
        file.as_file().sync_all()?;
        Ok::<_, std::io::Error>(file.persist(path)?)
    };
    let keys = ENTRIES.into_iter().filter_map(|entry| Some((entry, secret.data.as_ref()?.get(entry)?)));
    keys.map(|(entry, key)| {
        let path = dir.join(format!("{stem}.{entry}"));
        write(&path, &key.0).with_context(|| format!("cannot write key file {}", path.display()))?;
        Ok((entry, path))
    })
    .collect()
}

/// Maps each Secret to the volumes that reference it or are attached with it.
pub(super) async fn users(client: &Client) -> Result<BTreeMap<String, Vec<String>>> {
    let volumes = list::<Volume>(client).await?;
    let engines = list::<Engine>(client).await?;
    let named = volumes.iter().map(|volume| (volume.name_any(), &volume.spec.host_secrets));
    let attached =
        engines.iter().map(|engine| (engine.spec.volume_name.clone(), &engine.spec.access_policy.host_secrets));
    let mut users: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (volume, secrets) in named.chain(attached) {
        for secret in secrets.values() {
            let known = users.entry(secret.clone()).or_default();
            known.extend((!known.contains(&volume)).then(|| volume.clone()));
        }
    }
    Ok(users)
}
