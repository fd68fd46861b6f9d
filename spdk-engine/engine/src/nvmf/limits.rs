//! What hosts and strangers may have of the target (`addax_nvmf_set_limits`). Control core only.
//!
//! *Invariants.* Only who was let in counts against the limits of connections, so that no stranger can use them up. What strangers can
//! ask for, connections and discovery, is paced instead: a connection that is let in gives its turn back.

use std::cell::Cell;
use std::rc::Rc;

use serde::{Deserialize, Serialize};

use crate::reactor::driver::{NANOS_PER_S, Nanos};

/// Discovery controllers at once.
pub const DISCOVERY_MAX: usize = 256;
/// Turns that are saved up, in seconds of their rate.
const BURST_S: Nanos = 2;
/// Turns within a second beyond which there is a storm.
const STORM: u32 = 50;

/// The limits; 0 is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConnectionLimits {
    /// Admin and I/O queues of one host in one subsystem.
    pub connections_per_host: u32,
    /// Those of all hosts and subsystems at one address.
    pub connections_per_listener: u32,
    /// Connections at one address that are not let in; and commands of all discovery controllers.
    pub strangers_per_sec: u32,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self { connections_per_host: 1024, connections_per_listener: 65_536, strangers_per_sec: 1000 }
    }
}

/// The connections of a listener that were let in.
#[derive(Debug, Default)]
pub struct Seats(Rc<()>);

/// One of them, for as long as this is kept.
#[derive(Debug)]
pub struct Seat {
    _of: Rc<()>,
}

impl Seats {
    /// One more, unless there are `most`.
    pub fn take(&self, most: u32) -> Option<Seat> {
        has_room(Rc::strong_count(&self.0) - 1, most).then(|| Seat { _of: Rc::clone(&self.0) })
    }
}

/// Whether there may be one more than `count`.
pub fn has_room(count: usize, most: u32) -> bool {
    most == 0 || count < most as usize
}

/// A rate of turns, as a clock that says until when they are spent; it runs [`BURST_S`] ahead.
#[derive(Debug, Default)]
pub struct Pace {
    spent_until: Cell<Nanos>,
    /// The second of the last turn, and the turns in it.
    lately: Cell<(Nanos, u32)>,
}

fn interval(per_second: u32) -> Nanos {
    NANOS_PER_S.checked_div(per_second.into()).unwrap_or(0)
}

impl Pace {
    /// Takes a turn; how long to wait before the next.
    pub fn spend(&self, now: Nanos, per_second: u32) -> Nanos {
        self.lately.set((now / NANOS_PER_S, self.turns_lately(now).saturating_add(u32::from(per_second > 0))));
        self.spent_until.set(self.spent_until.get().max(now) + interval(per_second));
        self.spent_until.get().saturating_sub(now + BURST_S * NANOS_PER_S)
    }

    /// Whether turns are taken so often that it pays to gather them: each wake-up interrupts the I/O of a processor.
    pub fn is_stormy(&self, now: Nanos) -> bool {
        self.turns_lately(now) > STORM
    }

    fn turns_lately(&self, now: Nanos) -> u32 {
        let (second, turns) = self.lately.get();
        if second == now / NANOS_PER_S { turns } else { 0 }
    }

    /// Gives a turn back.
    pub fn refund(&self, per_second: u32) {
        self.lately.update(|(second, turns)| (second, turns.saturating_sub(1)));
        self.spent_until.update(|until| until.saturating_sub(interval(per_second)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Turns in ten seconds of one who never rests, and gets so many of every ten back.
    fn turns(refunded: usize) -> usize {
        let (pace, mut now, mut count) = (Pace::default(), 0, 0);
        while now < 10 * NANOS_PER_S {
            now += pace.spend(now, 100).max(1_000_000);
            if count % 10 < refunded {
                pace.refund(100);
            }
            count += 1;
        }
        count
    }

    #[test]
    fn a_storm_is_of_turns_that_are_kept_and_ends_with_its_second() {
        let pace = Pace::default();
        (0..=STORM).for_each(|_| _ = pace.spend(0, 1000));
        assert!(pace.is_stormy(1) && !pace.is_stormy(NANOS_PER_S));
        pace.refund(1000);
        assert!(!pace.is_stormy(1));
    }

    #[test]
    fn only_turns_that_are_kept_are_paced() {
        assert_eq!(turns(0), 1200);
        assert!((2390..=2410).contains(&turns(5)), "{}", turns(5));
        assert_eq!(turns(10), 10_000);
        assert_eq!(Pace::default().spend(0, 0), 0);
    }
}
