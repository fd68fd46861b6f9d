//! The data of a write that the lvstore's owner core performs.
//!
//! The lvstore computes checksums from a byte slice, which shared I/O buffers cannot provide, so the submitting core copies the
//! data once. If the data is in a pool buffer, the disk receives that buffer, and the owner core copies nothing.
//!
//! *Invariants.* A payload is borrowed while it is registered, so a slice at its address has its content.

use std::cell::RefCell;
use std::collections::BTreeMap;

use addax_hugepages::{BufPool, BufSlice};

/// See the module documentation.
#[derive(Debug)]
pub struct Payload {
    bytes: Vec<u8>,
    /// The same bytes in a pool buffer. Other memory may belong to a guest, which can change it at any time.
    pooled: Option<BufSlice>,
}

impl Payload {
    /// Captures at most `len` bytes of the buffers.
    pub fn new(pool: &BufPool, bufs: &[BufSlice], len: usize) -> Self {
        let mut bytes = Vec::with_capacity(len);
        for buf in bufs {
            let at = bytes.len();
            bytes.resize(len.min(at + buf.len()), 0);
            buf.copy_to(0, &mut bytes[at..]);
        }
        let pooled = bufs.first().filter(|buf| buf.len() == len && pool.owns(buf.buf())).cloned();
        Self { bytes, pooled }
    }
}

/// The pool buffers of the payloads that are being written, by the address of their copies.
#[derive(Default)]
pub struct Payloads(RefCell<BTreeMap<usize, BufSlice>>);

/// Keeps a payload registered.
pub struct Registered<'a> {
    payloads: &'a Payloads,
    bytes: &'a [u8],
}

impl Payloads {
    /// Lets [`Self::find`] recognize the bytes of a payload until the result is dropped.
    pub fn register<'a>(&'a self, payload: &'a Payload) -> Registered<'a> {
        self.0.borrow_mut().extend(payload.pooled.clone().map(|buf| (payload.bytes.as_ptr().addr(), buf)));
        Registered { payloads: self, bytes: &payload.bytes }
    }

    /// Returns a pool buffer with the content of `bytes`, if they are part of a registered payload.
    pub fn find(&self, bytes: &[u8]) -> Option<BufSlice> {
        let address = bytes.as_ptr().addr();
        let payloads = self.0.borrow();
        let (start, buf) = payloads.range(..=address).next_back()?;
        let range = address - start..address - start + bytes.len();
        (range.end <= buf.len()).then(|| buf.slice(range))
    }
}

impl Registered<'_> {
    /// The data to write.
    pub fn bytes(&self) -> &[u8] {
        self.bytes
    }
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.payloads.0.borrow_mut().remove(&self.bytes.as_ptr().addr());
    }
}

#[cfg(test)]
mod tests {
    use addax_hugepages::{Buf, MapPolicy, PoolConfig};

    use super::*;

    #[test]
    fn only_a_registered_pool_buffer_is_written_without_a_copy() {
        let pool = BufPool::new(PoolConfig { policy: MapPolicy::plain(), ..PoolConfig::default() }).unwrap();
        let bufs = [pool.take(8192).unwrap(), Buf::alloc_unpooled(8192)].map(Buf::into_slice);
        bufs[0].fill(1);
        bufs[1].fill(2);
        let payloads = Payloads::default();
        let payload = Payload::new(&pool, &bufs[..1], 8192);
        let registered = payloads.register(&payload);
        let part = payloads.find(&registered.bytes()[512..4096]).unwrap();
        assert_eq!((part.as_ptr(), part.len()), (bufs[0].slice(512..).as_ptr(), 3584));
        for (bufs, expected) in [(&bufs[1..], vec![2; 8192]), (&bufs[..], [vec![1; 8192], vec![2; 512]].concat())] {
            let other = Payload::new(&pool, bufs, expected.len());
            assert_eq!(other.bytes, expected);
            assert!(payloads.find(payloads.register(&other).bytes()).is_none());
        }
        drop(registered);
        assert!(payloads.find(&payload.bytes).is_none());
    }
}
