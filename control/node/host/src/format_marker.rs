//! The formatting marker of a Volume, which shows that formatting loses no data (format only unused volumes, rule 38; ADR 90).
//!
//! *Invariants.* A marker is created only before the first host is admitted, after all of the volume was read as zeroes, or
//! on request. It is removed before a workload gets the volume. A mount that attaches the volume also removes it if an engine
//! has served hosts since the last mount held the volume. An engine records its epoch before it serves, so this does not depend on
//! a status that lags. While a mount holds the volume, the [`Watch`] detects the writes of other programs.
//!
//! *Failures.* Every change is a compare-and-swap. A missing or unreadable marker, such as one of version 0.1, permits nothing.

use std::path::Path;

use addax_api::access::Frontend;
use addax_api::volume::{ANNOTATION_FORMATTING, Origin};
use addax_api::{ResourceExt, Volume};
use kube::api::{Api, Patch, PatchParams};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::cluster::ask;
use crate::host::Writes;
use crate::linux::{Linux, writes};
use crate::{Error, ErrorKind, Result};

/// Maximum number of attempts to update a Volume that changes concurrently.
const ATTEMPTS: usize = 20;
/// Distance between the first checkpoints of two mirrors in one epoch, as `mirror-core` defines it.
const CHECKPOINTS_PER_MIRROR: u64 = 1_000_000_000_000;

/// The permission to format a volume. The default value means that nothing was written, except a complete LUKS header.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormatMarker {
    /// Whether an operator has permitted overwriting unrecognized data.
    pub requested: bool,
    /// UUID of the file system or LUKS header that is being created.
    pub begun: Option<String>,
    /// The evidence that no other program has written to the volume.
    pub watch: Watch,
    /// The value of [`Writes::served`] at a time when all writes were those of mounts.
    #[serde(default)]
    pub served: u64,
}

impl FormatMarker {
    /// Whether only mounts have written, according to both the kernel and the engine.
    pub(crate) fn explains(&self, boot: &str, writes: &Writes) -> bool {
        // A new engine counts from zero, which shows nothing about a device that has outlived the previous engine.
        let is_new_engine = writes.served == 0 && !matches!(self.watch, Watch::Counted(_));
        self.watch.explains(boot, writes) && (is_new_engine || writes.served == self.served)
    }
}

/// What is known about the devices through which a program could have written to the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Watch {
    /// No device exists, and only mounts have written to the earlier ones.
    #[default]
    Disconnected,
    /// A mount is connecting a device, and has not written to it. The value is a digest of its machine's boot ID.
    Connecting(String),
    /// A digest of the boot ID and the device's [`Writes`] at a time when all writes were those of mounts.
    Counted(String),
    /// A device was removed, or an engine stopped, before its writes were checked.
    Lost,
    /// An operator has given up whatever is written before the next attempt begins.
    Waived,
}

/// Returns a short digest, because a client may write a marker of at most 256 bytes.
fn digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex().as_str()[..24].to_owned()
}

impl Watch {
    pub(crate) fn connecting(boot: &str) -> Self {
        Self::Connecting(digest(boot))
    }

    pub(crate) fn counted(boot: &str, writes: &Writes) -> Self {
        Self::Counted(digest(&format!("{boot} {} {}", writes.counter, writes.sectors)))
    }

    pub(crate) fn is_connected(&self) -> bool {
        matches!(self, Self::Connecting(_) | Self::Counted(_))
    }

    /// Whether only mounts have written to a volume whose device shows `writes`.
    fn explains(&self, boot: &str, writes: &Writes) -> bool {
        match self {
            Self::Disconnected => writes.sectors == 0,
            Self::Connecting(_) => writes.sectors == 0 && *self == Self::connecting(boot),
            Self::Counted(_) => *self == Self::counted(boot, writes),
            Self::Lost | Self::Waived => false,
        }
    }
}

