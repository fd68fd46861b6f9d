//! Engine images and upgrades, orphans, trims and support bundles in simulated time.

use addax_api::recurring_job::{JobPhase, Task};
use addax_api::{EngineImage, EngineImageSpec, SupportBundle, SupportBundleSpec};

use super::*;
use crate::testing::builders::{meta, recurring_job};
use crate::upgrade;

/// The image state of a process that was started with `image`.
pub(super) fn started(image: &str) -> Program {
    let (running, error) = if image == "broken" { ("", "it does not start") } else { (image, "") };
    Program {
        wanted: image.to_owned(),
        running: running.to_owned(),
        proven: running.to_owned(),
        error: error.to_owned(),
    }
}

impl World {
    /// Restarts the node's data plane with an image that is not stable yet.
    pub(super) fn use_image(&mut self, node: &str, image: &str) {
        self.power_off(node);
        self.move_mirrors();
        self.power_on(node);
        let proven = self.agent(node).software.program.take().unwrap().proven;
        self.agent(node).software.program = Some(Program { proven, ..started(image) });
    }
}

fn with_images() -> World {
    let mut world = world_with_volume();
    for node in NODES {
        let software = &mut world.agent(node).software;
        software.version = env!("CARGO_PKG_VERSION").to_owned();
        software.program = Some(started(""));
    }
    for (name, digest) in [("new", "1"), ("broken", "2"), ("forged", "")] {
        let spec = EngineImageSpec { binary: "/addax-engine".to_owned(), sha256: digest.to_owned() };
        world.truth.engine_images.put(Arc::new(EngineImage { metadata: meta(name), spec, status: None }));
    }
    world.ticks(4);
    assert!(world.says(Kind::EngineImage, "forged", "Deployed").starts_with("Rejected: node n1: another digest"));
    world.delete(Kind::EngineImage, "forged");
    world.want("v", Some("n1"));
    world.settle();
    world
}

fn changed_over(world: &World) -> usize {
    world.truth.agents.values().filter(|agent| agent.software.program != Some(started(""))).count()
}

fn failed(checks: Vec<upgrade::Check>) -> Vec<String> {
    checks.into_iter().filter_map(|check| check.failed).collect()
}

#[test]
fn a_node_with_a_replica_switches_image_only_while_the_volume_is_complete() {
    let mut world = with_images();
    world.choose("default-engine-image", "new");
    for (before, node) in NODES.into_iter().enumerate() {
        let mut in_sync = 0;
        for _ in 0..40 {
            if changed_over(&world) == before {
                world.move_mirrors();
                in_sync = world.config("v").unwrap().in_sync.len();
                world.second += 1;
                world.truth.leases.values_mut().for_each(|lease| lease.renewed_at = at(world.second));
                NODES.iter().for_each(|node| _ = world.manage(node));
            }
        }
        assert!(in_sync == 3 || world.data[node].is_empty(), "{node} began with {in_sync} copies in sync");
        world.ticks(2);
        assert_eq!(changed_over(&world), before + 1, "nobody follows an image that is on trial");
        world.agent(node).software.program = Some(started("new"));
    }
    assert_eq!(changed_over(&world), 4);
    ["new", "broken"].iter().for_each(|image| world.delete(Kind::EngineImage, image));
    world.settle();
    assert!(world.truth.engine_images.names().eq(["new"]) && world.agent("n4").software.images.len() == 1);
}

#[test]
fn an_image_that_does_not_start_or_is_not_there_goes_no_further() {
    let mut world = with_images();
    for (image, tried, why) in [("none", 0, "there is no engine image none"), ("broken", 1, "it does not start")] {
        world.choose("default-engine-image", image);
        world.settle();
        let setting = world.truth.settings.get("default-engine-image").unwrap().status.clone().unwrap();
        assert_eq!((changed_over(&world), setting.message), (tried, format!("waiting for node n1: {why}")));
    }
    assert_eq!(failed(upgrade::before(&world.truth, env!("CARGO_PKG_VERSION"))), ["n1, n2, n3, n4"]);
}

#[test]
fn an_upgrade_needs_a_healthy_cluster_and_one_minor_version_step() {
    let mut world = with_images();
    assert!(failed(upgrade::after(&world.truth, env!("CARGO_PKG_VERSION"))).is_empty());
    assert_eq!(failed(upgrade::after(&world.truth, "99.0.0")).len(), 1);
    let [major, minor]: [i32; 2] =
        [env!("CARGO_PKG_VERSION_MAJOR"), env!("CARGO_PKG_VERSION_MINOR")].map(|part| part.parse().unwrap());
    for (step, fails) in [(-1, 1), (0, 0), (1, 0), (2, 1)] {
        assert_eq!(failed(upgrade::before(&world.truth, &format!("{major}.{}.7", minor + step))).len(), fails);
    }
    ["n2", "n3"].iter().for_each(|node| world.power_off(node));
    world.settle();
    assert_eq!(failed(upgrade::before(&world.truth, env!("CARGO_PKG_VERSION"))), ["n2, n3", "v"]);
}

