//! Volumes created from a snapshot: `addax volume create --from-snapshot` and `addax volume clone`.
//!
//! *Failures.* Arguments are validated before any object is created. If a clone fails after its snapshot was taken, the
//! snapshot is kept and the error names it.

use std::time::Duration;

use addax_api::scoped_name::Scoped;
use addax_api::volume::VolumeSource;
use addax_api::{Snapshot, Volume, VolumeSpec, name};
use anyhow::{Context, Result, bail};
use kube::{Client, ResourceExt};

use super::limit::Limit;
use super::{api, api_error, capacity, existing, names, snapshot, volume};
use crate::output;

/// Interval at which a full clone checks whether its snapshot was dropped.
const DROP_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the name of the Snapshot object that `--from-snapshot` selects.
///
/// # Errors
/// Fails unless the name selects exactly one snapshot.
pub async fn source(client: &Client, from_snapshot: Option<String>) -> Result<Option<String>> {
    let Some(text) = from_snapshot else { return Ok(None) };
    names::object_name::<Snapshot>(client, &text, None).await.map(Some).context("--from-snapshot")
}

/// Returns the size of a new volume, which defaults to the size of its source snapshot.
///
/// # Errors
/// Fails if the snapshot does not exist, has not been taken yet, was dropped, or is larger than the requested size.
pub async fn size(client: &Client, snapshot: Option<&str>, given: Option<i64>) -> Result<i64> {
    let Some(snapshot) = snapshot else { return given.context("--size is required without --from-snapshot") };
    let found = existing::<Snapshot>(client, snapshot).await?;
    let snapshot = found.given_name().to_owned();
    if found.is_dropped() {
        bail!("--from-snapshot {snapshot}: the snapshot was dropped; choose another one from `addax snapshot list`");
    }
    let Some(status) = found.status.filter(|status| status.is_taken()) else {
        bail!(
            "--from-snapshot {snapshot}: the snapshot has not been taken yet; see `addax snapshot list` for the \
         reason"
        );
    };
    let least = status.size;
    let size = given.unwrap_or(status.size);
    if size < least {
        let size = output::bytes(size);
        let text = output::bytes(least);
        bail!("--size {size}: must be at least {text}, the size of snapshot {snapshot}");
    }
    Ok(size)
}

/// Returns the volume of the Snapshot object `from`.
///
/// # Errors
/// Fails if the snapshot or its volume does not exist.
pub async fn original(client: &Client, from: Option<&str>) -> Result<Option<Volume>> {
    let Some(from) = from else { return Ok(None) };
    let source = api::<Snapshot>(client).get(from).await.map_err(api_error)?.spec.volume;
    existing::<Volume>(client, &source).await.map(Some)
}

/// Returns the sector size of a new volume. A clone has that of its `original`.
///
/// # Errors
/// Fails if the original has another sector size than the requested one.
pub fn sector_size(original: Option<&Volume>, given: Option<u32>) -> Result<u32> {
    let Some(original) = original else { return Ok(given.unwrap_or(addax_api::volume::DEFAULT_SECTOR_SIZE)) };
    let source = original.name_any();
    let original = original.spec.sector_size;
    if let Some(given) = given.filter(|given| *given != original) {
        bail!("--sector-size {given}: must be {original}, the sector size of volume {source}");
    }
    Ok(original)
}

/// Takes a snapshot of a volume, creates a linked or full clone from it, and waits until the clone can be attached.
/// After a full clone, the snapshot is deleted.
///
/// # Errors
/// Fails if either step fails or times out. The error names the snapshot if it was kept.
pub async fn run(
    client: &Client,
    source: &str,
    new: &str,
    (replicas, full): (Option<u32>, bool),
    limit: Limit<'_>,
) -> Result<()> {
    name::validate_volume_name(new)?;
    volume::require_absent(client, new).await?;
    let found = existing::<Volume>(client, source).await?;
    let replicas = replicas.unwrap_or(found.spec.number_of_replicas);
    let kind = if full { snapshot::Kind::Temporary } else { snapshot::Kind::Guaranteed };
    let taken =
        snapshot::create(client, source, &snapshot::generate_name(source), format!("for volume {new}"), kind).await?;
    let advice = "; with --full, the clone uses a droppable snapshot, and fails if a full disk drops it";
    snapshot::wait_taken(client, &taken, limit.time, if full { "" } else { advice }).await?;
    let made = async {
        let from = VolumeSource { snapshot: taken.clone(), full };
        let size = size(client, Some(&taken), None).await?;
        let min_in_sync = found.spec.min_in_sync.min(replicas);
        let source = Some(from);
        let VolumeSpec { checksums, write_through, sector_size, .. } = found.spec;
        let spec = VolumeSpec {
            source,
            number_of_replicas: replicas,
            min_in_sync,
            checksums,
            write_through,
            sector_size,
            ..VolumeSpec::with_size(size)
        };
        capacity::require(client, new, &spec).await?;
        volume::create(client, new, spec).await?;
        tokio::select! {
            created = addax_client::volume::wait_created(client, new, limit) => created?,
            () = until_dropped(client, &taken), if full => bail!(
                "snapshot {taken} was dropped because its disks ran out of space; run `addax volume rm {new}`, free or add \
                 space, and clone the volume again"
            ),
        }
        if full { snapshot::delete(client, &taken, None).await } else { Ok(()) }
    };
    made.await.with_context(|| format!("snapshot {taken} was kept; remove it with `addax snapshot delete {taken}`"))
}

/// Waits until the snapshot has been dropped. Failed requests are repeated.
async fn until_dropped(client: &Client, snapshot: &str) {
    let snapshots = api::<Snapshot>(client);
    while !snapshots.get(snapshot).await.is_ok_and(|found| found.is_dropped()) {
        tokio::time::sleep(DROP_POLL_INTERVAL).await;
    }
}
