//! Server-side TLS, with optional client certificates.

use std::{path::Path, sync::Arc};

use rustls::{
    RootCertStore, ServerConfig,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::WebPkiClientVerifier,
};
use tokio_rustls::TlsAcceptor;

/// Certificates and keys in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct TlsConfig {
    /// The CAs that sign client certificates; empty if clients are not authenticated.
    pub ca_pem: String,
    /// The server's certificate, followed by any intermediate ones.
    pub cert_pem: String,
    /// The server's private key.
    pub key_pem: String,
    /// Whether clients must present a certificate.
    pub require_client_certificate: bool,
}

impl std::fmt::Debug for TlsConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The key stays out of logs.
        f.debug_struct("TlsConfig")
            .field("require_client_certificate", &self.require_client_certificate)
            .finish_non_exhaustive()
    }
}

/// An invalid TLS configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A PEM text does not contain the expected item.
    #[error("{field} is not PEM of the expected kind: {source}")]
    Pem {
        /// `ca_pem`, `cert_pem` or `key_pem`.
        field: &'static str,
        /// The parser's error.
        source: rustls::pki_types::pem::Error,
    },
    /// The certificate or the key is invalid.
    #[error("certificates: {0}")]
    Rustls(#[from] rustls::Error),
    /// The CA is invalid.
    #[error("ca_pem: {0}")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

impl TlsConfig {
    /// The configuration of a server that does not authenticate its clients.
    pub fn anonymous(cert_pem: String, key_pem: String) -> Self {
        Self { ca_pem: String::new(), cert_pem, key_pem, require_client_certificate: false }
    }

    /// An acceptor for HTTP/1.1 and HTTP/2.
    ///
    /// # Errors
    /// Names the part that cannot be used.
    pub fn acceptor(&self) -> Result<TlsAcceptor, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let verifier = if self.ca_pem.is_empty() && !self.require_client_certificate {
            WebPkiClientVerifier::no_client_auth()
        } else {
            let mut roots = RootCertStore::empty();
            for certificate in certificates("ca_pem", &self.ca_pem)? {
                roots.add(certificate)?;
            }
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
            if self.require_client_certificate { verifier } else { verifier.allow_unauthenticated() }.build()?
        };
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes())
            .map_err(|source| TlsError::Pem { field: "key_pem", source })?;
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(certificates("cert_pem", &self.cert_pem)?, key)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Arc::new(config).into())
    }
}

/// Reads `tls.crt` and `tls.key` from a directory, and returns an acceptor that does not authenticate clients. Without a
/// directory, it returns `None`, which stands for plain HTTP.
///
/// # Errors
/// The certificate cannot be read or used.
pub fn acceptor_from(directory: Option<&Path>) -> Result<Option<TlsAcceptor>, crate::Error> {
    let Some(directory) = directory else { return Ok(None) };
    let read = |name| {
        let path = directory.join(name);
        std::fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))
    };
    Ok(Some(TlsConfig::anonymous(read("tls.crt")?, read("tls.key")?).acceptor()?))
}

fn certificates(field: &'static str, pem: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    match certificates {
        Ok(found) if found.is_empty() => {
            Err(TlsError::Pem { field, source: rustls::pki_types::pem::Error::NoItemsFound })
        }
        other => other.map_err(|source| TlsError::Pem { field, source }),
    }
}
