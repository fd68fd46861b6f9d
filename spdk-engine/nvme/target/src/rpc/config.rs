//! The target's part of `save_config`, in SPDK's order: options, transport, each subsystem with its hosts and
//! namespaces, all listeners, and referrals. Listeners come late so that hosts never see a partial configuration.

use engine_app::rpc::Methods;
use serde_json::{Value, json};

use super::subsystems::hex_upper;
use crate::limits::ConnectionLimits;
use crate::subsystem::{Namespace, Subsystem};
use crate::target::{Target, target};

type Entry = (String, Value);

pub fn register(methods: &mut Methods) {
    methods.add_config("nvmf", |app| {
        let target = target(app);
        let mut entries = Vec::new();
        entries.extend(target.config().map(|params| entry("nvmf_set_config", params)));
        if target.limits.get() != ConnectionLimits::default() {
            entries.push(entry("addax_nvmf_set_limits", json!(target.limits.get())));
        }
        entries.extend(target.transport().map(|t| entry("nvmf_create_transport", t.config())));
        for subsystem in target.subsystems().iter().filter(|s| !s.is_deleting()) {
            save_subsystem(subsystem, &mut entries);
        }
        for subsystem in target.subsystems().iter().filter(|s| !s.is_deleting()) {
            save_listeners(subsystem, &mut entries);
        }
        entries.extend(target.referrals().iter().map(|r| {
            entry(
                "nvmf_discovery_add_referral",
                json!({ "address": r.address.to_json(), "secure_channel": r.secure_channel,
                    "subnqn": r.subnqn.as_str() }),
            )
        }));
        entries
    });
}

fn entry(method: &str, params: Value) -> Entry {
    (method.to_owned(), params)
}

fn save_subsystem(subsystem: &Subsystem, entries: &mut Vec<Entry>) {
    let nqn = subsystem.nqn().as_str();
    if !subsystem.is_discovery() {
        let config = &subsystem.config;
        let mut params = json!({ "nqn": nqn, "allow_any_host": subsystem.allow_any_host.get(),
            "serial_number": config.serial_number, "model_number": config.model_number,
            "max_namespaces": config.max_namespaces, "min_cntlid": config.min_cntlid,
            "max_cntlid": config.max_cntlid, "ana_reporting": config.ana_reporting,
            "dmrsl": config.dmrsl, "wzsl": config.wzsl });
        if let Some(label) = &config.admin_label {
            params["admin_label"] = json!(label);
        }
        entries.push(entry("nvmf_create_subsystem", params));
    }
    for host in Target::hosts_in_order(subsystem) {
        entries.push(entry(
            "nvmf_subsystem_add_host",
            host.keys.add_key_names(json!({ "nqn": nqn, "host": host.nqn.as_str() })),
        ));
    }
    subsystem.with_namespaces(|all| {
        let ana = subsystem.config.ana_reporting;
        for namespace in all.values() {
            entries.push(entry("nvmf_subsystem_add_ns", namespace_params(nqn, namespace, ana)));
        }
    });
}

fn save_listeners(subsystem: &Subsystem, entries: &mut Vec<Entry>) {
    let nqn = subsystem.nqn().as_str();
    let mut listeners = subsystem.listeners();
    listeners.reverse();
    for listener in listeners {
        let mut params = json!({ "nqn": nqn, "listen_address": listener.address.to_json(), "secure_channel": false });
        match (listener.is_secure, subsystem.allow_any_host.get()) {
            (false, _) => {}
            (true, false) => params["secure_channel"] = json!(true),
            // Equivalent to `secure_channel`, but not rejected when any host is allowed.
            (true, true) => params["sock_impl"] = json!("ssl"),
        }
        entries.push(entry("nvmf_subsystem_add_listener", params));
    }
}

fn namespace_params(nqn: &str, namespace: &Namespace, ana: bool) -> Value {
    let mut inner = json!({ "nsid": namespace.nsid, "bdev_name": namespace.info().name,
        "nguid": hex_upper(&namespace.nguid) });
    if namespace.eui64 != [0; 8] {
        inner["eui64"] = json!(hex_upper(&namespace.eui64));
    }
    inner["uuid"] = json!(namespace.uuid.to_string());
    if ana {
        inner["anagrpid"] = json!(namespace.ana_group);
    }
    json!({ "nqn": nqn, "namespace": inner })
}
