//! A volume's NVMe/TCP subsystem.
//!
//! *Paths.* An engine is one path of its volume's hosts, which know it for the same volume as its predecessors on whatever
//! node: one NQN, serial number and namespace. Successive engines number their controllers apart, since a host that still
//! keeps a path to one refuses the next one's controllers otherwise. A path that is about to be closed is inaccessible first:
//! then hosts keep their commands, where an answer or a namespace that goes could fail them.
//!
//! *Invariant.* A host is on the allow-list only together with its keys.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use addax_api::nqn::volume_nqn;

use crate::engine::EngineContext;
use crate::engine::build::mirror_name;
use crate::error::AgentError;
use crate::keys::Keys;
use crate::replica::{DRAIN_DEADLINE, serial};
use crate::rpc::{Client, Listener, NewSubsystem, PathUse, Subsystem};
use crate::state::EngineWish;
use crate::supervise::Plane;

/// Controllers that one engine's subsystem may have.
const CONTROLLERS_MAX: u16 = 1024;
/// Engines in a row whose controllers have different numbers.
const ENGINES_APART: u64 = 63;

/// Numbers of the controllers of a volume's engine in that epoch.
fn controller_numbers(epoch: u64) -> RangeInclusive<u16> {
    // Less than ENGINES_APART, which fits.
    let turn = u16::try_from(epoch % ENGINES_APART).unwrap_or(0);
    let first = 1 + turn * CONTROLLERS_MAX;
    first..=first + CONTROLLERS_MAX - 1
}

/// Exports the mirror to the allowed hosts, who are to use it.
pub(super) async fn export(
    plane: &Plane,
    wish: &EngineWish,
    epoch: u64,
    context: &EngineContext,
) -> Result<(), AgentError> {
    let (client, nqn) = (&plane.client, volume_nqn(&wish.volume));
    if client.find_subsystem(&nqn).await?.is_none() {
        let (serial, path) = (serial(&wish.uuid), Some(controller_numbers(epoch)));
        let new = NewSubsystem { nqn: &nqn, serial: &serial, model: "Addax Volume", max_namespaces: 1, path };
        client.nvmf_create_subsystem(&new).await?;
    }
    let found = client.find_subsystem(&nqn).await?;
    let found =
        found.ok_or_else(|| AgentError::Internal(format!("subsystem {nqn} is not there after its creation")))?;
    if found.namespaces.is_empty() {
        let kept = match wish.reservations && plane.is_own() {
            true => Some(context.arbiter.reservations(&wish.volume).await),
            false => None,
        };
        let kept = kept.transpose().map_err(|error| AgentError::Unavailable(format!("its reservations: {error}")))?;
        client.add_namespace(&nqn, 1, &mirror_name(&wish.volume), wish.uuid, kept).await?;
    }
    set_hosts(plane, &found, wish.admitted_hosts()).await?;
    let listener = Listener::tcp(context.data_address);
    if found.listens(&listener) {
        // What a closing that failed has left.
        client.nvmf_subsystem_listener_set_ana_state(&nqn, &listener, PathUse::Optimized).await?;
    } else {
        client.nvmf_subsystem_add_listener(&nqn, &listener).await?;
    }
    Ok(())
}

/// Tells hosts to use this path no more, and to keep their commands. That they do not hear it costs them nothing but an
/// error by which they find it out.
pub(super) async fn leave(client: &Client, volume: &str, address: SocketAddr) {
    let (nqn, listener) = (volume_nqn(volume), Listener::tcp(address));
    if let Err(error) = client.nvmf_subsystem_listener_set_ana_state(&nqn, &listener, PathUse::Inaccessible).await {
        tracing::warn!(volume, %error, "hosts are not told that this path is closed");
    }
}

/// Makes the allow-list of the volume what is wanted. Sessions of hosts that go are ended and drained.
pub(super) async fn admit(plane: &Plane, wish: &EngineWish) -> Result<(), AgentError> {
    let found = plane.client.find_subsystem(&volume_nqn(&wish.volume)).await?;
    let found =
        found.ok_or_else(|| AgentError::Unavailable(format!("volume '{}' is not exported now", wish.volume)))?;
    set_hosts(plane, &found, wish.admitted_hosts()).await
}

async fn set_hosts(plane: &Plane, subsystem: &Subsystem, mut wanted: BTreeMap<&str, Keys>) -> Result<(), AgentError> {
    let (nqn, has) = (&subsystem.nqn, subsystem.hosts());
    wanted.retain(|_, keys| plane.check_can_demand(keys).is_ok());
    for host in has.iter().filter(|host| !wanted.contains_key(host.as_str())) {
        plane.client.nvmf_subsystem_remove_host(nqn, host, DRAIN_DEADLINE).await?;
    }
    for (host, keys) in wanted {
        match has.contains(host) {
            // Which keys it has there cannot be asked.
            true => plane.set_keys(nqn, host, &keys).await?,
            false => plane.add_host(nqn, host, &keys).await?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engines_in_a_row_number_their_controllers_apart() {
        let all: Vec<_> = (7..7 + ENGINES_APART).map(controller_numbers).collect();
        for (index, one) in all.iter().enumerate() {
            assert!(*one.start() >= 1 && *one.end() <= 0xFFEF, "{one:?}");
            assert!(all[..index].iter().all(|other| other.end() < one.start() || one.end() < other.start()), "{one:?}");
        }
        assert_eq!(controller_numbers(0), controller_numbers(ENGINES_APART));
        assert_eq!(controller_numbers(u64::MAX).count(), usize::from(CONTROLLERS_MAX));
    }
}
