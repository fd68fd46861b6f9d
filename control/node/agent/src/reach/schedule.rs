//! Decides when to probe each peer, and what the outcomes mean. This module does no I/O and reads no clock.
//!
//! *Rules.*
//! - A watched peer is probed every [`WATCH_INTERVAL`]. All peers are probed in a *survey*: when a round is requested, when a
//!   watched peer is suspected, and every [`SURVEY_INTERVAL`].
//! - An unanswered probe is repeated every [`RETRY_INTERVAL`] on a new connection, while the earlier ones continue. Any
//!   response counts, so moderate packet loss does not make a peer unreachable.
//! - A peer is lost after [`MISSES_MAX`] probes without a response. Probes are counted instead of time, so a prober that was
//!   not running loses no peer.
//! - A loss is held back until the survey that it caused has ended. An isolated node thus loses all of its peers at once, and
//!   never reports that it has lost only an engine's node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use addax_api::reach::Link;

/// Interval for a watched peer that responds. These probes are the main cost of an idle node.
pub(super) const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Number of unanswered probes after which a peer is suspected.
const MISSES_SUSPECT: u32 = 2;
/// Number of unanswered probes after which a peer is lost.
const MISSES_MAX: u32 = 6;
/// Interval for a lost peer that is watched.
const LOST_WATCHED_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for a lost peer that is not watched.
const LOST_INTERVAL: Duration = Duration::from_secs(1);
const SURVEY_INTERVAL: Duration = Duration::from_secs(30);

/// A node to probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) address: SocketAddr,
    pub(super) is_watched: bool,
}

/// One probe. Times count from the origin of the prober's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Probe {
    pub(super) peer: String,
    pub(super) target: Target,
    started: Duration,
    round: u64,
}

/// The end of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The peer responded with a full-size frame.
    Answered,
    /// The peer's machine refused the connection.
    Refused,
    /// Nothing arrived in time, or there is no route.
    Silent,
    /// The failure says nothing about the path: the peer closed the connection, or this node lacks a resource.
    Inconclusive,
}

#[derive(Debug)]
struct Peer {
    target: Target,
    link: Option<Link>,
    due: Option<Duration>,
    /// Probes started since the last response.
    misses: u32,
    /// Start time and outcome of the most recently started probe that has ended.
    latest: (Duration, Outcome),
    /// The round of the latest probe.
    probed_round: u64,
    /// The latest round for which `link` is valid.
    completed_round: u64,
}

impl Peer {
    fn is_reached(&self) -> bool {
        self.link == Some(Link::Reached)
    }
}

/// The first multiple of [`WATCH_INTERVAL`] after `time`. Watched peers are probed at these times, so that one wakeup
/// serves all of them.
fn next_tick(time: Duration) -> Duration {
    let elapsed = time.as_nanos() % WATCH_INTERVAL.as_nanos();
    time + WATCH_INTERVAL - Duration::from_nanos(elapsed as u64)
}

/// The state of all peers.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    peers: BTreeMap<String, Peer>,
    round: u64,
    surveyed: Duration,
}

impl Schedule {
    /// Replaces the peers and the round. A peer whose address is unchanged keeps its state.
    pub(super) fn set(&mut self, targets: BTreeMap<String, Target>, round: u64, now: Duration) {
        self.peers.retain(|name, peer| targets.get(name).is_some_and(|target| target.address == peer.target.address));
        for (name, target) in targets {
            let peer = self.peers.entry(name).or_insert(Peer {
                target,
                link: None,
                due: Some(now),
                misses: 0,
                latest: (now, Outcome::Answered),
                probed_round: 0,
                completed_round: 0,
            });
            peer.target = target;
            peer.due = peer.due.or(target.is_watched.then_some(now));
        }
        if std::mem::replace(&mut self.round, round) != round {
            self.survey(now);
        }
    }

    /// When [`Self::start_due`] must be called next.
    pub(super) fn next_due(&self) -> Option<Duration> {
        let survey = self.surveyed + SURVEY_INTERVAL;
        self.peers.values().map(|peer| peer.due.map_or(survey, |due| due.min(survey))).min()
    }

