//! Capacity checks that run before a volume is created or expanded, so that a command that cannot succeed changes
//! nothing.
//!
//! The checks run the real scheduler on the current objects, so the command and the controllers apply the same rules.
//! The space may be taken between the check and the placement. The volume then waits for free space, like one that was
//! created without a check.

use addax_api::{Node, Replica, Setting, Snapshot, VolumeSpec};
use addax_plan::capacity;
use addax_plan::model::observed::Observed;
use addax_plan::scheduler::{MAKE_SPACE, Request, Scheduler};
use anyhow::{Result, anyhow, bail};
use jiff::Timestamp;
use kube::Client;

use crate::list;

/// Rejects a volume whose replicas cannot be scheduled, even after moves of other replicas.
///
/// # Errors
/// Returns the reason why each disk is ineligible, or the error from reading the objects.
pub async fn require(client: &Client, volume: &str, spec: &VolumeSpec) -> Result<()> {
    let (observed, now) = observe(client).await?;
    let replicas = spec.number_of_replicas;
    let nodes = observed.nodes.iter().filter(|node| !node.is_witness()).count();
    if replicas as usize > nodes && !Request::new(volume, spec, &observed.settings_in_force()).may_share.node {
        let noun = if nodes == 1 { "node" } else { "nodes" };
        let witnesses = if nodes < observed.nodes.len() { ", not counting witnesses" } else { "" };
        bail!(
            "volume {volume} was not created: each of its {replicas} replicas needs its own node, but the cluster has only \
             {nodes} {noun}{witnesses}; pass a lower --replicas, or add nodes"
        );
    }
    let Err(why) = capacity::check(&observed, volume, spec, now) else { return Ok(()) };
    if why.is_about_space() && capacity::can_make_room(&observed.with_volumes(list(client).await?), volume, spec, now) {
        return Ok(());
    }
    bail!("volume {volume} was not created: {why}")
}

/// Rejects a size for which the disk of one of the volume's replicas lacks space.
///
/// # Errors
/// Names the disk that is too small, or returns the error from reading the objects.
pub async fn require_growth(client: &Client, volume: &str, size: i64) -> Result<()> {
    let (observed, now) = observe(client).await?;
    let observed = observed.with_volumes(list(client).await?);
    let settings = observed.settings_in_force();
    let grown = Scheduler::new(&observed, &settings, now).grow_volume(volume, size);
    grown.map_err(|why| anyhow!("volume {volume} was not expanded: {why}; {MAKE_SPACE}"))
}

/// Reads the objects that the scheduler needs.
pub async fn observe(client: &Client) -> Result<(Observed, Timestamp)> {
    let nodes = list::<Node>(client).await?;
    let replicas = list::<Replica>(client).await?;
    let snapshots = list::<Snapshot>(client).await?;
    let settings = list::<Setting>(client).await?;
    let now = Timestamp::now();
    Ok((Observed::for_estimate(nodes, replicas, snapshots, settings, now), now))
}
