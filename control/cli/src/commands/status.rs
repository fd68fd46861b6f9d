//! `addax status`: prints the [health report](health), and exits with a code that shows its severity.

use addax_diagnostics::health::{self, Observed, Report, Severity, render};
use anyhow::Result;

use super::control_plane;
use crate::context::GlobalOptions;
use crate::output::{self, Format};

/// The error with which the command ends after it has printed a report that has problems.
#[derive(Debug)]
pub struct Unhealthy {
    pub exit_code: u8,
}

impl std::fmt::Display for Unhealthy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the cluster is not healthy")
    }
}

impl std::error::Error for Unhealthy {}

/// Runs `addax status`.
pub async fn run(options: &GlobalOptions) -> Result<()> {
    let report = Report::of(&observe(options).await?);
    match options.output {
        Format::Table => println!("{}", render(&report)),
        format => output::print(format, &[], std::slice::from_ref(&report), |_| Vec::new())?,
    }
    match report.health {
        Severity::Ok => Ok(()),
        Severity::Warning => Err(Unhealthy { exit_code: 3 }.into()),
        Severity::Critical => Err(Unhealthy { exit_code: 4 }.into()),
    }
}

async fn observe(options: &GlobalOptions) -> Result<Observed> {
    let path = control_plane::kubeconfig_path(options)?;
    let mut observed = health::observe_control_plane(&path, options.kubeconfig.is_none()).await?;
    if observed.has_api() {
        health::observe_installation(&options.client().await?, &mut observed).await?;
    }
    Ok(observed)
}
