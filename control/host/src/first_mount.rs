//! Accounts for every device of a volume that has not been formatted yet (format only unused volumes, rule 38; ADR 90).
//!
//! *Invariant.* A marker shows [`Watch::Disconnected`] only while no mount has connected a device. The kernel's count of
//! writes ends with the device, so a failed attempt removes its device while it can still vouch for it.
//!
//! *Failures.* If a device disappears in any other way, the marker no longer permits formatting.

use addax_api::nqn::volume_nqn;

use crate::Result;
use crate::format_marker::{FormatMarker, Watch};
use crate::host::Host;
use crate::record::Record;
use crate::steps::{Stage, Steps, done};

/// Whether this host has connected the volume under `marker`, and no other program has written to it since.
pub(crate) fn can_vouch(host: &dyn Host, volume: &str, marker: &FormatMarker) -> Result<bool> {
    if !marker.watch.is_connected() {
        return Ok(false);
    }
    let boot = host.boot_id()?;
    let namespace = host.namespace(&volume_nqn(volume))?.map(|(device, _)| device);
    Ok(match namespace.or(host.nbd(volume)?) {
        Some(device) => marker.watch.explains(&boot, &host.writes(&device.path)?),
        None => marker.watch == Watch::connecting(&boot),
    })
}

impl Steps {
    /// Runs `stage`, which connects the volume. `record` is the volume's desired record.
    pub(crate) fn watched(
        &self,
        volume: &str,
        desired: &Stage,
        record: &Record,
        stage: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        // The devices of multiple readers are write-protected.
        let is_writable = !(desired.how.read_only && desired.how.shared);
        let Some(marker) = self.access(volume)?.formatting.filter(|_| is_writable) else { return stage() };
        let result = self.announce_device(volume, record, &marker).and_then(|()| stage());
        if result.is_err()
            && let Err(error) = self.withdraw_device(volume, desired)
        {
            tracing::warn!(volume, "cannot remove the device of the failed first mount: {error}");
        }
        result
    }

    fn set_watch(&self, volume: &str, marker: &FormatMarker, watch: Watch) -> Result<()> {
        let next = FormatMarker { watch, ..marker.clone() };
        self.cluster.mark(volume, Some(marker), Some(&next))?;
        done(&format_args!("Mark {{ from: {marker:?}, to: {next:?} }}"));
        Ok(())
    }

    fn announce_device(&self, volume: &str, record: &Record, marker: &FormatMarker) -> Result<()> {
        let connecting = Watch::connecting(&self.host.boot_id()?);
        if marker.watch == Watch::Disconnected {
            // A record would claim another program's mount.
            if self.host.mounted(&record.point())?.is_none() {
                self.save(volume, record)?;
            }
            self.set_watch(volume, marker, connecting)
        } else if marker.watch == connecting && self.load(volume)?.is_none() {
            // The volume was unstaged, so the next device is not the announced one.
            self.set_watch(volume, marker, Watch::Lost)
        } else {
            Ok(())
        }
    }

    fn withdraw_device(&self, volume: &str, desired: &Stage) -> Result<()> {
        let Some(access) = self.cluster.access(volume)? else { return Ok(()) };
        let Some(marker) = access.formatting else { return Ok(()) };
        // Only the engine can remove a ublk device, and the flush of an unreachable device would block.
        let is_ublk = access.endpoint.is_some_and(|endpoint| endpoint.path.starts_with("/dev/"));
        let is_unreachable = self.host.namespace(&volume_nqn(volume))?.is_some()
            && !self.connections(volume)?.iter().any(|one| one.serves);
        if is_ublk || is_unreachable || !can_vouch(self.host.as_ref(), volume, &marker)? {
            return Ok(());
        }
        self.unstage(volume, &desired.path)?;
        self.set_watch(volume, &marker, Watch::Disconnected)
    }
}
