//! Helpers for backup tests: volumes with known data, and digests of volumes and of exported backups.
//!
//! The volumes must have the `nbd` frontend. They are attached for each access, and detached afterwards.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};

use crate::cluster::{LocalCluster, Random};

const MIB: usize = 1 << 20;

/// Returns the SHA-256 digest of `data` in hexadecimal.
pub fn digest(data: &[u8]) -> String {
    format!("{:x}", Sha256::digest(data))
}

/// A volume, and the data that it must hold.
#[derive(Clone, Debug)]
pub struct KnownVolume {
    /// The name of the volume.
    pub name: String,
    /// The expected contents.
    pub data: Vec<u8>,
}

impl KnownVolume {
    /// Creates an empty volume of `mib` MiB, with more arguments of `addax volume create`.
    ///
    /// # Errors
    /// The command fails.
    pub fn create(cluster: &LocalCluster, name: &str, mib: usize, more: &[&str]) -> Result<Self> {
        cluster
            .cli(&[&["volume", "create", name, "--size", &format!("{mib}MiB"), "--frontend", "nbd"], more].concat())?;
        Ok(Self { name: name.to_owned(), data: vec![0; mib * MIB] })
    }

    /// Writes new data to each MiB in `written`, and discards each MiB in `discarded`.
    ///
    /// # Errors
    /// The volume cannot be attached or written.
    pub fn change(
        &mut self,
        cluster: &LocalCluster,
        random: &mut Random,
        written: &[usize],
        discarded: &[usize],
    ) -> Result<()> {
        with_connection(cluster, &self.name, async |connection| {
            for mib in written {
                let page: Vec<u8> = (0..4096).map(|_| random.below(256) as u8).collect();
                let data = page.repeat(MIB / page.len());
                self.data[mib * MIB..][..MIB].copy_from_slice(&data);
                connection.write((mib * MIB) as u64, data.into()).await?;
            }
            for mib in discarded {
                self.data[mib * MIB..][..MIB].fill(0);
                connection.trim((mib * MIB) as u64, MIB as u64).await?;
            }
            Ok(connection.flush().await?)
        })
    }

    /// Returns the digest of the expected contents.
    pub fn digest(&self) -> String {
        digest(&self.data)
    }
}

/// Returns the digest of a volume of at most 32 MiB.
///
/// # Errors
/// The volume cannot be attached or read.
pub fn volume_digest(cluster: &LocalCluster, volume: &str) -> Result<String> {
    with_connection(cluster, volume, async |connection| {
        Ok(digest(&connection.read(0, vec![0; usize::try_from(connection.size())?]).await?))
    })
}

/// Exports a backup from the store at `url` with `addax backup export`, and returns the digest of the image.
///
/// # Errors
/// The command fails.
pub fn backup_digest(
    cluster: &LocalCluster,
    (url, credentials): (&str, &BTreeMap<String, String>),
    volume: &str,
    backup: &str,
) -> Result<String> {
    let directory = tempfile::tempdir()?;
    let image = directory.path().join("image");
    let mut export = cluster.command(&["backup", "export", "--target", url, "--volume", volume, "--backup", backup])?;
    let output = export.arg("--to").arg(&image).envs(credentials).output()?;
    ensure!(output.status.success(), "cannot export backup {backup}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(digest(&fs::read(image)?))
}

fn with_connection<T>(
    cluster: &LocalCluster,
    volume: &str,
    work: impl AsyncFnOnce(&addax_nbd::Client) -> Result<T>,
) -> Result<T> {
    let endpoints = cluster.json(&["volume", "attach", volume, "--node", "node-1"])?;
    let outcome = with_endpoint(&endpoints, work);
    cluster.cli(&["volume", "detach", volume, "--yes"])?;
    outcome
}

/// Runs `work` on a connection to an attached volume. `endpoints` is the JSON output of `addax volume attach`.
///
/// # Errors
/// The volume has no NBD socket, or the connection or `work` fails.
pub fn with_endpoint<T>(
    endpoints: &serde_json::Value,
    work: impl AsyncFnOnce(&addax_nbd::Client) -> Result<T>,
) -> Result<T> {
    let socket = endpoints[0]["path"].as_str().and_then(|uri| uri.strip_prefix("nbd+unix:///?socket="));
    let socket = Path::new(socket.with_context(|| format!("the volume has no NBD socket: {endpoints}"))?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { work(&addax_nbd::Client::connect(socket, "").await?).await })
}
