//! Tests of rule 38, with the real marker logic on a simulated Volume. The machine panics if data is formatted.

use addax_api::volume::ANNOTATION_FORMATTING;
use addax_api::{ResourceExt, Volume, VolumeSpec};
use serde_json::json;

use super::*;
use crate::format_marker::{self, Event, Watch};

const LARGE: u64 = 10 << 40;

fn new_volume() -> Volume {
    let mut volume = Volume::new("v", VolumeSpec::with_size(addax_api::MIB));
    let config = json!({"lineage": "l", "epoch": 0, "configNumber": 1, "inSync": ["r"], "minInSync": 1, "size": SIZE});
    volume.metadata.uid = Some("first".to_owned());
    volume.status = serde_json::from_value(json!({"config": config})).unwrap();
    volume
}

/// Starts an engine for hosts. Only the membership record shows it, as if the rest of the status lagged.
fn open(volume: &mut Volume) {
    volume.status.as_mut().unwrap().config.as_mut().unwrap().epoch += 1;
}

fn apply(volume: &mut Volume, event: Event<'_>) -> Option<FormatMarker> {
    let value = format_marker::after(volume, event).unwrap();
    assert!(value.as_ref().is_none_or(|text| text.len() <= 256), "a client may not write a longer marker");
    volume.metadata.annotations = value.map(|text| map(&[(ANNOTATION_FORMATTING, &text)]));
    format_marker::of(volume)
}

struct World {
    scene: Scene,
    volume: Volume,
}

impl World {
    fn new(size: u64, encrypted: bool, file_system: FileSystem) -> Self {
        let mut scene = Scene::sized(false, encrypted, size);
        scene.desired.how.file_system = Some(file_system);
        Self { scene, volume: new_volume() }
    }

    fn attach(&mut self) {
        apply(&mut self.volume, Event::Attach);
        self.restart_engine();
    }

    fn restart_engine(&mut self) {
        open(&mut self.volume);
        self.scene.machine.state().served.clear();
    }

    fn call(&mut self, call: Call) -> Result<()> {
        let from = format_marker::of(&self.volume);
        self.scene.cluster.1.lock().unwrap().formatting.clone_from(&from);
        let result = self.scene.call(call);
        let to = self.scene.cluster.1.lock().unwrap().formatting.clone();
        if from != to {
            apply(&mut self.volume, Event::Replace { from: from.as_ref(), to: to.as_ref() });
        }
        result
    }

    /// Runs a pod until a fault at the point with this number. Returns the name of the point, if it was reached.
    fn run(&mut self, point: usize, is_killed: bool) -> Option<String> {
        let fatal = self.scene.machine.changes().len() + point;
        self.scene.machine.state().fatal = Some(fatal);
        self.scene.machine.state().stays_dead = is_killed;
        let _ = [Call::Stage, Call::Publish, Call::Unpublish, Call::Unstage]
            .into_iter()
            .try_for_each(|call| self.call(call));
        self.scene.machine.state().fatal = None;
        self.scene.machine.changes().get(fatal - 1).cloned()
    }

    fn tear_down(&mut self) {
        self.scene.calls(&[Call::Unpublish, Call::Unstage]);
        self.scene.check(Call::Unstage);
        apply(&mut self.volume, Event::Held);
    }

    fn write(&self, outer: Layer) {
        self.scene.disk(|disk| *disk = Disk { outer, has_hidden_data: true, used: true, ..Disk::default() });
    }

