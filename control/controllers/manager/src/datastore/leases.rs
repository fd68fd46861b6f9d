//! Node liveness: the nodes' leases, timed by when this manager observed their renewals.
//!
//! This node's own lease counts from the last renewal that the watch has shown, and expires one renewal interval
//! earlier here than for other managers. If the watch stalls silently, this manager therefore stops acting before the
//! other leases expire in its cache, and never acts on a live node as if it were dead. When it resumes, the
//! other nodes get time to renew their leases.
//!
//! A renewal that does not change liveness triggers nothing. One timer waits for the earliest expiry and then
//! recomputes the live nodes.

use std::collections::BTreeSet;

use addax_api::setting::Settings;
use addax_plan::model::observed::NodeLease;
use addax_plan::{ownership, related};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use kube::ResourceExt;
use tokio_util::sync::CancellationToken;

use super::{CachedState, Datastore};
use crate::clock;

impl CachedState {
    fn is_alive(&self, node: &str) -> bool {
        self.observed.is_alive(node, self.now)
    }

    /// Applies a lease from the watch. Returns whether its node's liveness has changed.
    fn lease_watched(&mut self, lease: &Lease) -> bool {
        let name = lease.name_any();
        let was_alive = self.is_alive(&name);
        match lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref()) {
            Some("") => self.observed.released_leases.insert(name.clone()),
            _ => self.observed.released_leases.remove(&name),
        };
        let before = self.observed.leases.get(&name).map(|lease| lease.renewed_at);
        match self.time_lease(&name, &lease.spec.clone().unwrap_or_default()) {
            Some(timed) => self.observed.leases.insert(name.clone(), timed),
            None => self.observed.leases.remove(&name),
        };
        let is_alive = self.is_alive(&name);
        if let Some(before) = before.filter(|_| name == self.observed.this_node.name && is_alive && !was_alive) {
            self.extend_leases_after_outage(before);
        }
        was_alive != is_alive
    }

    /// Restarts the leases that were valid at `last_renewal` of this manager's own lease, which has lapsed since. After
    /// an outage of the API server, the first manager to return would otherwise take all other nodes for dead (a
    /// majority keeps serving, rule 33).
    fn extend_leases_after_outage(&mut self, last_renewal: Timestamp) {
        let now = self.now;
        for (node, lease) in &mut self.observed.leases {
            let is_other = *node != self.observed.this_node.name;
            let is_overdue = is_other && now.duration_since(lease.renewed_at) > lease.duration / 2;
            if is_overdue && last_renewal.duration_since(lease.renewed_at) < lease.duration {
                lease.renewed_at = now;
            }
        }
    }

    /// Returns a lease as timed by this manager's clock, or `None` if it cannot make its node count as alive.
    fn time_lease(&mut self, name: &str, spec: &LeaseSpec) -> Option<NodeLease> {
        let now = self.now;
        let renewed = spec.renew_time.as_ref()?.0;
        let mut duration = SignedDuration::from_secs(spec.lease_duration_seconds?.max(0).into());
        let is_own = name == self.observed.this_node.name;
        if is_own {
            spec.holder_identity.as_deref().filter(|holder| *holder == self.identity && !holder.is_empty())?;
            duration = duration.saturating_sub(renew_interval(&self.observed.settings_in_force()));
        }
        let renewed_at = match self.renewals.insert(name.to_owned(), renewed) {
            Some(before) if before == renewed => {
                self.observed.leases.get(name).map_or(renewed.min(now), |lease| lease.renewed_at)
            }
            // The timestamp was taken before the renewal was sent.
            _ if is_own => renewed.min(now),
            // A lease that is seen for the first time may be old, or come from a clock that is behind. Allow time for
            // its next renewal.
            None => renewed.clamp(now.checked_sub(duration / 2).unwrap_or(now), now),
            Some(_) => now,
        };
        Some(NodeLease { renewed_at, duration })
    }
}

impl Datastore {
    /// Applies a lease from the watch.
    pub fn lease_watched(&self, lease: &Lease) {
        if self.lock().lease_watched(lease) {
            self.leases_changed.notify_one();
        }
    }

