//! Saved configuration: the data that `save_config` reads, and the replay of a file passed with `-c`.
//!
//! *Flow of a replay.* The file is processed twice: first for the startup methods, then, after the framework has
//! started, for the runtime methods. A method that is allowed in both phases runs only in the first pass. An entry that
//! is an array is a batch.
//!
//! *Failures.* The first rejected entry ends the replay with an error that names it. With
//! `--json-ignore-init-errors`, the error is logged and the replay continues.

use std::path::Path;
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

/// A parsed and structurally valid configuration file.
#[derive(Debug, Clone)]
pub struct Config {
    entries: Vec<(String, String, Option<Value>)>,
}

impl Config {
    /// Reads a file.
    ///
    /// # Errors
    /// A message that names the file and the problem.
    pub(crate) fn read(path: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(path).map_err(|e| format!("config file {}: {e}", path.display()))?;
        Self::parse(&text).map_err(|e| format!("config file {}: {e}", path.display()))
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    /// A message that describes the problem.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let file: ConfigFile = serde_json::from_str(text).map_err(|e| e.to_string())?;
        let mut entries = Vec::new();
        for subsystem in file.subsystems {
            for (index, value) in subsystem.config.unwrap_or_default().into_iter().enumerate() {
                let batch = if let Value::Array(batch) = value { batch } else { vec![value] };
                for one in batch {
                    let entry: Entry = serde_json::from_value(one)
                        .map_err(|e| format!("subsystem {:?}, entry {index}: {e}", subsystem.subsystem))?;
                    entries.push((subsystem.subsystem.clone(), entry.method, entry.params));
                }
            }
        }
        Ok(Self { entries })
    }

    /// Replays the entries of the current phase. With `ignore_errors`, an entry that fails is skipped.
    ///
    /// # Errors
    /// A message that names the entry and its error.
    pub(crate) async fn replay(&self, app: &App, methods: &Rc<Methods>, ignore_errors: bool) -> Result<(), String> {
        let phase = app.phase();
        for (subsystem, name, params) in &self.entries {
            let when = methods.table.get(name.as_str()).map(|method| method.when);
            if (when == Some(When::Runtime)) != (phase == Phase::Runtime) {
                continue;
            }
            let outcome = match when {
                None => Err(format!("subsystem {subsystem:?}: there is no method {name:?}")),
                Some(_) => server::call(app, methods, name, params.clone().filter(|p| !p.is_null()))
                    .await
                    .map_err(|e| format!("subsystem {subsystem:?}, method {name:?}: {} ({})", e.message, e.code)),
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
        let bad = Config::parse(r#"{"subsystems":[{"subsystem":"bdev","config":[{"params":{}}]}]}"#).unwrap_err();
        assert!(bad.contains("bdev") && bad.contains("entry 0") && bad.contains("method"), "{bad}");
        assert!(Config::parse("{").unwrap_err().contains("EOF"));
        assert!(Config::parse(r#"{"other":1}"#).unwrap_err().contains("subsystems"));
    }

    #[test]
    fn unknown_members_at_the_root_and_batches_are_taken() {
        let text = r#"{"x":1,"subsystems":[{"subsystem":"bdev","config":[[{"method":"a"},{"method":"b"}]]},
            {"subsystem":"scsi","config":null}]}"#;
        assert_eq!(Config::parse(text).unwrap().entries.len(), 2);
    }
}
