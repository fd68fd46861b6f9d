//! Tests of the connection sequence: its decisions in every small state, and both callers on the simulated machine.

use std::os::unix::fs::PermissionsExt;

use addax_api::access::{ENTRY_DHCHAP, ENTRY_PSK};

use super::*;
use crate::connection::Request;
use crate::connection::plan::{Admission, AdmissionStep, Goal, PathStep, Paths};
use crate::host::{Connection, TransportId};
use crate::plain_host::{PlainHost, Record, Update};

/// The digits of a number, which select one combination of choices.
struct Choices(u32);

impl Choices {
    fn below(&mut self, count: u32) -> u32 {
        let choice = self.0 % count;
        self.0 /= count;
        choice
    }

    fn flag(&mut self) -> bool {
        self.below(2) == 1
    }

    fn version(&mut self) -> Option<ContentsVersion> {
        let choice = u64::from(self.below(7).checked_sub(1)?);
        Some(ContentsVersion { generation: choice % 2, handover: (choice / 2).checked_sub(1), ..Default::default() })
    }
}

fn path(name: usize, port: u32, serves: bool, key: &str) -> Connection {
    let to =
        TransportId { transport: Transport::Tcp, traddr: "::1".into(), trsvcid: port as u16, nqn: volume_nqn("v") };
    Connection {
        name: name.to_string(),
        to,
        serves,
        keys: host_keys(key),
        is_encrypted: false,
        initiator: Default::default(),
    }
}

#[test]
fn from_every_state_admission_ends_and_removes_exactly_the_unusable_devices() {
    for number in 0..7 * 7 * 3 * 256 {
        let mut choices = Choices(number);
        let access = Access {
            is_published: choices.flag(),
            is_deleted: choices.flag(),
            is_denied: choices.flag(),
            is_withdrawn: choices.flag(),
            endpoint: Some(Endpoint::default()),
            contents: ContentsVersion { generation: choices.below(2).into(), ..Default::default() },
            outdated_by: choices.below(2).into(),
            declared: choices.version(),
            ..Access::default()
        };
        let serves = choices.below(3).checked_sub(1).map(|choice| choice == 1);
        let mut state = Admission {
            access: access.clone(),
            recorded: choices.version(),
            connections: Vec::from_iter(serves.map(|serves| path(0, 0, serves, "new"))),
            has_device: choices.flag(),
            is_single_path: choices.flag(),
            initiator: Default::default(),
        };
        let is_current = |device: &ContentsVersion| {
            device.generation >= access.contents.generation && device.handover.unwrap_or(0) >= access.outdated_by
        };
        let is_gone = access.is_deleted || !access.is_published;
        let is_usable = !access.is_denied
            && access.is_published
            && (!access.is_deleted || serves == Some(true))
            && state.recorded.as_ref().or(access.declared.as_ref()).map_or(access.outdated_by == 0, is_current);
        for _ in 0..6 {
            match state.next_step() {
                AdmissionStep::RemoveDevice(_) => state.connections.clear(),
                AdmissionStep::Stop(_) => state.has_device = false,
                AdmissionStep::Record(device) => state.recorded = Some(device),
                AdmissionStep::Send(Request::Declare(device)) => state.access.declared = Some(device),
                AdmissionStep::Send(Request::Readmit { is_denied }) => {
                    state.access = Access { is_denied: false, is_withdrawn: is_denied, ..state.access };
                }
                AdmissionStep::Proceed(_) => break,
            }
        }
        assert_eq!(!state.connections.is_empty(), serves.is_some() && is_usable, "{number}");
        let proceeds = matches!(state.next_step(), AdmissionStep::Proceed(_));
        assert_eq!(proceeds, !is_gone || is_usable, "{number}");
        assert!(!proceeds || state.access.declared.as_ref().is_some_and(is_current), "{number}");
    }
}

