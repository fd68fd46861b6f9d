//! What hosts reach of an open volume: an NVMe/TCP subsystem, or for the node itself NBD, ublk or vhost-user-blk; and its limits.
//!
//! *Invariants.* Limits hold before anybody is let in. A frontend for the node itself is there while
//! [`addax_api::nqn::LOCAL_HOST`] is let in, so that whatever keeps hosts out (a revert, rule 1) keeps its user out too.
//!
//! *When things fail.* All steps can be repeated.

mod local;
mod nvmf;
pub(super) mod reservations;

use std::net::SocketAddr;

use super::EngineContext;
use super::build::mirror_name;
use crate::error::AgentError;
use crate::state::EngineWish;
use crate::supervise::Plane;

/// Makes the frontend of a mirror that was opened. Gives the path of one for the node itself, else nothing.
pub(super) async fn export(
    plane: &Plane,
    wish: &EngineWish,
    epoch: u64,
    context: &EngineContext,
) -> Result<String, AgentError> {
    if wish.frontend.is_local() {
        return admit(plane, wish).await;
    }
    limit(plane, wish).await?;
    nvmf::export(plane, wish, epoch, context).await.map(|()| String::new())
}

/// Gives a frontend that is there its hosts and their terms. Answers as [`export`].
pub(super) async fn admit(plane: &Plane, wish: &EngineWish) -> Result<String, AgentError> {
    limit(plane, wish).await?;
    match wish.frontend.is_local() {
        true => local::admit(plane, wish).await,
        false => nvmf::admit(plane, wish).await.map(|()| String::new()),
    }
}

/// Before a mirror is closed: hosts that may find it on another node are told to keep their commands.
pub(super) async fn leave(plane: &Plane, wish: &EngineWish, address: SocketAddr) {
    if !wish.frontend.is_local() {
        nvmf::leave(&plane.client, &wish.volume, address).await;
    }
}

pub(super) use local::withdraw;

/// What of the terms this data plane cannot keep, for people.
pub(super) fn problems(plane: &Plane, wish: &EngineWish) -> Vec<String> {
    let refused = |(host, keys)| Some(format!("{}; refused is {host}", plane.check_can_demand(&keys).err()?));
    let mut problems: Vec<String> = wish.admitted_hosts().into_iter().filter_map(refused).collect();
    let limits = &wish.access_policy.limits;
    if !plane.is_own() && [limits.read_iops, limits.write_iops, limits.burst_seconds] != [0; 3] {
        problems.push(format!("the data plane ({}) keeps no readIops, writeIops and burstSeconds", plane.version));
    }
    if !plane.is_own() && wish.reservations {
        problems.push(format!("the data plane ({}) forgets reservations when the engine moves", plane.version));
    }
    problems
}

async fn limit(plane: &Plane, wish: &EngineWish) -> Result<(), AgentError> {
    let (client, device, limits) = (&plane.client, mirror_name(&wish.volume), &wish.access_policy.limits);
    match plane.is_own() {
        true => Ok(client.addax_set_qos(&device, limits).await?),
        false => Ok(client.bdev_set_qos_limit(&device, limits).await?),
    }
}
