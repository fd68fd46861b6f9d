//! `addax doctor`: prints the findings of [`examine`]. A problem results in exit code 1.

use std::path::Path;

use addax_diagnostics::doctor::{DoctorArgs, Finding, Verdict, examine};
use anyhow::{Result, ensure};

use crate::output::{self, Format};

/// Runs `addax doctor`.
pub fn run(args: &DoctorArgs, format: Format) -> Result<()> {
    let findings = examine(Path::new("/"), args);
    let row = |one: &Finding| vec![one.check.clone(), output::word(&one.verdict), one.message.clone()];
    output::print(format, &["check", "verdict", "message"], &findings, row)?;
    let failed: Vec<&str> =
        findings.iter().filter(|one| one.verdict == Verdict::Problem).map(|one| &*one.check).collect();
    ensure!(failed.is_empty(), "this machine is not ready: {}", failed.join(", "));
    Ok(())
}
