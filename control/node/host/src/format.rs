//! Decides whether a device may be formatted, and formats it (format only unused volumes, rule 38; ADR 90).
//!
//! *Invariant.* Zeroes at both ends of a device prove nothing about the rest. A device is formatted only under a
//! [`FormatMarker`] that accounts for every write to it, on request, or after all of it was read as zeroes.
//!
//! *Failures.* The writes of a format operation that was killed cannot be told from those of another program. Its result is
//! kept if it is complete, and is otherwise rejected.

use crate::content::{Content, Format};
use crate::format_marker::{FormatMarker, Watch};
use crate::host::Device;
use crate::mounter::Mounter;
use crate::steps::Staging;
use crate::{Error, Result};

/// Maximum size of a volume that is read completely to show that it is empty.
pub(crate) const SCAN_BYTES_MAX: u64 = 16 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Keep(Format),
    Format,
    FormatIfAllZero,
    Reject,
}

/// Decides what happens to a device with the contents `found`. `is_untouched` tells whether the marker accounts for all writes.
fn decide(found: &Content, marker: Option<&FormatMarker>, is_untouched: bool) -> Decision {
    let begun = marker.filter(|_| is_untouched).and_then(|marker| marker.begun.as_ref());
    match found {
        Content::Known(_, uuid) | Content::Incomplete(_, uuid) if begun == Some(uuid) => Decision::Format,
        Content::Known(format, _) | Content::Finished(format) => Decision::Keep(*format),
        _ if is_requested(marker, is_untouched) => Decision::Format,
        Content::Blank if is_untouched => Decision::Format,
        Content::Blank => Decision::FormatIfAllZero,
        Content::Unknown if begun.is_some() => Decision::Format,
        Content::Unknown | Content::Partitioned | Content::Incomplete(..) => Decision::Reject,
    }
}

/// Whether an operator's request applies. It does not cover what another program wrote after an attempt had begun.
fn is_requested(marker: Option<&FormatMarker>, is_untouched: bool) -> bool {
    marker.is_some_and(|marker| marker.requested && (is_untouched || marker.watch == Watch::Waived))
}