/// The value of the annotation.
#[derive(Serialize, Deserialize)]
struct Stored {
    marker: FormatMarker,
    history: String,
    /// The last epoch up to which only mounts have had the volume.
    epoch: u64,
    /// The epoch of the first ublk device. An engine creates and removes such a device without any mount.
    ublk: Option<u64>,
    /// The value of [`reopens`] for `epoch`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reopens: Option<u64>,
}

/// An event that affects the marker.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A mount is about to attach the volume.
    Attach,
    /// A mount that holds the volume is about to connect it to this machine. The engine must be running.
    Connect,
    /// A mount has removed its device, for which [`vouched`] had returned this marker.
    Removed(&'a FormatMarker),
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

/// Returns how often the engine has restarted within `epoch` (a majority keeps serving, rule 33), or `None` if it has
/// not. Its checkpoints show this.
fn reopens(volume: &Volume, epoch: u64) -> Option<u64> {
    let checkpoints = volume.status.as_ref()?.config.as_ref()?.checkpoints.values();
    let latest =
        checkpoints.filter(|checkpoint| checkpoint.epoch == epoch).map(|checkpoint| checkpoint.sequence).max()?;
    (latest >= CHECKPOINTS_PER_MIRROR).then_some(latest / CHECKPOINTS_PER_MIRROR)
}

/// Whether the volume was created empty, and nothing can have written to it.
fn is_new(volume: &Volume) -> bool {
    let spec = &volume.spec;
    let has_source = spec.origin() != Origin::Empty || spec.restore.is_some();
    let has_past = volume.uuid() != volume.metadata.uid.as_deref().unwrap_or_default()
        || volume.status.as_ref().is_some_and(|status| status.restore.is_some() || !status.recoveries.is_empty());
    !has_source && !has_past && last_host_epoch(volume) == 0
}

fn stored(volume: &Volume) -> Option<Stored> {
    let mut stored: Stored = serde_json::from_str(volume.annotations().get(ANNOTATION_FORMATTING)?).ok()?;
    let is_unexamined = matches!(stored.marker.watch, Watch::Disconnected | Watch::Connecting(_));
    let epoch = last_host_epoch(volume);
    // Only the engine counts passthrough commands and the writes through earlier NVMe devices, and it does not store its count.
    let needs_engine = stored.marker.watch.is_connected() && volume.spec.frontend.transport().is_some();
    let has_restarted = stored.epoch != epoch || stored.reopens != reopens(volume, epoch);
    if (needs_engine && has_restarted) || (is_unexamined && stored.ublk.is_some_and(|first| epoch > first)) {
        stored.marker.watch = Watch::Lost;
    }
    // The UUID becomes an argument of mkfs and cryptsetup.
    let is_valid = stored.marker.begun.as_ref().is_none_or(|text| uuid::Uuid::try_parse(text).is_ok());
    (is_valid && stored.history == history_of(volume)).then_some(stored)
}

/// Returns the marker of a volume that a mount holds.
pub fn of(volume: &Volume) -> Option<FormatMarker> {
    stored(volume).map(|stored| stored.marker)
}

/// Returns the epoch of the volume's first ublk device, which the next open creates if there has been none.
fn first_ublk_epoch(volume: &Volume) -> Option<u64> {
    let current = volume.status.as_ref().and_then(|status| status.config.as_ref()).map_or(0, |config| config.epoch);
    let next = matches!(volume.spec.frontend, Frontend::Ublk).then_some(current + 1);
    stored(volume).and_then(|stored| stored.ublk).filter(|_| !is_new(volume)).or(next)
}

/// Returns the value of the annotation after an event.
pub(crate) fn after(volume: &Volume, event: Event<'_>) -> Result<Option<String>> {
    let epoch = last_host_epoch(volume);
    let untouched = stored(volume).filter(|stored| stored.epoch == epoch).map(|stored| stored.marker);
    let marker = match event {
        Event::Attach if is_new(volume) && untouched.is_none() => Some(FormatMarker::default()),
        Event::Attach => untouched.map(|marker| {
            if marker.watch.is_connected() { FormatMarker { watch: Watch::Lost, ..marker } } else { marker }
        }),
        Event::Connect => {
            let watch = Watch::connecting(&writes::boot_id()?);
            of(volume).map(
                |marker| if marker.watch == Watch::Disconnected { FormatMarker { watch, ..marker } } else { marker },
            )
        }
        // Another mount may already hold the volume, and its marker must remain.
        Event::Removed(from) if untouched.as_ref() != Some(from) => {
            return Ok(volume.annotations().get(ANNOTATION_FORMATTING).cloned());
        }
        Event::Removed(from) => Some(FormatMarker { watch: Watch::Disconnected, ..from.clone() }),
        Event::Held => of(volume),
        Event::Inherit => untouched.filter(|marker| marker.requested),
        Event::RawAccess => None,
        Event::Request => Some(FormatMarker {
            requested: true,
            begun: of(volume).and_then(|marker| marker.begun),
            watch: Watch::Waived,
            served: 0,
        }),
        Event::Replace { from, to: Some(_) } if of(volume).as_ref() != from => {
            let name = volume.name_any();
            return Err(Error::aborted(format!("the formatting marker of volume {name} has just changed; try again")));
        }
        Event::Replace { to, .. } => to.cloned(),
    };
    let stored = marker.map(|marker| Stored {
        marker,
        history: history_of(volume),
        epoch,
        ublk: first_ublk_epoch(volume),
        reopens: reopens(volume, epoch),
    });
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
        if try_record(client, &volume, event).await? {
            return Ok(());
        }
    }
    Err(Error::aborted(format!("cannot update the formatting marker, because volume {name} keeps changing; try again")))
}

