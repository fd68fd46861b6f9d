//! Object ownership; managers that exit, crash or stall; API server failures.

use crate::cluster::*;
use control_sim::link::FaultMode;
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Runtime;

fn short_leases(c: &Cluster) {
    c.set("node-lease-duration-seconds", "5");
    c.count("leases", json!({"spec": {"leaseDurationSeconds": 5}}), 4);
}

/// Checks that creating, attaching and snapshotting a volume each happen exactly once.
fn check_each_step_runs_once(c: &Cluster, weather: FaultMode) {
    c.link.take_faults();
    c.link.set(weather);
    c.declare("v", json!({}));
    c.attach("v", "n2");
    c.snapshot("s");
    c.link.set(FaultMode::Fine);
    assert!(c.link.take_faults() > 3);
    c.stays(V, json!({"status": {"robustness": "healthy", "config": {"epoch": 1, "snapshots": {"version": 1}}}}));
    c.count("replicas", json!({}), 3);
    c.data(&c.members());
}

fn every_node_tells_of_itself_and_its_agent(c: &mut Cluster) {
    let version = env!("CARGO_PKG_VERSION");
    c.count("nodes", json!({"status": {"version": version}}), 4);
    c.serve("1");
    c.status("instancemanagers/n1", json!({"version": version, "instances": {"v-e": {"state": "running"}}}));
}

fn objects_of_a_node_that_lives_are_made_again(c: &mut Cluster) {
    c.delete("nodes/n2");
    c.delete("instancemanagers/n2");
    c.says("nodes/n2", "Ready", "Ready", "");
    c.status("instancemanagers/n2", json!({"currentState": "running"}));
}

fn ownership_follows_the_attachment(c: &mut Cluster) {
    c.serve("2");
    c.snapshot("s");
    c.attach("v", "n3");
    for path in [V, A, E, "snapshots/s"] {
        c.status(path, json!({"ownerID": "n3"}));
    }
    c.count("replicas", json!({"status": {"ownerID": "n2"}}), 1);
}

fn one_successor_takes_over_and_gives_back(c: &mut Cluster) {
    c.serve("12");
    c.lose("n1");
    c.status(V, json!({"ownerID": addax_plan::model::hash::rendezvous(NODES[1..].iter().copied(), &["Volume", "v"])}));
    c.count("settings", json!({"status": {"ownerID": "n1"}}), 0);
    c.bring("n1");
    c.status(V, json!({"ownerID": "n1"}));
}

fn the_last_manager_owns_everything(c: &mut Cluster) {
    ["n1", "n2", "n3"].into_iter().for_each(|node| c.lose(node));
    c.count("nodes", json!({"status": {"ownerID": "n4"}}), 4);
    c.make("v", "4", json!({}));
}

fn a_lease_that_runs_out_ends_the_node(c: &mut Cluster) {
    short_leases(c);
    c.power_off("n4");
    c.says("nodes/n4", "Ready", "ManagerDown", "");
}

fn a_manager_that_ends_in_order_is_followed_at_once(c: &mut Cluster) {
    c.serve("12");
    c.rest();
    c.managers.remove("n1").unwrap().stop().unwrap();
    c.until("leases/n1", json!({"spec": {"holderIdentity": ""}}));
    c.bring("n1");
    c.snapshot("s");
    assert_eq!((c.calls("start_engine"), c.calls("stop_engine")), (1, 0));
}

/// Reserves an address that refuses connections.
fn reserve_address() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

/// Forwards the connections of `socket` to `target` until the returned runtime is dropped.
fn forward(socket: TcpSocket, target: String) -> Runtime {
    let runtime = Runtime::new().unwrap();
    let listener = runtime.block_on(async move { socket.listen(16).unwrap() });
    runtime.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(target.as_str()).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    runtime
}

fn a_manager_uses_the_former_port_until_its_agent_has_moved(c: &mut Cluster) {
    let restart = |c: &mut Cluster, address: &str| {
        c.managers.remove("n1").unwrap().stop().unwrap();
        c.agents.insert("n1", address.to_owned());
        c.bring("n1");
    };
    let publishes = |c: &Cluster, address: &str| {
        c.status("nodes/n1", json!({ "agentAddress": address }));
        c.status("instancemanagers/n1", json!({"address": address, "currentState": "running"}));
    };
    let agent = c.agents["n1"].clone();
    let other_agent = c.agents["n2"].clone();
    let (old_socket, old) = reserve_address();
    let (new_socket, new) = reserve_address();
    let old_port = forward(old_socket, agent.clone());
    restart(c, &old);
    publishes(c, &old);
    c.serve("12");

    // A snapshot needs calls to the agent of n1.
    for (configured, snapshot) in [(&other_agent, "s1"), (&new, "s2")] {
        restart(c, configured);
        c.snapshot(snapshot);
        publishes(c, &old);
    }
    let _new_port = forward(new_socket, agent.clone());
    drop(old_port);
    publishes(c, &new);
    c.snapshot("s3");

    restart(c, &agent);
    publishes(c, &agent);
}

