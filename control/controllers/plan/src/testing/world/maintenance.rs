//! Work on detached volumes: snapshots, expansion and recurring jobs, and users who attach meanwhile.

use addax_api::recurring_job::{JobPhase, Task};

use super::placement::plain;
use super::snapshots::{Fate, ready};
use super::*;
use crate::testing::builders::recurring_job;

const HOST: &str = "nqn.2026-11.io.addax:host:h";

impl World {
    fn admits_hosts(&self) -> bool {
        self.truth
            .agents
            .values()
            .flat_map(|agent| agent.engines.values())
            .any(|engine| !engine.allowed_hosts.is_empty())
    }

    /// Runs the job once and returns the outcome.
    fn run_job(&mut self, name: &str) -> JobPhase {
        let mut job = self.truth.recurring_jobs.get(name).unwrap().clone();
        job.spec.run_now = self.second.to_string();
        self.truth.recurring_jobs.put(Arc::new(job));
        self.settle();
        self.status("v").recurring_jobs[name].phase
    }
}

#[test]
fn a_volume_that_was_never_attached_is_snapshotted_expanded_and_cloned_without_admitting_a_host() {
    let mut world = plain();
    world.declare_on("v", &["n1", "n2"], |spec| spec.allowed_hosts = vec![HOST.to_owned()]);
    world.want_snapshot();
    world.want_size(GIB);
    let seen = world.watch(|world| (world.admits_hosts(), world.status("v").endpoint.is_some()));
    assert_eq!(seen, [(false, false)].into());
    let status = world.status("v");
    assert_eq!((status.state, status.maintenance, status.config.unwrap().size), (VolumeState::Detached, false, GIB));
    world.want_clone("c", "s1");
    world.edit_volume("c", |spec| spec.size = GIB);
    world.settle();
    assert!(ready(&world, "s1") && world.config("c").is_some());
}

#[test]
fn a_user_who_attaches_during_maintenance_gets_a_new_engine_within_a_few_reconciles() {
    for node in ["n1", "n3"] {
        let mut world = plain();
        world.declare_on("v", &["n1"], |spec| spec.allowed_hosts = vec![HOST.to_owned()]);
        world.snapshots.fates = [Fate::Nothing; 4].into();
        world.want_snapshot();
        while world.status("v").state != VolumeState::Attached {
            world.tick();
        }
        let mut attachment = world.truth.attachments.get("v").unwrap().clone();
        let ticket =
            Ticket { type_: TicketType::Api, node_id: node.to_owned(), parameters: TicketParameters::default() };
        attachment.spec.tickets.insert("cli".to_owned(), ticket);
        world.truth.attachments.put(Arc::new(attachment));
        let is_satisfied = |world: &World| {
            let tickets = &world.truth.attachments.get("v").unwrap().status.as_ref().unwrap().tickets;
            tickets.get("cli").is_some_and(|ticket| ticket.satisfied)
        };
        let ticks = (0..20).position(|_| {
            world.tick();
            is_satisfied(&world)
        });
        assert!(ticks.is_some() && world.admits_hosts() && world.config("v").unwrap().epoch == 2, "{node}: {ticks:?}");
        world.settle();
        assert!(ready(&world, "s1"));
    }
}

#[test]
fn a_replica_that_maintenance_left_behind_is_rebuilt_without_offline_rebuilding() {
    let mut world = plain();
    world.declare_on("v", &["n1", "n2"], |_| {});
    world.choose("replica-replenishment-wait-interval", "86400");
    world.power_off("n2");
    world.ticks(15);
    world.want_size(GIB);
    world.settle();
    assert_eq!((world.config("v").unwrap().size, world.holders("v").len()), (GIB, 1));
    assert_eq!(world.status("v").state, VolumeState::Detached);
    world.power_on("n2");
    world.settle();
    assert_eq!(world.holders("v"), ["n1", "n2"]);
    assert!(world.status("v").state == VolumeState::Detached && !world.status("v").restore_redundancy);
}

#[test]
fn a_job_skips_a_volume_only_if_one_of_its_own_snapshots_holds_the_current_data() {
    let mut world = world_with_volume();
    for name in ["j", "k"] {
        world.truth =
            world.truth.clone().with(recurring_job(name, Task::Snapshot, "@yearly").change(|spec| spec.retain = 9));
    }
    world.settle();
    fn newest(world: &World) -> String {
        world.status("v").recurring_jobs["j"].snapshot.clone()
    }
    let changes: [(&str, fn(&mut World)); 6] = [
        ("never attached", |_| {}),
        ("attached", |world| world.attach("v", "n1")),
        ("crashed", |world| {
            world.attach("v", "n4");
            world.power_off("n4");
            world.want("v", None);
            world.settle();
            world.power_on("n4");
        }),
        ("expanded", |world| world.want_size(GIB)),
        ("reverted", |world| {
            let oldest = world.truth.snapshots.iter().min_by_key(|one| one.status.as_ref().unwrap().tree_version);
            world.want_revert("r", &oldest.unwrap().name_any());
        }),
        ("deleted", |world| {
            world.want_size(2 * GIB);
            world.settle();
            assert_eq!(world.run_job("j"), JobPhase::Done);
            world.delete(Kind::Snapshot, &newest(world));
        }),
    ];
    for (what, change) in changes {
        change(&mut world);
        world.settle();
        world.want("v", None);
        world.settle();
        // Neither job relies on the other's snapshot, and the other's maintenance is no change.
        let phases = ["k", "j", "k", "j"].map(|job| world.run_job(job));
        assert_eq!(phases, [JobPhase::Done, JobPhase::Done, JobPhase::Skipped, JobPhase::Skipped], "{what}");
    }
    world.attach("v", "n1");
    assert_eq!([world.run_job("j"), world.run_job("j")], [JobPhase::Done; 2]);
}
