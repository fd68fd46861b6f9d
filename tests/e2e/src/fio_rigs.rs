//! Short runs of the benchmark scripts in `perf/fio`. They check that a script works, and measure nothing.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::programs::program;

/// The directory of the scripts.
pub const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../perf/fio");

/// Returns a shell command that runs `script` and fails unless every latency job has done I/O. It prints the summary,
/// or fio's reports after a failure.
pub fn command(script: &str) -> String {
    format!(
        "export OUT=$(mktemp -d) SIZE_MIB=16 RUNTIME=1 RAMP=0 QUEUES=1
        {script} latency && [ $(grep -c 4k-qd1 $OUT/summary.txt) = 3 ] || {{ tail -n 30 $OUT/*.txt; exit 1; }}"
    )
}

/// Runs a script on this machine, where it starts its own cluster.
///
/// # Errors
/// The script fails, or does not remove its cluster.
pub fn run(script: &str, variables: &[(&str, &Path)]) -> Result<()> {
    let _lock = crate::cluster::turn()?;
    let results = tempfile::tempdir()?;
    let data = tempfile::tempdir()?;
    let mut shell = Command::new("timeout");
    shell.args(["600", "sh", "-c", &command(&format!("./{script}"))]).current_dir(DIRECTORY);
    // These variables would direct the jobs to an existing cluster or device.
    shell.env_remove("NODE").env_remove("NQN").env_remove("URI");
    shell.env("ADDAX", program("addax")?).env("TMPDIR", results.path()).env("DATA_DIR", data.path());
    let status = shell.envs(variables.iter().copied()).status()?;
    ensure!(status.success(), "{script} failed with {status}");
    ensure!(data.path().read_dir()?.next().is_none(), "{script} did not remove its cluster");
    Ok(())
}
