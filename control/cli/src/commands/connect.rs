//! `addax connect` and `addax disconnect`. [`addax_mounts::connect`] implements them.

use addax_api::name::validate_volume_name;
use addax_mounts::connect::{self, SERVICE, Security};
use addax_mounts::state::HostState;
use anyhow::Result;

use super::progress;
use crate::context::GlobalOptions;
use crate::output;

#[derive(Debug, clap::Args)]
pub struct ConnectArgs {
    /// Name of the volume.
    #[arg(required_unless_present = "follow")]
    volume: Option<String>,
    /// Node on which a detached volume's engine starts. Defaults to a ready node with one of its replicas.
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    security: Security,
    /// Keep all connected volumes connected and all mounted volumes mounted, until interrupted. The service addax-connect
    /// runs this.
    #[arg(long, conflicts_with_all = ["volume", "node", "tls", "no_auth"])]
    pub follow: bool,
    /// Exit when no volume is left or another follower runs. `addax mount` passes this.
    #[arg(long, hide = true, requires = "follow")]
    temporary: bool,
    #[command(flatten)]
    state: HostState,
}

/// Runs `addax connect`.
pub async fn connect(global: &GlobalOptions, args: ConnectArgs) -> Result<()> {
    connect::require_root()?;
    let ConnectArgs { volume, node, security, state, temporary, .. } = args;
    let Some(name) = volume else {
        connect::follow(state, temporary, crate::serve::on_signals()?).await;
        return Ok(());
    };
    validate_volume_name(&name)?;
    let kubeconfig = state.kubeconfig(global.layout().ok().as_ref(), global.kubeconfig.clone())?;
    let bar = progress(global.quiet, format!("{name}: connecting"));
    let device = connect::connect(&state, &kubeconfig, &name, node, security).await?;
    bar.finish_and_clear();
    if !connect::enable_service(&state) {
        eprintln!("warning: {SERVICE} was not started; run `addax connect --follow` now and at every boot");
    }
    output::print_value(global.output, "device", &device.to_string_lossy())
}

/// Runs `addax disconnect`.
pub async fn disconnect(name: &str, state: HostState, force: bool, quiet: bool) -> Result<()> {
    validate_volume_name(name)?;
    let _bar = progress(quiet, format!("{name}: disconnecting"));
    connect::disconnect(name, state, force).await
}
