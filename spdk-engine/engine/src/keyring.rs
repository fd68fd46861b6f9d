//! The keyring: names for keys that lie in files.
//!
//! *Invariants.* The bytes of a key are read when it is put to use, and held no longer than that use. A file that others than
//! its owner, who runs this process, may touch is refused: when it is added and again when it is read.
//!
//! *When things fail.* Errors are SPDK's errnos.

use std::cell::RefCell;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use engine_tls::Suite;
use nvme_auth::psk::{Psk, TlsKey};
use nvme_auth::{Algorithms, Concatenation, Hash, Secret, Terms};
use serde::Deserialize;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::app::App;
use crate::rpc::params::decode_relaxed;
use crate::rpc::{Methods, RpcError, RpcResult, When};

/// Permission bits of others than the owner.
const OTHERS: u32 = 0o077;
/// Bytes of a file with a key of NVMe.
const SECRET_BYTES_MAX: usize = 256;

#[derive(Default)]
struct Keyring(RefCell<Vec<FileKey>>);

struct FileKey {
    name: String,
    path: PathBuf,
}

/// Adds this module's methods.
pub fn register(m: &mut Methods) {
    m.add("keyring_file_add_key", When::Runtime, |app, p| async move { add(&app, p) });
    m.add("keyring_file_remove_key", When::Runtime, |app, p| async move { remove(&app, p) });
    m.add("keyring_get_keys", When::Runtime, |app, _| async move { Ok(get(&app)) });
    m.add_config("keyring", |app| {
        let keyring = app.module(Keyring::default);
        let keys = keyring.0.borrow();
        let params = |key: &FileKey| json!({ "name": key.name, "path": key.path.display().to_string() });
        keys.iter().map(|key| ("keyring_file_add_key".to_owned(), params(key))).collect()
    });
}

fn decode_error() -> RpcError {
    RpcError::invalid_params(nix::errno::Errno::EINVAL.desc())
}

#[derive(Deserialize)]
struct Add {
    name: String,
    path: PathBuf,
}

/// "key" and ":key" are the same key of the only keyring there is.
fn bare(name: &str) -> &str {
    name.split_once(':').map_or(name, |(_, rest)| rest)
}

fn add(app: &App, params: Option<Value>) -> RpcResult {
    let request: Add = decode_relaxed(params, decode_error)?;
    if request.name.find(':').is_some_and(|at| at > 0) {
        return Err(RpcError::errno(libc::EINVAL));
    }
    let keyring = app.module(Keyring::default);
    if keyring.0.borrow().iter().any(|key| bare(&key.name) == bare(&request.name)) {
        return Err(RpcError::errno(libc::EEXIST));
    }
    check(&request.path).map_err(RpcError::errno)?;
    keyring.0.borrow_mut().push(FileKey { name: request.name, path: request.path });
    Ok(json!(true))
}

/// Whether a file may hold a key.
fn check(path: &Path) -> Result<(), i32> {
    let refuse = |reason: &str, errno: i32| {
        tracing::error!(path = %path.display(), reason, "key file refused");
        Err(errno)
    };
    if !path.is_absolute() {
        return refuse("the path is not absolute", libc::EPERM);
    }
    let meta = match std::fs::metadata(path) {
        Ok(meta) => meta,
        Err(error) => return refuse(&error.to_string(), error.raw_os_error().unwrap_or(libc::EIO)),
    };
    if meta.mode() & OTHERS != 0 {
        return refuse("others than its owner may read or write it: its mode must be 0600 or less", libc::EPERM);
    }
    if meta.uid() != nix::unistd::getuid().as_raw() {
        return refuse("it belongs to another user", libc::EPERM);
    }
    Ok(())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Remove {
    name: String,
}

fn remove(app: &App, params: Option<Value>) -> RpcResult {
    let request: Remove = crate::rpc::params::decode(params, decode_error)?;
    let keyring = app.module(Keyring::default);
    let mut keys = keyring.0.borrow_mut();
    let at = keys.iter().position(|key| bare(&key.name) == bare(&request.name));
    keys.remove(at.ok_or_else(|| RpcError::errno(libc::ENOKEY))?);
    Ok(json!(true))
}

fn get(app: &App) -> Value {
    let keyring = app.module(Keyring::default);
    let keys = keyring.0.borrow();
    let shown = keys.iter().map(|key| {
        json!({ "name": key.name, "module": "keyring_file", "removed": false, "probed": false, "refcnt": 1,
            "path": key.path.display().to_string() })
    });
    shown.collect()
}

/// Names of the keys of DH-HMAC-CHAP.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct KeyNames {
    pub dhchap_key: Option<String>,
    pub dhchap_ctrlr_key: Option<String>,
}

