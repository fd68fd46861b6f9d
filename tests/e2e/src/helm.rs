//! `helm`, run in the repository's root, where the chart is `./deploy`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// The repository's root.
pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Runs `helm` with the words of `line` and returns its output. The namespace defaults to that of Addax. Without
/// `kubeconfig`, it has no cluster, regardless of the user's configuration.
///
/// # Errors
/// It exits with a non-zero code. The error includes its output.
pub fn helm(kubeconfig: Option<&Path>, line: &str) -> Result<String> {
    let mut command = Command::new("helm");
    command.current_dir(ROOT).env("KUBECONFIG", kubeconfig.unwrap_or(Path::new("/dev/null")));
    let output = command
        .args(["-n", addax_api::NAMESPACE])
        .args(line.split_whitespace())
        .output()
        .context("cannot run helm, which this test needs; run `make setup`")?;
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    ensure!(output.status.success(), "helm {line}:\n{out}{err}");
    Ok(out)
}
