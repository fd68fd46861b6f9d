//! Tests of frozen, leaked and failed file systems.

use std::io;
use std::time::Duration;

use super::{Call, Scene};
use crate::ErrorKind;
use crate::freeze::{Freezer, sync_until_fast};
use crate::host::Change;

fn published(block: bool, encrypted: bool) -> Scene {
    let scene = Scene::new(block, encrypted);
    scene.calls(&[Call::Stage, Call::Publish]);
    scene
}

#[test]
fn rule_37_a_frozen_file_system_is_thawed_when_its_last_user_leaves() {
    let scene = published(false, true);
    let second = scene.target.with_extension("2");
    scene.steps.publish("v", &scene.desired.path, &second, &scene.desired.how).unwrap();
    for call in [Call::Unpublish, Call::Unstage] {
        scene.steps.change(Change::Freeze { path: &scene.desired.path }).unwrap();
        scene.steps.unpublish("v", &second).unwrap();
        assert_eq!(scene.machine.state().frozen.len(), 1);
        scene.calls(&[call]);
        assert!(scene.machine.state().frozen.is_empty());
    }
    scene.check(Call::Unstage);
}

#[test]
fn rule_37_teardown_needs_no_writable_system_disk() {
    let failing = io::Error::from_raw_os_error(nix::libc::EIO).kind();
    for error in [failing, io::ErrorKind::StorageFull, io::ErrorKind::ReadOnlyFilesystem] {
        for block in [false, true] {
            let scene = published(block, true);
            scene.machine.state().disk_error = Some(error);
            scene.calls(&[Call::Unpublish, Call::Unstage, Call::Unstage]);
            assert!(scene.machine.state().is_clean());
            scene.machine.state().disk_error = None;
            scene.calls(&[Call::Stage, Call::Publish]);
        }
    }
}

#[test]
fn rule_37_a_leaked_mount_is_removed_or_reused() {
    for is_copy in [true, false] {
        let scene = published(false, false);
        let device = scene.machine.state().mounts[&scene.target].device.unwrap();
        let path = if is_copy { scene.desired.path.clone() } else { "/elsewhere".into() };
        scene.machine.state().leaked.insert(path, device);
        scene.calls(&[Call::Unpublish]);
        assert_eq!(scene.call(Call::Unstage).is_ok(), is_copy);
        scene.calls(&[Call::Stage, Call::Publish]);
    }
}

#[test]
fn rule_37_an_outage_fails_io_only_after_the_deletion_is_confirmed() {
    for (is_deleted, serves) in [(false, false), (true, true), (true, false)] {
        let scene = published(false, false);
        scene.cluster.1.lock().unwrap().is_deleted = is_deleted;
        scene.machine.state().connections[0].serves = serves;
        scene.steps.reconnect("v").unwrap();
        assert_eq!(scene.machine.state().connections.is_empty(), is_deleted && !serves);
    }
}

#[test]
fn a_failed_file_system_is_refused_while_in_use_and_then_replaced_despite_a_crash() {
    for (call, encrypted) in [(Call::Stage, false), (Call::Publish, false), (Call::Publish, true)] {
        for crash in 0..10 {
            let scene = published(false, encrypted);
            scene.machine.state().failed.push(scene.desired.path.clone());
            assert_eq!(scene.steps.health("v").unwrap()[0].reason, "FileSystemFailed");
            let second = scene.target.with_extension("2");
            let refusal = scene.steps.publish("v", &scene.desired.path, &second, &scene.desired.how).unwrap_err();
            assert_eq!(refusal.kind(), ErrorKind::FailedPrecondition);
            scene.calls(&[Call::Unpublish]);
            let before = scene.machine.changes().len();
            scene.machine.state().fatal = Some(before + crash);
            scene.call(call).or_else(|_| scene.call(call)).unwrap();
            scene.check(call);
            assert!(scene.steps.health("v").unwrap().is_empty());
            assert!(scene.machine.changes()[before..].iter().any(|change| change == "Check"));
        }
    }
}

#[test]
fn the_freeze_of_another_program_is_not_thawed() {
    let scene = published(false, false);
    scene.steps.change(Change::Freeze { path: &scene.target }).unwrap();
    assert!(scene.steps.freeze("v").unwrap());
    scene.steps.thaw("v").unwrap();
    assert_eq!(scene.machine.state().frozen.len(), 1);
}

