//! Tests of the parsers with almost valid input. The integration tests cover real clients.

use engine_bdev::IoOp;
use proptest::collection::vec;
use proptest::prelude::*;

use super::handshake::Haggling;
use super::wire::{Command, Negotiated, Offer, Reader, Request, fields};

fn offer(read_only: bool) -> Offer {
    Offer { name: String::new(), bytes: 8 * 512, block_size: 512, read_only, trims: true }
}

#[test]
fn a_request_for_tls_is_unsupported() {
    const START_TLS: u32 = 5;
    const UNSUPPORTED: u32 = 0x8000_0001;
    let reply = Haggling::new(false).answer(START_TLS, &[], &[offer(false)]);
    assert_eq!(Reader(&reply[12..16]).u32(), Some(UNSUPPORTED));
}

proptest! {
    #[test]
    fn every_option_gets_whole_replies_with_one_end(
        options in vec((2..12_u32, vec(prop_oneof![9 => Just(0), 1 => any::<u8>()], 0..14)), 0..20),
    ) {
        let mut haggling = Haggling::new(false);
        for (option, data) in options {
            let answer = haggling.answer(option, &data, &[offer(false)]);
            let mut reader = Reader(&answer);
            prop_assert!(!answer.is_empty());
            while reader.u64().is_some() {
                let of = reader.u32().unwrap();
                let kind = reader.u32().unwrap();
                let _body = reader.text().unwrap();
                prop_assert_eq!((of, kind == 1 || kind >> 31 == 1), (option, reader.0.is_empty()));
            }
            prop_assert!(haggling.agreed.take().is_none() || option == 7);
        }
    }

    #[test]
    fn executed_range_matches_the_request_and_is_within_the_export(
        requests in vec((0..3_u16, 0..9_u16, -4..20_i64, -4..20_i32), 0..100),
        read_only: bool,
    ) {
        let agreed = Negotiated { offer: offer(read_only), structured: true, allocation: true };
        for (flags, kind, offset, length) in requests {
            let bytes = fields!(0x2560_9513_u32, flags, kind, 7_u64, offset * 256, length * 256);
            if let Some(request) = Request::parse(&bytes).filter(|request| request.command != Command::Io(IoOp::Flush))
                && let Ok((lba, blocks)) = request.check(&agreed, 8)
            {
                prop_assert_eq!((lba * 2, blocks * 2), (offset as u64, length as u64));
                prop_assert!(blocks > 0 && lba + blocks <= 8 && (!read_only || [0, 7].contains(&kind)));
            }
        }
    }
}