    /// Returns the probes to start now.
    pub(super) fn start_due(&mut self, now: Duration) -> Vec<Probe> {
        let is_due = |peer: &Peer| peer.due.is_some_and(|due| due <= now);
        let starts_survey = |peer: &Peer| is_due(peer) && peer.target.is_watched && peer.misses == MISSES_SUSPECT;
        if self.peers.values().any(starts_survey) || now >= self.surveyed + SURVEY_INTERVAL {
            self.survey(now);
        }
        let is_undecided = |peer: &Peer| peer.is_reached() && (MISSES_SUSPECT..MISSES_MAX).contains(&peer.misses);
        let awaits_survey = self.peers.values().any(is_undecided);
        let mut probes = Vec::new();
        for (name, peer) in self.peers.iter_mut().filter(|(_, peer)| is_due(peer)) {
            let mut interval = RETRY_INTERVAL;
            let extra_misses = if awaits_survey && peer.is_reached() { MISSES_SUSPECT } else { 0 };
            if peer.misses >= MISSES_MAX + extra_misses {
                peer.link = match peer.latest.1 {
                    Outcome::Refused => Some(Link::Refused),
                    Outcome::Answered | Outcome::Silent => Some(Link::Unreachable),
                    Outcome::Inconclusive => None,
                };
                peer.completed_round = peer.probed_round;
                if peer.completed_round == self.round {
                    interval = if peer.target.is_watched { LOST_WATCHED_INTERVAL } else { LOST_INTERVAL };
                }
            }
            peer.misses = peer.misses.saturating_add(1);
            peer.probed_round = self.round;
            peer.due = Some(now + interval);
            probes.push(Probe { peer: name.clone(), target: peer.target, started: now, round: self.round });
        }
        probes
    }

    /// Records the outcome of a probe.
    pub(super) fn finish(&mut self, probe: &Probe, outcome: Outcome, now: Duration) {
        let peer = self.peers.get_mut(&probe.peer).filter(|peer| peer.target.address == probe.target.address);
        let Some(peer) = peer else { return };
        if probe.started >= peer.latest.0 {
            peer.latest = (probe.started, outcome);
        }
        if outcome == Outcome::Answered {
            peer.link = Some(Link::Reached);
            peer.misses = 0;
            peer.completed_round = probe.round;
            peer.due = match probe.round == self.round {
                true => peer.target.is_watched.then_some(next_tick(probe.started)),
                false => Some(now),
            };
        }
    }

    /// The peers whose result is known.
    pub(super) fn links(&self) -> impl Iterator<Item = (&str, Link)> {
        self.peers.iter().filter_map(|(name, peer)| Some((name.as_str(), peer.link?)))
    }

    /// The current round, once every peer has a result from it.
    pub(super) fn completed_round(&self) -> Option<u64> {
        self.peers.values().all(|peer| peer.completed_round == self.round).then_some(self.round)
    }

