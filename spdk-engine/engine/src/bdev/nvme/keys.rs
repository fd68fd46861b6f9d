//! The DH-HMAC-CHAP keys and the TLS key of an attached controller. They are loaded once, when it is attached.

use engine_app::rpc::RpcError;
use engine_app::{App, keyring};
use nvme_auth::Algorithms;
use nvme_transport::keys::{HostKeys, KeyNames};

use super::options::{Attach, Options};

/// Loads the keys that an attach request names, for a pair of host and subsystem.
pub fn of_attach(app: &App, request: &Attach, options: &Options, between: (&str, &str)) -> Result<HostKeys, RpcError> {
    let names = KeyNames { dhchap_key: request.dhchap_key.clone(), dhchap_ctrlr_key: request.dhchap_ctrlr_key.clone() };
    if request.addax_concatenate && (request.dhchap_key.is_none() || request.psk.is_some()) {
        return Err(RpcError::invalid_params(
            "addax_concatenate true: allowed only with a dhchap_key, and without a psk",
        ));
    }
    let keys = HostKeys::default();
    let algorithms = Algorithms { hashes: options.dhchap_digests.clone(), groups: options.dhchap_dhgroups.clone() };
    let key_names = (names.dhchap_key.as_deref(), names.dhchap_ctrlr_key.as_deref());
    let terms = keyring::dhchap_params(app, between, key_names, algorithms)?;
    keys.set(names, terms);
    keys.set_concatenates(request.addax_concatenate);
    keys.set_psk(keyring::psk(app, between, request.psk.as_deref())?);
    Ok(keys)
}
