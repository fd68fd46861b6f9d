use addax_api::condition;
use addax_api::node::CONDITION_READY;

use super::*;
use crate::model::kubernetes::{KubeNode, NodeView};
use crate::testing::builders::{self, agent, node, observed};

const PATTERN: &str = "/dev/sd?";

/// A manager with the selector `ssd`, and the stored version of its Node.
struct Bench {
    seen: Observed,
    node: Node,
}

fn device(name: &str, state: State) -> pb::Device {
    pb::Device {
        pattern: PATTERN.to_owned(),
        path: format!("/dev/disk/by-id/{name}"),
        aliases: vec![format!("/dev/{name}")],
        identity: format!("serial-{name}"),
        size_bytes: 1 << 30,
        state: Some(state),
    }
}

fn blank(name: &str) -> pb::Device {
    device(name, State::Blank(true))
}

fn lvstore(name: &str, uuid: &str) -> pb::Device {
    device(name, State::Lvstore(uuid.to_owned()))
}

fn busy(name: &str) -> pb::Device {
    device(name, State::Excluded("a process has it open".to_owned()))
}

impl Bench {
    fn new() -> Self {
        let mut seen = observed().me("n1").with(node("n1")).with(agent("n1"));
        let selector = DiskSelector { devices: vec![PATTERN.to_owned()], ..DiskSelector::default() };
        seen.kubernetes.disk_selectors = Some([("ssd".to_owned(), selector)].into());
        seen.kubernetes.foreign_volumes = Some(Vec::new());
        seen.kubernetes.foreign_attachments = Some(BTreeSet::new());
        Self { node: seen.nodes.get("n1").unwrap().clone(), seen }
    }

    fn selector(&mut self) -> &mut DiskSelector {
        self.seen.kubernetes.disk_selectors.as_mut().unwrap().get_mut("ssd").unwrap()
    }

    fn label(&mut self, key: &str, value: &str) {
        let labeled = KubeNode { labels: [(key.to_owned(), value.to_owned())].into(), ..KubeNode::default() };
        self.seen
            .kubernetes
            .nodes
            .insert("n1".to_owned(), NodeView { node: Some(Some(labeled)), ..Default::default() });
    }

    /// Plans once with these devices.
    fn step(&mut self, devices: &[pb::Device]) {
        self.seen.devices = request(&self.seen).map(|request| Scan { request, devices: devices.to_vec() });
        apply(&self.seen, &mut self.node);
    }

    /// Plans until nothing changes. Returns the disks and the listed devices, such as `sda:create sdb:unconfirmed`.
    fn settle(&mut self, devices: &[pb::Device]) -> String {
        self.step(devices);
        self.step(devices);
        let before = self.node.clone();
        self.step(devices);
        assert_eq!(before, self.node);
        let disks =
            self.node.spec.disks.values().map(|spec| (&spec.path, if spec.create { "create" } else { "import" }));
        let listed = self.node.status.iter().flat_map(|status| status.disk_selectors.values());
        let listed = listed.flat_map(|status| &status.devices).map(|device| (&device.path, device.state.as_str()));
        let word = |(path, state): (&String, &str)| format!("{}:{state}", path.rsplit('/').next().unwrap());
        Vec::from_iter(disks.chain(listed).map(word).collect::<BTreeSet<_>>()).join(" ")
    }

    /// Records that the agent has rejected all disks.
    fn reject(&mut self, reason: DiskReason, uuid: &str) {
        for disk in self.node.spec.disks.keys() {
            let status = self.node.status.get_or_insert_default().disk_status.entry(disk.clone()).or_default();
            status.disk_uuid = uuid.to_owned();
            condition::set(&mut status.conditions, CONDITION_READY, false, reason.as_str(), "", builders::at(0));
        }
    }
}

#[test]
fn rule_38_only_the_free_devices_of_the_first_sight_are_added() {
    let mut bench = Bench::new();
    let first = [blank("sda"), lvstore("sdb", "u"), busy("sdc")];
    assert_eq!(bench.settle(&first), "sda:create sdb:import sdc:excluded");
    assert!(bench.node.spec.disks.values().all(|spec| spec.device.starts_with("serial-") && spec.erase.is_empty()));
    let later = [blank("sdc"), blank("sdd"), lvstore("sde", "v")];
    assert_eq!(bench.settle(&later), "sda:create sdb:import sdc:unconfirmed sdd:unconfirmed sde:unconfirmed");
    let status = &bench.node.status.as_ref().unwrap().disk_selectors["ssd"];
    let commands: Vec<String> = status.unconfirmed("n1").map(|(_, command)| command).collect();
    assert!(commands[0].starts_with("addax disk create n1 ssd-") && commands[0].ends_with(" /dev/disk/by-id/sdc"));
    assert!(commands[2].starts_with("addax disk import n1 ssd-"), "{commands:?}");
}

