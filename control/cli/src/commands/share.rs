//! Rejects the removed `addax volume share` and `unshare`.
//!
//! Only the CSI driver on Kubernetes creates shares (ADR 99).

use anyhow::{Result, bail};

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
