//! `addax`: the control-plane daemons and the command-line client in one binary.

#![cfg_attr(test, allow(clippy::unwrap_used))]
#![cfg_attr(not(feature = "full"), allow(dead_code))]

mod address;
mod claims;
mod commands;
mod completion;
mod context;
#[cfg(feature = "full")]
mod csi;
mod demo;
mod doctor;
#[cfg_attr(not(feature = "full"), path = "full_omitted.rs")]
mod full;
mod help;
mod output;
mod repeats;
mod restart;
mod serve;
mod support_bundle;
mod telemetry;
mod ui;
mod watch;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;

use addax_standalone::address::Address;
use addax_standalone::{UpOptions, data_plane};
use anyhow::Result;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::{Mode, umask};

use crate::context::GlobalOptions;
use crate::serve::NodeArgs;

/// Replicated block storage for Kubernetes and plain Linux hosts.
#[derive(Debug, Parser)]
#[command(name = "addax", version, after_help = "Example: addax up && addax volume create data --size 1GiB")]
struct Cli {
    #[command(flatten)]
    options: GlobalOptions,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a local multi-node cluster on this machine, or restart its stopped processes.
    #[command(after_help = "Example: addax up --nodes 3")]
    Up {
        /// Number of nodes. Defaults to 3 for a new cluster, to 1 with an --address other than loopback, and to the
        /// current number for an existing cluster. Node n has the address 127.0.0.n.
        #[arg(long)]
        nodes: Option<u32>,
        /// IP address or DNS name of the first node, instead of 127.0.0.1; further nodes use the following addresses. This
        /// machine must have them all. Other machines can then use the volumes and join the cluster. If the machine has one
        /// node, this option also changes its address. NVMe/RDMA needs the address of an RDMA interface.
        #[arg(long, value_name = "ADDRESS")]
        address: Option<Address>,
        /// Address of a control node. It is needed only if all control nodes that this machine knows have new addresses.
        #[arg(long, value_name = "HOST[:PORT]", value_parser = addax_standalone::address::server_url)]
        server: Option<String>,
        /// Stay in the foreground and restart every process that exits. SIGTERM stops all processes.
        #[arg(long)]
        supervise: bool,
        #[command(flatten)]
        machine: MachineArgs,
    },
    /// Print a token with which one machine can join this cluster as a node. The name of a node that is down lets its
    /// machine join again after a reinstallation.
    #[command(after_help = "Example: addax join-token node-2 --control-plane")]
    JoinToken {
        /// Name of the node.
        node: String,
        /// Make the node a control node, which runs an API server and an etcd member. The node may be running already. The
        /// first such token moves the cluster's objects into etcd, which must be installed on all control nodes.
        #[arg(long)]
        control_plane: bool,
        /// Time until the token expires, in seconds.
        #[arg(long, default_value_t = 900, value_parser = clap::value_parser!(u32).range(1..=86400))]
        lifetime: u32,
    },
    /// Add this machine to a cluster as a node, and start its processes. A machine that already has that node keeps its
    /// disks.
    #[command(after_help = "Example: addax join TOKEN --address 192.0.2.12")]
    Join {
        /// Output of `addax join-token`.
        #[arg(env = "ADDAX_JOIN_TOKEN", hide_env_values = true)]
        token: String,
        /// IP address or DNS name of this machine, at which the other nodes and the hosts reach it. Required for a new node.
        #[arg(long, value_name = "ADDRESS")]
        address: Option<Address>,
        /// Join as a witness: a control node without a disk, with which two storage nodes survive the loss of any one
        /// machine. It serves no volumes and runs no backup jobs. Needs a token with --control-plane.
        #[arg(long, conflicts_with = "disk_size")]
        witness: bool,
        #[command(flatten)]
        machine: MachineArgs,
    },
    /// Manage the clients of a cluster of plain hosts: machines that may connect only the volumes that they were granted.
    Client {
        #[command(subcommand)]
        command: commands::members::ClientCommand,
    },
    /// Manage the administrators and read-only users of a cluster of plain hosts.
    User {
        #[command(subcommand)]
        command: commands::members::UserCommand,
    },
    /// Generate a key for a client or a user, register it with a token, and write a kubeconfig.
    #[command(after_help = "Example: addax enroll TOKEN && addax connect data")]
    Enroll(commands::members::EnrollArgs),
    /// List the control nodes of a cluster of plain hosts, or recover from their loss.
    ControlPlane {
        #[command(subcommand)]
        command: commands::control_plane::ControlPlaneCommand,
    },
    /// Move all replicas off this machine, stop its processes, and remove it from the cluster that it has joined.
    #[command(after_help = "Example: addax leave")]
    Leave {
        /// Maximum time to wait for the replicas to move, in seconds.
        /// By default, the command fails only after 3600 seconds without progress.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=2_592_000))]
        timeout: Option<u64>,
    },
    /// Restart the API server, the agents and the managers of this machine. The data planes keep
    /// running, so volumes stay attached.
    #[command(after_help = "Example: addax restart --dir /var/lib/addax")]
    Restart {
        /// Restart only the next stage of this node's outdated processes. The manager uses this during `addax upgrade`.
        #[arg(long, value_name = "NODE", hide = true)]
        outdated: Option<String>,
    },
    /// Stop the local cluster, and its service if it has one. Its data is kept by default.
    ///
    /// In a cluster of several machines, the volumes that may fail over first move to other nodes, for at most 30 seconds.
    #[command(after_help = "Example: addax down")]
    Down {
        /// Also delete the files that `addax up` created, including its disk files and the volumes on them. Other files,
        /// symbolic links and mount points in the directory are kept.
        ///
        /// The command first lists the volumes that have replicas on this machine, and asks for confirmation.
        #[arg(long)]
        delete: bool,
        /// Skip the confirmation prompt of --delete.
        #[arg(long, requires = "delete")]
        yes: bool,
    },
    /// Serve the web UI and print a login link. A local cluster already serves it; see `addax ui link`.
    #[command(after_help = "Example: addax ui --kubeconfig ~/.kube/config")]
    Ui(ui::UiArgs),
    /// Attach a volume, connect it as a block device of this machine, and print the device. The connection follows the
    /// volume when it moves or fails over, and returns after a reboot. Uses sudo unless it runs as root.
    #[command(after_help = "Example: addax connect data")]
    Connect(commands::connect::ConnectArgs),
    /// Remove the block device of `addax connect`, and detach the volume unless other hosts may use it.
    #[command(after_help = "Example: addax disconnect data")]
    Disconnect {
        /// Name of the volume.
        volume: String,
        /// Remove a device that is in use if it is unreachable for 15 seconds. Its I/O then fails, and unsynced writes are lost.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        state: addax_mounts::state::HostState,
    },
    /// Connect a volume, format it if it is blank, and mount it. The mount follows the volume when it fails over, grows with
    /// it, and returns after a reboot. Needs root.
    ///
    /// Only one host can mount a volume. If another host has the volume but has not been connected for 30 seconds, this host
    /// takes it over.
    #[command(after_help = "Example: addax mount data /srv/data")]
    Mount(commands::mount::MountArgs),
    /// List the volumes that `addax mount` and the volume plugin have mounted on this machine.
    #[command(after_help = "Example: addax mounts")]
    Mounts {
        #[command(flatten)]
        state: addax_mounts::state::HostState,
    },
    /// Unmount a volume of `addax mount`, disconnect it and detach it.
    #[command(visible_alias = "umount", after_help = "Example: addax unmount /srv/data")]
    Unmount(commands::mount::UnmountArgs),
    /// Serve the volume driver `addax` to Docker and Podman. The service addax-volume-plugin runs this. Needs root.
    #[command(after_help = "Example: addax volume-plugin")]
    VolumePlugin(commands::mount::PluginArgs),
    /// Check whether the cluster is healthy. Each problem is listed once, with its consequences and the next step.
    #[command(
        after_help = "Example: addax status\n\nExits with 0 if the cluster is healthy, with 3 if there are warnings, with 4 if \
         volumes or the control plane are unavailable, and with 1 if the check itself failed."
    )]
    Status,
    /// Manage volumes.
    Volume {
        #[command(subcommand)]
        command: Box<commands::volume::VolumeCommand>,
    },
    /// Manage volume snapshots.
    Snapshot {
        #[command(subcommand)]
        command: commands::snapshot::SnapshotCommand,
    },
    /// Manage recurring jobs.
    RecurringJob {
        #[command(subcommand)]
        command: commands::recurring_job::RecurringJobCommand,
    },
    /// Manage the keys that hosts use to authenticate.
    HostSecret {
        #[command(subcommand)]
        command: commands::host_secret::HostSecretCommand,
    },
    /// View and change cluster-wide settings.
    Setting {
        #[command(subcommand)]
        command: commands::setting::SettingCommand,
    },
    /// List recent events, oldest first.
    #[command(after_help = "Example: addax events --warnings")]
    Events {
        /// Show only the events of this volume, and of its replicas, snapshots and backups.
        volume: Option<String>,
        #[command(flatten)]
        args: commands::events::EventsArgs,
    },
    /// Manage the disks of nodes.
    Disk {
        #[command(subcommand)]
        command: commands::disk::DiskCommand,
    },
    /// Manage nodes.
    Node {
        #[command(subcommand)]
        command: commands::node::NodeCommand,
    },
    /// Manage data-plane versions and live upgrades.
    EngineImage {
        #[command(subcommand)]
        command: commands::engine_image::EngineImageCommand,
    },
    /// List, restore and erase deleted volumes.
    Trash {
        #[command(subcommand)]
        command: commands::trash::TrashCommand,
    },
    /// Manage orphans: data on disks that belongs to no replica.
    Orphan {
        #[command(subcommand)]
        command: commands::orphan::OrphanCommand,
    },
    /// Show live I/O statistics of attached volumes, busiest first.
    #[command(after_help = "Example: addax top --replicas")]
    Top(commands::top::TopArgs),
    /// Delete all volumes, including their data, and all other Addax API objects.
    #[command(after_help = "Example: addax uninstall --delete-all-data")]
    Uninstall(commands::uninstall::UninstallArgs),
    /// Manage hugepages for the data plane. Hugepages are optional.
    Hugepages {
        #[command(subcommand)]
        command: commands::hugepages::HugepagesCommand,
    },
    /// Check whether this machine can run a node and attach volumes: kernel, modules, hugepages, multipath, ports and
    /// disks.
    #[command(
        after_help = "Example: addax doctor --disk /dev/disk/by-id/nvme-SSD_S1\n\nExits with 1 if a problem was found, and \
     with 0 otherwise, even if there are warnings."
    )]
    Doctor(addax_diagnostics::doctor::DoctorArgs),
    /// Test a running cluster and its hardware with scratch volumes, and print a report.
    ///
    /// The command verifies and measures I/O on every disk and on a replicated volume, which it also moves. It uses only
    /// space that no volume, snapshot or trash needs, but its I/O competes with that of other volumes. Run it as an
    /// administrator, on a machine that has addax-perf and reaches the NVMe/TCP ports of all nodes.
    #[command(
        after_help = "Example: addax check --kill > report.md\n\nExits with 0 if the check has passed, with 3 if a step has \
         failed, with 4 if data was wrong, and with 1 if the check could not run."
    )]
    Check(commands::check::CheckArgs),
    /// Collect objects, events, logs and data-plane state into an archive. Secrets are not included.
    ///
    /// Components that do not respond are skipped and listed in the output. With --kubeconfig, node data is collected
    /// through a SupportBundle object.
    #[command(after_help = "Example: addax support-bundle --file trouble.tar.gz")]
    SupportBundle {
        /// Path of the archive, which must not exist yet. Defaults to addax-support-<time>.tar.gz.
        #[arg(long)]
        file: Option<PathBuf>,
    },
    /// Demonstrate on a temporary local cluster that a volume survives engine crashes.
    #[command(after_help = "Example: addax demo")]
    Demo(demo::DemoArgs),
    /// Print a shell completion script. It completes commands, options, and the names of the cluster's objects.
    #[command(after_help = "Example: addax completions bash > /etc/bash_completion.d/addax")]
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Write the man pages. The Debian package is built with this command.
    #[command(hide = true)]
    ManPages {
        /// Existing directory for the pages.
        directory: PathBuf,
    },
    /// Thaw the file systems that a killed or hung daemon has left frozen. The chart and `addax connect --follow` run this command.
    #[command(hide = true)]
    FreezeGuard {
        /// State directory of the daemon.
        state_dir: PathBuf,
        /// Stop at the end of the standard input, instead of on SIGTERM. In both cases, the current freezes end first.
        #[arg(long)]
        until_end_of_input: bool,
    },
    /// Run the embedded API server of a local cluster.
    #[command(after_help = "Example: addax apiserver --dir /var/lib/addax")]
    Apiserver,
    /// Run a node's agent.
    #[command(after_help = "Example: addax agent --node node-1")]
    Agent(AgentArgs),
    /// Run a node's manager.
    #[command(after_help = "Example: addax manager --node node-1")]
    Manager {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        metrics: serve::MetricsArgs,
        /// Size of a sparse file under --dir to use as the first disk of a new node. By default, no disk is created.
        #[arg(long, value_parser = output::parse_size, requires = "address")]
        disk_size: Option<i64>,
    },
    #[command(flatten)]
    Full(full::Command),
}

