//! SPDK's unmodified Python client (`spdk` on PyPI), installed once into a cache directory.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::guest::image::cached;

/// The release of the client that the tests are written for.
const CLIENT: &str = "spdk==26.9";

/// The directory that contains the client.
///
/// # Errors
/// The client cannot be installed.
pub fn client_directory() -> Result<PathBuf> {
    cached(&format!("python-{CLIENT}"), |directory| {
        let run = |command: &mut Command| -> Result<()> {
            let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
            if !output.status.success() {
                bail!("{command:?} failed:\n{}", String::from_utf8_lossy(&output.stderr));
            }
            Ok(())
        };
        run(Command::new("python3").args(["-m", "pip", "install", "--quiet", "--target"]).arg(directory).arg(CLIENT))
    })
}

/// Runs a script that can import the client.
///
/// # Errors
/// The script fails. The error includes its output.
pub fn run(script: &str, args: &[&str]) -> Result<String> {
    let output = Command::new("python3")
        .env("PYTHONPATH", client_directory()?)
        .arg("-c")
        .arg(script)
        .args(args)
        .output()
        .context("cannot run python3")?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        bail!("the script failed:\n{stdout}\n{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(stdout)
}
