//! `addax`: the control plane's programs and the command line, in one binary.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod cluster;
mod commands;
mod csi;
mod demo;
mod doctor;
mod output;
mod restart;
mod serve;
mod support_bundle;
mod telemetry;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, CommandFactory, Parser, Subcommand};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::{Mode, umask};

use crate::cluster::UpOptions;
use crate::cluster::layout::{DataPlaneChoice, Layout};
use crate::output::Format;
use crate::serve::{DataPlaneArgs, NodeArgs};

/// Replicated block storage for Kubernetes and plain Linux hosts.
#[derive(Debug, Parser)]
#[command(name = "addax", version, after_help = "Example: addax up && addax volume create data --size 1GiB")]
struct Cli {
    /// Folder of the local cluster.
    #[arg(long, global = true, env = "ADDAX_DIR")]
    dir: Option<PathBuf>,
    /// A kubeconfig to use instead of the local cluster's.
    #[arg(long, global = true, env = "ADDAX_KUBECONFIG")]
    kubeconfig: Option<PathBuf>,
    /// Form of the output.
    #[arg(short = 'o', long = "output", global = true, value_enum, default_value_t)]
    output: Format,
    /// Show no progress.
    #[arg(short = 'q', long, global = true)]
    quiet: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a cluster of several nodes on this machine, or what is missing of it.
    #[command(after_help = "Example: addax up --nodes 3")]
    Up {
        /// Number of nodes: 3 for a new cluster unless given, what it has for one that is there. Node n has the address
        /// 127.0.0.n.
        #[arg(long)]
        nodes: Option<u32>,
        /// First NVMe/TCP port to try.
        #[arg(long, default_value_t = 4420)]
        port: u16,
        /// Size of each node's disk, a sparse file; what the file system has, unless given.
        #[arg(long, value_parser = output::parse_size)]
        disk_size: Option<i64>,
        /// A stock spdk_tgt as the data plane of a node, or of all; may be repeated. What is lost where it serves volumes
        /// stands in their status.
        #[arg(long, value_name = "[NODE=]BINARY")]
        data_plane: Vec<DataPlaneChoice>,
    },
    /// Stop the local cluster's processes, and keep its data.
    #[command(after_help = "Example: addax down --delete")]
    Down {
        /// Also delete the files that `addax up` created, including its disk files and the volumes on them. Other files,
        /// symbolic links and mount points in the directory are kept.
        #[arg(long)]
        delete: bool,
    },
    /// Volumes.
    Volume {
        #[command(subcommand)]
        verb: commands::volume::VolumeVerb,
    },
    /// Snapshots of volumes.
    Snapshot {
        #[command(subcommand)]
        verb: commands::snapshot::SnapshotVerb,
    },
    /// What is done to volumes again and again.
    RecurringJob {
        #[command(subcommand)]
        verb: commands::recurring_job::RecurringJobVerb,
    },
    /// Keys that hosts have to show.
    HostSecret {
        #[command(subcommand)]
        verb: commands::host_secret::HostSecretVerb,
    },
    /// Values that hold for the whole cluster.
    Setting {
        #[command(subcommand)]
        verb: commands::setting::SettingVerb,
    },
    /// What has happened lately, the latest last.
    #[command(after_help = "Example: addax events --warnings")]
    Events(commands::events::EventsArgs),
    /// Disks of nodes.
    Disk {
        #[command(subcommand)]
        verb: commands::disk::DiskVerb,
    },
    /// Nodes.
    Node {
        #[command(subcommand)]
        verb: commands::node::NodeVerb,
    },
    /// Versions of the data plane, and upgrades to them under I/O.
    EngineImage {
        #[command(subcommand)]
        verb: commands::engine_image::EngineImageVerb,
    },
    /// Data on disks that no replica speaks of.
    Orphan {
        #[command(subcommand)]
        verb: commands::orphan::OrphanVerb,
    },
    /// Show the I/O of attached volumes as it happens, the busiest first.
    #[command(after_help = "Example: addax top --replicas")]
    Top(commands::top::TopArgs),
    /// Check whether this release can be installed over the one that runs. Changes nothing.
    #[command(after_help = "Example: addax pre-upgrade\n\nExit code 0: it can. 1: a check has failed.")]
    PreUpgrade,
    /// Wait until all nodes run this release, then have the objects stored as it stores them.
    #[command(after_help = "Example: addax post-upgrade --timeout 1200")]
    PostUpgrade {
        /// Seconds to wait.
        #[arg(long, default_value_t = 600)]
        timeout: u32,
    },
    /// Delete all volumes with their data, and everything else that Addax keeps in the API.
    #[command(after_help = "Example: addax uninstall --delete-all-data")]
    Uninstall(commands::uninstall::UninstallArgs),
    /// Hugepages for the data plane: status, reserve, release. Nothing needs them to run.
    Hugepages {
        #[command(subcommand)]
        verb: commands::hugepages::HugepagesVerb,
    },
    /// Check whether this machine can be a node and attach volumes: kernel, modules, hugepages, multipath, ports, disks.
    #[command(after_help = "Example: addax doctor --disk /dev/disk/by-id/nvme-SSD_S1\n\n\
                            Exit code 0: nothing worse than warnings. 1: a problem was found.")]
    Doctor(doctor::DoctorArgs),
    /// Write one archive with objects, events, logs and the data planes' state, without secrets.
    ///
    /// What does not answer is named and left out. With --kubeconfig the nodes are asked through a SupportBundle.
    #[command(after_help = "Example: addax support-bundle --file trouble.tar.gz")]
    SupportBundle {
        /// A file that does not exist yet; addax-support-<time>.tar.gz unless given.
        #[arg(long)]
        file: Option<PathBuf>,
    },
    /// Show on this machine that a volume survives the loss of its engines, then clean up.
    #[command(after_help = "Example: addax demo")]
    Demo(demo::DemoArgs),
    /// Print a completion script for a shell.
    #[command(after_help = "Example: addax completions bash > /etc/bash_completion.d/addax")]
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Run the embedded API server of a local cluster.
    #[command(after_help = "Example: addax apiserver --dir /var/lib/addax")]
    Apiserver,
    /// Run a node's agent.
    #[command(after_help = "Example: addax agent --node node-1")]
    Agent(AgentArgs),
    /// The CSI driver.
    Csi {
        #[command(subcommand)]
        verb: csi::CsiVerb,
    },
    /// Run a node's manager.
    #[command(after_help = "Example: addax manager --node node-1")]
    Manager {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        metrics: serve::MetricsArgs,
        /// Size of a sparse file under --dir that a new node gets as its first disk; it gets none unless given.
        #[arg(long, value_parser = output::parse_size, requires = "address")]
        disk_size: Option<i64>,
    },
    /// Run the cluster controller, which delivers certificates and host keys to nodes and serves the webhooks.
    #[command(after_help = "Example: addax cluster-controller --listen 192.0.2.1:7452 --webhook 192.0.2.1:9443")]
    ClusterController(serve::ClusterControllerArgs),
}