/// The options of a machine's nodes.
#[derive(Debug, Args)]
struct MachineArgs {
    /// IP address or DNS name for the NVMe traffic of hosts and replicas, if it differs from --address.
    #[arg(long, value_name = "ADDRESS")]
    storage_address: Option<Address>,
    /// First NVMe/TCP port to try. addax-spdk also uses the port below it.
    #[arg(long, default_value_t = 4420)]
    port: u16,
    /// Size of each node's disk, which is a sparse file. By default, the machine's nodes share up to 80% of the free space.
    #[arg(long, value_parser = output::parse_size)]
    disk_size: Option<i64>,
    #[command(flatten)]
    data_planes: data_plane::ClusterOptions,
}

impl MachineArgs {
    fn into_options(self, nodes: Option<u32>, address: Option<Address>, quiet: bool) -> UpOptions {
        let Self { storage_address, port, disk_size, data_planes } = self;
        UpOptions {
            nodes,
            address,
            storage_address,
            data_port: port,
            disk_size,
            data_planes,
            quiet,
            ..UpOptions::default()
        }
    }
}

#[derive(Debug, Args)]
struct AgentArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    data_plane: data_plane::AgentOptions,
    /// Run the agent as a child process and restart it whenever it exits. In a container, this prevents an agent crash
    /// from also stopping the data plane.
    #[arg(long)]
    supervise: bool,
}

