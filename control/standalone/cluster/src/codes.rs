//! One-time codes: the secrets of login links.
//!
//! A code is a file in a private directory, so a user who can create that file can grant what the code stands for. A
//! server that reads the same directory accepts the code.
//!
//! *Invariants.* A code works once, because only one deletion of its file succeeds. The file's name has only a digest of
//! the code. A code that was created for one purpose is not valid for another.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use jiff::Timestamp;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const PREFIX: &str = "code.";

/// The contents of a code's file.
#[derive(Serialize, Deserialize)]
struct Stored<T> {
    created: i64,
    lifetime_seconds: u64,
    grant: T,
}

/// Reads the grant of a code that this process's user has created, unless the code has expired.
fn read<T: DeserializeOwned>(path: &Path, now: Timestamp) -> Option<T> {
    fs::symlink_metadata(path)
        .ok()
        .filter(|found| found.is_file() && found.uid() == nix::unistd::geteuid().as_raw())?;
    let stored: Stored<T> = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
    // A clock that is set back must not prolong the lifetime without limit.
    (now.as_second().abs_diff(stored.created) < stored.lifetime_seconds).then_some(stored.grant)
}

/// Returns a secret with 244 random bits.
pub fn random() -> String {
    format!("{}{}", uuid::Uuid::new_v4().simple(), uuid::Uuid::new_v4().simple())
}

/// Returns the SHA-256 digest of `text` in hexadecimal.
pub fn digest(text: &str) -> String {
    format!("{:x}", Sha256::digest(text))
}

fn file(directory: &Path, purpose: &str, code: &str) -> PathBuf {
    directory.join(format!("{PREFIX}{purpose}.{}", digest(code)))
}

/// Creates a code for `grant` in `directory`, and removes the expired codes.
pub fn create(directory: &Path, purpose: &str, lifetime_seconds: u64, grant: impl Serialize) -> Result<String> {
    let code = random();
    let now = Timestamp::now();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        // Another process may still be writing a recent file.
        let is_old = entry.metadata().is_ok_and(|found| now.as_second() - found.mtime() > 60);
        let is_code = entry.file_name().to_string_lossy().starts_with(PREFIX);
        if is_old && is_code && read::<IgnoredAny>(&entry.path(), now).is_none() {
            let _ = fs::remove_file(entry.path());
        }
    }
    let text = serde_json::to_vec(&Stored { created: now.as_second(), lifetime_seconds, grant })?;
    fs::create_dir_all(directory)
        .and_then(|()| fs::write(file(directory, purpose, &code), text))
        .with_context(|| format!("cannot store the code in {}", directory.display()))?;
    Ok(code)
}

/// Uses up a code and returns its grant, or returns `None` if the code is unknown, expired or already used.
pub fn claim<T: DeserializeOwned>(directory: &Path, purpose: &str, code: &str, now: Timestamp) -> Option<T> {
    let path = file(directory, purpose, code);
    let grant = read(&path, now)?;
    // The deletion must survive a power loss, or the code could be used again.
    fs::remove_file(&path).and_then(|()| fs::File::open(directory)?.sync_all()).ok().map(|()| grant)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_code_works_once_for_its_purpose_and_only_until_it_expires() {
        let directory = tempfile::tempdir().unwrap();
        let code = create(directory.path(), "login", 600, 7).unwrap();
        let now = Timestamp::now();
        let claim = |purpose, code, now| claim::<u32>(directory.path(), purpose, code, now);
        assert_eq!(claim("login", "other", now), None);
        assert_eq!(claim("join", &code, now), None);
        assert_eq!(claim("login", &code, now + Duration::from_secs(601)), None);
        assert_eq!(claim("login", &code, now), Some(7));
        assert_eq!(claim("login", &code, now), None);
    }
}