    /// Checks that the volume is rejected, and that the recommended command resolves that.
    fn check_rejected(&mut self) {
        let error = self.call(Call::Stage).unwrap_err();
        assert!(error.message().contains("addax volume allow-format v"), "{error:?}");
        apply(&mut self.volume, Event::Request);
        self.scene.disk(|disk| disk.used = false);
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Between {
    Nothing,
    Reboot,
    Unstage,
    Reattach,
    /// Another program removes the device.
    Removal,
    /// The engine restarts as well.
    RemovalAndRestart,
    /// The engine restarts, and the device remains.
    Restart,
    /// A client that does not know the marker attaches the volume, and leaves both ends zero.
    HiddenWrite,
    /// `addax connect` exposes the device within the same epoch.
    RawWrite,
}

/// What another program writes to the node's device after the fault.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Direct {
    Nothing,
    Middle,
    Passthrough,
    Start,
    FileSystem,
}

/// Whether a kill at this point leaves writes that were never counted, and that a scan cannot rule out either.
fn leaves_doubt(point: &str, size: u64) -> bool {
    matches!(point, "Begun" | "HalfMade") || (point == "Encrypt" && size == LARGE)
}

/// Checks one history. Returns false if no later point needs to be checked.
fn check_history(
    mut world: World,
    point: usize,
    is_killed: bool,
    direct: Direct,
    between: Between,
    run: usize,
) -> bool {
    let size = world.scene.cluster.1.lock().unwrap().size;
    world.attach();
    let Some(name) = world.run(point, is_killed) else { return false };
    let has_marker = format_marker::of(&world.volume).is_some();
    let own = Format::FileSystem(world.scene.desired.how.file_system.unwrap());
    let start = match direct {
        Direct::Nothing | Direct::Middle | Direct::Passthrough => None,
        Direct::Start => Some(Layer::Noise),
        Direct::FileSystem => Some(Layer::Made(own, OTHER.to_owned(), true)),
    };
    world.scene.machine.state().uses_passthrough = direct == Direct::Passthrough;
    let is_written = direct != Direct::Nothing;
    if is_written && !world.scene.machine.state().write_directly(start.as_ref()) {
        return has_marker;
    }
    let loses_count = has_marker && size == LARGE && between != Between::Nothing;
    let mut may_reject = is_written || (is_killed && (loses_count || leaves_doubt(&name, size)));
    match between {
        Between::Nothing => {}
        Between::Reboot => {
            world.scene.machine.state().reboot();
            open(&mut world.volume);
        }
        Between::Removal | Between::RemovalAndRestart if !has_marker => return false,
        Between::Removal => world.scene.machine.state().remove_devices(),
        Between::RemovalAndRestart => {
            world.scene.machine.state().remove_devices();
            world.restart_engine();
        }
        Between::Restart => world.restart_engine(),
        Between::Unstage => world.tear_down(),
        Between::Reattach => {
            world.tear_down();
            world.attach();
        }
        Between::HiddenWrite => {
            world.tear_down();
            open(&mut world.volume);
            world.write(Layer::Zeroes);
            world.attach();
            world.check_rejected();
        }
        Between::RawWrite => {
            world.scene.machine.state().reboot();
            apply(&mut world.volume, Event::RawAccess);
            world.write(Layer::Noise);
            world.check_rejected();
        }
    }
    // The recovery is interrupted too.
    let is_killed_again = run % 4 < 2;
    if let Some(name) = world.run(1 + run % 17, is_killed_again).filter(|_| is_killed_again) {
        let has_old_data = matches!(between, Between::HiddenWrite | Between::RawWrite);
        may_reject |= leaves_doubt(&name, size) || (has_old_data && name == "Encrypt");
    }
    if direct == Direct::FileSystem && world.scene.desired.passphrases.is_some() {
        assert!(world.call(Call::Stage).unwrap_err().message().contains("without encryption"));
    } else {
        if let Err(error) = world.call(Call::Stage) {
            assert!(may_reject, "{error:?}");
            world.check_rejected();
            world.call(Call::Stage).unwrap();
        }
        assert_eq!(format_marker::of(&world.volume), None);
    }
    world.tear_down();
    // Without a marker, the later points do not differ in how they treat a write or a size.
    has_marker || (!is_written && size == LARGE)
}

#[test]
fn rule_38_data_is_never_formatted_and_teardown_ends_whichever_steps_fail() {
    use Between::*;
    let mut histories = vec![(Direct::Nothing, HiddenWrite), (Direct::Nothing, RawWrite)];
    for direct in [Direct::Nothing, Direct::Middle, Direct::Start, Direct::FileSystem] {
        histories.extend([Nothing, Reboot, Unstage, Reattach].map(|between| (direct, between)));
    }
    histories.extend([Nothing, Reboot, Unstage, Reattach, Removal].map(|between| (Direct::Passthrough, between)));
    histories.extend([(Direct::Nothing, Removal), (Direct::Middle, Removal), (Direct::Middle, RemovalAndRestart)]);
    histories.extend([(Direct::Nothing, Restart), (Direct::Passthrough, Restart)]);
    let mut run = 0;
    for (direct, between) in histories {
        for (size, encrypted) in [(LARGE, false), (LARGE, true), (SIZE, false), (SIZE, true)] {
            for is_killed in [false, true] {
                for point in 1..100 {
                    run += 1;
                    println!(
                        "{size} bytes, encrypted: {encrypted}, killed: {is_killed} at {point}, {direct:?}, {between:?}"
                    );
                    let world =
                        World::new(size, encrypted, [FileSystem::Ext4, FileSystem::Xfs, FileSystem::Btrfs][run % 3]);
                    if !check_history(world, point, is_killed, direct, between, run) {
                        assert!(point > 8);
                        break;
                    }
                }
            }
        }
    }
}

#[test]
fn rule_38_a_small_volume_without_a_marker_is_formatted_only_if_all_of_it_is_zero() {
    for (encrypted, has_data) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut world = World::new(SIZE, encrypted, FileSystem::Ext4);
        if has_data {
            world.write(Layer::Zeroes);
            world.check_rejected();
        }
        world.call(Call::Stage).unwrap();
    }
}