/// Groups of names that select the same subcommand.
const SYNONYMS: [&[&str]; 2] = [&["ls", "list"], &["rm", "remove", "delete"]];

/// Adds the [`SYNONYMS`] of a command and of all its subcommands as aliases.
fn with_synonyms(command: clap::Command) -> clap::Command {
    let name = command.get_name().to_owned();
    let group = SYNONYMS.into_iter().filter(|group| group.contains(&name.as_str())).flatten();
    command.visible_aliases(group.filter(|synonym| **synonym != name)).mut_subcommands(with_synonyms)
}

/// The definition of the command line.
fn definition() -> clap::Command {
    help::with_groups(with_synonyms(watch::with_option(claims::with_help(Cli::command()))))
}

fn main() -> ExitCode {
    addax_nss::use_built_in_services();
    // Files, sockets and directories are private unless the code that creates them sets another mode.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    // All TLS code shares one crypto provider. An error only means that one is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    completion::answer_if_asked();
    let mut root = definition();
    let matches = root.get_matches_mut();
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let service = match cli.command {
        Command::Apiserver => Some("addax-apiserver"),
        Command::Agent(_) => Some("addax-agent"),
        Command::Manager { .. } => Some("addax-manager"),
        Command::Connect(ref args) if args.follow => Some("addax-connect"),
        Command::FreezeGuard { .. } => Some("addax-freeze-guard"),
        Command::VolumePlugin(_) => Some("addax-volume-plugin"),
        Command::Ui(ref args) if args.is_server() => Some("addax-ui"),
        Command::Full(ref command) => command.service(),
        _ => None,
    };
    if service.is_none() {
        output::exit_quietly_on_closed_pipe();
    }
    // The commands that set up or run this machine must not use a kubeconfig that was exported for kubectl.
    let is_for_machine = matches!(
        cli.command,
        Command::Up { .. } | Command::Join { .. } | Command::Restart { .. } | Command::Enroll(_) | Command::Connect(_)
    );
    if !is_for_machine && (service.is_none() || matches!(cli.command, Command::Ui(_))) {
        cli.options.fall_back_to_kubectl();
    }
    // The usual soft limit of 1,024 descriptors is less than the listeners' connection limits add up to.
    if let (Some(_), Ok((_, hard))) = (service, getrlimit(Resource::RLIMIT_NOFILE)) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
    let made = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let result = made.map_err(anyhow::Error::from).and_then(|runtime| {
        runtime.block_on(async { telemetry::start(service) })?;
        if watch::is_requested(&matches) {
            return runtime.block_on(watch::run(cli.options.output));
        }
        if let Some(resolved) = runtime.block_on(claims::resolve(&cli.options, &root, &matches))? {
            cli.command = Cli::from_arg_matches(&resolved)?.command;
        }
        // A daemon would otherwise keep the definition in memory.
        drop(root);
        runtime.block_on(run(cli))
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if let Some(unhealthy) = error.downcast_ref::<commands::status::Unhealthy>() {
                return ExitCode::from(unhealthy.exit_code);
            }
            if error.downcast_ref().is_some_and(|error: &std::io::Error| error.kind() == std::io::ErrorKind::BrokenPipe)
            {
                output::exit_if_pipe_is_closed();
            }
            eprintln!("addax: {}", addax_api::redact::text(&format!("{error:#}")));
            ExitCode::FAILURE
        }
    }
}

