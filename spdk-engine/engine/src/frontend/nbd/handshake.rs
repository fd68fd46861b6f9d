//! The fixed newstyle handshake: option haggling until the client selects an export. [`Haggling`] is the state machine,
//! and performs no I/O.
//!
//! *Invariants.* Everything negotiated before TLS starts is discarded. If TLS is required, the server reveals nothing
//! without it.
//!
//! *Bounds.* The number and size of options are limited. The connection is closed if a limit is exceeded or an option
//! is malformed.

use std::io;

use super::tls::Tls;
use super::wire::{ALLOCATION_ID, Negotiated, Offer, PAYLOAD_BYTES_MAX, Reader, fields};
use crate::nvmf::log_limit::LogLimit;
use crate::reactor::net::Stream;
use crate::reactor::socket::Socket;
use crate::reactor::{Core, tls};

/// Maximum number of options per connection. A client that lists exports sends two per export.
const OPTIONS_MAX: usize = 4096;
const OPTION_BYTES_MAX: u32 = 16 << 10;

const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
const REPLY_MAGIC: u64 = 0x0003_E889_0455_65A9;
const FIXED_NEWSTYLE: u16 = 1;
const NO_ZEROES: u16 = 2;
const ALLOCATION: &[u8] = b"base:allocation";

mod option {
    pub const EXPORT_NAME: u32 = 1;
    pub const ABORT: u32 = 2;
    pub const LIST: u32 = 3;
    pub const START_TLS: u32 = 5;
    pub const INFO: u32 = 6;
    pub const GO: u32 = 7;
    pub const STRUCTURED: u32 = 8;
    pub const LIST_CONTEXTS: u32 = 9;
    pub const SET_CONTEXTS: u32 = 10;
}

mod reply {
    pub const ACK: u32 = 1;
    pub const SERVER: u32 = 2;
    pub const INFO: u32 = 3;
    pub const CONTEXT: u32 = 4;
    pub const UNSUPPORTED: u32 = 0x8000_0001;
    pub const INVALID: u32 = 0x8000_0003;
    pub const TLS_REQUIRED: u32 = 0x8000_0005;
    pub const UNKNOWN: u32 = 0x8000_0006;
}

/// Runs the handshake. Returns `None` if the client selects no export. `pause` is awaited after each option.
pub async fn run(
    core: &Core,
    stream: Box<dyn Stream>,
    offers: &[Offer],
    tls: Option<&Tls>,
    pause: impl AsyncFn(),
) -> io::Result<Option<(Negotiated, Box<dyn Stream>)>> {
    let mut socket = Socket::new(core, stream);
    socket.send(&fields!(u64::from_be_bytes(*b"NBDMAGIC"), OPTION_MAGIC, FIXED_NEWSTYLE | NO_ZEROES), None).await?;
    let mut flags = [0; 4];
    socket.receive(&mut flags).await?;
    let flags = u32::from_be_bytes(flags);
    if flags & !u32::from(FIXED_NEWSTYLE | NO_ZEROES) != 0 {
        return Err(io::Error::other(format!("client flags {flags:#x}: 0 to 3 are allowed")));
    }
    let security =
        tls.map_or(Security::None, |tls| if tls.is_required() { Security::Required } else { Security::Offered });
    let mut haggling = Haggling::new(flags & u32::from(NO_ZEROES) == 0, security);
    for _ in 0..OPTIONS_MAX {
        let mut head = [0; 16];
        socket.receive(&mut head).await?;
        let mut head = Reader(&head);
        let (Some(OPTION_MAGIC), Some(option), Some(length @ ..=OPTION_BYTES_MAX)) =
            (head.u64(), head.u32(), head.u32())
        else {
            return Err(io::Error::other(format!("malformed option, or option larger than {OPTION_BYTES_MAX} bytes")));
        };
        let mut data = vec![0; length as usize];
        socket.receive(&mut data).await?;
        let before = haggling.security;
        let answer = haggling.answer(option, &data, offers);
        socket.send(&answer, None).await?;
        if let Some(tls) = tls.filter(|_| haggling.security != before) {
            socket = Socket::new(core, secure(core, socket, tls).await?);
        }
        if haggling.agreed.is_some() || matches!(option, option::ABORT | option::EXPORT_NAME) {
            break;
        }
        pause().await;
    }
    Ok(haggling.agreed.map(|agreed| (agreed, socket.into_stream())))
}

async fn secure(core: &Core, socket: Socket, own: &Tls) -> io::Result<Box<dyn Stream>> {
    let keys = |identities: &[Vec<u8>]| Some(own.key_of(identities).into_iter().collect());
    tls::accept(socket, Vec::new(), own.certificates.clone(), keys).await.inspect_err(|error| {
        if let Some(left_out) = core.local(LogLimit::default).allow(core.now()) {
            tracing::warn!(%error, left_out, "TLS handshake of an NBD client failed");
        }
    })
}

/// TLS state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Security {
    None,
    Offered,
    Required,
    /// TLS is in use, starting after the reply to STARTTLS.
    Started,
}

/// State of the option haggling.
#[derive(Debug)]
pub struct Haggling {
    pads: bool,
    pub security: Security,
    structured: bool,
    /// The export for which the client selected the `base:allocation` context.
    allocation: Option<String>,
    pub agreed: Option<Negotiated>,
}

