//! Time limits of commands that wait for work whose duration grows with the data.
//!
//! A `--timeout` that the user gives limits the whole wait. The default limit restarts whenever the work advances.
//!
//! *Invariants.* Only a new maximum of a measure counts as progress, so work that keeps failing and restarting times out.
//!
//! *Failures.* A sample that cannot be read shows no progress.

use std::collections::BTreeMap;
use std::time::Duration;

use addax_api::{Engine, Node, Replica, ResourceExt, Volume};
use anyhow::Result;
use kube::Client;
use tokio::time::Instant;

use crate::{existing, list};

/// Number of samples within one limit. A sample lists many objects, so a short wait takes none.
const SAMPLES: u32 = 6;

/// The work for which a command waits.
#[derive(Clone, Copy, Debug)]
pub enum Work<'a> {
    /// Long operations on a node's disk, or on any of its disks.
    Disk(&'a str, Option<&'a str>),
    /// Moving or deleting the replicas of a node's disk, or of all its disks.
    Eviction(&'a str, Option<&'a str>),
    /// Copying or deleting data of a volume.
    Volume(&'a str),
    /// The verification of a volume.
    Verification(&'a str),
}

/// How long a command waits.
#[derive(Clone, Copy, Debug)]
pub struct Limit<'a> {
    /// Maximum duration of the wait, or of a period without progress.
    pub time: Duration,
    /// The work whose progress restarts the time.
    pub work: Option<Work<'a>>,
}

impl From<Duration> for Limit<'_> {
    fn from(time: Duration) -> Self {
        Self { time, work: None }
    }
}

/// Named numbers that increase when work advances.
type Measures = Vec<(String, i64)>;

impl<'a> Work<'a> {
    /// Returns a limit of `timeout` seconds in total, or else of `default` seconds without progress.
    pub fn limit(self, timeout: Option<u64>, default: u64) -> Limit<'a> {
        Limit { time: Duration::from_secs(timeout.unwrap_or(default)), work: timeout.is_none().then_some(self) }
    }

    async fn measure(self, client: &Client) -> Result<Measures> {
        match self {
            Self::Disk(node, disk) => {
                of_disks(client, |at, name| at == node && disk.is_none_or(|disk| disk == name)).await
            }
            Self::Eviction(node, disk) => {
                of_volumes(client, |one| one.spec.node_id == node && disk.is_none_or(|disk| disk == one.spec.disk_id))
                    .await
            }
            Self::Volume(volume) => of_volumes(client, |one| one.spec.volume_name == volume).await,
            Self::Verification(volume) => {
                let verify =
                    existing::<Volume>(client, volume).await?.status.and_then(|status| status.integrity?.verify);
                Ok(Vec::from_iter(
                    verify.map(|verify| (verify.id, verify.position.saturating_add(verify.snapshots.read))),
                ))
            }
        }
    }
}

async fn of_disks(client: &Client, is_selected: impl Fn(&str, &str) -> bool) -> Result<Measures> {
    let mut measures = Measures::new();
    for node in list::<Node>(client).await? {
        let name = node.name_any();
        let disks = node.status.unwrap_or_default().disk_status.into_iter();
        for (disk, status) in disks.filter(|(disk, _)| is_selected(&name, disk)) {
            measures.push((format!("disk {name}/{disk}"), status.progress.map_or(0, |progress| progress.requests)));
        }
    }
    Ok(measures)
}

/// Measures the work on the selected replicas, and on the other replicas of their volumes.
async fn of_volumes(client: &Client, is_selected: impl Fn(&Replica) -> bool) -> Result<Measures> {
    let replicas = list::<Replica>(client).await?;
    let selected: Vec<_> = replicas.iter().filter(|replica| is_selected(replica)).map(|one| &one.spec).collect();
    let is_affected = |volume: &str| selected.iter().any(|spec| spec.volume_name == volume);
    let mut measures =
        of_disks(client, |node, disk| selected.iter().any(|spec| spec.node_id == node && spec.disk_id == disk)).await?;
    measures.push(("replicas".to_owned(), -i64::try_from(selected.len())?));
    for Replica { spec, status, .. } in replicas.iter().filter(|replica| is_affected(&replica.spec.volume_name)) {
        let Some(status) = status else { continue };
        // A replica that replaces a failed one at the same place continues its measures.
        let place = format!("{} {}/{}", spec.volume_name, spec.node_id, spec.disk_id);
        measures.push((format!("freed {place}"), -status.used_bytes()));
        measures.extend(spec.last_healthy_at.is_none().then(|| (format!("filled {place}"), status.used_bytes())));
        measures.extend(status.flatten.iter().map(|flatten| (format!("flattened {place}"), -flatten.remaining_bytes)));
        measures.extend(status.copying.iter().map(|copy| (format!("{} {place}", copy.snapshot), copy.percent.into())));
        let snapshots = i64::try_from(status.snapshots.iter().flatten().filter(|(_, one)| one.copied).count())?;
        measures.push((format!("copied {place}"), snapshots));
    }
    for engine in list::<Engine>(client).await?.iter().filter(|engine| is_affected(&engine.spec.volume_name)) {
        let modes = engine.status.iter().flat_map(|status| status.replica_modes.values());
        let percent = modes.filter_map(|mode| mode.progress_percent).min();
        measures.extend(percent.map(|percent| (format!("rebuilt {}", engine.spec.volume_name), percent.into())));
    }
    Ok(measures)
}

/// Applies a [`Limit`] to one wait.
pub struct Deadline<'a> {
    limit: Limit<'a>,
    advanced_at: Instant,
    sampled_at: Instant,
    best: BTreeMap<String, i64>,
}

impl<'a> Deadline<'a> {
    /// Starts the time of a wait.
    pub fn start(limit: Limit<'a>) -> Self {
        Self { limit, advanced_at: Instant::now(), sampled_at: Instant::now(), best: BTreeMap::new() }
    }

    /// Takes a sample if one is due, and returns whether the wait must end.
    pub async fn has_passed(&mut self, client: &Client) -> bool {
        if let Some(work) = self.limit.work.filter(|_| self.sampled_at.elapsed() >= self.limit.time / SAMPLES) {
            let measures = Box::pin(work.measure(client)).await.unwrap_or_default();
            self.sampled_at = Instant::now();
            if self.record(measures) {
                self.advanced_at = self.sampled_at;
            }
        }
        self.advanced_at.elapsed() > self.limit.time
    }

    /// Returns whether a known measure has reached a new maximum.
    fn record(&mut self, measures: Measures) -> bool {
        let mut has_advanced = false;
        for (name, value) in measures {
            let best = self.best.entry(name).or_insert(value);
            has_advanced |= value > *best;
            *best = value.max(*best);
        }
        has_advanced
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_maximum_restarts_only_the_default_limit() {
        assert!(Work::Volume("v").limit(Some(5), 60).work.is_none());
        let mut deadline = Deadline::start(Work::Volume("v").limit(None, 60));
        let advanced = [5, 9, 9, 0, 9, 10].map(|value| deadline.record(vec![("m".to_owned(), value)]));
        assert_eq!(advanced, [false, true, false, false, false, true]);
    }
}