    fn survey(&mut self, now: Duration) {
        self.surveyed = now;
        // A peer whose misses are being counted keeps its pace, or it would be lost early.
        for peer in
            self.peers.values_mut().filter(|peer| peer.misses == 0 || (peer.misses > MISSES_MAX && !peer.is_reached()))
        {
            peer.due = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(10);

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// A network in which `fate` decides the outcome and the delay of each probe. Peer `0` is watched.
    struct Network {
        schedule: Schedule,
        now: Duration,
        in_flight: Vec<(Duration, Probe, Outcome)>,
        sent: usize,
        peers: u16,
    }

    impl Network {
        fn new(peers: u16) -> Self {
            let mut network = Self { schedule: Schedule::default(), now: ms(0), in_flight: Vec::new(), sent: 0, peers };
            network.request(0);
            network.run(ms(5000), |_| healthy());
            network
        }

        fn request(&mut self, round: u64) {
            let target = |n| Target { address: SocketAddr::from(([10, 0, 0, 1], n)), is_watched: n == 0 };
            self.schedule.set((0..self.peers).map(|n| (n.to_string(), target(n))).collect(), round, self.now);
        }

        fn run(&mut self, period: Duration, mut fate: impl FnMut(&str) -> (Outcome, Duration)) {
            let end = self.now + period;
            while self.now < end {
                self.now += STEP;
                let now = self.now;
                if self.schedule.next_due().is_some_and(|due| due <= now) {
                    for probe in self.schedule.start_due(now) {
                        let (outcome, delay) = fate(&probe.peer);
                        self.in_flight.push((now + delay, probe, outcome));
                        self.sent += 1;
                    }
                }
                for (_, probe, outcome) in self.in_flight.extract_if(.., |(at, ..)| *at <= now) {
                    self.schedule.finish(&probe, outcome, now);
                }
            }
        }

        fn link(&self, peer: &str) -> Option<Link> {
            self.schedule.links().find(|(name, _)| *name == peer).map(|(_, link)| link)
        }
    }

    fn healthy() -> (Outcome, Duration) {
        (Outcome::Answered, STEP)
    }

    fn dead() -> (Outcome, Duration) {
        (Outcome::Silent, ms(2000))
    }

    #[test]
    fn a_watched_peer_is_lost_within_two_and_a_half_seconds_and_not_before_one_and_a_half() {
        for (fault, link) in [
            (dead(), Some(Link::Unreachable)),
            ((Outcome::Refused, STEP), Some(Link::Refused)),
            ((Outcome::Inconclusive, STEP), None),
        ] {
            for phase in 0..100 {
                let mut network = Network::new(3);
                network.run(STEP * phase, |_| healthy());
                let fate = |peer: &str| if peer == "0" { fault } else { healthy() };
                network.run(ms(1500), fate);
                assert_eq!(network.link("0"), Some(Link::Reached));
                network.run(ms(1000), fate);
                assert_eq!([network.link("0"), network.link("1")], [link, Some(Link::Reached)]);
                network.run(ms(520), |_| healthy());
                assert_eq!(network.link("0"), Some(Link::Reached));
            }
        }
    }

    #[test]
    fn an_isolated_node_loses_all_peers_at_once() {
        for phase in 0..100 {
            let mut network = Network::new(3);
            network.run(STEP * phase, |_| healthy());
            for _ in 0..300 {
                network.run(STEP, |_| dead());
                assert_eq!([network.link("1"), network.link("2")], [network.link("0"); 2]);
            }
            assert_eq!(network.link("0"), Some(Link::Unreachable));
            network.run(ms(1020), |_| healthy());
            assert!(network.schedule.links().all(|(_, link)| link == Link::Reached));
        }
    }

    #[test]
    fn slow_responses_lost_probes_and_a_paused_prober_lose_no_peer() {
        let mut network = Network::new(3);
        let mut count = 0;
        for step in 0..6000 {
            if step % 137 == 0 {
                network.now += ms(20_000);
            }
            network.run(STEP, |peer| {
                count += u32::from(peer == "0");
                match (peer, count % 5) {
                    ("0", 0) => healthy(),
                    ("0", _) => dead(),
                    _ => (Outcome::Answered, ms(1400)),
                }
            });
            assert!(network.schedule.links().all(|(_, link)| link == Link::Reached), "step {step}");
        }
    }

    #[test]
    fn a_round_completes_only_with_results_from_after_its_request() {
        let mut network = Network::new(3);
        let fate = |peer: &str| if peer == "1" { dead() } else { healthy() };
        network.request(1);
        network.run(ms(1400), fate);
        assert_eq!(network.schedule.completed_round(), None);
        network.run(ms(200), fate);
        assert_eq!((network.schedule.completed_round(), network.link("1")), (Some(1), Some(Link::Unreachable)));
        network.request(2);
        network.run(ms(300), fate);
        assert_eq!(network.schedule.completed_round(), Some(2), "a peer that is already lost delays it little");
        network.request(3);
        network.run(ms(20), |_| healthy());
        assert_eq!((network.schedule.completed_round(), network.link("1")), (Some(3), Some(Link::Reached)));
    }

    #[test]
    fn peers_that_were_added_at_different_times_are_probed_together() {
        let target = |n: u16| (n.to_string(), Target { address: ([10, 0, 0, 1], n).into(), is_watched: true });
        let mut network = Network::new(1);
        network.run(ms(130), |_| healthy());
        network.schedule.set([target(0), target(1)].into(), 0, network.now);
        network.run(ms(100), |_| healthy());
        assert_eq!(network.schedule.next_due(), Some(ms(6000)));
        assert_eq!(network.schedule.start_due(ms(6000)).len(), 2);
    }

    #[test]
    fn peers_that_are_not_watched_are_probed_rarely() {
        let mut network = Network::new(100);
        network.sent = 0;
        network.run(ms(60_000), |_| healthy());
        assert!(network.sent <= 2 * 100 + 60, "{} probes in a minute", network.sent);
    }
}
