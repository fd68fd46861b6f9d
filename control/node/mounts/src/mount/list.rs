//! Lists the mounts of this machine, and describes those that prevent a deletion. Nothing here accesses an unreachable volume.

use std::path::PathBuf;

use addax_api::VolumeAttachmentSpec;
use addax_client::{text, tickets};
use addax_host::linux::plain_mount::find_mount;
use addax_host::plain_host::PlainHost;
use addax_host::plain_mount::MountState;
use anyhow::Result;
use serde::Serialize;

use super::{Users, load, recorded};
use crate::state::HostState;

/// A recorded mount, as `addax mounts` shows it.
#[derive(Serialize)]
pub struct Summary {
    /// Name of the volume.
    pub volume: String,
    /// The mount point.
    pub directory: PathBuf,
    /// One of `mounted`, `unreachable`, `failed`, `pending` and `unmounted`.
    pub state: &'static str,
    /// Whether the mount has a passphrase file.
    pub encrypted: bool,
    /// The mount options.
    pub options: Vec<String>,
}

/// Returns the recorded mounts, sorted by volume. An unreadable record is skipped with a warning.
pub fn summaries(state: &HostState) -> Result<Vec<Summary>> {
    let mut volumes = recorded(state);
    volumes.sort();
    let mut rows = Vec::new();
    for volume in volumes {
        let loaded = load(state, &volume).inspect_err(|error| eprintln!("warning: {error:#}"));
        let Ok(Some(record)) = loaded else { continue };
        let device = PlainHost::new(state.nqn()?, &state.state_dir).serving_device(&volume, &record.uuid)?;
        let state = match record.spec.state(&volume)? {
            MountState::Live if device.is_some() && record.spec.local(&volume).has_failed()? => "failed",
            MountState::Live if device.is_some() => "mounted",
            MountState::Live => "unreachable",
            MountState::Dead => "failed",
            _ if record.users == Users::None => "pending",
            _ => "unmounted",
        };
        let encrypted = record.spec.passphrase_file.is_some();
        rows.push(Summary { volume, directory: record.spec.directory, state, encrypted, options: record.spec.options });
    }
    Ok(rows)
}

/// Describes the mount of a volume on this machine. The UUID excludes another cluster's volume of the same name.
pub fn local(volume: &str, uuid: &str) -> Option<String> {
    let (_, directory) = find_mount(volume).filter(|(found, _)| found == uuid)?;
    Some(format!("volume {volume} is mounted at {}; run `addax unmount {volume}` first", directory.display()))
}

/// Describes the hosts that use a volume through `addax mount` or `addax connect`.
pub fn remote(attachment: &VolumeAttachmentSpec) -> Option<String> {
    let volume = &attachment.volume;
    let mut hosts = tickets::hosts(attachment);
    hosts.retain(|host| attachment.devices.get(host).is_some_and(|device| device.handover.is_some()));
    hosts.retain(|host| !host.starts_with(&addax_api::nqn::csi_host_nqn("")));
    (!hosts.is_empty()).then(|| {
        format!(
            "volume {volume} is mounted or connected on host {}; run `addax unmount {volume}` or `addax disconnect {volume}` \
             there first",
            text::printable(&text::list(&hosts))
        )
    })
}
