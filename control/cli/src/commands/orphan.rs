//! `addax orphan ls|delete`.

use addax_api::Orphan;
use addax_api::orphan::CONDITION_RETAINED;
use anyhow::{Result, bail, ensure};
use clap::Subcommand;
use kube::{ResourceExt, api::ListParams};
use serde_json::json;

use super::limit::Work;
use super::{api, api_error, merge_spec, prompt, reason_and_message, wait_until, with_reason};
use crate::context::Context;
use crate::output;

#[derive(Debug, Subcommand)]
pub enum OrphanCommand {
    /// List orphans and the reason why each is kept. `addax trash ls` lists the data of deleted volumes.
    #[command(after_help = "Example: addax orphan ls")]
    Ls,
    /// Permanently delete an orphan's data.
    #[command(after_help = "Example: addax orphan delete data-r-0a1b2c3d --yes")]
    Delete {
        /// Name of the orphan.
        name: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
}

pub async fn run(cx: &Context, command: OrphanCommand) -> Result<()> {
    let orphans = api::<Orphan>(&cx.client);
    let kept =
        |orphan: &Orphan| reason_and_message(&orphan.status.clone().unwrap_or_default().conditions, CONDITION_RETAINED);
    if let OrphanCommand::Delete { name, yes } = command {
        if !yes {
            let orphan = orphans.get(&name).await.map_err(api_error)?;
            let size = output::bytes(orphan.status.as_ref().map_or(0, |status| status.size));
            let what = format!("{size} of volume {} on node {}", orphan.spec.volume_name, orphan.spec.node_id);
            let question = format!("Orphan {name} ({what}): {}. Delete its data? Type its name: ", kept(&orphan).1);
            ensure!(prompt(&output::printable(&question))? == name, "{name}: not deleted");
        }
        let orphan = merge_spec::<Orphan>(&cx.client, &name, json!({"deleteData": true})).await?;
        let mut last = None;
        let answer = |orphan: Option<&Orphan>| {
            last = orphan.map(|orphan| kept(orphan).1);
            orphan.is_none_or(|orphan| !orphan.spec.delete_data).then_some(())
        };
        let limit = Work::Disk(&orphan.spec.node_id, None).limit(None, 60);
        let waited = wait_until(&orphans, &name, limit, "removed", answer).await;
        waited.map_err(|error| with_reason(error, last.as_deref()))?;
        if let Some(why) = last {
            bail!("orphan {name} was not deleted: {why}");
        }
    }
    let mut all = orphans.list(&ListParams::default()).await.map_err(api_error)?.items;
    all.retain(|orphan| orphan.trash().is_none() || orphan.spec.delete_data);
    cx.print(&["name", "node", "disk", "size", "kept"], &all, |orphan| {
        let size = output::bytes(orphan.status.as_ref().map_or(0, |status| status.size));
        vec![orphan.name_any(), orphan.spec.node_id.clone(), orphan.spec.disk_id.clone(), size, kept(orphan).1]
    })
}
