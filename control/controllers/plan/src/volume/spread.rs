//! Counts replicas by failure domain.
//!
//! The scheduler checks required anti-affinity only against the replicas that are in use. Replicas can still come to
//! share a domain, for example when an eviction is canceled, a failed replica returns, or a node changes its zone.
//!
//! *Invariant.* Replicas that share a domain which the volume must not share count as one toward its redundancy.

use std::collections::BTreeSet;

use addax_api::{Node, Replica, ResourceExt};

use super::Pass;
use crate::scheduler::Request;

/// The widest failure domain that a replica must have to itself.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Domain<'a> {
    Zone(&'a str),
    Node(&'a str),
    Disk(&'a str, &'a str),
    Replica(String),
}

/// Returns the number of failure domains of the named replicas. A replica without an object counts as its own domain.
pub(super) fn of_names(pass: &Pass<'_>, names: impl IntoIterator<Item = impl AsRef<str>>) -> usize {
    let may_share = Request::new(pass.name, &pass.old.spec, &pass.settings).may_share;
    let mut domains = BTreeSet::new();
    for name in names {
        let name: &str = name.as_ref();
        domains.insert(match pass.replicas.get(name).map(|replica| &replica.spec) {
            Some(spec) if !may_share.zone => {
                Domain::Zone(pass.observed.nodes.get(&spec.node_id).map_or("", Node::zone))
            }
            Some(spec) if !may_share.node => Domain::Node(&spec.node_id),
            Some(spec) if !may_share.disk => Domain::Disk(&spec.node_id, &spec.disk_id),
            _ => Domain::Replica(name.to_owned()),
        });
    }
    domains.len()
}

/// Returns the number of failure domains of the replicas.
pub(super) fn of<'r>(pass: &Pass<'_>, replicas: impl Iterator<Item = &'r Replica>) -> usize {
    of_names(pass, replicas.map(ResourceExt::name_any))
}

/// Whether a volume that has the replicas `others` also needs `replica`, because they are too few, or because they span
/// too few failure domains and `replica` adds one.
pub(super) fn needs(pass: &Pass<'_>, others: &[String], replica: &str) -> bool {
    let wanted = pass.new.spec.number_of_replicas as usize;
    let domains = of_names(pass, others);
    others.len() < wanted
        || (domains < wanted && of_names(pass, others.iter().map(String::as_str).chain([replica])) > domains)
}