#[test]
fn from_every_set_of_three_connections_the_paths_reach_the_engine_with_the_current_keys() {
    let to = path(0, 0, true, "new").to;
    for number in 0..9 * 9 * 9 * 8 {
        let mut choices = Choices(number);
        let keys = HostKeys { psk: choices.flag().then(|| Key::new("psk")), ..host_keys("new") };
        let goal = Goal { to: Some(&to), keys: Some(&keys), may_create: choices.flag() };
        let multipath = choices.flag();
        let mut all = Vec::from_iter((0..3).filter_map(|name| {
            let mut one = Choices(choices.below(9).checked_sub(1)?);
            Some(path(name, one.below(2), one.flag(), if one.flag() { "new" } else { "old" }))
        }));
        let keeps_device = all.iter().any(|one| multipath || one.to == to);
        let mut is_psk_installed = false;
        for name in 3..13 {
            let step = Paths { goal, connections: &all, multipath, is_psk_installed }.next_step();
            match step {
                Some(PathStep::Retire(name) | PathStep::Disconnect(name)) => all.retain(|one| one.name != name),
                Some(PathStep::InstallPsk) => is_psk_installed = true,
                Some(PathStep::Connect(to) | PathStep::Duplicate(to)) => {
                    all.push(Connection { to, ..path(name, 0, false, "new") });
                }
                Some(PathStep::Rekey(name)) => all.iter_mut().find(|one| one.name == name).unwrap().keys = keys.clone(),
                None => all.iter_mut().for_each(|one| one.serves |= one.to == to && one.has_keys(&keys)),
            }
            assert!(!keeps_device || !all.is_empty(), "{number}");
        }
        assert_eq!(!all.is_empty(), keeps_device || goal.may_create, "{number}");
        assert!(all.iter().all(|one| one.to == to && one.serves && one.has_keys(&keys)), "{number}");
    }
}

/// The CSI driver or a plain host.
struct Caller {
    scene: Scene,
    is_plain: bool,
}

impl Caller {
    fn new(is_plain: bool) -> Self {
        let caller = Self { scene: Scene::new(true, false), is_plain };
        caller.edit(|access| access.contents.uuid = "uuid".into());
        caller
    }

    fn edit(&self, edit: fn(&mut Access)) {
        edit(&mut self.scene.cluster.1.lock().unwrap());
    }

    fn interrupt(&self) {
        self.scene.machine.state().connections.iter_mut().for_each(|one| one.serves = false);
    }

    fn host(&self) -> PlainHost {
        PlainHost { host: self.scene.machine.clone(), state: self.scene.steps.state.clone(), multipath: || Some(true) }
    }

    fn device(&self) -> Option<u64> {
        self.host().serving_device("v", "uuid").unwrap().map(|device| device.number)
    }

    fn update(&self) -> Update {
        let access = self.scene.cluster.1.lock().unwrap().clone();
        let HostKeys { own, psk, .. } = self.scene.cluster.keys("v").unwrap();
        let entries = [(ENTRY_DHCHAP, own), (ENTRY_PSK, psk)].into_iter();
        let keys = entries.filter_map(|(entry, key)| Some((entry.to_owned(), key?.text().to_owned()))).collect();
        let newer = access.endpoint.clone().map(|endpoint| Record {
            kubeconfig: PathBuf::new(),
            endpoint,
            keys,
            contents: None,
        });
        Update { access: Some(access), newer, ..Update::default() }
    }

    fn converge(&self, update: Update) -> Result<()> {
        let send = |request: &Request| match request {
            Request::Declare(device) => self.scene.cluster.declare_device("v", device),
            Request::Readmit { is_denied } => self.scene.cluster.readmit("v", *is_denied),
        };
        self.host().converge("v", update, send).map(drop)
    }

    fn connect(&self) -> Result<()> {
        match self.is_plain {
            true => self.converge(Update { is_requested: true, ..self.update() }),
            false => self.scene.call(Call::Stage),
        }
    }

