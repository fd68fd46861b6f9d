//! One end of an NVMe/TCP connection: the negotiated parameters, and the header checks and framing that depend on them.
//!
//! A [`Link`] is a small value without I/O. It starts with only its [`Role`] and becomes ready through the
//! initialization PDUs ([`Link::accept`] at the controller, [`Link::established`] at the host). [`Link::decode`] parses
//! a header and [`Link::encode`] writes one.
//!
//! # Checks
//! The checks run in the same order as in an SPDK target. Each failure yields the [`TermError`] to send:
//! 1. a type that is out of sequence: FES 2; an unknown type, or one that the peer's role never sends: FES 1, offset 0;
//! 2. HLEN does not match the type: FES 1, offset 2;
//! 3. PDO violates the negotiated alignment (only if there is one, and for PDUs with data): FES 1, offset 3;
//! 4. PLEN is invalid for the type: FES 1, offset 4;
//! 5. header digest mismatch: FES 3;
//! 6. PFV, HPDA or CPDA, MAXH2CDATA: FES 1, offsets 8, 10, 12; DATAL does not match the data in the PDU: FES 1, offset 16.
//!
//! A PDO smaller than the header is treated as the end of the header.

use crate::command::{Cqe, Sqe};
use zerocopy::IntoBytes;

use crate::pdu::{
    C2hData, CAPSULE_CMD_SIZE, COMMON_HEADER_SIZE, CommonHeader, DIGEST_SIZE, Fes, IcReq, IcResp, MAX_DATA_ALIGNMENT,
    MAX_HEADER_SIZE, MAX_TERM_SIZE, Pdu, PduType, TERM_SIZE, TermError, crc32c, flags,
};

/// Which end of the connection this is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// The controller side: receives ICReq, CapsuleCmd, H2CData, H2CTermReq.
    Controller,
    /// The host side: receives ICResp, CapsuleResp, C2HData, R2T, C2HTermReq.
    Host,
}

/// The negotiated parameters of a connection, as seen from one end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Link {
    role: Role,
    ready: bool,
    header_digest: bool,
    data_digest: bool,
    rx_alignment: u8,
    tx_alignment: u8,
    max_h2c_data: u32,
}

/// Where the parts of a received PDU are, in bytes from its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// Type.
    pub pdu_type: PduType,
    /// End of the header, excluding its digest.
    pub header_len: u32,
    /// End of the header, including its digest.
    pub header_end: u32,
    /// Start of the data; what lies between `header_end` and here is padding.
    pub data_offset: u32,
    /// Bytes of data, digest not counted; 0 when there is none.
    pub data_len: u32,
    /// A data digest of 4 bytes follows the data.
    pub data_digest: bool,
    /// Bytes of the whole PDU.
    pub plen: u32,
}

/// Outcome of [`Link::decode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decoded {
    /// The header is not complete: at least this many bytes, counted from the start of the PDU, are needed.
    Need(usize),
    /// The header, and where the rest of the PDU is.
    Header(Pdu, Layout),
}

impl Link {
    /// A connection on which nothing was exchanged yet.
    pub const fn new(role: Role) -> Self {
        Self {
            role,
            ready: false,
            header_digest: false,
            data_digest: false,
            rx_alignment: 0,
            tx_alignment: 0,
            max_h2c_data: 0,
        }
    }

    /// Which end this is.
    pub const fn role(&self) -> Role {
        self.role
    }

    /// Whether initialisation is done.
    pub const fn is_ready(&self) -> bool {
        self.ready
    }

    /// Whether PDUs carry header digests.
    pub const fn header_digest(&self) -> bool {
        self.header_digest
    }

    /// Whether data carries digests.
    pub const fn data_digest(&self) -> bool {
        self.data_digest
    }

    /// Maximum data per H2CData PDU in bytes; 0 before initialization.
    pub const fn max_h2c_data(&self) -> u32 {
        self.max_h2c_data
    }

