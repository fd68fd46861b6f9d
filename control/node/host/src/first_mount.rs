//! Accounts for every device of a volume that has not been formatted yet (format only unused volumes, rule 38; ADR 90).
//!
//! *Invariant.* A marker shows [`Watch::Disconnected`] only while no mount has connected a device. The kernel's count of
//! writes ends with the device, so a failed attempt removes its device while it can still vouch for it.
//!
//! *Failures.* If a device disappears in any other way, the marker permits formatting only while the engine's count covers it.

use addax_api::nqn::volume_nqn;

use crate::format::SCAN_BYTES_MAX;
use crate::format_marker::{FormatMarker, Watch};
use crate::host::{Change, Device, Host};
use crate::mounter::apply;
use crate::record::Record;
use crate::steps::{Stage, Steps, done, mapping_name};
use crate::{Error, Result};

fn device_of(host: &dyn Host, volume: &str) -> Result<Option<Device>> {
    let namespace = host.namespace(&volume_nqn(volume))?.map(|(device, _)| device);
    Ok(namespace.or(host.nbd(volume)?))
}

/// Sets or clears the read-only flag of the volume's device, if it has one.
pub(crate) fn protect(host: &dyn Host, volume: &str, read_only: bool) -> Result<()> {
    device_of(host, volume)?.map_or(Ok(()), |device| apply(host, Change::Protect { device: &device.path, read_only }))
}

/// Like [`can_vouch`], but write-protects the device if the result is true, so that it stays true until the device is removed.
pub(crate) fn seal(host: &dyn Host, volume: &str, marker: &FormatMarker) -> Result<bool> {
    if !can_vouch(host, volume, marker)? {
        return Ok(false);
    }
    // The flag does not stop the writes through a mapping.
    let name = &mapping_name(volume);
    if host.mapping(name)?.is_some() {
        apply(host, Change::Close { name })?;
    }
    let sealed = protect(host, volume, true).and_then(|()| can_vouch(host, volume, marker));
    if !matches!(sealed, Ok(true)) {
        protect(host, volume, false)?;
    }
    sealed
}

/// Whether this host has connected the volume under `marker`, and no other program has written to it since.
fn can_vouch(host: &dyn Host, volume: &str, marker: &FormatMarker) -> Result<bool> {
    if !marker.watch.is_connected() {
        return Ok(false);
    }
    let boot = host.boot_id()?;
    Ok(match device_of(host, volume)? {
        Some(device) => marker.explains(&boot, &host.writes(&device.path)?),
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
            // The start of an engine would invalidate the marker, and no scan could replace it.
            let access = self.access(volume)?;
            if access.endpoint.is_none() && access.size > SCAN_BYTES_MAX {
                return Err(Error::unavailable(format!(
                    "volume {volume} has no running engine yet; see `addax volume show {volume}`"
                )));
            }
            // A record would claim another program's mount.
            if self.host.mounted(&record.point())?.is_none() {
                self.save(volume, record)?;
            }
            self.set_watch(volume, marker, connecting)
        } else if marker.watch == connecting && self.has_lost_count(volume)? {
            self.set_watch(volume, marker, Watch::Lost)
        } else {
            Ok(())
        }
    }

    /// Whether the device that an earlier attempt announced may have disappeared with the only count of its writes.
    fn has_lost_count(&self, volume: &str) -> Result<bool> {
        let access = self.access(volume)?;
        let path = access.endpoint.map(|endpoint| endpoint.path).unwrap_or_default();
        // An engine reports its own count only over NVMe-oF. The stored marker tracks engines and ublk devices by their epoch.
        let needs_device = !path.is_empty() && !path.starts_with("/dev/");
        let is_unstaged = self.load(volume)?.is_none();
        Ok(is_unstaged || (needs_device && device_of(self.host.as_ref(), volume)?.is_none()))
    }

    fn withdraw_device(&self, volume: &str, desired: &Stage) -> Result<()> {
        let Some(access) = self.cluster.access(volume)? else { return Ok(()) };
        let Some(marker) = access.formatting else { return Ok(()) };
        // Only the engine can remove a ublk device, and the flush of an unreachable device would block.
        let is_ublk = access.endpoint.is_some_and(|endpoint| endpoint.path.starts_with("/dev/"));
        let is_unreachable = self.host.namespace(&volume_nqn(volume))?.is_some()
            && !self.connections(volume)?.iter().any(|one| one.serves);
        if is_ublk || is_unreachable || !seal(self.host.as_ref(), volume, &marker)? {
            return Ok(());
        }
        self.unstage(volume, &desired.path)?;
        self.set_watch(volume, &marker, Watch::Disconnected)
    }
}