/// Applies an event to the marker that `volume` shows. Returns `false` if the update conflicts with a later change.
pub async fn try_record(client: &kube::Client, volume: &Volume, event: Event<'_>) -> Result<bool> {
    let value = after(volume, event)?;
    if volume.annotations().get(ANNOTATION_FORMATTING) == value.as_ref() {
        return Ok(true);
    }
    let volumes = Api::<Volume>::namespaced(client.clone(), addax_api::NAMESPACE);
    let metadata = json!({"resourceVersion": volume.resource_version(), "annotations": {ANNOTATION_FORMATTING: value}});
    let patch = Patch::Merge(json!({"metadata": metadata}));
    match ask(volumes.patch(&volume.name_any(), &PatchParams::default(), &patch)).await {
        Err(error) if error.kind() == ErrorKind::Aborted => Ok(false),
        result => result.map(|_| true),
    }
}

/// Returns the marker if this machine has connected the volume for its first mount, and no other program has written to it.
/// The device is then write-protected until its removal or [`unseal`]. This flushes it, so the caller must set a deadline.
pub async fn vouched(client: &kube::Client, name: &str) -> Option<FormatMarker> {
    let volumes = Api::<Volume>::namespaced(client.clone(), addax_api::NAMESPACE);
    let marker = of(&ask(volumes.get(name)).await.ok()?)?;
    let host = Linux::new("", Path::new(""));
    let name = name.to_owned();
    let check = move || crate::first_mount::seal(&host, &name, &marker).unwrap_or(false).then_some(marker);
    tokio::task::spawn_blocking(check).await.ok()?
}

/// Makes the device writable again if it could not be removed after [`vouched`].
pub async fn unseal(name: &str) {
    let host = Linux::new("", Path::new(""));
    let volume = name.to_owned();
    if let Ok(Err(error)) =
        tokio::task::spawn_blocking(move || crate::first_mount::protect(&host, &volume, false)).await
    {
        tracing::warn!(volume = name, "cannot make the device writable again: {error}");
    }
}

/// Keeps the marker valid for the next mount. A failure only invalidates the marker, and must not prevent the detachment.
pub async fn before_detach(client: &kube::Client, name: &str) {
    if let Err(error) = record(client, name, Event::Held).await {
        tracing::debug!(volume = name, "cannot update the formatting marker: {}", error.message());
    }
}
