//! Tests of the placement of a load's job and ticket in a cluster with two nodes.

use addax_proto::backup_v1::{ByteRange, JobUpdate, SourceState};

use super::*;

fn has_ticket(world: &World) -> bool {
    world.observed.attachments.get("v").unwrap().spec.tickets.contains_key("restore")
}

fn report(world: &mut World, job: &Started, update: JobUpdate) {
    world.job(job).unwrap().update = JobUpdate { serving: true, total_bytes: MIB, ..update };
    world.settle();
}

/// Lets a new engine on the node serve a host's ticket.
fn serve_host(world: &mut World, node: &str, epoch: u64) {
    world.set("VolumeAttachment", "v", json!({"spec": {"tickets": {"cli": {"type": "api", "nodeID": node}}}}));
    let status = json!({"maintenance": false, "currentNodeID": node, "config": {"epoch": epoch}});
    world.set("Volume", "v", json!({"spec": {"nodeID": node}, "status": status}));
}

fn unreachable_source() -> JobUpdate {
    JobUpdate { source_state: SourceState::Unreachable.into(), ..JobUpdate::default() }
}

#[test]
fn the_job_follows_the_engine_without_a_backoff_and_the_ticket_yields_to_hosts() {
    let mut world = World::new(json!({"fromBackup": {"volume": "v", "backup": "b1"}, "instantRestore": true}));
    let first = world.begin_restore(&[stored("b1", 50)]);
    assert!(world.volume().is_restoring());
    report(&mut world, &first, JobUpdate::default());
    assert!(world.volume().is_loading() && !world.volume().is_restoring() && has_ticket(&world));

    let now = world.now();
    world.job(&first).unwrap().fail(&Status::unavailable("the engine was closed"), now);
    serve_host(&mut world, "n2", 2);
    let second = world.started();
    assert!(second.node == "n2" && second.task == first.task && !has_ticket(&world));

    let failed_ranges = vec![ByteRange { offset: 0, length: 4096 }];
    report(&mut world, &second, JobUpdate { failed_ranges, done_bytes: MIB / 2, ..unreachable_source() });
    assert_eq!((world.restore().progress, world.restore().failed_ranges.len()), (50, 1));
    for _ in 0..2 {
        world.fail(&second, &Status::data_loss("the block map is corrupt"));
        assert!(world.volume().is_loading() && world.started().node == "n2");
    }

    world.set("VolumeAttachment", "v", json!({"spec": {"tickets": {"cli": null}}}));
    world.settle();
    assert!(has_ticket(&world));
    world.finish(&second, &[]);
    assert_eq!((world.restore().phase, world.restore().restored_backup.as_str()), (RestorePhase::Restored, "b1"));
    assert!(!has_ticket(&world) && world.restore().failed_ranges.is_empty());
}

#[test]
fn a_load_without_its_lock_warns_but_is_not_delayed() {
    let mut world = World::new(json!({"fromBackup": {"volume": "v", "backup": "b1"}, "instantRestore": true}));
    let job = world.begin_restore(&[stored("b1", 50)]);
    report(&mut world, &job, JobUpdate::default());
    let update = &mut world.job(&job).unwrap().update;
    update.omissions = vec!["access denied".to_owned()];
    update.done_bytes = MIB / 2;
    let keys = everything(&world.observed);
    let has_warned = keys
        .iter()
        .flat_map(|key| plan(&world.observed, key, world.now()).actions)
        .any(|action| matches!(action, Action::Event { reason: "BackupNotLocked", .. }));
    world.settle();
    assert!(has_warned && world.restore().error.is_empty());
}

#[test]
fn a_bad_block_marks_the_backup_even_if_the_store_does_not_record_it() {
    for is_instant in [false, true] {
        let mut world =
            World::new(json!({"fromBackup": {"volume": "v", "backup": "b1"}, "instantRestore": is_instant}));
        let job = world.begin_restore(&[stored("b1", 50)]);
        world.list(&[stored("b1", 50)]);
        assert!(!world.backup("b1").is_corrupt());
        if is_instant {
            let failed_ranges = vec![ByteRange { offset: 0, length: 4096 }];
            report(&mut world, &job, JobUpdate { failed_ranges, ..unreachable_source() });
        } else {
            world.fail(&job, &Status::data_loss("bad block"));
        }
        assert!(world.backup("b1").is_corrupt());
        assert_eq!(world.volume().is_loading(), is_instant);
    }
}

