//! The probe with which an agent tests its path to another node's data plane (ADR 62).
//!
//! The agent connects to the NVMe/TCP port of the node's replicas and sends a frame that fills one TCP segment. The
//! target responds with a frame of the same length. A frame is [`MAGIC`], its total length as two bytes in network
//! order, and zeroes. A connection may carry any number of probes.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The start of a frame. Its first byte starts neither an NVMe/TCP PDU nor a TLS record.
pub const MAGIC: [u8; 6] = *b"\xadPROBE";
/// Length of a frame's header.
pub const HEADER_BYTES: usize = MAGIC.len() + 2;
/// Maximum length of a frame: the largest common size of a jumbo frame.
pub const FRAME_BYTES_MAX: usize = 9216;

/// Parameters of `addax_nvmf_listen_for_probes`, which keeps a port open even while no subsystem listens on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listen {
    /// The IP address and port.
    pub address: SocketAddr,
}

/// Returns a frame whose length is as close to `bytes` as the format allows.
#[must_use]
pub fn frame(bytes: usize) -> Vec<u8> {
    let bytes = bytes.clamp(HEADER_BYTES, FRAME_BYTES_MAX);
    let mut frame = vec![0; bytes];
    frame[..MAGIC.len()].copy_from_slice(&MAGIC);
    frame[MAGIC.len()..HEADER_BYTES].copy_from_slice(&u16::try_from(bytes).unwrap_or(u16::MAX).to_be_bytes());
    frame
}

/// Returns the total length of the frame with this header, or `None` if the header is invalid.
#[must_use]
pub fn frame_bytes(header: &[u8; HEADER_BYTES]) -> Option<usize> {
    let [magic @ .., high, low] = *header;
    let bytes = usize::from(u16::from_be_bytes([high, low]));
    (magic == MAGIC && (HEADER_BYTES..=FRAME_BYTES_MAX).contains(&bytes)).then_some(bytes)
}
