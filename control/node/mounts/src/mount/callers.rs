//! Decides when containers no longer use a volume. No I/O.
//!
//! Docker's requests cannot be counted. `docker cp` mounts and unmounts with the ID of a running container. After a crash of the
//! daemon, and after a `Mount` that has timed out, no `Unmount` follows. The kernel's mount tables therefore correct the set of IDs.
//!
//! *Invariant.* A volume keeps its mount while a container has bound it, and while Podman counts it as mounted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::Users;

/// The ID of all requests of Podman, which counts the users itself, and does not repeat `Mount` for further containers.
const PODMAN: &str = "2f73349cfc4630255319c6c8dfc1b46a8996ace9d14d8e07563b165915918ec2";
/// Stands for the running containers whose IDs `docker cp` has removed.
const UNKNOWN: &str = "unknown";
/// Time that Docker has between a request and the start of the container, for example to copy the image's files to the volume.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// Applies an `Unmount` request. `is_bound` is whether a container still has the file system.
pub(super) fn remove(callers: &mut BTreeSet<String>, caller: &str, is_bound: bool) {
    callers.remove(caller);
    callers.remove(UNKNOWN);
    if callers.is_empty() && is_bound {
        callers.insert(UNKNOWN.to_owned());
    }
}

/// The recent `Mount` requests. Without them, a leaked ID would last for as long as other containers prevent a [`Silence`].
pub(super) struct Starts {
    /// The start of the plugin, before which any caller may have sent a request.
    began: Instant,
    recent: BTreeMap<String, Instant>,
}

impl Starts {
    pub(super) fn new(began: Instant) -> Self {
        Self { began, recent: BTreeMap::new() }
    }

    pub(super) fn record(&mut self, caller: String, now: Instant) {
        self.recent.retain(|_, at| now.duration_since(*at) < START_TIMEOUT);
        self.recent.insert(caller, now);
    }

    /// Whether the caller may still need a volume that no container has bound.
    pub(super) fn is_pending(&self, caller: &str, now: Instant) -> bool {
        caller == PODMAN || now.duration_since(*self.recent.get(caller).unwrap_or(&self.began)) < START_TIMEOUT
    }
}

/// The time since the last request for a volume. Every request changes the modification time of its record.
#[derive(Default)]
pub(super) struct Silence(Option<(SystemTime, Instant)>);

impl Silence {
    /// Whether the volume must now be released unless a container has bound it. This is true once in each period without requests.
    pub(super) fn is_check_due(&mut self, users: &Users, changed: SystemTime, now: Instant) -> bool {
        let since = self.0.filter(|(seen, _)| *seen == changed).map_or(now, |(_, since)| since);
        let is_due = now.duration_since(since) >= START_TIMEOUT;
        self.0 = Some((changed, if is_due { now } else { since }));
        is_due && matches!(users, Users::Containers { callers, .. } if !callers.contains(PODMAN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_cp_does_not_release_the_volume_of_a_running_container() {
        let mut callers = BTreeSet::from(["a", "b"].map(str::to_owned));
        // `docker cp` for container a ends, container b stops, and container a stops.
        for (caller, is_bound) in [("a", true), ("b", true), ("a", false)] {
            remove(&mut callers, caller, is_bound);
            assert_eq!(callers.is_empty(), !is_bound);
        }
    }

    #[test]
    fn a_leaked_id_expires_despite_the_requests_of_other_containers() {
        let began = Instant::now();
        let mut starts = Starts::new(began);
        assert!(starts.is_pending("earlier", began));
        starts.record("leaked".to_owned(), began);
        starts.record("job".to_owned(), began + START_TIMEOUT / 2);
        let pending = ["earlier", "leaked", "job", PODMAN].map(|id| starts.is_pending(id, began + START_TIMEOUT));
        assert_eq!(pending, [false, false, true, true]);
    }

    #[test]
    fn only_the_mounts_of_docker_expire_and_a_request_renews_them() {
        let containers = |id: &str| Users::Containers { boot: String::new(), callers: [id.to_owned()].into() };
        let began = Instant::now();
        for (users, expires) in [(containers("a"), true), (containers(PODMAN), false), (Users::Machine, false)] {
            let mut silence = Silence::default();
            for (requests, periods, is_due) in [(0, 0, false), (1, 1, false), (1, 2, expires), (1, 2, false)] {
                let changed = SystemTime::UNIX_EPOCH + Duration::from_secs(requests);
                assert_eq!(silence.is_check_due(&users, changed, began + START_TIMEOUT * periods), is_due);
            }
        }
    }
}
