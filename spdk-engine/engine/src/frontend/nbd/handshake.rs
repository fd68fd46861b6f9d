//! The fixed newstyle handshake: option haggling until the client selects an export. [`Haggling`] is the state machine,
//! and performs no I/O.
//!
//! *Bounds.* The number and size of options are limited. The connection is closed if a limit is exceeded or an option
//! is malformed.
//!
//! # Example
//! A client requests structured replies, and then selects the context `base:allocation`. The server accepts both and
//! remembers them. The client sends `GO` with an export's name. The server replies with the export's size, flags and
//! block sizes, and the handshake ends with a [`Negotiated`] that has both options set.

use std::io;

use super::wire::{ALLOCATION_ID, Negotiated, Offer, PAYLOAD_BYTES_MAX, Reader, fields};
use engine_reactor::Core;
use engine_reactor::net::Stream;
use engine_reactor::socket::Socket;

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
    pub const UNKNOWN: u32 = 0x8000_0006;
}

/// Runs the handshake. Returns `None` if the client selects no export. `pause` is awaited after each option.
pub async fn run(
    core: &Core,
    stream: Box<dyn Stream>,
    offers: &[Offer],
    pause: impl AsyncFn(),
) -> io::Result<Option<(Negotiated, Box<dyn Stream>)>> {
    let socket = Socket::new(core, stream);
    socket.send(&fields!(u64::from_be_bytes(*b"NBDMAGIC"), OPTION_MAGIC, FIXED_NEWSTYLE | NO_ZEROES), None).await?;
    let mut flags = [0; 4];
    socket.receive(&mut flags).await?;
    let flags = u32::from_be_bytes(flags);
    if flags & !u32::from(FIXED_NEWSTYLE | NO_ZEROES) != 0 {
        return Err(io::Error::other(format!("client flags {flags:#x}: 0 to 3 are allowed")));
    }
    let mut haggling = Haggling::new(flags & u32::from(NO_ZEROES) == 0);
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
        let answer = haggling.answer(option, &data, offers);
        socket.send(&answer, None).await?;
        if haggling.agreed.is_some() || matches!(option, option::ABORT | option::EXPORT_NAME) {
            break;
        }
        pause().await;
    }
    Ok(haggling.agreed.map(|agreed| (agreed, socket.into_stream())))
}

/// State of the option haggling.
#[derive(Debug)]
pub struct Haggling {
    pads: bool,
    structured: bool,
    /// The export for which the client selected the `base:allocation` context.
    allocation: Option<String>,
    pub agreed: Option<Negotiated>,
}

impl Haggling {
    /// Creates the initial state. With `pads`, the reply to the legacy EXPORT_NAME option is padded with zeroes.
    pub fn new(pads: bool) -> Self {
        Self { pads, structured: false, allocation: None, agreed: None }
    }

    /// Returns the encoded replies to an option.
    pub fn answer(&mut self, option: u32, data: &[u8], offers: &[Offer]) -> Vec<u8> {
        if option == option::EXPORT_NAME {
            let Ok(offer) = find(offers, Some(data)) else {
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
        const HAS_FLAGS: u16 = 1;
        const FLUSH: u16 = 1 << 2;
        const FUA: u16 = 1 << 3;
        /// A flush covers all connections.
        const MULTI_CONN: u16 = 1 << 8;
        const ALWAYS: u16 = HAS_FLAGS | FLUSH | FUA | MULTI_CONN;
        const READ_ONLY: u16 = 1 << 1;
        const TRIM: u16 = 1 << 5;
        const WRITE_ZEROES: u16 = 1 << 6;
        const DONT_FRAGMENT: u16 = 1 << 7;
        let writes = WRITE_ZEROES | if offer.trims { TRIM } else { 0 };
        ALWAYS | if offer.read_only { READ_ONLY } else { writes } | if self.structured { DONT_FRAGMENT } else { 0 }
    }
}

fn find<'a>(offers: &'a [Offer], name: Option<&[u8]>) -> Result<&'a Offer, u32> {
    let name = name.ok_or(reply::INVALID)?;
    offers.iter().find(|offer| offer.name.as_bytes() == name).ok_or(reply::UNKNOWN)
}
