//! How fast a rebuild may go: what hosts notice of it decides, and a limit.
//!
//! *What it is.* Copy windows begin at least a *gap* apart. The gap is learned from how long host commands take:
//! - of commands during which nothing was copied, the latency that one in a hundred exceeds is followed (reads and changes
//!   apart): what hosts are used to;
//! - each command that met a copy and took more than [`WORSE_PERCENT`] of that widens the gap by a quarter; any other narrows it
//!   so little that the two are in balance when one in two hundred is that slow.
//!
//! So the gap settles where the latency that one in a hundred exceeds is at most doubled. While hosts are silent there is no
//! gap. While they are not, windows are small, and copying pauses now and then to see what they are used to. [`GAP_MAX`] bounds the gap: a rebuild
//! always ends, and a volume that lacks a copy for long is the greater evil. A limit in bytes per second, which the node gives,
//! holds besides, for silent hosts too.
//!
//! *Invariants.* Nothing here decides what is copied or in which order, only when a window may begin. Time that goes
//! backwards changes nothing.
//!
//! *When things fail.* Commands that failed or waited for a swap are samples like others: a slow rebuild does not
//! lengthen what they wait for.

use crate::events::{Nanos, Op};

const MS: Nanos = 1_000_000;
/// How long a command has to take, in percent of the usual, to count against the rebuild. Less than the 200 that hosts are
/// promised: the usual is learned between copies, and up to a fifth too high.
const WORSE_PERCENT: Nanos = 150;
/// The gap that the first slow command leads to; one below is none.
const GAP_MIN: Nanos = MS / 10;
/// The widest gap: with [`BUSY_WINDOW_BYTES`], 16 MiB/s.
const GAP_MAX: Nanos = 4 * MS;
/// Bytes of a window while hosts are not silent. A command that waits in its socket while the core moves a window is in no sample,
/// so only the size bounds that wait.
const BUSY_WINDOW_BYTES: u64 = 64 << 10;
/// Hosts that begin nothing for so long are silent.
const SILENT: Nanos = 100 * MS;
/// So often what hosts are used to is looked at, at least, and for so long.
const LOOK_EVERY: Nanos = 500 * MS;
const LOOK_FOR: Nanos = 20 * MS;
/// Enough commands without a copy to look no longer.
const LOOKS: u32 = 32;

/// The latency that one command in a hundred exceeds.
#[derive(Debug, Clone, Copy, Default)]
struct Usual {
    ns: Nanos,
    seen: u32,
}

impl Usual {
    /// Follows it in steps of an eighth: up with what exceeds it, down by a 99th of that with the rest.
    fn note(&mut self, took: Nanos) {
        self.seen = self.seen.saturating_add(1);
        if took > self.ns {
            // Until there is anything to go by: the slowest.
            self.ns = if self.seen <= LOOKS { took } else { self.ns + self.ns / 8 };
        } else {
            self.ns -= self.ns / (8 * 99);
        }
    }

    /// `None` until enough was seen.
    fn known(&self) -> Option<Nanos> {
        (self.seen >= LOOKS).then_some(self.ns)
    }
}

/// A host command under way.
#[derive(Debug, Clone, Copy, Default)]
struct Began {
    at: Nanos,
    /// Windows that had begun then, and whether one was under way.
    windows: u64,
    met: bool,
    live: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    is_on: bool,
    /// Bytes in a second; 0: no limit.
    limit: u64,
    began: Vec<Began>,
    live: u32,
    reads: Usual,
    changes: Usual,
    gap: Nanos,
    /// When the last window began, the least time to the next by the limit, and how many have begun.
    last: Nanos,
    limit_gap: Nanos,
    windows: u64,
    /// Something is copied.
    copying: bool,
    /// When a window that has to wait may begin.
    pub(crate) waits: Option<Nanos>,
    /// When a host last began or ended something.
    heard: Nanos,
    /// When it was last known what hosts are used to; the look under way since.
    looked: Nanos,
    looking: Option<Nanos>,
    looks: u32,
}

impl Pace {
    pub(crate) fn new(is_on: bool) -> Self {
        Self { is_on, ..Self::default() }
    }

    /// Bytes that may be copied in a second; 0: any number.
    pub(crate) fn set_limit(&mut self, bytes: u64) {
        self.limit = bytes;
        self.limit_gap = 0;
    }

    /// Whether there is something to copy. What was seen of host commands before is of no use any more when there is again:
    /// they may have ended unseen.
    pub(crate) fn set_copying(&mut self, now: Nanos, copying: bool) {
        self.waits = None;
        if copying && !self.copying {
            self.began.clear();
            (self.live, self.looking, self.looked, self.heard) = (0, None, now, now);
        }
        self.copying = copying;
    }

