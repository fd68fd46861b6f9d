//! Whether a new or a larger volume has room, before it is declared: so a command that cannot succeed changes nothing.
//!
//! The question is answered by the scheduler itself, on the objects as they are now, so that command and controllers
//! never disagree about the rules. Between the answer and the placement the room may be taken; then the volume waits for
//! room like any that was declared without asking.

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

/// Refuses a volume whose copies would find no place.
///
/// # Errors
/// Why each disk was refused, or that the objects cannot be read.
pub async fn require(client: &Client, volume: &str, spec: &VolumeSpec) -> Result<()> {
    let (observed, now) = observe(client).await?;
    check(&observed, &observed.settings_in_force(), volume, spec, now)
}

/// Refuses a size for which a copy of the volume has no room where it is.
///
/// # Errors
/// Which disk is too small, or that the objects cannot be read.
pub async fn require_growth(client: &Client, volume: &str, size: i64) -> Result<()> {
    let (observed, now) = observe(client).await?;
    let settings = observed.settings_in_force();
    let grown = Scheduler::new(&observed, &settings, now).grow_volume(volume, size);
    grown.map_err(|why| anyhow!("{volume}: it stays as it is: {why}"))
}

/// The objects that decide about room.
pub(super) async fn observe(client: &Client) -> Result<(Observed, Timestamp)> {
    let everything = ListParams::default();
    let nodes = api::<Node>(client).list(&everything).await.map_err(api_error)?.items;
    let replicas = api::<Replica>(client).list(&everything).await.map_err(api_error)?.items;
    let snapshots = api::<Snapshot>(client).list(&everything).await.map_err(api_error)?.items;
    let settings = api::<Setting>(client).list(&everything).await.map_err(api_error)?.items;
    let now = Timestamp::now();
    Ok((Observed::in_advance(nodes, replicas, snapshots, settings, now), now))
}

/// Places all copies in thought.
fn check(observed: &Observed, settings: &Settings, volume: &str, spec: &VolumeSpec, now: Timestamp) -> Result<()> {
    let copies = spec.number_of_replicas;
    let nodes = observed.nodes.len();
    let mut request = Request::new(volume, spec, settings);
    if copies as usize > nodes && !request.may_share.node {
        bail!("--replicas {copies}: at most one for each of the {nodes} nodes is allowed");
    }
    if spec.source.is_some() {
        // Those that are not made on the disks of the snapshot wait for room like any that are replaced.
        let places = source::places(observed, settings, volume, spec, &[], now);
        return places.map(drop).map_err(|why| anyhow!("{volume}: nothing was declared: {}", why.message));
    }
    let mut scheduler = Scheduler::new(observed, settings, now);
    for copy in 1..=copies {
        match scheduler.place(&request) {
            Ok(place) => request.beside.push(place),
            Err(why) => bail!("{volume}: copy {copy} of {copies} has no room, so nothing was declared: {why}"),
        }
    }
    Ok(())
}
