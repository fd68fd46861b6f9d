use super::*;
use crate::testing::builders::{agent, at, engine, failure, node, observed, replica, snapshot, volume};

/// Volume `v` with replicas a, b, c on n1, n2, n3. `s1` is on all of them, `s2` on a and b, and its child `s3` only on
/// a.
fn seen() -> Observed {
    let of = |name: &str, version: u64, parent: &'static str, replicas: &[&str]| {
        let all_seen = move |status: &mut SnapshotStatus| {
            status.parent = parent.to_owned();
            status.size = 1 << 20;
            status.replicas.values_mut().for_each(|holder| holder.reported = true);
        };
        snapshot(name, "v").taken(version, replicas).status(all_seen)
    };
    ["n1", "n2", "n3"]
        .iter()
        .fold(observed(), |seen, name| seen.with(node(name)))
        .with(agent("n1").running_replica("a", false))
        .with(agent("n2").running_replica("b", false))
        .with(agent("n3").running_replica("c", false))
        .with(volume("v").in_sync(&["a", "b", "c"]))
        .with(replica("a", "v").on("n1", "d").running())
        .with(replica("b", "v").on("n2", "d").running())
        .with(replica("c", "v").on("n3", "d").running())
        .with(of("s1", 1, "", &["a", "b", "c"]))
        .with(of("s2", 2, "s1", &["a", "b"]))
        .with(of("s3", 3, "s2", &["a"]))
}

fn actions(seen: &Observed, name: &str) -> Vec<Action> {
    let replica = seen.replicas.get(name).unwrap();
    next(seen, replica, &seen.agents[&replica.spec.node_id], at(0))
}

/// The copy that is requested of the replica: the snapshot, the base and the sources.
fn asked(seen: &Observed, name: &str) -> Option<(String, String, Vec<String>)> {
    match &actions(seen, name)[..] {
        [] => None,
        [Action::Confirm { .. }, Action::Agent { call: AgentCall::CopySnapshot(copy), .. }] => {
            assert_eq!((copy.name.as_str(), copy.size_bytes), (name, 1 << 20));
            let holders = copy.holders.iter().map(|holder| holder.replica.clone()).collect();
            Some((copy.snapshot.clone(), copy.base.clone(), holders))
        }
        other => panic!("{other:?}"),
    }
}

fn copy(snapshot: &str, base: &str, holders: &[&str]) -> Option<(String, String, Vec<String>)> {
    Some((snapshot.to_owned(), base.to_owned(), holders.iter().map(|name| (*name).to_owned()).collect()))
}

#[test]
fn missed_snapshots_are_copied_oldest_first_from_a_common_base() {
    let mut seen = seen();
    assert_eq!(asked(&seen, "a"), None, "it has all");
    assert_eq!(asked(&seen, "b"), copy("uuid-3", "uuid-2", &["a"]));
    assert_eq!(asked(&seen, "c"), copy("uuid-2", "uuid-1", &["a", "b"]));
    // The agent has reported the snapshot, so it is the base even before the Snapshot object lists the replica.
    seen.agents.get_mut("n3").unwrap().replicas.get_mut("c").unwrap().copied.insert("uuid-2".to_owned());
    assert_eq!(asked(&seen, "c"), copy("uuid-3", "uuid-2", &["a"]));
    let progress = addax_api::replica::SnapshotProgress { snapshot: "uuid-3".to_owned(), ..Default::default() };
    seen.agents.get_mut("n3").unwrap().replicas.get_mut("c").unwrap().copying = Some(progress);
    assert_eq!(asked(&seen, "c"), None, "one at a time");
}

#[test]
fn rule_31_a_source_with_checksums_takes_precedence_over_a_common_base() {
    use addax_api::integrity::{ChecksumState, ReplicaIntegrity};
    let mut seen = seen();
    let mut base = seen.snapshots.get("s1").unwrap().clone();
    base.status.as_mut().unwrap().replicas.remove("b");
    seen.snapshots.put(std::sync::Arc::new(base));
    assert_eq!(asked(&seen, "c"), copy("uuid-2", "uuid-1", &["a"]));
    for (name, expected) in [("b", copy("uuid-2", "", &["b", "a"])), ("a", copy("uuid-2", "uuid-1", &["a"]))] {
        let mut holder = seen.replicas.get(name).unwrap().clone();
        let integrity = ReplicaIntegrity { checksums: ChecksumState::Active, ..Default::default() };
        holder.status.as_mut().unwrap().integrity = Some(Box::new(integrity));
        seen.replicas.put(std::sync::Arc::new(holder));
        assert_eq!(asked(&seen, "c"), expected);
    }
}

