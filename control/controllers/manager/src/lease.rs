//! This node's heartbeat: a Lease that the manager renews, and that entitles it to act.
//!
//! *States.* Waiting (another manager holds the lease, or the API server is unreachable) → held → lost → waiting.
//!
//! *Invariants.* Two managers with the same node name never act concurrently: a manager waits until another holder's
//! lease has expired. A renewal is timestamped before it is sent, and counts only once the watch shows it (see
//! `datastore::leases`), so this manager stops acting before others take over.
//!
//! *Failures.* Renewals are retried until they succeed. Meanwhile the lease expires in the cache, so this manager owns
//! no objects. If renewals succeed but the watch does not show them, all watches are restarted. A graceful shutdown
//! clears the holder and keeps the renewal time, so the node's next manager starts immediately and the node is not
//! considered dead in between.
//!
//! # Example: a manager crashes and restarts
//!
//! 1. The new process has a new identity, so it finds that another holder has the lease, and waits.
//! 2. The lease is not renewed within its duration. The manager takes it with a conditional write.
//! 3. The watch shows that write, and the manager starts to act.

use std::sync::Arc;
use std::time::Duration;

use addax_api::LABEL_NODE;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::datastore::{Datastore, renew_interval};

/// Deadline of an API call, so that a hung renewal is retried in time.
const DEADLINE: Duration = Duration::from_secs(3);
/// Delay after the first failure.
const FIRST_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of nodes that renew their leases at the same moment. In a larger cluster, that would be a burst of requests.
const ALIGNED_NODES_MAX: usize = 8;

/// Acquires and renews the lease.
#[derive(Debug)]
pub(crate) struct LeaseKeeper {
    api: Api<Lease>,
    store: Arc<Datastore>,
    node: String,
    identity: String,
}

/// The renewal time of another holder's lease, and when that renewal expires.
#[derive(Debug, Default)]
struct Seen(Option<(Timestamp, Instant)>);

#[derive(Debug)]
enum Attempt {
    Held { version: String },
    Wait { until: Instant, holder: String },
}

#[derive(Debug)]
enum End {
    Lost,
    Shutdown { version: String },
}

#[derive(Debug, thiserror::Error)]
enum LeaseError {
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error("no response within {} s", DEADLINE.as_secs())]
    Deadline,
}

impl LeaseError {
    fn code(&self) -> Option<u16> {
        match self {
            Self::Api(kube::Error::Api(status)) => Some(status.code),
            _ => None,
        }
    }
}

impl LeaseKeeper {
    pub(crate) fn new(api: Api<Lease>, store: Arc<Datastore>, node: &str) -> Self {
        // The identity changes at every start, so a lease held by an earlier process on this node is not mistaken for
        // ours.
        let identity = format!("{node}_{}", uuid::Uuid::new_v4());
        store.set_identity(&identity);
        Self { api, store, node: node.to_owned(), identity }
    }

    /// Acquires and renews the lease until `shutdown`. Cancels `held` when the lease is first acquired.
    pub(crate) async fn run(self, held: CancellationToken, shutdown: CancellationToken) {
        loop {
            let Some(version) = shutdown.run_until_cancelled(self.acquire()).await else {
                return;
            };
            held.cancel();
            match self.keep(version, &shutdown).await {
                End::Lost => {
                    tracing::error!("another manager holds the lease of this node; this manager stops reconciling");
                    self.store.own_lease_lost();
                }
                End::Shutdown { version } => return self.release(&version).await,
            }
        }
    }

    async fn acquire(&self) -> String {
        let mut seen = Seen::default();
        let mut failures = 0;
        loop {
            match self.attempt(&mut seen).await {
                Ok(Attempt::Held { version }) => {
                    tracing::info!(identity = self.identity, "acquired the lease of this node");
                    return version;
                }
                Ok(Attempt::Wait { until, holder }) => {
                    let left = until.saturating_duration_since(Instant::now());
                    tracing::info!(holder, ?left, "waiting for the lease of this node");
                    failures = 0;
                    tokio::time::sleep_until(until).await;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot acquire the lease of this node; retrying");
                    tokio::time::sleep(retry_delay(failures, self.interval())).await;
                    failures += 1;
                }
            }
        }
    }

