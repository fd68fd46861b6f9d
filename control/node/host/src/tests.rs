//! Tests of the steps on a simulated machine, which panics on a double mount or if data is formatted.

mod connection;
mod expansion;
mod formatting;
mod plain_mount;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use addax_api::access::Transport;
use addax_api::contents::ContentsVersion;
use addax_api::nqn::volume_nqn;
use addax_api::volume::Endpoint;

use crate::capability::VolumeAccess;
use crate::cluster::{Access, Cluster};
use crate::content::Format;
use crate::format_marker::FormatMarker;
use crate::freeze::Freezer;
use crate::host::{Change, FileSystem, HostKeys, Key};
use crate::steps::{Passphrases, Stage, Steps};
use crate::testing::{Disk, Layer, Machine};
use crate::{Abilities, ErrorKind, Map, Result};

mod teardown;

const SIZE: u64 = 64 << 20;
const OTHER: &str = "00000000-0000-0000-0000-000000000001";

struct OneVolume(Arc<Machine>, Mutex<Access>, Mutex<HostKeys>);

fn host_keys(own: &str) -> HostKeys {
    HostKeys { own: Some(Key::new(own)), ..HostKeys::default() }
}

impl Cluster for OneVolume {
    fn access(&self, _: &str) -> Result<Option<Access>> {
        Ok(Some(self.1.lock().unwrap().clone()))
    }

    fn readmit(&self, _: &str, is_denied: bool) -> Result<()> {
        assert!(self.0.state().connections.is_empty(), "the kernel would reconnect the old device");
        assert!(self.0.state().mounts.is_empty(), "the old cache is still in use");
        let mut access = self.1.lock().unwrap();
        access.is_withdrawn = is_denied;
        access.is_denied = false;
        Ok(())
    }

    fn release_local(&self, _: &str) -> Result<()> {
        assert!(self.0.state().is_clean(), "the volume is released while it is in use");
        self.1.lock().unwrap().is_published = false;
        Ok(())
    }

    fn keys(&self, _: &str) -> Result<HostKeys> {
        Ok(self.2.lock().unwrap().clone())
    }

    fn mark(&self, _: &str, _: Option<&FormatMarker>, to: Option<&FormatMarker>) -> Result<()> {
        self.1.lock().unwrap().formatting = to.cloned();
        Ok(self.0.state().point("Mark")?)
    }

    fn declare_device(&self, _: &str, contents: &ContentsVersion) -> Result<()> {
        let mut access = self.1.lock().unwrap();
        let old = access.declared.replace(contents.clone()).unwrap_or_else(|| contents.clone());
        let was_refused = access.contents.replaces(&old) || access.outdated_by > old.handover.unwrap_or(0);
        assert!(!was_refused || self.0.state().connections.is_empty(), "the kernel would reconnect the old device");
        access.is_untracked = false;
        Ok(())
    }
}

struct Scene {
    machine: Arc<Machine>,
    cluster: Arc<OneVolume>,
    steps: Steps,
    desired: Stage,
    target: PathBuf,
    _directory: tempfile::TempDir,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Call {
    Stage,
    Publish,
    Unpublish,
    Unstage,
    /// Staging with a new passphrase.
    Rotate,
}

fn map(entries: &[(&str, &str)]) -> Map {
    entries.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
}

impl Scene {
    fn new(block: bool, encrypted: bool) -> Self {
        let scene = Self::sized(block, encrypted, SIZE);
        scene.cluster.1.lock().unwrap().formatting = Some(FormatMarker::default());
        scene
    }

    fn sized(block: bool, encrypted: bool, size: u64) -> Self {
        // Thousands of records are synced, which takes long on a disk.
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let machine = Arc::new(Machine::new(move |_| ("uuid".to_owned(), size)));
        let endpoint = Some(Endpoint {
            nqn: volume_nqn("v"),
            uuid: "uuid".into(),
            traddr: "::1".into(),
            trsvcid: 1,
            ..Endpoint::default()
        });
        let access = Access { is_published: true, endpoint, size, ..Access::default() };
        let cluster = Arc::new(OneVolume(machine.clone(), Mutex::new(access), Mutex::new(host_keys("first"))));
        let can = Abilities { multipath: true, keys: true, ..Abilities::default() };
        let steps = Steps { host: machine.clone(), cluster: cluster.clone(), can, state: directory.path().into() };
        let how = VolumeAccess { block, group: (!block).then_some(7), ..VolumeAccess::default() };
        let passphrases = encrypted.then(|| Passphrases::of(&map(&[("passphrase", "old")])).unwrap());
        let desired = Stage { path: directory.path().join("staging"), how, mkfs_options: Vec::new(), passphrases };
        Self { machine, cluster, steps, desired, target: directory.path().join("target"), _directory: directory }
    }