/// The keys between one host and one subsystem, at either end; its clones, which queues on all cores have, see every change.
/// I/O never looks at them.
#[derive(Debug, Clone, Default)]
pub struct HostKeys {
    in_use: Arc<Mutex<InUse>>,
    /// At a host: the key that was generated for the association that has this clone.
    own: Option<Psk>,
}

/// Generated keys that a target keeps for one host: each of its controllers has one.
const GENERATED_MAX: usize = 32;

#[derive(Debug, Default)]
struct InUse {
    dhchap: (KeyNames, Option<Terms>),
    psk: Option<(String, Psk)>,
    /// At a host: whether each association begins by generating a key.
    concatenates: bool,
    /// At a target: what proofs by the present keys have generated, the latest first.
    generated: Vec<Psk>,
    /// At a target: the host ID with which the host last authenticated.
    host_id: Option<[u8; 16]>,
}

impl HostKeys {
    fn lock(&self) -> MutexGuard<'_, InUse> {
        self.in_use.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the keys of DH-HMAC-CHAP; gives the former ones. Keys that these have generated let nobody in any more.
    pub fn set(&self, names: KeyNames, terms: Option<Terms>) -> (KeyNames, Option<Terms>) {
        let mut keys = self.lock();
        keys.generated.clear();
        std::mem::replace(&mut keys.dhchap, (names, terms))
    }

    /// What the host has to prove now, if anything.
    pub fn terms(&self) -> Option<Terms> {
        self.lock().dhchap.1.clone()
    }

    /// Whether a key of DH-HMAC-CHAP or of TLS is configured.
    pub fn has_any(&self) -> bool {
        let keys = self.lock();
        keys.dhchap.1.is_some() || keys.psk.is_some()
    }

    /// Whether both belong to the same entry of an allow-list. A host that is removed and added again has a new entry.
    pub fn is_same_entry(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.in_use, &other.in_use)
    }

    /// The host ID with which the host last authenticated to this target.
    pub fn host_id(&self) -> Option<[u8; 16]> {
        self.lock().host_id
    }

    /// Records the host ID of a successful authentication.
    pub fn set_host_id(&self, id: [u8; 16]) {
        self.lock().host_id = Some(id);
    }

    /// Replaces the key of TLS, which comes with its name.
    pub fn set_psk(&self, psk: Option<(String, Psk)>) {
        self.lock().psk = psk;
    }

    /// What new connections are encrypted by, if they are.
    pub fn psk(&self) -> Option<Psk> {
        self.own.clone().or_else(|| self.lock().psk.as_ref().map(|(_, psk)| psk.clone()))
    }

    /// Has each association of a host begin by generating its key of TLS.
    pub fn set_concatenates(&self, concatenates: bool) {
        self.lock().concatenates = concatenates;
    }

    /// Whether a host has yet to generate the key of its association.
    pub fn is_to_generate(&self) -> bool {
        self.own.is_none() && self.lock().concatenates
    }

    /// The same keys, for the association of a host that has generated this one.
    #[must_use]
    pub fn with_generated(&self, psk: Psk) -> Self {
        Self { in_use: Arc::clone(&self.in_use), own: Some(psk) }
    }

    /// Whether these are the keys of such an association.
    pub fn has_generated(&self) -> bool {
        self.own.is_some()
    }

    /// Keeps at a target what a proof by this secret has generated, unless the host's secret is another one by now.
    pub fn keep_generated(&self, psk: Psk, by: &Secret) {
        let mut keys = self.lock();
        if keys.dhchap.1.as_ref().is_some_and(|terms| terms.host_secret == *by) {
            keys.generated.insert(0, psk);
            keys.generated.truncate(GENERATED_MAX);
        }
    }

    /// What a target takes in a handshake: the configured key, else those that were generated.
    pub fn accepted(&self) -> Vec<Psk> {
        self.psk().map_or_else(|| self.lock().generated.clone(), |psk| vec![psk])
    }

    /// `object` with the names of the keys of DH-HMAC-CHAP.
    pub fn named_in(&self, mut object: Value) -> Value {
        let names = self.lock().dhchap.0.clone();
        for (field, name) in [("dhchap_key", names.dhchap_key), ("dhchap_ctrlr_key", names.dhchap_ctrlr_key)] {
            if let Some(name) = name {
                object[field] = json!(name);
            }
        }
        object
    }

    /// `params` with the names of all keys.
    pub fn saved_in(&self, mut params: Value) -> Value {
        if let Some((name, _)) = &self.lock().psk {
            params["psk"] = json!(name);
        }
        if self.lock().concatenates {
            params["addax_concatenate"] = json!(true);
        }
        self.named_in(params)
    }
}