#[test]
fn rule_38_a_write_between_two_steps_of_a_running_mount_is_kept() {
    for (size, encrypted) in [(LARGE, false), (LARGE, true), (SIZE, false), (SIZE, true)] {
        let stage = |intrusion: Option<usize>, uses_passthrough: bool| {
            let mut world = World::new(size, encrypted, FileSystem::Ext4);
            world.attach();
            world.scene.machine.state().intrusion = intrusion;
            world.scene.machine.state().uses_passthrough = uses_passthrough;
            assert_eq!(world.call(Call::Stage).is_ok(), intrusion.is_none(), "{intrusion:?}");
            world
        };
        let points = stage(None, false).scene.machine.changes();
        let connect = points.iter().position(|name| name == "Connect").unwrap();
        let mkfs = points.iter().rposition(|name| name == "Begun").unwrap();
        for index in connect..mkfs {
            stage(Some(index + 1), false).check_rejected();
            stage(Some(index + 1), true).check_rejected();
        }
    }
}

#[test]
fn rule_38_the_count_of_a_restarted_engine_does_not_cover_an_earlier_device() {
    let mut volume = new_volume();
    apply(&mut volume, Event::Attach);
    open(&mut volume);
    assert!(apply(&mut volume, Event::Connect).unwrap().watch.is_connected());
    open(&mut volume);
    assert_eq!(apply(&mut volume, Event::Connect).unwrap().watch, Watch::Lost);

    // An engine that restarts without the API server continues its epoch.
    let mut writes = crate::host::Writes { counter: String::new(), sectors: 8, served: 1 };
    let marker = FormatMarker { watch: Watch::counted("boot", &writes), served: 1, ..FormatMarker::default() };
    assert!(marker.explains("boot", &writes));
    writes.served = 0;
    assert!(!marker.explains("boot", &writes));
}

#[test]
fn rule_38_a_write_during_the_removal_of_a_failed_mount_is_kept_or_fails() {
    for encrypted in [false, true] {
        let fail = |point: usize, intrusion: Option<usize>| {
            let mut world = World::new(LARGE, encrypted, FileSystem::Ext4);
            world.attach();
            world.scene.machine.state().intrusion = intrusion;
            world.run(point, false);
            world.scene.machine.state().intrusion = None;
            world
        };
        let point = 1 + fail(1000, None).scene.machine.changes().iter().rposition(|name| name == "Begun").unwrap();
        for intrusion in point + 1..=fail(point, None).scene.machine.changes().len() {
            let mut world = fail(point, Some(intrusion));
            let is_written = world.scene.disk(|disk| disk.used);
            world.tear_down();
            world.attach();
            assert_eq!(world.call(Call::Stage).is_err(), is_written, "{intrusion}");
        }
    }
}