#[test]
fn rule_38_a_device_that_changes_after_its_acceptance_is_not_added() {
    for changed in [
        pb::Device { identity: "other".to_owned(), ..blank("sda") },
        pb::Device { size_bytes: 2 << 30, ..blank("sda") },
        lvstore("sda", "u"),
    ] {
        let mut bench = Bench::new();
        bench.step(&[blank("sda")]);
        assert!(bench.node.spec.disks.is_empty(), "the first sight must be stored first");
        assert_eq!(bench.settle(&[changed]), "sda:unconfirmed");
    }
}

#[test]
fn rule_38_the_first_sight_is_not_repeated() {
    let mut bench = Bench::new();
    bench.selector().node_selector.insert("storage".to_owned(), "true".to_owned());
    assert_eq!(bench.settle(&[blank("sdb")]), "", "the labels are unknown");
    bench.label("storage", "true");
    assert_eq!(bench.settle(&[blank("sda")]), "sda:create");
    let expected = "sda:create sdb:unconfirmed";

    bench.label("storage", "false");
    assert_eq!(bench.settle(&[blank("sdb")]), "sda:create");
    bench.label("storage", "true");
    assert_eq!(bench.settle(&[blank("sdb")]), expected);

    let selectors = bench.seen.kubernetes.disk_selectors.replace(BTreeMap::new());
    assert_eq!(bench.settle(&[blank("sdb")]), "sda:create", "a removed selector keeps its disks");
    bench.seen.kubernetes.disk_selectors = selectors;
    bench.selector().devices.push("/dev/vd?".to_owned());
    assert_eq!(bench.settle(&[blank("sdb")]), expected);

    bench.node.spec.disks.clear();
    assert_eq!(bench.settle(&[lvstore("sda", "u")]), "sda:unconfirmed", "a removed disk stays removed");
}

#[test]
fn nothing_is_decided_from_incomplete_knowledge() {
    let changes: [fn(&mut Observed); 8] = [
        |seen| seen.kubernetes.foreign_volumes = None,
        |seen| seen.kubernetes.foreign_attachments = None,
        |seen| seen.kubernetes.foreign_attachments = Some(["new".to_owned()].into()),
        |seen| seen.kubernetes.foreign_volumes = Some(vec![ForeignVolume { path: "/x".into(), ..Default::default() }]),
        |seen| seen.kubernetes.disk_selectors = None,
        |seen| seen.agents.clear(),
        |seen| seen.this_node.is_witness = true,
        |seen| seen.this_node.name = "n2".to_owned(),
    ];
    for change in changes {
        let mut bench = Bench::new();
        bench.seen.devices = request(&bench.seen).map(|request| Scan { request, devices: vec![blank("sda")] });
        change(&mut bench.seen);
        apply(&bench.seen, &mut bench.node);
        assert!(bench.node.status.is_none_or(|status| status.disk_selectors.is_empty()));
    }
}

#[test]
fn a_device_becomes_one_disk_and_a_claimed_lvstore_becomes_none() {
    let mut bench = Bench::new();
    let twin = bench.selector().clone();
    bench.seen.kubernetes.disk_selectors.as_mut().unwrap().insert("twin".to_owned(), twin);
    bench.seen = bench.seen.with(node("n2"));
    bench.seen.edit("n2", |other: &mut Node| {
        other.status.get_or_insert_default().disk_status.entry("d".to_owned()).or_default().disk_uuid = "u".to_owned();
    });
    let manual = DiskSpec { path: "/dev/sdc".to_owned(), ..DiskSpec::of(DiskType::Block) };
    bench.node.spec.disks.insert("manual".to_owned(), manual);
    let devices = [blank("sda"), blank("sda"), lvstore("sdb", "u"), blank("sdc")];
    assert_eq!(bench.settle(&devices), "sda:create sdb:unconfirmed sdc:import");
    assert_eq!(bench.node.spec.disks.len(), 2);
}

