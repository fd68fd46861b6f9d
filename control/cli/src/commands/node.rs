//! `addax node ls|show|set|evict|rm`.

use std::time::Duration;

use addax_api::access::Initiator;
use addax_api::node::{CONDITION_READY, DiskStatus};
use addax_api::reason::NodeReason;
use addax_api::{Node, Volume};
use anyhow::{Result, bail};
use clap::Subcommand;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::limit::{Limit, Work};
use super::space::Columns;
use super::{api, api_error, disk, existing, given, list, patch_spec, removal, tags, wait_until};
use crate::context::Context;
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List nodes with their state and storage.
    #[command(after_help = "Example: addax node ls -o json")]
    Ls,
    /// Show one node with its disks.
    #[command(after_help = "Example: addax node show node-1")]
    Show {
        /// Name of the node.
        name: String,
    },
    /// Change a node's zone, tags or scheduling.
    #[command(after_help = "Example: addax node set node-1 --zone rack-a --tags ssd,fast")]
    Set {
        /// Name of the node.
        name: String,
        /// Failure domain of the node, such as a rack or an availability zone. Pass '' to clear it.
        #[arg(long)]
        zone: Option<String>,
        /// Comma-separated tags, which replace the current ones. Pass '' to clear them.
        #[arg(long, value_parser = tags)]
        tags: Option<Value>,
        /// Allow new replicas on the node. Setting this to true also cancels an eviction.
        #[arg(long, value_name = "BOOL")]
        allow_scheduling: Option<bool>,
    },
    /// Move all replicas off a node without reducing redundancy. Volumes attached to the node stay attached until you
    /// move them.
    #[command(
        after_help = "Example: addax node evict node-1\n\nExits with 0 when no replicas remain. Otherwise exits with 1 and \
     prints the reason; the eviction continues."
    )]
    Evict {
        /// Name of the node.
        name: String,
        /// Do not wait until the node is empty.
        #[arg(long)]
        no_wait: bool,
        /// Maximum time to wait, in seconds.
        /// By default, the command fails only after 3600 seconds without progress.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=2_592_000))]
        timeout: Option<u64>,
    },
    /// Remove a permanently lost node. Lists the volumes and snapshots that would be lost, and asks for confirmation.
    ///
    /// Its replicas are deleted and rebuilt on other nodes. Without Kubernetes, its certificates are revoked too. To retire a node that is still running, use `addax node
    /// evict` first.
    #[command(
        after_help = "Example: addax node rm node-3\n\nExits with 0 if the node and all its replicas were removed. \
         Otherwise exits with 1 and prints the reason."
    )]
    Rm {
        /// Name of the node.
        name: String,
        #[command(flatten)]
        confirmation: removal::Confirmation,
        /// Revoke and remove the node even if it is running, because it is compromised. Not available with Kubernetes.
        #[arg(long)]
        force: bool,
        /// Maximum time to wait for the deletion of its replicas, in seconds.
        #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=86400))]
        timeout: u64,
    },
}

pub async fn run(cx: &Context, command: NodeCommand) -> Result<()> {
    let nodes = api::<Node>(&cx.client);
    match command {
        NodeCommand::Ls => print(cx.format, &list::<Node>(&cx.client).await?),
        NodeCommand::Show { name } => show(&existing::<Node>(&cx.client, &name).await?, cx.format),
        NodeCommand::Set { name, zone, tags, allow_scheduling } => {
            let evicts = (allow_scheduling == Some(true)).then_some(false);
            let fields =
                json!({ "zone": zone, "tags": tags, "allowScheduling": allow_scheduling, "evictionRequested": evicts });
            patch_spec::<Node>(&cx.client, &name, given(&fields)?).await?;
            disk::wait_status_updated(&cx.client, &name, None).await;
            print(cx.format, &[nodes.get(&name).await.map_err(api_error)?])
        }
        NodeCommand::Rm { name, confirmation, force, timeout } => {
            let cause = if force { removal::Cause::Untrusted } else { removal::Cause::Lost };
            removal::node(cx, &name, confirmation, Duration::from_secs(timeout), cause).await
        }
        NodeCommand::Evict { name, no_wait, timeout } => {
            evict(cx, &name, (!no_wait).then(|| Work::Eviction(&name, None).limit(timeout, 3600))).await?;
            print(cx.format, &[nodes.get(&name).await.map_err(api_error)?])
        }
    }
}

/// Requests the eviction of a node. With a `limit`, waits until the node has no replicas.
async fn evict(cx: &Context, name: &str, limit: Option<Limit<'_>>) -> Result<()> {
    let fields = json!({ "allowScheduling": false, "evictionRequested": true });
    patch_spec::<Node>(&cx.client, name, given(&fields)?).await?;
    disk::wait_status_updated(&cx.client, name, None).await;
    if let Some(limit) = limit {
        let bar = cx.progress(format!("{name}: its replicas are being moved"));
        disk::wait_empty(&cx.client, name, None, limit).await?;
        bar.finish_and_clear();
    }
    Ok(())
}

