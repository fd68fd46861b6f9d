//! Lets threads that hash and compress blocks share a CPU with a data plane.
//!
//! *Why.* A low priority limits a thread's share of a CPU, but not the length of its turns. Once it runs, the kernel may
//! leave it on the CPU until the next timer tick, and host I/O on that CPU waits for milliseconds. A thread that has
//! called [`yield_cpu_often`] therefore ends its turns itself.
//!
//! *Invariant.* After a yield, the thread runs for a tenth of the time for which it was descheduled, up to [`TURN_MAX`].
//! Next to a CPU-bound task, yielding therefore leaves it about a tenth of the CPU.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The amount of data that is processed between two chances to yield. Hashing it takes less than [`TURN_MIN`].
const PIECE_BYTES: usize = 16 << 10;
const TURN_MIN: Duration = Duration::from_micros(50);
const TURN_MAX: Duration = Duration::from_millis(1);

thread_local! {
    /// The end of the thread's turn, or `None` if the thread does not yield.
    static TURN_END: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Makes the calling thread yield its CPU at short intervals whenever it hashes or compresses a block. Threads whose
/// work a host waits for should not call it.
pub fn yield_cpu_often() {
    TURN_END.set(Some(Instant::now()));
}

/// Splits `data` into small pieces, and yields the CPU before a piece if the thread's turn has ended.
pub(crate) fn pieces(data: &[u8]) -> impl Iterator<Item = &[u8]> {
    data.chunks(PIECE_BYTES).inspect(|_| yield_if_due())
}

fn yield_if_due() {
    let Some(end) = TURN_END.get() else { return };
    let before = Instant::now();
    if before >= end {
        std::thread::yield_now();
        let after = Instant::now();
        TURN_END.set(Some(after + turn_after(after - before)));
    }
}

/// Returns the length of the turn that follows a yield of the duration `away`.
fn turn_after(away: Duration) -> Duration {
    (away / 10).clamp(TURN_MIN, TURN_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_are_short_next_to_a_reactor_and_longer_next_to_a_cpu_bound_task() {
        let turn = |away| turn_after(Duration::from_micros(away)).as_micros();
        assert_eq!([0, 500, 4000, 1_000_000].map(turn), [50, 50, 400, 1000]);
    }

    #[test]
    fn pieces_cover_the_data_and_only_threads_that_ask_for_it_yield() {
        let data: Vec<u8> = (0..3 * PIECE_BYTES + 5).map(|index| (index % 251) as u8).collect();
        let run = move || {
            assert_eq!(pieces(&data).collect::<Vec<_>>().concat(), data);
            assert_eq!(TURN_END.get(), None);
            yield_cpu_often();
            let first = TURN_END.get();
            assert_eq!(pieces(&data).collect::<Vec<_>>().concat(), data);
            assert!(TURN_END.get() > first);
        };
        std::thread::spawn(run).join().expect("the thread succeeds");
    }
}
