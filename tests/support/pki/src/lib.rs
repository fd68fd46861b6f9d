//! A certificate authority (CA) for tests.

use std::path::{Path, PathBuf};

use addax_listener::tls::TlsConfig;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, Error, IsCa, KeyPair};

/// A self-signed CA.
pub struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    /// Generates a CA with a new key.
    pub fn generate() -> Result<Self, Error> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate()?).map(Self)
    }

    /// Returns the certificate of the CA.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for a new key.
    pub fn issue(&self, params: &CertificateParams) -> Result<TlsConfig, Error> {
        let key = KeyPair::generate()?;
        let cert_pem = params.signed_by(&key, &self.0)?.pem();
        Ok(TlsConfig { ca_pem: self.0.pem(), cert_pem, key_pem: key.serialize_pem(), require_client_certificate: true })
    }
}

/// Writes the PEM files `ca`, `cert` and `key` to `directory`, and returns their paths in that order.
pub fn write(tls: &TlsConfig, directory: &Path) -> std::io::Result<[PathBuf; 3]> {
    std::fs::create_dir_all(directory)?;
    let paths = ["ca", "cert", "key"].map(|name| directory.join(name));
    for (path, pem) in paths.iter().zip([&tls.ca_pem, &tls.cert_pem, &tls.key_pem]) {
        std::fs::write(path, pem)?;
    }
    Ok(paths)
}
