//! Keyring that maps names to key files.
//!
//! *Invariants.* Key material is read on use and is not retained afterwards. A key file must be owned by the user of
//! this process and be inaccessible to other users. This is checked when the key is added and each time it is read.
//!
//! *Failures.* Errors use the same errno values as SPDK.

use std::cell::RefCell;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use engine_rpc::method;
use engine_rpc::request::Name;
use nvme_auth::psk::Psk;
use nvme_auth::{Algorithms, Concatenation, Secret, Terms};
use serde::Deserialize;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::app::App;
use crate::rpc::params::decode_relaxed;
use crate::rpc::{Methods, RpcError, RpcResult, When};

/// Permission bits for the group and for others.
const OTHERS: u32 = 0o077;
/// Maximum size of an NVMe key file, in bytes.
const SECRET_BYTES_MAX: usize = 256;

#[derive(Default)]
struct Keyring(RefCell<Vec<FileKey>>);

struct FileKey {
    name: String,
    path: PathBuf,
}

/// Registers this module's RPC methods.
pub fn register(m: &mut Methods) {
    m.add(method::keyring_file_add_key.name, When::Runtime, |app, p| async move { add(&app, p) });
    m.add(method::keyring_file_remove_key.name, When::Runtime, |app, p| async move { remove(&app, p) });
    m.add(method::keyring_get_keys.name, When::Runtime, |app, _| async move { Ok(get(&app)) });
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

/// Strips the keyring prefix. There is only one keyring, so "key" and ":key" name the same key.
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

/// Checks the path, owner and permissions of a key file.
fn check(path: &Path) -> Result<(), i32> {
    let refuse = |reason: &str, errno: i32| {
        tracing::error!(path = %path.display(), reason, "key file rejected");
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
        return refuse("the file is accessible to other users; its mode must be 0600 or stricter", libc::EPERM);
    }
    if meta.uid() != nix::unistd::getuid().as_raw() {
        return refuse("the file is owned by another user", libc::EPERM);
    }
    Ok(())
}

fn remove(app: &App, params: Option<Value>) -> RpcResult {
    let request: Name = crate::rpc::params::decode(params, decode_error)?;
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

/// Loads the TLS PSK called `name` for a host and a subsystem, and returns it with its name. Returns `None` if no name
/// is given.
///
/// # Errors
/// Returns an invalid-parameters error that names the field and the reason.
pub fn psk(app: &App, (hostnqn, subnqn): (&str, &str), name: Option<&str>) -> Result<Option<(String, Psk)>, RpcError> {
    let Some(name) = name else { return Ok(None) };
    if hostnqn.contains(' ') || subnqn.contains(' ') {
        return Err(refuse("psk", name, "allowed only between NQNs without spaces, which part them in an identity"));
    }
    Ok(Some((name.to_owned(), parsed(app, "psk", name, SECRET_BYTES_MAX, Psk::parse)?)))
}

/// Reads the key `name`, of at most `most` bytes, and parses it with `parse`. `field` is the RPC parameter that named
/// the key.
///
/// # Errors
/// Returns an invalid-parameters error that names the field and the reason.
fn parsed<T, E: std::fmt::Display>(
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

/// Builds the DH-HMAC-CHAP parameters for a host and a subsystem from the names of the host key and the controller key.
/// Returns `None` if no key is named.
///
/// # Errors
/// Returns an invalid-parameters error that names the field and the reason.
pub fn dhchap_params(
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

/// Reads a key file.
///
/// # Errors
/// Returns ENOKEY if no key has that name, ENOBUFS if the key is longer than `most` bytes, or the errno from checking
/// or reading the file.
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
