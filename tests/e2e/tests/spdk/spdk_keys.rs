//! TLS and DH-HMAC-CHAP with upstream SPDK, in both directions.
//!
//! Data goes from an NBD client to the engine's initiator, to SPDK's target, to SPDK's initiator, to the engine's target and to a file.

use std::process::Command;

use e2e::engine::{Engine, rpc_at};
use e2e::spdk::{self, BareTarget, free_port};
use serde_json::{Value, json};

const NQN: &str = "nqn.2026-11.io.addax:volume:keys";
const HOST: &str = "nqn.2026-11.io.addax:host:keys";

const KEYS: [(&str, &str); 7] = [
    ("raw256", "NVMeTLSkey-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:"),
    ("sha256", "NVMeTLSkey-1:01:YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmLUSf1H:"),
    ("raw384", "NVMeTLSkey-1:00:Y2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2Nj4kEcRw==:"),
    ("sha384", "NVMeTLSkey-1:02:Y2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2Nj4kEcRw==:"),
    ("a", "DHHC-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:"),
    ("b", "DHHC-1:01:YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmLUSf1H:"),
    ("c", "DHHC-1:02:Y2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2Nj4kEcRw==:"),
];

/// `params` with the members of `more`.
fn with(mut params: Value, more: &Value) -> Value {
    params.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    params
}

struct Pair {
    engine: Engine,
    spdk: BareTarget,
}

#[derive(Debug, Clone, Copy)]
enum End {
    Engine,
    Spdk,
}

impl Pair {
    fn call(&self, at: End, method: &str, params: Value) -> anyhow::Result<Value> {
        rpc_at(&if matches!(at, End::Engine) { self.engine.socket() } else { self.spdk.socket() }, method, params)
    }

    fn ok(&self, at: End, method: &str, params: Value) {
        if let Err(error) = self.call(at, method, params.clone()) {
            panic!("{at:?} {method} {params}: {error}\n{}\n{}", self.engine.log(), self.spdk.log());
        }
    }

    /// Makes `target` serve `bdev` to a host with `keys`. Returns the attach parameters, without the keys.
    fn serve(&self, target: End, bdev: &str, keys: &Value) -> Value {
        let address = json!({"trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": free_port().unwrap().to_string()});
        let uuid = uuid::Uuid::new_v4();
        let namespace = json!({"bdev_name": bdev, "uuid": uuid, "nguid": uuid.simple().to_string().to_uppercase()});
        self.ok(target, "nvmf_create_subsystem", json!({"nqn": NQN}));
        self.ok(target, "nvmf_subsystem_add_ns", json!({"nqn": NQN, "namespace": namespace}));
        self.ok(target, "nvmf_subsystem_add_host", with(json!({"nqn": NQN, "host": HOST}), keys));
        let listener = json!({"nqn": NQN, "listen_address": address, "secure_channel": keys["psk"].is_string()});
        self.ok(target, "nvmf_subsystem_add_listener", listener);
        let attach = json!({"name": "N", "subnqn": NQN, "hostnqn": HOST, "fabrics_connect_timeout_us": 30_000_000});
        with(attach, &address)
    }

    fn link(&self, (target, host): (End, End), bdev: &str, keys: &Value) {
        self.ok(host, "bdev_nvme_attach_controller", with(self.serve(target, bdev, keys), keys));
    }

    /// Runs while no link exists, because a failed handshake in SPDK breaks the other TLS connections of its thread.
    fn refuses(&self, (target, host): (End, End), keys: &Value, wrong: &[Value]) {
        let attach = self.serve(target, "spare", keys);
        for (number, wrong) in wrong.iter().enumerate() {
            let params = with(with(attach.clone(), wrong), &json!({"name": format!("wrong{number}")}));
            assert!(self.call(host, "bdev_nvme_attach_controller", params).is_err(), "{host:?}: {wrong} for {keys}");
        }
        self.ok(target, "nvmf_delete_subsystem", json!({"nqn": NQN}));
    }

    fn verify(&self) {
        let script = "head -c 2M /dev/urandom >data; uri='nbd+unix:///?socket=nbd'
            nbdcopy --flush data $uri; cmp data disk; nbdcopy $uri back; cmp data back";
        let done =
            Command::new("timeout").args(["120", "sh", "-ec", script]).current_dir(self.engine.directory()).output();
        assert!(done.as_ref().unwrap().status.success(), "{done:?}\n{}\n{}", self.engine.log(), self.spdk.log());
    }