#[derive(Debug, Args)]
struct AgentArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Data plane to run instead of the addax-engine beside this program: a stock spdk_tgt.
    #[arg(long, value_name = "BINARY")]
    data_plane: Option<PathBuf>,
    /// JSON-RPC socket of a data plane that somebody else runs: it is used, never started or ended.
    #[arg(long, value_name = "SOCKET", conflicts_with_all = ["data_plane", "data_plane_arg"])]
    data_plane_socket: Option<PathBuf>,
    /// One more argument for the data plane; may be repeated.
    #[arg(long, value_name = "ARGUMENT", allow_hyphen_values = true)]
    data_plane_arg: Vec<String>,
    /// Processors of the data plane: a mask (0x3) or a list in brackets ([0,2-3]); one unless given.
    #[arg(long, value_name = "MASK", conflicts_with = "data_plane_socket")]
    cores: Option<String>,
    /// Its memory for I/O buffers; 64 unless given, 1024 for a stock one.
    #[arg(long, value_name = "MIB", conflicts_with = "data_plane_socket")]
    memory_mib: Option<u32>,
    /// Take that from hugepages.
    #[arg(long, conflicts_with = "data_plane_socket")]
    hugepages: bool,
    /// Run the agent as a child, and again whenever it ends: the end of a container would be that of the data plane too.
    #[arg(long)]
    supervise: bool,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let service = match cli.command {
        Command::Apiserver => Some("addax-apiserver"),
        Command::Agent(_) => Some("addax-agent"),
        Command::Manager { .. } => Some("addax-manager"),
        Command::Csi { .. } => Some("addax-csi"),
        Command::ClusterController(_) => Some("addax-cluster-controller"),
        _ => None,
    };
    // Files, sockets and directories are private unless the code that creates them sets another mode.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    // The usual soft limit of 1,024 descriptors is less than the listeners' connection limits add up to.
    if let (Some(_), Ok((_, hard))) = (service, getrlimit(Resource::RLIMIT_NOFILE)) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
    // One provider for all of TLS; the error only says that it is set already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let made = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let result = made.map_err(anyhow::Error::from).and_then(|runtime| {
        let traces = runtime.block_on(async { telemetry::start(service) })?;
        let result = runtime.block_on(run(cli));
        // The last spans are lost when the collector is away.
        let _ = traces.map(|traces| traces.shutdown());
        result
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("addax: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(cli: Cli) -> Result<()> {
    let layout = Layout::new(cli.dir.clone());
    match cli.command {
        Command::Up { nodes, port, disk_size, data_plane } => {
            let layout = layout?;
            let options = UpOptions { nodes, data_port: port, disk_size, data_planes: data_plane, quiet: cli.quiet };
            let cluster = cluster::up(&layout, &options).await?;
            if !cli.quiet {
                println!("{} nodes are ready", cluster.nodes.len());
                println!("  export KUBECONFIG={}", layout.kubeconfig().display());
            }
            Ok(())
        }
        Command::Down { delete } => {
            let layout = layout?;
            for path in cluster::down(&layout, delete, cli.quiet).await? {
                println!("Kept {}, which `addax up` did not create.", layout.dir().join(path).display());
            }
            Ok(())
        }
        Command::Volume { verb } => {
            commands::volume::run(&client(&layout?, cli.kubeconfig.as_deref()).await?, verb, cli.output, cli.quiet)
                .await
        }
        Command::Snapshot { verb } => {
            commands::snapshot::run(&client(&layout?, cli.kubeconfig.as_deref()).await?, verb, cli.output, cli.quiet)
                .await
        }
        Command::RecurringJob { verb } => {
            let client = client(&layout?, cli.kubeconfig.as_deref()).await?;
            commands::recurring_job::run(&client, verb, cli.output, cli.quiet).await
        }
        Command::HostSecret { verb } => {
            commands::host_secret::run(&client(&layout?, cli.kubeconfig.as_deref()).await?, verb, cli.output).await
        }
        Command::Setting { verb } => {
            commands::setting::run(&client(&layout?, cli.kubeconfig.as_deref()).await?, verb, cli.output).await
        }
        Command::Events(args) => {
            commands::events::run(&client(&layout?, cli.kubeconfig.as_deref()).await?, None, &args, cli.output).await
        }
        Command::Disk { verb } => {
            commands::disk::run(&client(&layout?, cli.kubeconfig.as_deref()).await?, verb, cli.output, cli.quiet).await
        }
        Command::Node { verb } => {
            commands::node::run(&client(&layout?, cli.kubeconfig.as_deref()).await?, verb, cli.output, cli.quiet).await
        }
        Command::EngineImage { verb } => {
            commands::engine_image::run(
                &client(&layout?, cli.kubeconfig.as_deref()).await?,
                verb,
                cli.output,
                cli.quiet,
            )
            .await
        }
        Command::Orphan { verb } => {
            commands::orphan::run(&client(&layout?, cli.kubeconfig.as_deref()).await?, verb, cli.output).await
        }
        Command::Top(args) => {
            commands::top::run(&client(&layout?, cli.kubeconfig.as_deref()).await?, &args, cli.output).await
        }
        Command::PreUpgrade => {
            commands::upgrade::before(&client(&layout?, cli.kubeconfig.as_deref()).await?, cli.output).await
        }
        Command::PostUpgrade { timeout } => {
            commands::upgrade::after(
                &client(&layout?, cli.kubeconfig.as_deref()).await?,
                timeout,
                cli.output,
                cli.quiet,
            )
            .await
        }
        Command::Uninstall(args) => {
            commands::uninstall::run(&client(&layout?, cli.kubeconfig.as_deref()).await?, &args, cli.output, cli.quiet)
                .await
        }
        Command::Hugepages { verb } => commands::hugepages::run(verb, cli.output),
        Command::Doctor(args) => doctor::run(&args, cli.output),
        Command::SupportBundle { file } => {
            let layout = layout?;
            let client = client(&layout, cli.kubeconfig.as_deref()).await;
            support_bundle::run(client, cli.kubeconfig.is_none().then_some(&layout), file, cli.output, cli.quiet).await
        }
        Command::Demo(args) => demo::run(args).await,
        Command::Completions { shell } => {
            clap_complete::generate(shell, &mut Cli::command(), "addax", &mut std::io::stdout());
            Ok(())
        }
        Command::Csi { verb } => csi::run(verb, layout.ok(), cli.kubeconfig.as_deref()).await,
        Command::Apiserver => serve::apiserver(&layout?).await,
        Command::ClusterController(args) => serve::cluster_controller(args, cli.kubeconfig.as_deref()).await,
        Command::Agent(AgentArgs { supervise: true, .. }) => restart::keep().await,
        Command::Agent(args) => {
            let AgentArgs {
                node,
                data_plane: program,
                data_plane_socket: socket,
                data_plane_arg: args,
                cores,
                memory_mib,
                hugepages,
                supervise: _,
            } = args;
            let given = DataPlaneArgs { program, args, socket, cores, memory_mib, hugepages };
            serve::agent(&layout?, &node, cli.kubeconfig.as_deref(), given).await
        }
        Command::Manager { node, metrics, disk_size } => {
            serve::manager(&layout?, &node, cli.kubeconfig.as_deref(), metrics, disk_size).await
        }
    }
}

async fn client(layout: &Layout, kubeconfig: Option<&std::path::Path>) -> Result<kube::Client> {
    match kubeconfig {
        Some(path) => cluster::client_from(kube::config::Kubeconfig::read_from(path)?).await,
        None => {
            layout.require()?;
            cluster::require_running(layout)?;
            cluster::client(layout).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_verb_has_an_example() {
        fn check(command: &clap::Command, path: &str) {
            for sub in command.get_subcommands().filter(|s| s.get_name() != "help") {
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
