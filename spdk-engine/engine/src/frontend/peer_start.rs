//! Refuses the peers of a Unix socket that were running before the device's contents changed (ADR 55). A virtual machine
//! reconnects by itself, and its cache would corrupt the new contents.
//!
//! *Invariant.* A peer whose start time cannot be read is refused. That includes TCP peers, and processes outside this PID
//! namespace.

use std::cell::Cell;

use crate::nvmf::log_limit::LogLimit;
use crate::reactor::Core;
use crate::reactor::net::Source;

/// The reason for a refusal, for the log and for the client.
pub const REFUSAL: &str = "this process was running before the volume was reverted, restored, used elsewhere or lost writes, \
    so its cache may be outdated; power the virtual machine off and start it again";
/// The unit of times in procfs, which is the same on all architectures that the engine supports.
const TICK_MS: u64 = 10;

/// The last peer that was logged. A refused peer usually retries every second.
#[derive(Default)]
struct LastRefused(Cell<Option<Source>>);

/// Whether the peer of `socket` started before `min_start_ms`, in milliseconds since the boot. Logs a refusal.
pub fn is_refused(core: &Core, socket: &str, peer: Source, min_start_ms: Option<u64>) -> bool {
    if min_start_ms.is_none_or(|limit| started_since(peer, limit)) {
        return false;
    }
    if core.local(LastRefused::default).0.replace(Some(peer)) != Some(peer)
        && let Some(left_out) = core.local(LogLimit::default).allow(core.now())
    {
        tracing::warn!(socket, ?peer, left_out, "refused a client: {REFUSAL}");
    }
    true
}

fn started_since(peer: Source, min_start_ms: u64) -> bool {
    let Source::Process(pid) = peer else { return false };
    started_at(pid).is_some_and(|ticks| ticks >= min_start_ms / TICK_MS)
}

/// Returns the start time of a process in ticks since the boot, or `None` if the process is invisible or has exited.
pub fn started_at(pid: i32) -> Option<u64> {
    start_ticks(&std::fs::read(format!("/proc/{pid}/stat")).ok()?)
}

/// Returns field 22 of a process's `stat` file, unless it is a zombie. The second field is its name, which may contain any bytes.
fn start_ticks(stat: &[u8]) -> Option<u64> {
    let after_name = stat.rsplit(|byte| *byte == b')').next()?;
    let mut fields = std::str::from_utf8(after_name).ok()?.split_whitespace();
    fields.next().filter(|state| *state != "Z")?;
    fields.nth(18)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_forge_the_start_time() {
        let stat = b"7 (a) 9 \xff) S 1 7 7 0 -1 4194560 10 0 0 0 1 2 0 0 20 0 1 0 4242 100 5\n";
        assert_eq!(start_ticks(stat), Some(4242));
        assert_eq!(start_ticks(b"7 (a) S 1"), None);
        assert_eq!(start_ticks(b"7 (a) Z 1 7 7 0 -1 4194560 10 0 0 0 1 2 0 0 20 0 1 0 4242 100 5\n"), None);
    }

    #[test]
    fn only_a_visible_process_that_started_late_enough_is_accepted() {
        let this = Source::Process(nix::unistd::getpid().as_raw());
        assert!(started_since(this, 0) && !started_since(this, u64::MAX));
        assert!(!started_since(Source::Process(0), 0) && !started_since(Source::Unknown, 0));
    }
}
