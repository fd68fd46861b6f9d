//! The formatting marker of a Volume, which shows that formatting loses no data (format only unused volumes, rule 38; ADR 90).
//!
//! *Invariants.* A marker is created only before the first host is admitted, after all of the volume was read as zeroes, or
//! on request. It is removed before a workload gets the volume. A mount that attaches the volume also removes it if an engine
//! has served hosts since the last mount held the volume. An engine records its epoch before it serves, so this does not depend on
//! a status that lags.
//!
//! *Failures.* Every change is a compare-and-swap. A missing or unreadable marker, such as one of version 0.1, permits nothing.

use addax_api::volume::ANNOTATION_FORMATTING;
use addax_api::{ResourceExt, Volume};
use kube::api::{Api, Patch, PatchParams};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::cluster::ask;
use crate::{Error, ErrorKind, Result};

/// Maximum number of attempts to update a Volume that changes concurrently.
const ATTEMPTS: usize = 20;

/// The permission to format a volume. The default value means that nothing was written, except a complete LUKS header.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormatMarker {
    /// Whether an operator has permitted overwriting unrecognized data.
    pub requested: bool,
    /// UUID of the file system or LUKS header that is being created.
    pub begun: Option<String>,
    /// Fingerprint of both ends of the device after a failed attempt.
    pub remains: Option<String>,
}

/// The value of the annotation.
#[derive(Serialize, Deserialize)]
struct Stored {
    marker: FormatMarker,
    history: String,
    /// The last epoch up to which only mounts have had the volume.
    epoch: u64,
}

/// An event that affects the marker.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A mount is about to attach the volume.
    Attach,
    /// A mount has held the volume since [`Self::Attach`].
    Held,
    /// A mount is about to use an attachment that it did not create.
    Inherit,
    /// A program is about to get the raw device.
    RawAccess,
    /// An operator permits formatting.
    Request,
    /// A mount that holds the volume replaces the marker that it has read.
    Replace { from: Option<&'a FormatMarker>, to: Option<&'a FormatMarker> },
}

/// Returns a value that changes when the Volume is recreated, recovered, reverted or restored (irreversible facts, rule 30).
fn history_of(volume: &Volume) -> String {
    let status = volume.status.as_ref();
    let history = json!([
        volume.uid(),
        volume.uuid(),
        status.and_then(|status| status.recoveries.last()).map(|entry| &entry.id),
        status.and_then(|status| status.revert.as_ref()).map(|revert| &revert.id),
        status.and_then(|status| status.restore.as_ref()).map(|restore| &restore.id),
    ]);
    uuid::Uuid::new_v5(&uuid::Uuid::NAMESPACE_OID, history.to_string().as_bytes()).to_string()
}

/// Returns the last epoch in which a host can have written.
fn last_host_epoch(volume: &Volume) -> u64 {
    let Some(status) = &volume.status else { return 0 };
    let current = status.config.as_ref().map_or(0, |config| config.epoch);
    status.idle_after_epoch.unwrap_or(current).max(volume.facts().map_or(0, |facts| facts.host_epoch))
}

/// Whether the volume was created empty, and nothing can have written to it.
fn is_new(volume: &Volume) -> bool {
    let spec = &volume.spec;
    let has_source = spec.source.is_some()
        || !spec.backing_image.is_empty()
        || spec.adoption.is_some()
        || spec.from_backup.is_some()
        || spec.import_from.is_some()
        || spec.restore.is_some();
    let has_past = volume.uuid() != volume.metadata.uid.as_deref().unwrap_or_default()
        || volume.status.as_ref().is_some_and(|status| status.restore.is_some() || !status.recoveries.is_empty());
    !has_source && !has_past && last_host_epoch(volume) == 0
}

fn stored(volume: &Volume) -> Option<Stored> {
    let stored: Stored = serde_json::from_str(volume.annotations().get(ANNOTATION_FORMATTING)?).ok()?;
    // The UUID becomes an argument of mkfs and cryptsetup.
    let is_valid = stored.marker.begun.as_ref().is_none_or(|text| uuid::Uuid::try_parse(text).is_ok());
    (is_valid && stored.history == history_of(volume)).then_some(stored)
}

/// Returns the marker of a volume that a mount holds.
pub fn of(volume: &Volume) -> Option<FormatMarker> {
    stored(volume).map(|stored| stored.marker)
}

/// Returns the value of the annotation after an event.
pub(crate) fn after(volume: &Volume, event: Event<'_>) -> Result<Option<String>> {
    let epoch = last_host_epoch(volume);
    let untouched = stored(volume).filter(|stored| stored.epoch == epoch).map(|stored| stored.marker);
    let marker = match event {
        Event::Attach => untouched.or_else(|| is_new(volume).then(FormatMarker::default)),
        Event::Held => of(volume),
        Event::Inherit => untouched.filter(|marker| marker.requested),
        Event::RawAccess => None,
        Event::Request => Some(FormatMarker { requested: true, ..FormatMarker::default() }),
        Event::Replace { from, to: Some(_) } if of(volume).as_ref() != from => {
            let name = volume.name_any();
            return Err(Error::aborted(format!("the formatting marker of volume {name} has just changed; try again")));
        }
        Event::Replace { to, .. } => to.cloned(),
    };
    let stored = marker.map(|marker| Stored { marker, history: history_of(volume), epoch });
    Ok(stored.map(|stored| json!(stored).to_string()))
}

/// Applies an event to the marker of a volume.
///
/// # Errors
/// The Volume cannot be read or updated, or another client has changed the marker that is to be replaced.
pub async fn record(client: &kube::Client, name: &str, event: Event<'_>) -> Result<()> {
    let volumes = Api::<Volume>::namespaced(client.clone(), addax_api::NAMESPACE);
    for _ in 0..ATTEMPTS {
        let volume = ask(volumes.get(name)).await?;
        let value = after(&volume, event)?;
        if volume.annotations().get(ANNOTATION_FORMATTING) == value.as_ref() {
            return Ok(());
        }
        let metadata =
            json!({"resourceVersion": volume.resource_version(), "annotations": {ANNOTATION_FORMATTING: value}});
        match ask(volumes.patch(name, &PatchParams::default(), &Patch::Merge(json!({"metadata": metadata})))).await {
            Err(error) if error.kind() == ErrorKind::Aborted => {}
            result => return result.map(drop),
        }
    }
    Err(Error::aborted(format!("cannot update the formatting marker, because volume {name} keeps changing; try again")))
}

/// Keeps the marker valid for the next mount. A failure only invalidates the marker, and must not prevent the detachment.
pub async fn before_detach(client: &kube::Client, name: &str) {
    if let Err(error) = record(client, name, Event::Held).await {
        tracing::debug!(volume = name, "cannot update the formatting marker: {}", error.message());
    }
}
