//! The options of `addax backup-target` for object lock and for reading a target as of a time.

use addax_api::object_lock::{ObjectLockStatus, PERIOD_SECONDS};
use addax_api::{BackupTargetSpec, Time};
use addax_backup_store::{LockMode, ObjectLock, Store};
use anyhow::{Result, bail, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::output;

/// The value that removes a setting.
const NONE: &str = "none";

/// Options that need a bucket with versions.
#[derive(Debug, Args)]
pub struct LockOptions {
    /// Make backups immutable in an S3 bucket with object lock. In compliance mode, no user can remove a lock early, and
    /// the storage must be paid for until it expires.
    #[arg(long, value_name = "MODE", value_parser = PossibleValuesParser::new(["governance", "compliance", NONE]))]
    object_lock: Option<String>,
    /// Time for which a new backup is locked, such as 30d. The locks of backups that are kept longer are extended.
    #[arg(long, value_name = "DURATION", value_parser = parse_period, requires = "object_lock")]
    lock_period: Option<u32>,
    /// Show the S3 bucket as it was at this time, such as 2026-03-01T12:00:00Z, and make the target read-only. With
    /// `none`, the target shows the present again.
    #[arg(long, value_name = "TIME")]
    as_of: Option<String>,
}

fn parse_period(text: &str) -> Result<u32, String> {
    let seconds = u32::try_from(output::parse_duration(text).map_err(|error| error.to_string())?).ok();
    seconds.filter(|seconds| PERIOD_SECONDS.contains(seconds)).ok_or_else(|| "must be between 1h and 3650d".to_owned())
}

/// Parses the value of `--as-of`.
pub fn parse_time(text: &str) -> Result<Timestamp, String> {
    text.parse().map_err(|_| "expected a date and a time with its offset, such as 2026-03-01T12:00:00Z".to_owned())
}

/// Fails unless the URL names an S3 bucket.
pub fn require_s3(option: &str, url: &str) -> Result<()> {
    ensure!(url.starts_with("s3://"), "{option} needs an s3:// URL, because other targets keep no versions");
    Ok(())
}

impl LockOptions {
    /// Returns the fields of the spec to set for a target with this URL.
    pub(super) fn fields(&self, url: &str) -> Result<Map<String, Value>> {
        let mut fields = Map::new();
        match (self.object_lock.as_deref(), self.lock_period) {
            (None, _) => {}
            (Some(NONE), None) => fields.extend([("objectLock".to_owned(), Value::Null)]),
            (Some(NONE), Some(_)) => bail!("--lock-period cannot be combined with --object-lock {NONE}"),
            (Some(mode), None) => bail!("--object-lock {mode} needs a period, such as --lock-period 30d"),
            (Some(mode), Some(period)) => {
                require_s3("--object-lock", url)?;
                fields.insert("objectLock".to_owned(), json!({ "mode": mode, "periodSeconds": period }));
            }
        }
        match self.as_of.as_deref() {
            None => {}
            Some(NONE) => fields.extend([("asOf".to_owned(), Value::Null)]),
            Some(text) => {
                let time = parse_time(text).map_err(|why| anyhow::anyhow!("--as-of {text:?}: {why}"))?;
                require_s3("--as-of", url)?;
                fields.extend([("asOf".to_owned(), json!(Time(time))), ("readOnly".to_owned(), true.into())]);
            }
        }
        Ok(fields)
    }
}

/// Returns a store that locks what it writes if the target has the setting.
pub(super) fn configure(store: Store, spec: &BackupTargetSpec) -> Store {
    let Some(lock) = spec.object_lock.map(|setting| setting.lock_at(Timestamp::now())) else { return store };
    let mode = match lock.mode {
        addax_api::object_lock::LockMode::Governance => LockMode::Governance,
        addax_api::object_lock::LockMode::Compliance => LockMode::Compliance,
    };
    store.with_object_lock(ObjectLock { mode, until: lock.retain_until.0 })
}

/// Prints the settings of a target, if it has any.
pub(super) fn print_settings(spec: &BackupTargetSpec) {
    if let Some(lock) = spec.object_lock {
        let period = match lock.period_seconds {
            seconds if seconds.is_multiple_of(86400) => format!("{} d", seconds / 86400),
            seconds => format!("{seconds} s"),
        };
        println!("object lock:   {}, {period}", lock.mode.as_str());
    }
    if spec.as_of.is_some() {
        println!("as of:         {}", output::time(spec.as_of.as_ref()));
    }
}

/// Describes the lock of a backup, or returns an empty string.
pub(super) fn describe(lock: Option<&ObjectLockStatus>) -> String {
    lock.map(|lock| format!("{} ({})", output::time(Some(&lock.retain_until)), lock.mode.as_str())).unwrap_or_default()
}