impl Haggling {
    /// Creates the initial state. With `pads`, the reply to the legacy EXPORT_NAME option is padded with zeroes.
    pub fn new(pads: bool, security: Security) -> Self {
        Self { pads, security, structured: false, allocation: None, agreed: None }
    }

    /// Returns the encoded replies to an option.
    pub fn answer(&mut self, option: u32, data: &[u8], offers: &[Offer]) -> Vec<u8> {
        if option == option::EXPORT_NAME {
            let (Ok(offer), false) = (find(offers, Some(data)), self.security == Security::Required) else {
                return Vec::new();
            };
            self.choose(offer);
            return [fields!(offer.bytes, self.flags(offer)), vec![0; if self.pads { 124 } else { 0 }]].concat();
        }
        let (replies, last) = self
            .replies(option, Reader(data), offers)
            .map_or_else(|error| (Vec::new(), error), |all| (all, reply::ACK));
        let framed =
            |(kind, body): (u32, Vec<u8>)| [fields!(REPLY_MAGIC, option, kind, body.len() as u32), body].concat();
        replies.into_iter().chain([(last, Vec::new())]).flat_map(framed).collect()
    }

    fn replies(&mut self, option: u32, mut data: Reader<'_>, offers: &[Offer]) -> Result<Vec<(u32, Vec<u8>)>, u32> {
        const INFO_EXPORT: u16 = 0;
        const INFO_BLOCK_SIZE: u16 = 3;
        match option {
            option::ABORT => Ok(Vec::new()),
            option::START_TLS if self.security == Security::None => Err(reply::UNSUPPORTED),
            option::START_TLS if self.security == Security::Started || !data.0.is_empty() => Err(reply::INVALID),
            option::START_TLS => {
                *self = Self::new(self.pads, Security::Started);
                Ok(Vec::new())
            }
            _ if self.security == Security::Required => Err(reply::TLS_REQUIRED),
            option::LIST | option::STRUCTURED if !data.0.is_empty() => Err(reply::INVALID),
            option::STRUCTURED => {
                self.structured = true;
                Ok(Vec::new())
            }
            option::LIST => {
                let named = |Offer { name, .. }: &Offer| {
                    (reply::SERVER, [&fields!(name.len() as u32), name.as_bytes()].concat())
                };
                Ok(offers.iter().map(named).collect())
            }
            option::INFO | option::GO => {
                let offer = find(offers, data.text())?;
                data.u16().filter(|requests| usize::from(*requests) * 2 == data.0.len()).ok_or(reply::INVALID)?;
                if option == option::GO {
                    self.choose(offer);
                }
                let sizes = fields!(INFO_BLOCK_SIZE, offer.block_size, offer.block_size.max(4096), PAYLOAD_BYTES_MAX);
                Ok(vec![(reply::INFO, fields!(INFO_EXPORT, offer.bytes, self.flags(offer))), (reply::INFO, sizes)])
            }
            option::LIST_CONTEXTS | option::SET_CONTEXTS => self.contexts(option == option::SET_CONTEXTS, data, offers),
            _ => Err(reply::UNSUPPORTED),
        }
    }

    fn contexts(&mut self, sets: bool, mut data: Reader<'_>, offers: &[Offer]) -> Result<Vec<(u32, Vec<u8>)>, u32> {
        self.allocation.take_if(|_| sets);
        let offer = find(offers, data.text())?;
        let queries: Option<Vec<&[u8]>> = data.u32().and_then(|count| (0..count).map(|_| data.text()).collect());
        let queries = queries.filter(|_| self.structured || !sets).ok_or(reply::INVALID)?;
        let lists_all = !sets && (queries.is_empty() || queries.contains(&&b"base:"[..]));
        if !lists_all && !queries.contains(&ALLOCATION) {
            return Ok(Vec::new());
        }
        if sets {
            self.allocation = Some(offer.name.clone());
        }
        Ok(vec![(reply::CONTEXT, [&fields!(if sets { ALLOCATION_ID } else { 0 }), ALLOCATION].concat())])
    }

    fn choose(&mut self, offer: &Offer) {
        let allocation = self.allocation.as_ref() == Some(&offer.name);
        self.agreed = Some(Negotiated { offer: offer.clone(), structured: self.structured, allocation });
    }

    fn flags(&self, offer: &Offer) -> u16 {
        /// HAS_FLAGS, SEND_FLUSH, SEND_FUA and CAN_MULTI_CONN (a flush covers all connections).
        const ALWAYS: u16 = 1 | 1 << 2 | 1 << 3 | 1 << 8;
        const READ_ONLY: u16 = 1 << 1;
        const TRIM: u16 = 1 << 5;
        const WRITE_ZEROES: u16 = 1 << 6;
        const DONT_FRAGMENT: u16 = 1 << 7;
        const RESIZE: u16 = 1 << 9;
        let writes =
            WRITE_ZEROES | if offer.trims { TRIM } else { 0 } | if offer.bytes_max.is_some() { RESIZE } else { 0 };
        ALWAYS | if offer.read_only { READ_ONLY } else { writes } | if self.structured { DONT_FRAGMENT } else { 0 }
    }
}

fn find<'a>(offers: &'a [Offer], name: Option<&[u8]>) -> Result<&'a Offer, u32> {
    let name = name.ok_or(reply::INVALID)?;
    offers.iter().find(|offer| offer.name.as_bytes() == name).ok_or(reply::UNKNOWN)
}
