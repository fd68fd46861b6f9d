//! Node-local frontends. A socket is next to the data plane's socket, where only the agent's user can reach it, unless the
//! volume has a [`SocketOwner`].
//!
//! *Invariants.* A ublk device and a vhost-user socket outlive the mirror and its process, and their clients wait until
//! the volume is reopened. They are therefore removed only when the volume is closed permanently, or before a
//! reopen that follows another engine. An NBD export is removed with its mirror, and its clients reconnect. Every socket
//! but a private NBD one refuses the processes whose caches may be outdated ([`addax_api::caches`]).

use std::path::PathBuf;

use addax_api::access::Frontend;
use addax_api::nqn::LOCAL_HOST;

use super::socket_owner::SocketOwner;
use crate::engine::build::{mirror_name, mirror_uuid};
use crate::error::{AgentError, blocking};
use crate::state::DesiredEngine;
use crate::supervise::{Plane, socket};

/// Returns the two paths that a volume's socket can have: first the one that the access policy selects, then the other.
pub(super) fn sockets(plane: &Plane, desired: &DesiredEngine) -> [String; 2] {
    // Clients reconnect to the path that they know, even if the data plane's own socket has moved.
    let own = socket::configured(&plane.socket);
    let own = std::path::absolute(&own).unwrap_or(own);
    let kind = if desired.frontend == Frontend::Nbd { "nbd" } else { "vhost" };
    let private = own.with_extension(format!("{}.{kind}", desired.volume)).display().to_string();
    let owned = desired.frontend.owned_socket(&desired.volume, desired.uuid.as_u128()).unwrap_or_default();
    if desired.access_policy.socket_owner.is_empty() { [private, owned] } else { [owned, private] }
}

/// Creates the frontend if the local host is allowed, and removes it otherwise. Returns its path.
pub(super) async fn admit(plane: &Plane, desired: &DesiredEngine) -> Result<String, AgentError> {
    if !desired.admitted_hosts().contains_key(LOCAL_HOST) {
        return withdraw(Some(plane), desired).await.map(|()| String::new());
    }
    match desired.frontend {
        Frontend::Nbd => Ok(format!("nbd+unix:///?socket={}", listen(plane, desired).await?)),
        Frontend::Vhost => listen(plane, desired).await,
        Frontend::Ublk => Ok(plane.client.addax_ublk_attach_disk(&mirror_name(&desired.volume)).await?),
        Frontend::Nvmf | Frontend::Rdma | Frontend::None => Ok(String::new()),
    }
}

/// Serves the volume on its NBD or vhost-user socket, and returns the socket's path.
async fn listen(plane: &Plane, desired: &DesiredEngine) -> Result<String, AgentError> {
    let [socket, other] = sockets(plane, desired);
    // A recreated Engine object can set or clear the owner of a running engine.
    remove_socket(plane, desired.frontend, &other).await?;
    let owner = match desired.access_policy.socket_owner.as_str() {
        "" => None,
        text => Some(SocketOwner::prepare(text).await?),
    };
    let device = mirror_name(&desired.volume);
    let min_peer_start_ms = desired.facts.caches.min_peer_start_ms();
    match desired.frontend == Frontend::Nbd {
        true => plane.client.ensure_nbd_export(&socket, &device, min_peer_start_ms).await?,
        false => plane.client.addax_vhost_attach_controller(&socket, &device, min_peer_start_ms).await?,
    }
    if let Some(owner) = owner {
        let path = PathBuf::from(&socket);
        blocking(move || owner.apply(&path)).await??;
    }
    Ok(socket)
}

async fn remove_socket(plane: &Plane, frontend: Frontend, socket: &str) -> Result<(), AgentError> {
    match frontend == Frontend::Nbd {
        true => Ok(plane.client.addax_nbd_remove_export(socket).await?),
        false => Ok(plane.client.addax_vhost_detach_controller(socket).await?),
    }
}

/// Removes the volume's node-local frontend, if any. `plane` is `None` while the data plane is down.
pub(in crate::engine) async fn withdraw(plane: Option<&Plane>, desired: &DesiredEngine) -> Result<(), AgentError> {
    match (desired.frontend, plane) {
        // The kernel keeps the device and its cache. If the device were left behind, a later attachment would reuse
        // that cache and miss the writes made elsewhere in the meantime.
        (Frontend::Ublk, None) => Err(AgentError::Unavailable(
            "the volume's ublk device cannot be removed until the data plane is back".to_owned(),
        )),
        (_, None) | (Frontend::Nvmf | Frontend::Rdma | Frontend::None, _) => Ok(()),
        (Frontend::Ublk, Some(plane)) => Ok(plane.client.addax_ublk_detach_disk(mirror_uuid(&desired.uuid)).await?),
        (Frontend::Nbd | Frontend::Vhost, Some(plane)) => {
            for socket in sockets(plane, desired) {
                remove_socket(plane, desired.frontend, &socket).await?;
            }
            Ok(())
        }
    }
}
