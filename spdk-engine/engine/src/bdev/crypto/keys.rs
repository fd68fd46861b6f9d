//! Named encryption keys (`accel_crypto_key_*`) and keys from keyring files.
//!
//! *Invariants.* As in SPDK, key material leaves this module only through `accel_crypto_keys_get` and the saved
//! configuration. It is never logged, and is zeroized on drop. For a key from a file, only the name is ever exposed. A
//! key that a bdev uses cannot be destroyed.
//!
//! *Failures.* Error codes and messages match SPDK.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use zeroize::{Zeroize, Zeroizing};

use super::xts::Xts;
use crate::app::App;
use crate::rpc::{Methods, RpcError, RpcResult, When};

/// Maximum key length in hexadecimal digits.
const HEX_MAX: usize = 256;

/// An encryption key.
#[derive(Debug)]
pub struct Key {
    pub name: String,
    pub xts: Xts,
    shown: Option<ReportedKey>,
}

/// Key material reported by `accel_crypto_keys_get`.
struct ReportedKey {
    key: Zeroizing<String>,
    key2: Zeroizing<String>,
    /// Whether a tweak mode was specified, in which case it is reported too.
    with_mode: bool,
}

impl std::fmt::Debug for ReportedKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(secret)")
    }
}

#[derive(Default)]
struct Keys(RefCell<Vec<Arc<Key>>>);

/// Registers this module's RPC methods.
pub fn register(m: &mut Methods) {
    m.add("accel_crypto_key_create", When::Runtime, |app, p| async move { create(&app, p) });
    m.add("accel_crypto_key_destroy", When::Runtime, |app, p| async move { destroy(&app, p) });
    m.add("accel_crypto_keys_get", When::Runtime, |app, p| async move { get(&app, p) });
    m.add_config("accel", |app| {
        let keys = app.module(Keys::default);
        let keys = keys.0.borrow();
        keys.iter().filter_map(|key| Some(("accel_crypto_key_create".to_owned(), show(key)?))).collect()
    });
}

/// Decodes parameters that contain secrets, without logging the details of a decoding error.
pub fn decode_secret<T: DeserializeOwned>(params: Option<Value>, text: &str) -> Result<T, RpcError> {
    let failed = || RpcError::new(engine_rpc::code::PARSE, text);
    let value = params.filter(Value::is_object).ok_or_else(failed)?;
    serde_json::from_value(value).map_err(|_| failed())
}

const DECODE_FAILED: &str = "spdk_json_decode_object failed";

/// Looks up a key by name.
pub fn find(app: &App, name: &str) -> Option<Arc<Key>> {
    app.module(Keys::default).0.borrow().iter().find(|key| key.name == name).cloned()
}

/// Loads a key from the keyring file `name`, which contains both XTS keys concatenated in hexadecimal.
///
/// # Errors
/// Returns ENOKEY if the keyring has no such key, EINVAL if the file does not contain two keys, or the errno from
/// reading it.
pub fn from_keyring(app: &App, name: &str) -> Result<Arc<Key>, i32> {
    let text = crate::keyring::read(app, name, 2 * HEX_MAX)?;
    let text = std::str::from_utf8(&text).map_err(|_| libc::EINVAL)?.trim_ascii();
    let (key, key2) = text.split_at_checked(text.len() / 2).ok_or(libc::EINVAL)?;
    let xts = checked(key, key2)?;
    Ok(Arc::new(Key { name: name.to_owned(), xts, shown: None }))
}

fn checked(key: &str, key2: &str) -> Result<Xts, i32> {
    let key = unhex(key).ok_or(libc::EINVAL)?;
    let key2 = unhex(key2).ok_or(libc::EINVAL)?;
    // Compare in constant time, so that timing does not reveal how much of the keys is equal.
    let differs = key.iter().zip(key2.iter()).fold(0, |all, (a, b)| all | (a ^ b)) != 0;
    let xts = Xts::new(&key, &key2).ok_or(libc::EINVAL)?;
    if differs { Ok(xts) } else { Err(libc::EINVAL) }
}

fn unhex(text: &str) -> Option<Zeroizing<Vec<u8>>> {
    if text.is_empty() || text.len() > HEX_MAX || !text.len().is_multiple_of(2) {
        return None;
    }
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|d| d as u8);
    let mut bytes = Zeroizing::new(Vec::with_capacity(text.len() / 2));
    for pair in text.as_bytes().chunks(2) {
        bytes.push(digit(&pair[0])? << 4 | digit(&pair[1])?);
    }
    Some(bytes)
}

