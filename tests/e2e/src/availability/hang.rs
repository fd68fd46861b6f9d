//! Stops one data reactor of a data plane with `ptrace`, while its other threads keep running.

use std::fs;
use std::io::Read;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::unistd::Pid;

/// Stops a thread, prints a line, and exits when the thread does. A killed process exits only after its tracer has
/// reaped the thread.
const TRACER: &str = "
import ctypes, os, sys
SEIZE, INTERRUPT, ALL_THREADS = 0x4206, 0x4207, 0x40000000
thread = int(sys.argv[1])
libc = ctypes.CDLL(None, use_errno=True)
for request in (SEIZE, INTERRUPT):
    if libc.ptrace(request, thread, None, None) != 0:
        sys.exit(os.strerror(ctypes.get_errno()))
while os.WIFSTOPPED(os.waitpid(thread, ALL_THREADS)[1]):
    print(flush=True)
";

/// A stopped data reactor. It resumes when this value is dropped.
#[derive(Debug)]
pub struct HungReactor(Child);

impl HungReactor {
    /// Stops a data reactor of `process`.
    ///
    /// # Errors
    /// The process has no data reactor, or cannot be traced.
    pub fn stop(process: Pid) -> Result<Self> {
        let is_reactor = |thread: &fs::DirEntry| {
            fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name.starts_with("reactor_"))
        };
        let mut threads = fs::read_dir(format!("/proc/{process}/task"))?.flatten();
        let thread = threads.find(is_reactor).with_context(|| format!("process {process} has no data reactor"))?;
        let mut command = Command::new("python3");
        let mut tracer = Self(command.args(["-c", TRACER]).arg(thread.file_name()).stdout(Stdio::piped()).spawn()?);
        let output = tracer.0.stdout.as_mut().context("the tracer has no output")?;
        ensure!(output.read(&mut [0])? == 1, "cannot stop a data reactor of process {process}");
        Ok(tracer)
    }
}

impl Drop for HungReactor {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
