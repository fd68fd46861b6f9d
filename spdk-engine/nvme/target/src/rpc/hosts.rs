//! Allow-lists of hosts, and their keys.

use engine_app::keyring;
use engine_app::keyring::dhchap_params;
use engine_app::rpc::params::{decode, decode_relaxed, invalid_parameters};
use engine_app::rpc::{Methods, RpcError, When};
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_rpc::method;
use engine_rpc::nvme::{SetHostPsk, SetOutdatedHosts};
use nvme_transport::keys::KeyNames;
use nvme_wire::Nqn;
use serde::Deserialize;
use serde_json::json;

use super::{named_subsystem, named_target, subsystem_or_enodev};
use crate::outdated;
use crate::subsystem::SubsystemError;

#[derive(Deserialize)]
struct Add {
    nqn: String,
    host: String,
    tgt_name: Option<String>,
    psk: Option<String>,
    #[serde(flatten)]
    keys: KeyNames,
}

/// Unknown fields are rejected, because a misspelled field would remove the host's key.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SetKeys {
    nqn: String,
    host: String,
    tgt_name: Option<String>,
    dhchap_key: Option<String>,
    dhchap_ctrlr_key: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Remove {
    nqn: String,
    host: String,
    tgt_name: Option<String>,
    timeout_ms: Option<i64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AllowAny {
    nqn: String,
    tgt_name: Option<String>,
    allow_any_host: bool,
}

/// Default timeout of a host removal.
const REMOVE_MS: i64 = 15_000;
/// Maximum timeout. One hour stands in for "no limit".
const REMOVE_MS_MAX: i64 = 3_600_000;

fn internal_error() -> RpcError {
    RpcError::internal("Internal error")
}

pub fn register(methods: &mut Methods) {
    methods.add(method::nvmf_subsystem_add_host.name, When::Runtime, |app, params| async move {
        let add: Add = decode_relaxed(params, invalid_parameters)?;
        let target = named_target(&app, add.tgt_name.as_deref())?;
        let subsystem = named_subsystem(&target, &add.nqn)?;
        let names = (add.keys.dhchap_key.as_deref(), add.keys.dhchap_ctrlr_key.as_deref());
        let terms = dhchap_params(&app, (&add.host, &add.nqn), names, target.dhchap.borrow().clone())?;
        // SPDK uses the same error code.
        let psk = keyring::psk(&app, (&add.host, &add.nqn), add.psk.as_deref())
            .map_err(|error| RpcError::internal(error.message))?;
        let host = Nqn::new(&add.host).map_err(|error| {
            tracing::warn!(%error, "cannot add host");
            internal_error()
        })?;
        target.add_host(&subsystem, host).map_err(|error| {
            tracing::warn!(%error, "cannot add host");
            internal_error()
        })?;
        let keys = subsystem.keys_of(&add.host).ok_or_else(internal_error)?;
        keys.set(add.keys, terms);
        keys.set_psk(psk);
        Ok(json!(true))
    });
    methods.serve(method::addax_nvmf_set_psk, invalid_parameters, async |app, request| {
        let SetHostPsk { nqn, host, psk } = request;
        let target = named_target(app, None)?;
        let keys = subsystem_or_enodev(&target, &nqn)?.keys_of(&host);
        let keys =
            keys.ok_or_else(|| RpcError::invalid_params(format!("host {host:?} is not on the list of {nqn}")))?;
        keys.set_psk(keyring::psk(app, (&host, &nqn), psk.as_deref())?);
        target.discovery_changed(|concerned| concerned == host);
        Ok(())
    });
    methods.serve(method::addax_nvmf_set_outdated_hosts, invalid_parameters, async |app, request| {
        let SetOutdatedHosts { nqn, hosts } = request;
        let target = named_target(app, None)?;
        let subsystem = subsystem_or_enodev(&target, &nqn)?;
        let states = outdated::set_hosts(app.core(), &subsystem, hosts).await;
        Ok(states)
    });
    methods.add(method::nvmf_subsystem_set_keys.name, When::Runtime, |app, params| async move {
        let SetKeys { nqn, host, tgt_name, dhchap_key, dhchap_ctrlr_key } = decode(params, invalid_parameters)?;
        let target = named_target(&app, tgt_name.as_deref())?;
        let keys = named_subsystem(&target, &nqn)?.keys_of(&host).ok_or_else(|| RpcError::errno(libc::EINVAL))?;
        let names = (dhchap_key.as_deref(), dhchap_ctrlr_key.as_deref());
        let terms = dhchap_params(&app, (&host, &nqn), names, target.dhchap.borrow().clone())?;
        keys.set(KeyNames { dhchap_key, dhchap_ctrlr_key }, terms);
        target.discovery_changed(|concerned| concerned == host);
        Ok(json!(true))
    });
    methods.add(method::nvmf_subsystem_remove_host.name, When::Runtime, |app, params| async move {
        let remove: Remove = decode(params, invalid_parameters)?;
        let target = named_target(&app, remove.tgt_name.as_deref())?;
        let subsystem = named_subsystem(&target, &remove.nqn)?;
        let host = Nqn::new(&remove.host).map_err(|_| internal_error())?;
        let limit_ms = match remove.timeout_ms.unwrap_or(REMOVE_MS) {
            ms if ms < 0 => REMOVE_MS_MAX,
            ms => ms.min(REMOVE_MS_MAX),
        };
        let limit = limit_ms as Nanos * NANOS_PER_MS;
        target.remove_host(&subsystem, &host, limit).await.map_err(|error| {
            tracing::warn!(%error, host = %host, "cannot remove host");
            match error {
                SubsystemError::DrainTimeout(_) => RpcError::internal("Timeout reached during host removal"),
                _ => internal_error(),
            }
        })?;
        Ok(json!(true))
    });
    methods.add("nvmf_subsystem_allow_any_host", When::Runtime, |app, params| async move {
        let AllowAny { nqn, tgt_name, allow_any_host } = decode(params, invalid_parameters)?;
        let target = named_target(&app, tgt_name.as_deref())?;
        let subsystem = named_subsystem(&target, &nqn)?;
        target.set_allow_any_host(&subsystem, allow_any_host);
        Ok(json!(true))
    });
}
