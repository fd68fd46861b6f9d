//! A Linux client keeps using its volume while every control node of a cluster of plain hosts is lost and replaced. The test
//! runs only the commands of `docs/start/plain-hosts.md`.

use std::time::Instant;

use e2e::guest::fio::Fio;
use e2e::objects::wait;
use e2e::plain_hosts::{Hosts, IPV4};

use crate::guest_connect::{Client, FOLLOW, pack};

#[test]
#[ignore = "needs minutes in QEMU"]
fn each_control_node_in_turn_is_lost_and_replaced_under_verified_io() {
    let hosts = Hosts::with_machines(6).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let run = |node, line: &str| hosts.run(node, line).unwrap();
    hosts.start_control_nodes(IPV4).unwrap();
    run(1, "volume create data --size 32MiB --replicas 3");

    let client = Client::boot(&hosts, &pack(directory.path(), None));
    client.run(&format!("addax enroll {}", run(1, "client add web --volume data")));
    let device = client.run("addax connect data");
    client.run(&format!("{FOLLOW} mkfs.ext4 -q {device}; mount -t ext4 {device} /mnt; cp /sbin/nvme /mnt/kept; sync"));
    let fio = Fio::start(&client.0, "/mnt/load").unwrap();

    for lost in 1..=3 {
        let name = format!("node-{lost}");
        let survivors = [lost + 1, lost + 2];
        hosts.wait_healthy(3);
        if hosts.status()["currentNodeID"] != name {
            run(lost, &format!("volume move data --node {name} --timeout 180"));
            fio.wait_for_round().unwrap();
            hosts.wait_healthy(3);
        }
        assert_eq!(hosts.status()["currentNodeID"], name);

        let start = Instant::now();
        hosts.wipe(lost).unwrap();
        wait(|| hosts.status(), |status| status["state"] == "attached" && status["currentNodeID"] != name);
        let moved = start.elapsed();
        fio.wait_for_round().unwrap();
        println!("the volume left {name} after {moved:.0?}, and fio completed a round after {:.0?}", start.elapsed());
        survivors.into_iter().for_each(|node| hosts.check_commands(node, lost).unwrap());

        run(survivors[0], &format!("node rm {name} --yes"));
        hosts.join_control_node(survivors[1], lost + 3, IPV4).unwrap();
        fio.wait_for_round().unwrap();
    }
    hosts.wait_healthy(3);
    fio.finish().unwrap();

    let known = || client.run("sed -n 's/^ *server: //p' /var/lib/addax-connect/kubeconfig | sort");
    wait(known, |servers| *servers == [4, 5, 6].map(|node| format!("https://{IPV4}{node}:7443")).join("\n"));
    client.run(&format!("umount /mnt; mount -t ext4 {device} /mnt; cmp /sbin/nvme /mnt/kept; umount /mnt"));
    assert_eq!(client.run("addax disconnect data; ls /sys/class/nvme"), "");
    assert_eq!(hosts.status()["state"], "detached");
}
