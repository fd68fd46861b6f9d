//! External TLS 1.3 pre-shared keys: the OpenSSL calls that the `openssl` crate does not wrap (ADR 0026).
//!
//! OpenSSL takes such a key as a session, which two callbacks create. They access only the [`Keys`] of their own
//! connection, and do not panic.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::sync::LazyLock;

use foreign_types::{ForeignType, ForeignTypeRef};
use openssl::error::ErrorStack;
use openssl::ex_data::Index;
use openssl::ssl::{Ssl, SslContextBuilder, SslRef, SslSession};
use openssl_sys::{EVP_MD, SSL, SSL_CIPHER, SSL_CTX, SSL_SESSION, TLS1_3_VERSION};

use crate::{Error, Key, Suite};

/// Maximum number of identities examined per client, and the maximum size of each: two NQNs, a digest and a margin.
const IDENTITIES_MAX: usize = 8;
const IDENTITY_BYTES_MAX: usize = 600;

type Find = unsafe extern "C" fn(*mut SSL, *const u8, usize, *mut *mut SSL_SESSION) -> c_int;
type Use = unsafe extern "C" fn(*mut SSL, *const EVP_MD, *mut *const u8, *mut usize, *mut *mut SSL_SESSION) -> c_int;

// As in <openssl/ssl.h> since 1.1.1. `openssl-sys` links the library.
unsafe extern "C" {
    fn SSL_CTX_set_psk_find_session_callback(context: *mut SSL_CTX, callback: Find);
    fn SSL_CTX_set_psk_use_session_callback(context: *mut SSL_CTX, callback: Use);
    fn SSL_CIPHER_find(ssl: *mut SSL, id: *const u8) -> *const SSL_CIPHER;
    fn SSL_SESSION_new() -> *mut SSL_SESSION;
    fn SSL_SESSION_set1_master_key(session: *mut SSL_SESSION, key: *const u8, bytes: usize) -> c_int;
    fn SSL_SESSION_set_cipher(session: *mut SSL_SESSION, cipher: *const SSL_CIPHER) -> c_int;
    fn SSL_SESSION_set_protocol_version(session: *mut SSL_SESSION, version: c_int) -> c_int;
}

/// A connection's own key, and the identities that its client has offered.
struct Keys {
    own: Option<Key>,
    named: Vec<Vec<u8>>,
}

static KEYS: LazyLock<Result<Index<Ssl, Keys>, ErrorStack>> = LazyLock::new(Ssl::new_ex_index);

/// Enables pre-shared keys for the connections of a context.
pub(crate) fn enable(context: &mut SslContextBuilder) {
    // SAFETY: the context is alive and exclusively borrowed; the callbacks have the types that OpenSSL calls.
    unsafe {
        SSL_CTX_set_psk_find_session_callback(context.as_ptr(), find);
        SSL_CTX_set_psk_use_session_callback(context.as_ptr(), offer);
    }
}

/// Sets a connection's key. A server without one only records the client's identities.
pub(crate) fn set_key(ssl: &mut Ssl, own: Option<Key>) -> Result<(), Error> {
    if let Some(key) = &own {
        // A server chooses the cipher suite first, and would skip a key that is for another suite.
        ssl.set_ciphersuites(match key.suite {
            Suite::Aes128GcmSha256 => "TLS_AES_128_GCM_SHA256",
            Suite::Aes256GcmSha384 => "TLS_AES_256_GCM_SHA384",
        })?;
    }
    ssl.set_ex_data(*KEYS.as_ref()?, Keys { own, named: Vec::new() });
    Ok(())
}

/// The identities that the client has offered.
pub(crate) fn named(ssl: &SslRef) -> &[Vec<u8>] {
    KEYS.as_ref().ok().and_then(|index| ssl.ex_data(*index)).map_or(&[], |keys| &keys.named)
}

/// # Safety
/// `ssl` is the connection of the callback that runs, and the result does not outlive that.
unsafe fn keys_of<'a>(ssl: *mut SSL) -> Option<&'a mut Keys> {
    // SAFETY: OpenSSL calls back only from within a call for which the connection is borrowed exclusively.
    unsafe { SslRef::from_ptr_mut(ssl) }.ex_data_mut(*KEYS.as_ref().ok()?)
}

/// Creates a session for `key`, which OpenSSL will own. Returns null on failure.
///
/// # Safety
/// `ssl` is alive.
unsafe fn session(ssl: *mut SSL, key: &Key) -> *mut SSL_SESSION {
    // SAFETY: a suite's number is the two bytes that are read; pointers are checked before use; the key is copied; a session that is
    // not handed out has no other owner and is freed once.
    unsafe {
        let cipher = SSL_CIPHER_find(ssl, (key.suite as u16).to_be_bytes().as_ptr());
        let session = SSL_SESSION_new();
        if session.is_null() {
            return session;
        }
        if !cipher.is_null()
            && SSL_SESSION_set1_master_key(session, key.secret.as_ptr(), key.secret.len()) == 1
            && SSL_SESSION_set_cipher(session, cipher) == 1
            && SSL_SESSION_set_protocol_version(session, TLS1_3_VERSION) == 1
        {
            return session;
        }
        drop(SslSession::from_ptr(session));
        std::ptr::null_mut()
    }
}

/// Server callback, called for each identity of the client. A null session skips the identity. Returning 0 aborts the
/// handshake.
unsafe extern "C" fn find(ssl: *mut SSL, identity: *const u8, bytes: usize, found: *mut *mut SSL_SESSION) -> c_int {
    // SAFETY: OpenSSL passes its connection, `bytes` bytes inside the client's message, and a place for the answer.
    unsafe {
        *found = std::ptr::null_mut();
        let Some(keys) = keys_of(ssl) else { return 0 };
        if !(1..=IDENTITY_BYTES_MAX).contains(&bytes) {
            return 1;
        }
        let identity = std::slice::from_raw_parts(identity, bytes);
        match &keys.own {
            Some(key) if key.identity == identity => *found = session(ssl, key),
            None if keys.named.len() < IDENTITIES_MAX => keys.named.push(identity.to_vec()),
            _ => {}
        }
    }
    1
}

/// Client callback that supplies the key. Returning 0 aborts the handshake.
unsafe extern "C" fn offer(
    ssl: *mut SSL,
    _hash: *const EVP_MD,
    identity: *mut *const u8,
    bytes: *mut usize,
    offered: *mut *mut SSL_SESSION,
) -> c_int {
    // SAFETY: OpenSSL passes its connection and three places for the answer; the identity lives as long as the connection.
    unsafe {
        let Some(Keys { own: Some(key), .. }) = keys_of(ssl) else { return 0 };
        *identity = key.identity.as_ptr();
        *bytes = key.identity.len();
        *offered = session(ssl, key);
        c_int::from(!(*offered).is_null())
    }
}