#[test]
fn an_import_takes_the_size_of_its_source_and_runs_on_the_node_of_its_file() {
    let mut world = World::new(json!({"importFrom": {"url": "file:///disk", "nodeID": "n2"}}));
    let probe = world.started();
    assert!(probe.node == "n2" && matches!(&probe.task, Task::ImportVolume(task) if task.probe));
    world.job(&probe).unwrap().update.total_bytes = MIB + 512;
    world.finish(&probe, &[]);
    assert!(world.serve_ticket());
    world.assert_idle();
    assert_eq!(world.volume().spec.size.unsigned_abs(), 2 * MIB);
    world.set("Volume", "v", json!({"status": {"config": {"size": 2 * MIB}}}));
    let job = world.started();
    assert!(job.node == "n2" && matches!(&job.task, Task::ImportVolume(task) if !task.probe));

    report(&mut world, &job, JobUpdate::default());
    world.set("VolumeAttachment", "v", json!({"spec": {"tickets": {"cli": {"type": "api", "nodeID": "n1"}}}}));
    world.assert_idle();
    assert!(has_ticket(&world));
    world.set("Volume", "v", json!({"spec": {"abandonSource": "v"}}));
    world.assert_idle();
    assert_eq!(world.volume().source_node(), Some("n2"));
    report(&mut world, &job, JobUpdate { source_error: "the disk is gone".to_owned(), ..unreachable_source() });
    world.second += 15;
    assert_eq!(world.started().task, Task::AbandonSource("v".to_owned()));
    assert_eq!(world.volume().source_node(), None);
}

/// Returns a volume that is loading a backup although its source is to be abandoned, and its job.
fn abandoning() -> (World, Started) {
    let mut world = World::new(json!({"fromBackup": {"volume": "v", "backup": "b1"}, "instantRestore": true}));
    let job = world.begin_restore(&[stored("b1", 50)]);
    report(&mut world, &job, JobUpdate::default());
    world.set("Volume", "v", json!({"spec": {"abandonSource": "v"}}));
    world.assert_idle();
    (world, job)
}

/// Checks that an abandonment waits, and that the recommended command ends the wait.
fn assert_waits_until_forced(world: &mut World) {
    world.settle();
    world.second += 20;
    world.settle();
    assert!(!world.volume().is_abandonment_confirmed());
    assert!(world.restore().error.contains("`addax volume abandon-source v --force`"));
    world.set("Volume", "v", json!({"spec": {"forceAbandon": true}}));
    assert_eq!(world.started().task, Task::AbandonSource("v".to_owned()));
}

#[test]
fn a_source_that_the_spec_does_not_name_is_abandoned_only_by_force() {
    let (mut world, _) = abandoning();
    world.set("Volume", "v", json!({"spec": {"fromBackup": null, "instantRestore": false}}));
    assert_waits_until_forced(&mut world);
}

#[test]
fn a_source_that_was_readable_after_the_request_is_not_abandoned_during_a_short_outage() {
    let (mut world, job) = abandoning();
    world.second += 40;
    for (state, seconds) in [(SourceState::Unreachable, 50), (SourceState::Readable, 1), (SourceState::Unreachable, 54)]
    {
        report(&mut world, &job, JobUpdate { done_bytes: 1, source_state: state.into(), ..JobUpdate::default() });
        world.second += seconds;
        world.assert_idle();
    }
    world.second += 1;
    assert_eq!(world.started().task, Task::AbandonSource("v".to_owned()));
}

#[test]
fn missing_credentials_pause_a_load_and_delay_an_abandonment_as_a_failing_agent_does() {
    let (mut world, job) = abandoning();
    for _ in 0..5 {
        world.fail(&job, &Status::unavailable("cannot connect to the agent"));
        assert_eq!(world.started().task, job.task);
    }
    for _ in 0..3 {
        assert!(!world.volume().is_abandonment_confirmed());
        world.fail(&job, &Status::failed_precondition("the Secret does not exist"));
        assert_eq!(world.jobs.pop().unwrap().task, Task::PauseLoad("v".to_owned()));
        world.settle();
    }
    assert!(!world.volume().is_abandonment_confirmed());
}

#[test]
fn a_changed_source_is_probed_again() {
    let mut world = World::new(json!({"importFrom": {"url": "file:///disk", "nodeID": "n2"}}));
    assert_eq!(world.started().node, "n2");
    world.set("Volume", "v", json!({"spec": {"importFrom": {"nodeID": "n1"}}}));
    assert_eq!(world.started().node, "n1");
}

