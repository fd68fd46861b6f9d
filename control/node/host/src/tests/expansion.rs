//! The expansion of ext4 on a machine that can expand it only while it is not mounted.

use super::*;

const STAGE_AGAIN: [Call; 2] = [Call::Unstage, Call::Stage];

/// An unstaged volume whose ext4 is smaller than its device.
fn expanded(encrypted: bool) -> Scene {
    let scene = Scene::new(false, encrypted);
    scene.calls(&[Call::Stage, Call::Unstage]);
    scene.disk(|disk| disk.unused_bytes = SIZE / 2);
    let mut state = scene.machine.state();
    state.lacks_resource_capability = true;
    state.points.clear();
    drop(state);
    scene
}

fn count(scene: &Scene, change: &str) -> usize {
    scene.machine.changes().iter().filter(|point| *point == change).count()
}

#[test]
fn ext4_is_expanded_once_before_its_mount() {
    for encrypted in [false, true] {
        let scene = expanded(encrypted);
        scene.calls(&[Call::Stage]);
        assert_eq!(scene.disk(|disk| disk.unused_bytes), 0);
        scene.steps.expand("v", &scene.desired.path, 0).unwrap();
        scene.calls(&STAGE_AGAIN);
        assert_eq!(count(&scene, "GrowUnmounted"), 1);
        assert_eq!(count(&scene, "Check"), 3, "only the expansion needs an additional check");
    }
}

#[test]
fn the_kernel_expands_ext4_if_it_can() {
    let scene = expanded(false);
    scene.machine.state().lacks_resource_capability = false;
    scene.calls(&[Call::Stage]);
    assert_eq!(scene.disk(|disk| disk.unused_bytes), 0);
    assert_eq!(count(&scene, "GrowUnmounted"), 0);
}

#[test]
fn a_read_only_mount_changes_nothing() {
    let mut scene = expanded(false);
    scene.desired.how.read_only = true;
    scene.calls(&[Call::Stage]);
    assert_eq!(count(&scene, "Check") + count(&scene, "MarkExpansion"), 0);
}

#[test]
fn a_failed_or_interrupted_expansion_is_repaired_before_the_mount() {
    for encrypted in [false, true] {
        let unharmed = expanded(encrypted);
        unharmed.calls(&[Call::Stage]);
        assert_eq!(count(&unharmed, "HalfGrown"), 1);
        for (point, fatal) in unharmed.machine.changes().iter().zip(1..) {
            for is_crash in [false, true] {
                let scene = expanded(encrypted);
                scene.machine.state().fatal = Some(fatal);
                scene.machine.state().stays_dead = is_crash;
                let result = scene.call(Call::Stage);
                let is_expansion = ["MarkExpansion", "HalfGrown", "GrowUnmounted"].contains(&point.as_str());
                assert!(is_crash || !is_expansion || result.is_ok(), "{result:?} after a failure at {point}");
                scene.machine.state().reboot();
                scene.machine.state().lacks_resource_capability = true;
                scene.calls(&[Call::Stage]);
                assert_eq!(scene.disk(|disk| disk.unused_bytes), 0, "after {point}");
            }
        }
    }
}

#[test]
fn other_damage_is_left_to_the_operator() {
    let scene = expanded(false);
    scene.calls(&[Call::Stage, Call::Unstage]);
    scene.disk(|disk| disk.is_damaged = true);
    assert!(scene.call(Call::Stage).unwrap_err().message().contains("run e2fsck"));
}

#[test]
fn a_failed_expansion_of_a_mounted_file_system_lets_the_pod_start() {
    let scene = expanded(false);
    scene.calls(&[Call::Stage, Call::Publish]);
    scene.disk(|disk| disk.unused_bytes = SIZE / 2);
    let error = scene.steps.expand("v", &scene.target, 0).unwrap_err();
    assert!(error.kind() == ErrorKind::FailedPrecondition && error.message().contains("CAP_SYS_RESOURCE"), "{error:?}");
    scene.calls(&[Call::Unpublish]);
    scene.calls(&STAGE_AGAIN);
    assert_eq!(scene.disk(|disk| disk.unused_bytes), 0);
}
