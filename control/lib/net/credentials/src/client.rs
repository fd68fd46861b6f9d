//! The client of the cluster controller's credentials service.
//!
//! The ConfigMap `addax-ca` holds the controller's address and the CA bundle, so the client depends on neither DNS nor a Service.
//!
//! *Failures.* A failed request discards the connection; the next one reads the ConfigMap again. Stored certificates remain in use.

use std::convert::Infallible;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use addax_api::NAMESPACE;
use addax_api::kubernetes::CA;
use addax_proto::credentials_v1::credentials_client::CredentialsClient;
use addax_proto::credentials_v1::{GetHostSecretRequest, IssueCertificateRequest};
use addax_proto::engine_v1::HostSecret;
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::watch_object;
use kube::{Api, Client};
use rcgen::KeyPair;
use tokio::time::timeout;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Request, Response, Status};

use crate::host_keys::REQUEST_TIMEOUT;
use crate::tls::TlsFiles;
use crate::validity::{LIFETIME, cluster_time, is_valid_at};
use crate::{CONTROLLER_DNS_NAME, Error};

/// Entry of the ConfigMap that holds the CA bundle in PEM.
pub const ENTRY_CA: &str = "ca.crt";
/// Entry of the ConfigMap that holds the controller's address as `IP:PORT`.
pub const ENTRY_ADDRESS: &str = "address";
/// Audience of the tokens that the cluster controller accepts. The API server does not accept them.
pub const TOKEN_AUDIENCE: &str = "addax.io";

/// Interval at which the certificate's validity is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Delay after a failed renewal.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Deadline of connecting, and interval of the pings that detect a lost controller during a long poll.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A client of the cluster controller. Clones share one connection.
#[derive(Clone)]
pub struct ControllerClient {
    api: Client,
    token_file: PathBuf,
    address: Option<String>,
    /// The connection and its address.
    channel: Arc<Mutex<Option<(Channel, String)>>>,
}

impl ControllerClient {
    /// A client that authenticates with the token in `token_file`. `address` (`HOST:PORT`) overrides the published address.
    pub fn new(api: Client, token_file: PathBuf, address: Option<String>) -> Self {
        Self { api, token_file, address, channel: Arc::default() }
    }

    fn config_maps(&self) -> Api<ConfigMap> {
        Api::namespaced(self.api.clone(), NAMESPACE)
    }

    fn channel(&self) -> MutexGuard<'_, Option<(Channel, String)>> {
        self.channel.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The published CA bundle and address.
    async fn published(&self) -> Result<(String, String), Error> {
        let mut data = self.config_maps().get_opt(CA).await?.and_then(|found| found.data).unwrap_or_default();
        let published = data.remove(ENTRY_CA).zip(data.remove(ENTRY_ADDRESS));
        Ok(published.ok_or(format!("ConfigMap {CA} is empty; check that the cluster controller is running"))?)
    }

    async fn call<T, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        message: T,
        method: impl FnOnce(CredentialsClient<Channel>, Request<T>) -> F,
    ) -> Result<R, Error> {
        let cached = self.channel().clone();
        let (channel, address) = match cached {
            Some(cached) => cached,
            None => {
                let (ca, address) = self.published().await?;
                let address = self.address.clone().unwrap_or(address);
                let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca));
                let endpoint = Endpoint::from_shared(format!("https://{address}"))?
                    .tls_config(tls.domain_name(CONTROLLER_DNS_NAME))?
                    .connect_timeout(CONNECT_TIMEOUT)
                    .http2_keep_alive_interval(CONNECT_TIMEOUT);
                self.channel().get_or_insert_with(|| (endpoint.connect_lazy(), address)).clone()
            }
        };
        // The kubelet replaces the token before it expires, so it is read for each request.
        let token = tokio::fs::read_to_string(&self.token_file).await;
        let token = token.map_err(|error| format!("cannot read token {}: {error}", self.token_file.display()))?;
        let mut request = Request::new(message);
        request.metadata_mut().insert("authorization", format!("Bearer {}", token.trim()).parse()?);
        method(CredentialsClient::new(channel), request).await.map(Response::into_inner).map_err(|status| {
            if status.code() != Code::PermissionDenied {
                self.channel().take();
            }
            format!("request to the cluster controller at {address} failed ({:?}): {}", status.code(), status.message())
                .into()
        })
    }

    pub(crate) async fn host_secret(&self, request: GetHostSecretRequest) -> Result<HostSecret, Error> {
        self.call(request, |mut client, request| async move { client.get_host_secret(request).await }).await
    }

    /// Keeps a current certificate in `directory`, where [`TlsFiles::issued`] finds it, until the future is dropped.
    pub async fn keep_certificate(&self, directory: &Path) -> Infallible {
        let mut changes = std::pin::pin!(watch_object(self.config_maps(), CA).default_backoff());
        loop {
            let result = timeout(REQUEST_TIMEOUT, self.renew(directory)).await.unwrap_or_else(|late| Err(late.into()));
            if let Err(error) = &result {
                tracing::warn!(%error, "cannot obtain a certificate; retrying");
            }
            let _ = timeout(if result.is_ok() { CHECK_INTERVAL } else { RETRY_DELAY }, changes.next()).await;
        }
    }

    async fn renew(&self, directory: &Path) -> Result<(), Error> {
        let files = TlsFiles::issued(directory);
        let (ca, _) = self.published().await?;
        let now = cluster_time(&self.api).await?;
        let times = [now, now.checked_add(LIFETIME / 2)?];
        let is_current = |stored: addax_listener::tls::TlsConfig| {
            stored.ca_pem == ca && times.iter().all(|time| is_valid_at(&stored.cert_pem, *time))
        };
        if files.read().is_ok_and(is_current) {
            return Ok(());
        }
        let key = KeyPair::generate()?;
        let request = IssueCertificateRequest { public_key_pem: key.public_key_pem() };
        let issued =
            self.call(request, |mut client, request| async move { client.issue_certificate(request).await }).await?;
        // The bundle is written last: after a crash in between it differs from the published one, which repeats the renewal.
        replace(directory, &files.cert, &(issued.certificate_pem + &key.serialize_pem()))?;
        replace(directory, &files.ca, &issued.ca_bundle_pem)?;
        tracing::info!(directory = %directory.display(), "obtained a new certificate");
        Ok(())
    }
}

/// Atomically replaces `path`, a file in `directory`, with one of mode 0600.
///
/// # Errors
/// When the file cannot be written.
pub fn replace(directory: &Path, path: &Path, text: &str) -> Result<(), Error> {
    let write = || {
        std::os::unix::fs::DirBuilderExt::mode(std::fs::DirBuilder::new().recursive(true), 0o700).create(directory)?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        std::fs::File::open(directory)?.sync_all()
    };
    Ok(write().map_err(|error| format!("cannot write {}: {error}", path.display()))?)
}
