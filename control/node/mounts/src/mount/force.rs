//! `addax unmount --force`: removes a mount and its device without depending on the volume or the cluster (a way out,
//! rule 37).
//!
//! *Invariants.* A working file system is unmounted cleanly, and keeps its device while it is mounted anywhere. A device is
//! abandoned only if it is unreachable, or if its last writes do not complete within the timeout.
//!
//! *Failures.* If the volume cannot be detached, its record stays so that the follower detaches it later. Repeating the
//! command deletes that record.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_host::ErrorKind;
use addax_host::linux::connected_host;
use addax_host::linux::plain_mount::find_mount;
use addax_host::plain_host::PlainHost;
use addax_host::plain_mount::{MountSpec, MountState, PlainMount};
use anyhow::{Context, Result, ensure};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::{Mount, POLL_INTERVAL, Record, Users, load, record_file};
use crate::connect::PATIENCE;
use crate::state::{HostState, remove_record};

/// Parent of the state directories that temporarily replace an unreadable one.
const SUBSTITUTES: &str = "/run/addax-unmount";

/// As [`unmount`], for a volume whose record is unreadable or damaged. The kernel's view of the mount replaces the record.
pub(super) async fn unmount_without_record(state: &HostState, name: &str, kubeconfig: PathBuf) -> Result<()> {
    let ((uuid, directory), nqn) = find_mount(name).zip(connected_host(name)).with_context(|| {
        format!(
            "cannot read {}, and volume {name} has no mounted device; remove a remaining mount with `umount`, delete that \
             file, and run `addax volume detach {name}` if it is still attached for this host",
            record_file(state, name).display()
        )
    })?;
    let substitute = HostState { state_dir: Path::new(SUBSTITUTES).join(name), ..state.clone() };
    let spec = MountSpec { directory, ..MountSpec::default() };
    Mount::lock(&substitute, name).await?.save(&Record { kubeconfig, uuid, spec, users: Users::Machine })?;
    fs::write(substitute.state_dir.join("hostnqn"), nqn)?;
    unmount(&substitute, name).await?;
    remove_record(&state.record_file(name));
    remove_record(&record_file(state, name));
    // The follower uses the original directory, so it may have connected again before the detach.
    remove_device(&substitute, name).await?;
    if record_file(&substitute, name).exists() {
        eprintln!("warning: the service has no usable record of volume {name}; run `addax volume detach {name}`");
    }
    Ok(fs::remove_dir_all(&substitute.state_dir)?)
}

/// Unmounts and disconnects a volume, and detaches it if the cluster responds.
pub(super) async fn unmount(state: &HostState, name: &str) -> Result<()> {
    let brief = HostState { timeout: state.timeout.min(PATIENCE.as_secs()), ..state.clone() };
    let failover_deadline = Instant::now() + Duration::from_secs(brief.timeout);
    // The holder of the lock may itself be waiting for the device.
    let locked = Mount::lock(&brief, name).await;
    let Some(record) = load(state, name)? else { return Ok(()) };
    let is_connected = state.record_file(name).exists() || record.spec.state(name)? == MountState::Live;
    if is_connected {
        if !unmount_cleanly(state, name, &record, failover_deadline).await? {
            eprintln!("warning: volume {name} does not respond, so its device is removed; unsynced writes are lost");
        }
        remove_device(state, name).await?;
    }
    for step in [PlainMount::unmount, PlainMount::unmount_lazily] {
        if record.spec.state(name)? == MountState::Dead {
            // The next step or the check below handles a failure.
            let _ = run(&brief, name, &record, step).await;
        }
    }
    let is_mounted = matches!(record.spec.state(name)?, MountState::Live | MountState::Dead);
    ensure!(!is_mounted, "the kernel has not unmounted volume {name}; see its log, and run this command again");

    let locked = if locked.is_ok() { locked } else { Mount::lock(&brief, name).await };
    let Some(record) = load(state, name)? else { return Ok(()) };
    let mount = match locked {
        // The follower is already detaching the volume.
        Err(_) if record.users == Users::None => return Ok(()),
        locked => locked?,
    };
    if let Err(error) = mount.release(&record).await {
        let remedy = if (record.users == Users::None && !is_connected) || !record.kubeconfig.exists() {
            remove_record(&record_file(state, name));
            format!("if its cluster still exists, run `addax volume detach {name}`")
        } else {
            "the service addax-connect keeps trying until you repeat this command".to_owned()
        };
        eprintln!("warning: volume {name} was not detached: {}; {remedy}", error.root_cause());
    }
    Ok(())
}

