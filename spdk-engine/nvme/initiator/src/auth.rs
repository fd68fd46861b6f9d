//! TLS and DH-HMAC-CHAP for one host queue. Every command uses the admin timeout, and the key exchange runs on a worker
//! thread.

use std::io::ErrorKind;

use addax_hugepages::Buf;
use engine_reactor::net::Stream;
use engine_reactor::socket::Socket;
use engine_reactor::{Core, tls, worker};
use nvme_auth::psk::Psk;
use nvme_auth::{MESSAGE_BYTES_MAX, Terms, host};
use nvme_transport::keys::tls_key;
use nvme_wire::Sgl;
use nvme_wire::fabrics::{AuthTransfer, FabricsCommand};
use smallvec::smallvec;

use super::admin::Admin;
use super::{Command, ControllerParams, Data, HostError};

/// Performs the TLS handshake on a new socket if there is a PSK, and otherwise returns the socket unchanged.
pub(super) async fn secure(
    core: &Core,
    stream: Box<dyn Stream>,
    params: &ControllerParams,
) -> Result<Box<dyn Stream>, HostError> {
    let Some(psk) = params.keys.psk() else { return Ok(stream) };
    let key = psk.offer(&params.hostnqn, &params.subnqn).ok_or_else(|| HostError::Invalid {
        field: "hostnqn",
        value: params.hostnqn.clone(),
        allowed: "at most 223 bytes are allowed",
    })?;
    let shaken = core.timeout(params.socket_ns, tls::connect(Socket::new(core, stream), tls_key(key))).await;
    shaken.ok_or(HostError::Deadline { what: "TLS handshake" })?.map_err(|error| HostError::Handshake {
        reason: error.to_string(),
        // A local firewall also causes `PermissionDenied`, but unlike a denial by the target, it has an OS error code.
        is_denied: error.kind() == ErrorKind::PermissionDenied && error.raw_os_error().is_none(),
    })
}

impl Admin<'_> {
    /// Authenticates the host, and also the controller if `terms` require bidirectional authentication. Returns the
    /// generated TLS PSK if they request one.
    pub(super) async fn authenticate(&self, terms: Terms, id: u16) -> Result<Option<Psk>, HostError> {
        let outcome = self.transact(terms, id).await;
        if let Err(HostError::Authentication(why)) = outcome {
            // Best effort, since the queue is closed anyway.
            let _ = self.send(host::give_up(id, why)).await;
        }
        outcome
    }

    async fn transact(&self, terms: Terms, id: u16) -> Result<Option<Psk>, HostError> {
        self.send(host::negotiate(&terms, id)).await?;
        let challenge = self.receive().await?;
        let reply =
            self.core.timeout(self.limit_ns, worker::KEYS.run(move || host::reply(terms, id, &challenge))).await;
        let (replied, reply) = reply.flatten().ok_or(HostError::Deadline { what: "key exchange" })??;
        self.send(reply).await?;
        let concluded = replied.conclude(&self.receive().await?)?;
        if let Some(last) = concluded.last {
            self.send(last).await?;
        }
        Ok(concluded.generated)
    }

    async fn send(&self, message: Vec<u8>) -> Result<(), HostError> {
        let sqe = FabricsCommand::AuthSend(AuthTransfer::nvme(message.len() as u32)).to_sqe(0, Sgl::NONE);
        let data = Data::Send(smallvec![Buf::copy_of(&message).into_slice()]);
        self.run("authentication send", Command { sqe, data }).await.map(drop)
    }

    async fn receive(&self) -> Result<Vec<u8>, HostError> {
        let sqe = FabricsCommand::AuthRecv(AuthTransfer::nvme(MESSAGE_BYTES_MAX as u32)).to_sqe(0, Sgl::NONE);
        // Linux pads the response to the buffer size, whereas SPDK sends only the message.
        let room = Buf::copy_of(&[0; MESSAGE_BYTES_MAX]).into_slice();
        self.run("authentication receive", Command { sqe, data: Data::ReceiveUpTo(smallvec![room.clone()]) }).await?;
        Ok(room.to_vec())
    }
}
