//! Slows a backup down while it delays the hosts of its node.
//!
//! A task samples the latency histograms of the data plane that the backup reads from, and `schedule` decides from them
//! when the next block may be read. Hashing, compressing and storing follow the reads, so they slow down too. Host I/O
//! is the I/O of mirrors and of the heads of replicas. The throttle therefore also protects volumes whose engine is on
//! another node, and backups, which read snapshots, do not count each other as hosts.
//!
//! *Invariant.* The throttle decides only when a block is read. It never fails a backup or delays it indefinitely.
//!
//! *Failures.* If the data plane does not report its histograms, hosts count as idle.

mod schedule;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use addax_agent::engine::volume_of;
use addax_agent::server::Services;
use addax_agent::supervise::Plane;
use addax_proto::engine_v1::event::Object;
use engine_rpc::bdev::Latencies;
use futures::future::join_all;
use mirror_core::Nanos;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use self::schedule::{Admission, SAMPLE_INTERVAL, Schedule};
use super::locked;

/// Number of samples after which the heads of new and reverted replicas are looked up.
const SAMPLES_PER_LOOKUP: u64 = 25;
/// Deadline of such a lookup. A replica that is busy is asked again later.
const LOOKUP_DEADLINE: Duration = Duration::from_millis(100);

/// The throttle of one backup. Dropping it ends the sampling.
pub(super) struct Throttle {
    start: Instant,
    schedule: Arc<Mutex<Schedule>>,
    _sampler: AbortOnDropHandle<()>,
}

impl Throttle {
    /// Starts to observe the hosts of a data plane.
    pub(super) fn start(services: &Services, plane: Arc<Plane>) -> Self {
        let start = Instant::now();
        let schedule = Arc::new(Mutex::new(Schedule::default()));
        let sampler = tokio::spawn(sample(services.clone(), plane, start, schedule.clone()));
        Self { start, schedule, _sampler: AbortOnDropHandle::new(sampler) }
    }

    /// Waits until a block of `bytes` may be read.
    pub(super) async fn admit(&self, bytes: u64) {
        loop {
            let now = since(self.start);
            let Admission::RetryAt(at) = locked(&self.schedule).admit(now, bytes) else { return };
            // The next sample may end the wait.
            sleep(Duration::from_nanos(at.saturating_sub(now).min(SAMPLE_INTERVAL / 10))).await;
        }
    }
}

fn since(start: Instant) -> Nanos {
    Nanos::try_from(start.elapsed().as_nanos()).unwrap_or(Nanos::MAX)
}

async fn sample(services: Services, plane: Arc<Plane>, start: Instant, schedule: Arc<Mutex<Schedule>>) {
    let mut heads = Heads::new();
    for round in 0u64.. {
        if round.is_multiple_of(SAMPLES_PER_LOOKUP) {
            heads = find_heads(&services, &heads).await;
        }
        let mut latencies = plane.client.addax_get_latencies().await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot sample the latency of hosts");
            Latencies { bounds_ns: Vec::new(), bdevs: Vec::new() }
        });
        let lvols: HashSet<&String> = heads.values().collect();
        latencies.bdevs.retain(|bdev| lvols.contains(&bdev.name) || volume_of(&bdev.name).is_some());
        locked(&schedule).observe(since(start), latencies);
        sleep(Duration::from_nanos(SAMPLE_INTERVAL)).await;
    }
}

/// The bdev names of heads, by replica and head ID.
type Heads = BTreeMap<(String, String), String>;

/// Returns the heads of this node's replicas, and looks up only those that are not `known`.
async fn find_heads(services: &Services, known: &Heads) -> Heads {
    let (objects, _) = services.hub.all();
    let mut lookups = Vec::new();
    for object in objects {
        let Object::Replica(replica) = object else { continue };
        let key = (replica.name, replica.head);
        lookups.push(async move {
            let lvol = match known.get(&key) {
                Some(lvol) => lvol.clone(),
                None => timeout(LOOKUP_DEADLINE, services.replicas.head_bdev(&key.0)).await.ok()?.ok()?,
            };
            Some((key, lvol))
        });
    }
    join_all(lookups).await.into_iter().flatten().collect()
}
