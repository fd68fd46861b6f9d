//! The credentials service, which delivers certificates and host keys to nodes, and the CA behind it.
//!
//! *Invariants.* A request's body is not read before its token has passed a TokenReview. The token alone determines the names in a
//! certificate. Host keys are returned only if the caller's node needs them at the time of the response.
//!
//! *Failures.* Connections are closed until the CA has been loaded. Clients retry, and use what they have stored in the meantime.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use addax_api::kubernetes::{CA, csi_secret_name};
use addax_api::name::{engine_name, validate_volume_name};
use addax_api::{Engine, NAMESPACE, Volume, VolumeAttachment};
use addax_credentials::client::{ENTRY_ADDRESS, ENTRY_CA, TOKEN_AUDIENCE};
use addax_credentials::host_keys::{KeySource, REQUEST_TIMEOUT, needed_on_node};
use addax_credentials::tls::AgentTls;
use addax_credentials::validity::{LIFETIME, cluster_time};
use addax_credentials::{AGENT_DNS_NAME, CONTROLLER_DNS_NAME, Error, Identity};
use addax_listener::Handshake;
use addax_listener::http::serve_connection;
use addax_listener::tls::TlsConfig;
use addax_proto::credentials_v1::credentials_server::{Credentials, CredentialsServer};
use addax_proto::credentials_v1::{GetHostSecretRequest, IssueCertificateRequest, IssueCertificateResponse};
use addax_proto::engine_v1::HostSecret;
use axum::extract::State;
use axum::middleware::{Next, from_fn_with_state};
use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::TokenReview;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, PublicKeyData, SubjectPublicKeyInfo};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::certificate::{BACKDATE, Entries, renew};

/// The Secret that holds the CA of the nodes. The ConfigMap [`CA`] publishes its certificates.
pub(super) const CA_SECRET: &str = "addax-node";
/// Maximum number of authenticated connections. A node has three, and more if it needs over 1,000 Secrets.
const CONNECTIONS_MAX: usize = 8192;
/// Delay of the response to an invalid token. It limits the TokenReviews that one connection can cause.
const REJECTION_DELAY: Duration = Duration::from_secs(1);
/// The claim of a bound token that names the node of its pod.
const NODE_CLAIM: &str = "authentication.kubernetes.io/node-name";

/// The service. Clones share the CA.
#[derive(Clone)]
pub(super) struct Service {
    client: Client,
    ca: watch::Sender<Option<(Entries, TlsAcceptor)>>,
}

/// The state of one connection.
#[derive(Clone)]
struct Connection {
    handshake: Handshake,
    /// Has one permit, so that a connection has at most one TokenReview in flight.
    reviews: Arc<Semaphore>,
}

fn sign(
    ca: &Entries,
    mut params: CertificateParams,
    key: &impl PublicKeyData,
    now: Timestamp,
) -> Result<String, Error> {
    let (ca_cert, ca_key) = ca.pair("tls");
    params.not_before = std::time::SystemTime::from(now.checked_sub(BACKDATE)?).into();
    params.not_after = std::time::SystemTime::from(now.checked_add(LIFETIME)?).into();
    Ok(params.signed_by(key, &Issuer::from_ca_cert_pem(&ca_cert, KeyPair::from_pem(&ca_key)?)?)?.pem())
}

/// Issues an administrator's certificate for calls to agents. Returns `None` if the cluster controller has no CA.
///
/// # Errors
/// When the client may not read the Secret of the CA, or the Secret is invalid.
pub async fn admin_tls(client: &Client) -> Result<Option<AgentTls>, Error> {
    let secret = Api::<Secret>::namespaced(client.clone(), NAMESPACE).get_opt(CA_SECRET).await?;
    let Some(ca) = secret.and_then(|secret| secret.data).map(Entries) else { return Ok(None) };
    let now = cluster_time(client).await?;
    let key = KeyPair::generate()?;
    Ok(Some(AgentTls {
        ca_pem: ca.trusted(),
        cert_pem: sign(&ca, Identity::Admin.certificate_params()?, &key, now)?,
        key_pem: key.serialize_pem(),
        server_name: Some(AGENT_DNS_NAME.to_owned()),
    }))
}

fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

