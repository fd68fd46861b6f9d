//! Moves volumes off this machine before a planned stop of its data planes (ADR 88).
//!
//! A volume moves to the node to which it would fail over, but closes cleanly, as with `addax volume move`.
//!
//! *Invariants.* Only tickets that allow a failover are changed. Nothing is recorded that a later start would have to undo.
//!
//! *Failures.* The stop always continues: after [`API_DEADLINE`] without an API, and otherwise after at most [`DEADLINE`]. A
//! volume that has not moved by then fails over.

use std::sync::Arc;
use std::time::Duration;

use addax_api::volume::VolumeState;
use addax_api::volume_attachment::VolumeAttachmentSpec;
use addax_api::{Node, ResourceExt, Volume, VolumeAttachment};
use addax_client::within;
use addax_plan::failover::{handover_destination, is_isolated};
use addax_plan::model::observed::Observed;
use addax_standalone::layout::Layout;
use addax_standalone::{UpOptions, process};
use anyhow::{Context, Result};
use futures::{StreamExt, stream};
use jiff::Timestamp;
use kube::Client;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::{existing, hosts, list, tickets};

/// Time in which the API must respond to the first request.
const API_DEADLINE: Duration = Duration::from_secs(2);
/// Time in which the API must respond during a move. It does not if the other control nodes are stopping too.
const REQUEST_DEADLINE: Duration = Duration::from_secs(5);
/// Deadline of the whole handover. Together with the stop, it must fit into the timeout of `addax.service`.
const DEADLINE: Duration = Duration::from_secs(30);
/// Time that hosts get to reach the new node. They may need this machine's API server to learn its address.
const RECONNECT_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of concurrent moves. More would lengthen the pause of each volume.
const MOVES_MAX: usize = 16;

/// Moves the volumes that may move, and warns of the hosts that the stop interrupts.
pub async fn before_stop(layout: &Layout, quiet: bool) {
    let Some(cluster) = layout.load().ok().flatten().filter(|_| process::is_serving(layout)) else { return };
    let local: Vec<&str> = cluster.nodes.iter().map(|node| node.name.as_str()).collect();
    let handover = async {
        let client = addax_standalone::client(layout).await?;
        let nodes = within(API_DEADLINE, list::<Node>(&client)).await?;
        hosts::warn_of_nbd_clients(&client, |engine| local.contains(&engine.node_id.as_str())).await;
        if nodes.iter().all(|node| local.contains(&node.name_any().as_str())) {
            return Ok(());
        }
        move_all(&client, nodes, &local, quiet).await
    };
    let late = || format!("the moves took more than {} s", DEADLINE.as_secs());
    if let Err(error) = timeout(DEADLINE, handover).await.with_context(late).flatten()
        && cluster.is_shared()
    {
        eprintln!("warning: the node stops although it may still serve volumes: {error:#}");
    }
}

/// Warns of NBD clients if the options give the running node another storage address, which restarts its data plane.
pub async fn before_address_change(layout: &Layout, options: &UpOptions) {
    let Ok(Some(cluster)) = layout.load() else { return };
    let [node] = &cluster.nodes[..] else { return };
    let address = options.address.as_ref().filter(|_| node.storage_address.is_none());
    if options.storage_address.as_ref().or(address).is_some_and(|new| new.ip != node.storage_ip())
        && process::is_serving(layout)
        && let Ok(client) = addax_standalone::client(layout).await
    {
        let _ = timeout(API_DEADLINE, hosts::warn_of_nbd_clients(&client, |engine| engine.node_id == node.name)).await;
    }
}

async fn move_all(client: &Client, nodes: Vec<Node>, local: &[&str], quiet: bool) -> Result<()> {
    let mut volumes = list::<Volume>(client).await?;
    volumes.retain(|volume| local.contains(&volume.spec.node_id.as_str()));
    if volumes.is_empty() {
        return Ok(());
    }
    let unusable = unusable_nodes(&nodes, local);
    let now = Timestamp::now();
    let mut observed = Observed::for_estimate(nodes, list(client).await?, Vec::new(), Vec::new(), now);
    observed.leases.retain(|node, _| !unusable.contains(node));
    for attachment in list::<VolumeAttachment>(client).await? {
        observed.attachments.put(Arc::new(attachment));
    }
    let mut moves = Vec::new();
    for volume in &volumes {
        match handover_destination(&observed, volume, now) {
            Some(node) => moves.push(move_one(client, volume, node, quiet)),
            None if connected_hosts(volume).is_empty() || volume.frontend().is_local() => {}
            None => eprintln!(
                "warning: volume {} cannot fail over, so its hosts wait until node {} is running again",
                volume.name_any(),
                volume.spec.node_id
            ),
        }
    }
    // A move that fails must not cancel the others.
    let results: Vec<Result<()>> = stream::iter(moves).buffer_unordered(MOVES_MAX).collect().await;
    results.into_iter().collect()
}

/// The nodes that stop, and those that are unreachable. A node that has just stopped is ready until its lease expires.
fn unusable_nodes(nodes: &[Node], local: &[&str]) -> Vec<String> {
    let own = nodes.iter().filter(|node| local.contains(&node.name_any().as_str()));
    let reports = own.filter_map(|node| node.status.as_ref()?.storage_network.as_ref());
    let lost = reports.flat_map(|report| &report.peers).filter(|(_, link)| link.is_lost());
    let isolated = nodes.iter().filter(|node| is_isolated(node)).map(ResourceExt::name_any);
    local.iter().map(ToString::to_string).chain(lost.map(|(peer, _)| peer.clone())).chain(isolated).collect()
}

fn connected_hosts(volume: &Volume) -> &[String] {
    volume.status.as_ref().map_or(&[], |status| &status.connected_hosts)
}

/// Moves a volume to the node `to`, and waits until it is served there, or until its tickets no longer request that node.
async fn move_one(client: &Client, volume: &Volume, to: &str, quiet: bool) -> Result<()> {
    let name = volume.name_any();
    let redirect = |attachment: &VolumeAttachmentSpec| {
        let movable = attachment.tickets.iter().filter(|(_, ticket)| attachment.allows_failover(ticket));
        let local = movable.filter(|(_, ticket)| ticket.node_id == volume.spec.node_id);
        let moved: Map<String, Value> = local.map(|(id, _)| (id.clone(), json!({"nodeID": to}))).collect();
        Ok(json!({"spec": {"tickets": moved}}))
    };
    within(REQUEST_DEADLINE, tickets::swap(client, &name, redirect)).await?;
    let mut attached_at = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let attachment = within(REQUEST_DEADLINE, tickets::get(client, &name)).await?;
        if attachment.spec.tickets.values().all(|ticket| ticket.node_id != to) {
            return Ok(());
        }
        let status = within(REQUEST_DEADLINE, existing::<Volume>(client, &name)).await?.status.unwrap_or_default();
        if status.state != VolumeState::Attached || status.current_node_id != to {
            continue;
        }
        let have_followed = connected_hosts(volume).iter().all(|host| status.connected_hosts.contains(host));
        if have_followed || attached_at.get_or_insert_with(Instant::now).elapsed() >= RECONNECT_WAIT {
            if !quiet {
                eprintln!("moved volume {name} to node {to}");
            }
            return Ok(());
        }
    }
}