#[test]
fn a_system_backup_carries_no_import_and_no_request_to_abandon_a_source() {
    let world = World::new(json!({"importFrom": {"url": "file:///disk", "nodeID": "n2"}, "abandonSource": "v"}));
    let document = crate::system::Document { volumes: vec![world.volume().clone()], ..Default::default() };
    let spec = &document.sanitized().volumes[0].spec;
    assert!(spec.import_from.is_none() && spec.abandon_source.is_empty());
}

#[test]
fn a_source_on_a_node_that_is_down_is_abandoned_only_after_the_node_is_removed() {
    let mut world = World::new(json!({"importFrom": {"url": "file:///disk", "nodeID": "n2"}}));
    let probe = world.started();
    world.job(&probe).unwrap().update.total_bytes = MIB;
    world.finish(&probe, &[]);
    assert!(world.serve_ticket());
    let job = world.started();
    report(&mut world, &job, JobUpdate::default());
    world.set("Volume", "v", json!({"spec": {"abandonSource": "v"}}));
    let is_abandoned_later = |world: &mut World| {
        world.settle();
        world.second += 20;
        world.settle();
        world.volume().is_abandonment_confirmed()
    };
    world.set("InstanceManager", "n2", json!({"status": {"engineIncarnation": ""}}));
    assert!(!is_abandoned_later(&mut world));
    world.set("Node", "n2", json!({"status": {"conditions": []}}));
    assert!(!is_abandoned_later(&mut world));
    world.delete("Node", "n2");
    assert!(is_abandoned_later(&mut world));
}

#[test]
fn a_missing_target_or_backing_image_delays_an_abandonment() {
    for spec in [json!({"backingImage": "absent"}), json!({"fromBackup": {"backupTarget": "absent"}})] {
        let (mut world, _) = abandoning();
        world.set("Volume", "v", json!({ "spec": spec }));
        world.settle();
        world.second += 20;
        world.settle();
        assert!(!world.volume().is_abandonment_confirmed());
        assert!(world.restore().error.contains("absent does not exist; create it"));
    }
}

#[test]
fn an_unavailable_backing_image_delays_an_abandonment_even_if_it_is_being_deleted() {
    let (mut world, _) = abandoning();
    let spec = crate::image_backups::restored_spec("default", "base", "");
    world.set("BackingImage", "base", json!({"metadata": {"finalizers": ["example.com/held"]}, "spec": spec}));
    world.set("Volume", "v", json!({"spec": {"backingImage": "base"}}));
    world.delete("BackingImage", "base");
    assert_waits_until_forced(&mut world);
}

#[test]
fn a_loading_volume_keeps_its_backup_until_it_is_erased_from_the_trash() {
    let mut world = World::new(json!({"fromBackup": {"volume": "v", "backup": "b1"}, "instantRestore": true}));
    let job = world.begin_restore(&[stored("b1", 50)]);
    world.list(&[stored("b1", 50)]);
    report(&mut world, &job, JobUpdate::default());
    world.set("Backup", "b1", json!({"spec": {"deletionPolicy": "Delete"}}));
    world.settle();
    world.delete("Backup", "b1");
    world.set("Volume", "v", json!({"metadata": {"finalizers": ["example.com/held"]}}));
    world.delete("Volume", "v");
    world.assert_idle();

    let period = json!({"deletedAt": "1970-01-01T00:01:40.000000Z", "expiresAt": "1970-01-02T00:00:00Z"});
    world.set("Volume", "v", json!({"status": {"state": "deleting", "trash": period}}));
    world.assert_idle();
    let trash = json!({"uuid": "v", "period": period, "volume": json!(world.volume()).to_string()});
    let spec = json!({"volumeName": "v", "nodeID": "n1", "diskID": "d", "trash": trash});
    let mut orphan = addax_api::Orphan::new("n1", serde_json::from_value(spec).unwrap());
    let now = world.now();
    world.observed.set_time(now);
    // The watch of the orphans lags behind.
    crate::store::record::<Volume>(&mut world.observed, "v", None, now);
    world.assert_idle();
    crate::store::record(&mut world.observed, "n1", Some(orphan.clone()), now);
    world.assert_idle();

    orphan.spec.delete_data = true;
    assert_eq!(crate::store::record(&mut world.observed, "n1", Some(orphan), now)[0], Key::Catalog("v".to_owned()));
    assert!(matches!(world.started().task, Task::Delete(_)));
}