    async fn attempt(&self, seen: &mut Seen) -> Result<Attempt, LeaseError> {
        let sent = Timestamp::now();
        let started = Instant::now();
        let lease = match self.read().await? {
            None => ask(self.api.create(&PostParams::default(), &self.fresh(sent))).await?,
            Some(lease) => {
                let spec = lease.spec.clone().unwrap_or_default();
                let until = seen.until(&spec, sent, started);
                let holder = spec.holder_identity.clone().filter(|holder| !holder.is_empty());
                match holder.filter(|holder| *holder != self.identity) {
                    Some(holder) if until > started => return Ok(Attempt::Wait { until, holder }),
                    _ => self.take(&lease, sent).await?,
                }
            }
        };
        let version = lease.resource_version().unwrap_or_default();
        Ok(Attempt::Held { version })
    }

    async fn take(&self, lease: &Lease, now: Timestamp) -> Result<Lease, LeaseError> {
        let transitions = lease.spec.as_ref().and_then(|spec| spec.lease_transitions).unwrap_or(0);
        let patch = json!({
            "metadata": {
                "resourceVersion": lease.resource_version(),
                "labels": { LABEL_NODE: self.node },
            },
            "spec": {
                "holderIdentity": self.identity,
                "leaseDurationSeconds": self.seconds(),
                "acquireTime": MicroTime(now),
                "renewTime": MicroTime(now),
                "leaseTransitions": transitions.saturating_add(1),
            },
        });
        ask(self.api.patch(&self.node, &PatchParams::default(), &Patch::Merge(&patch))).await
    }

