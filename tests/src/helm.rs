//! `helm`, run in the repository's root, where the chart is `./deploy`.

use std::io::Write;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// The repository's root.
pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Whether it is installed. If not, says on stderr that a test is skipped, also where the test harness captures what tests print.
pub fn is_available() -> bool {
    let found = Command::new("helm").arg("version").output().is_ok_and(|output| output.status.success());
    if !found {
        // Who has closed stderr wants to read nothing.
        let _ = writeln!(std::io::stderr(), "SKIPPED: a test of the chart, because `helm` is not installed");
    }
    found
}

/// Runs it with the words of `line`, in the namespace of Addax unless they name another, and gives back what it printed.
/// Without a kubeconfig it finds no cluster, whatever the user has.
///
/// # Errors
/// When it exits with another code than 0; with what it printed.
pub fn helm(kubeconfig: Option<&Path>, line: &str) -> Result<String> {
    let mut command = Command::new("helm");
    command.current_dir(ROOT).env("KUBECONFIG", kubeconfig.unwrap_or(Path::new("/dev/null")));
    let output =
        command.args(["-n", addax_api::NAMESPACE]).args(line.split_whitespace()).output().context("start helm")?;
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    ensure!(output.status.success(), "helm {line}:\n{out}{err}");
    Ok(out)
}
