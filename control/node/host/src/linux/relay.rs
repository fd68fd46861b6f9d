//! The client of the relays, which authenticate on behalf of a kernel whose NVMe host cannot (ADR 104).
//!
//! A relay is defined by its [`Route`] file, and runs in the process of the [userspace initiator](super::userspace). Its
//! controller appears as a connection to the engine that the route names.

use std::fs::DirBuilder;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;

use engine_rpc::initiator::{Request, Route};
use uuid::Uuid;
use zeroize::Zeroizing;

use super::userspace;
use crate::host::FileChange;

/// Starts a relay, and returns its address.
pub fn create(route: &Route) -> io::Result<SocketAddr> {
    loop {
        // Port forwarding by a container runtime reaches only 127.0.0.1, and other programs use the low addresses.
        let [first, second, third, ..] = Uuid::new_v4().into_bytes();
        let relay = (Ipv4Addr::new(127, first | 0x80, second, third.clamp(1, 254)), Route::PORT).into();
        if !Route::file(relay)?.exists() {
            return set_route(relay, route).map(|()| relay);
        }
    }
}

/// Stores and applies the route of a relay.
pub fn set_route(relay: SocketAddr, route: &Route) -> io::Result<()> {
    let file = Route::file(relay)?;
    file.parent().map_or(Ok(()), |directory| DirBuilder::new().recursive(true).mode(0o700).create(directory))?;
    let mut text = Zeroizing::new(serde_json::to_string(route)?);
    text.push('\n');
    FileChange::Write(&file, &text).apply()?;
    userspace::start_and_call(&Request::Relay { address: relay })
}

/// Starts the process of the relays if it has ended. Their controllers hold all I/O until then.
pub fn revive() {
    if let Err(error) = userspace::start_and_call(&Request::List)
        && error.kind() != io::ErrorKind::PermissionDenied
    {
        tracing::warn!(%error, "I/O waits for a relay");
    }
}
