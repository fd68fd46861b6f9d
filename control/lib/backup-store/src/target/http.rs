//! The HTTP client of the `s3://` and `azblob://` targets: certificates, proxies and a check of listings.
//!
//! The client follows no redirects and makes no retries. It needs the system's CA certificates only for an `https://`
//! endpoint whose credentials contain no certificate.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::{NoProxy, Proxy};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};

use super::{Credentials, credential};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const SYSTEM_CERTIFICATES: &str = "/etc/ssl/certs/ca-certificates.crt";

#[derive(Clone, Debug)]
pub(super) struct Client(reqwest::Client);

impl Client {
    /// Creates a client. `certificate_key` is the key of `credentials` that holds additional CA certificates.
    pub(super) fn new(credentials: &Credentials, certificate_key: &str, uses_tls: bool) -> Result<Self, String> {
        // This fails only if the process already has a provider.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("addax/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never())
            .http1_only();
        let mut uses_tls = uses_tls;
        for key in ["HTTP_PROXY", "HTTPS_PROXY"] {
            let Some(url) = credential(credentials, key) else { continue };
            uses_tls |= url.starts_with("https:");
            let proxy = if key == "HTTP_PROXY" { Proxy::http(url) } else { Proxy::https(url) };
            // The error omits the value, which may contain a password.
            let proxy = proxy.map_err(|_| format!("{key} must be a URL such as http://proxy:3128"))?;
            builder = builder.proxy(proxy.no_proxy(credential(credentials, "NO_PROXY").and_then(NoProxy::from_string)));
        }
        if ["HTTP_PROXY", "HTTPS_PROXY"].iter().all(|key| credential(credentials, key).is_none()) {
            let direct = credential(credentials, "NO_PROXY").unwrap_or_default().to_owned();
            builder = builder.proxy(Proxy::custom(move |url| {
                addax_proxy::for_url(url.as_str()).filter(|_| !addax_proxy::is_listed(&direct, url))
            }));
        }
        builder = match credential(credentials, certificate_key) {
            Some(pem) => builder.tls_backend_preconfigured(
                tls_config(pem).map_err(|why| format!("{certificate_key} must contain PEM certificates: {why}"))?,
            ),
            None if uses_tls => builder,
            None => builder.tls_certs_only([]),
        };
        builder.build().map(Self).map_err(|error| {
            let cause = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
            format!("cannot set up TLS: {cause}; install CA certificates, or set {certificate_key}")
        })
    }
}

impl HttpConnector for Client {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let root = request.uri().query().unwrap_or_default().split('&').find_map(|parameter| match parameter {
            "list-type=2" => Some("ListBucketResult"),
            "comp=list" => Some("EnumerationResults"),
            _ => None,
        });
        let response = self.0.call(request).await?;
        let Some(root) = root.filter(|_| response.status().is_success()) else { return Ok(response) };
        // The library reads any other document, such as a web page or a list of buckets, as an empty listing.
        let (parts, body) = response.into_parts();
        let body = body.bytes().await?;
        if !body.windows(root.len()).any(|window| window == root.as_bytes()) {
            let text = "the response is not a listing of objects; check the endpoint and VIRTUAL_HOSTED_STYLE";
            return Err(HttpError::new(HttpErrorKind::Decode, std::io::Error::other(text)));
        }
        Ok(HttpResponse::from_parts(parts, body.into()))
    }
}

/// Trusts the certificates in `pem`, and those of the system if it has any.
fn tls_config(pem: &str) -> Result<rustls::ClientConfig, Box<dyn std::error::Error>> {
    let trusted = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    // The parser's error can quote the text, which may include a private key.
    let trusted = trusted.ok().filter(|trusted| !trusted.is_empty()).ok_or("none could be read")?;
    let mut roots = rustls::RootCertStore::empty();
    for certificate in &trusted {
        roots.add(certificate.clone())?;
    }
    roots.add_parsable_certificates(
        CertificateDer::pem_file_iter(SYSTEM_CERTIFICATES).into_iter().flatten().map_while(Result::ok),
    );
    let verifier = Verifier { standard: WebPkiServerVerifier::builder(Arc::new(roots)).build()?, trusted };
    let builder = rustls::ClientConfig::builder().dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    Ok(builder.with_no_client_auth())
}

/// Verifies servers as usual, but also accepts a trusted CA certificate as the server's own certificate.
///
/// `openssl req -x509` creates such self-signed certificates, and Longhorn accepts them.
#[derive(Debug)]
struct Verifier {
    standard: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.standard.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // The validity period is checked first, and has its own errors.
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(_)))
                if self.trusted.contains(certificate) =>
            {
                rustls::client::verify_server_name(&certificate.try_into()?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            other => other,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.standard.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.standard.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}
