//! Saved configuration: the data that `save_config` reads, and the replay of a file passed with `-c`.
//!
//! *Flow of a replay.* The file is processed twice: first for the startup methods, then, after the framework has
//! started, for the runtime methods. A method that is allowed in both phases runs only in the first pass. An entry that
//! is an array is a batch.
//!
//! *Failures.* The first rejected entry ends the replay with an error that names it. With
//! `--json-ignore-init-errors`, the error is logged and the replay continues.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use serde::Deserialize;
use serde_json::{Value, json};

use super::{Methods, RpcError, RpcResult, When, params, server};
use crate::app::{App, Phase};

/// Subsystems in SPDK's order, with their dependencies.
const SUBSYSTEMS: &[(&str, &[&str])] = &[
    ("keyring", &[]),
    ("bdev", &["keyring"]),
    ("nvmf", &["bdev", "keyring"]),
    ("nbd", &["bdev"]),
    ("ublk", &["bdev"]),
];

/// Adds this module's methods; `methods` is filled in after all modules have registered.
pub fn register(m: &mut Methods, methods: Rc<std::cell::OnceCell<Rc<Methods>>>) {
    m.add("framework_get_subsystems", When::Runtime, |_, params| async move {
        params::none(params.as_ref(), "'framework_get_subsystems'")?;
        let list = SUBSYSTEMS.iter().map(|(name, needs)| json!({ "subsystem": name, "depends_on": needs }));
        Ok(Value::Array(list.collect()))
    });
    m.add("framework_get_config", When::Runtime, move |app, params| {
        let methods = methods.get().cloned();
        async move { get_config(&app, methods.as_deref(), params) }
    });
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GetConfig {
    name: String,
    #[serde(default)]
    with_batches: bool,
}

fn get_config(app: &App, methods: Option<&Methods>, params: Option<Value>) -> RpcResult {
    let request: GetConfig = params::decode(params, || RpcError::invalid_params("Invalid arguments"))?;
    let _ = request.with_batches;
    if !SUBSYSTEMS.iter().any(|(name, _)| *name == request.name) {
        return Err(RpcError::invalid_params(format!("Subsystem '{}' not found", request.name)));
    }
    let mut entries = Vec::new();
    for (_, save) in methods.iter().flat_map(|m| &m.save).filter(|(name, _)| *name == request.name) {
        for (method, params) in save(app) {
            entries.push(if params.is_null() {
                json!({ "method": method })
            } else {
                json!({ "method": method, "params": params })
            });
        }
    }
    Ok(Value::Array(entries))
}

#[derive(Deserialize)]
struct ConfigFile {
    subsystems: Vec<Subsystem>,
}

#[derive(Deserialize)]
struct Subsystem {
    subsystem: String,
    config: Option<Vec<Value>>,
}

#[derive(Deserialize, Clone)]
struct Entry {
    method: String,
    params: Option<Value>,
}

/// Why a configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Syntax(#[from] serde_json::Error),
    #[error("config file {}: {cause}", path.display())]
    InFile { path: PathBuf, cause: Box<Self> },
    #[error("subsystem {subsystem:?}, entry {index}: {cause}")]
    Entry { subsystem: String, index: usize, cause: serde_json::Error },
    #[error("subsystem {subsystem:?}: there is no method {method:?}")]
    UnknownMethod { subsystem: String, method: String },
    #[error("subsystem {subsystem:?}, method {method:?}: {} ({})", cause.message, cause.code)]
    Call { subsystem: String, method: String, cause: RpcError },
}

/// A parsed and structurally valid configuration file.
#[derive(Debug, Clone)]
pub struct Config {
    entries: Vec<(String, String, Option<Value>)>,
}

impl Config {
    /// Reads a file.
    ///
    /// # Errors
    /// [`ConfigError::InFile`] if the file is unreadable or invalid.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let config = std::fs::read_to_string(path).map_err(ConfigError::from).and_then(|text| Self::parse(&text));
        config.map_err(|cause| ConfigError::InFile { path: path.to_owned(), cause: Box::new(cause) })
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    /// The text is not JSON, or it does not have the structure of a configuration.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let file: ConfigFile = serde_json::from_str(text)?;
        let mut entries = Vec::new();
        for subsystem in file.subsystems {
            for (index, value) in subsystem.config.unwrap_or_default().into_iter().enumerate() {
                let batch = if let Value::Array(batch) = value { batch } else { vec![value] };
                for one in batch {
                    let entry: Entry = serde_json::from_value(one).map_err(|cause| ConfigError::Entry {
                        subsystem: subsystem.subsystem.clone(),
                        index,
                        cause,
                    })?;
                    entries.push((subsystem.subsystem.clone(), entry.method, entry.params));
                }
            }
        }
        Ok(Self { entries })
    }

    /// Replays the entries of the current phase. With `ignore_errors`, an entry that fails is skipped.
    ///
    /// # Errors
    /// An entry names an unknown method, or its call fails.
    pub async fn replay(&self, app: &App, methods: &Rc<Methods>, ignore_errors: bool) -> Result<(), ConfigError> {
        let phase = app.phase();
        for (subsystem, name, params) in &self.entries {
            let when = methods.table.get(name.as_str()).map(|method| method.when);
            if (when == Some(When::Runtime)) != (phase == Phase::Runtime) {
                continue;
            }
            let outcome = match when {
                None => Err(ConfigError::UnknownMethod { subsystem: subsystem.clone(), method: name.clone() }),
                Some(_) => server::call(app, methods, name, params.clone().filter(|p| !p.is_null()))
                    .await
                    .map_err(|cause| ConfigError::Call { subsystem: subsystem.clone(), method: name.clone(), cause }),
            };
            match outcome {
                Ok(_) => {}
                Err(error) if ignore_errors => tracing::warn!(%error, "skipping an entry of the configuration file"),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_file_is_rejected_with_the_error_location() {
        let bad =
            Config::parse(r#"{"subsystems":[{"subsystem":"bdev","config":[{"params":{}}]}]}"#).unwrap_err().to_string();
        assert!(bad.contains("bdev") && bad.contains("entry 0") && bad.contains("method"), "{bad}");
        assert!(Config::parse("{").unwrap_err().to_string().contains("EOF"));
        assert!(Config::parse(r#"{"other":1}"#).unwrap_err().to_string().contains("subsystems"));
    }

    #[test]
    fn unknown_members_at_the_root_and_batches_are_taken() {
        let text = r#"{"x":1,"subsystems":[{"subsystem":"bdev","config":[[{"method":"a"},{"method":"b"}]]},
            {"subsystem":"scsi","config":null}]}"#;
        assert_eq!(Config::parse(text).unwrap().entries.len(), 2);
    }
}
