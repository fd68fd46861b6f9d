//! Linux, `tlshd` and nvme-cli against the engine's target, with TLS. This `tlshd` cannot use keys for SHA-384, which SPDK is asked for.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use e2e::engine::Engine;
use e2e::guest::{Guest, GuestConfig, HOST_ADDRESS, newer};
use e2e::spdk::free_port;
use serde_json::{Value, json};

const NQN: &str = "nqn.2026-11.io.addax:volume:guest";
const HOST: &str = "nqn.2026-11.io.addax:host:guest";

#[test]
fn right_wrong_and_rotated_keys_with_both_identities() {
    let config = GuestConfig { extra_tools: vec!["keyctl".into()], ..GuestConfig::default() };
    let guest = Guest::boot(config.drive(newer::archive().unwrap())).unwrap();
    let (engine, port) = (Engine::start(&["-m", "0x1"]).unwrap(), free_port().unwrap());
    let run = |script: &str| {
        let words = format!(
            "PATH=/newer/bin:$PATH at='-t tcp -a {HOST_ADDRESS} -s {port} -q {HOST}'
            insert() {{ nvme check-tls-key -n {HOST} -c {NQN} -d $(cat $1) --identity=$2 --insert; }}
            forget() {{ keyctl clear %:.nvme; }}
            connect() {{ nvme connect $at -n {NQN} --keep-alive-tmo=60 \"$@\"; }}
            disconnect() {{ nvme disconnect -n {NQN}; }}
            fails() {{ if \"$@\"; then return 1; fi; }}
            part() {{ nvme-device {NQN} | grep ^$1 | cut -d' ' -f2; }}
            found() {{ until dev=/dev/$(part device); [ -b $dev ]; do sleep 0.1; done; ctrl=$(part controller); }}
            verify() {{
                found; head -c 3145728 /dev/urandom >data; dd if=data of=$dev bs=1M oflag=direct
                dd if=data of=$dev bs=4k count=16 oflag=direct; dd if=$dev bs=1M count=3 iflag=direct | cmp - data
            }}
            trap 'dmesg | tail -n 15 >&2; tail tlshd.log >&2' EXIT; cd /tmp; set -ex"
        );
        let done = guest.check(&format!("{words}\n{script}"), Duration::from_secs(600));
        done.unwrap_or_else(|error| panic!("{error:#}\n{}", engine.log()))
    };
    let keys = run("tar -xf /dev/vda -C /; hash -r; modprobe nvme-tcp; modprobe tls; modprobe aesni-intel
        printf '[debug]\\nloglevel=0\\n[authenticate]\\n' >/etc/tlshd.conf; tlshd -s >tlshd.log 2>&1 &
        nvme gen-tls-key | tee first; nvme gen-tls-key | tee second; sed s/:01:/:00:/ first | tee unbound
        nvme gen-dhchap-key -m 1 -n nqn.any | tee chap");
    for (name, key) in ["first", "second", "unbound", "chap"].into_iter().zip(keys.lines()) {
        engine.add_key(name, key).unwrap();
    }
    let disk = engine.folder().join("disk");
    std::fs::File::create(&disk).unwrap().set_len(8 << 20).unwrap();
    engine.rpc("bdev_uring_create", json!({"name": "disk", "filename": disk, "block_size": 4096})).unwrap();
    engine.export("disk", NQN, port).unwrap();
    let demand = |psk: &str| engine.rpc("addax_nvmf_set_psk", json!({"nqn": NQN, "host": HOST, "psk": psk})).unwrap();
    let controllers = || engine.rpc("nvmf_subsystem_get_controllers", json!({"nqn": NQN})).unwrap();
    assert!(run("nvme discover $at").contains("sectype: none"));
    engine.rpc("nvmf_subsystem_add_host", json!({"nqn": NQN, "host": HOST, "psk": "first"})).unwrap();
    let told = run("nvme discover $at");
    assert!(told.contains("treq:    required") && told.contains("sectype: tls13"), "{told}");

    run("fails connect; for version in 0 1; do insert second $version; fails connect --tls; forget; done");
    assert_eq!(controllers(), json!([]));
    let sum = run("insert first 1 >&2; connect --tls >&2; verify; cat /sys/class/nvme/$ctrl/tls_key >&2; md5sum <data");
    let on_disk = std::process::Command::new("sh").arg("-c").arg("head -c 3145728 \"$0\" | md5sum").arg(&disk).output();
    assert_eq!(sum.as_bytes(), on_disk.unwrap().stdout);

    let before: Value = controllers();
    demand("second");
    run("verify; forget; insert second 0; verify");
    assert_eq!(controllers(), before, "the host was dropped");
    run("nvme reset /dev/$(part controller); verify; disconnect; forget; insert first 1; fails connect --tls; forget");

    demand("unbound");
    engine.rpc("nvmf_subsystem_set_keys", json!({"nqn": NQN, "host": HOST, "dhchap_key": "chap"})).unwrap();
    run("insert unbound 1; fails connect --tls; connect --tls -S $(cat chap); verify; disconnect");
    let log = engine.log();
    assert!(log.contains("TLS handshake failed") && !log.contains("NVMeTLSkey"), "{log}");
}
