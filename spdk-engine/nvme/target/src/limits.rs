//! Limits for hosts and for unauthenticated connections (`addax_nvmf_set_limits`). Control core only.
//!
//! *Invariants.* Only authorized hosts count against the connection limits. Unauthenticated connections are in the
//! [`Pools`] instead. Accepting is never rate-limited: a flood would fill the kernel's backlog, and the kernel would
//! then drop the connections of hosts too.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;

use engine_reactor::driver::{NANOS_PER_S, Nanos};
use engine_reactor::listener::Pool;
pub use engine_rpc::nvme::ConnectionLimits;

/// Connections that have not completed a Connect command.
pub const CONNECTING_MAX: usize = 1024;
/// Connections of the agents that watch this node.
const PROBES_MAX: usize = 256;
/// Connections that have completed a Connect command and have yet to authenticate, in each of their two pools.
pub const AUTHENTICATING_MAX: usize = 1024;
/// Unauthenticated discovery controllers.
pub const DISCOVERY_MAX: usize = 256;
/// Allowed burst of discovery commands, as the number of seconds that they would take at the rate limit.
const BURST_S: Nanos = 2;
/// Maximum pause of a discovery controller. Without it, a flood would keep its source address blocked long after it
/// ends.
const PAUSE_NS_MAX: Nanos = NANOS_PER_S;
/// A listener accepts in batches if more than this many unauthorized connections arrive within a second.
const STORM: u32 = 50;

/// The unauthenticated connections of all listeners. Each stage has its own pool, so that a flood of idle connections
/// does not evict a host that is authenticating, even at the same address.
pub struct Pools {
    pub connecting: Rc<Pool>,
    pub authenticating: Rc<Pool>,
    /// Authenticating connections that have presented the host ID of a host that authenticated earlier.
    pub known: Rc<Pool>,
    pub discovery: Rc<Pool>,
    /// Connections that have completed a probe.
    pub probes: Rc<Pool>,
}

impl Default for Pools {
    fn default() -> Self {
        Self {
            connecting: Pool::new("NVMe/TCP", CONNECTING_MAX),
            authenticating: Pool::new("NVMe/TCP authentication", AUTHENTICATING_MAX),
            known: Pool::new("NVMe/TCP authentication of known hosts", AUTHENTICATING_MAX),
            discovery: Pool::new("NVMe/TCP discovery", DISCOVERY_MAX),
            probes: Pool::new("probes", PROBES_MAX),
        }
    }
}

/// Counts the connection permits of a listener.
#[derive(Debug, Default)]
pub struct Permits(Rc<()>);

/// A connection permit, released on drop.
#[derive(Debug)]
pub struct Permit {
    _of: Rc<()>,
}

impl Permits {
    /// Issues a permit, unless `most` are already in use.
    pub fn take(&self, most: u32) -> Option<Permit> {
        is_below_limit(Rc::strong_count(&self.0) - 1, most).then(|| Permit { _of: Rc::clone(&self.0) })
    }
}

/// Whether `count` is below the limit. A limit of 0 means unlimited.
pub fn is_below_limit(count: usize, most: u32) -> bool {
    most == 0 || count < most as usize
}

/// A rate limiter per source address. Each command advances the source's virtual time by one interval. The source must
/// wait while that time is more than `BURST_S` ahead of the clock.
#[derive(Debug, Default)]
pub struct SourceRateLimiter(RefCell<HashMap<Option<IpAddr>, Nanos>>);

impl SourceRateLimiter {
    /// Counts a command, and returns how long the source has to wait before the next.
    pub fn spend(&self, source: Option<IpAddr>, now: Nanos, per_second: u32) -> Nanos {
        let mut sources = self.0.borrow_mut();
        if !sources.contains_key(&source) {
            sources.retain(|_, spent_until| *spent_until > now);
        }
        let spent_until = sources.entry(source).or_default();
        let interval = NANOS_PER_S.checked_div(per_second.into()).unwrap_or(0);
        let burst_end = now + BURST_S * NANOS_PER_S;
        *spent_until = (now.max(*spent_until) + interval).min(burst_end + PAUSE_NS_MAX);
        spent_until.saturating_sub(burst_end)
    }
}

/// The current second, and the connections that a listener has accepted in it and not authorized.
#[derive(Debug, Default)]
pub struct Arrivals(Cell<(Nanos, u32)>);

impl Arrivals {
    /// Counts an accepted connection.
    pub fn accepted(&self, now: Nanos) {
        self.0.set((now / NANOS_PER_S, self.count(now).saturating_add(1)));
    }

    /// Discounts a connection that was authorized.
    pub fn authorized(&self) {
        self.0.update(|(second, count)| (second, count.saturating_sub(1)));
    }

    /// Whether connections arrive so often that they should be accepted in batches. Each wake-up of the control core
    /// takes CPU time from I/O.
    pub fn is_stormy(&self, now: Nanos) -> bool {
        self.count(now) > STORM
    }

    fn count(&self, now: Nanos) -> u32 {
        let (second, count) = self.0.get();
        if second == now / NANOS_PER_S { count } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_storm_counts_unauthorized_connections_and_ends_with_its_second() {
        let arrivals = Arrivals::default();
        (0..=STORM).for_each(|_| arrivals.accepted(0));
        assert!(arrivals.is_stormy(1) && !arrivals.is_stormy(NANOS_PER_S));
        arrivals.authorized();
        assert!(!arrivals.is_stormy(1));
    }

    #[test]
    fn each_source_is_rate_limited_separately() {
        let pace = SourceRateLimiter::default();
        let mut now = 0;
        let mut count = 0;
        while now < 10 * NANOS_PER_S {
            now += pace.spend(Some([127, 0, 0, 2].into()), now, 100).max(1_000_000);
            count += 1;
        }
        assert_eq!(count, 1200);
        assert_eq!(pace.spend(Some([127, 0, 0, 1].into()), now, 100), 0);
        assert_eq!(SourceRateLimiter::default().spend(None, 0, 0), 0);
        assert_eq!((0..100_000).map(|_| pace.spend(None, now, 100)).max(), Some(PAUSE_NS_MAX));
    }
}
