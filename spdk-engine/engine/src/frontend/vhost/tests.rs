//! Tests of chains, rings and in-flight tracking against a simulated driver, both well-behaved and hostile.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use nix::sys::eventfd::{EfdFlags, EventFd};
use proptest::prelude::*;
use virtio_queue::desc::split::Descriptor;
use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

use super::blk::{Answer, Chain, ChainRequest, EVENT_IDX, FLUSH};
use super::inflight::{Inflight, RING_BYTES};
use super::message::Message;
use super::ring::{self, Setup};
use super::*;
use crate::bdev::IoOp;
use crate::frontend::Request;
use crate::reactor::CoreId;
use crate::testing::disk::Medium;
use crate::testing::{World, uuid};

const NEXT: u16 = 1;
const WRITE: u16 = 2;
const INDIRECT: u16 = 4;

const SIZE: u16 = 16;
const AVAILABLE: u64 = 0x400;
const USED: u64 = 0x800;
const HEADER: u64 = 0x1000;
const DATA: u64 = 0x2000;
const END: u64 = 0x10000;

/// Two adjacent regions whose boundary is inside the first data buffer.
fn memory() -> GuestMemoryMmap {
    GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 0x3000), (GuestAddress(0x3000), END as usize - 0x3000)]).unwrap()
}

fn area() -> GuestMemoryMmap {
    GuestMemoryMmap::from_ranges(&[(GuestAddress(0), RING_BYTES as usize)]).unwrap()
}

type Raw = (u64, u32, u16, u16);

fn put_table(memory: &GuestMemoryMmap, first: u16, table: &[Raw]) {
    for (index, (address, bytes, flags, next)) in (u64::from(first)..).zip(table.iter().copied()) {
        memory.write_obj(Descriptor::new(address, bytes, flags, next), GuestAddress(index * 16)).unwrap();
    }
}

/// Writes a header, followed by a range.
fn put_header(memory: &GuestMemoryMmap, at: u64, words: [u64; 4]) {
    memory.write_slice(&words.map(u64::to_le_bytes).concat(), GuestAddress(at)).unwrap();
}

fn walk(table: &[Raw], words: [u64; 4]) -> Result<ChainRequest, &'static str> {
    let memory = memory();
    put_table(&memory, 0, table);
    put_header(&memory, HEADER, words);
    Chain::walk(&memory, GuestAddress(0), SIZE, 0).map(|chain| chain.parsed_request(&memory, false))
}

#[test]
fn requests_are_understood_however_they_are_framed() {
    let io = |op, sector, bytes| ChainRequest::Io(Request { op, sector, bytes, durable: false });
    let status = (DATA, 1, WRITE, 0);
    let with = |bytes| vec![(HEADER, bytes, NEXT, 1), status];
    let split = vec![(HEADER, 3, NEXT, 2), (DATA, 8193, WRITE, 0), (HEADER + 3, 13, NEXT, 3), (0, 0, NEXT, 1)];
    let indirect = vec![(16, 32, INDIRECT, 0), (HEADER, 16 + 512, NEXT, 1), status];
    let failed = ChainRequest::Refused(Answer::Failed);
    let unsupported = ChainRequest::Refused(Answer::Unsupported);
    for (table, words, parsed_request) in [
        (split.clone(), [0, 9, 0, 0], io(IoOp::Read, 9, 8192)),
        (indirect, [1, 9, 0, 0], io(IoOp::Write { fua: false }, 9, 512)),
        (with(16), [4, 9, 0, 0], io(IoOp::Flush, 0, 0)),
        (split.clone(), [8, 0, 0, 0], ChainRequest::Serial),
        (with(32), [11, 0, 5, 2], io(IoOp::Unmap, 5, 1024)),
        (with(32), [13, 0, 5, 2 | 1 << 32], io(IoOp::WriteZeroes, 5, 1024)),
        (with(32), [11, 0, 5, 2 | 1 << 32], unsupported),
        (with(48), [11, 0, 5, 2], unsupported),
        (with(16), [99, 0, 0, 0], unsupported),
        (with(32), [13, 0, 5, u32::MAX.into()], failed),
        (with(15), [4, 0, 0, 0], failed),
        (with(16 + 512), [0, 0, 0, 0], failed),
        (split, [1, 0, 0, 0], failed),
    ] {
        assert_eq!(walk(&table, words), Ok(parsed_request), "{table:?} {words:?}");
    }
}