    /// Controller: accepts the host's ICReq and becomes ready. The response echoes the host's alignment and digests,
    /// and must be sent before anything else. `max_h2c_data` is in bytes.
    pub fn accept(&mut self, request: &IcReq, max_h2c_data: u32) -> IcResp {
        let alignment = request.hpda.min(MAX_DATA_ALIGNMENT);
        self.ready = true;
        self.header_digest = request.header_digest;
        self.data_digest = request.data_digest;
        self.rx_alignment = alignment;
        self.tx_alignment = alignment;
        self.max_h2c_data = max_h2c_data;
        IcResp {
            pfv: 0,
            cpda: alignment,
            header_digest: request.header_digest,
            data_digest: request.data_digest,
            maxh2cdata: max_h2c_data,
        }
    }

    /// Host: processes the controller's response to `request` and becomes ready.
    ///
    /// # Errors
    /// FES 1 with the offset of DGST if the controller enabled a digest that was not requested. To detect a requested
    /// digest that was not enabled, check [`Link::header_digest`] and [`Link::data_digest`].
    pub fn established(&mut self, request: &IcReq, response: &IcResp) -> Result<(), TermError> {
        if response.header_digest && !request.header_digest || response.data_digest && !request.data_digest {
            return Err(TermError::field(11));
        }
        self.ready = true;
        self.header_digest = response.header_digest;
        self.data_digest = response.data_digest;
        self.rx_alignment = request.hpda.min(MAX_DATA_ALIGNMENT);
        self.tx_alignment = response.cpda.min(MAX_DATA_ALIGNMENT);
        self.max_h2c_data = response.maxh2cdata;
        Ok(())
    }

    /// Checks a common header and works out where the parts of its PDU are.
    ///
    /// # Errors
    /// Checks 1 to 4 of the module documentation.
    pub fn check_common(&self, header: &CommonHeader) -> Result<Layout, TermError> {
        let kind = self.expected_type(header.pdu_type)?;
        let hlen = kind.header_size();
        if header.hlen != hlen {
            return Err(TermError::field(2));
        }
        let digested = !kind.is_connection_control();
        let alignment = (u32::from(self.rx_alignment) + 1) * 4;
        let is_transfer = digested && kind.carries_data();
        if is_transfer && self.rx_alignment != 0 && !u32::from(header.pdo).is_multiple_of(alignment) {
            return Err(TermError::field(3));
        }
        let header_len = u32::from(hlen);
        let digest = if digested && self.header_digest { DIGEST_SIZE as u32 } else { 0 };
        let header_end = header_len + digest;
        let mut layout = Layout {
            pdu_type: kind,
            header_len,
            header_end,
            data_offset: header_end,
            data_len: 0,
            data_digest: false,
            plen: header.plen,
        };
        self.place_data(header, &mut layout).ok_or(TermError::field(4)).map(|()| layout)
    }

    /// Computes the position of the data. Returns `None` if PLEN is invalid.
    fn place_data(&self, header: &CommonHeader, layout: &mut Layout) -> Option<()> {
        let plen = header.plen;
        match layout.pdu_type {
            PduType::H2cTermReq | PduType::C2hTermReq => {
                let in_range = plen > u32::from(TERM_SIZE) && plen <= MAX_TERM_SIZE as u32;
                layout.data_len = plen.checked_sub(layout.header_end)?;
                return in_range.then_some(());
            }
            kind if !kind.carries_data() => return (plen == layout.header_end).then_some(()),
            _ => {}
        }
        if plen == layout.header_end {
            return Some(());
        }
        layout.data_offset = u32::from(header.pdo).max(layout.header_end);
        let digest = if self.data_digest { DIGEST_SIZE as u32 } else { 0 };
        layout.data_digest = self.data_digest;
        layout.data_len = plen.checked_sub(layout.data_offset)?.checked_sub(digest)?;
        (layout.data_len > 0).then_some(())
    }

    /// Check 1: returns the type if it is valid in the current state.
    fn expected_type(&self, raw: u8) -> Result<PduType, TermError> {
        let kind = PduType::from_raw(raw);
        let opening = match self.role {
            Role::Controller => PduType::IcReq,
            Role::Host => PduType::IcResp,
        };
        match kind {
            Some(kind) if kind == opening => {
                if self.ready {
                    Err(TermError::sequence())
                } else {
                    Ok(kind)
                }
            }
            // A host may receive a termination request instead of an ICResp.
            Some(PduType::C2hTermReq) if self.role == Role::Host => Ok(PduType::C2hTermReq),
            _ if !self.ready => Err(TermError::sequence()),
            Some(kind) if self.receives(kind) => Ok(kind),
            _ => Err(TermError::field(0)),
        }
    }

