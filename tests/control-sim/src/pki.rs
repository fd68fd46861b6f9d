//! A test CA and one certificate that both client and server present.

use addax_manager::TlsFiles;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair};
use tonic::transport::{Certificate, Identity, ServerTlsConfig};

/// Generates a new CA and a certificate signed by it.
pub fn certificates() -> anyhow::Result<TlsFiles> {
    let mut params = CertificateParams::new(Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::new(["127.0.0.1", "addax-metrics.addax-system.svc"].map(str::to_owned))?;
    params.distinguished_name.push(rcgen::DnType::CommonName, "addax:admin");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let certificate = params.signed_by(&key, &authority)?;
    Ok(TlsFiles {
        ca_pem: authority.pem(),
        cert_pem: certificate.pem(),
        key_pem: key.serialize_pem(),
        server_name: None,
    })
}

/// Returns a server configuration that requires client certificates signed by the CA.
pub fn server(files: &TlsFiles) -> ServerTlsConfig {
    ServerTlsConfig::new()
        .identity(Identity::from_pem(&files.cert_pem, &files.key_pem))
        .client_ca_root(Certificate::from_pem(&files.ca_pem))
}