#[test]
fn rule_38_the_volumes_of_other_drivers_are_recognized() {
    let name = "pvc-0c1d2e3f-4a5b-6c7d-8e9f-0a1b2c3d4e5f";
    for (handle, identity, link, expected) in [
        ("vol-0123456789abcdef0", "vol0123456789abcdef0", "x", "sda:excluded"),
        ("7f3a9c1e-55b2-4d0e-9a77-1c2d3e4f5a6b", "7f3a9c1e-55b2-4d0e-9", "x", "sda:excluded"),
        ("projects/p/zones/z/disks/database-disk", "", "google-database-disk", "sda:excluded"),
        ("42", "", &*format!("scsi-0_Volume_{name}"), "sda:excluded"),
        ("42", "S42", "x", "sda:create"),
        ("vol-0123456789abcdef0", "vol0fedcba9876543210", "x", "sda:create"),
    ] {
        let mut bench = Bench::new();
        let volume = ForeignVolume { name: name.to_owned(), handle: handle.to_owned(), ..ForeignVolume::default() };
        bench.seen.kubernetes.foreign_volumes = Some(vec![volume]);
        let aliases = vec![format!("/dev/disk/by-id/{link}")];
        assert_eq!(bench.settle(&[pb::Device { identity: identity.to_owned(), aliases, ..blank("sda") }]), expected);
    }
}

#[test]
fn the_agent_is_told_the_local_volumes_that_may_be_on_its_node() {
    let mut bench = Bench::new();
    let local = |path: &str, host: &str| ForeignVolume {
        path: path.to_owned(),
        affinity: vec![vec![("host".to_owned(), vec![host.to_owned()])]],
        ..ForeignVolume::default()
    };
    let anywhere = ForeignVolume { path: "/c".to_owned(), ..ForeignVolume::default() };
    bench.seen.kubernetes.foreign_volumes = Some(vec![local("/a", "n1"), local("/b", "n2"), anywhere]);
    assert_eq!(request(&bench.seen).unwrap().volume_paths, ["/a", "/b", "/c"]);
    bench.label("host", "n1");
    assert_eq!(request(&bench.seen).unwrap().volume_paths, ["/a", "/c"]);
}

#[test]
fn rule_38_a_rejected_device_is_not_formatted_later() {
    let mut bench = Bench::new();
    bench.settle(&[blank("sda")]);
    bench.reject(DiskReason::Formatting, "");
    assert_eq!(bench.settle(&[]), "sda:create");
    bench.reject(DiskReason::DeviceMissing, "");
    assert_eq!(bench.settle(&[blank("sda")]), "sda:import");
}

#[test]
fn rule_25_a_missing_disk_follows_its_lvstore() {
    let mut bench = Bench::new();
    bench.settle(&[blank("sda")]);
    bench.reject(DiskReason::Starting, "u");
    assert_eq!(bench.settle(&[lvstore("sdb", "u")]), "sda:create sdb:unconfirmed");
    bench.reject(DiskReason::DiskChanged, "u");
    assert_eq!(bench.settle(&[lvstore("sdb", "u"), lvstore("sdc", "u")]), "sda:create sdb:unconfirmed sdc:unconfirmed");
    assert_eq!(bench.settle(&[blank("sda"), lvstore("sdb", "u")]), "sda:unconfirmed sdb:import");
}

#[test]
fn the_tags_of_a_selector_apply_when_they_change() {
    let mut bench = Bench::new();
    bench.node.spec.disks.insert("ssd-manual".to_owned(), DiskSpec::file("/manual", 0));
    let tags = |bench: &mut Bench| {
        bench.settle(&[blank("sda")]);
        bench.node.spec.disks.values().map(|spec| spec.tags.concat()).collect::<Vec<_>>()
    };
    bench.selector().tags = vec!["fast".to_owned()];
    assert_eq!(tags(&mut bench), ["fast", ""]);
    bench.node.spec.disks.values_mut().for_each(|spec| spec.tags = vec!["mine".to_owned()]);
    assert_eq!(tags(&mut bench), ["mine", "mine"]);
    bench.selector().tags.clear();
    assert_eq!(tags(&mut bench), ["", "mine"]);
}
