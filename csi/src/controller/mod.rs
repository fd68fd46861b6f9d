//! The controller plugin, which manages volumes, snapshots and attachments as API objects. It is stateless.
//!
//! *Failures.* Retrying an interrupted call completes it. `sweep` removes the leftovers of calls that are never
//! retried.

mod auto_restore;
mod backing_images;
mod backups;
mod capacity;
pub mod force_detach;
mod health;
mod metadata;
pub(crate) mod placement;
pub(crate) mod publish;
mod service;
mod share_address;
pub(crate) mod shares;
mod snapshots;
mod sweep;
pub(crate) mod tickets;
pub(crate) mod volumes;

use std::io;
use std::path::Path;

use addax_credentials::tls::TlsFiles;
use futures::future::LocalBoxFuture;
use tonic::Status;
use tonic::service::Routes;

use crate::identity::Identity;
use crate::locks::Locks;
use crate::objects::Objects;
use crate::pb::controller_server::ControllerServer;
use crate::pb::group_controller_server::GroupControllerServer;
use crate::pb::snapshot_metadata_server::SnapshotMetadataServer;
use crate::{Result, server};

/// Serves on `socket` until the future is dropped. With a certificate for the agents, it also serves snapshot metadata.
///
/// # Errors
/// Fails if the socket cannot be bound.
pub fn run(socket: &Path, client: kube::Client, agents: Option<TlsFiles>) -> LocalBoxFuture<'_, io::Result<()>> {
    // A boxed future is compiled in this crate, and not in every crate that awaits it.
    Box::pin(async move {
        let controller = Controller::new(Objects(client));
        let mut services = Routes::new(ControllerServer::new(controller.clone()))
            .add_service(GroupControllerServer::new(controller.clone()));
        let identity = Identity { has_metadata: agents.is_some() };
        if let Some(tls) = agents {
            services = services
                .add_service(SnapshotMetadataServer::new(metadata::Metadata { controller: controller.clone(), tls }));
        }
        tokio::select! {
            ended = server::serve(socket, services, identity) => ended,
            never = share_address::run(&controller.objects) => match never {},
            never = sweep::run(&controller) => match never {},
        }
    })
}

#[derive(Clone)]
pub(crate) struct Controller {
    objects: Objects,
    locks: Locks,
    lookups: auto_restore::Lookups,
    room: capacity::CapacityCache,
}

impl Controller {
    pub(crate) fn new(objects: Objects) -> Self {
        Self {
            objects,
            locks: Locks::default(),
            lookups: auto_restore::Lookups::default(),
            room: capacity::CapacityCache::default(),
        }
    }
}

/// Returns a page of a list and the token of the next page. The token is the last name returned, so it stays valid when
/// objects are added or deleted.
fn page<T>(mut all: Vec<T>, name: impl Fn(&T) -> &str, token: &str, most: i32) -> Result<(Vec<T>, String)> {
    const AFTER: &str = "after:";
    let most = usize::try_from(most)
        .map_err(|_| Status::invalid_argument(format!("max_entries is {most}: must not be negative")))?;
    let after = token.strip_prefix(AFTER).or(token.is_empty().then_some(""));
    let after =
        after.ok_or_else(|| Status::aborted(format!("starting_token {token:?} was not issued by this driver")))?;
    all.retain(|one| name(one) > after);
    all.sort_by(|a, b| name(a).cmp(name(b)));
    if most == 0 || all.len() <= most {
        return Ok((all, String::new()));
    }
    all.truncate(most);
    let next = format!("{AFTER}{}", name(&all[most - 1]));
    Ok((all, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_token_survives_the_deletion_of_its_entry() {
        let (first, token) = page(vec!["d", "a", "c", "b"], |one| one, "", 2).unwrap();
        assert_eq!(first, ["a", "b"]);
        assert_eq!(page(vec!["d", "c"], |one| one, &token, 2).unwrap(), (vec!["c", "d"], String::new()));
    }
}
