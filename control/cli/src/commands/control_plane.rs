//! `addax join-token`, `addax join` and `addax control-plane ls|recover`.

use std::path::PathBuf;

use addax_api::setting::DEFAULT_REPLICA_COUNT;
use addax_api::{Node, Setting};
use addax_diagnostics::control_nodes::{ControlNode, check_kubeconfig};
use addax_standalone::control_plane::{self, Recovery};
use addax_standalone::member::{self, Role};
use addax_standalone::{UpOptions, join};
use anyhow::{Context, Result, ensure};
use clap::Subcommand;

use crate::context::GlobalOptions;
use crate::output;

#[derive(Debug, Subcommand)]
pub enum ControlPlaneCommand {
    /// List the control nodes, and check each of their API servers. This also works without a quorum.
    #[command(after_help = "Example: addax control-plane ls")]
    Ls,
    /// Make this machine the only control node, after the permanent loss of the only control node or of half of the control
    /// nodes. No data on any disk is changed.
    ///
    /// On a control node, the cluster continues with that node's copy of the API objects. On any other node, it starts
    /// without objects: the other nodes join again, and `addax volume adopt --all` recreates the volumes.
    #[command(after_help = "Example: addax control-plane recover")]
    Recover {
        /// Backup from which the API objects are restored: a copy of api/snapshot.log or api/objects.log. Run `addax down` on
        /// all control nodes first.
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
}

/// Returns the path of the kubeconfig that the options select.
pub fn kubeconfig_path(options: &GlobalOptions) -> Result<PathBuf> {
    match &options.kubeconfig {
        Some(path) => Ok(path.clone()),
        None => options.layout().and_then(|layout| layout.require().map(|_| layout.kubeconfig())),
    }
}

/// Asks every API server of the cluster whether it works. The list is empty for Kubernetes.
pub async fn check(options: &GlobalOptions) -> Result<Vec<ControlNode>> {
    check_kubeconfig(&kubeconfig_path(options)?).await
}

pub async fn run(options: &GlobalOptions, command: ControlPlaneCommand) -> Result<()> {
    match command {
        ControlPlaneCommand::Ls => {
            let nodes = check(options).await?;
            ensure!(!nodes.is_empty(), "this cluster uses the control plane of Kubernetes");
            output::print(options.output, &["name", "api server", "etcd", "state"], &nodes, |node| {
                vec![
                    node.name.clone().unwrap_or_else(|| "unknown".to_owned()),
                    node.server.clone(),
                    node.etcd.map(|state| output::word(&state)).unwrap_or_default(),
                    node.problem.as_ref().map_or_else(|| "ready".to_owned(), ToString::to_string),
                ]
            })
        }
        ControlPlaneCommand::Recover { from, yes } => {
            let confirm = |recovery: &Recovery| {
                eprintln!("{}", describe(recovery));
                ensure!(
                    yes || super::prompt("Type \"recover\" to continue: ")? == "recover",
                    "nothing was changed; --yes skips the prompt"
                );
                Ok(())
            };
            let recovery = control_plane::recover(&options.layout()?, from.as_deref(), options.quiet, confirm).await?;
            if !options.quiet {
                println!("this machine is now the only control node{}", next_steps(&recovery));
            }
            Ok(())
        }
    }
}

fn describe(recovery: &Recovery) -> String {
    match recovery {
        Recovery::FromDataFile => "This node returns to its data file, which etcd has not replaced yet.".to_owned(),
        Recovery::FromSnapshot { age_seconds, revoked } => format!(
            "The cluster continues with a copy of the API objects that is {}. Later changes are undone, including the removal of \
             users, clients and nodes. These control nodes are revoked: {}. Attached volumes pause until their replicas have been \
             checked.\nContinue only if those nodes are permanently lost or are switched off. If they can be repaired, the cluster \
             recovers by itself.",
            age_seconds.map_or_else(|| "of unknown age".to_owned(), |age| format!("up to {age} s old")),
            if revoked.is_empty() { "none".to_owned() } else { output::list(revoked) }
        ),
        Recovery::Empty => "This node is not a control node, so it starts a control plane without any objects. Its volumes stop, \
             and all other nodes, clients and users need new tokens. The data on the disks is kept.\nContinue only if all \
             control nodes are permanently lost. If one of them survives, run this command there."
            .to_owned(),
    }
}

fn next_steps(recovery: &Recovery) -> &'static str {
    match recovery {
        Recovery::FromDataFile => "",
        Recovery::FromSnapshot { .. } => {
            "; let the surviving control nodes join again, and then run `addax volume recover --all --lost-node NODE,...` \
             with the nodes that are lost"
        }
        Recovery::Empty => {
            "; let the other nodes join again with `addax join-token`, and then run `addax volume adopt --all --lost-node NODE,...` \
             with the nodes that are lost"
        }
    }
}

/// Runs `addax join-token`.
pub async fn join_token(options: &GlobalOptions, node: &str, is_control_node: bool, lifetime: u32) -> Result<()> {
    if is_control_node && options.kubeconfig.is_none() {
        let layout = options.layout()?;
        let is_own = layout.require()?.node(node).is_ok();
        join::check_name(Role::Node, node)?;
        addax_standalone::require_running(&layout)?;
        if !is_own {
            control_plane::replicate(&layout, options.quiet).await?;
        }
    }
    let token = join::create_token(&options.client().await?, Role::Node, node, is_control_node, lifetime).await?;
    output::print_value(options.output, "token", &token)
}

/// Lowers the default replica count to two if the cluster has no third storage node, unless a user has chosen a count.
async fn fit_replica_count(options: &GlobalOptions) -> Result<()> {
    let client = options.client().await?;
    let storage_nodes = super::list::<Node>(&client).await?.iter().filter(|node| !node.is_witness()).count();
    let setting = super::api::<Setting>(&client).get_opt(DEFAULT_REPLICA_COUNT).await.map_err(super::api_error)?;
    if storage_nodes <= 2 && setting.is_none_or(|setting| setting.spec.value.is_empty()) {
        super::setting::write_value(&client, DEFAULT_REPLICA_COUNT, "2").await?;
        if !options.quiet {
            println!("the setting {DEFAULT_REPLICA_COUNT} is now 2");
        }
    }
    Ok(())
}

/// Runs `addax join`.
pub async fn join(options: &GlobalOptions, token: &str, up: &UpOptions) -> Result<()> {
    let token: join::Token = token.parse()?;
    let cluster = join::join(&options.layout()?, &token, up).await?;
    if up.is_witness {
        fit_replica_count(options).await.context(
            "the witness has joined, but the default replica count is unchanged; run `addax setting set \
             default-replica-count 2`",
        )?;
    }
    if options.quiet {
        return Ok(());
    }
    let node = super::existing::<Node>(&options.client().await?, &token.name).await?;
    let role = match cluster.is_joined {
        true => "",
        false if node.is_witness() => " as a witness,",
        false => " as a control node,",
    };
    println!("node {} has joined the cluster{role} and is ready", token.name);
    if up.is_witness && !node.spec.disks.is_empty() {
        eprintln!("warning: the node becomes a witness only when you remove its disks with `addax disk remove`");
    }
    for (disk, status) in node.status.iter().flat_map(|status| &status.disk_status) {
        if let Some(failure) = status.failure() {
            eprintln!("warning: disk {disk} is not ready: {}", output::printable(&failure.message));
        }
    }
    if !cluster.is_joined && member::control_nodes(&options.client().await?).await?.len() == 2 {
        eprintln!("warning: the cluster has two control nodes, and needs both of them; add a third one");
    }
    Ok(())
}