#[test]
fn hostile_chains_are_refused() {
    let header = (HEADER, 16, NEXT, 1);
    for (table, says) in [
        (vec![header, (DATA, 512, NEXT, 0)], "loops"),
        (vec![(16, 16, INDIRECT, 0), (DATA, 0, NEXT, 0)], "loops"),
        (vec![(HEADER, 16, NEXT, SIZE)], "beyond its table"),
        (vec![(16, 16, INDIRECT, 0), header], "beyond its table"),
        (vec![(16, 0, INDIRECT, 0)], "beyond its table"),
        (vec![(0, 16, INDIRECT, 0)], "nested"),
        (vec![(16, 32, INDIRECT | NEXT, 1)], "chained"),
        (vec![(16, 33, INDIRECT, 0)], "odd size"),
        (vec![(END - 16, 32, INDIRECT, 0)], "outside"),
        (vec![header, (END - 1, 2, WRITE, 0)], "outside"),
        (vec![header, (u64::MAX, 2, WRITE, 0)], "outside"),
        (vec![header, (DATA, u32::MAX, WRITE, 0)], "outside"),
        (vec![(DATA, 1, WRITE | NEXT, 1), (HEADER, 16, 0, 0)], "after a writable"),
        (vec![(HEADER, 16, 0, 0)], "no room"),
        (vec![header, (DATA, 0, WRITE, 0)], "no room"),
    ] {
        let error = walk(&table, [0; 4]).unwrap_err();
        assert!(error.contains(says), "{table:?}: {error}");
    }
}

proptest! {
    #[test]
    fn no_table_leads_out_of_memory(
        table in prop::collection::vec((prop_oneof![9 => 0..256_u64, 1 => any::<u64>()], 0..80_u32, 0..5_u16, 0..5_u16), 4),
        kind in 0..14_u64,
        rest in any::<[u64; 3]>(),
    ) {
        let memory = memory();
        put_header(&memory, 128, [kind, rest[0], rest[1], rest[2]]);
        put_table(&memory, 0, &table);
        if let Ok(chain) = Chain::walk(&memory, GuestAddress(0), SIZE, 0) {
            chain.parsed_request(&memory, true);
            let inside = |at: GuestAddress, range: std::ops::Range<usize>| at.0 + range.len() as u64 <= END;
            prop_assert!(chain.status.0 < END && chain.writable.visit(0, chain.writable.bytes() as usize, inside));
        }
    }

    #[test]
    fn no_message_that_needs_a_descriptor_passes_without(request in 0..45_u32, body in prop::collection::vec(any::<u8>(), 0..48)) {
        let parsed = Message::parse(request, &body, Vec::new());
        prop_assert!(parsed.is_none() || ![12, 21, 32].contains(&request));
    }

    /// Each event either takes a head that is not open, or performs some of the completion steps of an open one and
    /// then crashes.
    #[test]
    fn the_inflight_log_is_exact_after_a_crash_at_any_step(events in prop::collection::vec((0..SIZE, 0..4_u8), 0..80)) {
        let area = area();
        let mut open = Vec::new();
        let mut used = u16::MAX - 5;
        prop_assert_eq!(Inflight::new(area.clone(), 0).recover(SIZE, used).unwrap(), None);
        for (head, steps) in events {
            let mut notes = Inflight::new(area.clone(), 0);
            prop_assert_eq!(notes.recover(SIZE, used).unwrap(), Some(open.clone()));
            if !open.contains(&head) {
                notes.taken(head).unwrap();
                open.push(head);
                continue;
            }
            if steps > 0 {
                notes.answering(head).unwrap();
            }
            if steps > 1 {
                used = used.wrapping_add(1);
                open.retain(|other| *other != head);
            }
            if steps > 2 {
                notes.answered(head, used).unwrap();
            }
        }
    }
}

/// An engine with one ring, over a disk and a guest that outlive it.
struct Rig {
    world: World,
    device_handle: Rc<DeviceHandle>,
}

impl Rig {
    fn start(medium: &Arc<Medium>, memory: &GuestMemoryMmap, area: Option<&GuestMemoryMmap>) -> Self {
        let mut world = World::new(1, crate::bdev::qos::register);
        world.add_disk("D", medium);
        world.ok("addax_set_qos", json!({ "name": "D", "limits": { "w_ios_per_sec": 1 } }));
        let app = world.app.clone();
        let device_handle =
            world.run(async move { DeviceHandle::new(&app, "test", "D", false, &[CoreId(1)]).await }).unwrap();
        let mut queue = Queue::new(SIZE).unwrap();
        queue.try_set_avail_ring_address(GuestAddress(AVAILABLE)).unwrap();
        queue.try_set_used_ring_address(GuestAddress(USED)).unwrap();
        queue.set_ready(true);
        // QEMU does the same after its back end crashes.
        queue.set_next_avail(used(memory).len() as u16);
        let kick = Arc::new(File::from(OwnedFd::from(EventFd::from_flags(EfdFlags::EFD_NONBLOCK).unwrap())));
        let memory = memory.clone();
        let inflight = area.map(|area| Inflight::new(area.clone(), 0));
        let setup = Setup { memory, queue, kick, call: None, inflight, features: FLUSH | EVENT_IDX, serial: [0; 20] };
        ring::start(&world.core(1), device_handle.port, 0, setup);
        Self { world, device_handle }
    }

