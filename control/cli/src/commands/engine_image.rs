//! `addax engine-image ls|add|use|remove`.

use std::path::PathBuf;
use std::time::Duration;

use addax_api::engine_image::{CONDITION_DEPLOYED, CONDITION_IN_USE};
use addax_api::instance_manager::CONDITION_CURRENT;
use addax_api::reason::{DeploymentReason, RolloutReason};
use addax_api::setting::DEFAULT_ENGINE_IMAGE;
use addax_api::{EngineImage, EngineImageSpec, InstanceManager, InstanceState, Setting};
use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::json;
use tokio::time::Instant;

use super::{api, api_error, explained, given, patch_spec, progress, wait_until};
use crate::output::{self, Format};

/// How long nodes may take to copy or to delete an image.
const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Debug, Subcommand)]
pub enum EngineImageVerb {
    /// List images, and who uses them.
    #[command(after_help = "Example: addax engine-image ls")]
    Ls,
    /// Have every node keep a copy of an addax-engine. Nothing runs it yet.
    #[command(after_help = "Example: addax engine-image add v0.2 --program /opt/addax-0.2/addax-engine")]
    Add {
        /// Name of the image.
        name: String,
        /// Where the program is on every node.
        #[arg(long)]
        binary: PathBuf,
        /// Its SHA-256; that of the file on this machine unless given.
        #[arg(long)]
        sha256: Option<String>,
    },
    /// Change all nodes over to an image, one after the other. Hosts see pauses, and no error.
    #[command(after_help = "Example: addax engine-image use v0.2\n\n\
        Exit code 0: all nodes that are up run it. 1: one has gone back to what it ran, or the time is over.")]
    Use {
        /// Name of the image; '' for the program that is installed with the agents.
        name: String,
        /// Seconds to wait.
        #[arg(long, default_value_t = 3600)]
        timeout: u32,
    },
    /// Delete an image that nobody uses.
    #[command(after_help = "Example: addax engine-image remove v0.1")]
    Remove {
        /// Name of the image.
        name: String,
    },
}

pub async fn run(client: &Client, verb: EngineImageVerb, format: Format, quiet: bool) -> Result<()> {
    let images = api::<EngineImage>(client);
    match verb {
        EngineImageVerb::Ls => {}
        EngineImageVerb::Add { name, binary, sha256 } => {
            let read = || {
                std::fs::read(&binary).with_context(|| format!("read {}, since no --sha256 is given", binary.display()))
            };
            let sha256 =
                sha256.map_or_else(|| read().map(|bytes| addax_agent::supervise::images::digest(&bytes)), Ok)?;
            let image = EngineImage::new(
                &name,
                EngineImageSpec { binary: std::path::absolute(&binary)?.display().to_string(), sha256 },
            );
            images.patch(&name, &PatchParams::apply("addax").force(), &Patch::Apply(image)).await.map_err(api_error)?;
            let _bar = progress(quiet, format!("{name}: nodes take their copies"));
            let (reason, message) = wait_until(&images, &name, PATIENCE, "on all nodes", |image| {
                let told = explained(&image?.status.as_ref()?.conditions, CONDITION_DEPLOYED);
                (told.0 == DeploymentReason::Deployed || told.0 == DeploymentReason::Rejected).then_some(told)
            })
            .await?;
            ensure!(reason == DeploymentReason::Deployed, "{name}: {message}; nodes go on trying until it is removed");
        }
        EngineImageVerb::Use { name, timeout } => {
            if !name.is_empty() {
                images.get(&name).await.map_err(api_error)?;
            }
            patch_spec::<Setting>(client, DEFAULT_ENGINE_IMAGE, given(&json!({ "value": name }))?).await?;
            follow(client, &name, timeout, quiet).await?;
        }
        EngineImageVerb::Remove { name } => {
            images.delete(&name, &DeleteParams::default()).await.map_err(api_error)?;
            wait_until(&images, &name, PATIENCE, "unused", |image| image.is_none().then_some(())).await?;
        }
    }
    let all = images.list(&ListParams::default()).await.map_err(api_error)?.items;
    output::print(format, &["name", "version", "state", "used by", "message"], &all, |image| {
        let status = image.status.clone().unwrap_or_default();
        let (state, message) = explained(&status.conditions, CONDITION_DEPLOYED);
        vec![image.name_any(), status.version, state, explained(&status.conditions, CONDITION_IN_USE).1, message]
    })
}

/// Waits until all nodes run the image.
async fn follow(client: &Client, image: &str, seconds: u32, quiet: bool) -> Result<()> {
    let (bar, until) = (progress(quiet, String::new()), Instant::now() + Duration::from_secs(seconds.into()));
    loop {
        let agents = api::<InstanceManager>(client).list(&ListParams::default()).await.map_err(api_error)?;
        let next = agents.iter().find_map(|agent| {
            let status = agent.status.as_ref().filter(|status| status.current_state == InstanceState::Running)?;
            let (reason, message) = explained(&status.conditions, CONDITION_CURRENT);
            // A failure may still be that of the image before.
            (!reason.is_empty() && (status.image != image || reason != RolloutReason::Current))
                .then(|| (agent.name_any(), reason == RolloutReason::Failed && status.desired_image == image, message))
        });
        let Some((node, has_failed, message)) = next else { return Ok(()) };
        if has_failed {
            bail!("{node} runs what it ran before, and no other node changes over: {message}");
        }
        ensure!(
            Instant::now() < until,
            "{node} has not changed over within {seconds} s, and goes on trying: {message}"
        );
        bar.set_message(format!("{node}: {message}"));
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}
