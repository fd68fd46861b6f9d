//! The election of a share's server, as a pure function that every node evaluates for itself.
//!
//! *Rules.* A node claims a share that has clients but no server, or whose server's heartbeat has stopped. Less suitable
//! nodes wait longer, so the most suitable one usually wins. A cordoned server stops only after another node has offered
//! to take over. A server releases the share after it has unmounted the volume, or has failed to do so in time.
//!
//! *Invariants.* Every write is a compare-and-swap. Durations come from the node's own monotonic clock. Data safety does
//! not depend on them, because the volume's epoch fences a replaced server.
//!
//! # Example: the server is partitioned
//!
//! 1. Node `a` serves the share, and its heartbeat stops. Node `b` serves no share, and node `c` serves two.
//! 2. After 12 s, `b` writes itself into the status. Node `c` would have waited 14 s, and now sees a new heartbeat.
//! 3. Node `b` reads its own claim, and starts a server.
//! 4. Node `a` returns, and finds that the status names `b`. It stops its server, and then forgets it.

use std::time::Duration;

use addax_api::share_manager::ShareState;
use addax_api::{ShareManager, ShareManagerStatus};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// Time without a heartbeat after which another node takes over.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(12);
/// Delay of a claim by a node that is cordoned or whose last attempt failed.
const PENALTY: Duration = Duration::from_secs(10);
/// Maximum delay of a claim, in seconds, because of the other shares that the node serves.
const MAX_LOAD_DELAY: u64 = 3;

/// State of this node's server for a share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Absent,
    Starting,
    Running(Report),
    Stopping,
    /// The server has ended after a requested stop.
    Stopped,
    /// The server has failed or is stuck. The text describes the failure.
    Failed(String),
}

/// The part of the status that a running server determines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub port: u16,
    pub clients: Vec<String>,
    pub size: i64,
    pub message: String,
}

/// This node's view of a share.
#[derive(Clone, Debug, Default)]
pub struct Local<'a> {
    pub node: &'a str,
    pub phase: Phase,
    /// Time since the heartbeat last changed.
    pub silence: Duration,
    /// Time since the share has had clients.
    pub demand: Duration,
    pub is_ready: bool,
    pub is_cordoned: bool,
    pub is_exiting: bool,
    pub has_passphrase: bool,
    pub has_failed: bool,
    /// Number of shares that the node serves.
    pub load: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Wait,
    Start,
    Stop,
    /// Discards the ended server, so that the node can claim the share again.
    Forget,
    Write(ShareManagerStatus),
}

pub fn is_wanted(share: &ShareManager) -> bool {
    !share.spec.clients.is_empty() && share.metadata.deletion_timestamp.is_none()
}

pub fn decide(share: Option<&ShareManager>, local: &Local<'_>) -> Step {
    let status = share.and_then(|share| share.status.clone()).unwrap_or_default();
    match (share, &local.phase) {
        (Some(share), _) if status.node_id == local.node => as_server(share, status, local),
        (_, Phase::Starting | Phase::Running(_)) => Step::Stop,
        (_, Phase::Stopped | Phase::Failed(_)) => Step::Forget,
        (Some(share), Phase::Absent) if local.is_ready && !local.is_exiting => as_standby(share, status, local),
        _ => Step::Wait,
    }
}

fn as_server(share: &ShareManager, old: ShareManagerStatus, local: &Local<'_>) -> Step {
    let must_stop = !is_wanted(share) || local.is_exiting || (local.is_cordoned && !old.successor.is_empty());
    let successor = if local.is_cordoned { old.successor.clone() } else { String::new() };
    let kept = ShareManagerStatus { draining: local.is_cordoned, successor, clients: Vec::new(), ..old.clone() };
    let new = match local.phase.clone() {
        // A share without clients is also started, because the server removes what its predecessor left behind.
        Phase::Absent => return Step::Start,
        Phase::Starting | Phase::Running(_) if must_stop => return Step::Stop,
        Phase::Starting => ShareManagerStatus { state: ShareState::Starting, ..kept },
        Phase::Running(Report { port, clients, size, message }) => {
            ShareManagerStatus { state: ShareState::Running, port, clients, size, message, ..kept }
        }
        Phase::Stopping => ShareManagerStatus { state: ShareState::Stopped, ..kept },
        Phase::Stopped => ShareManagerStatus::default(),
        Phase::Failed(message) => ShareManagerStatus { message, ..ShareManagerStatus::default() },
    };
    if new == old && local.silence < HEARTBEAT_INTERVAL {
        return Step::Wait;
    }
    Step::Write(ShareManagerStatus { heartbeat: old.heartbeat.saturating_add(1), ..new })
}

