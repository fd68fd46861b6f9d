//! The certificate files of a component, and mutual TLS connections to agents.
//!
//! *Invariant.* A component that has certificates never accepts or opens a connection without TLS.

use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_listener::tls::TlsConfig;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::control_plane::{Channel, identified};
use crate::{AGENT_DNS_NAME, Error};

/// The paths of a component's PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA bundle.
    pub ca: PathBuf,
    /// The component's certificate.
    pub cert: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
    /// The DNS name that an agent's certificate must have. With `None` it must have the agent's IP address.
    pub server_name: Option<String>,
}

/// A PEM file cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {path}: {source}")]
pub struct TlsError {
    path: PathBuf,
    source: std::io::Error,
}

/// A channel to the agent at `HOST:PORT` that connects on demand. Every call needs its own deadline.
///
/// # Errors
/// When the address or the files cannot be used.
pub fn channel(agent: &str, tls: Option<&TlsFiles>, connect_timeout: Duration) -> Result<Channel, Error> {
    let scheme = if tls.is_some() { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{agent}"))?.connect_timeout(connect_timeout);
    let endpoint = match tls {
        Some(tls) => endpoint.tls_config(tls.client()?)?,
        None => endpoint,
    };
    Ok(identified(endpoint.connect_lazy()))
}

impl TlsFiles {
    /// The files `ca.crt`, `NAME.crt` and `NAME.key` in `directory`.
    pub fn named(directory: &Path, name: &str) -> Self {
        let file = |extension| directory.join(format!("{name}.{extension}"));
        Self { ca: directory.join("ca.crt"), cert: file("crt"), key: file("key"), server_name: None }
    }

    /// The files that hold a certificate from the cluster controller. The certificate and its key share one file, so that they are
    /// replaced atomically.
    pub fn issued(directory: &Path) -> Self {
        let both = directory.join("issued.pem");
        Self {
            ca: directory.join("ca.crt"),
            cert: both.clone(),
            key: both,
            server_name: Some(AGENT_DNS_NAME.to_owned()),
        }
    }

    /// The contents of the files, as the configuration of a server that requires client certificates.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub fn read(&self) -> Result<TlsConfig, TlsError> {
        let read =
            |path: &PathBuf| std::fs::read_to_string(path).map_err(|source| TlsError { path: path.clone(), source });
        let ca_pem = read(&self.ca)?;
        let cert_pem = read(&self.cert)?;
        let key_pem = read(&self.key)?;
        Ok(TlsConfig { ca_pem, cert_pem, key_pem, require_client_certificate: true })
    }

    /// The configuration of a client.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub fn client(&self) -> Result<ClientTlsConfig, TlsError> {
        let TlsConfig { ca_pem, cert_pem, key_pem, .. } = self.read()?;
        let config = ClientTlsConfig::new().identity(Identity::from_pem(cert_pem, key_pem));
        let config = config.ca_certificate(Certificate::from_pem(ca_pem));
        Ok(self.server_name.iter().fold(config, |config, name| config.domain_name(name)))
    }
}

/// The certificate, key and trusted CA with which a controller calls agents, in PEM.
#[derive(Clone)]
pub struct AgentTls {
    /// The CA that must have signed the agents' certificates.
    pub ca_pem: String,
    /// The controller's own certificate.
    pub cert_pem: String,
    /// The key of the certificate.
    pub key_pem: String,
    /// An agent's certificate must have the DNS name `NODE.SERVER_NAME`. With `None` it must have the agent's IP address.
    pub server_name: Option<String>,
}

impl std::fmt::Debug for AgentTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The key stays out of logs.
        f.debug_struct("AgentTls").finish_non_exhaustive()
    }
}

impl AgentTls {
    /// The configuration for a connection to the agent of `node`.
    pub fn client(&self, node: &str) -> ClientTlsConfig {
        let config = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(&self.ca_pem))
            .identity(Identity::from_pem(&self.cert_pem, &self.key_pem));
        self.server_name.iter().fold(config, |config, name| config.domain_name(format!("{node}.{name}")))
    }
}