    /// A host command has come; it meets a window that is under way.
    pub(crate) fn host_began(&mut self, now: Nanos, slot: u32, met: bool) {
        if !self.is_on || !self.copying {
            return;
        }
        let slot = slot as usize;
        if self.began.len() <= slot {
            self.began.resize(slot + 1, Began::default());
        }
        self.live += u32::from(!self.began[slot].live);
        self.began[slot] = Began { at: now, windows: self.windows, met, live: true };
        self.heard = now;
    }

    /// It is answered.
    pub(crate) fn host_done(&mut self, now: Nanos, slot: u32, op: Op) {
        let Some(began) = self.began.get_mut(slot as usize).filter(|b| b.live).map(std::mem::take) else { return };
        self.live -= 1;
        self.heard = now;
        let took = now.saturating_sub(began.at);
        let usual = match op {
            Op::Read => &mut self.reads,
            Op::Flush => return, // Takes as long as what was written before it.
            _ => &mut self.changes,
        };
        let met = began.met || began.windows != self.windows;
        if !met {
            usual.note(took);
            self.looks += 1;
            if self.looks >= LOOKS {
                (self.looks, self.looked, self.looking) = (0, now, None);
            }
        }
        let Some(usual) = usual.known() else { return };
        if met && took > usual.saturating_mul(WORSE_PERCENT) / 100 {
            self.gap = (self.gap + self.gap / 4).clamp(GAP_MIN, GAP_MAX);
        } else {
            self.gap -= (self.gap / 800).max(1).min(self.gap);
            if self.gap < GAP_MIN / 2 {
                self.gap = 0;
            }
        }
    }

    fn is_silent(&self, now: Nanos) -> bool {
        self.live == 0 && now >= self.heard.saturating_add(SILENT)
    }

    /// Most bytes of a window that begins now.
    pub(crate) fn window_bytes(&self, now: Nanos) -> u64 {
        if !self.is_on || self.is_silent(now) { u64::MAX } else { BUSY_WINDOW_BYTES }
    }

    /// Whether a window may begin now; if not, when to ask again.
    pub(crate) fn may_begin(&mut self, now: Nanos) -> Result<(), Nanos> {
        let by_limit = self.last.saturating_add(self.limit_gap);
        if self.limit > 0 && now < by_limit {
            return Err(by_limit);
        }
        if !self.is_on || self.is_silent(now) {
            self.looking = None;
            return Ok(());
        }
        let by_gap = self.last.saturating_add(self.gap);
        if now < by_gap {
            return Err(by_gap);
        }
        if now >= self.looked.saturating_add(LOOK_EVERY) {
            let since = *self.looking.get_or_insert(now);
            let until = since.saturating_add(LOOK_FOR);
            if now < until {
                return Err(until);
            }
            // What was not seen now may be seen next time.
            (self.looking, self.looked, self.looks) = (None, now, 0);
        }
        Ok(())
    }

