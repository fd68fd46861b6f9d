//! The part of `addax connect --follow` that maintains mounts. It mounts the volumes of `addax mount` after a reboot and after
//! their device was replaced, expands all file systems, and releases the volumes that have no users.
//!
//! *Invariants.* The follower never attaches a volume. It leaves a file system alone that a user or a shutdown has unmounted.
//!
//! *Failures.* A working mount needs no API server. Without one, nothing is mounted and no device is removed.

use std::collections::BTreeMap;

use addax_host::host::Device;
use addax_host::linux::plain_mount::MountState;
use anyhow::{Result, ensure};
use tokio::time::sleep;

use super::rules::{self, Repair};
use super::{Mount, Users, is_recorded, observe, others_are_fenced, recorded};
use crate::commands::connect::{POLL_INTERVAL, State};

/// Maintains every recorded mount, each in its own task, and never returns.
pub(in crate::commands) async fn follow(state: State) {
    let mut tasks = BTreeMap::<String, tokio::task::JoinHandle<()>>::new();
    loop {
        tasks.retain(|_, task| !task.is_finished());
        for volume in recorded(&state) {
            tasks.entry(volume).or_insert_with_key(|volume| tokio::spawn(follow_mount(state.clone(), volume.clone())));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Maintains one mount until its record is deleted, and logs each change of its state.
async fn follow_mount(state: State, name: String) {
    let mut reported = String::new();
    let mut mounted = None;
    while is_recorded(&state, &name) {
        let result = async { step(&Mount::lock(&state, &name).await?, &mut mounted).await }.await;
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
async fn step(mount: &Mount, mounted: &mut Option<Device>) -> Result<String> {
    let name = &mount.name;
    let Some(record) = mount.load()? else { return Ok("unmounted".to_owned()) };
    if record.users == Users::None {
        mount.release(&record).await?;
        return Ok("unmounted and detached".to_owned());
    }
    let path = record.spec.directory.display();
    let state = record.spec.state(name)?;
    let device = mount.device(&record)?;
    match (state, &device) {
        (MountState::Live, Some(device)) => {
            if mounted.as_ref() != Some(device) {
                let current = device.clone();
                mount.blocking(&record, move |spec| spec.grow(&current)).await?;
                *mounted = Some(device.clone());
            }
            return Ok(format!("mounted at {path}"));
        }
        (MountState::Absent, Some(device)) if mounted.as_ref().is_some_and(|old| old.number == device.number) => {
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
            Ok(format!("mounted at {path}"))
        }
        (_, None) => Ok(format!("{path} is waiting for the volume's device")),
        _ if state == MountState::Foreign => Ok(format!("another file system is mounted at {path}")),
        _ if is_permanent => Ok(format!("{path} is not mounted until the volume admits only this host")),
        _ => Ok(format!("{path} is unavailable; restart the containers that use the volume")),
    }
}
