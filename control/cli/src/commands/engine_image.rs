//! `addax engine-image ls|add|use|remove`.

use std::path::PathBuf;
use std::time::Duration;

use addax_api::engine_image::{CONDITION_DEPLOYED, CONDITION_IN_USE};
use addax_api::instance_manager::CONDITION_CURRENT;
use addax_api::reason::{DeploymentReason, RolloutReason};
use addax_api::setting::DEFAULT_ENGINE_IMAGE;
use addax_api::{EngineImage, EngineImageSpec, InstanceManager, InstanceState};
use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use tokio::time::Instant;

use super::{api, api_error, list, reason_and_message, wait_until};
use crate::context::Context;

/// Maximum time for the nodes to deploy or delete an image.
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Subcommand)]
pub enum EngineImageCommand {
    /// List engine images and their users.
    #[command(after_help = "Example: addax engine-image ls")]
    Ls,
    /// Deploy an addax-engine executable to every node as an engine image, without running it.
    #[command(after_help = "Example: addax engine-image add v0.3 --binary /opt/addax-0.3/addax-engine")]
    Add {
        /// Name of the image.
        name: String,
        /// Path of the executable, which must be the same on every node.
        #[arg(long)]
        binary: PathBuf,
        /// SHA-256 digest of the executable. Defaults to the digest of the file on this machine.
        #[arg(long)]
        sha256: Option<String>,
    },
    /// Roll out an engine image to all nodes, one at a time. Hosts see short I/O pauses, but no errors.
    #[command(
        after_help = "Example: addax engine-image use v0.3\n\nExits with 0 when all running nodes use the image, and with 1 \
     if a node rolled back or the timeout expired."
    )]
    Use {
        /// Name of the image. Pass '' for the executable that is installed with the agents.
        name: String,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 3600)]
        timeout: u32,
    },
    /// Delete an unused engine image.
    #[command(after_help = "Example: addax engine-image remove v0.2")]
    Remove {
        /// Name of the image.
        name: String,
    },
}

pub async fn run(cx: &Context, command: EngineImageCommand) -> Result<()> {
    let images = api::<EngineImage>(&cx.client);
    match command {
        EngineImageCommand::Ls => {}
        EngineImageCommand::Add { name, binary, sha256 } => {
            let read = || {
                std::fs::read(&binary).with_context(|| {
                    format!(
                        "cannot read {} to compute its digest; pass --sha256 if the file exists only on the nodes",
                        binary.display()
                    )
                })
            };
            let sha256 =
                sha256.map_or_else(|| read().map(|bytes| addax_agent::supervise::images::digest(&bytes)), Ok)?;
            let image = EngineImage::new(
                &name,
                EngineImageSpec { binary: std::path::absolute(&binary)?.display().to_string(), sha256 },
            );
            images.patch(&name, &PatchParams::apply("addax").force(), &Patch::Apply(image)).await.map_err(api_error)?;
            let _bar = cx.progress(format!("{name}: deploying to the nodes"));
            let (reason, message) = wait_until(&images, &name, DEPLOY_TIMEOUT, "deployed on all nodes", |image| {
                let told = reason_and_message(&image?.status.as_ref()?.conditions, CONDITION_DEPLOYED);
                (told.0 == DeploymentReason::Deployed || told.0 == DeploymentReason::Rejected).then_some(told)
            })
            .await?;
            ensure!(
                reason == DeploymentReason::Deployed,
                "{name}: {message}; the nodes keep retrying until the image is removed"
            );
        }
        EngineImageCommand::Use { name, timeout } => {
            if !name.is_empty() {
                images.get(&name).await.map_err(api_error)?;
            }
            super::setting::write_value(&cx.client, DEFAULT_ENGINE_IMAGE, &name).await?;
            wait_for_rollout(cx, &name, timeout).await?;
        }
        EngineImageCommand::Remove { name } => {
            images.delete(&name, &DeleteParams::default()).await.map_err(api_error)?;
            wait_until(&images, &name, DEPLOY_TIMEOUT, "unused", |image| image.is_none().then_some(())).await?;
        }
    }
    let all = images.list(&ListParams::default()).await.map_err(api_error)?.items;
    cx.print(&["name", "version", "state", "used by", "message"], &all, |image| {
        let status = image.status.clone().unwrap_or_default();
        let (state, message) = reason_and_message(&status.conditions, CONDITION_DEPLOYED);
        vec![
            image.name_any(),
            status.version,
            state,
            reason_and_message(&status.conditions, CONDITION_IN_USE).1,
            message,
        ]
    })
}

/// Waits until all nodes run the image.
async fn wait_for_rollout(cx: &Context, image: &str, seconds: u32) -> Result<()> {
    let bar = cx.progress(String::new());
    let until = Instant::now() + Duration::from_secs(seconds.into());
    loop {
        let agents = list::<InstanceManager>(&cx.client).await?;
        let next = agents.iter().find_map(|agent| {
            let status = agent.status.as_ref().filter(|status| status.current_state == InstanceState::Running)?;
            let (reason, message) = reason_and_message(&status.conditions, CONDITION_CURRENT);
            // The condition may still report a failure of the previous image.
            (!reason.is_empty() && (status.image != image || reason != RolloutReason::Current))
                .then(|| (agent.name_any(), reason == RolloutReason::Failed && status.desired_image == image, message))
        });
        let Some((node, has_failed, message)) = next else { return Ok(()) };
        if has_failed {
            bail!("{node} rolled back to its previous image, and the rollout has stopped: {message}");
        }
        ensure!(
            Instant::now() < until,
            "{node} did not switch to the image within {seconds} s and is still retrying: {message}"
        );
        bar.set_message(format!("{node}: {message}"));
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}
