//! `addax mount`, `addax mounts`, `addax unmount` and `addax volume-plugin`. [`addax_mounts::mount`] implements them.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use addax_api::name::validate_volume_name;
use addax_host::host::FileSystem;
use addax_host::plain_mount::MountSpec;
use addax_mounts::connect;
use addax_mounts::mount::{self, Access, launch, parse_file_system, plugin};
use addax_mounts::state::HostState;
use anyhow::{Context, Result};

use super::progress;
use crate::context::GlobalOptions;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
pub struct MountArgs {
    /// Name of the volume.
    volume: String,
    /// Mount point. It is created if it does not exist, and must be empty otherwise.
    #[arg(value_name = "DIR", required_unless_present = "wait")]
    directory: Option<PathBuf>,
    /// File system: ext4, xfs or btrfs. Defaults to the existing one, or to ext4 for a blank volume.
    #[arg(long, value_name = "TYPE", value_parser = parse_file_system)]
    fs_type: Option<FileSystem>,
    /// Comma-separated mount options, such as noatime,discard.
    #[arg(long, value_name = "OPTIONS", value_delimiter = ',')]
    options: Vec<String>,
    /// File with the passphrase of an encrypted volume, which only root may access. An unused volume is encrypted with LUKS. The
    /// file is read again after a reboot, and a final newline is part of the passphrase.
    #[arg(long, value_name = "FILE", conflicts_with = "wait")]
    passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    access: Access,
    /// Change nothing, and wait until an earlier mount of the volume is back, for example in ExecStartPre of a service.
    #[arg(long, conflicts_with_all = ["directory", "fs_type", "options", "node", "tls", "no_auth", "force"])]
    wait: bool,
    #[command(flatten)]
    state: HostState,
}

#[derive(Debug, clap::Args)]
pub struct UnmountArgs {
    /// Name of the volume, or its mount point.
    #[arg(value_name = "VOLUME|DIR")]
    target: String,
    /// Remove the device if it is unreachable, or if its data is not written within the timeout. Unsynced writes are then lost.
    /// Also unmount a volume that the volume plugin has mounted for containers.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    state: HostState,
}

#[derive(Debug, clap::Args)]
pub struct PluginArgs {
    /// Unix socket on which to listen. Docker derives the driver's name from the file name.
    #[arg(long, value_name = "PATH", default_value = "/run/docker/plugins/addax.sock")]
    socket: PathBuf,
    /// Directory with a passphrase file for each encrypted volume. A file has the name of its volume, and only root may access it.
    #[arg(long, value_name = "DIR", default_value = "/etc/addax/passphrases")]
    passphrase_dir: PathBuf,
    #[command(flatten)]
    security: connect::Security,
    #[command(flatten)]
    state: HostState,
}

/// Replaces this process with the same command under sudo, unless it runs as root.
fn become_root(global: &GlobalOptions) -> Result<()> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    let mut sudo = Command::new("sudo");
    sudo.arg(env::current_exe()?);
    // sudo resets the environment variables that select the cluster.
    let layout = global.layout().ok().filter(|layout| global.dir.is_some() || layout.kubeconfig().exists());
    let directory = layout.map(|layout| layout.dir().to_owned());
    for (option, path) in [("--dir", &directory), ("--kubeconfig", &global.kubeconfig)] {
        let is_given = env::args_os().any(|argument| argument.to_string_lossy().split('=').next() == Some(option));
        if !is_given && let Some(path) = path {
            sudo.arg(option).arg(path);
        }
    }
    if !global.quiet {
        eprintln!("This command needs root, so it runs with sudo.");
    }
    Err(sudo.args(env::args_os().skip(1)).exec()).context("cannot run sudo; run this command as root")
}

/// Runs `addax mount`.
pub async fn mount(global: &GlobalOptions, args: MountArgs) -> Result<()> {
    become_root(global)?;
    let MountArgs { volume: name, directory, fs_type, options, passphrase_file, access, state, .. } = args;
    validate_volume_name(&name)?;
    let print = |directory: &Path| output::print_value(global.output, "directory", &directory.to_string_lossy());
    let Some(directory) = directory else { return print(&mount::wait_mounted(&state, &name).await?) };
    let directory = mount::resolve(&directory)?;
    let kubeconfig = state.kubeconfig(global.layout().ok().as_ref(), global.kubeconfig.clone())?;
    let bar = progress(global.quiet, format!("{name}: mounting"));
    let passphrase_file = passphrase_file.map(std::path::absolute).transpose()?;
    let spec = MountSpec { directory: directory.clone(), file_system: fs_type, options, passphrase_file };
    mount::mount(&state, kubeconfig, &name, spec, &access).await?;
    bar.finish_and_clear();
    if let Err(error) = launch::start_follower(&state) {
        eprintln!("warning: the mount will not follow volume {name}: {error:#}; run `addax connect --follow`");
    }
    print(&directory)
}

/// Runs `addax mounts`.
pub fn list(global: &GlobalOptions, state: &HostState) -> Result<()> {
    become_root(global)?;
    let rows = mount::list::summaries(state)?;
    output::print(global.output, &["volume", "directory", "state", "encrypted", "options"], &rows, |row| {
        let encrypted = if row.encrypted { "yes" } else { "no" };
        vec![
            row.volume.clone(),
            row.directory.display().to_string(),
            row.state.to_owned(),
            encrypted.to_owned(),
            row.options.join(","),
        ]
    })
}

/// Runs `addax unmount`.
pub async fn unmount(global: &GlobalOptions, args: UnmountArgs) -> Result<()> {
    become_root(global)?;
    let UnmountArgs { target, force, state } = args;
    let name = mount::find(&state, &target)?;
    let bar = progress(global.quiet, format!("{name}: unmounting"));
    let kubeconfig = state.kubeconfig(global.layout().ok().as_ref(), global.kubeconfig.clone());
    mount::unmount(&state, kubeconfig.ok(), &name, force).await?;
    bar.finish_and_clear();
    if global.output == Format::Table && !global.quiet {
        println!("unmounted volume {name}");
    }
    Ok(())
}

/// Runs `addax volume-plugin` until it is interrupted.
pub async fn volume_plugin(global: &GlobalOptions, args: PluginArgs) -> Result<()> {
    connect::require_root()?;
    let PluginArgs { socket, passphrase_dir, security, state } = args;
    let kubeconfig = global.kubeconfig.clone();
    let config = plugin::Config { socket, passphrase_dir, security, state, kubeconfig, layout: global.layout().ok() };
    plugin::serve(config, crate::serve::on_signals()?).await
}
