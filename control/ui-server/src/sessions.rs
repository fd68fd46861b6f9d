//! Sessions of the web UI.
//!
//! The server exchanges the [one-time code](codes) of a login link for a session token. A Kubernetes token is its own
//! session token.
//!
//! *Invariants.* At most [`SESSIONS_MAX`] sessions exist; a new one replaces the one that expires first.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use addax_standalone::codes::{self, digest};
use anyhow::Result;
use jiff::Timestamp;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use kube::api::PostParams;
use kube::config::AuthInfo;
use kube::{Api, Client};
use serde::{Deserialize, Serialize};

const SESSIONS_MAX: usize = 256;
const PURPOSE: &str = "login";
const CODE_LIFETIME_SECONDS: u64 = 600;
const LINK_SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Time for which the user of a Kubernetes token is cached. The API server still checks the token of every request.
const TOKEN_SESSION_LIFETIME: Duration = Duration::from_secs(60);

/// How users log in.
pub enum Login {
    /// With a code from `directory`. All sessions use `client`, which has the credentials of `kubeconfig`.
    Link { client: Client, kubeconfig: PathBuf, directory: PathBuf },
    /// With a token for the API server of this configuration.
    Token(Box<kube::Config>),
}

/// An authenticated user.
#[derive(Clone)]
pub struct Session {
    pub user: String,
    pub read_only: bool,
    /// A client with the user's permissions.
    pub client: Client,
    expires: Instant,
}

/// The session that a login code grants.
#[derive(Serialize, Deserialize)]
struct Grant {
    user: String,
    read_only: bool,
}

/// Creates a login code in `directory` for the user who runs this process.
pub fn create_code(directory: &Path, read_only: bool) -> Result<String> {
    let user = ["SUDO_USER", "USER"].iter().find_map(|name| std::env::var(name).ok());
    let user = user.unwrap_or_else(|| format!("uid {}", nix::unistd::geteuid()));
    codes::create(directory, PURPOSE, CODE_LIFETIME_SECONDS, Grant { user, read_only })
}

/// The sessions of one server, by the digest of their token.
pub struct Sessions {
    pub login: Login,
    open: Mutex<HashMap<String, Session>>,
}

impl Sessions {
    pub fn new(login: Login) -> Self {
        Self { login, open: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Session>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn insert(&self, token: &str, session: Session) {
        let mut open = self.lock();
        open.retain(|_, session| session.expires > Instant::now());
        let first = open.iter().min_by_key(|(_, session)| session.expires).map(|(key, _)| key.clone());
        if let Some(key) = first.filter(|_| open.len() >= SESSIONS_MAX) {
            open.remove(&key);
        }
        open.insert(digest(token), session);
    }

    /// Exchanges a code for a session token. Returns the token and its user, or `None` if the code is not valid.
    pub fn log_in(&self, code: &str) -> Option<(String, String)> {
        let Login::Link { client, directory, .. } = &self.login else { return None };
        let Grant { user, read_only } = codes::claim(directory, PURPOSE, code, Timestamp::now())?;
        let token = codes::random();
        let expires = Instant::now() + LINK_SESSION_LIFETIME;
        self.insert(&token, Session { user: user.clone(), read_only, client: client.clone(), expires });
        Some((token, user))
    }

    pub fn log_out(&self, token: &str) {
        self.lock().remove(&digest(token));
    }

    /// Returns the session of a token, or `None` if the token is not valid. Fails if the API server cannot check it.
    pub async fn find(&self, token: &str) -> kube::Result<Option<Session>> {
        let cached = self.lock().get(&digest(token)).filter(|session| session.expires > Instant::now()).cloned();
        let (None, Login::Token(config)) = (&cached, &self.login) else { return Ok(cached) };
        let mut config = kube::Config::clone(config);
        config.auth_info = AuthInfo { token: Some(token.to_owned().into()), ..AuthInfo::default() };
        config.default_retry = false;
        let client = Client::try_from(config)?;
        let reviews = Api::<SelfSubjectReview>::all(client.clone());
        let user = match reviews.create(&PostParams::default(), &SelfSubjectReview::default()).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 401 | 403) => None,
            review => review?.status.and_then(|status| status.user_info?.username),
        };
        let Some(user) = user.filter(|user| user != "system:anonymous") else { return Ok(None) };
        let session = Session { user, read_only: false, client, expires: Instant::now() + TOKEN_SESSION_LIFETIME };
        self.insert(token, session.clone());
        Ok(Some(session))
    }
}