    /// Applies the deletion of a lease. Its node immediately counts as dead.
    pub fn lease_ended(&self, name: &str) {
        let mut state = self.lock();
        state.renewals.remove(name);
        state.observed.released_leases.remove(name);
        let removed = state.observed.leases.remove(name);
        drop(state);
        if removed.is_some() {
            self.leases_changed.notify_one();
        }
    }

    /// Applies a complete list of leases.
    pub fn leases_listed(&self, leases: &[Lease]) {
        let names: BTreeSet<String> = leases.iter().map(ResourceExt::name_any).collect();
        let here: Vec<String> = self.read(|observed| observed.leases.keys().cloned().collect());
        leases.iter().for_each(|lease| self.lease_watched(lease));
        here.iter().filter(|name| !names.contains(*name)).for_each(|name| self.lease_ended(name));
    }

    /// Sets the holder identity of this manager's lease.
    pub fn set_identity(&self, identity: &str) {
        self.lock().identity = identity.to_owned();
    }

    /// Records that another manager holds this node's lease.
    pub fn own_lease_lost(&self) {
        let mut state = self.lock();
        let me = state.observed.this_node.name.clone();
        state.observed.leases.remove(&me);
        drop(state);
        self.leases_changed.notify_one();
    }

    /// Whether this manager may act.
    pub fn is_alive(&self) -> bool {
        self.read_now(|observed, now| observed.is_alive(&observed.this_node.name, now))
    }

    /// Queues all objects whenever the set of live nodes changes or the clock steps, until `shutdown`.
    pub async fn watch_expiry(&self, shutdown: CancellationToken) {
        let mut known = BTreeSet::new();
        let mut known_steps = 0;
        loop {
            // A step can end this node's lease until the next renewal, and objects may have been skipped meanwhile.
            let steps = self.lock().steps.count;
            let has_stepped = std::mem::replace(&mut known_steps, steps) != steps;
            let (alive, next, keys) = self.read_now(|observed, now| {
                let alive: BTreeSet<String> = observed.live_nodes(now).map(str::to_owned).collect();
                let keys = if alive == known && !has_stepped { BTreeSet::new() } else { related::everything(observed) };
                (alive, ownership::next_expiry(observed, now), keys)
            });
            if alive != known || has_stepped {
                let gone: Vec<_> = known.difference(&alive).collect();
                let come: Vec<_> = alive.difference(&known).collect();
                if alive != known {
                    tracing::info!(?come, ?gone, "the set of live nodes changed");
                }
                self.wake(keys);
                self.agents_changed.notify_one();
                self.live_nodes.send_replace(alive.clone());
                known = alive;
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = self.leases_changed.notified() => {}
                () = clock::sleep_until(next) => {}
            }
        }
    }
}

