//! Linux and nvme-cli exercise all the features that they can use on the engine's target.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use e2e::engine::Engine;
use e2e::guest::{Guest, GuestConfig, HOST_ADDRESS};
use e2e::objects::wait;
use e2e::spdk::free_port;
use serde_json::{Value, json};

const NQN: &str = "nqn.2026-11.io.addax:volume:guest";
const HOST: &str = "nqn.2026-11.io.addax:host:guest";

struct Host {
    guest: Guest,
    port: u16,
}

impl Host {
    fn boot(cpus: u32) -> Self {
        let config = GuestConfig { cpus, extra_tools: vec!["mkfs.xfs".into()], ..GuestConfig::default() };
        let host = Self { guest: Guest::boot(config).unwrap(), port: free_port().unwrap() };
        host.run("modprobe nvme-tcp");
        host
    }

    /// Runs lines that must all succeed. `found` sets `$dev` and `$ctrl`.
    fn run(&self, script: &str) -> String {
        let words = format!(
            "at='-t tcp -a {HOST_ADDRESS} -s {} -q {HOST}'
            connect() {{ nvme connect $at -n {NQN} --keep-alive-tmo=60 \"$@\"; }}
            disconnect() {{ nvme disconnect -n {NQN}; }}
            fails() {{ if \"$@\"; then return 1; fi; }}
            part() {{ nvme-device {NQN} | grep ^$1 | cut -d' ' -f2; }}
            found() {{ until dev=/dev/$(part device); [ -b $dev ]; do sleep 0.1; done; ctrl=$(part controller); }}
            reads() {{ dd if=$dev of=/dev/null bs=4k count=1 iflag=direct; }}
            trap 'dmesg | tail -n 15 >&2' EXIT; cd /tmp; set -ex",
            self.port
        );
        self.guest.check(&format!("{words}\n{script}"), Duration::from_secs(600)).unwrap()
    }
}

#[test]
#[ignore = "needs QEMU"]
fn commands_file_systems_and_changes_on_eight_queues_with_digests() {
    let host = Host::boot(8);
    let engine = Engine::start(&["-m", "0x1"]).unwrap();
    engine.thin_volume(320).unwrap();
    engine.export("s/v", NQN, host.port).unwrap();
    let free = || engine.rpc("bdev_lvol_get_lvstores", Value::Null).unwrap()[0]["free_clusters"].as_u64().unwrap();
    let empty = free();
    host.run(
        "nvme discover $at | grep volume:guest
        connect --hdr-digest --data-digest; found; grep -x 9 /sys/class/nvme/$ctrl/queue_count
        nvme list | grep ADDAX-TEST; nvme id-ctrl $dev | grep 'oncs.*0x8e'; nvme id-ns $dev | grep 'nsze.*0x14000'
        nvme ns-rescan /dev/$ctrl
        nvme set-feature /dev/$ctrl -f 1 -v 3; nvme get-feature /dev/$ctrl -f 1 | grep 0x00000003
        head -c 4096 /dev/urandom >block; head -c 4096 /dev/zero >zeroes
        holds() { rm -f back; nvme read $dev -s $1 -c 0 -z 4096 -d back && cmp back $2; }
        nvme write $dev -s 5 -c 0 -z 4096 -d block; holds 5 block; fails holds 5 zeroes
        fails nvme compare $dev -s 5 -c 0 -z 4096 -d block; fails nvme resv-register $dev --nrkey=7
        fails nvme verify $dev -s 81920 -c 0
        nvme error-log /dev/$ctrl -e 1 >log; grep -i 'status_field.*range' log; grep 'lba.*0x14000$' log
        nvme smart-log /dev/$ctrl | grep 'host_write_commands.*: 1$'
        nvme write $dev -s 901 -c 0 -z 4096 -d block; holds 901 block; nvme verify $dev -s 0 -c 999
        nvme write-zeroes $dev -s 5 -c 0; holds 5 zeroes; nvme dsm $dev -d -s 768 -b 256; holds 901 zeroes; nvme flush $dev
        nvme reset /dev/$ctrl; reads
        head -c 4000000 /dev/urandom >file; modprobe xfs; mkfs.xfs -q $dev
        mount -t xfs $dev /mnt; cp file /mnt; umount /mnt; mount -t xfs $dev /mnt; cmp file /mnt/file; umount /mnt",
    );
    assert!(free() < empty);
    host.run("found; blkdiscard $dev");
    assert_eq!(free(), empty);
    engine.rpc("bdev_lvol_resize", json!({"name": "s/v", "size_in_mib": 512})).unwrap();
    host.run(
        "found; until [ $(blockdev --getsize64 $dev) = 536870912 ]; do sleep 0.1; done
        (while reads; do touch began; done; touch ended) >/dev/null 2>&1 &
        until [ -e began ]; do sleep 0.1; done",
    );
    engine.rpc("nvmf_subsystem_remove_ns", json!({"nqn": NQN, "nsid": 1})).unwrap();
    host.run("until [ -e ended -a -z \"$(part device)\" ]; do sleep 0.1; done; disconnect");
}

#[test]
#[ignore = "needs QEMU"]
fn dhchap_with_right_wrong_and_rotated_keys_in_every_group() {
    let host = Host::boot(1);
    // Under emulation, the kernel's self-test before its first exchange in a large DH group can exceed the connection
    // timeout.
    host.run("echo 1 >/sys/module/cryptomgr/parameters/notests");
    let keys = host.run(&format!("for hash in 0 1 2 3; do nvme gen-dhchap-key -m $hash -n {HOST} | tee k$hash; done"));
    let start = |hash: &str, group: &str| {
        let only =
            json!({"method": "nvmf_set_config", "params": {"dhchap_digests": [hash], "dhchap_dhgroups": [group]}});
        let config = tempfile::NamedTempFile::new().unwrap();
        serde_json::to_writer(&config, &json!({"subsystems": [{"subsystem": "nvmf", "config": [only]}]})).unwrap();
        // The kernel tears down the previous engine's io_uring, which holds the listener, after the process exits.
        wait(|| TcpListener::bind(("127.0.0.1", host.port)).map(drop), Result::is_ok).unwrap();
        let engine = Engine::start(&["-m", "0x1", "-c", config.path().to_str().unwrap()]).unwrap();
        engine.rpc("bdev_malloc_create", json!({"name": "M", "num_blocks": 256, "block_size": 4096})).unwrap();
        engine.export("M", NQN, host.port).unwrap();
        for (name, key) in ["k0", "k1", "k2", "k3"].into_iter().zip(keys.lines()) {
            let path = engine.directory().join(name);
            std::fs::write(&path, key)
                .and_then(|()| std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)))
                .unwrap();
            engine.rpc("keyring_file_add_key", json!({"name": name, "path": path})).unwrap();
        }
        engine
            .rpc(
                "nvmf_subsystem_add_host",
                json!({"nqn": NQN, "host": HOST, "dhchap_key": "k1", "dhchap_ctrlr_key": "k2"}),
            )
            .unwrap();
        engine
    };
    let groups = ["null", "ffdhe2048", "ffdhe3072", "ffdhe4096", "ffdhe6144", "ffdhe8192"];
    for (group, hash) in groups.into_iter().zip(["sha256", "sha384", "sha512"].repeat(2)) {
        let _engine = start(hash, group);
        host.run(&format!(
            "connect -S $(cat k1) -C $(cat k2); found; reads; disconnect; dmesg -c | grep '({hash}) dhgroup {group}'"
        ));
    }

    let engine = start("sha512", "ffdhe2048");
    host.run("fails connect; fails connect -S $(cat k0); fails connect -S $(cat k1) -C $(cat k3); connect -S $(cat k1); found; reads");
    let controller = || engine.rpc("nvmf_subsystem_get_controllers", json!({"nqn": NQN})).unwrap();
    let before = controller();
    for key in ["k0", "k3"] {
        engine.rpc("nvmf_subsystem_set_keys", json!({"nqn": NQN, "host": HOST, "dhchap_key": key})).unwrap();
        host.run(&format!(
            "found; reads; dmesg -c; printf %s $(cat {key}) >/sys/class/nvme/$ctrl/dhchap_secret
            until dmesg | grep 'qid 0: authenticated'; do reads; done; sleep 3; reads"
        ));
    }
    assert_eq!(controller(), before, "the host was dropped");
    host.run("disconnect; fails connect -S $(cat k1)");
    assert!(engine.log().contains("authentication failed") && !engine.log().contains("DHHC"), "{}", engine.log());
}