async fn run(
    state: &HostState,
    name: &str,
    record: &Record,
    step: fn(&PlainMount, Duration) -> addax_host::Result<()>,
) -> addax_host::Result<()> {
    let local = record.spec.local(name);
    let limit = Duration::from_secs(state.timeout);
    spawn_blocking(move || step(&local, limit)).await.map_err(std::io::Error::from)?
}

/// Tries to unmount the volume without losing writes. Returns `false` if its device must be abandoned.
async fn unmount_cleanly(state: &HostState, name: &str, record: &Record, failover_deadline: Instant) -> Result<bool> {
    let host = PlainHost::new(state.nqn()?, &state.state_dir);
    let device = loop {
        match host.serving_device(name, &record.uuid)? {
            Some(device) => break device,
            None if !host.has_device(name)? => return Ok(true),
            None if Instant::now() >= failover_deadline => return Ok(false),
            None => sleep(POLL_INTERVAL).await,
        }
    };
    if record.spec.state(name)? == MountState::Live {
        match run(state, name, record, PlainMount::unmount_unless_bound).await {
            Err(error) if error.kind() == ErrorKind::DeadlineExceeded => return Ok(false),
            result => {
                result.with_context(|| format!("cannot unmount volume {name}; stop the processes that use it"))?
            }
        }
    }
    // The removal of the last leaked mount writes the remaining data.
    let removed = run(state, name, record, |local, _| local.remove_copies());
    let Ok(removed) = timeout(Duration::from_secs(state.timeout), removed).await else { return Ok(false) };
    removed?;
    // An earlier unmount may still be writing.
    let deadline = Instant::now() + Duration::from_secs(state.timeout);
    while run(state, name, record, PlainMount::close).await.is_err()
        || state.locked(name, |_, volume, host| Ok(host.disconnect(volume)?)).await.is_err()
    {
        let path = device.path.display();
        ensure!(
            record.spec.local(name).mount_points()?.is_empty(),
            "{path} of volume {name} is still mounted elsewhere, such as in a container; unmount it there"
        );
        if Instant::now() >= deadline {
            return Ok(false);
        }
        sleep(POLL_INTERVAL * 4).await;
    }
    Ok(true)
}

/// Removes the device even if it is in use, and keeps the follower from connecting it again.
async fn remove_device(state: &HostState, name: &str) -> Result<()> {
    // The first attempt takes no lock, because the holder may be waiting for this device.
    let host = PlainHost::new(state.nqn()?, &state.state_dir);
    let volume = name.to_owned();
    let _ = timeout(Duration::from_secs(state.timeout), spawn_blocking(move || host.remove_device(&volume))).await;
    let removed = state.locked(name, |state, volume, host| {
        HostState::remove_device(volume, &host, "the unmount is forced")?;
        remove_record(&state.record_file(volume));
        Ok(())
    });
    removed.await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn rule_37_a_forced_unmount_ends_without_a_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let state = HostState { state_dir: directory.path().to_owned(), timeout: 60 };
        let kubeconfig = directory.path().join("kubeconfig");
        fs::write(&kubeconfig, "damaged").unwrap();
        let spec = json!({"directory": directory.path().join("mounted"), "options": []});
        let record = json!({"kubeconfig": kubeconfig, "uuid": "", "spec": spec, "users": "machine"});
        Mount::lock(&state, "v").await.unwrap().save(&serde_json::from_value(record).unwrap()).unwrap();
        for remaining in [Some(Users::None), None] {
            unmount(&state, "v").await.unwrap();
            assert_eq!(load(&state, "v").unwrap().map(|record| record.users), remaining);
        }
    }
}