    fn fresh(&self, now: Timestamp) -> Lease {
        Lease {
            metadata: ObjectMeta {
                name: Some(self.node.clone()),
                labels: Some([(LABEL_NODE.to_owned(), self.node.clone())].into()),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(self.identity.clone()),
                lease_duration_seconds: Some(self.seconds()),
                acquire_time: Some(MicroTime(now)),
                renew_time: Some(MicroTime(now)),
                lease_transitions: Some(0),
                ..LeaseSpec::default()
            }),
        }
    }

    /// Renews the lease until it is lost or the manager shuts down.
    async fn keep(&self, mut version: String, shutdown: &CancellationToken) -> End {
        let mut failures: u32 = 0;
        let mut wait = self.renewal_delay();
        loop {
            if shutdown.run_until_cancelled(tokio::time::sleep(wait)).await.is_none() {
                return End::Shutdown { version };
            }
            // The renewals succeeded, but the watch has not shown them.
            if failures == 0 && !self.store.is_alive() {
                tracing::warn!("the watch does not show the lease renewals; restarting all watches");
                self.store.watches_stale.notify_waiters();
            }
            match self.renew(&version).await {
                Ok(Some(new)) => {
                    version = new;
                    failures = 0;
                    wait = self.renewal_delay();
                }
                Ok(None) => return End::Lost,
                Err(error) => {
                    tracing::warn!(%error, "cannot renew the lease of this node; retrying");
                    wait = retry_delay(failures, self.interval());
                    failures = failures.saturating_add(1);
                }
            }
        }
    }

    /// Renews the lease once. Returns `None` if this manager no longer holds it.
    async fn renew(&self, version: &str) -> Result<Option<String>, LeaseError> {
        let sent = Timestamp::now();
        let patch = json!({
            "metadata": { "resourceVersion": version },
            "spec": { "renewTime": MicroTime(sent), "leaseDurationSeconds": self.seconds() },
        });
        match ask(self.api.patch(&self.node, &PatchParams::default(), &Patch::Merge(&patch))).await {
            Ok(lease) => Ok(Some(lease.resource_version().unwrap_or_default())),
            // The conflict may come from our own renewal whose response was lost, or from a label change.
            Err(error) if error.code() == Some(409) => {
                let lease = self.read().await?;
                let ours = lease.filter(|lease| holder(lease) == Some(self.identity.as_str()));
                match ours {
                    Some(lease) => Ok(self.renew_at(&lease).await?.resource_version()),
                    None => Ok(None),
                }
            }
            Err(error) if error.code() == Some(404) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn renew_at(&self, lease: &Lease) -> Result<Lease, LeaseError> {
        let sent = Timestamp::now();
        let patch = json!({
            "metadata": { "resourceVersion": lease.resource_version() },
            "spec": { "renewTime": MicroTime(sent), "leaseDurationSeconds": self.seconds() },
        });
        ask(self.api.patch(&self.node, &PatchParams::default(), &Patch::Merge(&patch))).await
    }

    async fn release(&self, version: &str) {
        let patch = json!({"metadata": { "resourceVersion": version }, "spec": { "holderIdentity": "" }});
        match ask(self.api.patch(&self.node, &PatchParams::default(), &Patch::Merge(&patch))).await {
            Ok(_) => tracing::info!("released the lease of this node"),
            Err(error) => tracing::warn!(%error, "cannot release the lease of this node; it remains until it expires"),
        }
    }

    async fn read(&self) -> Result<Option<Lease>, LeaseError> {
        ask(self.api.get_opt(&self.node)).await
    }

    /// Duration of the lease, in seconds.
    fn seconds(&self) -> i32 {
        let settings = self.store.read(addax_plan::model::observed::Observed::settings_in_force);
        i32::try_from(settings.node_lease_duration_seconds).unwrap_or(i32::MAX)
    }

    /// Delay between a renewal and the next one, which is at most [`Self::interval`]. The nodes of a small cluster renew
    /// together, so that the API server and each manager wake up once for all renewals.
    fn renewal_delay(&self) -> Duration {
        let is_small = self.store.read(|observed| observed.leases.len() <= ALIGNED_NODES_MAX);
        if is_small { aligned_delay(Timestamp::now(), self.interval()) } else { self.interval() }
    }

    /// Interval between renewals: as configured, but short enough that one failure does not lose the lease.
    fn interval(&self) -> Duration {
        let settings = self.store.read(addax_plan::model::observed::Observed::settings_in_force);
        renew_interval(&settings).unsigned_abs()
    }
}

impl Seen {
    /// Returns when the lease expires. A renewal counts from when it is observed, except the first one, which counts
    /// from its own timestamp.
    fn until(&mut self, spec: &LeaseSpec, wall: Timestamp, now: Instant) -> Instant {
        let Some(renewed) = spec.renew_time.as_ref().map(|time| time.0) else {
            return now;
        };
        let age = match self.0 {
            None => wall.duration_since(renewed.min(wall)),
            Some((before, until)) if before == renewed => return until,
            Some(_) => SignedDuration::ZERO,
        };
        let duration = SignedDuration::from_secs(spec.lease_duration_seconds.unwrap_or(0).into());
        let until = now + Duration::try_from(duration.saturating_sub(age)).unwrap_or_default();
        self.0 = Some((renewed, until));
        until
    }
}

fn holder(lease: &Lease) -> Option<&str> {
    lease.spec.as_ref()?.holder_identity.as_deref()
}

fn retry_delay(failures: u32, longest: Duration) -> Duration {
    FIRST_DELAY.saturating_mul(1_u32.checked_shl(failures).unwrap_or(u32::MAX)).min(longest)
}

async fn ask<T>(answer: impl Future<Output = Result<T, kube::Error>>) -> Result<T, LeaseError> {
    Ok(tokio::time::timeout(DEADLINE, answer).await.map_err(|_| LeaseError::Deadline)??)
}

/// Returns the delay until the next multiple of `interval` on the wall clock, but at least three quarters of `interval`, so
/// that the watch has time to show the previous renewal. Renewals reach those multiples in a few steps.
fn aligned_delay(now: Timestamp, interval: Duration) -> Duration {
    let elapsed = now.as_nanosecond().unsigned_abs().checked_rem(interval.as_nanos()).unwrap_or(0);
    interval - Duration::from_nanos(elapsed as u64).min(interval / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_become_aligned_and_are_never_late() -> Result<(), jiff::Error> {
        let interval = Duration::from_secs(4);
        let latency = Duration::from_millis(30);
        for phase in (0..4000).step_by(7) {
            let mut sent = Timestamp::from_millisecond(1_000_000 + phase)?;
            for _ in 0..6 {
                let delay = aligned_delay(sent + latency, interval);
                assert!((interval * 3 / 4..=interval).contains(&delay), "{phase}: {delay:?}");
                sent += latency + delay;
            }
            assert_eq!(sent.as_millisecond() % 4000, 0, "{phase}");
        }
        Ok(())
    }
}
