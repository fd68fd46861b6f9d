//! Finds the nodes whose replicas the other nodes could not rebuild for lack of space, without any I/O.
//!
//! *Invariants.* The real scheduler places each replica with its guaranteed snapshots, on the accounts that the disks have
//! published. A replica that is refused for another reason, such as the lack of a spare node, does not count. The result does not
//! affect the cluster's health.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use addax_api::node::ReplicaSpace;
use addax_api::{Node, ResourceExt, Volume};
use addax_plan::model::observed::Observed as Objects;
use addax_plan::scheduler::{Place, Request, Scheduler};

use super::report::{EXAMPLES_MAX, Observed, disks, is_ready, statuses};

/// Number of nodes whose loss is simulated. The fullest ones are chosen, which bounds the time in a large cluster.
const SIMULATED_NODES_MAX: usize = 8;

/// A replica that the loss of its node would have to replace.
struct Lost<'a> {
    volume: &'a Volume,
    share: ReplicaSpace,
    /// The places of the volume's in-sync replicas on other nodes.
    survivors: Vec<&'a Place>,
}

/// Returns the names of the nodes, fullest first. The result is empty if the settings were not listed.
pub fn nodes_without_space(observed: &Observed) -> Vec<String> {
    let Some(settings) = &observed.settings else { return Vec::new() };
    let shares = shares(observed);
    let mut losses = Vec::from_iter(losses(observed, &shares));
    losses.sort_by_cached_key(|(_, replicas)| Reverse(replicas.iter().map(|lost| lost.share.reserved).sum::<i64>()));
    losses.truncate(SIMULATED_NODES_MAX);

    let nodes = observed.nodes.iter().cloned().map(without_grants).collect();
    let mut objects = Objects::for_estimate(nodes, Vec::new(), Vec::new(), settings.clone(), observed.now);
    let settings = objects.settings_in_force();
    let mut short = Vec::new();
    for (name, replicas) in losses {
        let Some(node) = objects.nodes.remove(name) else { continue };
        let mut scheduler = Scheduler::new(&objects, &settings, observed.now);
        let lacks_space = replicas.iter().any(|lost| {
            let volume = lost.volume.name_any();
            let request = Request {
                snapshot_bytes: lost.share.snapshots,
                stored_bytes: lost.share.stored - lost.share.droppable,
                beside: lost.survivors.iter().copied().cloned().collect(),
                ..Request::new(&volume, &lost.volume.spec, &settings)
            };
            scheduler.place(&request).is_err_and(|why| why.is_about_space())
        });
        if lacks_space {
            short.push(name.to_owned());
        }
        objects.nodes.put(node);
    }
    short
}

/// Returns the place and the share of each replica on a node that is ready, by name.
fn shares(observed: &Observed) -> HashMap<&str, (Place, ReplicaSpace)> {
    let mut shares = HashMap::new();
    for node in observed.nodes.iter().filter(|node| is_ready(node)) {
        for (disk, status) in disks(node) {
            let place = Place { node: node.name_any(), disk: disk.clone() };
            let replicas = status.space.iter().flat_map(|space| &space.replicas);
            shares.extend(replicas.map(|(name, share)| (name.as_str(), (place.clone(), *share))));
        }
    }
    shares
}

/// Returns the in-sync replicas of each node that could be rebuilt from a replica on another node.
fn losses<'a>(
    observed: &'a Observed,
    shares: &'a HashMap<&'a str, (Place, ReplicaSpace)>,
) -> BTreeMap<&'a str, Vec<Lost<'a>>> {
    let mut losses: BTreeMap<&str, Vec<Lost<'_>>> = BTreeMap::new();
    for (volume, status) in statuses(observed) {
        let in_sync = status.config.iter().flat_map(|config| &config.in_sync);
        let replicas: Vec<&(Place, ReplicaSpace)> = in_sync.filter_map(|name| shares.get(name.as_str())).collect();
        for (place, share) in replicas.iter().copied() {
            let places = replicas.iter().copied().map(|(other, _)| other);
            let survivors: Vec<&Place> = places.filter(|other| other.node != place.node).collect();
            if !survivors.is_empty() {
                losses.entry(place.node.as_str()).or_default().push(Lost { volume, share: *share, survivors });
            }
        }
    }
    losses
}

/// Prepares a Node for a scheduler that gets no Replica objects, which are too numerous to list. Without requests and grants,
/// the scheduler counts exactly the promised space.
fn without_grants(mut node: Node) -> Node {
    let disks = node.status.iter_mut().flat_map(|status| status.disk_status.values_mut());
    for space in disks.filter_map(|disk| disk.space.as_mut()) {
        space.granted = 0;
    }
    node
}

/// Returns the line of the table, if there are any such nodes.
pub fn sentence(nodes: &[String]) -> Option<String> {
    let mut names: Vec<&str> = nodes.iter().take(EXAMPLES_MAX).map(String::as_str).collect();
    if nodes.len() > EXAMPLES_MAX {
        names.push("some other nodes");
    }
    let names = names.join(" or ");
    (!nodes.is_empty())
        .then(|| format!("The cluster lacks the space to rebuild its replicas after the loss of {names}."))
}