impl Mounter<'_> {
    /// Returns a marker that accounts for all writes so far.
    fn count(&self, raw: &Device) -> Result<FormatMarker> {
        let boot = self.host.boot_id()?;
        let writes = self.host.writes(&raw.path)?;
        Ok(FormatMarker { watch: Watch::counted(&boot, &writes), served: writes.served, ..FormatMarker::default() })
    }

    /// Returns the contents of the raw device or its mapping, and whether the marker accounts for all writes.
    fn examine(&self, staging: &Staging<'_>, device: &Device) -> Result<(Content, bool)> {
        let raw = &staging.raw;
        let found = self.content(device, raw, raw.size.saturating_sub(device.size))?;
        let Some(marker) = &staging.formatting else { return Ok((found, false)) };
        let is_untouched = marker.explains(&self.host.boot_id()?, &self.host.writes(&raw.path)?);
        // A power loss can keep the signature without the key slot, and cryptsetup fails on such a header.
        if let Content::Known(Format::Luks, uuid) = &found
            && marker.begun.as_ref() == Some(uuid)
            && let Some(keys) = &staging.desired.passphrases
            && !keys.all().any(|key| self.host.opens(&raw.path, key).unwrap_or(false))
        {
            return Ok((Content::Incomplete(Format::Luks, uuid.clone()), is_untouched));
        }
        Ok((found, is_untouched))
    }

    /// Returns the format that [`Self::format`] would leave unchanged.
    pub(crate) fn kept_format(&self, staging: &Staging<'_>, device: &Device) -> Result<Option<Format>> {
        let (found, is_untouched) = self.examine(staging, device)?;
        Ok(match decide(&found, staging.formatting.as_ref(), is_untouched) {
            Decision::Keep(format) => Some(format),
            _ => None,
        })
    }

    /// Formats the raw device or its mapping, unless that could lose data. Returns the format that `device` has afterwards.
    /// The caller must remove the marker before a workload gets the device.
    pub(crate) fn format(
        &self,
        staging: &mut Staging<'_>,
        device: &Device,
        wanted: Format,
        make: impl FnOnce(&str) -> Result<()>,
    ) -> Result<Format> {
        let volume = staging.volume;
        let raw = &staging.raw.clone();
        let offset = raw.size.saturating_sub(device.size);
        let early = staging.formatting.as_ref().map(|_| self.count(raw)).transpose()?;
        let (found, is_untouched) = self.examine(staging, device)?;
        let decision = decide(&found, staging.formatting.as_ref(), is_untouched);
        if let Decision::Keep(format) = decision {
            return Ok(format);
        }
        // The count must precede the evidence, which is the scan if there is no marker.
        let before = early.map_or_else(|| self.count(raw), Ok)?;
        let name = wanted.name();
        let obstacle = match decision {
            Decision::Reject if matches!(found, Content::Incomplete(Format::Luks, _)) => {
                Some("holds a LUKS header that is incomplete or has another passphrase".to_owned())
            }
            Decision::Reject if matches!(found, Content::Incomplete(..)) => {
                Some("holds an incomplete file system".to_owned())
            }
            Decision::Reject => Some(format!("holds data in an unknown format, not {name}")),
            _ if staging.desired.how.read_only => {
                return Err(Error::failed_precondition(format!(
                    "volume {volume} has no {name} yet, and cannot be formatted because it is read-only on this node"
                )));
            }
            Decision::FormatIfAllZero if raw.size > SCAN_BYTES_MAX => {
                Some(format!("has no {name} signature, but may hold data from its source or an earlier attachment"))
            }
            Decision::FormatIfAllZero if !self.host.is_zero(&raw.path, offset..raw.size)? => {
                Some(format!("has no {name} signature, but holds data"))
            }
            Decision::Format | Decision::FormatIfAllZero | Decision::Keep(_) => None,
        };
        if let Some(why) = obstacle {
            let cause = if staging.formatting.is_some() && !is_untouched {
                " Its first mount did not finish, and another program may have written to it since."
            } else {
                ""
            };
            return Err(Error::failed_precondition(format!(
                "volume {volume} {why}; it was left unchanged.{cause} Repair or restore it, or run `addax volume \
                 allow-format {volume}` to let the next mount erase it"
            )));
        }
        let requested = is_requested(staging.formatting.as_ref(), is_untouched);
        // Reuse the UUID of an earlier attempt, so that its remains can still be recognized after another crash.
        let begun = staging.formatting.as_ref().and_then(|marker| marker.begun.clone());
        let begun = begun.filter(|_| is_untouched || matches!(found, Content::Incomplete(Format::Luks, _)));
        let uuid = begun.unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
        let marker = FormatMarker { requested, begun: Some(uuid.clone()), ..before };
        self.mark(staging, Some(marker.clone()))?;
        let start = self.host.writes(&raw.path)?;
        if !marker.explains(&self.host.boot_id()?, &start) {
            return Err(Error::aborted(format!(
                "volume {volume} was not formatted, because another program is writing to {}; stop that program",
                raw.path.display()
            )));
        }
        // Unlike those of mkfs, the writes of a LUKS header are known, and so can be told from those of another program.
        let recount = |begun: Option<String>| -> Result<FormatMarker> {
            let boot = self.host.boot_id()?;
            let writes = self.host.writes(&raw.path)?;
            let is_own = wanted != Format::Luks || writes == start || writes.adds_only_header(&start);
            let watch = if is_own { Watch::counted(&boot, &writes) } else { Watch::Lost };
            Ok(FormatMarker { requested, begun, watch, served: writes.served })
        };
        if let Err(error) = make(&uuid) {
            if let Err(error) = recount(Some(uuid)).and_then(|after| self.mark(staging, Some(after))) {
                tracing::warn!(volume, "cannot record the failed format: {}", error.message());
            }
            return Err(error);
        }
        // The permission also covers the file system inside a new LUKS header.
        let after = (wanted == Format::Luks).then(|| recount(None)).transpose()?;
        self.mark(staging, after)?;
        Ok(wanted)
    }
}