    /// Sets up the data path, uses it before and after `change`, and tears it down.
    fn chain(&self, keys: &Value, wrong: &[Value], change: impl FnOnce()) {
        let there = (End::Engine, End::Spdk);
        let back = (End::Spdk, End::Engine);
        [there, back].into_iter().for_each(|way| self.refuses(way, keys, wrong));
        self.link(there, "disk", keys);
        self.link(back, "Nn1", keys);
        self.ok(
            End::Engine,
            "addax_nbd_add_export",
            json!({"address": self.engine.directory().join("nbd"), "bdev_name": "Nn1"}),
        );
        self.verify();
        change();
        self.ok(End::Engine, "bdev_nvme_detach_controller", json!({"name": "N"}));
        self.ok(End::Spdk, "nvmf_delete_subsystem", json!({"nqn": NQN}));
        self.ok(End::Spdk, "bdev_nvme_detach_controller", json!({"name": "N"}));
        // SPDK responds before it has finished detaching.
        while self.call(End::Spdk, "bdev_nvme_get_controllers", json!({})).unwrap() != json!([]) {
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        self.ok(End::Engine, "nvmf_delete_subsystem", json!({"nqn": NQN}));
    }
}

#[test]
#[ignore = "needs SPDK_DIR"]
fn every_key_hash_and_group_works_both_ways_and_wrong_keys_do_not() {
    let tree = spdk::tree();
    let pair = Pair { engine: Engine::start(&["-m", "0x1"]).unwrap(), spdk: BareTarget::start(&tree).unwrap() };
    for (name, key) in KEYS {
        let path = pair.engine.add_key(name, key).unwrap();
        pair.ok(End::Spdk, "keyring_file_add_key", json!({"name": name, "path": path}));
    }
    let disk = pair.engine.directory().join("disk");
    std::fs::File::create(&disk).unwrap().set_len(2 << 20).unwrap();
    pair.ok(End::Engine, "bdev_uring_create", json!({"name": "disk", "filename": disk, "block_size": 4096}));
    let both = |method, params: Value| [End::Engine, End::Spdk].map(|end| pair.ok(end, method, params.clone()));
    both("bdev_malloc_create", json!({"name": "spare", "num_blocks": 256, "block_size": 4096}));
    both("nvmf_create_transport", json!({"trtype": "TCP"}));
    pair.ok(End::Engine, "bdev_nvme_set_options", json!({"tcp_connect_timeout_ms": 30_000}));

    pair.chain(&json!({"psk": "sha256"}), &[json!({}), json!({"psk": "raw256"}), json!({"psk": "sha384"})], || ());
    for psk in ["raw256", "raw384", "sha384"] {
        pair.chain(&json!({"psk": psk}), &[], || ());
    }
    let groups = ["null", "ffdhe3072", "ffdhe4096", "ffdhe6144", "ffdhe8192", "ffdhe2048"];
    for (group, hash) in groups.into_iter().zip(["sha256", "sha384", "sha512"].repeat(2)) {
        both("bdev_nvme_set_options", json!({"dhchap_digests": [hash], "dhchap_dhgroups": [group]}));
        pair.chain(&json!({"dhchap_key": "b", "dhchap_ctrlr_key": "c"}), &[], || ());
    }
    pair.chain(&json!({"dhchap_key": "a"}), &[json!({}), json!({"dhchap_key": "b"})], || ());

    let wrong = json!({"psk": "sha256", "dhchap_key": "a", "dhchap_ctrlr_key": "c"});
    pair.chain(&json!({"psk": "sha256", "dhchap_key": "a", "dhchap_ctrlr_key": "b"}), &[wrong], || {
        let cntlids = || {
            let of = |end| {
                pair.call(end, "bdev_nvme_get_controllers", json!({"name": "N"})).unwrap()[0]["ctrlrs"][0]["cntlid"]
                    .clone()
            };
            [End::Engine, End::Spdk].map(of)
        };
        let before = cntlids();
        let keys = json!({"dhchap_key": "c", "dhchap_ctrlr_key": "a"});
        // Only SPDK's initiator can change its keys and reauthenticate.
        pair.ok(End::Engine, "nvmf_subsystem_set_keys", with(json!({"nqn": NQN, "host": HOST}), &keys));
        pair.ok(End::Spdk, "bdev_nvme_set_keys", with(json!({"name": "N"}), &keys));
        pair.verify();
        assert!(cntlids() == before && before[0].is_number(), "a host was dropped");
    });
}
