//! Decides whether a device may be formatted, and formats it (format only unused volumes, rule 38; ADR 90).
//!
//! *Invariant.* Zeroes at both ends of a device prove nothing about the rest. A device is formatted only under a
//! [`FormatMarker`] that agrees with its contents, or after all of it was read as zeroes.

use crate::content::{BLANK_HEAD, BLANK_TAIL, Content, Format};
use crate::format_marker::FormatMarker;
use crate::host::{Device, FileSystem};
use crate::steps::{Staging, Steps};
use crate::{Error, Result};

/// Maximum size of a volume that is read completely to show that it is empty.
const SCAN_BYTES_MAX: u64 = 16 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Keep(Format),
    Format,
    FormatIfAllZero,
    Reject,
}

/// Decides what happens to a device with the contents `found`.
pub(crate) fn decide(found: &Content, marker: Option<&FormatMarker>) -> Decision {
    let begun = marker.and_then(|marker| marker.begun.as_ref());
    let is_requested = marker.is_some_and(|marker| marker.requested);
    match found {
        Content::Known(_, uuid) if begun == Some(uuid) => Decision::Format,
        // Only XFS shows that it is incomplete. A complete one is `Finished`.
        Content::Known(Format::FileSystem(FileSystem::Xfs), _) | Content::Partitioned => {
            if is_requested {
                Decision::Format
            } else {
                Decision::Reject
            }
        }
        Content::Known(format, _) | Content::Finished(format) => Decision::Keep(*format),
        Content::Blank if marker.is_some() => Decision::Format,
        Content::Blank => Decision::FormatIfAllZero,
        Content::Unknown if is_requested || begun.is_some() => Decision::Format,
        Content::Unknown => Decision::Reject,
    }
}

impl Steps {
    fn is_all_zero(&self, raw: &Device, offset: u64) -> Result<bool> {
        let zeroes = vec![0u8; BLANK_HEAD as usize];
        for at in (offset..raw.size).step_by(zeroes.len()) {
            let length = BLANK_HEAD.min(raw.size - at) as usize;
            if self.host.read(&raw.path, at, length)? != zeroes[..length] {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns a fingerprint of both ends of the data that begins at `offset`. An expansion does not change it if the end is zero.
    fn fingerprint(&self, raw: &Device, offset: u64) -> Result<String> {
        let size = raw.size.saturating_sub(offset);
        let tail = BLANK_TAIL.min(size);
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.host.read(&raw.path, offset, BLANK_HEAD.min(size) as usize)?);
        hasher.update(&self.host.read(&raw.path, raw.size - tail, tail as usize)?);
        Ok(hasher.finalize().to_hex().as_str()[..32].to_owned())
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
        let found = self.content(device, raw, offset)?;
        let name = wanted.name();
        if decide(&found, staging.formatting.as_ref()) == Decision::Format
            && let Some(remains) = staging.formatting.as_ref().and_then(|marker| marker.remains.clone())
            && remains != self.fingerprint(raw, offset)?
        {
            // Another program has written to the device since the failed attempt.
            self.mark(staging, None)?;
        }
        let obstacle = match decide(&found, staging.formatting.as_ref()) {
            Decision::Keep(format) => return Ok(format),
            Decision::Reject if matches!(found, Content::Known(..)) => {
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
            Decision::FormatIfAllZero if !self.is_all_zero(raw, offset)? => {
                Some(format!("has no {name} signature, but holds data"))
            }
            Decision::Format | Decision::FormatIfAllZero => None,
        };
        if let Some(why) = obstacle {
            return Err(Error::failed_precondition(format!(
                "volume {volume} {why}; it was left unchanged. Repair or restore it, or run `addax volume allow-format \
                 {volume}` to let the next mount erase it"
            )));
        }
        let FormatMarker { requested, begun, .. } = staging.formatting.clone().unwrap_or_default();
        // Reuse the UUID of an earlier attempt, so that its remains can still be recognized after another crash.
        let uuid = begun.unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
        let marker = FormatMarker { requested, begun: Some(uuid.clone()), remains: None };
        self.mark(staging, Some(marker.clone()))?;
        if let Err(error) = make(&uuid) {
            let remains = self.fingerprint(raw, offset).ok();
            if let Err(error) = self.mark(staging, Some(FormatMarker { remains, ..marker })) {
                tracing::warn!(volume, "cannot record the failed format: {}", error.message());
            }
            return Err(error);
        }
        // The permission also covers the file system inside a new LUKS header.
        self.mark(staging, (wanted == Format::Luks).then_some(FormatMarker { begun: None, ..marker }))?;
        Ok(wanted)
    }
}
