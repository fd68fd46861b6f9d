//! A test CA and one certificate that both client and server present.

use addax_manager::AgentTls;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose};
use tonic::transport::{Certificate, Identity, ServerTlsConfig};

/// Generates a new CA and a certificate signed by it.
pub fn certificates() -> anyhow::Result<AgentTls> {
    let mut params = CertificateParams::new(["127.0.0.1", "addax-metrics.addax-system.svc"].map(str::to_owned))?;
    params.distinguished_name.push(rcgen::DnType::CommonName, "addax:admin");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let tls = test_pki::Ca::generate()?.issue(&params)?;
    Ok(AgentTls { ca_pem: tls.ca_pem, cert_pem: tls.cert_pem, key_pem: tls.key_pem, server_name: None })
}

/// Returns a server configuration that requires client certificates signed by the CA.
pub fn server(files: &AgentTls) -> ServerTlsConfig {
    ServerTlsConfig::new()
        .identity(Identity::from_pem(&files.cert_pem, &files.key_pem))
        .client_ca_root(Certificate::from_pem(&files.ca_pem))
}