    /// A window of so many bytes begins.
    pub(crate) fn began(&mut self, now: Nanos, bytes: u64) {
        // Several at once count as one after another, so that the limit holds over any time.
        let ahead = self.last.saturating_add(self.limit_gap);
        self.last = if self.limit > 0 && self.limit_gap > 0 { now.max(ahead) } else { now };
        let gap = u128::from(bytes) * 1_000_000_000 / u128::from(self.limit.max(1));
        self.limit_gap = if self.limit == 0 { 0 } else { Nanos::try_from(gap).unwrap_or(Nanos::MAX) };
        self.windows += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: Nanos = 1000;
    const WINDOW: u64 = 1 << 20;

    /// A volume: a host that does one read after another, each of `quick` alone and longer by `load` for each window that
    /// began within the last 2 ms; copies begin whenever they may. Gives windows, and all latencies with copies.
    fn run(pace: &mut Pace, from: Nanos, span: Nanos, quick: Nanos, load: Nanos) -> (u64, Vec<Nanos>) {
        pace.set_copying(from, true);
        let (mut now, mut windows, mut took) = (from, Vec::<Nanos>::new(), Vec::new());
        let (mut ends, mut done) = (0, 0);
        while now < from + span {
            let busy = windows.iter().filter(|at| now < **at + 2 * MS).count() as Nanos;
            if ends <= now {
                if ends > 0 {
                    pace.host_done(now, 0, Op::Read);
                }
                let latency = quick + load * busy + (now / 7919) % (quick / 10);
                pace.host_began(now, 0, !windows.is_empty());
                took.push(latency);
                ends = now + latency;
            }
            let ended = windows.iter().take_while(|at| **at + 2 * MS <= now).count();
            windows.drain(..ended);
            if windows.len() < 4 && pace.may_begin(now).is_ok() {
                pace.began(now, WINDOW);
                windows.push(now);
                done += 1;
            }
            now += 20 * US;
        }
        (done, took)
    }

    fn exceeded_by_one_in_a_hundred(mut took: Vec<Nanos>) -> Nanos {
        took.sort_unstable();
        took[took.len() * 99 / 100]
    }

    #[test]
    fn what_one_in_a_hundred_exceeds_is_followed() {
        let mut usual = Usual::default();
        assert_eq!(usual.known(), None);
        let spread = |i: u64| 100 * US + i * 7919 % 1000 * US;
        (0..20_000).for_each(|i| usual.note(spread(i)));
        let known = usual.known().unwrap();
        assert!((1000 * US..1300 * US).contains(&known), "{known}: 99 in 100 take up to 1090 us");
        (0..50_000).for_each(|i| usual.note(spread(i) / 10));
        let known = usual.known().unwrap();
        assert!((95 * US..135 * US).contains(&known), "{known}");
    }

    #[test]
    fn copies_that_hosts_do_not_notice_go_at_full_speed() {
        let mut pace = Pace::new(true);
        let (windows, _) = run(&mut pace, MS, 5000 * MS, 400 * US, 0);
        // 4 at a time, 2 ms each, less the looks: 20 in 520 ms.
        assert!(windows > 9000, "{windows}");
    }

    #[test]
    fn copies_that_hosts_notice_are_slowed_down_until_they_do_not() {
        let mut pace = Pace::new(true);
        // One window at a time is not noticed; two are.
        run(&mut pace, MS, 5000 * MS, 400 * US, 150 * US);
        let (windows, took) = run(&mut pace, 5000 * MS, 20_000 * MS, 400 * US, 150 * US);
        let p99 = exceeded_by_one_in_a_hundred(took);
        assert!(p99 <= 2 * 440 * US, "{p99} with {windows} windows");
        assert!(windows > 8000, "one at a time is 10 000 windows: {windows}");
        assert_eq!(pace.window_bytes(25_000 * MS), BUSY_WINDOW_BYTES);
        // The host falls silent: all of it at once.
        pace.host_done(25_000 * MS, 0, Op::Read);
        assert_eq!(pace.window_bytes(25_000 * MS + SILENT), u64::MAX);
        for i in 0..100 {
            assert_eq!(pace.may_begin(25_000 * MS + SILENT + i), Ok(()));
            pace.began(25_000 * MS + SILENT + i, WINDOW);
        }
    }

    #[test]
    fn copies_that_hosts_always_notice_go_on_at_the_least_speed() {
        let mut pace = Pace::new(true);
        run(&mut pace, MS, 5000 * MS, 400 * US, 5000 * US);
        let (windows, _) = run(&mut pace, 5000 * MS, 10_000 * MS, 400 * US, 5000 * US);
        let least = 10_000 * MS / GAP_MAX;
        assert!((least * 9 / 10..least * 13 / 10).contains(&windows), "{windows}: the least is {least}");
    }

    #[test]
    fn a_refusal_names_a_later_time_at_which_it_ends() {
        let mut pace = Pace::new(true);
        pace.gap = GAP_MAX;
        pace.set_copying(MS, true);
        pace.host_began(MS, 0, false);
        pace.began(MS, WINDOW);
        let (mut now, mut refused) = (2 * MS, 0);
        while let Err(at) = pace.may_begin(now) {
            assert!(at > now);
            (now, refused) = (at, refused + 1);
        }
        assert_eq!((now, refused), (MS + GAP_MAX, 1));
        // With a look in between it is a little later, and still ends.
        let mut now = LOOK_EVERY * 3;
        while let Err(at) = pace.may_begin(now) {
            assert!(at > now);
            now = at;
        }
        assert_eq!(now, LOOK_EVERY * 3 + LOOK_FOR);
    }

    #[test]
    fn a_limit_holds_without_hosts_and_however_many_windows_begin_at_once() {
        let mut pace = Pace::new(false);
        pace.set_limit(100 << 20);
        let (mut now, mut bytes) = (MS, 0);
        while now < 2001 * MS {
            match pace.may_begin(now) {
                Ok(()) => {
                    pace.began(now, WINDOW);
                    bytes += WINDOW;
                }
                Err(at) => now = at,
            }
        }
        assert!((199 << 20..=201 << 20).contains(&bytes), "{bytes}");
        pace.set_limit(0);
        assert_eq!(pace.may_begin(now), Ok(()));
    }

    #[test]
    fn without_it_nothing_waits() {
        let mut pace = Pace::new(false);
        pace.set_copying(1, true);
        pace.host_began(1, 0, true);
        pace.began(1, WINDOW);
        pace.host_done(1000 * MS, 0, Op::Read);
        assert_eq!(pace.may_begin(1000 * MS), Ok(()));
    }
}
