//! Replaces `full.rs` in the build of `make demo`, which lacks the feature `full`.
//!
//! *Failures.* An omitted command or option fails before it changes anything, and names the build that it needs. Agents and
//! managers run without their services for backups.

use addax_agent::server::Services;
use addax_api::volume_attachment::TicketType;
use addax_client::volume;
use addax_credentials::tls::AgentTls;
use addax_manager::{ManagerConfig, Singleton};
use addax_standalone::needs_full_build;
use anyhow::Result;
use clap::{Args, Subcommand};
use kube::Client;
use tonic::service::Routes;

use crate::context::GlobalOptions;

#[derive(Debug, Subcommand)]
pub enum Command {
    BackingImage(AnyArguments),
    Backup(AnyArguments),
    BackupTarget(AnyArguments),
    SystemBackup(AnyArguments),
    Upgrade(AnyArguments),
    PreUpgrade(AnyArguments),
    PostUpgrade(AnyArguments),
    Csi(AnyArguments),
    ClusterController(AnyArguments),
}

/// Not included in the build of `make demo`. Run `make build`.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct AnyArguments {
    #[arg(allow_hyphen_values = true, trailing_var_arg = true, hide = true)]
    arguments: Vec<String>,
}

impl Command {
    pub fn service(&self) -> Option<&'static str> {
        None
    }
}

pub async fn run(_: &GlobalOptions, _: Command) -> Result<()> {
    require("this command")
}

pub fn require(what: &str) -> Result<()> {
    Err(needs_full_build(what))
}

pub fn job_routes(_: Services) -> Routes {
    Routes::default()
}

pub fn backup_controller(_: Client, _: &ManagerConfig, _is_shared: bool) -> Option<Singleton> {
    None
}

pub async fn admin_tls(_: &Client) -> Result<Option<AgentTls>> {
    Err(needs_full_build("transferring a disk image"))
}

pub fn volume_and_backup_of(_url: &str) -> Result<(String, String)> {
    Err(needs_full_build("restoring a backup"))
}

/// Succeeds if no pod uses the volume.
pub async fn detach_from_pods(client: &Client, name: &str) -> Result<()> {
    let has_pods = volume::is_held(client, name, |ticket| ticket == TicketType::CsiAttacher).await?;
    if has_pods { require("detaching a volume from its pods") } else { Ok(()) }
}
