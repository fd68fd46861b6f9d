//! TLS handshakes. A server first processes the ClientHello without any key, to learn the identities in it. It then
//! replays the same message with each candidate key until one matches. The message is signed with the client's key, so
//! a wrong key fails before any key exchange.

use std::sync::LazyLock;

use openssl::error::ErrorStack;
use openssl::ssl::{
    ErrorCode, Ssl, SslContext, SslContextBuilder, SslMethod, SslOptions, SslSessionCacheMode, SslStream,
    SslVerifyMode, SslVersion,
};

use crate::{Error, Key, Pipes, Session, psk};

/// Maximum size of a ClientHello, and of one receive during a handshake.
const HELLO_BYTES_MAX: usize = 8 << 10;
/// TLS alert codes.
pub(crate) const ACCESS_DENIED: u8 = 49;
const HANDSHAKE_FAILURE: u8 = 40;

static BY_KEYS: LazyLock<Result<SslContext, ErrorStack>> = LazyLock::new(|| {
    let mut context = context()?;
    psk::enable(&mut context);
    Ok(context.build())
});

fn context() -> Result<SslContextBuilder, ErrorStack> {
    let mut context = SslContext::builder(SslMethod::tls())?;
    context.set_min_proto_version(Some(SslVersion::TLS1_3))?;
    // NVMe/TCP requires the last group. Larger groups would let a client drive up the server's CPU cost.
    context.set_groups_list("X25519:P-256:P-384:ffdhe3072")?;
    // Linux ends an NVMe connection on any record that is not application data.
    context.set_num_tickets(0)?;
    context.set_options(SslOptions::NO_TICKET | SslOptions::NO_RENEGOTIATION | SslOptions::NO_COMPRESSION);
    context.set_session_cache_mode(SslSessionCacheMode::OFF);
    Ok(context)
}

/// The state of a handshake after one step.
#[derive(Debug)]
pub enum Step {
    /// Send the handshake's output and receive more input.
    Wait(Handshake),
    /// The server must supply the keys for this client.
    NeedsCredentials(ClientHello),
    /// The handshake is complete. The session may have output left to send.
    Done(Session),
    /// The handshake failed. The bytes are the alert to send to the peer.
    Failed(Error, Vec<u8>),
}

impl Step {
    fn refuse(error: Error, alert: u8) -> Self {
        // A two-byte alert record, whose first byte means "fatal".
        Self::Failed(error, vec![21, 3, 3, 0, 2, 2, alert])
    }

    fn first(made: Result<Handshake, Error>) -> Self {
        made.map_or_else(|error| Self::Failed(error, Vec::new()), Handshake::advance)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum By {
    /// A server that has not chosen its credentials yet.
    Nothing,
    Key,
}

/// A handshake that waits for its peer.
#[derive(Debug)]
pub struct Handshake {
    ssl: SslStream<Pipes>,
    by: By,
}

impl Handshake {
    /// Starts a client handshake.
    #[must_use]
    pub fn client(key: Key) -> Step {
        Step::first(keyed(Some(key)).and_then(|mut ssl| {
            // No CA is trusted, so a server that presents a certificate instead of using the key fails.
            ssl.set_verify(SslVerifyMode::PEER);
            ssl.set_connect_state();
            Self::new(ssl, By::Key, Pipes::default())
        }))
    }

    /// Starts a server handshake. `first` holds the bytes already received from the client.
    #[must_use]
    pub fn server(first: &[u8]) -> Step {
        Step::first(keyed(None).and_then(|ssl| {
            let mut handshake = Self::accept(ssl, By::Nothing, Pipes::default())?;
            let pipes = handshake.pipes();
            pipes.keeps = true;
            pipes.room()?.get_mut(..first.len()).ok_or(Error::TooLong)?.copy_from_slice(first);
            pipes.received(first.len());
            Ok(handshake)
        }))
    }

    fn accept(mut ssl: Ssl, by: By, pipes: Pipes) -> Result<Self, Error> {
        ssl.set_accept_state();
        Self::new(ssl, by, pipes)
    }

    fn new(ssl: Ssl, by: By, mut pipes: Pipes) -> Result<Self, Error> {
        pipes.grow(HELLO_BYTES_MAX);
        Ok(Self { ssl: SslStream::new(ssl, pipes)?, by })
    }

    /// The network-side buffers.
    pub fn pipes(&mut self) -> &mut Pipes {
        self.ssl.get_mut()
    }

    /// Processes the received input.
    #[must_use]
    pub fn advance(mut self) -> Step {
        let outcome = self.ssl.do_handshake();
        let waits = outcome.as_ref().is_err_and(|error| error.code() == ErrorCode::WANT_READ);
        let has_output = !self.pipes().output().is_empty();
        match (self.by, outcome) {
            // Without a key the handshake can only fail, but by then it has recorded the identities.
            (By::Nothing, outcome) if !waits || has_output => Step::NeedsCredentials(ClientHello {
                identities: psk::named(self.ssl.ssl()).to_vec(),
                hello: self.pipes().replay(),
                why: outcome.err().map_or(Error::KeyUnused, Error::from),
            }),
            _ if waits => Step::Wait(self),
            (By::Key, Ok(())) if !self.ssl.ssl().session_reused() => Step::Failed(Error::KeyUnused, Vec::new()),
            (_, Ok(())) => Step::Done(Session::new(self.ssl)),
            (_, Err(error)) => Step::Failed(error.into(), self.pipes().output().to_vec()),
        }
    }
}

fn keyed(key: Option<Key>) -> Result<Ssl, Error> {
    let mut ssl = Ssl::new(BY_KEYS.as_ref()?)?;
    psk::set_key(&mut ssl, key)?;
    Ok(ssl)
}

/// A received ClientHello that waits for the server's choice of credentials.
#[derive(Debug)]
pub struct ClientHello {
    identities: Vec<Vec<u8>>,
    hello: Pipes,
    /// The error to report if the message names no identity.
    why: Error,
}

impl ClientHello {
    /// The PSK identities that the client offers. Their number and length are bounded.
    #[must_use]
    pub fn identities(&self) -> &[Vec<u8>] {
        &self.identities
    }

    /// Continues with the first of `keys` that the client has.
    #[must_use]
    pub fn answer(self, keys: Vec<Key>) -> Step {
        let mut failed = None;
        for key in keys {
            let replayed = keyed(Some(key)).and_then(|ssl| Handshake::accept(ssl, By::Key, self.hello.replay()));
            match Step::first(replayed) {
                step @ Step::Failed(..) => failed = Some(step),
                step => return step,
            }
        }
        failed.unwrap_or_else(|| Step::refuse(self.unknown(), HANDSHAKE_FAILURE))
    }

    /// Denies the client access regardless of its key. The client fails with [`Error::Denied`].
    #[must_use]
    pub fn deny(self) -> Step {
        Step::refuse(self.unknown(), ACCESS_DENIED)
    }

    fn unknown(self) -> Error {
        let names: Vec<_> = self.identities.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect();
        if names.is_empty() { self.why } else { Error::Unknown(names) }
    }
}
