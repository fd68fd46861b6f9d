//! The options that every command accepts, and the context of the commands that use a cluster.
//!
//! *Invariant.* A kubeconfig is read only when a command asks for a client, so the other commands work without a cluster.

use std::path::PathBuf;

use addax_standalone::layout::{Layout, SERVICE_DIR};
use anyhow::Result;
use indicatif::ProgressBar;
use kube::Client;
use serde::Serialize;

use crate::output::{self, Format};

/// The heading in `--help` of the options that every command accepts.
const GLOBAL: &str = "Global options";

/// The options that every command accepts, before or after its name.
#[derive(Debug, clap::Args)]
pub struct GlobalOptions {
    /// Directory of the local cluster.
    #[arg(long, global = true, help_heading = GLOBAL, env = "ADDAX_DIR")]
    pub dir: Option<PathBuf>,
    /// Path of a kubeconfig file to use instead of the local cluster. Without a local cluster and without --dir, it
    /// defaults to the first file in KUBECONFIG.
    #[arg(long, global = true, help_heading = GLOBAL, env = "ADDAX_KUBECONFIG")]
    pub kubeconfig: Option<PathBuf>,
    /// Output format.
    #[arg(short = 'o', long = "output", global = true, help_heading = GLOBAL, value_enum, default_value_t)]
    pub output: Format,
    /// Suppress progress output.
    #[arg(short = 'q', long, global = true, help_heading = GLOBAL)]
    pub quiet: bool,
}

impl GlobalOptions {
    /// Returns the paths of the local cluster, which may not exist.
    pub fn layout(&self) -> Result<Layout> {
        Layout::new(self.dir.clone())
    }

    /// Selects the kubeconfig in `KUBECONFIG`, unless the options select a cluster or this machine has one.
    pub fn fall_back_to_kubectl(&mut self) {
        let has_cluster = |layout: Result<Layout>| layout.is_ok_and(|layout| !matches!(layout.load(), Ok(None)));
        let is_local =
            self.dir.is_some() || has_cluster(self.layout()) || has_cluster(Layout::new(Some(SERVICE_DIR.into())));
        if self.kubeconfig.is_none() && !is_local {
            let files = std::env::var_os("KUBECONFIG").unwrap_or_default();
            self.kubeconfig = std::env::split_paths(&files).find(|file| file.exists());
        }
    }

    /// Returns a client for `--kubeconfig`, or else for the local cluster, which must be running.
    pub async fn client(&self) -> Result<Client> {
        if let Some(path) = &self.kubeconfig {
            return addax_standalone::client_from_file(path).await;
        }
        let layout = self.layout()?;
        layout.require()?;
        addax_standalone::require_running(&layout)?;
        addax_standalone::client(&layout).await
    }

    /// Returns the context for the cluster that the options select.
    pub async fn connect(&self) -> Result<Context> {
        self.context(self.client().await?)
    }

    /// Returns the context for the cluster of `client`.
    pub fn context(&self, client: Client) -> Result<Context> {
        Ok(Context { client, pki: self.layout()?.pki(), format: self.output, quiet: self.quiet })
    }
}

/// The cluster on which a command acts, and the way in which the command reports its results.
pub struct Context {
    pub client: Client,
    /// Directory with the certificates of the local cluster, for direct connections to agents.
    pub pki: PathBuf,
    pub format: Format,
    /// Whether progress output is suppressed.
    pub quiet: bool,
}

impl Context {
    /// Prints `objects` in the selected format. `row` converts an object to a table row.
    pub fn print<T: Serialize>(&self, header: &[&str], objects: &[T], row: impl Fn(&T) -> Vec<String>) -> Result<()> {
        output::print(self.format, header, objects, row)
    }

    /// Returns a spinner that shows `text`, unless progress output is suppressed.
    pub fn progress(&self, text: String) -> ProgressBar {
        addax_standalone::progress(self.quiet, text)
    }
}
