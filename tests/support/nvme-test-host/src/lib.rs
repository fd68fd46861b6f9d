//! A minimal NVMe/TCP host for tests and benchmarks. It shares only `nvme-wire` with the engine's initiator.
//!
//! [`Codec`] frames PDUs without I/O. [`Queue`] and [`Host`] run it on blocking sockets, without a reactor or threads.

mod blocking;

use nvme_wire::fabrics::{Connect, ConnectData, FabricsCommand, PropertySize};
use nvme_wire::pdu::IcReq;
use nvme_wire::property::{Configuration, offset};
use nvme_wire::{Decoded, Link, NulPadded, Pdu, Role, Sgl, Sqe, Status, TermError, crc32c};

pub use blocking::{Host, Queue, Wait};

/// A fatal queue error.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The socket failed or timed out.
    #[error("socket: {0}")]
    Io(#[from] std::io::Error),
    #[error("the target has closed the connection")]
    Closed,
    #[error("protocol violation by the target: {0}")]
    Protocol(String),
    #[error("name {0:?} is too long: at most 223 bytes are allowed")]
    Name(String),
    /// The command named `what` completed with an error status.
    #[error("{what}: {status}")]
    Refused { what: &'static str, status: Status },
}

impl From<TermError> for WireError {
    fn from(error: TermError) -> Self {
        Self::Protocol(format!("{error:?}"))
    }
}

/// The host's end of a connection, without I/O.
#[derive(Debug)]
pub struct Codec {
    /// The negotiated parameters. Tests also use it to encode headers that do not match their data.
    pub link: Link,
    request: IcReq,
    inbox: Vec<u8>,
    /// Number of bytes at the start of `inbox` that are already decoded.
    taken: usize,
}

impl Codec {
    /// Creates a connection that negotiates the parameters in `request`.
    pub fn new(request: IcReq) -> Self {
        Self { link: Link::new(Role::Host), request, inbox: Vec::new(), taken: 0 }
    }

    /// Encodes the ICReq that opens the connection.
    pub fn ic_req(&self) -> Vec<u8> {
        self.encode(&Pdu::IcReq(self.request), &[])
    }

    /// Encodes a PDU with its data and the negotiated digests.
    pub fn encode(&self, pdu: &Pdu, data: &[u8]) -> Vec<u8> {
        let mut bytes = self.link.encode(pdu, data.len() as u32).to_vec();
        bytes.extend_from_slice(data);
        if !data.is_empty() && self.link.data_digest() {
            bytes.extend_from_slice(&crc32c(data).to_le_bytes());
        }
        bytes
    }

    /// Returns the buffer to which the caller appends received bytes.
    pub fn inbox(&mut self) -> &mut Vec<u8> {
        self.inbox.drain(..std::mem::take(&mut self.taken));
        &mut self.inbox
    }

    /// Returns the next complete PDU and its data, after verifying its digests. An ICResp makes the link ready.
    /// Decoding must not allocate, because `io-cost` counts the allocations of the host together with the engine's.
    pub fn decode(&mut self) -> Result<Option<(Pdu, &[u8])>, WireError> {
        let bytes = &self.inbox[self.taken..];
        let Decoded::Header(pdu, layout) = self.link.decode(bytes)? else { return Ok(None) };
        let Some(body) = bytes.get(layout.data_offset as usize..layout.plen as usize) else { return Ok(None) };
        let (data, digest) = body.split_at(layout.data_len as usize);
        if layout.data_digest && digest != crc32c(data).to_le_bytes() {
            return Err(WireError::Protocol(format!("data digest mismatch in {pdu:?}")));
        }
        if let Pdu::IcResp(response) = &pdu {
            self.link.established(&self.request, response)?;
        }
        self.taken += layout.plen as usize;
        Ok(Some((pdu, data)))
    }
}

/// Host and subsystem identities of a connection.
#[derive(Debug, Clone)]
pub struct Names {
    /// NQN of the subsystem.
    pub subsystem: String,
    /// NQN of this host.
    pub host: String,
    pub host_id: [u8; 16],
}

impl Names {
    /// Creates the identities, deriving the host ID from the host NQN.
    pub fn new(subsystem: &str, host: &str) -> Self {
        let host_id = uuid::Uuid::new_v5(&uuid::Uuid::NAMESPACE_OID, host.as_bytes()).into_bytes();
        Self { subsystem: subsystem.to_owned(), host: host.to_owned(), host_id }
    }

    /// Builds a Connect command and its in-capsule data.
    pub fn connect_command(&self, connect: Connect, cntlid: u16) -> Result<(Sqe, Vec<u8>), WireError> {
        let field = |name: &str| NulPadded::new(name).map_err(|_| WireError::Name(name.to_owned()));
        let subnqn = field(&self.subsystem)?;
        let hostnqn = field(&self.host)?;
        let data = ConnectData { hostid: self.host_id, cntlid, subnqn, hostnqn };
        let sgl = Sgl::in_capsule(ConnectData::SIZE as u32);
        Ok((FabricsCommand::Connect(connect).to_sqe(0, sgl), data.encode().to_vec()))
    }
}

/// Builds the Property Set command that writes the Controller Configuration.
pub fn configure(configuration: Configuration) -> FabricsCommand {
    FabricsCommand::PropertySet { size: PropertySize::Four, offset: offset::CC, value: configuration.raw().into() }
}
