//! Locates the built binaries.

use std::path::PathBuf;

use anyhow::{Result, bail};

/// Path of one of this project's binaries: `$ADDAX_ENGINE_BIN` for the engine, otherwise in `$ADDAX_BIN_DIR`, otherwise
/// the newer of the workspace's `target/release` and `target/debug` builds.
///
/// # Errors
/// The binary was not built.
pub fn program(name: &str) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("ADDAX_ENGINE_BIN").filter(|_| name == "addax-engine") {
        return Ok(path.into());
    }
    if let Some(dir) = std::env::var_os("ADDAX_BIN_DIR") {
        return Ok(PathBuf::from(dir).join(name));
    }
    let built = ["release", "debug"].map(|profile| built(profile, name));
    let time = |path: &PathBuf| path.metadata().and_then(|m| m.modified()).ok();
    match built.iter().filter(|p| p.exists()).max_by_key(|p| time(p)) {
        Some(path) => Ok(path.clone()),
        None => bail!("{name} is not built: run `make programs` first"),
    }
}

/// A file in a subdirectory of the target directory.
pub fn built(directory: &str, name: &str) -> PathBuf {
    let workspace = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..");
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| workspace.join("target"), PathBuf::from);
    target.join(directory).join(name)
}
