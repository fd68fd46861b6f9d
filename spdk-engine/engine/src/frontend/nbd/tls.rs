//! TLS configuration of an NBD address: pre-shared keys, certificates or both, compatible with QEMU and libnbd.
//!
//! *Invariants.* A client that offers a known PSK identity must have that key. All other clients get the certificate,
//! if there is one. Reloading the keys does not affect established connections.

use engine_rpc::frontend::NbdTls;
use engine_tls::{Certificates, Key, Suite};
use zeroize::Zeroizing;

use crate::app::App;
use crate::keyring::parsed;
use crate::rpc::RpcError;

/// Maximum size of each file in bytes.
const FILE_BYTES_MAX: usize = 64 << 10;
/// Allowed length of a pre-shared key in bytes.
const KEY_BYTES: std::ops::RangeInclusive<usize> = 16..=256;

/// Keys and certificates loaded from an [`NbdTls`].
pub struct Tls {
    pub config: NbdTls,
    pub certificates: Option<Certificates>,
    keys: Vec<Key>,
}

impl Tls {
    /// Loads the keys. An error names the offending field.
    pub fn load(app: &App, config: &NbdTls) -> Result<Self, RpcError> {
        let read =
            |field, name| parsed(app, field, name, FILE_BYTES_MAX, |pem| Ok::<_, String>(Zeroizing::new(pem.to_vec())));
        let certificates = match (&config.certificate, &config.key, &config.authorities) {
            (Some(certificate), Some(key), authorities) => {
                let authorities = authorities.as_ref().map(|name| read("authorities", name)).transpose()?;
                let chain = read("certificate", certificate)?;
                let key = read("key", key)?;
                let made = Certificates::new(&chain, &key, authorities.as_ref().map(|pem| &pem[..]));
                Some(made.map_err(|error| RpcError::invalid_params(format!("tls: {error}")))?)
            }
            (None, None, None) if config.psk.is_some() => None,
            _ => return Err(RpcError::invalid_params("tls: psk, certificate with key, or both are needed")),
        };
        let keys = config.psk.as_ref().map(|name| parsed(app, "psk", name, FILE_BYTES_MAX, parse_keys)).transpose()?;
        Ok(Self { config: config.clone(), certificates, keys: keys.unwrap_or_default() })
    }

    /// Whether clients must use TLS.
    pub fn is_required(&self) -> bool {
        !self.config.optional
    }

    /// Returns the key for the first known identity that a client offers.
    pub fn key_of(&self, identities: &[Vec<u8>]) -> Option<Key> {
        identities.iter().find_map(|identity| self.keys.iter().find(|key| key.identity == *identity)).cloned()
    }
}

/// Parses a key file in the format of `psktool`. Errors never include its contents.
pub(crate) fn parse_keys(text: &[u8]) -> Result<Vec<Key>, String> {
    let key = |line: &[u8]| {
        let (user, digits) = line.split_at(line.iter().rposition(|byte| *byte == b':').filter(|at| *at > 0)?);
        let (pairs, []) = digits[1..].as_chunks::<2>() else { return None };
        let mut secret = Zeroizing::new(Vec::with_capacity(pairs.len()));
        for [high, low] in pairs {
            secret.push((char::from(*high).to_digit(16)? << 4 | char::from(*low).to_digit(16)?) as u8);
        }
        // The file cannot specify a hash, and TLS 1.3 defaults to SHA-256 for such keys.
        KEY_BYTES.contains(&secret.len()).then(|| Key {
            identity: user.to_vec(),
            suite: Suite::Aes128GcmSha256,
            secret,
        })
    };
    let wrong = |number| format!("line {number}: user:key is allowed, with {KEY_BYTES:?} bytes in hexadecimal");
    let lines = (1..).zip(text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii));
    let keys = lines.filter(|(_, line)| !line.is_empty()).map(|(number, line)| key(line).ok_or_else(|| wrong(number)));
    keys.collect::<Result<Vec<_>, _>>().and_then(|keys| if keys.is_empty() { Err(wrong(1)) } else { Ok(keys) })
}
