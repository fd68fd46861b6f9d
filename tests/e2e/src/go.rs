//! Builds the Go programs under `tests/` on first use, and caches them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};

use crate::guest::image::cached;

/// Returns the executable of `package` in the Go module `tests/interop/MODULE`.
///
/// # Errors
/// Go is not installed, or the build fails.
pub fn build(module: &str, package: &str) -> Result<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../interop").join(module);
    // A module that only names a tool has no source file.
    let sources = ["go.mod", "go.sum", "main.go"].map(|file| std::fs::read(directory.join(file)).unwrap_or_default());
    let key: String = Sha256::digest(sources.concat()).iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    cached(&format!("{module}-{key}"), |file| {
        let output = Command::new("go")
            .args(["build", "-mod=readonly", "-buildvcs=false", "-trimpath", "-ldflags=-s -w", "-o"])
            .arg(file)
            .arg(package)
            .current_dir(&directory)
            .env("CGO_ENABLED", "0")
            .env_remove("GOFLAGS")
            .output()
            .with_context(|| format!("cannot run go, which builds tests/{module}; install Go 1.26 or newer"))?;
        ensure!(output.status.success(), "go build failed:\n{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    })
}