    /// Returns a volume that version 0.2 has staged and published on an NBD device.
    fn on_nbd(block: bool, encrypted: bool) -> Self {
        let scene = Self::new(block, encrypted);
        scene.calls(&[Call::Stage, Call::Unstage]);
        scene.set_endpoint_path("nbd+unix:///?socket=/run/addax/v.nbd");
        scene.machine.state().connect_nbd("v", SIZE);
        scene.calls(&[Call::Stage, Call::Publish]);
        scene
    }

    /// Checks that staging releases the volume, and succeeds after it is published again with NVMe/TCP.
    fn assert_leaves_nbd(&self) {
        assert_eq!(self.call(Call::Stage).unwrap_err().kind(), ErrorKind::Unavailable);
        assert!(!self.cluster.1.lock().unwrap().is_published);
        self.cluster.1.lock().unwrap().is_published = true;
        self.set_endpoint_path("");
        self.calls(&[Call::Stage]);
        self.check(Call::Stage);
    }

    fn set_endpoint_path(&self, path: &str) {
        self.cluster.1.lock().unwrap().endpoint.as_mut().unwrap().path = path.to_owned();
    }

    fn stage_with(&self, secrets: &[(&str, &str)]) -> Result<()> {
        let passphrases = self.desired.passphrases.as_ref().map(|_| Passphrases::of(&map(secrets))).transpose()?;
        self.steps.stage("v", &Stage { passphrases, ..self.desired.clone() })
    }

    fn call(&self, call: Call) -> Result<()> {
        let reader = VolumeAccess { read_only: true, ..self.desired.how.clone() };
        match call {
            Call::Stage => self.steps.stage("v", &self.desired),
            Call::Rotate => self.stage_with(&[("passphrase", "new"), ("previousPassphrase", "old")]),
            Call::Publish => self.steps.publish("v", &self.desired.path, &self.target, &reader),
            Call::Unpublish => self.steps.unpublish("v", &self.target),
            Call::Unstage => self.steps.unstage("v", &self.desired.path),
        }
    }

    fn calls(&self, calls: &[Call]) {
        calls.iter().for_each(|call| self.call(*call).unwrap());
    }

    fn disk<T>(&self, look: impl FnOnce(&mut Disk) -> T) -> T {
        look(self.machine.state().disks.entry(volume_nqn("v")).or_default())
    }

