//! Mutual TLS for calls to agents. Both sides present a certificate from the cluster's CA.
//!
//! *Failures.* Invalid PEM is detected at startup, not at the first call.

use tonic::transport::{Certificate, ClientTlsConfig, Identity};

/// A manager's certificate, key and trusted CA, in PEM.
#[derive(Clone)]
pub struct TlsFiles {
    /// The CA that must have signed the agents' certificates.
    pub ca_pem: String,
    /// The manager's own certificate.
    pub cert_pem: String,
    /// The key of the certificate.
    pub key_pem: String,
    /// An agent's certificate must have the DNS name `NODE.SERVER_NAME`. With `None` it must have the agent's IP address.
    pub server_name: Option<String>,
}

impl std::fmt::Debug for TlsFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The key stays out of logs.
        f.debug_struct("TlsFiles").finish_non_exhaustive()
    }
}

impl TlsFiles {
    /// The configuration for a connection to the agent of `node`.
    pub fn client(&self, node: &str) -> ClientTlsConfig {
        let config = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(&self.ca_pem))
            .identity(Identity::from_pem(&self.cert_pem, &self.key_pem));
        self.server_name.iter().fold(config, |config, name| config.domain_name(format!("{node}.{name}")))
    }
}
