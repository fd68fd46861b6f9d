//! Tests of both ends against each other, and against an attacker between them. The guest tests cover interoperability
//! with Linux.

use proptest::prelude::*;

use super::controller::Transaction;
use super::group::Exchange;
use super::message::Message;
use super::*;

const SECRETS: [&str; 3] = [
    "DHHC-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:",
    "DHHC-1:01:YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmLUSf1H:",
    "DHHC-1:02:Y2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2Nj4kEcRw==:",
];

fn terms(host: usize, controller: Option<usize>) -> Terms {
    let secret = |which: usize| Secret::parse(SECRETS[which].as_bytes()).unwrap();
    Terms {
        hostnqn: "host".into(),
        subnqn: "subsystem".into(),
        host_secret: secret(host),
        controller_secret: controller.map(secret),
        algorithms: Algorithms { groups: vec![Group::Null], ..Algorithms::default() },
        concatenation: Concatenation::None,
    }
}

/// Returns the host's result, and whether the controller admits it. `wire` can modify each message, identified by its
/// number.
fn run(host: Terms, controller: Terms, wire: impl FnMut(usize, Vec<u8>) -> Vec<u8>) -> (Result<(), Failure>, bool) {
    let mut controller = Transaction::new(controller);
    (converse(host, &mut controller, wire).map(drop), controller.verdict() == Some(Ok(())))
}

/// Runs a transaction and returns the key that the host ends up with.
fn converse(
    host: Terms,
    controller: &mut Transaction,
    mut wire: impl FnMut(usize, Vec<u8>) -> Vec<u8>,
) -> Result<Option<Psk>, Failure> {
    controller.take(&wire(0, host::negotiate(&host, 7)));
    let (replied, reply) = host::reply(host, 7, &wire(1, controller.give()))?;
    controller.take(&wire(2, reply));
    let concluded = replied.conclude(&wire(3, controller.give()))?;
    if let Some(last) = concluded.last {
        controller.take(&wire(4, last));
    }
    Ok(concluded.generated)
}

fn intact(_: usize, bytes: Vec<u8>) -> Vec<u8> {
    bytes
}

#[test]
fn every_hash_and_group_works_unidirectionally_and_bidirectionally() {
    for (group, hash) in Group::ALL.into_iter().zip(Hash::ALL.into_iter().cycle()) {
        for back in [None, Some(2)] {
            let host = Terms { algorithms: Algorithms { hashes: vec![hash], groups: vec![group] }, ..terms(1, back) };
            let controller = Terms { algorithms: Algorithms::default(), ..terms(1, Some(2)) };
            assert_eq!(run(host, controller, intact), (Ok(()), true), "{hash:?} {group:?}");
        }
    }
}

#[test]
fn other_secrets_names_and_algorithms_fail() {
    let only = |hashes, groups| Terms { algorithms: Algorithms { hashes, groups }, ..terms(0, Some(1)) };
    for (controller, why) in [
        (terms(2, Some(1)), Failure::Failed),
        (terms(0, Some(2)), Failure::Failed),
        (terms(0, None), Failure::Failed),
        (Terms { subnqn: "another".into(), ..terms(0, Some(1)) }, Failure::Failed),
        (only(vec![], vec![Group::Null]), Failure::Hash),
        (only(vec![Hash::Sha256], vec![Group::Ffdhe2048]), Failure::Group),
    ] {
        assert_eq!(run(terms(0, Some(1)), controller, intact), (Err(why), false));
    }
}

#[test]
fn replayed_and_missing_responses_are_rejected() {
    let mut recorded = Vec::new();
    let record = |_, bytes: Vec<u8>| {
        recorded.push(bytes.clone());
        bytes
    };
    assert!(run(terms(0, Some(1)), terms(0, Some(1)), record).1);
    let bare = Message::Success1 { hash_bytes: 64, response: None }.encode(7);
    for (at, instead) in [(2, &recorded[2]), (2, &recorded[4]), (3, &recorded[3]), (3, &bare)] {
        let (host, admitted) =
            run(terms(0, Some(1)), terms(0, Some(1)), |n, bytes| if n == at { instead.clone() } else { bytes });
        assert!(host.is_err() && !admitted, "{at}");
    }
}

fn concatenating(concatenation: Concatenation, back: Option<usize>) -> Terms {
    let algorithms = Algorithms { groups: vec![Group::Null, Group::Ffdhe2048], ..Algorithms::default() };
    Terms { algorithms, concatenation, ..terms(0, back) }
}

