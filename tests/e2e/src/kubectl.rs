//! Runs `kubectl` as a cluster user would.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};

/// `kubectl` with a kubeconfig.
#[derive(Debug)]
pub struct Kubectl {
    kubeconfig: PathBuf,
    home: tempfile::TempDir,
}

impl Kubectl {
    /// A client for the cluster of `kubeconfig`.
    ///
    /// # Errors
    /// When its cache directory cannot be created.
    pub fn new(kubeconfig: &Path) -> Result<Self> {
        Ok(Self { kubeconfig: kubeconfig.to_owned(), home: tempfile::tempdir()? })
    }

    /// Runs `kubectl` with a manifest on standard input and returns its output.
    ///
    /// # Errors
    /// It exits with a non-zero code. The error includes its output.
    pub fn run(&self, args: &[&str], input: &str) -> Result<String> {
        match self.output(args, input)? {
            (true, out, _) => Ok(out),
            (false, out, err) => bail!("kubectl {}:\n{out}{err}", args.join(" ")),
        }
    }

    /// Runs a command that must be rejected, and returns the error message.
    ///
    /// # Errors
    /// The command succeeded.
    pub fn refused(&self, args: &[&str], input: &str) -> Result<String> {
        match self.output(args, input)? {
            (false, _, err) => Ok(err),
            (true, out, _) => bail!("kubectl {} was not refused:\n{input}\n{out}", args.join(" ")),
        }
    }

    fn output(&self, args: &[&str], input: &str) -> Result<(bool, String, String)> {
        let mut child = Command::new("kubectl")
            .arg("--kubeconfig")
            .arg(&self.kubeconfig)
            .arg("--cache-dir")
            .arg(self.home.path())
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot run kubectl, which this test needs; run `make setup`")?;
        // If `kubectl` fails early, it does not read its input.
        let _ = child.stdin.take().context("no input")?.write_all(input.as_bytes());
        let output = child.wait_with_output()?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok((output.status.success(), text(&output.stdout), text(&output.stderr)))
    }
}