/// Creates a named key.
///
/// # Errors
/// Returns EINVAL if the cipher, mode or keys are unusable, or EEXIST if the name is in use.
pub fn make(
    app: &App,
    name: &str,
    cipher: &str,
    hex: (&str, Option<&str>),
    mode: Option<TweakMode>,
) -> Result<Arc<Key>, i32> {
    let keys = app.module(Keys::default);
    let (key, Some(key2)) = hex else { return Err(libc::EINVAL) };
    if cipher != "AES_XTS" || mode.unwrap_or_default() != TweakMode::SimpleLba {
        return Err(libc::EINVAL);
    }
    let xts = checked(key, key2)?;
    if find(app, name).is_some() {
        return Err(libc::EEXIST);
    }
    let key = Zeroizing::new(key.to_owned());
    let key2 = Zeroizing::new(key2.to_owned());
    let shown = Some(ReportedKey { key, key2, with_mode: mode.is_some() });
    let made = Arc::new(Key { name: name.to_owned(), xts, shown });
    keys.0.borrow_mut().push(Arc::clone(&made));
    Ok(made)
}

/// Removes a key from the list, even if it is in use.
pub fn forget(app: &App, name: &str) {
    app.module(Keys::default).0.borrow_mut().retain(|key| key.name != name);
}

fn show(key: &Key) -> Option<Value> {
    let shown = key.shown.as_ref()?;
    let mut value = json!({ "name": key.name, "cipher": "AES_XTS", "key": *shown.key, "key2": *shown.key2 });
    if shown.with_mode {
        value["tweak_mode"] = json!("SIMPLE_LBA");
    }
    Some(value)
}

#[derive(Deserialize)]
enum Cipher {
    #[serde(rename = "AES_CBC")]
    Cbc,
    #[serde(rename = "AES_XTS")]
    Xts,
}

/// Method of deriving the tweak from the LBA. Only the first is supported.
#[derive(Deserialize, Clone, Copy, PartialEq, Eq, Default)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum TweakMode {
    #[default]
    SimpleLba,
    JoinNegLbaWithLba,
    #[serde(rename = "INCR_512_FULL_LBA")]
    Incr512FullLba,
    #[serde(rename = "INCR_512_UPPER_LBA")]
    Incr512UpperLba,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    cipher: Cipher,
    key: String,
    key2: Option<String>,
    #[serde(default)]
    tweak_mode: TweakMode,
    name: String,
}

fn create(app: &App, params: Option<Value>) -> RpcResult {
    let mut request: Create = decode_secret(params, DECODE_FAILED)?;
    let cipher = match request.cipher {
        Cipher::Cbc => "AES_CBC",
        Cipher::Xts => "AES_XTS",
    };
    let hex = (request.key.as_str(), request.key2.as_deref());
    let made = make(app, &request.name, cipher, hex, Some(request.tweak_mode));
    request.key.zeroize();
    request.key2.zeroize();
    made.map_err(|errno| RpcError::invalid_params(format!("failed to create DEK, rc -{errno}")))?;
    Ok(json!(true))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Destroy {
    key_name: String,
}

fn destroy(app: &App, params: Option<Value>) -> RpcResult {
    let request: Destroy = decode_secret(params, DECODE_FAILED)?;
    let key = find(app, &request.key_name).ok_or_else(|| RpcError::invalid_params("No key object found"))?;
    // This function holds one reference and the list holds another.
    if Arc::strong_count(&key) > 2 {
        return Err(RpcError::invalid_params(format!("Failed to destroy key, rc -{}", libc::EBUSY)));
    }
    forget(app, &request.key_name);
    Ok(json!(true))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Get {
    key_name: Option<String>,
}

fn get(app: &App, params: Option<Value>) -> RpcResult {
    let request = match params {
        None => Get { key_name: None },
        Some(params) => decode_secret(Some(params), DECODE_FAILED)?,
    };
    let Some(name) = request.key_name else {
        let keys: Rc<Keys> = app.module(Keys::default);
        return Ok(keys.0.borrow().iter().filter_map(|key| show(key)).collect());
    };
    let key = find(app, &name).ok_or_else(|| RpcError::invalid_params("key was not found"))?;
    Ok(show(&key).into_iter().collect())
}
