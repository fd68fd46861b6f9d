//! Keeps commands away from a volume that has NFS clients, and rejects the removed `addax volume share` and `unshare`.
//!
//! Only the CSI driver on Kubernetes creates shares (ADR 99).

use addax_api::ShareManager;
use anyhow::{Result, bail};
use kube::Client;

use super::{api, api_error};

/// The arguments of a removed subcommand. All are accepted, so that a script gets the explanation instead of a usage error.
#[derive(Debug, clap::Args)]
pub struct RemovedArgs {
    /// Ignored.
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    _arguments: Vec<String>,
}

/// Fails with the explanation of the removal.
pub fn reject() -> Result<()> {
    bail!(
        "version 0.3 has removed `addax volume share` and `unshare`, and serves shared file systems only on Kubernetes; \
         create a ReadWriteMany PersistentVolumeClaim there, or mount the volume with `addax mount` and export it with that \
         host's NFS server. To release a volume that version 0.2 shared, run `addax volume detach NAME --force`"
    )
}

/// Fails if the volume has NFS clients. They keep it mounted even while no node serves it, and it then appears detached.
pub async fn require_no_clients(client: &Client, name: &str) -> Result<()> {
    let found = match api::<ShareManager>(client).get_opt(name).await {
        // A restricted identity cannot read ShareManagers.
        Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => None,
        found => found.map_err(api_error)?,
    };
    let Some(share) = found.filter(|share| !share.spec.clients.is_empty()) else { return Ok(()) };
    match share.removed_floating_address() {
        Some(why) => bail!(why),
        None => bail!("volume {name} is shared over NFS; stop its pods first"),
    }
}
