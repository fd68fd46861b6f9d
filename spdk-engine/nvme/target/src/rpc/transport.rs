//! Transport and target-wide options.

use engine_app::rpc::params::{decode, decode_relaxed, invalid_parameters, unsupported};
use engine_app::rpc::{Methods, RpcError, When};
use engine_rpc::method;
use nvme_auth::{Algorithms, Group, Hash};
use serde::Deserialize;
use serde_json::{Value, json};

use super::named_target;
use crate::options::TransportOptions;

#[derive(Deserialize)]
struct Create {
    trtype: String,
    tgt_name: Option<String>,
    #[serde(flatten)]
    options: TransportOptions,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Get {
    trtype: Option<String>,
    tgt_name: Option<String>,
}

/// Parameters of `nvmf_set_config`. Most configure features that this target lacks, such as passthrough to local drives
/// and poll group masks. They are stored and included in the saved configuration.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SetConfig {
    #[serde(rename = "acceptor_poll_rate")]
    _acceptor_poll_rate: Option<u32>,
    #[serde(rename = "admin_cmd_passthru")]
    _admin_cmd_passthru: Option<Value>,
    #[serde(rename = "poll_groups_mask")]
    _poll_groups_mask: Option<String>,
    #[serde(rename = "discovery_filter")]
    _discovery_filter: Option<Value>,
    #[serde(rename = "discovery_filters")]
    _discovery_filters: Option<Value>,
    #[serde(rename = "dup_host_policy")]
    _dup_host_policy: Option<Value>,
    dhchap_digests: Option<Vec<Hash>>,
    dhchap_dhgroups: Option<Vec<Group>>,
}

/// Options of `nvmf_set_config` that are accepted only with SPDK's default value.
const UNSUPPORTED_CONFIG: [(&str, &str); 3] =
    [("discovery_filter", "match_any"), ("discovery_filters", "match_any"), ("dup_host_policy", "allow")];

/// Whether a value, or each element of a list, is the default.
fn is_default(value: &Value, default: &str) -> bool {
    value.as_array().map_or(value == default, |list| list.iter().all(|element| element == default))
}

pub fn register(methods: &mut Methods) {
    methods.add(method::nvmf_create_transport.name, When::Runtime, |app, params| async move {
        let Create { trtype, tgt_name, options } = decode_relaxed(params, invalid_parameters)?;
        let target = named_target(&app, tgt_name.as_deref())?;
        if !trtype.eq_ignore_ascii_case("tcp") {
            return Err(RpcError::invalid_params(format!("Invalid transport type '{trtype}'")));
        }
        if target.transport().is_some() {
            return Err(RpcError::internal("Transport type 'TCP' already exists"));
        }
        if !options.is_valid(app.core().pool().max_len()) {
            tracing::warn!(?options, "invalid transport options");
            return Err(RpcError::internal("Failed to create transport."));
        }
        target.set_transport(options);
        Ok(json!(true))
    });
    methods.add(method::nvmf_get_transports.name, When::Runtime, |app, params| async move {
        let Get { trtype, tgt_name } = decode(params, invalid_parameters)?;
        let target = named_target(&app, tgt_name.as_deref())?;
        let transport = target.transport();
        match trtype {
            Some(name) if !name.eq_ignore_ascii_case("tcp") || transport.is_none() => {
                Err(RpcError::errno(libc::ENODEV))
            }
            _ => Ok(transport.iter().map(TransportOptions::to_json).collect()),
        }
    });
    methods.add("nvmf_set_config", When::Startup, |app, params| async move {
        let value = params.clone().unwrap_or_else(|| json!({}));
        for (option, default) in UNSUPPORTED_CONFIG {
            if let Some(given) = value.get(option).filter(|given| !is_default(given, default)) {
                return Err(unsupported(option, given));
            }
        }
        let config: SetConfig = decode(params, invalid_parameters)?;
        let target = named_target(&app, None)?;
        target.dhchap.replace(Algorithms {
            hashes: config.dhchap_digests.unwrap_or(Hash::ALL.into()),
            groups: config.dhchap_dhgroups.unwrap_or(Group::ALL.into()),
        });
        target.set_config(value);
        Ok(json!(true))
    });
    methods.add("addax_nvmf_set_limits", When::Always, |app, params| async move {
        let limits = serde_json::from_value(params.unwrap_or_else(|| json!({})));
        named_target(&app, None)?.limits.set(limits.map_err(|error| RpcError::invalid_params(error.to_string()))?);
        Ok(json!(true))
    });
    methods.add("addax_nvmf_get_limits", When::Always, |app, _| async move {
        Ok(json!(named_target(&app, None)?.limits.get()))
    });
}
