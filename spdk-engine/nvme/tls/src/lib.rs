//! Client and server TLS for the data plane: OpenSSL over in-memory buffers ([`Pipes`]), without sockets, clocks or
//! threads.
//!
//! ```text
//! Handshake::client ─▶ Wait ⇄ advance ─────────────────────────────────────────▶ Done(Session)
//! Handshake::server ─▶ Wait ⇄ advance ─▶ Asks ─▶ answer ─▶ Wait ⇄ advance ─▶ Done(Session)
//! ```
//!
//! A pre-shared [`Key`] is used with TLS 1.3 and an ephemeral key exchange. There are no certificates, no tickets, no
//! resumption and no early data.
//!
//! *Invariants.* A handshake with a pre-shared key yields a [`Session`] only if the peer has that key. A peer may send
//! at most [`QUIET_BYTES_MAX`] for its handshake, and as many between any two bytes of application data. No input
//! causes a panic.
//!
//! *Cost.* A handshake step can take milliseconds, so do not run it on a reactor. A session allocates nothing for its
//! data.
//!
//! *Failures.* The first [`Error`] permanently ends a handshake or session.
#![warn(missing_docs)]

mod handshake;
mod pipes;
mod psk;
mod session;

use openssl::error::ErrorStack;
use zeroize::Zeroizing;

pub use handshake::{ClientHello, Handshake, Step};
pub use pipes::{Pipes, QUIET_BYTES_MAX};
pub use session::{RECORD_BYTES, Session};

/// The first byte that a client sends.
pub const FIRST_BYTE: u8 = 22;

/// The cipher suite that a key is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Suite {
    Aes128GcmSha256 = 0x1301,
    Aes256GcmSha384 = 0x1302,
}

/// A pre-shared key.
#[derive(Clone)]
pub struct Key {
    /// The key's identity, which is sent unencrypted.
    pub identity: Vec<u8>,
    /// The only cipher suite that the key is used with.
    pub suite: Suite,
    /// At most 256 bytes.
    pub secret: Zeroizing<Vec<u8>>,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Key({})", self.identity.escape_ascii())
    }
}

/// Why a handshake or a session has ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The server denies this client access regardless of its key. The alert is not authenticated.
    #[error("access is denied")]
    Denied,
    /// The server has no key for any of the client's identities.
    #[error("there is no key for the identities {0:?}")]
    Unknown(Vec<String>),
    /// The peer continued without the key.
    #[error("the peer does not use the key")]
    KeyUnused,
    /// See [`QUIET_BYTES_MAX`].
    #[error("more than {QUIET_BYTES_MAX} bytes without any data")]
    TooLong,
    /// An error reported by OpenSSL.
    #[error("{0}")]
    Protocol(String),
}

impl From<&ErrorStack> for Error {
    fn from(stack: &ErrorStack) -> Self {
        /// The reason code of a received alert is 1000 plus the alert code.
        const DENIED: i32 = 1000 + handshake::ACCESS_DENIED as i32;
        if stack.errors().iter().any(|error| error.reason_code() == DENIED) {
            return Self::Denied;
        }
        Self::Protocol(stack.errors().iter().find_map(|error| error.reason()).unwrap_or("no reason is given").into())
    }
}

impl From<ErrorStack> for Error {
    fn from(stack: ErrorStack) -> Self {
        Self::from(&stack)
    }
}

impl From<openssl::ssl::Error> for Error {
    fn from(error: openssl::ssl::Error) -> Self {
        error.ssl_error().map_or_else(|| Self::Protocol(error.to_string()), Self::from)
    }
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> Self {
        let denied = error == Error::Denied;
        Self::new(if denied { std::io::ErrorKind::PermissionDenied } else { std::io::ErrorKind::InvalidData }, error)
    }
}