#[test]
fn redundancy_comes_first_and_only_confirmed_holders_are_sources() {
    let with = |change: &dyn Fn(&mut addax_api::VolumeConfig)| {
        let mut seen = seen();
        let mut object = seen.volumes.get("v").unwrap().clone();
        change(object.status.as_mut().unwrap().config.as_mut().unwrap());
        seen.volumes.put(std::sync::Arc::new(object));
        seen
    };
    assert_eq!(asked(&with(&|config| config.in_sync.retain(|name| name != "c")), "c"), None);
    let rebuilding = with(&|config| config.rebuilding.push("d".to_owned()));
    assert_eq!(asked(&rebuilding, "c"), copy("uuid-2", "uuid-1", &["a", "b"]), "no engine runs the rebuild");
    assert_eq!(asked(&rebuilding.with(engine("v")), "c"), None);
    let down = seen().with(replica("a", "v").on("n1", "d"));
    assert_eq!(asked(&down, "b"), None, "nobody can give it");
    assert_eq!(asked(&down, "c"), copy("uuid-2", "uuid-1", &["b"]));
    let deleting = seen().with(snapshot("s2", "v").taken(2, &["a", "b"]).deleting());
    assert_eq!(asked(&deleting, "c"), copy("uuid-3", "uuid-1", &["a"]));
    let target = CallTarget::SnapshotCopy("c".to_owned(), "uuid-2".to_owned());
    let failed = seen().with(failure("n3", target, "no", 9));
    assert_eq!(actions(&failed, "c"), [Action::RequeueAt(at(9))]);
}

#[test]
fn a_volume_reports_the_snapshots_that_its_in_sync_replicas_lack() {
    let seen = seen();
    let mut config = seen.config_of("v").unwrap().clone();
    let (is_blocked, message) = shortfall(&seen, "v", &config).unwrap();
    assert!(!is_blocked);
    assert!(message.contains("lacks 1 of 3 snapshots") && message.contains("lacks 2 of 3 snapshots"), "{message}");
    config.in_sync.retain(|name| name == "a");
    assert_eq!(shortfall(&seen, "v", &config), None);
}

#[test]
fn the_data_of_a_full_clone_is_copied_until_it_is_there() {
    let mut seen = seen().with(volume("w")).with(replica("x", "w").on("n2", "d").copy_of("uuid-3").running());
    assert_eq!(asked(&seen, "x"), None, "its agent does not know it yet");
    let mut view = seen.agents["n2"].clone();
    let starting = AgentReplica { state: InstanceState::Starting, ..view.replicas["b"].clone() };
    view.replicas.insert("x".to_owned(), starting);
    seen.agents.insert("n2".to_owned(), view);
    assert_eq!(asked(&seen, "x"), copy("uuid-3", "", &["a"]));
    let made = seen.with(replica("x", "w").on("n2", "d").copy_of("uuid-3").running().made_as("uuid-3"));
    assert_eq!(asked(&made, "x"), None);
}

#[test]
fn a_snapshot_without_a_running_holder_does_not_delay_later_ones() {
    let mut seen = seen().with(replica("x", "v").on("n1", "d"));
    seen.edit::<Snapshot>("s2", |snapshot| {
        let status = snapshot.status.as_mut().unwrap();
        let holder = status.replicas.remove("a").unwrap();
        status.replicas = [("x".to_owned(), holder)].into();
    });
    assert_eq!(asked(&seen, "c"), copy("uuid-3", "uuid-1", &["a"]));
    let (is_blocked, message) = shortfall(&seen, "v", seen.config_of("v").unwrap()).unwrap();
    assert!(is_blocked);
    assert!(message.contains("bring back replica x, or run `addax snapshot delete s2`"), "{message}");
    let returned = seen.with(replica("x", "v").on("n1", "d").running());
    assert_eq!(asked(&returned, "c"), copy("uuid-2", "", &["x"]));
}
