//! The mounts of `addax mount` and the volume plugin.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::{Call, SIZE, Scene};
use crate::host::{Change, Host};
use crate::plain_host::PlainHost;
use crate::plain_mount::{MountSpec, MountState, PlainMount};
use crate::testing::Machine;
use crate::{ErrorKind, LUKS_HEADER, Result};

const LIMIT: Duration = Duration::from_secs(1);
/// No passphrase, and the one with which a [`Scene`] stages its volume.
const PASSPHRASES: [Option<&str>; 2] = [None, Some("old")];

fn local(scene: &Scene, passphrase: Option<&str>) -> PlainMount {
    let passphrase_file = passphrase.map(|text| {
        let file = scene.steps.state.join(text);
        fs::write(&file, text).unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
        file
    });
    fs::create_dir_all(&scene.target).unwrap();
    let spec = MountSpec { directory: scene.target.clone(), passphrase_file, ..MountSpec::default() };
    PlainMount { host: scene.steps.host.clone(), volume: "v".to_owned(), spec }
}

fn connections(scene: &Scene) -> PlainHost {
    PlainHost { host: scene.steps.host.clone(), state: scene.steps.state.clone(), multipath: || Some(true) }
}

fn mount(scene: &Scene, passphrase: Option<&str>) -> Result<()> {
    let local = local(scene, passphrase);
    let raw = match connections(scene).serving_device("v", "uuid")? {
        Some(raw) => raw,
        None => scene.steps.attach("v")?.1,
    };
    let access = scene.cluster.1.lock().unwrap().clone();
    if local.prepare(LIMIT)? {
        local.mount(&scene.steps, access.formatting, access.is_encrypted, raw.clone(), LIMIT)?;
    }
    assert_eq!(local.state()?, MountState::Live);
    local.grow(&raw)
}

fn release(scene: &Scene) {
    let local = local(scene, None);
    if local.state().unwrap() != MountState::Absent {
        local.unmount(LIMIT).unwrap();
    }
    local.close(LIMIT).unwrap();
    connections(scene).disconnect("v").unwrap();
    assert!(scene.machine.state().is_clean());
}

#[test]
fn a_mount_that_fails_at_any_step_can_be_repeated_or_released() {
    for passphrase in PASSPHRASES {
        let unharmed = Scene::sized(false, false, SIZE);
        mount(&unharmed, passphrase).unwrap();
        for (fatal, is_repeated) in (1..=unharmed.machine.changes().len()).flat_map(|at| [(at, false), (at, true)]) {
            let scene = Scene::sized(false, false, SIZE);
            scene.machine.state().fatal = Some(fatal);
            mount(&scene, passphrase).unwrap_err();
            if is_repeated {
                mount(&scene, passphrase).unwrap();
                scene.machine.state().reboot();
                mount(&scene, passphrase).unwrap();
            }
            release(&scene);
        }
    }
}

#[test]
fn encrypted_volumes_are_interchangeable_with_those_of_the_csi_driver() {
    for first in [&[][..], &[Call::Stage, Call::Unstage]] {
        let scene = Scene::sized(false, true, SIZE);
        scene.calls(first);
        mount(&scene, Some("old")).unwrap();
        release(&scene);
        scene.calls(&[Call::Rotate, Call::Unstage]);
        assert_eq!(mount(&scene, Some("old")).unwrap_err().kind(), ErrorKind::PermissionDenied);
        mount(&scene, Some("new")).unwrap();
    }
}

#[test]
fn rule_38_a_volume_never_gains_or_loses_its_encryption() {
    for (right, wrong) in [(None, Some("old")), (Some("old"), None)] {
        let scene = Scene::sized(false, false, SIZE);
        let rejects = || assert_eq!(mount(&scene, wrong).unwrap_err().kind(), ErrorKind::FailedPrecondition);
        scene.disk(|disk| disk.has_hidden_data = true);
        rejects();
        scene.disk(|disk| disk.has_hidden_data = false);
        scene.cluster.1.lock().unwrap().is_encrypted = Some(right.is_some());
        rejects();
        scene.cluster.1.lock().unwrap().is_encrypted = None;
        mount(&scene, right).unwrap();
        rejects();
        release(&scene);
        rejects();
        mount(&scene, right).unwrap();
    }
}

#[test]
fn a_failed_file_system_and_a_removed_device_are_replaced() {
    for passphrase in PASSPHRASES {
        let scene = Scene::sized(false, false, SIZE);
        let local = local(&scene, passphrase);
        mount(&scene, passphrase).unwrap();
        scene.machine.state().failed.push(scene.target.clone());
        assert!(local.has_failed().unwrap());
        mount(&scene, passphrase).unwrap();
        assert_eq!(scene.machine.changes().iter().filter(|change| *change == "Check").count(), 2);

        let old = scene.machine.state().mounts[&scene.target].device.unwrap();
        scene.machine.state().connections[0].serves = false;
        connections(&scene).remove_device("v").unwrap();
        assert_eq!(local.state().unwrap(), MountState::Dead);
        // A container keeps the old mapping, which must not be mounted again.
        scene.machine.state().leaked.insert("/container".into(), old);
        assert_eq!(mount(&scene, passphrase).is_err(), passphrase.is_some());
        scene.machine.state().leaked.clear();
        mount(&scene, passphrase).unwrap();
        release(&scene);
    }
}

#[test]
fn an_expansion_resizes_the_mapping() {
    static BYTES: AtomicU64 = AtomicU64::new(SIZE);
    let machine = Arc::new(Machine::new(|_| ("uuid".to_owned(), BYTES.load(Ordering::Relaxed))));
    let mut scene = Scene::sized(false, false, SIZE);
    scene.steps.host = machine.clone();
    mount(&scene, Some("old")).unwrap();
    BYTES.store(2 * SIZE, Ordering::Relaxed);
    machine.apply(Change::Rescan { connection: "" }).unwrap();
    mount(&scene, Some("old")).unwrap();
    assert_eq!(machine.mapping("addax-v").unwrap().unwrap().0.size, 2 * SIZE - LUKS_HEADER.unsigned_abs());
}

#[test]
fn a_passphrase_file_must_be_private() {
    let scene = Scene::sized(false, false, SIZE);
    let spec = local(&scene, Some("old")).spec;
    fs::set_permissions(spec.passphrase_file.as_ref().unwrap(), Permissions::from_mode(0o640)).unwrap();
    assert_eq!(spec.passphrase("v", None).unwrap_err().kind(), ErrorKind::InvalidArgument);
}