#[test]
fn rule_38_a_restart_within_the_epoch_loses_the_count_of_a_connected_volume() {
    const RANGE: u64 = 1_000_000_000_000;
    let record = |volume: &mut Volume, sequence: u64| {
        let checkpoints = json!({"r": {"epoch": 1, "sequence": sequence}, "old": {"epoch": 0, "sequence": 9 * RANGE}});
        volume.status.as_mut().unwrap().config.as_mut().unwrap().checkpoints =
            serde_json::from_value(checkpoints).unwrap();
    };
    for first in [0, RANGE] {
        let mut volume = new_volume();
        apply(&mut volume, Event::Attach);
        open(&mut volume);
        record(&mut volume, first);
        assert!(apply(&mut volume, Event::Connect).unwrap().watch.is_connected());
        record(&mut volume, first + 2);
        assert!(format_marker::of(&volume).unwrap().watch.is_connected());
        record(&mut volume, first + RANGE);
        assert_eq!(apply(&mut volume, Event::Held).unwrap().watch, Watch::Lost);
    }
}

#[test]
fn rule_38_a_marker_covers_only_the_first_ublk_device() {
    for is_reattached in [false, true] {
        let mut volume = new_volume();
        volume.spec.frontend = addax_api::access::Frontend::Ublk;
        apply(&mut volume, Event::Attach);
        open(&mut volume);
        assert_eq!(format_marker::of(&volume), Some(FormatMarker::default()));
        if is_reattached {
            apply(&mut volume, Event::Held);
            apply(&mut volume, Event::Attach);
        }
        open(&mut volume);
        assert_eq!(format_marker::of(&volume).unwrap().watch, Watch::Lost);
    }
}

#[test]
fn rule_38_a_marker_outlives_a_plain_mount_only_if_its_device_was_checked() {
    for (is_checked, expected) in [(true, Watch::Disconnected), (false, Watch::Lost)] {
        let mut volume = new_volume();
        apply(&mut volume, Event::Attach);
        open(&mut volume);
        let marker = apply(&mut volume, Event::Connect).unwrap();
        if is_checked {
            apply(&mut volume, Event::Removed(&marker));
        }
        assert_eq!(apply(&mut volume, Event::Attach).unwrap().watch, expected);
    }
}

#[test]
fn rule_38_only_a_volume_without_a_source_or_an_earlier_host_gets_a_marker() {
    let pasts: [fn(&mut Volume); 3] = [
        open,
        |volume| volume.spec.backing_image = "image".into(),
        |volume| volume.status.as_mut().unwrap().uuid = "earlier".into(),
    ];
    for past in pasts {
        let mut volume = new_volume();
        // Version 0.1 wrote this marker.
        volume.annotations_mut().insert(ANNOTATION_FORMATTING.to_owned(), format!("{OTHER} first/"));
        past(&mut volume);
        assert_eq!(apply(&mut volume, Event::Attach), None);
    }
    let mut maintained = new_volume();
    open(&mut maintained);
    maintained.status.as_mut().unwrap().idle_after_epoch = Some(0);
    assert!(apply(&mut maintained, Event::Attach).is_some());
    assert_eq!(apply(&mut maintained, Event::Inherit), None);
}

#[test]
fn rule_30_a_formatting_marker_is_void_on_a_recreated_volume() {
    let mut volume = new_volume();
    let marker = apply(&mut volume, Event::Request).unwrap();
    volume.metadata.uid = Some("second".to_owned());
    assert_eq!(format_marker::of(&volume), None);
    format_marker::after(&volume, Event::Replace { from: Some(&marker), to: Some(&marker) }).unwrap_err();
}

#[test]
fn rule_38_a_reader_replays_the_journal_or_is_rejected() {
    for file_system in [FileSystem::Ext4, FileSystem::Xfs, FileSystem::Btrfs] {
        let mut scene = Scene::new(false, false);
        let outer = Layer::Made(Format::FileSystem(file_system), OTHER.to_owned(), true);
        scene.disk(|disk| *disk = Disk { outer, used: true, needs_replay: true, ..Disk::default() });
        for (shared, is_mounted) in [(true, false), (false, true), (true, true)] {
            scene.desired.how = VolumeAccess { read_only: true, shared, ..VolumeAccess::default() };
            assert_eq!(scene.call(Call::Stage).is_ok(), is_mounted);
            scene.calls(&[Call::Unstage]);
        }
    }
}
