//! Tests of the parsers with almost valid input. The integration tests cover real clients.

use proptest::collection::vec;
use proptest::prelude::*;

use super::handshake::{Haggling, Security};
use super::tls::parse_keys;
use super::wire::{Command, Negotiated, Offer, Reader, Request, fields};
use crate::bdev::IoOp;

fn offer(read_only: bool) -> Offer {
    Offer { name: String::new(), bytes: 8 * 512, block_size: 512, read_only, trims: true, bytes_max: None }
}

#[test]
fn required_tls_hides_exports_and_discards_earlier_options() {
    let offers = [offer(false)];
    let go = fields!(0_u32, 0_u16);
    let kind = |haggling: &mut Haggling, option, data: &[u8]| {
        haggling.answer(option, data, &offers).get(12..16).map(|kind| Reader(kind).u32().unwrap())
    };
    let mut required = Haggling::new(false, Security::Required);
    for option in [3, 6, 7, 8, 9, 10, 99] {
        assert_eq!(kind(&mut required, option, &go), Some(0x8000_0005), "{option}");
    }
    assert_eq!((kind(&mut required, 1, &[]), &required.agreed), (None, &None));
    assert_eq!(kind(&mut Haggling::new(false, Security::None), 5, &[]), Some(0x8000_0001));

    let mut offered = Haggling::new(false, Security::Offered);
    assert_eq!([8, 5, 5].map(|option| kind(&mut offered, option, &[])), [Some(1), Some(1), Some(0x8000_0003)]);
    kind(&mut offered, 7, &go);
    assert!(!offered.agreed.unwrap().structured);
}

#[test]
fn key_files_are_validated_and_never_echoed() {
    let digits = "0123456789abcdef".repeat(2);
    let keys = parse_keys(format!("alice:{digits}\n\na:b:{}\r\n", digits.to_uppercase()).as_bytes()).unwrap();
    assert_eq!(format!("{keys:?}"), "[Key(alice), Key(a:b)]");
    assert!(keys.iter().all(|key| key.secret[6..10] == [0xCD, 0xEF, 0x01, 0x23]));
    for wrong in [String::new(), format!(":{digits}"), format!("a:{digits}0"), format!("a:{digits}xx"), "a:0123".into()]
    {
        assert!(parse_keys(wrong.as_bytes()).is_err_and(|error| !error.contains("0123")), "{wrong}");
    }
}

proptest! {
    #[test]
    fn every_option_gets_whole_replies_with_one_end(
        options in vec((2..12_u32, vec(prop_oneof![9 => Just(0), 1 => any::<u8>()], 0..14)), 0..20),
    ) {
        let mut haggling = Haggling::new(false, Security::Offered);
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
