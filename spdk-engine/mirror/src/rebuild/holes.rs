//! Finds the ranges that are unallocated on a set of legs, so that background work can skip them (hosts wait for what
//! they touch, rule 36; ADR 81).
//!
//! One request per leg yields a *map* of [`HOLE_MAP_UNITS`] chunks. No range lock is taken, so no host waits for a map.
//! Instead, a map counts as data every range that was locked for a change when it was requested, and every later host
//! write. Any other write copies between legs, and cannot make legs differ that were equal.
//!
//! *Invariants.* At most [`MAPS_MAX`] maps exist. A map is dropped when one of its legs loses its connection.
//!
//! *Failures.* A leg that fails the request, or does not support it, has no holes in that map.

use std::ops::Range;

use crate::events::{Action, BlockRange, IoId, LegId, Op};
use crate::mirror::Mirror;
use crate::mirror::legs::{Leg, LegMask, Owner};
use crate::rebuild::block_set::BlockSet;
use crate::{HOLE_MAP_UNITS, LEGS_MAX};

/// Enough maps for every rebuild, the resync and the scrub.
const MAPS_MAX: usize = LEGS_MAX + 4;

#[derive(Debug)]
struct Map {
    id: u32,
    legs: LegMask,
    /// Legs that have not responded.
    awaited: LegMask,
    /// Blocks that may be allocated on any of the legs.
    data: BlockSet,
}

/// The maps, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Holes {
    maps: Vec<Map>,
    next_id: u32,
}

impl Holes {
    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.maps.is_empty()
    }

    fn map_at(&self, legs: LegMask, lba: u64) -> Option<&Map> {
        self.maps.iter().rfind(|map| map.legs == legs && map.data.span().contains(&lba))
    }

    /// Returns the first block after the start of `blocks` at which a hole of all `legs` may begin, or the end of `blocks`.
    pub(super) fn end_of_data(&self, legs: LegMask, blocks: Range<u64>) -> u64 {
        let map = self.map_at(legs, blocks.start).filter(|map| map.awaited.is_empty());
        let end = map.map(|map| map.data.first_absent(blocks.start..blocks.end.min(map.data.span().end)));
        end.filter(|end| *end > blocks.start).unwrap_or(blocks.end)
    }

    pub(crate) fn clear(&mut self) {
        self.maps.clear();
    }

    pub(crate) fn forget_leg(&mut self, leg: LegId) {
        self.maps.retain(|map| !map.legs.contains(leg));
    }

    pub(crate) fn note_write(&mut self, blocks: &Range<u64>) {
        self.maps.iter_mut().for_each(|map| map.data.insert(blocks.clone()));
    }
}

impl Mirror {
    /// Returns how many blocks from `lba` on are known to be unallocated on all of `legs`, with no write in flight.
    /// Returns `None` while a request is in flight; a full pass follows its completion.
    ///
    /// A hole may stem from a deallocation that is not durable, so it needs a flush like a copied block.
    pub(crate) fn hole_at(&mut self, legs: LegMask, lba: u64, out: &mut Vec<Action>) -> Option<u64> {
        let granule = u64::from(self.options.hole_blocks);
        let are_usable = !legs.is_empty() && legs.without(self.legs.mask(Leg::is_sendable)).is_empty();
        if granule == 0 || !are_usable || lba >= self.num_blocks {
            return Some(0);
        }
        if let Some(map) = self.copies.holes.map_at(legs, lba) {
            return map.awaited.is_empty().then(|| map.data.first_present(lba..map.data.span().end) - lba);
        }
        let maps = &mut self.copies.holes.maps;
        if maps.len() >= MAPS_MAX {
            maps.remove(maps.iter().position(|map| map.awaited.is_empty())?);
        }
        let length = granule * u64::from(HOLE_MAP_UNITS);
        let start = lba - lba % length;
        let end = self.num_blocks.min(start + length);
        let Ok(blocks) = u32::try_from(end - start) else { return Some(0) };
        let mut data = BlockSet::new(start..end, granule);
        self.locks.changing().for_each(|blocks| data.insert(blocks));
        let id = self.copies.holes.next_id;
        self.copies.holes.next_id = id.wrapping_add(1);
        maps.push(Map { id, legs, awaited: legs, data });
        let ids = self.record_sent(legs, Owner::Holes { map: id }, Op::Read, None);
        let range = BlockRange { lba: start, blocks };
        out.extend(legs.iter().map(|leg| Action::HoleIo { leg, io: ids.on(leg), range }));
        None
    }

    pub(crate) fn apply_holes(&mut self, leg: LegId, io: IoId, bits: &[u8], out: &mut Vec<Action>) {
        let Some(Owner::Holes { map }) = self.io.get(io, leg).map(|(_, entry)| entry.owner) else { return };
        self.hole_io_done(map, leg, bits);
        self.apply_leg_done(self.now, leg, io, Ok(()), out);
    }

    /// Records the holes of a leg, unless the leg has already responded.
    pub(crate) fn hole_io_done(&mut self, id: u32, leg: LegId, bits: &[u8]) {
        if let Some(map) = self.copies.holes.maps.iter_mut().find(|map| map.id == id && map.awaited.contains(leg)) {
            map.awaited.remove(leg);
            map.data.insert_all_except(bits);
        }
    }
}