#[test]
fn a_freeze_is_refused_if_no_flush_is_fast_enough() {
    let scene = published(false, false);
    sync_until_fast(&scene.steps, "v", Duration::MAX).unwrap();
    assert!(scene.machine.changes().ends_with(&["Sync".into()]));
    assert_eq!(sync_until_fast(&scene.steps, "v", Duration::ZERO).unwrap_err().kind(), ErrorKind::Aborted);
}

#[test]
fn rule_37_teardown_needs_no_usable_record() {
    for (block, encrypted) in [(false, false), (false, true), (true, false), (true, true)] {
        for (is_readable, has_device) in [(true, true), (true, false), (false, true), (false, false)] {
            let scene = published(block, encrypted);
            let file = scene.steps.state.join("v.json");
            std::fs::remove_file(&file).unwrap();
            let damaged = if is_readable { std::fs::write(&file, "{") } else { std::fs::create_dir(&file) };
            damaged.unwrap();
            if !has_device {
                scene.machine.state().connections[0].serves = false;
                scene.cluster.1.lock().unwrap().is_deleted = true;
                scene.steps.reconnect("v").unwrap();
                assert!(scene.machine.state().connections.is_empty());
            }
            scene.calls(&[Call::Unpublish, Call::Unstage, Call::Unstage]);
            scene.check(Call::Unstage);
        }
    }
}

#[test]
fn rule_37_a_pod_restarts_after_a_power_loss_whatever_remains_of_its_record() {
    for (block, encrypted) in [(false, false), (false, true), (true, false)] {
        for length in [0, 9, usize::MAX] {
            // The kubelet may first clean up the directories that it finds.
            for cleanup in [&[][..], &[Call::Unpublish], &[Call::Unpublish, Call::Unstage]] {
                let scene = published(block, encrypted);
                let file = scene.steps.state.join("v.json");
                let mut bytes = std::fs::read(&file).unwrap();
                bytes.truncate(length);
                std::fs::write(&file, bytes).unwrap();
                scene.machine.state().reboot();
                scene.cluster.1.lock().unwrap().is_denied = true;
                scene.steps.thaw("v").unwrap();
                scene.steps.tidy("v").unwrap();
                scene.calls(cleanup);
                scene.calls(&[Call::Stage, Call::Publish]);
                scene.check(Call::Publish);
            }
        }
    }
}

#[test]
fn rule_37_the_freeze_of_another_program_ends_only_if_the_volume_is_lost() {
    for cause in ["outage", "denied", "deleted", "detached"] {
        let scene = published(false, false);
        scene.steps.change(Change::Freeze { path: &scene.target }).unwrap();
        scene.machine.state().connections[0].serves = false;
        scene.cluster.1.lock().unwrap().is_denied = cause == "denied";
        scene.cluster.1.lock().unwrap().is_deleted = cause == "deleted";
        scene.cluster.1.lock().unwrap().is_published = cause != "detached";
        let before = scene.machine.changes().len();
        scene.steps.reconnect("v").unwrap();
        let mut changes = scene.machine.changes().split_off(before);
        changes.retain(|change| change != "File");
        assert_eq!(changes.join(" "), if cause == "outage" { "" } else { "Thaw Disconnect" }, "{cause}");
    }
}

#[test]
fn rule_37_the_requests_of_an_nbd_device_fail_once_its_volume_is_detached() {
    let scene = Scene::on_nbd(false, true);
    for is_published in [true, false] {
        scene.cluster.1.lock().unwrap().is_published = is_published;
        scene.steps.abort_lost_nbd("v").unwrap();
        assert_eq!(scene.machine.state().nbd.values().copied().collect::<Vec<_>>(), [is_published]);
    }
    scene.calls(&[Call::Unpublish, Call::Unstage]);
    scene.check(Call::Unstage);
}

#[test]
fn a_pod_that_replaces_another_one_gets_a_new_device_after_the_old_one_was_lost() {
    let scene = Scene::new(false, false);
    scene.calls(&[Call::Stage, Call::Publish]);
    scene.machine.state().remove_devices();
    assert!(scene.call(Call::Publish).unwrap_err().message().contains("has lost its device"));
    scene.calls(&[Call::Unpublish, Call::Publish]);
    scene.check(Call::Publish);
}