    const fn receives(&self, kind: PduType) -> bool {
        match self.role {
            Role::Controller => matches!(kind, PduType::CapsuleCmd | PduType::H2cData | PduType::H2cTermReq),
            Role::Host => matches!(kind, PduType::CapsuleResp | PduType::C2hData | PduType::R2t),
        }
    }

    /// Parses a PDU header from the bytes received so far, which must start at the PDU. The common header is checked as
    /// soon as its 8 bytes have arrived.
    ///
    /// # Errors
    /// Any check of the module documentation.
    pub fn decode(&self, bytes: &[u8]) -> Result<Decoded, TermError> {
        let Some((common, _)) = bytes.split_first_chunk::<COMMON_HEADER_SIZE>() else {
            return Ok(Decoded::Need(COMMON_HEADER_SIZE));
        };
        let layout = self.check_common(&CommonHeader::parse(common))?;
        let end = layout.header_end as usize;
        let Some(header) = bytes.get(..end) else {
            return Ok(Decoded::Need(end));
        };
        let (header, digest) = header.split_at(layout.header_len as usize);
        if let Some(digest) = digest.first_chunk::<DIGEST_SIZE>()
            && crc32c(header) != u32::from_le_bytes(*digest)
        {
            return Err(TermError::new(Fes::HeaderDigest, u32::from_le_bytes(*digest)));
        }
        let mut fields = [0; MAX_HEADER_SIZE];
        fields[..header.len()].copy_from_slice(header);
        let pdu = Pdu::parse_fields(layout.pdu_type, &fields)?;
        let datal = match &pdu {
            Pdu::H2cData(data) => data.datal,
            Pdu::C2hData(data) => data.datal,
            _ => layout.data_len,
        };
        if datal != layout.data_len {
            return Err(TermError::field(16));
        }
        Ok(Decoded::Header(pdu, layout))
    }

    /// Controller: fast path of [`Self::decode`] for a complete command header on a connection without digests or
    /// alignment. Returns `None` in all other cases.
    pub fn decode_command(&self, bytes: &[u8]) -> Option<(Sqe, Layout)> {
        let plain = self.ready && !self.header_digest && !self.data_digest && self.rx_alignment == 0;
        if !plain || !matches!(self.role, Role::Controller) {
            return None;
        }
        let header = bytes.first_chunk::<{ CAPSULE_CMD_SIZE as usize }>()?;
        let common = CommonHeader::parse(header.first_chunk()?);
        let expected = common.pdu_type == PduType::CapsuleCmd as u8 && common.hlen == CAPSULE_CMD_SIZE;
        let size = u32::from(CAPSULE_CMD_SIZE);
        if !expected || common.plen < size {
            return None;
        }
        let data_offset = if common.plen == size { size } else { u32::from(common.pdo).max(size) };
        let layout = Layout {
            pdu_type: PduType::CapsuleCmd,
            header_len: size,
            header_end: size,
            data_offset,
            data_len: common.plen.checked_sub(data_offset)?,
            data_digest: false,
            plen: common.plen,
        };
        // Padding without data is an error, which the full check reports.
        if layout.data_len == 0 && common.plen > size {
            return None;
        }
        Some((Sqe::parse(&header[COMMON_HEADER_SIZE..])?, layout))
    }

