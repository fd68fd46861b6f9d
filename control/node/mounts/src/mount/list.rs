//! `addax mounts`, and the descriptions of the mounts that prevent a deletion. Nothing here accesses an unreachable volume.

use std::path::PathBuf;

use addax_api::VolumeAttachmentSpec;
use addax_host::linux::plain_mount::find_mount;
use addax_host::plain_host::PlainHost;
use addax_host::plain_mount::MountState;
use anyhow::Result;
use serde::Serialize;

use super::{Users, launch, load, recorded};
use crate::commands::connect::State;
use crate::commands::tickets;
use crate::context::GlobalOptions;
use crate::output;

#[derive(Serialize)]
struct Row {
    volume: String,
    directory: PathBuf,
    state: &'static str,
    encrypted: bool,
    options: Vec<String>,
}

/// Runs `addax mounts`.
pub fn run(global: &GlobalOptions, state: &State) -> Result<()> {
    launch::become_root(global)?;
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
        rows.push(Row { volume, directory: record.spec.directory, state, encrypted, options: record.spec.options });
    }
    output::print(global.output, &["volume", "directory", "state", "encrypted", "options"], &rows, |row| {
        let encrypted = if row.encrypted { "yes" } else { "no" };
        vec![
            row.volume.clone(),
            row.directory.display().to_string(),
            row.state.to_owned(),
            encrypted.to_owned(),
            row.options.join(","),
        ]
    })
}

/// Describes the mount of a volume on this machine. The UUID excludes another cluster's volume of the same name.
pub(in crate::commands) fn local(volume: &str, uuid: &str) -> Option<String> {
    let (_, directory) = find_mount(volume).filter(|(found, _)| found == uuid)?;
    Some(format!("volume {volume} is mounted at {}; run `addax unmount {volume}` first", directory.display()))
}

/// Describes the hosts that use a volume through `addax mount` or `addax connect`.
pub(in crate::commands) fn remote(attachment: &VolumeAttachmentSpec) -> Option<String> {
    let volume = &attachment.volume;
    let mut hosts = tickets::hosts(attachment);
    hosts.retain(|host| attachment.devices.get(host).is_some_and(|device| device.handover.is_some()));
    hosts.retain(|host| !host.starts_with(&addax_api::nqn::csi_host_nqn("")));
    (!hosts.is_empty()).then(|| {
        format!(
            "volume {volume} is mounted or connected on host {}; run `addax unmount {volume}` or `addax disconnect {volume}` \
             there first",
            output::printable(&output::list(&hosts))
        )
    })
}
