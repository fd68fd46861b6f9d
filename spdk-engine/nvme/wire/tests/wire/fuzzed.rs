//! Runs the fuzz targets without a fuzzer, on mutations of valid inputs seeded by `ADDAX_FUZZ_SEED`.
//! `ADDAX_FUZZ_INPUTS` is the number of inputs for PDUs and commands; the targets for whole pages get a fraction of it.

use fastrand::Rng;
use nvme_wire::ana::{AnaGroup, AnaLog};
use nvme_wire::discovery::{DiscoveryEntry, DiscoveryLog};
use nvme_wire::namespace::NamespaceIds;
use nvme_wire::pdu::{C2hData, H2cData, IcReq, R2t, TermError};
use nvme_wire::{Cqe, DISCOVERY_NQN, Link, Nqn, Pdu, Role, Sgl, Sqe, Status};

#[path = "../../fuzz/bodies/connect.rs"]
mod connect;
#[path = "../../fuzz/bodies/identify.rs"]
mod identify;
#[path = "../../fuzz/bodies/pdu.rs"]
mod pdu;
#[path = "../../fuzz/bodies/sqe.rs"]
mod sqe;

fn mutate(rng: &mut Rng, bytes: &mut Vec<u8>) {
    if bytes.is_empty() {
        return bytes.push(rng.u8(..));
    }
    // Lengths and counts are near the start.
    let reach = if rng.bool() { bytes.len() } else { bytes.len().min(26) };
    let at = rng.usize(..reach);
    match rng.u8(..16) {
        0 => bytes.truncate(at),
        1 => bytes.insert(at, rng.u8(..)),
        2 => drop(bytes.remove(at)),
        3 => bytes[at..].iter_mut().take(4).for_each(|byte| *byte = 0xFF),
        4..7 => bytes[at] = [0, 1, 0x7F, 0x80, 0xFF][rng.usize(..5)],
        7..10 => bytes[at] = bytes[at].wrapping_add_signed(rng.i8(-4..=4)),
        10..13 => bytes[at] ^= 1 << rng.u8(..8),
        _ => bytes[at] = rng.u8(..),
    }
}

/// Runs `body` on one in `part` of the inputs. Changes add up for a while, then another seed is taken.
fn fuzz(name: &str, part: u64, seeds: &[Vec<u8>], body: fn(&[u8])) {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let mut rng = Rng::with_seed(number("ADDAX_FUZZ_SEED", 0));
    let count = number("ADDAX_FUZZ_INPUTS", 100_000) / part;
    let mut input = seeds[0].clone();
    for _ in 0..count {
        if rng.u8(..4) == 0 {
            input.clone_from(&seeds[rng.usize(..seeds.len())]);
        }
        mutate(&mut rng, &mut input);
        assert!(std::panic::catch_unwind(|| body(&input)).is_ok(), "{name}: {input:02x?}");
    }
    println!("{name}: {count} inputs");
}

#[test]
fn pdus() {
    let mut seeds = Vec::new();
    // As the body reads its first byte: alignment, digests, and who receives.
    for options in (0..8).chain([0x18, 0x19, 0xFE, 0xFF]) {
        let request = IcReq {
            hpda: options >> 3,
            header_digest: options & 2 != 0,
            data_digest: options & 4 != 0,
            ..IcReq::default()
        };
        let mut host = Link::new(Role::Host);
        let mut controller = Link::new(Role::Controller);
        let response = controller.accept(&request, 131_072);
        host.established(&request, &response).unwrap();
        let command = |sgl| Pdu::CapsuleCmd(Sqe::new(1, 1, 1, sgl));
        let (sender, pdus) = if options & 1 == 0 {
            let data = Pdu::H2cData(H2cData { cid: 1, ttag: 1, datao: 0, datal: 512, last: true });
            (
                host,
                [(Pdu::IcReq(request), 0), (command(Sgl::NONE), 0), (command(Sgl::in_capsule(512)), 512), (data, 512)],
            )
        } else {
            let data = Pdu::C2hData(C2hData { cid: 1, datao: 0, datal: 512, last: true, success: true });
            let r2t = Pdu::R2t(R2t { cid: 1, ttag: 1, r2to: 0, r2tl: 512 });
            let answer = Pdu::CapsuleResp(Cqe::new(1, 0, Status::SUCCESS));
            (controller, [(Pdu::IcResp(response), 0), (answer, 0), (r2t, 0), (data, 512)])
        };
        let headers = pdus.iter().map(|(pdu, len)| sender.encode(pdu, *len));
        let headers = headers.chain([sender.encode_term(TermError::sequence(), &[0; 8])]);
        seeds.extend(headers.map(|header| [&[options, 40][..], &header].concat()));
    }
    fuzz("pdu", 1, &seeds, pdu::run);
}

#[test]
fn commands() {
    let entry = |opcode, nsid| {
        let header = Link::new(Role::Host).encode(&Pdu::CapsuleCmd(Sqe::new(opcode, 1, nsid, Sgl::transport(512))), 0);
        [&header[8..], &[0; 32]].concat()
    };
    let seeds: Vec<_> = (0..0x1A).map(|opcode| entry(opcode, 1)).chain((0..9).map(|kind| entry(0x7F, kind))).collect();
    fuzz("sqe", 1, &seeds, sqe::run);
}

#[test]
fn names() {
    let names =
        [DISCOVERY_NQN, "nqn.2014-08.org.nvmexpress:uuid:5c8a3f6e-0d4b-4f0e-9a43-6b1f0f2f7a01", "nqn.2026-11.io.a:b"];
    let seeds = names.map(|name| [name.as_bytes().to_vec(), [&[0; 18], name.as_bytes()].concat()]).concat();
    fuzz("connect", 20, &seeds, connect::run);
}

#[test]
fn pages() {
    let groups = (1..4).map(|id| AnaGroup { id, nsids: vec![id, id + 9], ..AnaGroup::default() }).collect();
    let entry = DiscoveryEntry::tcp(&Nqn::discovery(), "127.0.0.1:4420".parse().unwrap(), 0, 32);
    let ids = NamespaceIds { eui64: Some([1; 8]), nguid: Some([2; 16]), uuid: None, csi: Some(2) };
    let seeds = [
        AnaLog { change_count: 1, groups }.encode(false),
        entry.encode().to_vec(),
        DiscoveryLog { genctr: 1, entries: vec![entry] }.encode(),
        ids.encode()[..64].to_vec(),
        vec![1; 4096],
    ];
    fuzz("identify", 100, &seeds, identify::run);
}