/// The key of TLS between a host and a subsystem with its name, by that name; none without one.
///
/// # Errors
/// Invalid parameters, with the field and what is wrong with it.
pub fn psk(app: &App, (hostnqn, subnqn): (&str, &str), name: Option<&str>) -> Result<Option<(String, Psk)>, RpcError> {
    let Some(name) = name else { return Ok(None) };
    if hostnqn.contains(' ') || subnqn.contains(' ') {
        return Err(refuse("psk", name, "allowed only between NQNs without spaces, which part them in an identity"));
    }
    Ok(Some((name.to_owned(), parsed(app, "psk", name, SECRET_BYTES_MAX, Psk::parse)?)))
}

/// A key of NVMe as TLS takes it.
#[must_use]
pub fn tls_key(TlsKey { identity, hash, bytes }: TlsKey) -> engine_tls::Key {
    let suite = if hash == Hash::Sha256 { Suite::Aes128GcmSha256 } else { Suite::Aes256GcmSha384 };
    engine_tls::Key { identity: identity.into_bytes(), suite, secret: bytes }
}

/// What `parse` makes of the key that the parameter `field` names, which has at most `most` bytes.
///
/// # Errors
/// Invalid parameters, with the field and what is wrong with it.
pub fn parsed<T, E: std::fmt::Display>(
    app: &App,
    field: &str,
    name: &str,
    most: usize,
    parse: impl FnOnce(&[u8]) -> Result<T, E>,
) -> Result<T, RpcError> {
    let text = read(app, name, most).map_err(|errno| refuse(field, name, &RpcError::errno(errno).message))?;
    parse(&text).map_err(|error| refuse(field, name, &error.to_string()))
}

fn refuse(field: &str, name: &str, why: &str) -> RpcError {
    RpcError::invalid_params(format!("Invalid parameters: {field} {name:?}: {why}"))
}

/// The terms of DH-HMAC-CHAP between a host and a subsystem, by the names of the host's and the controller's key; none without keys.
///
/// # Errors
/// Invalid parameters, with the field and what is wrong with it.
pub fn dhchap_terms(
    app: &App,
    (hostnqn, subnqn): (&str, &str),
    keys: (Option<&str>, Option<&str>),
    algorithms: Algorithms,
) -> Result<Option<Terms>, RpcError> {
    let secret = |field, name| parsed(app, field, name, SECRET_BYTES_MAX, Secret::parse);
    match keys {
        (None, None) => Ok(None),
        (None, Some(name)) => Err(refuse("dhchap_ctrlr_key", name, "allowed only with a dhchap_key")),
        (Some(host), controller) => Ok(Some(Terms {
            hostnqn: hostnqn.to_owned(),
            subnqn: subnqn.to_owned(),
            host_secret: secret("dhchap_key", host)?,
            controller_secret: controller.map(|name| secret("dhchap_ctrlr_key", name)).transpose()?,
            algorithms,
            concatenation: Concatenation::None,
        })),
    }
}

/// The bytes of a key.
///
/// # Errors
/// ENOKEY when there is none of that name, ENOBUFS when it is longer than `most` bytes, and what keeps the file from
/// being read.
pub fn read(app: &App, name: &str, most: usize) -> Result<Zeroizing<Vec<u8>>, i32> {
    let keyring = app.module(Keyring::default);
    let path = {
        let keys = keyring.0.borrow();
        keys.iter().find(|key| bare(&key.name) == bare(name)).map(|key| key.path.clone()).ok_or(libc::ENOKEY)?
    };
    check(&path)?;
    let errno = |error: std::io::Error| error.raw_os_error().unwrap_or(libc::EIO);
    let file = std::fs::File::open(&path).map_err(errno)?;
    let mut bytes = Zeroizing::new(Vec::with_capacity(most + 1));
    file.take(most as u64 + 1).read_to_end(&mut bytes).map_err(errno)?;
    if bytes.len() > most { Err(libc::ENOBUFS) } else { Ok(bytes) }
}
