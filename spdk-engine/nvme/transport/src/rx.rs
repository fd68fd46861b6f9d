//! Input buffer of one connection. Many PDUs are parsed per receive, and the data of small writes is passed on without
//! a copy.
//!
//! *Invariants.* The unread bytes are contiguous, and after [`Input::space`] there is always space for the rest of the
//! largest capsule. At most `SPARES` + 1 buffers exist. When shared slices pin all the other buffers, the next slice
//! is copied instead ([`Input::part`]). So a slow device pins a bounded amount of memory, whatever the host sends.

use addax_hugepages::{Buf, BufPool, BufSlice, Intake};
use engine_bdev::buffer_for_copy;
use engine_rpc::nvme::IN_CAPSULE_BYTES;
use nvme_wire::pdu::MAX_HEADER_SIZE;

/// Maximum bytes of a capsule in addition to its data: header, padding to the largest alignment, digests.
pub const CAPSULE_OVERHEAD_MAX: usize = MAX_HEADER_SIZE + 4 + 128 + 4;
/// Bytes of a buffer: four of the largest command capsules.
pub const INPUT_BYTES: usize = 66 << 10;
/// Minimum free space: the largest capsule.
const ROOM_MIN: usize = IN_CAPSULE_BYTES as usize + CAPSULE_OVERHEAD_MAX;
/// Number of buffers in addition to the current one.
const SPARES: usize = 3;

/// Bytes received and not parsed yet.
#[derive(Debug)]
pub struct Input {
    buffer: Intake,
    head: usize,
    tail: usize,
    /// Earlier buffers, held or free.
    spares: Vec<Intake>,
}

impl Input {
    pub fn with_room() -> Self {
        Self::of(INPUT_BYTES)
    }

    /// An input buffer of zero capacity.
    pub fn empty() -> Self {
        Self::of(0)
    }

    fn of(bytes: usize) -> Self {
        Self { buffer: Intake::new(bytes), head: 0, tail: 0, spares: Vec::new() }
    }

    /// The bytes that have been received and not parsed.
    pub fn unread(&self) -> &[u8] {
        self.buffer.bytes(self.head, self.tail)
    }

    /// Marks the first `count` unread bytes as parsed.
    pub fn consume(&mut self, count: usize) {
        self.head = (self.head + count).min(self.tail);
    }

    /// Discards all unread bytes.
    pub fn clear(&mut self) {
        self.head = self.tail;
    }

    /// Consumes `to` unread bytes and returns the range `from..to` of them. The result shares the input buffer, or is
    /// copied if too many buffers are already pinned. The bytes must be consumed here because [`Self::unread`] cannot
    /// borrow shared bytes.
    pub fn part(&mut self, from: usize, to: usize, pool: Option<&BufPool>) -> BufSlice {
        let from = self.head + from;
        let to = self.head + to;
        self.head = to;
        if self.has_spare() {
            return self.buffer.share(from, to);
        }
        let bytes = self.buffer.bytes(from, to);
        let copy = pool.map_or_else(|| Buf::alloc_unpooled(bytes.len()), |pool| buffer_for_copy(pool, bytes.len()));
        copy.copy_from(bytes, 0);
        copy.into_slice()
    }

    fn has_spare(&self) -> bool {
        self.spares.len() < SPARES || self.spares.iter().any(|s| !s.is_held())
    }

    /// The free space for the next receive.
    pub fn space(&mut self) -> &mut [u8] {
        if self.head == self.tail && self.head > 0 && self.buffer.restart() {
            self.head = 0;
            self.tail = 0;
        }
        if self.buffer.len() - self.tail < ROOM_MIN {
            self.make_room();
        }
        self.buffer.room(self.tail)
    }

    fn make_room(&mut self) {
        let unread = self.tail - self.head;
        if !self.buffer.restart_with(self.head, self.tail) {
            let free = self.spares.iter_mut().position(|s| s.restart());
            let mut next = match free {
                Some(index) => self.spares.swap_remove(index),
                // Slices are shared only while another buffer is available, so this stays within the limit.
                None => Intake::new(self.buffer.len()),
            };
            next.room(0)[..unread].copy_from_slice(self.unread());
            self.spares.push(std::mem::replace(&mut self.buffer, next));
        }
        self.head = 0;
        self.tail = unread;
    }

    /// Records that `count` bytes were written to [`Self::space`].
    pub fn filled(&mut self, count: usize) {
        self.tail = (self.tail + count).min(self.buffer.len());
    }
}

#[cfg(test)]
mod tests {
    use addax_hugepages::{ClassConfig, MapPolicy, PoolConfig};
    use proptest::prelude::*;

    use super::*;

    fn pool() -> BufPool {
        let class = |bytes| ClassConfig { bytes, count: 4 };
        BufPool::new(PoolConfig { small: class(8192), large: class(135_168), policy: MapPolicy::plain() }).unwrap()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        /// A slice keeps its contents regardless of how long it is held and how the stream is split, and the number of
        /// buffers stays bounded.
        #[test]
        fn parts_keep_their_bytes(records in prop::collection::vec((1..=ROOM_MIN, 0usize..100), 1..100), cut in 1usize..70_000) {
            let pool = pool();
            let mut input = Input::with_room();
            let stream: Vec<u8> = (0..records.iter().map(|r| r.0).sum()).map(|i: usize| (i / 3 + i % 251) as u8).collect();
            let mut fed = 0;
            let mut at = 0;
            let mut held = Vec::new();
            for (index, (len, hold)) in records.into_iter().enumerate() {
                while input.unread().len() < len {
                    let space = input.space();
                    prop_assert!(space.len() >= ROOM_MIN);
                    let count = space.len().min(cut).min(stream.len() - fed);
                    space[..count].copy_from_slice(&stream[fed..fed + count]);
                    input.filled(count);
                    fed += count;
                }
                held.push((index + hold, at, input.part(0, len, Some(&pool))));
                at += len;
                for (_, from, part) in &held {
                    prop_assert_eq!(part.to_vec(), &stream[*from..*from + part.len()]);
                }
                held.retain(|h| h.0 > index);
                prop_assert!(input.spares.len() <= SPARES);
            }
        }
    }
}