impl Service {
    pub(super) fn new(client: Client) -> Self {
        Self { client, ca: watch::Sender::new(None) }
    }

    /// Creates or rotates the CA if that is due, and publishes its bundle and `address`. Renews `client_tls`.
    pub(super) async fn reconcile(
        &self,
        address: SocketAddr,
        client_tls: &watch::Sender<Option<AgentTls>>,
    ) -> Result<(), Error> {
        let ca = renew(&self.client, CA_SECRET, &[]).await?;
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new([CONTROLLER_DNS_NAME.to_owned()])?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let now = cluster_time(&self.client).await?;
        let certificate = sign(&ca, params, &key, now)?;
        // No node has this name, so agents grant only what they grant to the manager of another node.
        let as_manager = Identity::Manager(CONTROLLER_DNS_NAME.to_owned()).certificate_params()?;
        client_tls.send_replace(Some(AgentTls {
            ca_pem: ca.trusted(),
            cert_pem: sign(&ca, as_manager, &key, now)?,
            key_pem: key.serialize_pem(),
            server_name: Some(AGENT_DNS_NAME.to_owned()),
        }));
        let data = json!({ENTRY_CA: ca.trusted(), ENTRY_ADDRESS: address.to_string()});
        // Nodes request a certificate as soon as the ConfigMap changes, so the new CA must be in use first.
        self.ca.send_replace(Some((ca, TlsConfig::anonymous(certificate, key.serialize_pem()).acceptor()?)));
        let config_maps = Api::<ConfigMap>::namespaced(self.client.clone(), NAMESPACE);
        if config_maps.get_opt(CA).await?.is_none_or(|found| json!(found.data) != data) {
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": CA}, "data": data});
            config_maps.patch(CA, &PatchParams::apply(CONTROLLER_DNS_NAME).force(), &Patch::Apply(object)).await?;
        }
        Ok(())
    }

    /// Serves until the future is dropped.
    pub(super) async fn serve(&self, listener: TcpListener) {
        let router = Routes::new(CredentialsServer::new(self.clone())).into_axum_router();
        let router = router.layer(from_fn_with_state(self.client.clone(), authenticate));
        addax_listener::serve(listener, CONNECTIONS_MAX, &CancellationToken::new(), |stream, handshake| {
            let tls = self.ca.borrow().as_ref().map(|(_, tls)| tls.clone());
            let router = router.clone();
            let connection = Connection { handshake, reviews: Arc::new(Semaphore::new(1)) };
            async move {
                let stream = tls.ok_or("the CA is not loaded yet")?.accept(stream).await?;
                let prepare = move |extensions: &mut http::Extensions| drop(extensions.insert(connection.clone()));
                serve_connection(stream, router, &CancellationToken::new(), prepare).await
            }
        })
        .await;
    }

    async fn authorize(&self, caller: &Identity, request: &GetHostSecretRequest) -> Result<(), Status> {
        let GetHostSecretRequest { name, volume, .. } = request;
        let is_needed = match caller.managed_node() {
            Some(node) if [false, true].into_iter().any(|tls| *name == csi_secret_name(node, tls)) => true,
            Some(node) if validate_volume_name(volume).is_ok() => {
                let engines = Api::<Engine>::namespaced(self.client.clone(), NAMESPACE);
                let client = &self.client;
                let volumes = Api::<Volume>::namespaced(client.clone(), NAMESPACE);
                let attachments = Api::<VolumeAttachment>::namespaced(client.clone(), NAMESPACE);
                let read = async {
                    let engine = engine_name(volume);
                    tokio::try_join!(engines.get_opt(&engine), volumes.get_opt(volume), attachments.get_opt(volume))
                };
                let (engine, volume, attachment) =
                    timeout(REQUEST_TIMEOUT, read).await.map_err(unavailable)?.map_err(unavailable)?;
                needed_on_node(node, engine.as_ref(), volume.as_ref(), attachment.as_ref()).any(|needed| needed == name)
            }
            _ => false,
        };
        let denied =
            || format!("{caller} may not read Secret {name:?}: volume {volume:?} does not use it on that node");
        is_needed.then_some(()).ok_or_else(|| Status::permission_denied(denied()))
    }
}