fn as_standby(share: &ShareManager, old: ShareManagerStatus, local: &Local<'_>) -> Step {
    if is_wanted(share) && share.spec.encrypted && !local.has_passphrase {
        return Step::Wait;
    }
    let penalties = u32::from(local.is_cordoned) + u32::from(local.has_failed);
    let delay = PENALTY * penalties + Duration::from_secs(local.load.min(MAX_LOAD_DELAY));
    let is_due = match old.node_id.is_empty() {
        true => is_wanted(share) && local.silence.min(local.demand) >= delay,
        false => local.silence >= HEARTBEAT_TIMEOUT + delay,
    };
    if is_due {
        Step::Write(ShareManagerStatus {
            state: ShareState::Starting,
            node_id: local.node.to_owned(),
            heartbeat: old.heartbeat.saturating_add(1),
            message: old.message,
            ..ShareManagerStatus::default()
        })
    } else if old.draining && old.successor.is_empty() && penalties == 0 {
        Step::Write(ShareManagerStatus { successor: local.node.to_owned(), ..old })
    } else {
        Step::Wait
    }
}

#[cfg(test)]
mod tests {
    use addax_api::ShareManagerSpec;

    use super::*;

    fn node(node: &str, phase: Phase, seconds: u64) -> Local<'_> {
        let silence = Duration::from_secs(seconds);
        Local { node, phase, silence, demand: Duration::MAX, is_ready: true, ..Local::default() }
    }

    fn running() -> Phase {
        Phase::Running(Report { clients: vec!["c".into()], ..Report::default() })
    }

    #[track_caller]
    fn write(share: &mut ShareManager, local: &Local<'_>) -> ShareManagerStatus {
        let Step::Write(status) = decide(Some(share), local) else { panic!("{local:?} does not write") };
        share.status.insert(status).clone()
    }

    fn served_by_a() -> ShareManager {
        let clients = [("c".to_owned(), Default::default())].into();
        let mut share = ShareManager::new("v", ShareManagerSpec { clients, ..ShareManagerSpec::default() });
        write(&mut share, &node("a", Phase::Absent, 0));
        assert_eq!(decide(Some(&share), &node("a", Phase::Absent, 0)), Step::Start);
        write(&mut share, &node("a", running(), 0));
        assert!(share.admits("c"));
        share
    }

    #[test]
    fn a_silent_server_is_replaced_and_stops_when_it_returns() {
        let mut share = served_by_a();
        assert_eq!(decide(Some(&share), &node("a", running(), 2)), Step::Wait);
        assert_eq!(write(&mut share, &node("a", running(), 3)).heartbeat, 3);
        assert_eq!(decide(Some(&share), &node("b", Phase::Absent, 11)), Step::Wait);
        assert_eq!(write(&mut share, &node("b", Phase::Absent, 12)).node_id, "b");
        assert!(!share.admits("c"));
        assert_eq!(decide(Some(&share), &node("a", running(), 0)), Step::Stop);
        assert_eq!(decide(Some(&share), &node("a", Phase::Stopping, 99)), Step::Wait);
        assert_eq!(decide(None, &node("b", running(), 0)), Step::Stop);
    }

    #[test]
    fn unsuitable_nodes_claim_later_or_never() {
        let mut share = served_by_a();
        share.spec.encrypted = true;
        assert_eq!(write(&mut share, &node("a", Phase::Failed("failed".into()), 0)).message, "failed");
        let best = Local { has_passphrase: true, ..node("b", Phase::Absent, 0) };
        for (local, expected) in [
            (best.clone(), Some(0)),
            (Local { load: 50, ..best.clone() }, Some(3)),
            (Local { has_failed: true, ..best.clone() }, Some(10)),
            (Local { is_cordoned: true, ..best.clone() }, Some(10)),
            (Local { is_ready: false, ..best.clone() }, None),
            (Local { is_exiting: true, ..best.clone() }, None),
            (Local { has_passphrase: false, ..best.clone() }, None),
        ] {
            let after = |seconds: &u64| Local { silence: Duration::from_secs(*seconds), ..local.clone() };
            assert_eq!((0..99).find(|at| decide(Some(&share), &after(at)) != Step::Wait), expected, "{local:?}");
        }
    }

    #[test]
    fn a_cordoned_server_continues_until_it_has_a_successor() {
        let mut share = served_by_a();
        let cordoned = |name, phase| Local { is_cordoned: true, ..node(name, phase, 0) };
        assert!(write(&mut share, &cordoned("a", running())).draining);
        assert_eq!(decide(Some(&share), &cordoned("a", running())), Step::Wait);
        assert_eq!(decide(Some(&share), &cordoned("b", Phase::Absent)), Step::Wait);
        assert_eq!(write(&mut share, &node("b", Phase::Absent, 0)).successor, "b");
        assert_eq!(decide(Some(&share), &cordoned("a", running())), Step::Stop);
        assert_eq!(write(&mut share, &cordoned("a", Phase::Stopping)).node_id, "a");
        write(&mut share, &cordoned("a", Phase::Stopped));
        assert_eq!(write(&mut share, &node("b", Phase::Absent, 0)).node_id, "b");
    }

    #[test]
    fn a_share_without_clients_is_released_even_if_its_node_is_lost() {
        let mut share = served_by_a();
        share.spec.clients.clear();
        assert_eq!(decide(Some(&share), &node("a", running(), 0)), Step::Stop);
        write(&mut share, &node("b", Phase::Absent, 12));
        assert_eq!(write(&mut share, &node("b", Phase::Stopped, 0)).node_id, "");
        assert_eq!(decide(Some(&share), &node("b", Phase::Absent, 99)), Step::Wait);
    }
}