    fn stop(&mut self) -> Option<u16> {
        let port = self.device_handle.port;
        let core = self.world.core(0);
        self.world
            .run(async move { core.call_async(CoreId(1), move |on| ring::stop(on.clone(), port, 0)).await })
            .unwrap()
    }
}

/// Submits one-block requests, given as type and block, with heads 0, 2, 4… Each status byte follows the request's data
/// or header.
fn offer(memory: &GuestMemoryMmap, requests: &[(u64, u64)], heads: &[u16]) {
    for (number, (kind, lba)) in (0_u16..).zip(requests.iter().copied()) {
        let at = DATA + 0x2000 * u64::from(number);
        let head = 2 * number;
        put_header(memory, at, [kind, lba * 8, 0, 0]);
        memory.write_slice(&[number as u8 + 1; 4097], GuestAddress(at + 16)).unwrap();
        let readable = if kind == 1 { 16 + 4096 } else { 16 };
        put_table(
            memory,
            head,
            &[(at, readable, NEXT, head + 1), (at + u64::from(readable), 4113 - readable, WRITE, 0)],
        );
    }
    let ring = [&[0, heads.len() as u16], heads].concat();
    memory.write_slice(zerocopy::IntoBytes::as_bytes(&ring[..]), GuestAddress(AVAILABLE)).unwrap();
}

/// The entries of the used ring, as head and length.
fn used(memory: &GuestMemoryMmap) -> Vec<[u32; 2]> {
    let count: u16 = memory.read_obj(GuestAddress(USED + 2)).unwrap();
    (0..count.into()).map(|index: u64| memory.read_obj(GuestAddress(USED + 4 + 8 * index)).unwrap()).collect()
}

#[test]
fn out_of_order_completions_are_neither_lost_nor_repeated_after_a_restart() {
    let medium = Medium::new(uuid(1), 4096, 8);
    let memory = memory();
    let area = area();
    medium.put(7, &[9; 4096]);
    offer(&memory, &[(0, 7), (1, 0), (1, 1), (1, 2), (0, 7)], &[2, 4, 6, 0, 8]);
    let mut first = Rig::start(&medium, &memory, Some(&area));
    first.world.until(|| used(&memory).len() == 3);
    drop(first);
    assert_eq!(used(&memory), [[2, 1], [0, 4097], [8, 4097]]);

    let mut second = Rig::start(&medium, &memory, Some(&area));
    second.world.until(|| used(&memory).len() == 5);
    second.world.rounds(10_000);
    assert_eq!((&used(&memory)[3..], medium.count.load(Relaxed)), (&[[4, 1], [6, 1]][..], 5));
    assert_eq!(second.stop(), Some(5));
    assert!(medium.blocks(0..3) == [[2; 4096], [3; 4096], [4; 4096]].concat());
    let mut read = [0; 4097];
    memory.read_slice(&mut read, GuestAddress(DATA + 16)).unwrap();
    assert!(read[..4096] == [9; 4096] && read[4096] == Answer::Done as u8);
}

#[test]
fn a_stop_leaves_logged_requests_and_completes_unlogged_ones() {
    for (area, answered) in [(Some(area()), 1), (None, 3)] {
        let medium = Medium::new(uuid(1), 4096, 8);
        let memory = memory();
        offer(&memory, &[(1, 0), (1, 1), (1, 2)], &[0, 2, 4]);
        let mut rig = Rig::start(&medium, &memory, area.as_ref());
        rig.world.until(|| !used(&memory).is_empty());
        assert_eq!(rig.stop(), Some(3));
        rig.world.rounds(20_000);
        assert_eq!(used(&memory).len(), answered);
    }
}

#[test]
fn a_ring_that_breaks_the_rules_takes_no_more() {
    for heads in [&[0, 0, 2][..], &[0, SIZE, 2], &[0, 5, 2], &[0; 17]] {
        let medium = Medium::new(uuid(1), 4096, 8);
        let memory = memory();
        offer(&memory, &[(0, 0), (0, 1)], heads);
        let mut rig = Rig::start(&medium, &memory, Some(&area()));
        rig.world.rounds(100);
        assert_eq!(used(&memory).len(), usize::from(heads.len() == 3), "{heads:?}");
    }
}

#[test]
fn memory_beyond_the_end_of_its_file_is_refused() {
    let map = |offset, bytes| sys::map(sys::sealed_memory(8192).unwrap(), offset, bytes, 0).is_ok();
    assert_eq!([map(4096, 4096), map(4096, 8192), map(4096, u64::MAX)], [true, false, false]);
}
