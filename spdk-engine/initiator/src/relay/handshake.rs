//! The start of one relayed queue, which is the only part of the protocol that the relay interprets.
//!
//! *Flow.* ICReq, ICResp and Connect pass through. The relay then authenticates with DH-HMAC-CHAP, and gives the kernel the
//! response to Connect without the request to authenticate.
//!
//! *Failures.* The kernel never sees the engine's rejection, after which it might delete its device. Its Connect command
//! fails as busy instead, because a connecting controller ignores a closed socket for a minute. The sockets must have timeouts.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;

use nvme_auth::{MESSAGE_BYTES_MAX, Terms, host};
use nvme_wire::fabrics::{AuthTransfer, ConnectData, ConnectResponse, FabricsCommand};
use nvme_wire::link::{Decoded, Link, Role};
use nvme_wire::pdu::Pdu;
use nvme_wire::{Cqe, Sgl, Sqe, Status};
use uuid::Uuid;

use super::peer::QueueId;

/// One of the two connections of a queue.
struct End<'a> {
    stream: &'a TcpStream,
    link: Link,
}

fn unexpected(expected: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("the peer has not sent {expected}"))
}

impl End<'_> {
    /// Returns the next PDU and its data. It reads nothing beyond that PDU.
    fn receive(&mut self) -> io::Result<(Pdu, Vec<u8>)> {
        let mut bytes = Vec::new();
        loop {
            let decoded = self.link.decode(&bytes).map_err(io::Error::other)?;
            let length = match decoded {
                Decoded::Need(length) => length,
                Decoded::Header(_, layout) if layout.data_len as usize > MESSAGE_BYTES_MAX => {
                    return Err(unexpected("a short message"));
                }
                Decoded::Header(_, layout) => layout.plen as usize,
            };
            let start = bytes.len();
            bytes.resize(length.max(start), 0);
            self.stream.read_exact(&mut bytes[start..])?;
            if let Decoded::Header(pdu, layout) = decoded {
                let data = bytes.into_iter().skip(layout.data_offset as usize).take(layout.data_len as usize);
                return Ok((pdu, data.collect()));
            }
        }
    }

    fn send(&mut self, pdu: &Pdu, data: &[u8]) -> io::Result<()> {
        self.stream.write_all(&[self.link.encode(pdu, data.len() as u32).as_bytes(), data].concat())
    }

    /// Waits until the only command has succeeded, and returns its completion and its data.
    fn complete(&mut self) -> io::Result<(Cqe, Vec<u8>)> {
        let mut message = Vec::new();
        loop {
            match self.receive()? {
                (Pdu::C2hData(header), data) if !data.is_empty() && message.len() + data.len() <= MESSAGE_BYTES_MAX => {
                    message.extend(data);
                    if header.success {
                        return Ok((Cqe::default(), message));
                    }
                }
                (Pdu::CapsuleResp(cqe), _) if cqe.status().is_success() => return Ok((cqe, message)),
                (Pdu::CapsuleResp(cqe), _) => {
                    return Err(io::Error::other(format!("the engine has refused the host: {}", cqe.status())));
                }
                _ => return Err(unexpected("a response")),
            }
        }
    }

    fn send_authentication(&mut self, message: &[u8]) -> io::Result<()> {
        let length = message.len() as u32;
        let sqe = FabricsCommand::AuthSend(AuthTransfer::nvme(length)).to_sqe(0, Sgl::in_capsule(length));
        self.send(&Pdu::CapsuleCmd(sqe), message)?;
        self.complete().map(drop)
    }

    /// Sends an authentication message, and returns the controller's answer.
    fn exchange(&mut self, message: &[u8]) -> io::Result<Vec<u8>> {
        self.send_authentication(message)?;
        let length = MESSAGE_BYTES_MAX as u32;
        let sqe = FabricsCommand::AuthRecv(AuthTransfer::nvme(length)).to_sqe(0, Sgl::transport(length));
        self.send(&Pdu::CapsuleCmd(sqe), &[])?;
        let (_, mut answer) = self.complete()?;
        answer.resize(MESSAGE_BYTES_MAX, 0);
        Ok(answer)
    }

    fn authenticate(&mut self, terms: Terms, id: u16) -> io::Result<()> {
        let failed = |why| io::Error::other(format!("authentication has failed: {why}"));
        let challenge = self.exchange(&host::negotiate(&terms, id))?;
        let (replied, reply) = host::reply(terms, id, &challenge).map_err(failed)?;
        let concluded = replied.conclude(&self.exchange(&reply)?).map_err(failed)?;
        concluded.last.map_or(Ok(()), |last| self.send_authentication(&last))
    }

    /// Performs the kernel's Connect command for the queue `number`, and returns the completion for the kernel.
    fn connect(&mut self, sqe: Sqe, data: &[u8], terms: Option<Terms>, number: u16) -> io::Result<Cqe> {
        self.send(&Pdu::CapsuleCmd(sqe), data)?;
        let (cqe, _) = self.complete()?;
        let ConnectResponse { cntlid, auth_required, .. } = ConnectResponse::from_dw0(cqe.dw0.get());
        match terms {
            // An impostor would not request authentication, so a host that has the controller's key insists on it.
            Some(terms) if auth_required || terms.controller_secret.is_some() => self.authenticate(terms, number)?,
            None if auth_required => return Err(io::Error::other("the engine requires a key, and the host has none")),
            _ => {}
        }
        Ok(cqe.with_dw0(ConnectResponse { cntlid, ..ConnectResponse::default() }.dw0()))
    }
}

/// Establishes a queue between the kernel and an engine. `before_association` runs before the engine receives the Connect
/// command of an admin queue. Each Connect command must contain the `host_id`, which only root can read.
pub fn establish(
    kernel: &TcpStream,
    engine: &TcpStream,
    host_id: Uuid,
    terms: Option<Terms>,
    before_association: impl FnOnce() -> io::Result<()>,
) -> io::Result<QueueId> {
    let mut kernel = End { stream: kernel, link: Link::new(Role::Controller) };
    let mut engine = End { stream: engine, link: Link::new(Role::Host) };
    let request = match kernel.receive()? {
        (Pdu::IcReq(request), _) if !request.header_digest && !request.data_digest => request,
        _ => return Err(unexpected("an ICReq without digests")),
    };
    engine.send(&Pdu::IcReq(request), &[])?;
    let (Pdu::IcResp(response), _) = engine.receive()? else { return Err(unexpected("an ICResp")) };
    engine.link.established(&request, &response).map_err(io::Error::other)?;
    kernel.link.accept(&request, response.maxh2cdata);
    kernel.send(&Pdu::IcResp(response), &[])?;

    let (Pdu::CapsuleCmd(sqe), data) = kernel.receive()? else { return Err(unexpected("a command")) };
    let Ok(FabricsCommand::Connect(connect)) = FabricsCommand::parse(&sqe) else { return Err(unexpected("Connect")) };
    if !ConnectData::parse(&data).is_ok_and(|data| data.hostid == host_id.into_bytes()) {
        return Err(unexpected("the ID of this host"));
    }
    let prepared = if connect.qid == 0 { before_association() } else { Ok(()) };
    let result = prepared.and_then(|()| engine.connect(sqe, &data, terms, connect.qid));
    let busy = Cqe::new(sqe.cid.get(), 0, Status::CONNECT_CONTROLLER_BUSY);
    kernel.send(&Pdu::CapsuleResp(*result.as_ref().unwrap_or(&busy)), &[])?;
    result.map(|cqe| QueueId { controller: ConnectResponse::from_dw0(cqe.dw0.get()).cntlid, number: connect.qid })
}
