//! The host's keys for DH-HMAC-CHAP and TLS. They are read from files, so that they never appear in a process's arguments.
//!
//! Without a key flag, the keys are those that `addax volume attach` saved as `<dir>/keys/<volume>/<host NQN>.<entry>`, if they
//! are readable. No error contains any part of a key.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::Args;
use nvme_auth::psk::Psk;
use nvme_auth::{Algorithms, Concatenation, Secret, Terms};
use nvme_initiator::HostError;
use nvme_transport::keys::{HostKeys, KeyNames};
use nvme_wire::Status;
use zeroize::Zeroizing;

/// The NQN of a volume without the volume's name.
const VOLUME_NQN_PREFIX: &str = "nqn.2026-11.io.addax:volume:";
/// Upper bound on the length of a key, in bytes.
const KEY_BYTES_MAX: usize = 256;

/// The flags that select keys.
#[derive(Debug, Clone, Default, Args)]
pub struct KeyArgs {
    /// File with the host's DH-HMAC-CHAP key. Without a key flag, the keys that `addax volume attach` saved under --dir are used.
    #[arg(long, value_name = "FILE")]
    pub dhchap_secret_file: Option<PathBuf>,
    /// File with the controller's DH-HMAC-CHAP key, for bidirectional authentication.
    #[arg(long, value_name = "FILE", requires = "dhchap_secret_file")]
    pub dhchap_ctrl_secret_file: Option<PathBuf>,
    /// File with a pre-shared key for TLS.
    #[arg(long, value_name = "FILE")]
    pub psk_file: Option<PathBuf>,
    /// Connect without keys, even if some are saved under --dir.
    #[arg(long, conflicts_with_all = ["dhchap_secret_file", "psk_file"])]
    pub no_auth: bool,
    /// Directory of the local cluster. Defaults to $XDG_STATE_HOME/addax, or to ~/.local/state/addax.
    #[arg(long, env = "ADDAX_DIR")]
    pub dir: Option<PathBuf>,
}

impl KeyArgs {
    /// The files of the host's key, the controller's key and the PSK.
    fn files(&self, host: &str, subsystem: &str) -> [Option<PathBuf>; 3] {
        let given = [&self.dhchap_secret_file, &self.dhchap_ctrl_secret_file, &self.psk_file].map(Clone::clone);
        if self.no_auth || given.iter().any(Option::is_some) {
            return given;
        }
        let dir = self.dir.clone().or_else(default_dir);
        let escape = |name: &str| name.replace('%', "%25").replace('/', "%2F");
        ["dhchapKey", "dhchapCtrlrKey", "psk"].map(|entry| {
            let volume = escape(subsystem.strip_prefix(VOLUME_NQN_PREFIX)?);
            let file = dir.as_ref()?.join("keys").join(volume).join(format!("{}.{entry}", escape(host)));
            File::open(&file).is_ok().then_some(file)
        })
    }

    /// Reads the keys of `host` for `subsystem`.
    ///
    /// # Errors
    /// A file cannot be read or does not contain a key.
    pub(crate) fn load(&self, host: &str, subsystem: &str) -> Result<HostKeys, String> {
        let [own, controller, psk] = self.files(host, subsystem);
        let keys = HostKeys::default();
        if let Some(file) = own {
            let terms = Terms {
                hostnqn: host.to_owned(),
                subnqn: subsystem.to_owned(),
                host_secret: read(&file, Secret::parse)?,
                controller_secret: controller.map(|file| read(&file, Secret::parse)).transpose()?,
                algorithms: Algorithms::default(),
                concatenation: Concatenation::None,
            };
            keys.set(KeyNames::default(), Some(terms));
        }
        if let Some(file) = psk {
            keys.set_psk(Some((file.display().to_string(), read(&file, Psk::parse)?)));
        }
        Ok(keys)
    }

    /// The text to append to the error of a connection attempt. It is empty unless keys may be the cause.
    #[must_use]
    pub fn advice(&self, host: &str, subsystem: &str, error: &HostError) -> String {
        match (error, self.files(host, subsystem)) {
            (HostError::Refused { status, .. }, [None, ..]) if status.is(Status::AUTHENTICATION_REQUIRED) => {
                "; the target requires authentication: pass --dhchap-secret-file, or run this as the user and with the --dir of \
                 `addax volume attach`"
                    .to_owned()
            }
            (HostError::Refused { status, .. }, _) if status.is(Status::CONNECT_INVALID_HOST) => {
                format!("; host {host} is not allowed: for an Addax volume, run `addax volume attach` with --host-nqn")
            }
            (HostError::Socket { .. }, _) | (_, [None, _, None]) => String::new(),
            (_, [Some(file), ..] | [_, _, Some(file)]) => {
                format!("; check that key file {} is current and meant for this target", file.display())
            }
        }
    }
}

/// The default of `addax --dir`.
fn default_dir() -> Option<PathBuf> {
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".local/state"));
    Some(std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).or_else(home)?.join("addax"))
}

fn read<T, E: std::fmt::Display>(path: &Path, parse: impl Fn(&[u8]) -> Result<T, E>) -> Result<T, String> {
    let mut text = Zeroizing::new(Vec::with_capacity(KEY_BYTES_MAX));
    let read = File::open(path).and_then(|file| file.take(KEY_BYTES_MAX as u64).read_to_end(&mut text));
    read.map_err(|error| format!("cannot read key file {}: {error}", path.display()))?;
    parse(&text).map_err(|error| format!("key file {} is invalid: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "DHHC-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:\n";
    const VOLUME: &str = "nqn.2026-11.io.addax:volume:v";

    #[test]
    fn saved_keys_apply_to_their_host_and_volume_unless_a_flag_is_given() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("keys/v")).unwrap();
        std::fs::write(dir.path().join("keys/v/nqn.a:b%2Fc.dhchapKey"), KEY).unwrap();
        let saved = KeyArgs { dir: Some(dir.path().to_owned()), ..KeyArgs::default() };
        let has_key = |args: &KeyArgs, host, subsystem| args.load(host, subsystem).unwrap().terms().is_some();
        assert!(has_key(&saved, "nqn.a:b/c", VOLUME));
        assert!(!has_key(&saved, "nqn.a:other", VOLUME) && !has_key(&saved, "nqn.a:b/c", "nqn.a:v"));
        assert!(!has_key(&KeyArgs { no_auth: true, ..saved.clone() }, "nqn.a:b/c", VOLUME));

        let file = dir.path().join("given");
        let given = KeyArgs { dhchap_secret_file: Some(file.clone()), ..saved };
        assert!(given.load("nqn.a:b/c", VOLUME).unwrap_err().contains("cannot read key file"));
        std::fs::write(&file, KEY.replace("7HK", "7HL")).unwrap();
        let error = given.load("nqn.a:b/c", VOLUME).unwrap_err();
        assert!(error.contains("is invalid") && !error.contains("YWFh"), "{error}");
    }
}
