//! Fuzzes PDU headers at both ends, before and after initialization. Whole and incremental decoding must agree, the
//! parts of an accepted PDU must add up to its length, and every error must yield a termination request that the peer
//! can parse.

use nvme_wire::link::{Decoded, Link, Role};
use nvme_wire::pdu::{IcReq, Pdu};

/// The first byte describes the link, the second is the size of the pieces.
pub fn run(input: &[u8]) {
    let &[options, piece, ref bytes @ ..] = input else { return };
    let link = link(options);
    let whole = link.decode(bytes);
    // Like a receiver, decode ever longer prefixes until the result is final.
    let ends = (0..bytes.len()).step_by(usize::from(piece).max(1));
    let quoted = ends.map(|end| &bytes[..end]).find(|prefix| !matches!(link.decode(prefix), Ok(Decoded::Need(_))));
    let quoted = quoted.unwrap_or(bytes);
    assert_eq!(link.decode(quoted), whole);
    match whole {
        Ok(Decoded::Need(total)) => {
            assert!(total > bytes.len());
        }
        Ok(Decoded::Header(_, layout)) => {
            let digest = if layout.data_digest { 4 } else { 0 };
            assert!(layout.header_end <= layout.data_offset);
            match layout.data_len {
                0 => assert_eq!(layout.plen, layout.header_end),
                len => assert_eq!(layout.plen, layout.data_offset + len + digest),
            }
        }
        Err(error) => {
            let sent = link.encode_term(error, quoted);
            // The peer would reject a request without an offending header because of its length.
            if !quoted.is_empty() {
                match peer(&link).decode(&sent) {
                    Ok(Decoded::Header(Pdu::C2hTermReq(read) | Pdu::H2cTermReq(read), _)) => assert_eq!(read, error),
                    other => panic!("peer reads {other:?}"),
                }
            }
        }
    }
}

/// Bits 7:3 alignment, bits 2:1 digests, bit 0 role; all of them zero but the role for a fresh connection.
fn link(options: u8) -> Link {
    let role = if options & 1 == 0 { Role::Controller } else { Role::Host };
    if options >> 1 == 0 { Link::new(role) } else { established(role, options) }
}

/// An initialised other end: digests and alignment make no difference to a termination request.
fn peer(link: &Link) -> Link {
    match link.role() {
        Role::Controller => established(Role::Host, 0),
        Role::Host => established(Role::Controller, 0),
    }
}

fn established(role: Role, options: u8) -> Link {
    let request = IcReq {
        hpda: options >> 3,
        header_digest: options & 2 != 0,
        data_digest: options & 4 != 0,
        ..IcReq::default()
    };
    let mut controller = Link::new(Role::Controller);
    let response = controller.accept(&request, 131_072);
    if role == Role::Controller {
        return controller;
    }
    let mut host = Link::new(Role::Host);
    host.established(&request, &response).expect("the controller only echoes");
    host
}
