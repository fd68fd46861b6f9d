//! Volumes that begin as a snapshot of another one: `addax volume create --from-snapshot` and `addax volume clone`.
//!
//! *When things fail.* Whatever can be refused is refused before anything is declared. A clone whose snapshot was taken
//! and that cannot be made leaves the snapshot, and says so.

use std::time::Duration;

use addax_api::volume::VolumeSource;
use addax_api::{Snapshot, VolumeSpec, name};
use anyhow::{Context, Result, bail};
use kube::Client;

use super::{api, api_error, capacity, snapshot, volume};
use crate::output;

/// The size of a volume: as given, and at least that of the snapshot that it begins as.
///
/// # Errors
/// When the snapshot is not there, or is larger.
pub async fn size(client: &Client, snapshot: Option<&str>, given: Option<i64>) -> Result<i64> {
    let Some(snapshot) = snapshot else { return given.context("--size is required without --from-snapshot") };
    let found = api::<Snapshot>(client).get_opt(snapshot).await.map_err(api_error)?;
    let found = found.with_context(|| format!("--from-snapshot {snapshot}: there is no such snapshot"))?;
    let Some(status) = found.status.filter(|status| status.is_taken()) else {
        bail!("--from-snapshot {snapshot}: it was not taken yet; `addax snapshot list` says why");
    };
    let (least, size) = (status.size, given.unwrap_or(status.size));
    if size < least {
        let (size, text) = (output::bytes(size), output::bytes(least));
        bail!("--size {size}: at least the {text} of snapshot {snapshot} are required");
    }
    Ok(size)
}

/// Takes a snapshot of a volume and makes a new volume of it, of so many copies and a full one or not; waits until that can be
/// attached. The snapshot of a full one goes again.
///
/// # Errors
/// When one of both cannot be done in time; with what is left.
pub async fn run(
    client: &Client,
    source: &str,
    new: &str,
    (replicas, full): (Option<u32>, bool),
    limit: Duration,
) -> Result<()> {
    name::validate_volume_name(new)?;
    volume::require_absent(client, new).await?;
    let found = snapshot::require_volume(client, source).await?;
    let replicas = replicas.unwrap_or(found.spec.number_of_replicas);
    let taken = snapshot::made_up(source);
    snapshot::create(client, source, &taken, format!("for volume {new}")).await?;
    snapshot::wait_taken(client, &taken, limit).await?;
    let made = async {
        let from = VolumeSource { snapshot: taken.clone(), full };
        let size = size(client, Some(&taken), None).await?;
        let min_in_sync = found.spec.min_in_sync.min(replicas);
        let source = Some(from);
        let VolumeSpec { checksums, write_through, .. } = found.spec;
        let spec = VolumeSpec {
            source,
            number_of_replicas: replicas,
            min_in_sync,
            checksums,
            write_through,
            ..VolumeSpec::with_size(size)
        };
        capacity::require(client, new, &spec).await?;
        volume::create(client, new, spec).await?;
        volume::wait_created(client, new, limit).await?;
        if full { snapshot::delete(client, &taken, None).await } else { Ok(()) }
    };
    made.await.with_context(|| format!("snapshot {taken} stays: `addax snapshot delete {taken}` removes it"))
}
