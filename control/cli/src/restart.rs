//! Programs of a node that begin anew: when their certificates were replaced, and when an agent in a container has ended.
//!
//! *Invariants.* Neither touches the data plane. A renewal is an orderly end and an `exec`, so whoever watches the process sees
//! none. Files count as replaced only when they have been whole and the same at two looks: a key may be written before its
//! certificate.
//!
//! *When things fail.* Files that cannot be read are no news. An agent that cannot run is tried again for ever, and says why each time.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::time::Duration;

use addax_credentials::tls::TlsFiles;
use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::serve::on_signals;

/// Between two looks at the files.
const LOOK: Duration = Duration::from_secs(3);
/// Between two starts of an agent, at least.
const START_GAP: Duration = Duration::from_secs(2);
/// For an agent that was asked to end.
const STOP_PATIENCE: Duration = Duration::from_secs(20);

/// Authority, certificate and key.
type Texts = (String, String, String);

fn read(files: &TlsFiles) -> Result<Texts> {
    Ok(files.read().map(|tls| (tls.ca_pem, tls.cert_pem, tls.key_pem))?)
}

/// What was seen of the files.
struct Seen {
    in_use: Texts,
    last: Option<Texts>,
}

impl Seen {
    fn is_replaced(&mut self, now: Option<Texts>) -> bool {
        let now = now.filter(|now| *now != self.in_use && [&now.0, &now.1, &now.2].iter().all(|text| !text.is_empty()));
        let is_steady = now.is_some() && now == self.last;
        self.last = now;
        is_steady
    }
}

/// Begins a program anew when the certificates of a folder have been replaced.
pub struct Renewal {
    /// Asked for at the start: once a package has replaced the file, the kernel tells another name.
    program: PathBuf,
    files: Option<(TlsFiles, Seen)>,
}

impl Renewal {
    /// To be made before the program reads the files, so that no change is missed.
    pub fn of(files: Option<&TlsFiles>) -> Result<Self> {
        let files =
            files.map(|files| read(files).map(|in_use| (files.clone(), Seen { in_use, last: None }))).transpose()?;
        Ok(Self { program: std::env::current_exe()?, files })
    }

    /// Runs `serve`, which is to end in order when its token is cancelled. Returns after a signal or an error.
    pub async fn run(self, serve: impl AsyncFnOnce(CancellationToken) -> Result<()>) -> Result<()> {
        let signalled = on_signals()?;
        let Some((files, mut seen)) = self.files else { return serve(signalled).await };
        let (shutdown, mut is_replaced) = (signalled.child_token(), false);
        let look = async {
            while !seen.is_replaced(read(&files).ok()) {
                sleep(LOOK).await;
            }
            tracing::info!("the certificates were replaced; beginning anew");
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
        Err(error).with_context(|| format!("start {} anew", self.program.display()))
    }
}

/// Runs this command line without `--supervise` as a child, again and again, until a signal comes.
pub async fn keep() -> Result<()> {
    let (signalled, program) = (on_signals()?, std::env::current_exe()?);
    loop {
        let next = Instant::now() + START_GAP;
        let mut command = tokio::process::Command::new(&program);
        command.args(std::env::args_os().skip(1).filter(|arg| arg != "--supervise")).kill_on_drop(true);
        let mut child = command.spawn().context("start the agent")?;
        let Some(status) = signalled.run_until_cancelled(child.wait()).await else {
            if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
                kill(Pid::from_raw(pid), Signal::SIGTERM)?;
            }
            timeout(STOP_PATIENCE, child.wait()).await.context("the agent does not end")??;
            return Ok(());
        };
        tracing::warn!(status = %status?, "the agent has ended; it is started again");
        if signalled.run_until_cancelled(tokio::time::sleep_until(next)).await.is_none() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_replaced_when_they_are_whole_new_and_steady() {
        let texts = |cert: &str, key: &str| ("ca".to_owned(), cert.to_owned(), key.to_owned());
        let mut seen = Seen { in_use: texts("a", "a"), last: None };
        for (cert, key) in [("a", "a"), ("a", "a"), ("a", ""), ("a", ""), ("a", "b"), ("b", "b")] {
            assert!(!seen.is_replaced(Some(texts(cert, key))), "{cert} {key}");
        }
        assert!(!seen.is_replaced(None) && !seen.is_replaced(None) && !seen.is_replaced(Some(texts("b", "b"))));
        assert!(seen.is_replaced(Some(texts("b", "b"))));
    }
}