/// Evicts a node that is about to be stopped. Fails if the node serves a volume to hosts, before or after the eviction.
pub async fn vacate(cx: &Context, name: &str, timeout: Option<u64>) -> Result<()> {
    let check = async || {
        let volumes = list::<Volume>(&cx.client).await?;
        let is_served = |volume: &&Volume| {
            volume.status.as_ref().is_some_and(|status| status.current_node_id == name && !status.maintenance)
        };
        let Some(volume) = volumes.iter().find(is_served).map(ResourceExt::name_any) else { return Ok(()) };
        bail!("volume {volume} is attached to node {name}; run `addax volume move {volume} --node NODE` or detach it")
    };
    check().await?;
    evict(cx, name, Some(Work::Eviction(name, None).limit(timeout, 3600))).await?;
    check().await
}

/// Removes a node that was just stopped, unless that would lose data.
pub async fn remove_stopped(cx: &Context, name: &str) -> Result<()> {
    const LIMIT: Duration = Duration::from_secs(120);
    wait_until(&api::<Node>(&cx.client), name, LIMIT, "reported as down", |node| {
        let ready = addax_api::condition::get(&node?.status.as_ref()?.conditions, CONDITION_READY)?;
        (ready.reason == NodeReason::ManagerDown).then_some(())
    })
    .await?;
    removal::node(cx, name, removal::Confirmation::IF_SAFE, LIMIT, removal::Cause::Leaving).await
}

fn condition(node: &Node, type_: &str) -> String {
    let conditions = node.status.as_ref().map(|s| s.conditions.as_slice()).unwrap_or_default();
    addax_api::condition::get(conditions, type_).map_or_else(|| "Unknown".into(), |c| output::word(&c.status))
}

fn disk_statuses(node: &Node) -> Vec<&DiskStatus> {
    node.status.iter().flat_map(|status| status.disk_status.values()).collect()
}

fn print(format: Format, nodes: &[Node]) -> Result<()> {
    let columns = Columns::of(&Vec::from_iter(nodes.iter().flat_map(disk_statuses)));
    let header = columns.header(&["name", "ready", "schedulable", "agent"], &["zone", "data plane"]);
    output::print(format, &header, nodes, |node| row(node, &columns))
}

fn row(node: &Node, columns: &Columns) -> Vec<String> {
    let status = node.status.clone().unwrap_or_default();
    let mut sizes = columns.cells(&disk_statuses(node));
    if node.is_witness() {
        sizes[0] = "witness".to_owned();
    }
    let mut row = vec![
        node.name_any(),
        condition(node, CONDITION_READY),
        condition(node, addax_api::node::CONDITION_SCHEDULABLE),
        status.agent_address,
    ];
    row.extend(sizes);
    row.push(node.zone().to_owned());
    row.push(if node.has_data_plane_fault() { "cannot start".to_owned() } else { status.data_plane });
    row
}

fn show(node: &Node, format: Format) -> Result<()> {
    print(format, std::slice::from_ref(node))?;
    if format != Format::Table {
        return Ok(());
    }
    let disks: Vec<_> = node.spec.disks.iter().collect();
    let status = node.status.clone().unwrap_or_default();
    if !status.capabilities.is_empty() {
        println!("capabilities: {}", output::printable(&status.capabilities.join(", ")));
    }
    let word = |found: Option<bool>| found.map_or("unknown", |has| if has { "available" } else { "unavailable" });
    println!(
        "NVMe authentication: {}\nNVMe multipath: {}",
        word(status.kernel.authentication),
        word(status.kernel.multipath)
    );
    println!(
        "initiator: {}",
        status.kernel.initiator.map_or("unknown; run `addax doctor` on the node", Initiator::describe)
    );
    output::print_conditions(&status.conditions);
    println!();
    let columns = Columns::of(&disk_statuses(node));
    let header = columns.header(&["disk", "type", "location", "ready", "schedulable"], &["replicas"]);
    output::print(format, &header, &disks, |(name, disk)| {
        let seen = status.disk_status.get(*name).cloned().unwrap_or_default();
        let mut row = vec![
            (*name).clone(),
            disk.type_.as_str().to_owned(),
            disk.place(),
            disk::reason(&seen, CONDITION_READY),
            disk::reason(&seen, addax_api::node::CONDITION_SCHEDULABLE),
        ];
        row.extend(columns.cells(&[&seen]));
        row.push(seen.scheduled_replicas.keys().cloned().collect::<Vec<_>>().join(","));
        row
    })?;
    Ok(())
}
