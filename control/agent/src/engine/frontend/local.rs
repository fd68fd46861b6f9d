//! Node-local frontends. Their sockets are next to the data plane's socket, so any process that can enter that
//! directory can use them.
//!
//! *Invariants.* A ublk device and a vhost-user socket outlive the mirror and its process, and their clients wait until
//! the volume is reopened. They are therefore removed only when the volume is closed permanently, never before a
//! reopen. An NBD export is removed with its mirror, and its clients reconnect.

use addax_api::access::Frontend;
use addax_api::nqn::LOCAL_HOST;

use crate::engine::build::{mirror_name, mirror_uuid};
use crate::error::AgentError;
use crate::state::DesiredEngine;
use crate::supervise::Plane;

pub(super) fn socket(plane: &Plane, desired: &DesiredEngine) -> String {
    let own = std::path::absolute(&plane.socket).unwrap_or_else(|_| plane.socket.clone());
    let kind = if desired.frontend == Frontend::Nbd { "nbd" } else { "vhost" };
    own.with_extension(format!("{}.{kind}", desired.volume)).display().to_string()
}

/// Creates the frontend if the local host is allowed, and removes it otherwise. Returns its path.
pub(super) async fn admit(plane: &Plane, desired: &DesiredEngine) -> Result<String, AgentError> {
    if !desired.admitted_hosts().contains_key(LOCAL_HOST) {
        return withdraw(Some(plane), desired).await.map(|()| String::new());
    }
    let client = &plane.client;
    let device = mirror_name(&desired.volume);
    let socket = socket(plane, desired);
    Ok(match desired.frontend {
        Frontend::Nbd => {
            client.ensure_nbd_export(&socket, &device).await?;
            format!("nbd+unix:///?socket={socket}")
        }
        Frontend::Ublk => client.addax_ublk_attach_disk(&device).await?,
        Frontend::Vhost => client.addax_vhost_attach_controller(&socket, &device).await.map(|()| socket)?,
        Frontend::Nvmf | Frontend::Rdma | Frontend::None => String::new(),
    })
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
        (Frontend::Nbd, Some(plane)) => Ok(plane.client.addax_nbd_remove_export(&socket(plane, desired)).await?),
        (Frontend::Ublk, Some(plane)) => Ok(plane.client.addax_ublk_detach_disk(mirror_uuid(&desired.uuid)).await?),
        (Frontend::Vhost, Some(plane)) => {
            Ok(plane.client.addax_vhost_detach_controller(&socket(plane, desired)).await?)
        }
    }
}
