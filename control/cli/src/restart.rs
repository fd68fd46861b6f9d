//! Restarts of a node's daemons: by `addax restart`, after their certificates are replaced, and after an agent in a container
//! exits.
//!
//! *Invariants.* No restart affects the data plane. A certificate reload is a graceful shutdown followed
//! by `exec`, so a process supervisor sees no exit. Files count as replaced only when they are complete and identical
//! in two consecutive polls, because a key may be written before its certificate.
//!
//! *Failures.* Unreadable files are treated as unchanged. An agent that fails is restarted indefinitely and logs the
//! cause each time.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::time::Duration;

use addax_credentials::tls::TlsFiles;
use addax_standalone::process::Role;
use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::context::GlobalOptions;
use crate::output;
use crate::serve::on_signals;

/// Interval between polls of the certificate files.
const POLL_INTERVAL: Duration = Duration::from_secs(6);
/// Delay before the poll that confirms a change.
const CONFIRM_DELAY: Duration = Duration::from_secs(3);
/// Minimum interval between two starts of an agent.
const MIN_RESTART_INTERVAL: Duration = Duration::from_secs(2);
/// Time that an agent has to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// CA certificate, certificate and key, in PEM format.
type PemFiles = (String, String, String);

fn read(files: &TlsFiles) -> Result<PemFiles> {
    Ok(files.read().map(|tls| (tls.ca_pem, tls.cert_pem, tls.key_pem))?)
}

/// Contents of the certificate files at startup and at the last poll.
struct ChangeDetector {
    in_use: PemFiles,
    last: Option<PemFiles>,
}

impl ChangeDetector {
    fn is_replaced(&mut self, now: Option<PemFiles>) -> bool {
        let now = now.filter(|now| *now != self.in_use && [&now.0, &now.1, &now.2].iter().all(|text| !text.is_empty()));
        let is_steady = now.is_some() && now == self.last;
        self.last = now;
        is_steady
    }
}

/// Restarts the process when the certificates in a directory are replaced.
pub struct Renewal {
    /// Path of the executable, resolved at startup. The kernel reports a different path after a package upgrade
    /// replaces the file.
    program: PathBuf,
    files: Option<(TlsFiles, ChangeDetector)>,
}

impl Renewal {
    /// Records the current files. Call this before the daemon reads them, so that no change is missed.
    pub fn of(files: Option<&TlsFiles>) -> Result<Self> {
        let files = files
            .map(|files| read(files).map(|in_use| (files.clone(), ChangeDetector { in_use, last: None })))
            .transpose()?;
        Ok(Self { program: std::env::current_exe()?, files })
    }

    /// Runs `serve`, which must shut down gracefully when its token is cancelled. Returns after a signal or an error.
    pub async fn run(self, serve: impl AsyncFnOnce(CancellationToken) -> Result<()>) -> Result<()> {
        let signalled = on_signals()?;
        let Some((files, mut seen)) = self.files else { return serve(signalled).await };
        let shutdown = signalled.child_token();
        let mut is_replaced = false;
        let look = async {
            while !seen.is_replaced(read(&files).ok()) {
                sleep(if seen.last.is_some() { CONFIRM_DELAY } else { POLL_INTERVAL }).await;
            }
            tracing::info!("the certificates were replaced; restarting");
            is_replaced = true;
            shutdown.cancel();
            std::future::pending().await
        };
        tokio::select! {
            result = serve(shutdown.clone()) => result?,
            () = look => {}
        }
        if !is_replaced || signalled.is_cancelled() {
            return Ok(());
        }
        let error = std::process::Command::new(&self.program).args(std::env::args_os().skip(1)).exec();
        Err(error).with_context(|| format!("cannot restart {}", self.program.display()))
    }
}

/// Runs `addax restart`, and prints the new processes.
pub async fn control_plane(options: &GlobalOptions) -> Result<()> {
    #[derive(serde::Serialize)]
    struct Restarted {
        process: String,
        pid: i32,
    }
    let mut restarted = Vec::new();
    for daemon in addax_standalone::restart(&options.layout()?, options.quiet, |role| *role != Role::Etcd).await? {
        let process = daemon.role().to_string();
        let found = daemon
            .find()
            .with_context(|| format!("the {process} exited; last lines of its log:\n{}", daemon.log_tail()))?;
        restarted.push(Restarted { process, pid: found.pid });
    }
    output::print(options.output, &["process", "pid"], &restarted, |one| vec![one.process.clone(), one.pid.to_string()])
}

/// Runs this command line without `--supervise` as a child process, and restarts it until a signal arrives.
pub async fn supervise_agent() -> Result<()> {
    let signalled = on_signals()?;
    let program = std::env::current_exe()?;
    loop {
        let next = Instant::now() + MIN_RESTART_INTERVAL;
        let mut command = tokio::process::Command::new(&program);
        command.args(std::env::args_os().skip(1).filter(|arg| arg != "--supervise")).kill_on_drop(true);
        let mut child = command.spawn().context("cannot start the agent")?;
        let Some(status) = signalled.run_until_cancelled(child.wait()).await else {
            if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
                kill(Pid::from_raw(pid), Signal::SIGTERM)?;
            }
            timeout(STOP_TIMEOUT, child.wait()).await.context("timed out waiting for the agent to exit")??;
            return Ok(());
        };
        tracing::warn!(status = %status?, "the agent exited; restarting it");
        if signalled.run_until_cancelled(tokio::time::sleep_until(next)).await.is_none() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_count_as_replaced_when_complete_changed_and_stable() {
        let texts = |cert: &str, key: &str| ("ca".to_owned(), cert.to_owned(), key.to_owned());
        let mut seen = ChangeDetector { in_use: texts("a", "a"), last: None };
        for (cert, key) in [("a", "a"), ("a", "a"), ("a", ""), ("a", ""), ("a", "b"), ("b", "b")] {
            assert!(!seen.is_replaced(Some(texts(cert, key))), "{cert} {key}");
        }
        assert!(!seen.is_replaced(None) && !seen.is_replaced(None) && !seen.is_replaced(Some(texts("b", "b"))));
        assert!(seen.is_replaced(Some(texts("b", "b"))));
    }
}