#[test]
fn an_upgrade_is_not_complete_while_a_disk_with_replicas_is_not_ready() {
    let mut world = with_images();
    let node = world.holders("v").remove(1);
    world.set_disk(&node, super::mishaps::MISSING);
    world.tick();
    let expected = format!("{node}/d (see `addax disk show {node} d`)");
    assert_eq!(failed(upgrade::after(&world.truth, env!("CARGO_PKG_VERSION"))), [expected]);
}

#[test]
fn a_volume_gets_its_own_process_when_it_is_attached_and_its_image_at_once() {
    let mut world = with_images();
    world.choose("engine-isolation", "volume");
    world.settle();
    assert!(world.says(Kind::Volume, "v", "EngineCurrent").starts_with("NextAttachment"));
    world.want("v", Some("n2"));
    for (image, runs, says) in [
        ("new", "new", ""),
        ("none", "new", "NoImage: there is no engine image none; `addax engine-image ls` lists the images"),
        ("broken", "", "Failed: it does not start"),
    ] {
        world.edit_volume("v", |spec| spec.engine_image = image.to_owned());
        world.settle();
        assert_eq!(world.agent("n2").engines["v"].program.as_ref().unwrap().running, runs);
        assert_eq!(world.says(Kind::Volume, "v", "EngineCurrent"), says);
    }
}

#[test]
fn only_an_orphan_of_a_complete_volume_is_deleted_automatically() {
    let mut world = world_with_volume();
    let member = world.config("v").unwrap().in_sync.remove(0);
    ["v-r-old", "w-r-old"].iter().for_each(|name| world.start_replica("n1", name, (true, 1 << 20), None).unwrap());
    let reasons = |world: &mut World| {
        world.settle();
        [&member, "v-r-old", "w-r-old"]
            .map(|name| world.says(Kind::Orphan, name, "Retained").split(':').next().unwrap().to_owned())
    };
    assert_eq!(reasons(&mut world), ["", "NotRequested", "NoMembershipRecord"]);
    world.choose("orphan-auto-deletion", "true");
    world.choose("orphan-auto-deletion-grace-seconds", "0");
    world.resize_set("v", 4);
    assert_eq!(reasons(&mut world), ["", "VolumeDegraded", "NoMembershipRecord"]);
    world.resize_set("v", 3);
    assert_eq!(reasons(&mut world), ["", "", "NoMembershipRecord"]);
    world.truth.replicas.remove(&member);
    assert_eq!(reasons(&mut world), ["InUse", "", "NoMembershipRecord"]);
    for mut orphan in world.truth.orphans.clone().iter().cloned() {
        orphan.spec.delete_data = true;
        world.truth.orphans.put(Arc::new(orphan));
    }
    assert_eq!(reasons(&mut world), ["InUse", "", ""]);
}

#[test]
fn a_job_trims_a_volume_while_it_is_attached() {
    let mut world = world_with_volume();
    world.truth = world.truth.clone().with(recurring_job("j", Task::FilesystemTrim, "*/10 * * * * *"));
    for (node, phase, bytes) in [(None, JobPhase::Skipped, 0), (Some("n1"), JobPhase::Done, 4096)] {
        world.want("v", node);
        world.ticks(20 + (17 - world.second % 10) as u32);
        assert_eq!(
            (world.status("v").recurring_jobs["j"].phase, world.status("v").trim.unwrap().bytes),
            (phase, bytes)
        );
    }
}

#[test]
fn a_bundle_times_out_on_an_unresponsive_agent_and_expires() {
    let mut world = world_with_volume();
    world.agent("n3").connected = false;
    let spec = SupportBundleSpec { description: String::new(), ttl_seconds: 100 };
    world.truth.support_bundles.put(Arc::new(SupportBundle { metadata: meta("b"), spec, status: None }));
    for (seconds, says) in
        [(0, "Collecting: collecting data from the nodes"), (45, "Partial: no data was received from n3"), (100, "")]
    {
        world.second += seconds;
        world.ticks(3);
        assert_eq!(world.says(Kind::SupportBundle, "b", "Ready"), says);
    }
}
