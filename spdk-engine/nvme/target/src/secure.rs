//! TLS at the target. Every port accepts both plain and TLS connections, and distinguishes them by their first byte.
//! Access is checked at the Connect.
//!
//! *Invariants.* A handshake authenticates one host to one subsystem only, and its key must still be the host's key at
//! the time of the Connect. Plain connections are allowed only for hosts without such a key, on listeners without
//! `secure_channel`. Connected queues stay connected when keys change. Handshakes count against the limits for
//! connections without a controller.
//!
//! A host that has only a DH-HMAC-CHAP key can generate TLS keys by authenticating on a plain admin queue, which it
//! then disconnects. A listener with `secure_channel` allows a plain admin queue for this purpose only. A handshake
//! with a generated key replaces DH-HMAC-CHAP authentication.
//!
//! *Failures.* The handshake of a host that is not on a subsystem's allow list fails with access denied, which is the
//! same information that a rejected Connect would give it.

use std::io;
use std::rc::Weak;

use engine_reactor::net::Stream;
use engine_reactor::socket::Socket;
use engine_reactor::tls;
use engine_tls::{FIRST_BYTE, Key};
use nvme_auth::psk::{Psk, names};
use nvme_transport::keys::tls_key;

use super::address::Address;
use super::auth::ChannelMode;
use super::connect::hides_existence;
use super::subsystem::Subsystem;
use super::target::Target;

/// The identity that a connection has authenticated with TLS, if any.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum Channel {
    #[default]
    Plain,
    Secure {
        host: String,
        subsystem: u64,
        psk: Psk,
    },
}

/// A connection that is ready for its first PDU.
pub struct Opened {
    pub stream: Box<dyn Stream>,
    pub channel: Channel,
    /// The first byte of that PDU, if it has already been received.
    pub first_byte: Option<u8>,
}

/// Waits for the first byte, and performs the TLS handshake if that byte starts one. Returns `None` if the peer closes
/// without sending anything, or when a connection that carries probes has ended. `on_probe` is called for each probe.
pub async fn open(socket: Socket, target: &Weak<Target>, on_probe: impl Fn()) -> io::Result<Option<Opened>> {
    let mut first = [0];
    let mut channel = Channel::Plain;
    if socket.receive(&mut first).await.is_err() {
        return Ok(None);
    }
    if first[0] == engine_rpc::probe::MAGIC[0] {
        // The prober ends each connection by closing it, so an error is not worth a log line.
        let _ = super::probe::serve(socket, on_probe).await;
        return Ok(None);
    }
    if first[0] != FIRST_BYTE {
        return Ok(Some(Opened { stream: socket.into_stream(), channel, first_byte: Some(first[0]) }));
    }
    let keys = |identities: &[Vec<u8>]| {
        let (keys, proven) = choose(&*target.upgrade()?, identities)?;
        channel = proven;
        Some(keys)
    };
    let stream = tls::accept(socket, first.into(), keys).await?;
    Ok(Some(Opened { stream, channel, first_byte: None }))
}

/// Returns the keys of the first identity that has any, and the channel that they would authenticate. Returns `None` to
/// deny access.
fn choose(target: &Target, identities: &[Vec<u8>]) -> Option<(Vec<Key>, Channel)> {
    let mut is_denied = false;
    for identity in identities {
        let Some((host, subnqn)) = names(identity) else { continue };
        let Some(subsystem) = target.subsystem(subnqn).filter(|subsystem| !subsystem.is_deleting()) else {
            is_denied |= hides_existence(subnqn);
            continue;
        };
        is_denied |= !subsystem.allows(host);
        for psk in subsystem.keys_of(host).unwrap_or_default().accepted() {
            let keys: Vec<Key> = psk.candidates(identity).into_iter().map(tls_key).collect();
            if !keys.is_empty() {
                return Some((keys, Channel::Secure { host: host.to_owned(), subsystem: subsystem.id, psk }));
            }
        }
    }
    (!is_denied).then(Default::default)
}

impl Channel {
    /// Determines how `host` may connect a queue to `subsystem` over this channel, accepted on `listen`. Returns `None`
    /// if it may not.
    #[must_use]
    pub fn channel_mode(
        &self,
        host: &str,
        subsystem: &Subsystem,
        listen: Address,
        is_admin: bool,
    ) -> Option<ChannelMode> {
        let keys = subsystem.keys_of(host).unwrap_or_default();
        let is_configured = keys.psk().is_some();
        let has_secret = keys.terms().is_some();
        let is_demanded = subsystem.listener(listen).is_some_and(|listener| listener.is_secure);
        match self {
            Self::Secure { host: proven, subsystem: to, psk } => {
                let holds = proven == host && *to == subsystem.id && keys.accepted().contains(psk);
                holds.then_some(if is_configured { ChannelMode::Usual } else { ChannelMode::Generated { is_admin } })
            }
            Self::Plain if is_configured => None,
            Self::Plain if is_admin && has_secret => Some(ChannelMode::MayGenerate { must: is_demanded }),
            Self::Plain => (!is_demanded).then_some(ChannelMode::Usual),
        }
    }
}
