//! `addax backup image create|ls|rm`: updates BackupBackingImage objects and waits for the result.

use addax_api::backup::{BackupState, CONDITION_READY};
use addax_api::backup_target::DEFAULT;
use addax_api::{BackingImage, Backup, BackupBackingImage, BackupBackingImageSpec};
use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use kube::ResourceExt;
use kube::api::PostParams;

use super::{confirm_deletion, delete_stored, generate_name};
use crate::commands::targets;
use crate::commands::wait::{Step, WaitArgs, follow, problem};
use crate::commands::{api, api_error, list};
use crate::context::Context;
use crate::output::{self, time};

#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// Back up a backing image. If the target already has it, verify the stored blocks and repair them.
    #[command(after_help = "Example: addax backup image create debian")]
    Create {
        /// Name of the backing image.
        image: String,
        /// Name of the backup target.
        #[arg(long, default_value = DEFAULT)]
        target: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List the backups of backing images.
    #[command(after_help = "Example: addax backup image ls")]
    Ls,
    /// Delete a backing image from a target. The volume backups that depend on it must be deleted first.
    #[command(after_help = "Example: addax backup image rm debian --yes")]
    Rm {
        /// Name of the image in the target, as `addax backup image ls` shows it.
        image: String,
        /// Name of the backup target.
        #[arg(long, default_value = DEFAULT)]
        target: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

pub async fn run(cx: &Context, command: ImageCommand) -> Result<()> {
    match command {
        ImageCommand::Create { image, target, wait } => {
            cx.print(&HEADER, &[create(cx, &image, &target, &wait).await?], row)
        }
        ImageCommand::Ls => cx.print(&HEADER, &list::<BackupBackingImage>(&cx.client).await?, row),
        ImageCommand::Rm { image, target, yes, wait } => {
            targets::require_writable(&cx.client, &target).await?;
            let mut objects = list::<BackupBackingImage>(&cx.client).await?;
            objects.retain(|object| object.spec.backup_target == target && image_name(object) == image);
            ensure!(
                !objects.is_empty(),
                "backup target {target} has no backing image {image:?}; see `addax backup image ls`"
            );
            let depends = |backup: &Backup| {
                backup.spec.backup_target == target
                    && backup.status.as_ref().is_some_and(|status| status.backing_image == image)
            };
            if let Some(backup) = list::<Backup>(&cx.client).await?.into_iter().find(depends) {
                bail!("backup {} depends on backing image {image}; delete that backup first", backup.name_any());
            }
            confirm_deletion("backing image", &[image], yes)?;
            let conditions = |backup: BackupBackingImage| backup.status.unwrap_or_default().conditions;
            delete_stored(cx, &objects, wait.limit(), conditions).await
        }
    }
}

async fn create(cx: &Context, image: &str, target: &str, wait: &WaitArgs) -> Result<BackupBackingImage> {
    let found = api::<BackingImage>(&cx.client).get_opt(image).await.map_err(api_error)?;
    ensure!(found.is_some(), "backing image {image:?} does not exist; `addax backing-image ls` lists the images");
    targets::require_writable(&cx.client, target).await?;
    let backups = api::<BackupBackingImage>(&cx.client);
    let name = generate_name(image);
    let request = BackupBackingImage::new(&name, BackupBackingImageSpec::new(image, target));
    let created = backups.create(&PostParams::default(), &request).await.map_err(api_error)?;
    let Some(limit) = wait.limit() else { return Ok(created) };
    follow::<BackupBackingImage, _>(cx, &name, &format!("{image}: backing up"), limit, |found| {
        let found = found.with_context(|| format!("backup {name} was deleted before it was complete"))?;
        let status = found.status.clone().unwrap_or_default();
        let note = problem(&status.conditions, CONDITION_READY);
        match status.state {
            BackupState::Completed => Ok(Step::Done(found)),
            BackupState::Failed | BackupState::Unavailable => bail!("cannot back up backing image {image}: {note}"),
            BackupState::Pending | BackupState::InProgress => {
                Ok(Step::Running { percent: status.progress, count: 0, note })
            }
        }
    })
    .await
}

fn image_name(backup: &BackupBackingImage) -> &str {
    backup.stored_name().unwrap_or(&backup.spec.backing_image)
}

const HEADER: [&str; 6] = ["image", "target", "state", "completed", "size", "message"];

fn row(backup: &BackupBackingImage) -> Vec<String> {
    let status = backup.status.clone().unwrap_or_default();
    let state = if backup.metadata.deletion_timestamp.is_some() { "deleting" } else { status.state.as_str() };
    vec![
        image_name(backup).to_owned(),
        backup.spec.backup_target.clone(),
        state.to_owned(),
        time(status.completed_at.as_ref()),
        output::bytes(status.size),
        problem(&status.conditions, CONDITION_READY),
    ]
}
