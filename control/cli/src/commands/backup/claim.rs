//! `addax backup restore`: restores a backup as a new PersistentVolumeClaim, and waits until the claim has its volume.
//!
//! *Failures.* Interrupting the command does not stop the restore.

use addax_api::Volume;
use addax_api::restore::RestorePhase;
use addax_api::scoped_name::Scoped;
use addax_client::backups::with_default_owner;
use addax_client::claim_restore::{self, ClaimOptions, Created};
use anyhow::{Result, bail};
use clap::Args;
use kube::{Api, ResourceExt};

use crate::commands::wait::{Step, WaitArgs, follow};
use crate::commands::{api_error, restore};
use crate::context::Context;
use crate::output;

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The backup to restore: NAME, VOLUME/NAME, NAMESPACE/CLAIM/NAME or its URL. The NAME latest selects the newest one.
    backup: String,
    #[command(flatten)]
    options: ClaimOptions,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Runs the command.
pub async fn run(cx: &Context, args: RestoreArgs) -> Result<()> {
    let RestoreArgs { backup, options, wait } = args;
    let text = options.claim.as_ref().map_or(backup.clone(), |claim| with_default_owner(&backup, claim));
    let backup = restore::find_backup(cx, &text, None).await?;
    let Created { mut claim, name, waits_for_pod } = claim_restore::create(&cx.client, &backup, &options).await?;
    if waits_for_pod {
        eprintln!("note: the restore begins when a pod uses claim {name}, because its StorageClass waits for one");
    } else if let Some(limit) = wait.limit() {
        let note = format!("see `kubectl -n {} describe pvc {}`", name.namespace, name.name);
        // The provisioner names a volume after the UID of its claim.
        let volume = format!("pvc-{}", claim.uid().unwrap_or_default());
        follow::<Volume, _>(cx, &volume, &format!("{name}: restoring"), limit, |found| {
            let Some(found) = found else { return Ok(Step::waiting(format!("the claim has no volume yet; {note}"))) };
            match restore::status(&found) {
                _ if found.claim().is_some() => Ok(Step::Done(())),
                Some(status) if status.phase == RestorePhase::Failed => bail!(
                    "cannot restore claim {name}: {}; delete the claim, and restore another backup",
                    output::printable(&status.error)
                ),
                Some(status) => Ok(restore::running(status)),
                None => Ok(Step::waiting("")),
            }
        })
        .await?;
        claim = Api::namespaced(cx.client.clone(), &name.namespace).get(&name.name).await.map_err(api_error)?;
    }
    let header = ["claim", "backup", "taken", "size", "access modes", "volume mode", "storage class"];
    cx.print(&header, &[claim], |claim| {
        let spec = claim.spec.clone().unwrap_or_default();
        let size = spec.resources.and_then(|resources| resources.requests?.remove("storage"));
        vec![
            name.to_string(),
            backup.given_name().to_owned(),
            output::time(backup.status.as_ref().and_then(|status| status.snapshot_created_at.as_ref())),
            size.unwrap_or_default().0,
            spec.access_modes.unwrap_or_default().join(","),
            spec.volume_mode.unwrap_or_default(),
            spec.storage_class_name.unwrap_or_default(),
        ]
    })
}
