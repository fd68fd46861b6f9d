//! `addax setting list|get|set|unset`.

use std::time::Duration;

use addax_api::setting::{self, SETTINGS};
use addax_api::{Setting, SettingSpec};
use anyhow::{Result, anyhow};
use clap::Subcommand;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt};
use serde_json::json;

use super::{api, api_error, list, wait_until};
use crate::context::Context;
use crate::output::Format;

#[derive(Debug, Subcommand)]
pub enum SettingCommand {
    /// List all settings with their effective values.
    #[command(after_help = "Example: addax setting list")]
    List,
    /// Show a setting with its description and allowed values.
    #[command(after_help = "Example: addax setting get snapshot-max-count")]
    Get {
        /// Name of the setting.
        name: String,
    },
    /// Change a setting and wait until it has taken effect on all nodes.
    #[command(after_help = "Example: addax setting set snapshot-max-count 100")]
    Set {
        /// Name of the setting.
        name: String,
        /// New value.
        #[arg(allow_hyphen_values = true)]
        value: String,
        /// Do not wait until the value has taken effect.
        #[arg(long)]
        no_wait: bool,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Reset a setting to its default.
    #[command(after_help = "Example: addax setting unset snapshot-max-count")]
    Unset {
        /// Name of the setting.
        name: String,
    },
}

pub async fn run(cx: &Context, command: SettingCommand) -> Result<()> {
    let settings = api::<Setting>(&cx.client);
    match command {
        SettingCommand::List => cx.print(&HEADER, &list::<Setting>(&cx.client).await?, row),
        SettingCommand::Get { name } => {
            setting::validate(&name, "")?;
            let found = settings.get(&name).await.map_err(api_error)?;
            cx.print(&HEADER, std::slice::from_ref(&found), row)?;
            if let Some(info) = setting::find(&name).filter(|_| cx.format == Format::Table) {
                println!("\n{}\nAllowed: {}. Default: {}.", info.doc, info.type_.allowed(), info.default);
            }
            Ok(())
        }
        SettingCommand::Set { name, value, no_wait, timeout } => {
            if value.is_empty() {
                return Err(anyhow!(
                    "{name}: an empty value is not allowed; use `addax setting unset {name}` to restore the \
                     default"
                ));
            }
            let chosen = write_value(&cx.client, &name, &value).await?;
            let found =
                if no_wait { chosen } else { wait_applied(&cx.client, chosen, Duration::from_secs(timeout)).await? };
            cx.print(&HEADER, &[found], row)
        }
        SettingCommand::Unset { name } => write_value(&cx.client, &name, "").await.map(drop),
    }
}

/// Writes the value, and creates the Setting if the managers have not created it yet.
pub(super) async fn write_value(client: &Client, name: &str, value: &str) -> Result<Setting> {
    setting::validate(name, value)?;
    let settings = api::<Setting>(client);
    let old = settings.get_opt(name).await.map_err(api_error)?;
    if name == setting::DEFAULT_ENGINE_IMAGE && old.as_ref().is_some_and(|old| old.spec.value != value) {
        super::hosts::warn_of_nbd_clients(client, |engine| engine.image.is_empty()).await;
    }
    if old.is_none() {
        let object = Setting::new(name, SettingSpec { value: value.to_owned() });
        return settings.create(&PostParams::default(), &object).await.map_err(api_error);
    }
    let patch = Patch::Merge(json!({ "spec": { "value": value } }));
    settings.patch(name, &PatchParams::default(), &patch).await.map_err(api_error)
}

async fn wait_applied(client: &Client, chosen: Setting, limit: Duration) -> Result<Setting> {
    let mut last = String::new();
    let settings = api::<Setting>(client);
    let name = chosen.name_any();
    // Waiting does not help these settings. Their message names the volumes that follow later.
    let needs_attachment = [setting::ENGINE_ISOLATION, setting::REPLICA_TRAFFIC_ENCRYPTION].contains(&name.as_str());
    let waited = wait_until(&settings, &name, limit, "in effect", |found| {
        let found = found?;
        let status = found.status.clone().unwrap_or_default();
        last = status.message;
        ((status.applied || needs_attachment) && status.value == chosen.spec.value).then(|| found.clone())
    });
    let waited = waited.await;
    waited.map_err(|error| if last.is_empty() { error } else { error.context(last) })
}

const HEADER: [&str; 5] = ["name", "value", "default", "applied", "message"];

fn row(setting: &Setting) -> Vec<String> {
    let status = setting.status.clone().unwrap_or_default();
    let info = SETTINGS.iter().find(|info| info.name == setting.name_any());
    let default = info.map_or("", |info| info.default).to_owned();
    let value = info.map_or(status.value.as_str(), |info| info.in_force(&setting.spec.value)).to_owned();
    // Just after a change, the status still describes the previous value.
    let (applied, message) =
        if value == status.value { (status.applied, status.message) } else { (false, String::new()) };
    vec![setting.name_any(), value, default, applied.to_string(), message]
}
