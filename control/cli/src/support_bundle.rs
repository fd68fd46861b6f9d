//! `addax support-bundle`. [`addax_diagnostics::support_bundle`] describes the archive.

use std::path::PathBuf;

use addax_diagnostics::support_bundle::write;
use anyhow::Result;
use jiff::Timestamp;

use crate::context::GlobalOptions;
use crate::output;

/// Writes the archive and prints its summary.
pub async fn run(options: &GlobalOptions, file: Option<PathBuf>) -> Result<()> {
    let layout = options.layout()?;
    let now = Timestamp::now();
    let file = file.unwrap_or_else(|| format!("addax-support-{}.tar.gz", now.strftime("%Y%m%d-%H%M%S")).into());
    let local = options.kubeconfig.is_none().then_some(&layout);
    let summary = write(options.client().await, local, file, options.quiet).await?;
    output::print(options.output, &["file", "entries", "missing"], &[summary], |made| {
        let missing: Vec<&str> = made.missing.keys().map(String::as_str).collect();
        vec![made.file.display().to_string(), made.entries.to_string(), missing.join(", ")]
    })
}
