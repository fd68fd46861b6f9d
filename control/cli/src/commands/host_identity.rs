//! Detects a state directory that was copied from another machine, as in a cloned image. An engine cannot tell two machines
//! with one NQN apart, so both would mount a volume.
//!
//! `<state>/machine` holds the firmware UUID of the machine that owns the directory. A clone may predate that file, or have no
//! UUID of its own. It then differs from a rebooted machine only in that the earlier connection does not time out.
//!
//! *Invariant.* These checks never affect a device that exists.
//!
//! *Failures.* Such a clone is detected only while the API server shows the original as connected.

use std::fs;
use std::path::Path;
use std::time::Duration;

use addax_host::plain_host::PlainHost;
use addax_standalone::layout::write_durable;
use anyhow::{Result, bail, ensure};
use kube::Client;
use tokio::time::{Instant, sleep, timeout};

use super::connect::{POLL_INTERVAL, State};
use super::mount::running_engine;

/// Time within which an engine drops the connection of a host that has lost power.
pub(super) const CONNECTION_EXPIRY: Duration = Duration::from_secs(90);
const OWNER_FILE: &str = "machine";
/// Has a file for each volume that has passed [`verify`] during this boot. A connection that lingers is then this machine's own.
const VERIFIED: &str = "/run/addax-verified";

fn firmware_uuid() -> Option<String> {
    Some(fs::read_to_string("/sys/class/dmi/id/product_uuid").ok()?.trim().to_lowercase())
}

/// Whether the machine with this UUID owns the state directory, if that is known.
fn is_owner(state: &State, uuid: Option<&str>) -> Option<bool> {
    Some(fs::read_to_string(state.state_dir.join(OWNER_FILE)).ok()?.trim() == uuid?)
}

/// Whether this machine has a device for the volume.
pub(super) fn has_device(state: &State, name: &str) -> bool {
    PlainHost::new(String::new(), &state.state_dir).has_device(name).unwrap_or(false)
}

/// Whether the engine keeps a connection with this host's NQN for longer than `limit`, although this machine has no device.
async fn is_connected_elsewhere(state: &State, client: &Client, name: &str, limit: Duration) -> bool {
    let Ok(nqn) = state.nqn() else { return false };
    let deadline = Instant::now() + limit;
    let mut is_connected = false;
    while !has_device(state, name) {
        if let Ok(Ok(engine)) = timeout(POLL_INTERVAL * 2, running_engine(client, name)).await {
            is_connected = engine.is_some_and(|status| status.connected_hosts.contains(&nqn));
        }
        if !is_connected || Instant::now() >= deadline {
            return is_connected;
        }
        sleep(POLL_INTERVAL / 2).await;
    }
    false
}

/// Whether the attachment for this host's NQN belongs to this machine, which has removed its device.
pub(super) async fn may_detach(state: &State, client: &Client, name: &str) -> bool {
    let limit = CONNECTION_EXPIRY.min(Duration::from_secs(state.timeout));
    is_owner(state, firmware_uuid().as_deref()) != Some(false)
        && (Path::new(VERIFIED).join(name).exists() || !is_connected_elsewhere(state, client, name, limit).await)
}

/// Fails if another machine has this host's identity. Waits up to `limit` for an earlier connection to the volume to end.
pub(super) async fn verify(state: &State, client: Option<&Client>, name: &str, limit: Duration) -> Result<()> {
    let directory = state.state_dir.display();
    let uuid = firmware_uuid();
    let ownership = is_owner(state, uuid.as_deref());
    ensure!(
        ownership != Some(false) || has_device(state, name),
        "volume {name} was not connected, because {directory} has the identity of another machine; if this machine is a \
         clone, delete that directory. If it replaces the other machine, delete only {directory}/{OWNER_FILE}"
    );
    let verified = Path::new(VERIFIED).join(name);
    if let Some(client) = client
        && is_connected_elsewhere(state, client, name, limit).await
    {
        let _ = fs::remove_file(&verified);
        bail!(
            "volume {name} is attached for host {}, but another machine with that identity has its device; if this machine is \
             a clone, delete {directory}. After a crash or a network outage, try again in a minute",
            state.nqn()?
        );
    }
    // Without this file, a detach only takes longer.
    let _ = fs::create_dir_all(VERIFIED).and_then(|()| fs::write(&verified, ""));
    if let Some(uuid) = uuid.filter(|_| ownership.is_none())
        && let Err(error) = write_durable(&state.state_dir.join(OWNER_FILE), uuid.as_bytes(), 0o600)
    {
        tracing::warn!("cannot record the owner of {directory}: {error:#}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_different_uuids_prove_a_clone() {
        let directory = tempfile::tempdir().unwrap();
        let state = State { state_dir: directory.path().to_owned(), timeout: 1 };
        assert_eq!(is_owner(&state, Some("a")), None);
        fs::write(directory.path().join(OWNER_FILE), "a").unwrap();
        assert_eq!([Some("a"), Some("b"), None].map(|uuid| is_owner(&state, uuid)), [Some(true), Some(false), None]);
    }
}