    fn follow(&self) -> Result<()> {
        if self.is_plain { self.converge(self.update()) } else { self.scene.steps.reconnect("v") }
    }
}

#[test]
fn both_callers_replace_a_device_only_if_its_cache_is_outdated_despite_a_crash() {
    let events: [(fn(&mut Access), bool); 5] = [
        (|_| {}, true),
        // Another host of a shared volume has left.
        (|access| access.contents.handover = Some(7), true),
        (|access| access.outdated_by = 7, false),
        (|access| access.contents.generation += 1, false),
        (|access| access.is_denied = true, false),
    ];
    for number in 0..5 * 2 * 2 * 5 {
        let mut choices = Choices(number);
        let (event, is_kept) = events[choices.below(5) as usize];
        let caller = Caller::new(choices.flag());
        caller.connect().unwrap();
        let old = caller.device().unwrap();
        caller.interrupt();
        caller.edit(|access| access.endpoint.as_mut().unwrap().trsvcid = 2);
        caller.edit(event);
        let fatal = caller.scene.machine.changes().len() + choices.below(5) as usize;
        caller.scene.machine.state().fatal = Some(fatal);
        if choices.flag() {
            let _ = caller.follow();
        }
        assert!((0..4).any(|_| caller.connect().is_ok()), "{number}");
        let new = caller.device();
        assert_eq!(new.unwrap() == old, is_kept, "{number}");

        // The status may still show the handover.
        caller.scene.machine.state().fatal = None;
        caller.follow().unwrap();
        caller.connect().unwrap();
        assert_eq!(caller.device(), new, "{number}");
    }
}

#[test]
fn both_callers_use_a_pre_shared_key_only_with_tls_and_reject_malformed_keys() {
    for is_plain in [false, true] {
        let caller = Caller::new(is_plain);
        let connect = |own: &str, psk: &str| {
            *caller.scene.cluster.2.lock().unwrap() = HostKeys { psk: Some(Key::new(psk)), ..host_keys(own) };
            caller.connect().map_err(|error| error.kind())
        };
        caller.connect().unwrap();
        let device = caller.device();
        assert_eq!(connect("first", "a"), Err(ErrorKind::Unsupported));
        assert_eq!(connect("key,transport=loop", "a"), Err(ErrorKind::FailedPrecondition));
        for key in ["second", "third"] {
            connect(key, key).unwrap();
            assert!(matches!(&caller.scene.machine.state().connections[..], [only] if only.is_encrypted));
            assert_eq!(caller.device(), device);
        }
    }
}

#[test]
fn a_device_that_version_0_1_has_staged_is_kept_unless_it_is_outdated() {
    let caller = Caller::new(false);
    caller.connect().unwrap();
    let steps = &caller.scene.steps;
    let mut record = steps.load("v").unwrap().unwrap();
    record.contents.as_mut().unwrap().handover = None;
    steps.save("v", &record).unwrap();
    caller.edit(|access| access.declared.as_mut().unwrap().handover = None);
    let before = caller.scene.machine.changes();
    steps.declare_staged("v").unwrap();
    assert_eq!(steps.access("v").unwrap().declared.unwrap().handover, Some(0));
    assert_eq!(caller.scene.machine.changes(), before);

    let old = caller.device().unwrap();
    caller.interrupt();
    caller.edit(|access| access.has_outdated_undeclared = true);
    caller.connect().unwrap();
    assert_ne!(caller.device().unwrap(), old);
}

#[test]
fn a_plain_host_connects_without_the_api_server_but_never_to_a_recreated_volume() {
    let caller = Caller::new(true);
    assert!(caller.follow().is_err() && caller.device().is_none());
    caller.connect().unwrap();
    let file = caller.scene.steps.state.join("v.json");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    caller.scene.machine.state().reboot();
    caller.converge(Update::default()).unwrap();

    caller.interrupt();
    caller.edit(|access| access.declared = None);
    caller.edit(|access| access.endpoint.as_mut().unwrap().trsvcid = 2);
    caller.host().converge("v", caller.update(), |_| Err(crate::Error::unavailable("denied"))).unwrap_err();
    assert!(caller.device().is_some());

    caller.edit(|access| access.contents.uuid = "other".into());
    caller.follow().unwrap_err();
    assert!(caller.scene.machine.state().is_clean() && !file.exists());
}

