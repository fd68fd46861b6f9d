//! Node-local frontends. An NBD socket is next to the data plane's socket, where only the agent's user can reach it.
//!
//! *Invariants.* A ublk device outlives the mirror and its process, and its clients wait until the volume is reopened. It
//! is therefore removed only when the volume is closed permanently, or before a reopen that follows another engine. An
//! NBD export is removed with its mirror, and its clients reconnect.
//!
//! *Failures.* An engine that version 0.2 stored with the frontend `vhost` or with a socket owner gets no frontend. It
//! reports the reason until it is closed (ADR 99).

use addax_api::access::Frontend;
use addax_api::nqn::LOCAL_HOST;

use crate::engine::build::{mirror_name, mirror_uuid};
use crate::error::AgentError;
use crate::state::DesiredEngine;
use crate::supervise::{Plane, socket};

/// Returns the path of the volume's NBD socket.
pub(super) fn nbd_socket(plane: &Plane, desired: &DesiredEngine) -> String {
    // Clients reconnect to the path that they know, even if the data plane's own socket has moved.
    let own = socket::configured(&plane.socket);
    let own = std::path::absolute(&own).unwrap_or(own);
    own.with_extension(format!("{}.nbd", desired.volume)).display().to_string()
}

/// Returns the error for a volume with the frontend `vhost`.
pub(in crate::engine) fn removed_vhost(volume: &str) -> AgentError {
    AgentError::Invalid {
        field: "frontend",
        value: "vhost".to_owned(),
        allowed: format!(
            "version 0.3 has removed this frontend; detach the volume, and run `addax volume set {volume} --frontend nvmf`"
        ),
    }
}

/// Rejects an NBD socket with an owner, because its client expects it at another path.
fn check_no_socket_owner(desired: &DesiredEngine) -> Result<(), AgentError> {
    if desired.access_policy.socket_owner.is_empty() {
        return Ok(());
    }
    Err(AgentError::Invalid {
        field: "socketOwner",
        value: desired.access_policy.socket_owner.clone(),
        allowed: format!(
            "version 0.3 has removed this option; detach the volume, and run `addax volume set {} --socket-owner ''`",
            desired.volume
        ),
    })
}

/// Creates the frontend if the local host is allowed, and removes it otherwise. Returns its path.
pub(super) async fn admit(plane: &Plane, desired: &DesiredEngine) -> Result<String, AgentError> {
    if !desired.admitted_hosts().contains_key(LOCAL_HOST) {
        return withdraw(Some(plane), desired).await.map(|()| String::new());
    }
    match desired.frontend {
        Frontend::Nbd => {
            check_no_socket_owner(desired)?;
            let socket = nbd_socket(plane, desired);
            plane.client.ensure_nbd_export(&socket, &mirror_name(&desired.volume)).await?;
            Ok(format!("nbd+unix:///?socket={socket}"))
        }
        Frontend::Vhost => Err(removed_vhost(&desired.volume)),
        Frontend::Ublk => Ok(plane.client.addax_ublk_attach_disk(&mirror_name(&desired.volume)).await?),
        Frontend::Nvmf | Frontend::Rdma | Frontend::None => Ok(String::new()),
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
        (_, None) | (Frontend::Nvmf | Frontend::Rdma | Frontend::Vhost | Frontend::None, _) => Ok(()),
        (Frontend::Ublk, Some(plane)) => Ok(plane.client.addax_ublk_detach_disk(mirror_uuid(&desired.uuid)).await?),
        (Frontend::Nbd, Some(plane)) => Ok(plane.client.addax_nbd_remove_export(&nbd_socket(plane, desired)).await?),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::state::AccessPolicy;

    #[test]
    fn an_engine_that_version_0_2_stored_with_removed_options_is_read_and_reported() {
        let mut row = json!(DesiredEngine { volume: "v".to_owned(), ..DesiredEngine::default() });
        row["frontend"] = "vhost".into();
        row["accessPolicy"]["socket_owner"] = "qemu".into();
        let mut desired: DesiredEngine = serde_json::from_value(row).unwrap();
        assert_eq!(desired.frontend, Frontend::Vhost);
        // A manager of this version sends a policy without the owner.
        desired.access_policy = AccessPolicy::default().after(&desired.access_policy);
        let error = check_no_socket_owner(&desired).unwrap_err().to_string();
        assert!(error.contains("'qemu'") && error.contains("`addax volume set v --socket-owner ''`"), "{error}");
    }
}