/// Interval between renewals: as configured, but at most a third of the lease duration.
pub(crate) fn renew_interval(settings: &Settings) -> SignedDuration {
    let third = SignedDuration::from_secs(settings.node_lease_duration_seconds) / 3;
    SignedDuration::from_secs(settings.node_lease_renew_seconds).min(third)
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
    use kube::api::ObjectMeta;
    use std::time::{Duration, Instant};

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1000 + second).unwrap()
    }

    fn lease(name: &str, renewed: i64) -> Lease {
        let spec = LeaseSpec {
            renew_time: Some(MicroTime(at(renewed))),
            lease_duration_seconds: Some(12),
            ..LeaseSpec::default()
        };
        Lease { metadata: ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() }, spec: Some(spec) }
    }

    /// The cache of node `n1`, with clocks that the test sets.
    struct Cache {
        state: CachedState,
        start: Instant,
        /// Seconds by which the wall clock has stepped.
        step: i64,
    }

    impl Cache {
        fn new() -> Self {
            let mut state = CachedState { identity: "me".to_owned(), ..CachedState::default() };
            state.observed.this_node.name = "n1".to_owned();
            Self { state, start: Instant::now(), step: 0 }
        }

        fn at(&mut self, second: i64) -> &mut CachedState {
            self.state.set_time(at(second + self.step), self.start + Duration::from_secs(second.unsigned_abs()));
            &mut self.state
        }

        fn alive(&mut self, name: &str, second: i64) -> bool {
            self.at(second).is_alive(name)
        }
    }

    #[test]
    fn an_old_lease_lasts_until_a_renewal_is_overdue_and_one_from_the_future_lasts_no_longer() {
        let mut cache = Cache::new();
        cache.at(100).lease_watched(&lease("n2", 0));
        assert!(cache.alive("n2", 105) && !cache.alive("n2", 106));
        cache.at(100).lease_watched(&lease("n3", 500));
        assert!(cache.alive("n3", 111) && !cache.alive("n3", 112));
    }

    #[test]
    fn a_renewal_counts_from_when_it_is_seen_whatever_the_other_clock_says() {
        let mut cache = Cache::new();
        cache.at(100).lease_watched(&lease("n2", -500));
        cache.at(104).lease_watched(&lease("n2", -496));
        assert!(cache.alive("n2", 115));
        // Seeing the same renewal again, for example in a list, does not extend the lease.
        cache.at(115).lease_watched(&lease("n2", -496));
        assert!(!cache.alive("n2", 116));
    }

    fn held_by(holder: &str, renewed: i64) -> Lease {
        let mut lease = lease("n1", renewed);
        lease.spec.as_mut().unwrap().holder_identity = Some(holder.to_owned());
        lease
    }

    #[test]
    fn the_own_lease_counts_from_its_own_time_and_ends_before_others_may_think_so() {
        let mut cache = Cache::new();
        cache.at(103).lease_watched(&held_by("me", 100));
        assert!(cache.alive("n1", 107) && !cache.alive("n1", 108));
        cache.at(104).lease_watched(&held_by("other", 104));
        assert!(!cache.alive("n1", 104));
    }

    #[test]
    fn the_own_lease_ends_when_another_manager_is_found_to_hold_it() {
        let store = Datastore::new(Cache::new().state.observed.this_node);
        store.set_identity("me");
        store.lease_watched(&held_by("me", Timestamp::now().as_second()));
        assert!(store.read(|observed| observed.leases.contains_key("n1")));
        store.own_lease_lost();
        assert!(!store.is_alive());
    }

    #[test]
    fn rule_34_a_step_of_the_clock_neither_ends_nor_extends_the_lease_of_another_node() {
        for step in [60, -60, 86_400, -900] {
            let mut cache = Cache::new();
            cache.at(100).lease_watched(&lease("n2", 100));
            cache.at(100).lease_watched(&held_by("me", 100));
            cache.step = step;
            assert!(cache.alive("n2", 101) && cache.alive("n2", 111) && !cache.alive("n2", 112), "{step}");
            // A new list of the leases does not extend this node's lease either.
            cache.at(112).lease_watched(&held_by("me", 100));
            assert!(!cache.alive("n1", 112), "{step}");
            cache.at(113).lease_watched(&held_by("me", 113 + step));
            assert!(cache.alive("n1", 113), "{step}");
        }
    }

    #[test]
    fn rule_33_after_an_outage_the_other_nodes_get_time_to_renew_their_leases() {
        let mut cache = Cache::new();
        cache.at(50).lease_watched(&lease("dead", 50));
        cache.at(99).lease_watched(&lease("n2", 99));
        cache.at(100).lease_watched(&held_by("me", 100));
        cache.at(170).lease_watched(&held_by("me", 170));
        assert!(cache.alive("n1", 170) && !cache.alive("dead", 170));
        assert!(cache.alive("n2", 181) && !cache.alive("n2", 182));
    }

    #[test]
    fn with_a_watch_that_has_died_no_other_node_dies_before_this_one_stops_acting() {
        let mut cache = Cache::new();
        // All nodes renew every four seconds, and the watch stalls after second 100.
        for (own, other) in [(100, 96), (96, 100), (98, 97)] {
            cache.at(other - 4).lease_watched(&lease("n2", other - 4));
            cache.at(other).lease_watched(&lease("n2", other));
            cache.at(own).lease_watched(&held_by("me", own));
            for second in 100..120 {
                assert!(cache.alive("n2", second) || !cache.alive("n1", second), "{own} {other} {second}");
            }
        }
    }
}
