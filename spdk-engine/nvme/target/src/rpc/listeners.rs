//! Listeners of subsystems, their ANA states, and discovery referrals.

use engine_app::rpc::params::{decode, decode_relaxed, invalid_parameters};
use engine_app::rpc::{Methods, RpcError, When};
use engine_rpc::method;
use engine_rpc::nvme::{SetPaths, SubsystemName};
use nvme_wire::Nqn;
use nvme_wire::ana::AnaState;
use serde::Deserialize;
use serde_json::json;

use super::{named_subsystem, named_target, refused};
use crate::address::{Address, TransportId};
use crate::ana::state_name;
use crate::target::Referral;

#[derive(Deserialize, Clone, Copy)]
#[serde(rename_all = "snake_case")]
enum State {
    Optimized,
    NonOptimized,
    Inaccessible,
}

impl From<State> for AnaState {
    fn from(state: State) -> Self {
        match state {
            State::Optimized => Self::Optimized,
            State::NonOptimized => Self::NonOptimized,
            State::Inaccessible => Self::Inaccessible,
        }
    }
}

#[derive(Deserialize)]
struct Add {
    nqn: String,
    listen_address: TransportId,
    tgt_name: Option<String>,
    #[serde(default)]
    secure_channel: bool,
    ana_state: Option<State>,
    sock_impl: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Remove {
    nqn: String,
    listen_address: TransportId,
    tgt_name: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SetState {
    nqn: String,
    listen_address: TransportId,
    tgt_name: Option<String>,
    ana_state: State,
    #[serde(default)]
    anagrpid: u32,
}

#[derive(Deserialize)]
struct AddReferral {
    address: TransportId,
    tgt_name: Option<String>,
    #[serde(default)]
    secure_channel: bool,
    subnqn: Option<String>,
}

fn address(id: &TransportId) -> Result<Address, RpcError> {
    id.parse().map_err(|error| {
        tracing::warn!(%error, "invalid address");
        invalid_parameters()
    })
}

pub fn register(methods: &mut Methods) {
    methods.add(method::nvmf_subsystem_add_listener.name, When::Runtime, |app, params| async move {
        let add: Add = decode_relaxed(params, invalid_parameters)?;
        let target = named_target(&app, add.tgt_name.as_deref())?;
        let subsystem = named_subsystem(&target, &add.nqn)?;
        if add.secure_channel && subsystem.allow_any_host.get() {
            return Err(RpcError::internal("Cannot establish secure channel, when 'allow_any_host' is set"));
        }
        let sock_impl = add.sock_impl.as_deref();
        if !matches!(sock_impl, None | Some("posix" | "uring" | "ssl")) || target.transport().is_none() {
            tracing::warn!(
                sock_impl,
                "cannot add listener: it needs a TCP transport, and sock_impl posix, uring or ssl"
            );
            return Err(invalid_parameters());
        }
        let state = add.ana_state.map_or(AnaState::Optimized, AnaState::from);
        let is_secure = add.secure_channel || sock_impl == Some("ssl");
        target.add_listener(&subsystem, address(&add.listen_address)?, state, is_secure).map_err(|e| refused(&e))?;
        Ok(json!(true))
    });
    methods.add("nvmf_subsystem_remove_listener", When::Runtime, |app, params| async move {
        let remove: Remove = decode(params, invalid_parameters)?;
        let target = named_target(&app, remove.tgt_name.as_deref())?;
        let subsystem = named_subsystem(&target, &remove.nqn)?;
        let address = address(&remove.listen_address)?;
        target.remove_listener(&subsystem, address).await.map_err(|e| refused(&e))?;
        Ok(json!(true))
    });
    methods.add(method::nvmf_subsystem_listener_set_ana_state.name, When::Runtime, |app, params| async move {
        let set: SetState = decode(params, invalid_parameters)?;
        let target = named_target(&app, set.tgt_name.as_deref())?;
        let subsystem = named_subsystem(&target, &set.nqn)?;
        let address = address(&set.listen_address)?;
        let done = subsystem.set_ana_state(app.core(), address, set.anagrpid, set.ana_state.into());
        done.map_err(|error| {
            tracing::warn!(%error, "cannot set ANA state");
            RpcError::internal("error setting ANA state: -22")
        })?;
        Ok(json!(true))
    });
    methods.add("nvmf_subsystem_get_listeners", When::Runtime, |app, params| async move {
        let SubsystemName { nqn, tgt_name } = decode(params, invalid_parameters)?;
        let target = named_target(&app, tgt_name.as_deref())?;
        let subsystem = named_subsystem(&target, &nqn)?;
        let ana = subsystem.config.ana_reporting;
        let listeners = subsystem.listeners().into_iter().map(|listener| {
            let mut out = json!({ "address": listener.address.to_json() });
            if ana {
                let state = |(group, state)| json!({ "ana_group": group, "ana_state": state_name(state) });
                out["ana_states"] = listener.ana.iter().map(state).collect();
            }
            out
        });
        Ok(listeners.collect())
    });
    methods.serve(method::addax_nvmf_listen_for_probes, invalid_parameters, async |app, request| {
        let engine_rpc::probe::Listen { address } = request;
        let target = named_target(app, None)?;
        target.listen_for_probes(Address(address)).map_err(|error| RpcError::internal(error.to_string()))?;
        Ok(())
    });
    register_referrals(methods);
    register_paths(methods);
}

fn register_paths(methods: &mut Methods) {
    methods.serve(method::addax_nvmf_set_paths, invalid_parameters, async |app, paths| {
        let nqn = Nqn::new(&paths.nqn).map_err(|_| invalid_parameters())?;
        named_target(app, None)?.set_paths(nqn, Some(paths));
        Ok(())
    });
    methods.add(method::addax_nvmf_remove_paths.name, When::Runtime, |app, params| async move {
        let SubsystemName { nqn, tgt_name } = decode(params, invalid_parameters)?;
        let nqn = Nqn::new(&nqn).map_err(|_| invalid_parameters())?;
        named_target(&app, tgt_name.as_deref())?.set_paths(nqn, None);
        Ok(json!(true))
    });
    methods.add(method::addax_nvmf_get_paths.name, When::Runtime, |app, _| async move {
        let target = named_target(&app, None)?;
        let all: Vec<SetPaths> = target.paths.borrow().values().cloned().collect();
        Ok(json!(all))
    });
}

fn register_referrals(methods: &mut Methods) {
    methods.add(method::nvmf_discovery_add_referral.name, When::Runtime, |app, params| async move {
        let refer: AddReferral = decode_relaxed(params, invalid_parameters)?;
        let target = named_target(&app, refer.tgt_name.as_deref())?;
        if refer.address.lacks_port() {
            return Err(RpcError::internal("Service ID is required."));
        }
        let address = address(&refer.address)?;
        let subnqn = referral_nqn(refer.subnqn.as_deref())?;
        target.add_referral(Referral { address, subnqn, secure_channel: refer.secure_channel });
        Ok(json!(true))
    });
}

fn referral_nqn(given: Option<&str>) -> Result<Nqn, RpcError> {
    given.map_or_else(|| Ok(Nqn::discovery()), |text| Nqn::new(text).map_err(|_| invalid_parameters()))
}