fn the_death_of_a_manager_leaves_its_engines_alone(c: &mut Cluster) {
    c.serve("12");
    c.forget("n1");
    c.rest();
    c.bring("n1");
    c.stays(V, json!({"status": {"ownerID": "n1", "robustness": "healthy", "config": {"epoch": 1}}}));
    assert_eq!(c.calls("stop_engine"), 0);
}

fn what_was_asked_while_no_manager_ran_is_done(c: &mut Cluster) {
    c.managers.clear();
    c.delete("leases");
    c.declare("v", json!({}));
    NODES.into_iter().for_each(|node| c.bring(node));
    c.status(V, json!({"state": "detached"}));
    c.count("replicas", json!({}), 3);
}

fn a_manager_that_wakes_up_undoes_nothing(c: &mut Cluster) {
    short_leases(c);
    c.serve("23");
    let paused = c.managers["n1"].pause();
    c.attach("v", "n2");
    drop(paused);
    c.says("nodes/n1", "Ready", "Ready", "");
    c.stays(V, json!({"status": {"state": "attached", "ownerID": "n2", "config": {"epoch": 2}}}));
    assert_eq!(c.calls("start_engine"), 2);
}

fn a_second_manager_of_a_node_waits_for_the_first(c: &mut Cluster) {
    short_leases(c);
    let holder = |c: &Cluster| c.get("leases/n1")["spec"]["holderIdentity"].take();
    let first = holder(c);
    let second = c.manager("n1");
    c.serve("1");
    assert_eq!((&holder(c), c.calls("start_engine")), (&first, 1));
    c.managers.insert("n1", second).unwrap().stop().unwrap();
    c.detach();
    assert_ne!(holder(c), first);
}

fn at_rest_nothing_is_written_but_leases(c: &mut Cluster) {
    c.serve("123");
    c.snapshot("s");
    // Settings that an earlier scenario reset may still be propagating to the nodes.
    c.count("settings", json!({"status": {"applied": true}}), addax_api::setting::SETTINGS.len());
    let renewal = || {
        let before = c.get("leases/n1");
        wait(|| c.get("leases/n1"), |now| *now != before);
    };
    c.rest();
    renewal();
    c.rest();
    renewal();
    assert_eq!(c.link.take_writes(), [""; 0]);
}

fn a_storm_of_conflicts_costs_time_only(c: &mut Cluster) {
    check_each_step_runs_once(c, FaultMode::Refused(409));
}

fn a_storm_of_too_many_requests_costs_time_only(c: &mut Cluster) {
    check_each_step_runs_once(c, FaultMode::Refused(429));
}

fn a_storm_of_server_errors_costs_time_only(c: &mut Cluster) {
    check_each_step_runs_once(c, FaultMode::Refused(500));
}

fn lost_answers_do_nothing_twice(c: &mut Cluster) {
    check_each_step_runs_once(c, FaultMode::LostResponses);
}

fn cut_watches_miss_nothing(c: &mut Cluster) {
    check_each_step_runs_once(c, FaultMode::CutWatches);
}

fn an_api_server_that_was_away_for_longer_than_a_lease_changes_nothing(c: &mut Cluster) {
    short_leases(c);
    c.serve("123");
    c.link.set(FaultMode::Away);
    c.edit(V, json!({"size": 2 * GIB}));
    std::thread::sleep(std::time::Duration::from_secs(6));
    c.link.set(FaultMode::Fine);
    c.status(V, json!({"ownerID": "n1", "robustness": "healthy", "config": {"size": 2 * GIB, "epoch": 1}}));
    assert_eq!(c.calls("stop_engine") + c.calls("delete_replica"), 0);
}

scenarios![
    every_node_tells_of_itself_and_its_agent,
    a_manager_uses_the_former_port_until_its_agent_has_moved,
    objects_of_a_node_that_lives_are_made_again,
    ownership_follows_the_attachment,
    one_successor_takes_over_and_gives_back,
    the_last_manager_owns_everything,
    a_lease_that_runs_out_ends_the_node,
    a_manager_that_ends_in_order_is_followed_at_once,
    the_death_of_a_manager_leaves_its_engines_alone,
    what_was_asked_while_no_manager_ran_is_done,
    a_manager_that_wakes_up_undoes_nothing,
    a_second_manager_of_a_node_waits_for_the_first,
    at_rest_nothing_is_written_but_leases,
    a_storm_of_conflicts_costs_time_only,
    a_storm_of_too_many_requests_costs_time_only,
    a_storm_of_server_errors_costs_time_only,
    lost_answers_do_nothing_twice,
    cut_watches_miss_nothing,
    an_api_server_that_was_away_for_longer_than_a_lease_changes_nothing,
];