async fn review(client: Client, token: &str) -> Result<Identity, Status> {
    let review = json!({"spec": {"token": token, "audiences": [TOKEN_AUDIENCE]}});
    let reviews = Api::<TokenReview>::all(client);
    let review = serde_json::from_value(review).map_err(unavailable)?;
    let review = timeout(REQUEST_TIMEOUT, reviews.create(&PostParams::default(), &review)).await;
    let status = review.map_err(unavailable)?.map_err(unavailable)?.status.unwrap_or_default();
    // An authenticator that ignores audiences reports the API server's own, so the audience is checked again.
    let is_valid =
        status.authenticated == Some(true) && status.audiences.iter().flatten().any(|found| found == TOKEN_AUDIENCE);
    let identity = status.user.filter(|_| is_valid).and_then(|user| {
        let node = user.extra.as_ref().and_then(|extra| extra.get(NODE_CLAIM)?.first());
        Identity::from_service_account(user.username.as_ref()?, node.map(String::as_str))
    });
    identity.ok_or_else(|| {
        Status::unauthenticated(format!(
            "the token is invalid; use one of an Addax service account with audience {TOKEN_AUDIENCE}, bound to a pod"
        ))
    })
}

/// Adds the caller's [`Identity`] to the request, or rejects it.
async fn authenticate(
    State(client): State<Client>,
    mut request: axum::extract::Request,
    next: Next,
) -> axum::response::Response {
    let Some(connection) = request.extensions().get::<Connection>().cloned() else {
        return Status::internal("the request has no connection").into_http();
    };
    let header = request.headers().get(http::header::AUTHORIZATION).and_then(|header| header.to_str().ok());
    let token = header.and_then(|header| header.strip_prefix("Bearer ")).unwrap_or("none").to_owned();
    let permit = connection.reviews.acquire().await;
    match review(client, &token).await {
        Ok(identity) => {
            drop(permit);
            connection.handshake.complete();
            request.extensions_mut().insert(identity);
            next.run(request).await
        }
        Err(status) => {
            tokio::time::sleep(REJECTION_DELAY).await;
            status.into_http()
        }
    }
}

fn caller<T>(request: &Request<T>) -> Result<&Identity, Status> {
    request.extensions().get().ok_or_else(|| Status::internal("the request was not authenticated"))
}

#[tonic::async_trait]
impl Credentials for Service {
    async fn issue_certificate(
        &self,
        request: Request<IssueCertificateRequest>,
    ) -> Result<Response<IssueCertificateResponse>, Status> {
        let caller = caller(&request)?;
        let key = SubjectPublicKeyInfo::from_pem(&request.get_ref().public_key_pem);
        let key =
            key.map_err(|error| Status::invalid_argument(format!("public_key_pem is not a public key: {error}")))?;
        let now =
            timeout(REQUEST_TIMEOUT, cluster_time(&self.client)).await.map_err(unavailable)?.map_err(unavailable)?;
        let (ca, _) = self.ca.borrow().clone().ok_or_else(|| unavailable("the CA is not loaded yet"))?;
        let certificate_pem =
            sign(&ca, caller.certificate_params().map_err(unavailable)?, &key, now).map_err(unavailable)?;
        tracing::info!(%caller, "issued a certificate");
        Ok(Response::new(IssueCertificateResponse { certificate_pem, ca_bundle_pem: ca.trusted() }))
    }

    async fn get_host_secret(&self, request: Request<GetHostSecretRequest>) -> Result<Response<HostSecret>, Status> {
        let caller = caller(&request)?;
        let message = request.get_ref();
        let secrets = KeySource::Secrets(self.client.clone());
        let known = message.known_version.as_deref();
        if let Identity::CsiNode(node) = caller
            && let Some(tls) = [false, true].into_iter().find(|tls| message.name == csi_secret_name(node, *tls))
        {
            return secrets.get_for_csi_node(node, tls, known).await.map(Response::new).map_err(unavailable);
        }
        self.authorize(caller, message).await?;
        let secret = secrets.get(&message.name, &message.volume, known).await.map_err(unavailable)?;
        // The volume may have left the node during a long poll, and keys that were rotated afterwards must not follow it.
        if known.is_some() {
            self.authorize(caller, message).await?;
        }
        Ok(Response::new(secret))
    }
}
