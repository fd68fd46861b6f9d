//! Capacity checks that run before a volume is created or expanded, so that a command that cannot succeed changes
//! nothing.
//!
//! The checks run the real scheduler on the current objects, so the command and the controllers apply the same rules.
//! The space may be taken between the check and the placement. The volume then waits for free space, like one that was
//! created without a check.

use addax_api::setting::Settings;
use addax_api::{Node, Replica, Setting, Snapshot, VolumeSpec};
use addax_plan::model::observed::Observed;
use addax_plan::scheduler::{Request, Scheduler};
use addax_plan::source;
use anyhow::{Result, anyhow, bail};
use jiff::Timestamp;
use kube::Client;
use kube::api::ListParams;

use super::{api, api_error};

/// Rejects a volume whose replicas cannot be scheduled.
///
/// # Errors
/// Returns the reason why each disk is ineligible, or the error from reading the objects.
pub async fn require(client: &Client, volume: &str, spec: &VolumeSpec) -> Result<()> {
    let (observed, now) = observe(client).await?;
    check(&observed, &observed.settings_in_force(), volume, spec, now)
}

/// Rejects a size for which the disk of one of the volume's replicas lacks space.
///
/// # Errors
/// Names the disk that is too small, or returns the error from reading the objects.
pub async fn require_growth(client: &Client, volume: &str, size: i64) -> Result<()> {
    let (observed, now) = observe(client).await?;
    let settings = observed.settings_in_force();
    let grown = Scheduler::new(&observed, &settings, now).grow_volume(volume, size);
    grown.map_err(|why| anyhow!("volume {volume} was not expanded: {why}"))
}

/// Reads the objects that the scheduler needs.
pub(super) async fn observe(client: &Client) -> Result<(Observed, Timestamp)> {
    let everything = ListParams::default();
    let nodes = api::<Node>(client).list(&everything).await.map_err(api_error)?.items;
    let replicas = api::<Replica>(client).list(&everything).await.map_err(api_error)?.items;
    let snapshots = api::<Snapshot>(client).list(&everything).await.map_err(api_error)?.items;
    let settings = api::<Setting>(client).list(&everything).await.map_err(api_error)?.items;
    let now = Timestamp::now();
    Ok((Observed::for_estimate(nodes, replicas, snapshots, settings, now), now))
}

/// Simulates the placement of all replicas.
fn check(observed: &Observed, settings: &Settings, volume: &str, spec: &VolumeSpec, now: Timestamp) -> Result<()> {
    let copies = spec.number_of_replicas;
    let nodes = observed.nodes.len();
    let mut request = Request::new(volume, spec, settings);
    if copies as usize > nodes && !request.may_share.node {
        bail!("--replicas {copies}: each replica needs its own node, but the cluster has only {nodes} nodes");
    }
    if spec.source.is_some() {
        // Replicas that are not created on the snapshot's disks wait for space later, like replacement replicas.
        let places = source::places(observed, settings, volume, spec, &[], now);
        return places.map(drop).map_err(|why| anyhow!("volume {volume} was not created: {}", why.message));
    }
    let mut scheduler = Scheduler::new(observed, settings, now);
    for copy in 1..=copies {
        match scheduler.place(&request) {
            Ok(place) => request.beside.push(place),
            Err(why) => {
                bail!("volume {volume} was not created because replica {copy} of {copies} cannot be scheduled: {why}")
            }
        }
    }
    Ok(())
}
