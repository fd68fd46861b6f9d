//! Compares the mean latency of a replica with that of its peers, over one window of time.
//!
//! The mean, unlike the median, shows a link that loses packets, and it is what limits a host's I/O rate. The
//! *reference* is the mean of the slowest replica in the fastest majority of the peers. A replica is therefore never
//! slow merely because one peer, such as the local one, is fast, nor if half of the replicas are as slow as it is.
//!
//! *Invariants.* The functions are pure. A replica is slow only if it exceeds the reference by a factor, by an absolute
//! amount, and for enough I/O to delay a host noticeably.

use crate::events::Nanos;

/// Factor by which a replica must exceed the reference to be slow.
pub(crate) const SLOW_FACTOR: u64 = 4;
/// Factor that applies to a replica that was slow before, so that one near the limit does not leave and return in turn.
pub(crate) const STILL_SLOW_FACTOR: u64 = 2;
/// Number of I/Os below which a mean is not compared.
pub(crate) const SAMPLES_MIN: u64 = 4;
/// Difference in latency that is never significant.
const EXCESS_MIN_NS: Nanos = 500_000;
/// Difference in latency that the network can explain, if the reference is the local replica.
const EXCESS_OVER_LOCAL_MIN_NS: Nanos = 25_000_000;
/// The excess latencies must add up to the window's duration divided by this value.
const DELAY_DIVISOR: u64 = 10;

/// Completed I/Os of one kind on one leg.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) count: u64,
    total_ns: Nanos,
    /// The part of the total for which the replica has made the I/Os wait for their share of its disk.
    queued_ns: Nanos,
}

impl Tally {
    /// Adds an I/O. The sums cannot overflow within a window, so the fast path does not check them.
    #[inline(always)]
    pub(crate) fn add(&mut self, latency: Nanos) {
        self.count = self.count.wrapping_add(1);
        self.total_ns = self.total_ns.wrapping_add(latency);
    }

    /// Adds the time for which an outstanding I/O has waited so far. It is not a sample until it completes. On a
    /// replica that queues I/O, only the completion tells how much of that time counts.
    pub(crate) fn add_wait(&mut self, waited: Nanos) {
        self.total_ns = self.total_ns.saturating_add(waited);
        if self.queued_ns > 0 {
            self.exclude(waited);
        }
    }

    /// Excludes time for which an I/O was queued. It still counts where the replica is a peer, whose queue shows that it is saturated.
    pub(crate) fn exclude(&mut self, queued: Nanos) {
        self.queued_ns = self.queued_ns.saturating_add(queued);
    }

    /// Returns the mean latency, or `None` if there are too few samples.
    pub(crate) fn mean(self) -> Option<Nanos> {
        (self.count >= SAMPLES_MIN).then(|| self.total_ns / self.count)
    }
}

/// The mean latency of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Peer {
    pub(crate) mean: Nanos,
    pub(crate) local: bool,
}

/// The latency with which a replica is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reference {
    pub(crate) mean: Nanos,
    /// The only peer is the local replica. Such a comparison may be reported, but never justifies an ejection.
    pub(crate) is_local_only: bool,
}

impl Reference {
    /// Returns the reference among `peers`, of which `majority` would have to serve the volume by themselves.
    pub(crate) fn of(peers: &mut [Peer], majority: usize) -> Option<Self> {
        peers.sort_unstable();
        let fastest = &peers[..majority.max(2).min(peers.len())];
        Some(Self { mean: fastest.last()?.mean, is_local_only: fastest.iter().all(|peer| peer.local) })
    }
}

/// The result of a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finding {
    /// There were too few samples, or too little I/O for the difference to matter.
    Unknown,
    Normal {
        reference: Reference,
    },
    Slow {
        mean: Nanos,
        reference: Reference,
    },
}

/// Compares the I/O that a replica has completed in `elapsed` with the reference.
pub(crate) fn compare(own: Tally, reference: Option<Reference>, factor: u64, elapsed: Nanos) -> Finding {
    let own = Tally { total_ns: own.total_ns.saturating_sub(own.queued_ns), ..own };
    let (Some(mean), Some(reference)) = (own.mean(), reference) else { return Finding::Unknown };
    let excess = mean.saturating_sub(reference.mean);
    let excess_min = if reference.is_local_only { EXCESS_OVER_LOCAL_MIN_NS } else { EXCESS_MIN_NS };
    if mean < reference.mean.saturating_mul(factor) || excess < excess_min {
        Finding::Normal { reference }
    } else if excess.saturating_mul(own.count) < elapsed / DELAY_DIVISOR {
        Finding::Unknown
    } else {
        Finding::Slow { mean, reference }
    }
}
