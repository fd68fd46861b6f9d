//! The interface of the userspace initiator, which provides block devices without the kernel's NVMe host (ADR 103).
//!
//! A client sends one [`Request`] as a line of JSON on a new connection to [`socket`], and receives one [`Response`].
//! A running initiator outlives upgrades, so later versions may only add requests and optional fields.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use zeroize::Zeroizing;

/// The directory of the sockets, which only root can enter.
pub const DIRECTORY: &str = "/run/addax-initiator";
/// The prefix of the name of each loop device's backing file. The whole name is `addax:UUID:TOKEN:VOLUME`.
pub const FILE_PREFIX: &str = "addax:";
/// Maximum time for which the initiator waits for an engine before it answers.
pub const ENGINE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of a message, in bytes.
const MESSAGE_BYTES_MAX: u64 = 16 << 20;

/// Returns the socket of the initiator in the caller's network namespace, to which its connections belong.
///
/// # Errors
/// `/proc` is not mounted.
pub fn socket() -> io::Result<PathBuf> {
    let namespace = std::fs::metadata("/proc/self/ns/net")?.ino();
    Ok(format!("{DIRECTORY}/net-{namespace}.sock").into())
}

/// A host's keys for one volume, in their textual forms. The type has no `Debug` output.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    /// DH-HMAC-CHAP key of the host.
    pub host: Option<Zeroizing<String>>,
    /// DH-HMAC-CHAP key of the controller.
    pub controller: Option<Zeroizing<String>>,
    /// Pre-shared key. If it is set, connections use TLS.
    pub psk: Option<Zeroizing<String>>,
}

/// A subsystem, and the host that connects to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// NQN of the subsystem.
    pub nqn: String,
    /// NQN of the host.
    pub host: String,
    /// ID by which the target recognizes the host when it reconnects.
    pub host_id: Uuid,
}

/// An address at which a volume may be served.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Path {
    /// Name that the initiator has chosen. It is unique among all volumes.
    pub name: String,
    pub address: SocketAddr,
    pub keys: Keys,
}

/// The loop device of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Name in `/dev`, such as `loop3`.
    pub name: String,
    /// UUID of the namespace.
    pub uuid: Uuid,
}

/// A connected volume.
#[derive(Clone, Serialize, Deserialize)]
pub struct Volume {
    pub identity: Identity,
    /// `None` until the first connection has been made.
    pub device: Option<Device>,
    /// Oldest first.
    pub paths: Vec<Path>,
    /// Name of the path that carries I/O now.
    pub serving: Option<String>,
}

/// Where a relay leads, and how it authenticates (ADR 104). The host writes it to [`Route::file`] as one message.
#[derive(Clone, Serialize, Deserialize)]
pub struct Route {
    pub identity: Identity,
    /// Address of the engine.
    pub address: SocketAddr,
    pub keys: Keys,
}

impl Route {
    /// The port of every relay. It is unassigned, and only a privileged process can take it while no relay runs.
    pub const PORT: u16 = 4;

    /// Whether a relay could listen at this address.
    pub fn is_relay(address: SocketAddr) -> bool {
        address.ip().is_loopback() && address.port() == Self::PORT
    }

    fn directory() -> io::Result<PathBuf> {
        Ok(socket()?.with_extension("relays"))
    }

    /// Returns the file of the relay that listens at `relay`.
    ///
    /// # Errors
    /// `/proc` is not mounted.
    pub fn file(relay: SocketAddr) -> io::Result<PathBuf> {
        Ok(Self::directory()?.join(format!("{relay}.json")))
    }

    /// Reads the route of the relay that listens at `relay`.
    ///
    /// # Errors
    /// The file is missing or invalid, or the caller is not root.
    pub fn load(relay: SocketAddr) -> io::Result<Self> {
        receive(&mut Zeroizing::new(std::fs::read(Self::file(relay)?)?).as_slice())
    }

    /// Returns the addresses of the relays that have a route.
    pub fn list() -> Vec<SocketAddr> {
        let files = Self::directory().and_then(std::fs::read_dir).into_iter().flatten().flatten();
        files.filter_map(|file| file.file_name().to_str()?.strip_suffix(".json")?.parse().ok()).collect()
    }
}

/// A request to the initiator. A request for a path that does not exist has no effect.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// Lists the volumes.
    List,
    /// Adds a path and moves the I/O to it, or fails without a change. The first path creates the device.
    Connect { identity: Identity, address: SocketAddr, keys: Keys },
    /// Replaces the keys with which a path reconnects.
    Rekey { path: String, keys: Keys },
    /// Gives the device the current size of its namespace.
    Rescan { path: String },
    /// Removes a path. Removing the last one fails all I/O, and removes the device.
    Disconnect { path: String },
    /// Reads the SMART / Health Information log page from the engine of a device.
    HealthLog { device: String },
    /// Applies the [`Route`] of the relay at this address. The initiator removes a relay that no controller uses.
    Relay { address: SocketAddr },
}

/// The result of a [`Request`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Response {
    Done,
    Volumes(Vec<Volume>),
    HealthLog(Vec<u8>),
    /// The request has failed, and a retry may succeed.
    Failed(String),
    /// The machine or the initiator lacks a feature.
    Unsupported(String),
}

/// Writes a message.
///
/// # Errors
/// The write has failed.
pub fn send(mut stream: impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut line = Zeroizing::new(serde_json::to_vec(message)?);
    line.push(b'\n');
    stream.write_all(&line)
}

/// Reads a message.
///
/// # Errors
/// The stream has ended or failed, or the message is invalid. The error never quotes the message, which may hold keys.
pub fn receive<T: DeserializeOwned>(stream: &mut impl BufRead) -> io::Result<T> {
    let mut line = Zeroizing::new(Vec::new());
    stream.take(MESSAGE_BYTES_MAX).read_until(b'\n', &mut line)?;
    if line.last() != Some(&b'\n') {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    let invalid = |error: serde_json::Error| format!("the message is invalid at byte {}", error.column());
    serde_json::from_slice(&line).map_err(|error| io::Error::new(ErrorKind::InvalidData, invalid(error)))
}

/// Sends a request. Returns `None` if no initiator runs.
///
/// # Errors
/// The caller is not root, or the initiator does not answer. [`Response::Failed`] becomes an error of the kind
/// `ConnectionRefused`, and [`Response::Unsupported`] one of the kind `Unsupported`.
pub fn call(request: &Request) -> io::Result<Option<Response>> {
    let exchange = || {
        let stream = UnixStream::connect(socket()?)?;
        let timeout = if matches!(request, Request::List) { ENGINE_TIMEOUT / 4 } else { ENGINE_TIMEOUT * 2 };
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        send(&stream, request)?;
        receive(&mut BufReader::new(&stream))
    };
    // An idle initiator may exit during the first exchange.
    let has_exited =
        |kind| matches!(kind, ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe);
    match exchange().or_else(|error: io::Error| if has_exited(error.kind()) { exchange() } else { Err(error) }) {
        Ok(Response::Failed(why)) => Err(io::Error::new(ErrorKind::ConnectionRefused, why)),
        Ok(Response::Unsupported(why)) => Err(io::Error::new(ErrorKind::Unsupported, why)),
        Ok(response) => Ok(Some(response)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("the userspace initiator does not answer: {error}"))),
    }
}