#[test]
fn rule_37_a_plain_host_fails_io_only_after_the_deletion_is_confirmed() {
    for (deleted, serves, is_kept) in
        [(None, false, true), (Some("other"), false, true), (Some("uuid"), true, true), (Some("uuid"), false, false)]
    {
        let caller = Caller::new(true);
        caller.connect().unwrap();
        caller.scene.machine.state().connections[0].serves = serves;
        for _ in 0..2 {
            let result = caller.converge(Update { deleted: deleted.map(str::to_owned), ..Update::default() });
            assert_eq!(result.is_ok(), serves);
            assert_eq!(caller.host().has_device("v").unwrap(), is_kept);
        }
    }
}

#[test]
fn rule_37_a_plain_host_thaws_a_file_system_only_before_it_removes_the_device() {
    let events: [fn(&Caller); 6] = [
        |caller| caller.edit(|access| access.is_denied = true),
        |caller| caller.edit(|access| access.is_deleted = true),
        |caller| caller.edit(|access| access.outdated_by = 7),
        |caller| caller.edit(|access| access.contents.uuid = "other".into()),
        |caller| assert!(caller.converge(Update { deleted: Some("uuid".into()), ..Update::default() }).is_err()),
        |caller| caller.host().remove_device("v").unwrap(),
    ];
    for (number, event) in events.into_iter().enumerate() {
        let caller = Caller::new(true);
        let machine = &caller.scene.machine;
        caller.connect().unwrap();
        let device = caller.device();
        let mounted = crate::host::Mounted { device, file_system: None, read_only: false, nfs: false };
        machine.state().mounts.insert("/mnt".into(), mounted);
        machine.state().frozen.push(device);
        caller.interrupt();
        caller.follow().unwrap_err();
        assert_eq!(machine.state().frozen, [device]);
        event(&caller);
        let _ = caller.host().converge("v", caller.update(), |_| Ok(()));
        assert!(machine.state().frozen.is_empty(), "{number}");
    }
}

#[test]
fn a_plain_host_thaws_the_freeze_of_an_earlier_follower_but_not_that_of_another_program() {
    let caller = Caller::new(true);
    let machine = &caller.scene.machine;
    caller.connect().unwrap();
    let device = caller.device();
    let mounted = crate::host::Mounted { device, file_system: None, read_only: false, nfs: false };
    machine.state().mounts.insert("/mnt".into(), mounted);
    assert!(!caller.host().freeze("v").unwrap());
    assert_eq!(machine.state().frozen, [device]);
    assert!(!caller.host().thaw("v").unwrap());
    assert!(machine.state().frozen.is_empty());
    caller.host().freeze("v").unwrap();
    machine.state().frozen.clear();
    assert!(caller.host().thaw("v").unwrap(), "an early thaw is noticed");
    machine.state().frozen.push(device);
    assert!(caller.host().freeze("v").unwrap());
    caller.host().thaw("v").unwrap();
    assert_eq!(machine.state().frozen, [device]);
}

#[test]
fn a_plain_host_follows_a_move_after_its_record_has_become_unreadable() {
    let caller = Caller::new(true);
    caller.connect().unwrap();
    caller.follow().unwrap();
    let device = caller.device();
    let file = caller.scene.steps.state.join("v.json");
    std::fs::remove_file(&file).unwrap();
    std::fs::create_dir(&file).unwrap();
    caller.interrupt();
    caller.edit(|access| access.endpoint.as_mut().unwrap().trsvcid = 2);
    caller.follow().unwrap();
    assert_eq!(caller.device(), device);
}