async fn run(cli: Cli) -> Result<()> {
    let options = &cli.options;
    let layout = options.layout();
    let kubeconfig = options.kubeconfig.as_deref();
    // Only the commands that await the context need a cluster.
    let cx = options.connect();
    if let (Command::Apiserver | Command::Agent(_) | Command::Manager { .. }, Ok(layout)) = (&cli.command, &layout) {
        addax_standalone::logs::keep_bounded(layout);
    }
    match cli.command {
        Command::Up { nodes, address, server, supervise, machine } => {
            let layout = layout?;
            let up = UpOptions { server, ..machine.into_options(nodes, address, options.quiet) };
            if supervise {
                let handover = commands::handover::before_stop(&layout, options.quiet);
                return addax_standalone::supervise::run(&layout, &up, serve::on_signals()?, handover).await;
            }
            commands::handover::before_address_change(&layout, &up).await;
            let cluster = addax_standalone::up(&layout, &up).await?;
            if !options.quiet {
                match cluster.nodes.len() {
                    1 => println!("1 node is ready"),
                    count => println!("{count} nodes are ready"),
                }
                println!("  export KUBECONFIG={}", addax_api::shell::quote(layout.kubeconfig()));
                if let Ok(url) = addax_ui_server::local_url(&layout) {
                    println!("The web UI is at {url}. To log in, run `addax ui link`.");
                }
            }
            Ok(())
        }
        Command::JoinToken { node, control_plane, lifetime } => {
            commands::control_plane::join_token(options, &node, control_plane, lifetime).await
        }
        Command::Join { token, address, witness, machine } => {
            let up = UpOptions { is_witness: witness, ..machine.into_options(Some(1), address, options.quiet) };
            commands::handover::before_address_change(&layout?, &up).await;
            commands::control_plane::join(options, &token, &up).await
        }
        Command::Client { command } => commands::members::run_client(&cx.await?, command).await,
        Command::User { command } => commands::members::run_user(&cx.await?, command).await,
        Command::Enroll(args) => commands::members::enroll(options, args).await,
        Command::ControlPlane { command } => commands::control_plane::run(options, command).await,
        Command::Leave { timeout } => {
            let vacate =
                async |client, node: &str| commands::node::vacate(&options.context(client)?, node, timeout).await;
            let remove =
                async |client, node: &str| commands::node::remove_stopped(&options.context(client)?, node).await;
            addax_standalone::join::leave(&layout?, options.quiet, vacate, remove).await
        }
        Command::Restart { outdated: None } => restart::control_plane(options).await,
        Command::Restart { outdated: Some(node) } => {
            addax_standalone::upgrade::node::restart_outdated(&layout?, &node).await
        }
        Command::Down { delete, yes } => {
            let layout = layout?;
            if delete {
                commands::cluster_deletion::check_mounts(&layout).await?;
                commands::cluster_deletion::confirm(&layout, yes, options.quiet)?;
            }
            commands::handover::before_stop(&layout, options.quiet).await;
            for path in addax_standalone::down(&layout, delete, options.quiet).await? {
                println!("Kept {}, which `addax up` did not create.", layout.dir().join(path).display());
            }
            if delete && !options.quiet {
                eprintln!("The cluster in {} is deleted.", layout.dir().display());
            }
            Ok(())
        }
        Command::Connect(args) => commands::connect::connect(options, args).await,
        Command::Disconnect { volume, force, state } => {
            commands::connect::disconnect(&volume, state, force, options.quiet).await
        }
        Command::Mount(args) => commands::mount::mount(options, args).await,
        Command::Mounts { state } => commands::mount::list(options, &state),
        Command::Unmount(args) => commands::mount::unmount(options, args).await,
        Command::VolumePlugin(args) => commands::mount::volume_plugin(options, args).await,
        Command::Ui(args) => ui::run(options, args).await,
        Command::Status => commands::status::run(options).await,
        Command::Volume { command } => commands::volume::run(&cx.await?, *command).await,
        Command::Snapshot { command } => commands::snapshot::run(&cx.await?, command).await,
        Command::RecurringJob { command } => commands::recurring_job::run(&cx.await?, command).await,
        Command::HostSecret { command } => commands::host_secret::run(&cx.await?, command).await,
        Command::Setting { command } => commands::setting::run(&cx.await?, command).await,
        Command::Events { volume, args } => commands::events::run(&cx.await?, volume.as_deref(), &args).await,
        Command::Disk { command } => commands::disk::run(&cx.await?, command).await,
        Command::Node { command } => commands::node::run(&cx.await?, command).await,
        Command::EngineImage { command } => commands::engine_image::run(&cx.await?, command).await,
        Command::Trash { command } => commands::trash::run(&cx.await?, command).await,
        Command::Orphan { command } => commands::orphan::run(&cx.await?, command).await,
        Command::Top(args) => commands::top::run(&cx.await?, &args).await,
        Command::Uninstall(args) => commands::uninstall::run(&cx.await?, &args).await,
        Command::Hugepages { command } => commands::hugepages::run(command, options.output),
        Command::Doctor(args) => doctor::run(&args, options.output),
        Command::Check(args) => Box::pin(commands::check::run(options, args)).await,
        Command::SupportBundle { file } => support_bundle::run(options, file).await,
        Command::Demo(args) => demo::run(args).await,
        Command::Completions { shell } => completion::print_script(shell),
        Command::ManPages { directory } => clap_mangen::generate_to(definition(), &directory)
            .map_err(|error| anyhow::anyhow!("cannot write the man pages to {}: {error}", directory.display())),
        Command::Full(command) => full::run(options, command).await,
        Command::FreezeGuard { state_dir, until_end_of_input } => {
            serve::freeze_guard(&state_dir, until_end_of_input).await
        }
        Command::Apiserver => serve::apiserver(&layout?).await,
        Command::Agent(AgentArgs { supervise: true, .. }) => restart::supervise_agent().await,
        Command::Agent(args) => serve::agent(&layout?, &args.node, kubeconfig, args.data_plane).await,
        Command::Manager { node, metrics, disk_size } => {
            serve::manager(&layout?, &node, kubeconfig, metrics, disk_size).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_definition_is_valid() {
        definition().debug_assert();
    }

    #[test]
    fn synonyms_select_the_same_command() {
        let parse = |line: String| {
            let matches = definition().try_get_matches_from(line.split(' ')).unwrap();
            format!("{:?}", Cli::from_arg_matches(&matches).unwrap())
        };
        for (group, arguments) in SYNONYMS.into_iter().zip(["", " name"]) {
            for kind in ["volume", "node", "orphan", "recurring-job", "backup image"] {
                let parsed = group.iter().map(|verb| parse(format!("addax {kind} {verb}{arguments}")));
                assert_eq!(parsed.collect::<std::collections::BTreeSet<_>>().len(), 1, "{kind} {group:?}");
            }
        }
    }

    #[test]
    fn every_command_has_an_example() {
        fn check(command: &clap::Command, path: &str) {
            for sub in command.get_subcommands().filter(|s| s.get_name() != "help" && !s.is_hide_set()) {
                let path = format!("{path} {}", sub.get_name());
                if sub.has_subcommands() {
                    check(sub, &path);
                } else {
                    let help = sub.get_after_help().map(ToString::to_string).unwrap_or_default();
                    assert!(help.contains("Example: addax"), "{path} has no example");
                }
            }
        }
        check(&Cli::command(), "addax");
    }
}
