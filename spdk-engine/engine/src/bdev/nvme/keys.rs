//! Keys of an attached controller, and the RPC methods that replace them.
//!
//! *Invariants.* New keys apply to all later connections. Connected queues and their I/O are unaffected. New
//! DH-HMAC-CHAP keys are verified immediately by reauthenticating the admin queue, if there is one.
//!
//! *Failures.* If that authentication fails, the previous keys are restored. The controller ends the session, and the
//! next one uses the previous keys. With several paths, those before the failed one keep the new keys and those after
//! it are not tried.

use std::rc::Rc;

use engine_rpc::nvme::SetControllerPsk;
use nvme_auth::{Algorithms, Terms};
use serde::Deserialize;
use serde_json::json;

use super::ctrl::{Controllers, Ctrl, State};
use super::options::Attach;
use crate::app::App;
use crate::keyring::{self, HostKeys, KeyNames};
use crate::nvme::HostError;
use crate::rpc::params::{decode, decode_failed};
use crate::rpc::{Methods, RpcError, RpcResult, When};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SetKeys {
    name: String,
    dhchap_key: Option<String>,
    dhchap_ctrlr_key: Option<String>,
}

/// Registers this module's RPC methods.
pub fn register(m: &mut Methods) {
    m.add("bdev_nvme_set_keys", When::Runtime, |app, p| async move { set_keys(&app, decode(p, decode_failed)?).await });
    m.add("addax_nvme_set_psk", When::Runtime, |app, p| async move {
        let SetControllerPsk { name, psk } = decode(p, decode_failed)?;
        for params in attached(&app, &name)?.iter().map(|ctrl| &ctrl.params) {
            if params.keys.needs_generated_psk() {
                return Err(RpcError::invalid_params(format!(
                    "name {name:?}: it generates its keys (addax_concatenate)"
                )));
            }
            params.keys.set_psk(keyring::psk(&app, (&params.hostnqn, &params.subnqn), psk.as_deref())?);
        }
        Ok(json!(true))
    });
}

/// Loads the keys that an attach request names, for a pair of host and subsystem.
pub fn of_attach(app: &App, request: &Attach, between: (&str, &str)) -> Result<HostKeys, RpcError> {
    let names = KeyNames { dhchap_key: request.dhchap_key.clone(), dhchap_ctrlr_key: request.dhchap_ctrlr_key.clone() };
    if request.addax_concatenate && (request.dhchap_key.is_none() || request.psk.is_some()) {
        return Err(RpcError::invalid_params(
            "addax_concatenate true: allowed only with a dhchap_key, and without a psk",
        ));
    }
    let keys = HostKeys::default();
    let terms = terms(app, between, &names)?;
    keys.set(names, terms);
    keys.set_concatenates(request.addax_concatenate);
    keys.set_psk(keyring::psk(app, between, request.psk.as_deref())?);
    Ok(keys)
}

fn terms(app: &App, between: (&str, &str), names: &KeyNames) -> Result<Option<Terms>, RpcError> {
    let options = Controllers::of(app.core()).options.borrow().clone();
    let algorithms = Algorithms { hashes: options.dhchap_digests, groups: options.dhchap_dhgroups };
    keyring::dhchap_params(app, between, (names.dhchap_key.as_deref(), names.dhchap_ctrlr_key.as_deref()), algorithms)
}

fn attached(app: &App, name: &str) -> Result<Vec<Rc<Ctrl>>, RpcError> {
    let mut paths = Controllers::of(app.core()).paths(name);
    paths.retain(|ctrl| ctrl.is_attached());
    if paths.is_empty() { Err(RpcError::errno(libc::ENODEV)) } else { Ok(paths) }
}

async fn set_keys(app: &App, SetKeys { name, dhchap_key, dhchap_ctrlr_key }: SetKeys) -> RpcResult {
    let names = KeyNames { dhchap_key, dhchap_ctrlr_key };
    for ctrl in attached(app, &name)? {
        set_keys_of(app, &ctrl, names.clone()).await?;
    }
    Ok(json!(true))
}

async fn set_keys_of(app: &App, ctrl: &Ctrl, names: KeyNames) -> Result<(), RpcError> {
    // A queue supports only one authentication transaction at a time.
    if ctrl.controller().is_some_and(|controller| controller.is_authenticating()) {
        return Err(RpcError::errno(libc::EBUSY));
    }
    let params = &ctrl.params;
    let terms = terms(app, (&params.hostnqn, &params.subnqn), &names)?;
    let (former_names, former_terms) = params.keys.set(names, terms);
    let Some(controller) = ctrl.controller().filter(|_| ctrl.state() == State::Enabled) else { return Ok(()) };
    let Err(error) = controller.authenticate(app.core()).await else { return Ok(()) };
    tracing::warn!(controller = ctrl.shared.name, %error, "authentication with the new keys failed; restoring the previous keys");
    params.keys.set(former_names, former_terms);
    Err(RpcError::errno(if matches!(error, HostError::Authentication(_)) { libc::EACCES } else { libc::EIO }))
}
