//! Frontends for the node itself. Their sockets lie beside the data plane's own: whoever may enter that folder may use them.
//!
//! *Invariants.* A ublk device and a vhost-user socket outlive a mirror and its process: their users wait until the volume is open
//! again. So they are withdrawn when the volume is closed for good, and never on the way to another opening. An NBD export goes
//! with its mirror, and its clients connect again.

use addax_api::access::Frontend;
use addax_api::nqn::LOCAL_HOST;

use crate::engine::build::{mirror_name, mirror_uuid};
use crate::error::AgentError;
use crate::state::EngineWish;
use crate::supervise::Plane;

fn socket(plane: &Plane, wish: &EngineWish) -> String {
    let own = std::path::absolute(&plane.socket).unwrap_or_else(|_| plane.socket.clone());
    let kind = if wish.frontend == Frontend::Nbd { "nbd" } else { "vhost" };
    own.with_extension(format!("{}.{kind}", wish.volume)).display().to_string()
}

/// Makes the frontend, or takes it away, by whether its user is let in; where it is.
pub(super) async fn admit(plane: &Plane, wish: &EngineWish) -> Result<String, AgentError> {
    if !wish.admitted_hosts().contains_key(LOCAL_HOST) {
        return withdraw(Some(plane), wish).await.map(|()| String::new());
    }
    if !plane.is_own() {
        return Err(AgentError::Forbidden(format!(
            "the data plane ({}) serves volumes by frontend nvmf alone",
            plane.version
        )));
    }
    let (client, device, socket) = (&plane.client, mirror_name(&wish.volume), socket(plane, wish));
    Ok(match wish.frontend {
        Frontend::Nbd => {
            client.ensure_nbd_export(&socket, &device).await?;
            format!("nbd+unix:///?socket={socket}")
        }
        Frontend::Ublk => client.addax_ublk_attach_disk(&device).await?,
        Frontend::Vhost => client.addax_vhost_attach_controller(&socket, &device).await.map(|()| socket)?,
        Frontend::Nvmf | Frontend::None => String::new(),
    })
}

/// Takes a frontend for the node itself away, if the volume has one. `plane` is `None` while it is down.
pub(in crate::engine) async fn withdraw(plane: Option<&Plane>, wish: &EngineWish) -> Result<(), AgentError> {
    match (wish.frontend, plane) {
        // The kernel keeps it, with what its user has cached: a later attachment would take it up as if nothing had been written.
        (Frontend::Ublk, None) => {
            Err(AgentError::Unavailable("its ublk device goes when the data plane is back".to_owned()))
        }
        (_, None) | (Frontend::Nvmf | Frontend::None, _) => Ok(()),
        (_, Some(plane)) if !plane.is_own() => Ok(()),
        (Frontend::Nbd, Some(plane)) => Ok(plane.client.addax_nbd_remove_export(&socket(plane, wish)).await?),
        (Frontend::Ublk, Some(plane)) => Ok(plane.client.addax_ublk_detach_disk(mirror_uuid(&wish.uuid)).await?),
        (Frontend::Vhost, Some(plane)) => Ok(plane.client.addax_vhost_detach_controller(&socket(plane, wish)).await?),
    }
}
