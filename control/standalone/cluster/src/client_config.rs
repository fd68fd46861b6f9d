//! Turns a kubeconfig into the configuration of an API client, and selects its proxy.
//!
//! The choice of `kube` is not used. Version 5.0 compares `NO_PROXY` with the proxy instead of the server, and rejects
//! a kubeconfig if that variable has an empty entry.
//!
//! *Invariants.* The environment never affects a connection to Addax's own API servers. A `proxy-url` in the kubeconfig
//! always applies.

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use kube::Config;
use kube::config::{Cluster, KubeConfigOptions, Kubeconfig, KubeconfigError};
use rustls::pki_types::{CertificateDer, pem::PemObject};

use crate::kubeconfig;

/// Returns the client configuration of a kubeconfig's current context.
pub async fn config_of(source: Kubeconfig) -> Result<Config> {
    let mut config = match Config::from_custom_kubeconfig(source.clone(), &KubeConfigOptions::default()).await {
        Err(KubeconfigError::ParseNoProxy(_) | KubeconfigError::ParseProxyUrl(_)) => {
            without_proxy(&source).context("cannot load the current context of the kubeconfig")?
        }
        result => result?,
    };
    let explicit = current(&source).and_then(|(_, cluster)| cluster.proxy_url.clone()).filter(|url| !url.is_empty());
    let is_foreign = kubeconfig::servers(&source).is_empty();
    let proxy = explicit.or_else(|| addax_proxy::for_url(&config.cluster_url.to_string()).filter(|_| is_foreign));
    let proxy = proxy.map(|url| url.parse::<http::Uri>()).transpose();
    config.proxy_url = proxy.context("the proxy for the API server must be a URL such as http://proxy:3128")?;
    Ok(config)
}

fn current(source: &Kubeconfig) -> Option<(&kube::config::Context, &Cluster)> {
    let context = source.contexts.iter().find(|context| Some(&context.name) == source.current_context.as_ref())?;
    let context = context.context.as_ref()?;
    Some((context, source.clusters.iter().find(|cluster| cluster.name == context.cluster)?.cluster.as_ref()?))
}

/// Loads a kubeconfig that `kube` has rejected only because of the proxy variables.
fn without_proxy(source: &Kubeconfig) -> Option<Config> {
    let (context, cluster) = current(source)?;
    let mut config = Config::new(cluster.server.as_ref()?.parse().ok()?);
    let ca = match (&cluster.certificate_authority_data, &cluster.certificate_authority) {
        (Some(data), _) => Some(BASE64_STANDARD.decode(data).ok()?),
        (None, Some(path)) => Some(std::fs::read(path).ok()?),
        (None, None) => None,
    };
    config.root_cert = ca.map(|pem| CertificateDer::pem_slice_iter(&pem).flatten().map(|der| der.to_vec()).collect());
    config.accept_invalid_certs = cluster.insecure_skip_tls_verify.unwrap_or_default();
    config.tls_server_name.clone_from(&cluster.tls_server_name);
    config.default_namespace = context.namespace.clone().unwrap_or(config.default_namespace);
    let user = source.auth_infos.iter().find(|user| Some(&user.name) == context.user.as_ref());
    config.auth_info = user.and_then(|user| user.auth_info.clone()).unwrap_or_default();
    if let Some(exec) = config.auth_info.exec.as_mut().filter(|exec| exec.provide_cluster_info) {
        exec.cluster = Some(cluster.try_into().ok()?);
    }
    Some(config)
}
