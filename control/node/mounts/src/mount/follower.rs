//! The part of `addax connect --follow` that maintains mounts. It mounts the volumes of `addax mount` after a reboot and after
//! their device was replaced or their file system has failed, expands all file systems, and releases the volumes that have no
//! users.
//!
//! *Invariants.* The follower never attaches a volume. It leaves a file system alone that a user or a shutdown has unmounted.
//!
//! *Failures.* A working mount needs no API server. Without one, nothing is mounted and no device is removed.

use std::collections::BTreeMap;

use addax_host::host::Device;
use addax_host::plain_mount::{MountState, PlainMount};
use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep};

use super::callers::Silence;
use super::rules::{self, Repair};
use super::{Mount, Users, is_recorded, observe, others_are_fenced, record_file, recorded};
use crate::connect::POLL_INTERVAL;
use crate::state::HostState;

/// Maintains every recorded mount, each in its own task, and never returns.
pub(crate) async fn follow(state: HostState) {
    let mut tasks = BTreeMap::<String, tokio::task::JoinHandle<()>>::new();
    loop {
        tasks.retain(|_, task| !task.is_finished());
        for volume in recorded(&state) {
            tasks.entry(volume).or_insert_with_key(|volume| tokio::spawn(follow_mount(state.clone(), volume.clone())));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Closes the mappings of unmounted volumes before the follower exits. At a shutdown, systemd would otherwise flush them after it
/// has stopped the network.
pub(crate) async fn close_mappings(state: &HostState) {
    let brief = HostState { timeout: 5, ..state.clone() };
    for name in recorded(state) {
        let Ok(Some(record)) = super::load(state, &name) else { continue };
        let close = async { Mount::lock(&brief, &name).await?.close_mapping(&record).await };
        if record.spec.passphrase_file.is_some()
            && record.spec.state(&name) == Ok(MountState::Absent)
            && let Err(error) = close.await
        {
            tracing::warn!(volume = name, "cannot close the mapping: {error:#}");
        }
    }
}

/// Maintains one mount until its record is deleted, and logs each change of its state.
async fn follow_mount(state: HostState, name: String) {
    let mut reported = String::new();
    let mut mounted = None;
    let mut silence = Silence::default();
    while is_recorded(&state, &name) {
        let result = async { step(&Mount::lock(&state, &name).await?, &mut mounted, &mut silence).await }.await;
        let pause = if result.is_ok() { POLL_INTERVAL } else { POLL_INTERVAL * 3 };
        let report = result.unwrap_or_else(|error| format!("cannot maintain the mount: {error:#}"));
        if report != reported {
            tracing::info!(volume = name, "{report}");
            reported = report;
        }
        sleep(pause).await;
    }
}

/// Takes one step towards the recorded mount, and describes its state. `mounted` is the device that was last seen mounted,
/// with the size to which its file system was expanded.
async fn step(mount: &Mount, mounted: &mut Option<Device>, silence: &mut Silence) -> Result<String> {
    let name = &mount.name;
    let Some(record) = mount.load()? else { return Ok("unmounted".to_owned()) };
    let changed = record_file(&mount.state, name).metadata()?.modified()?;
    let is_abandoned = silence.is_check_due(&record.users, changed, Instant::now())
        && !mount.blocking(&record, PlainMount::is_bound).await?;
    if record.users == Users::None || is_abandoned {
        mount.release(&record).await?;
        return Ok("unmounted and detached".to_owned());
    }
    let path = record.spec.directory.display();
    let device = mount.device(&record)?;
    let has_failed = device.is_some() && mount.blocking(&record, PlainMount::has_failed).await?;
    let state = if has_failed { MountState::Dead } else { record.spec.state(name)? };
    match (state, &device) {
        (MountState::Live, Some(device)) => {
            if mounted.as_ref() != Some(device) {
                let current = device.clone();
                mount.blocking(&record, move |local| local.grow(&current)).await?;
                *mounted = Some(device.clone());
            }
            return Ok(format!("mounted at {path}"));
        }
        (MountState::Absent, Some(device)) if mounted.as_ref().is_some_and(|old| old.number == device.number) => {
            if record.spec.passphrase_file.is_some() {
                mount.close_mapping(&record).await?;
            }
            return Ok(format!("another program has unmounted {path}; run `addax mount` or `addax unmount`"));
        }
        (MountState::Dead, _) => *mounted = None,
        _ => {}
    }
    let client = addax_standalone::client_from_file(&record.kubeconfig).await?;
    let nqn = mount.state.nqn()?;
    let (volume, holder) = observe(&client, name, &nqn).await?;
    ensure!(volume.uuid() == record.uuid, "another volume has this name now; run `addax mount` or `addax unmount`");
    let is_permanent = record.users == Users::Machine;
    let may_mount = is_permanent && others_are_fenced(&client, name, &nqn).await?;
    match (rules::repair(&holder, state, device.is_some(), may_mount), device) {
        (Repair::RemoveDevice, _) => {
            mount.remove_device().await?;
            *mounted = None;
            Ok(format!(
                "{path} is unavailable, because the volume was detached or taken over; run `addax mount` to get it back"
            ))
        }
        (Repair::Mount, Some(device)) => {
            mount.mount_device(&client, volume, &record, device).await?;
            let reason = if has_failed { " again, because its file system had failed" } else { "" };
            Ok(format!("mounted at {path}{reason}"))
        }
        (_, None) => Ok(format!("{path} is waiting for the volume's device")),
        _ if state == MountState::Foreign => Ok(format!("another file system is mounted at {path}")),
        _ if has_failed => Err(record.spec.local(name).failure().into()),
        _ if is_permanent => Ok(format!("{path} is not mounted until the volume admits only this host")),
        _ => Ok(format!("{path} is unavailable; restart the containers that use the volume")),
    }
}