    /// Encodes the header of `pdu`, including its digest and padding, for `data_len` bytes of data. The caller then
    /// sends the data and, if [`Link::data_digest`] is set, its digest. `data_len` is ignored for types without data.
    pub fn encode(&self, pdu: &Pdu, data_len: u32) -> EncodedHeader {
        let kind = pdu.pdu_type();
        let hlen = kind.header_size();
        let digested = !kind.is_connection_control();
        let mut out = EncodedHeader { bytes: [0; EncodedHeader::CAPACITY], len: usize::from(hlen) };
        let header_digest = digested && self.header_digest;
        let mut common =
            CommonHeader { pdu_type: kind as u8, flags: pdu.own_flags(), hlen, pdo: 0, plen: u32::from(hlen) };
        if header_digest {
            common.flags |= flags::HEADER_DIGEST;
            out.len += DIGEST_SIZE;
        }
        common.plen = out.len as u32;
        if kind.carries_data() && data_len > 0 {
            let mut trailer = 0;
            if digested {
                out.len = out.len.next_multiple_of((usize::from(self.tx_alignment) + 1) * 4);
                common.pdo = out.len as u8;
                if self.data_digest {
                    common.flags |= flags::DATA_DIGEST;
                    trailer = DIGEST_SIZE as u32;
                }
            }
            common.plen = (out.len as u32).saturating_add(data_len).saturating_add(trailer);
        }
        if let Some(fields) = out.bytes.first_chunk_mut::<MAX_HEADER_SIZE>() {
            fields[..COMMON_HEADER_SIZE].copy_from_slice(&common.encode());
            pdu.put_fields(fields);
        }
        if header_digest {
            let (header, rest) = out.bytes.split_at_mut(usize::from(hlen));
            rest[..DIGEST_SIZE].copy_from_slice(&crc32c(header).to_le_bytes());
        }
        out
    }

    /// Controller: fast path of [`Self::encode`] for a response capsule on a connection without header digests.
    pub fn encode_response(&self, cqe: &Cqe) -> Option<[u8; SHORT_SIZE]> {
        if self.header_digest {
            return None;
        }
        let mut out = short_header(PduType::CapsuleResp, 0, 0, SHORT_SIZE as u32);
        out[COMMON_HEADER_SIZE..].copy_from_slice(cqe.as_bytes());
        Some(out)
    }

    /// Controller: fast path of [`Self::encode`] for C2HData on a connection without digests or alignment.
    pub fn encode_c2h_data(&self, data: &C2hData) -> Option<[u8; SHORT_SIZE]> {
        if self.header_digest || self.data_digest || self.tx_alignment != 0 || data.datal == 0 {
            return None;
        }
        let flag = |set, bit| if set { bit } else { 0 };
        let flags = flag(data.last, flags::LAST) | flag(data.success, flags::SUCCESS);
        let plen = (SHORT_SIZE as u32).saturating_add(data.datal);
        let mut out = short_header(PduType::C2hData, flags, SHORT_SIZE as u8, plen);
        out[8..10].copy_from_slice(&data.cid.to_le_bytes());
        out[12..16].copy_from_slice(&data.datao.to_le_bytes());
        out[16..20].copy_from_slice(&data.datal.to_le_bytes());
        Some(out)
    }

    /// Encodes the complete termination request for `error`. `offending` is the received part of the header that caused
    /// the error, and is truncated to [`MAX_HEADER_SIZE`].
    pub fn encode_term(&self, error: TermError, offending: &[u8]) -> EncodedHeader {
        let offending = &offending[..offending.len().min(MAX_HEADER_SIZE)];
        let pdu = match self.role {
            Role::Controller => Pdu::C2hTermReq(error),
            Role::Host => Pdu::H2cTermReq(error),
        };
        let mut out = self.encode(&pdu, offending.len() as u32);
        out.bytes[out.len..out.len + offending.len()].copy_from_slice(offending);
        out.len += offending.len();
        out
    }
}

/// Bytes of the headers of responses and data.
const SHORT_SIZE: usize = 24;

fn short_header(kind: PduType, flags: u8, pdo: u8, plen: u32) -> [u8; SHORT_SIZE] {
    let mut out = [0; SHORT_SIZE];
    out[0] = kind as u8;
    out[1] = flags;
    out[2] = SHORT_SIZE as u8;
    out[3] = pdo;
    out[4..8].copy_from_slice(&plen.to_le_bytes());
    out
}

/// A written header, ready to be sent. Dereferences to its bytes.
#[derive(Clone, Copy)]
pub struct EncodedHeader {
    bytes: [u8; Self::CAPACITY],
    len: usize,
}

impl EncodedHeader {
    /// Maximum length: a complete termination request.
    pub const CAPACITY: usize = MAX_TERM_SIZE;

    /// The bytes to send.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl std::ops::Deref for EncodedHeader {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl std::fmt::Debug for EncodedHeader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "EncodedHeader({:02x?})", self.as_bytes())
    }
}