    /// Checks the postconditions of a successful call.
    fn check(&self, call: Call) {
        let (is_protected, passphrases) = self.disk(|disk| (disk.read_only, disk.passphrases.clone()));
        let state = self.machine.state();
        match call {
            Call::Stage | Call::Rotate => {
                assert_eq!((state.mounts.len(), state.connections.len()), (1, 1));
                assert_eq!(self.cluster.1.lock().unwrap().formatting, None);
                assert!(call == Call::Stage || self.desired.passphrases.is_none() || passphrases == [Key::new("new")]);
            }
            Call::Publish => {
                assert!(if self.desired.how.block { is_protected } else { state.mounts[&self.target].read_only })
            }
            Call::Unpublish => assert!(!state.mounts.contains_key(&self.target) && !self.target.exists()),
            Call::Unstage => {
                assert!(state.is_clean(), "{state:?}");
                assert_eq!(self.desired.path.read_dir().map_or(0, Iterator::count), 0);
                assert!(!self.steps.state.join("v.json").exists());
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Then {
    Retry,
    /// The pod was deleted in the meantime and is recreated.
    Undo,
    Reboot,
}

#[test]
fn a_retry_recovers_from_a_crash_at_any_fault_point_even_after_an_undo_or_a_reboot() {
    const LIFE: [Call; 6] = [Call::Stage, Call::Publish, Call::Unpublish, Call::Unstage, Call::Rotate, Call::Unstage];
    let mut names = BTreeSet::new();
    let mut deaths = 0;
    for (block, encrypted) in [(false, false), (false, true), (true, false), (true, true)] {
        let unharmed = Scene::new(block, encrypted);
        unharmed.calls(&LIFE);
        let points = unharmed.machine.changes();
        for (fatal, then) in
            (1..=points.len()).flat_map(|at| [Then::Retry, Then::Undo, Then::Reboot].map(|then| (at, then)))
        {
            let scene = Scene::new(block, encrypted);
            scene.machine.state().fatal = Some(fatal);
            for call in LIFE {
                if let Err(death) = scene.call(call) {
                    assert!(
                        death.message().contains("killed"),
                        "{death:?} after a death at {fatal} of {points:?}, {then:?}"
                    );
                    deaths += 1;
                    match then {
                        Then::Retry => {}
                        Then::Reboot => scene.machine.state().reboot(),
                        Then::Undo => {
                            scene.calls(&[Call::Unpublish, Call::Unstage]);
                            scene.check(Call::Unstage);
                        }
                    }
                    if call == Call::Publish && !matches!(then, Then::Retry) {
                        scene.calls(&[Call::Stage]);
                    }
                    scene.calls(&[call]);
                }
                scene.check(call);
            }
        }
        // Staging continues after a failed expansion.
        assert!(deaths >= 3 * points.iter().filter(|point| *point != "Grow").count());
        names.extend(points);
    }
    println!("{deaths} deaths at {names:?}");
    let all = "AddKey Begun Bind Check Close Connect Disconnect Encrypt File Format GiveToGroup Grow HalfMade Mark Mount Open \
               Protect RemoveKey Restrict Unmount";
    assert_eq!(Vec::from_iter(names).join(" "), all);
}

#[test]
fn a_failed_expansion_does_not_prevent_staging() {
    let unharmed = Scene::new(false, false);
    unharmed.calls(&[Call::Stage]);
    let point = unharmed.machine.changes().iter().position(|point| point == "Grow").unwrap();
    let scene = Scene::new(false, false);
    scene.machine.state().fatal = Some(point + 1);
    scene.calls(&[Call::Stage, Call::Publish]);
}

#[test]
fn a_device_with_data_is_never_formatted() {
    let made = |format| Layer::Made(format, OTHER.to_owned(), true);
    let xfs = made(Format::FileSystem(FileSystem::Xfs));
    let luks = made(Format::Luks);
    for (encrypted, outer, inner, said) in [
        (false, Layer::Noise, Layer::Zeroes, "data in an unknown format"),
        (true, Layer::Noise, Layer::Zeroes, "data in an unknown format"),
        (true, luks.clone(), Layer::Noise, "data in an unknown format"),
        (false, xfs.clone(), Layer::Zeroes, "holds xfs, not ext4"),
        (true, xfs, Layer::Zeroes, "xfs without encryption"),
        (false, luks, Layer::Zeroes, "needs encrypted"),
    ] {
        let mut scene = Scene::new(false, encrypted);
        scene.desired.how.file_system = Some(FileSystem::Ext4);
        scene.disk(|disk| {
            *disk = Disk { outer, inner, used: true, passphrases: vec![Key::new("old")], ..Disk::default() }
        });
        let refusal = scene.call(Call::Stage).unwrap_err();
        assert!(refusal.kind() == ErrorKind::FailedPrecondition && refusal.message().contains(said), "{refusal:?}");
    }
}

#[test]
fn a_stale_formatting_marker_does_not_allow_overwriting_a_newer_file_system() {
    let scene = Scene::new(false, false);
    scene
        .cluster
        .mark("v", None, Some(&FormatMarker { begun: Some(uuid::Uuid::nil().to_string()), ..FormatMarker::default() }))
        .unwrap();
    let outer = Layer::Made(Format::FileSystem(FileSystem::Btrfs), OTHER.to_owned(), true);
    scene.disk(|disk| *disk = Disk { outer, used: true, ..Disk::default() });
    scene.calls(&[Call::Stage]);
    scene.check(Call::Stage);
}

#[test]
fn rule_30_a_formatting_marker_that_returns_does_not_allow_overwriting_its_finished_file_system() {
    let scene = Scene::new(false, false);
    scene
        .cluster
        .mark("v", None, Some(&FormatMarker { begun: Some(OTHER.to_owned()), ..FormatMarker::default() }))
        .unwrap();
    let outer = Layer::Made(Format::FileSystem(FileSystem::Xfs), OTHER.to_owned(), true);
    scene.disk(|disk| *disk = Disk { outer, used: true, ..Disk::default() });
    scene.calls(&[Call::Stage]);
    scene.check(Call::Stage);
}

#[test]
fn a_wrong_passphrase_opens_nothing() {
    let scene = Scene::new(false, true);
    scene.calls(&[Call::Stage, Call::Unstage]);
    assert_eq!(
        scene.stage_with(&[("passphrase", "a"), ("previousPassphrase", "b")]).unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    assert_eq!(scene.stage_with(&[]).unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert!(scene.machine.state().mounts.is_empty());
}

#[test]
fn a_volume_is_staged_once_and_stays_while_it_is_published() {
    let scene = Scene::new(false, false);
    assert_eq!(scene.call(Call::Publish).unwrap_err().kind(), ErrorKind::FailedPrecondition);
    scene.calls(&[Call::Stage, Call::Publish]);
    let elsewhere = Stage { path: scene.target.with_extension("2"), ..scene.desired.clone() };
    assert_eq!(scene.steps.stage("v", &elsewhere).unwrap_err().kind(), ErrorKind::FailedPrecondition);
    let otherwise = Stage { how: VolumeAccess { read_only: true, ..VolumeAccess::default() }, ..scene.desired.clone() };
    assert_eq!(scene.steps.stage("v", &otherwise).unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(
        scene.steps.publish("v", &scene.desired.path, &scene.target, &scene.desired.how).unwrap_err().kind(),
        ErrorKind::AlreadyExists
    );
    assert_eq!(scene.call(Call::Unstage).unwrap_err().kind(), ErrorKind::FailedPrecondition);
    scene.steps.unstage("v", &elsewhere.path).unwrap();
    scene.steps.tidy("v").unwrap();
    assert_eq!(scene.machine.state().mounts.len(), 2);
}

#[test]
fn the_device_follows_its_engine_and_ends_when_the_volume_is_taken_away() {
    let scene = Scene::new(false, true);
    scene.calls(&[Call::Stage, Call::Publish]);
    let lose = || scene.machine.state().connections[0].serves = false;
    let reconnect =
        || scene.steps.disconnected_volumes().unwrap().iter().for_each(|volume| scene.steps.reconnect(volume).unwrap());
    let health = || scene.steps.health("v").unwrap().into_iter().map(|entry| entry.reason).collect::<String>();
    lose();
    assert_eq!(health(), "NoPath");
    scene.cluster.1.lock().unwrap().endpoint.as_mut().unwrap().trsvcid = 2;
    reconnect();
    reconnect();
    assert!(scene.machine.changes().ends_with(&["Connect".into(), "Retire".into()]));
    assert_eq!((health().as_str(), scene.machine.state().connections[0].to.trsvcid), ("", 2));
    *scene.cluster.2.lock().unwrap() = host_keys("second");
    assert!(scene.steps.rekey().unwrap());
    assert_eq!(scene.machine.state().connections[0].keys, host_keys("second"));
    assert!(!scene.machine.changes().contains(&"Rekey".into()), "a connection that serves I/O must be replaced");
    lose();
    *scene.cluster.2.lock().unwrap() = host_keys("third");
    assert!(scene.steps.rekey().unwrap());
    assert!(scene.machine.changes().ends_with(&["Rekey".into()]));
    scene.cluster.1.lock().unwrap().is_published = false;
    reconnect();
    assert!(scene.machine.state().connections.is_empty());
    scene.steps.tidy("v").unwrap();
    scene.check(Call::Unstage);
}

#[test]
fn the_connection_follows_the_transport_of_the_endpoint() {
    let scene = Scene::new(true, false);
    let serve = |transport| scene.cluster.1.lock().unwrap().endpoint.as_mut().unwrap().transport = transport;
    let transports = || scene.machine.state().connections.iter().map(|one| one.to.transport).collect::<Vec<_>>();
    serve(Transport::Rdma);
    scene.calls(&[Call::Stage]);
    assert_eq!(transports(), [Transport::Rdma]);
    serve(Transport::Tcp);
    scene.steps.reconnect("v").unwrap();
    assert!(scene.machine.changes().ends_with(&["Connect".into(), "Retire".into()]));
    assert_eq!(transports(), [Transport::Tcp]);
}

#[test]
fn a_stale_mount_and_mapping_are_replaced() {
    for (block, encrypted) in [(false, false), (false, true), (true, false)] {
        let scene = Scene::new(block, encrypted);
        scene.calls(&[Call::Stage]);
        scene.machine.state().connections[0].serves = false;
        scene.cluster.1.lock().unwrap().is_published = false;
        scene.steps.reconnect("v").unwrap();
        scene.cluster.1.lock().unwrap().is_published = true;
        scene.calls(&[Call::Stage, Call::Publish]);
        assert_eq!(scene.machine.changes().iter().filter(|name| *name == "Unmount").count(), 1);
    }
}

#[test]
fn a_mounted_device_is_not_used_after_the_contents_were_replaced() {
    for is_reconnected in [false, true] {
        let scene = Scene::new(false, false);
        scene.calls(&[Call::Stage]);
        scene.machine.state().connections[0].serves = false;
        scene.cluster.1.lock().unwrap().contents.generation += 1;
        if is_reconnected {
            scene.steps.reconnect("v").unwrap();
            assert!(scene.machine.state().connections.is_empty());
        }
        scene.calls(&[Call::Stage, Call::Stage]);
        scene.check(Call::Stage);
        let count = |change: &str| scene.machine.changes().iter().filter(|name| *name == change).count();
        assert_eq!([count("Disconnect"), count("Unmount")], [1, 1]);
    }
}

#[test]
fn a_node_asks_for_admission_to_replaced_contents_only_after_it_removed_its_old_device() {
    for has_record in [true, false] {
        let scene = Scene::new(false, false);
        scene.calls(&[Call::Stage]);
        if !has_record {
            scene.steps.change(Change::Unmount { path: &scene.desired.path }).unwrap();
            std::fs::remove_file(scene.steps.state.join("v.json")).unwrap();
        }
        // The plugin was down while the volume was detached, reverted and published again.
        scene.machine.state().connections[0].serves = false;
        scene.cluster.1.lock().unwrap().contents.generation += 1;
        scene.calls(&[Call::Stage]);
        scene.check(Call::Stage);
        assert_eq!(scene.cluster.1.lock().unwrap().declared.as_ref().unwrap().generation, 1);
    }
}

#[test]
fn a_forged_endpoint_is_refused_before_any_change() {
    let forgeries: [fn(&mut Endpoint); 5] = [
        |at| at.path = "/dev/sdb".into(),
        |at| at.path = "/dev/ublkb0p1".into(),
        |at| at.path = "/dev/ublkb0/../sdb".into(),
        |at| at.nqn = volume_nqn("other"),
        |at| at.traddr = "127.0.0.1,transport=loop".into(),
    ];
    for forge in forgeries {
        let scene = Scene::sized(false, false, SIZE);
        forge(scene.cluster.1.lock().unwrap().endpoint.as_mut().unwrap());
        assert_eq!(scene.call(Call::Stage).unwrap_err().kind(), ErrorKind::FailedPrecondition);
        assert!(scene.machine.changes().is_empty());
    }
}

#[test]
fn a_mapping_with_a_null_cipher_is_closed_unused() {
    let scene = Scene::sized(false, true, SIZE);
    scene.machine.state().null_cipher = true;
    assert_eq!(scene.call(Call::Stage).unwrap_err().kind(), ErrorKind::FailedPrecondition);
    assert!(scene.machine.changes().ends_with(&["Open".into(), "Close".into()]));
}

#[test]
fn a_file_system_frozen_by_a_crashed_plugin_is_thawed() {
    let scene = Scene::new(false, false);
    scene.calls(&[Call::Stage]);
    let fatal = scene.machine.changes().len() + 2;
    scene.machine.state().fatal = Some(fatal);
    scene.steps.freeze("v").unwrap_err();
    assert_eq!(scene.machine.state().frozen.len(), 1);
    scene.steps.thaw("v").unwrap();
    assert!(scene.machine.state().frozen.is_empty());
}

#[test]
fn a_freeze_that_another_process_has_ended_is_noticed() {
    let scene = Scene::new(false, false);
    scene.calls(&[Call::Stage]);
    for is_ended in [true, false] {
        scene.steps.freeze("v").unwrap();
        scene.machine.state().frozen.retain(|_| !is_ended);
        assert_eq!(scene.steps.thaw("v").unwrap(), is_ended);
    }
}

#[test]
fn a_block_volume_is_staged_as_ciphertext_only_if_the_workload_has_encrypted_it() {
    for is_encrypted in [None, Some(true), Some(false)] {
        let scene = Scene::new(true, false);
        scene.disk(|disk| disk.outer = Layer::Made(Format::Luks, OTHER.to_owned(), true));
        scene.cluster.1.lock().unwrap().is_encrypted = is_encrypted;
        let refusal = scene.call(Call::Stage).err().map(|status| status.kind());
        assert_eq!(refusal, (is_encrypted != Some(false)).then_some(ErrorKind::FailedPrecondition));
    }
}

#[test]
fn rule_37_the_device_of_a_denied_node_is_removed_so_that_its_pods_can_stop() {
    let scene = Scene::new(false, false);
    scene.calls(&[Call::Stage, Call::Publish]);
    scene.machine.state().connections[0].serves = false;
    for is_denied in [false, true] {
        scene.cluster.1.lock().unwrap().is_denied = is_denied;
        scene.steps.reconnect("v").unwrap();
        assert_eq!(scene.machine.state().connections.is_empty(), is_denied);
    }
    scene.calls(&[Call::Unpublish, Call::Unstage]);
    scene.check(Call::Unstage);
}

#[test]
fn rule_1_staging_ends_a_denial_once_no_pod_uses_the_old_device() {
    for (block, encrypted) in [(false, false), (false, true), (true, false)] {
        let scene = Scene::new(block, encrypted);
        // An earlier process was killed between the two steps.
        scene.cluster.1.lock().unwrap().is_withdrawn = true;
        scene.calls(&[Call::Stage, Call::Publish]);
        assert!(!scene.cluster.1.lock().unwrap().is_withdrawn);

        scene.cluster.1.lock().unwrap().is_denied = true;
        scene.machine.state().connections[0].serves = false;
        assert_eq!(scene.call(Call::Stage).unwrap_err().kind(), ErrorKind::FailedPrecondition);
        scene.calls(&[Call::Unpublish, Call::Stage]);
        scene.check(Call::Stage);
        let access = scene.cluster.1.lock().unwrap();
        assert!(!access.is_denied && !access.is_withdrawn);
    }
}

#[test]
fn a_live_nbd_device_serves_repeated_calls_and_restarted_pods() {
    for (block, encrypted) in [(false, false), (false, true), (true, false)] {
        let scene = Scene::on_nbd(block, encrypted);
        let before = scene.machine.state().nbd.clone();
        scene.calls(&[Call::Stage, Call::Publish, Call::Unpublish, Call::Stage, Call::Publish]);
        scene.check(Call::Publish);
        assert_eq!(scene.machine.state().nbd, before);
        scene.calls(&[Call::Unpublish, Call::Unstage]);
        scene.check(Call::Unstage);
    }
}

#[test]
fn rule_37_staging_replaces_a_dead_nbd_device_that_no_pod_uses() {
    for (block, encrypted) in [(false, false), (false, true), (true, false)] {
        let scene = Scene::on_nbd(block, encrypted);
        let connected = || scene.machine.state().nbd.values().copied().collect::<Vec<_>>();
        scene.machine.state().nbd.values_mut().for_each(|is_connected| *is_connected = false);
        let _ = scene.call(Call::Stage);
        assert_eq!(connected(), [false]);
        assert!(scene.cluster.1.lock().unwrap().is_published);
        scene.calls(&[Call::Unpublish]);
        scene.assert_leaves_nbd();
    }
}

#[test]
fn an_nbd_attachment_ends_at_the_staging_after_a_reboot_or_an_unstaging() {
    let rebooted = Scene::on_nbd(false, false);
    rebooted.machine.state().reboot();
    rebooted.assert_leaves_nbd();
    let unstaged = Scene::on_nbd(false, false);
    unstaged.calls(&[Call::Unpublish, Call::Unstage]);
    unstaged.assert_leaves_nbd();
}

#[test]
fn an_nbd_attachment_stays_while_a_pod_has_mounted_its_lost_device() {
    let scene = Scene::on_nbd(false, false);
    scene.machine.state().remove_devices();
    assert_eq!(scene.call(Call::Stage).unwrap_err().kind(), ErrorKind::FailedPrecondition);
    assert!(scene.cluster.1.lock().unwrap().is_published);
    scene.calls(&[Call::Unpublish]);
    scene.assert_leaves_nbd();
}