#[test]
fn both_ends_generate_the_same_key_and_never_one_twice() {
    let mut keys = Vec::new();
    for (how, back) in [(Concatenation::New, None), (Concatenation::New, Some(1)), (Concatenation::Replace, None)] {
        let mut controller = Transaction::new(concatenating(how, Some(1)));
        let key = converse(concatenating(how, back), &mut controller, intact).unwrap().unwrap();
        assert_eq!(controller.generated(), Some(key.clone()));
        assert!(key.offer("host", "subsystem").unwrap().identity.starts_with("NVMe1G01 host subsystem "));
        assert!(!keys.contains(&key));
        keys.push(key);
    }
}

#[test]
fn key_generation_needs_a_request_permission_and_an_exchange() {
    let [none, new, replace] =
        [Concatenation::None, Concatenation::New, Concatenation::Replace].map(|how| concatenating(how, None));
    let mut controller = Transaction::new(new.clone());
    assert_eq!((converse(none.clone(), &mut controller, intact), controller.generated()), (Ok(None), None));
    let only = |hashes, groups| Terms { algorithms: Algorithms { hashes, groups }, ..new.clone() };
    for (controller, why) in [
        (none, Failure::Concatenation),
        (replace, Failure::Concatenation),
        (only(Hash::ALL.into(), vec![Group::Null]), Failure::Group),
        (only(vec![Hash::Sha512], Group::ALL.into()), Failure::Hash),
    ] {
        assert_eq!(run(new.clone(), controller, intact), (Err(why), false));
    }
    let stripped = |number, mut bytes: Vec<u8>| {
        if number == 0 {
            bytes[6] = 0;
        }
        bytes
    };
    assert_eq!(run(new.clone(), new, stripped), (Err(Failure::Failed), false));
}

#[test]
fn values_whose_powers_are_known_are_refused() {
    let exchange = Exchange::new(Group::Ffdhe2048).unwrap();
    let ending = |start: &[u8], last| exchange.shared(&[&start[..255], &[last]].concat()).is_ok();
    assert_eq!([0, 1, 2].map(|last| ending(&[0; 256], last)), [false, false, true]);
    assert_eq!([0xFD, 0xFE, 0xFF].map(|last| ending(&Group::Ffdhe2048.prime(), last)), [true, false, false]);
    assert!(exchange.shared(&[]).is_err());
}

#[test]
fn secrets_are_checked_and_never_shown() {
    let parse = |text: &str| Secret::parse(text.as_bytes()).map(|secret| format!("{secret:?}"));
    assert_eq!(parse(&format!("{}\n", SECRETS[0])).unwrap(), "Secret");
    assert_eq!(parse(&SECRETS[0].replace(":00:", ":04:")), Err(SecretError::Form));
    assert_eq!(parse(&SECRETS[0].replace(":Y", ":Z")), Err(SecretError::Checksum));
    assert_eq!(parse("DHHC-1:00:AAAAAAAA:"), Err(SecretError::Length(2)));
}

proptest! {
    #[test]
    fn tampering_cannot_replace_a_secret(
        changes in proptest::collection::vec((0..5_usize, 0..20_usize, prop_oneof![0..6_u8, any::<u8>()]), 0..4),
        cut in (0..15_usize, 0..200_usize),
        host_knows: bool,
    ) {
        let wire = |number, mut bytes: Vec<u8>| {
            for (_, at, value) in changes.iter().filter(|change| change.0 == number) {
                let at = at % bytes.len();
                bytes[at] = *value;
            }
            if cut.0 == number {
                bytes.resize(cut.1, 0);
            }
            bytes
        };
        let (host, admitted) = run(terms(usize::from(host_knows), Some(0)), terms(1, Some(2)), wire);
        prop_assert!(host.is_err() && (host_knows || !admitted));
    }
}

#[test]
fn the_cheapest_sufficient_group_is_chosen() {
    let best = |groups: &[Group]| Group::best(groups.iter().copied());
    assert_eq!(best(&Group::ALL), Some(Group::Ffdhe3072));
    assert_eq!(best(&[Group::Ffdhe8192, Group::Ffdhe2048]), Some(Group::Ffdhe8192));
    assert_eq!(best(&[Group::Ffdhe2048, Group::Null]), Some(Group::Ffdhe2048));
    assert_eq!(best(&[]), None);
}
