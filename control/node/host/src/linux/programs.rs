//! Runs external commands with a timeout. Keys are passed as in-memory files, never as arguments.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::process::{Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use tokio::process::Command;
use tokio::runtime::Handle;

use crate::host::Key;

/// Time for which a command may read and write nothing. The CSI caller times out much earlier and retries.
const DEADLINE: Duration = Duration::from_secs(3600);
/// Time after which a command counts as long.
const LONG: Duration = Duration::from_secs(120);
/// Number of long commands that are running in this process.
static LONG_COMMANDS: AtomicUsize = AtomicUsize::new(0);

/// Whether a long command, such as the check of a large file system, is running. A step that may contain it must not
/// time out meanwhile. The command itself times out when it stops making progress.
pub fn is_long_command_running() -> bool {
    LONG_COMMANDS.load(Ordering::Relaxed) > 0
}

/// Waits for `work`. Returns `None` after a period of `limit` in which `progress` has not changed.
async fn unless_stalled<T, P: PartialEq>(
    limit: Duration,
    progress: impl Fn() -> P,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = std::pin::pin!(work);
    loop {
        let before = progress();
        let result = tokio::time::timeout(limit, &mut work).await.ok();
        if result.is_some() || progress() == before {
            return result;
        }
    }
}

pub struct Program<'a> {
    runtime: &'a Handle,
    command: Command,
    /// Key files, which stay open until the command exits.
    keys: Vec<File>,
    /// A limit of the whole duration, which replaces [`DEADLINE`].
    timeout: Option<Duration>,
}

impl<'a> Program<'a> {
    pub fn new(runtime: &'a Handle, name: &str) -> Self {
        let mut command = Command::new(name);
        // In a container, the device mapper would wait forever for a notification from udev.
        command.env("LC_ALL", "C").env("DM_DISABLE_UDEV", "1").stdin(Stdio::null()).kill_on_drop(true);
        Self { runtime, command, keys: Vec::new(), timeout: None }
    }

    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    pub fn arg(self, argument: impl AsRef<OsStr>) -> Self {
        self.args([argument])
    }

    pub fn args(mut self, arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> Self {
        self.command.args(arguments);
        self
    }

    /// Appends the path of an in-memory file that holds the key.
    pub fn key(mut self, key: &Key) -> io::Result<Self> {
        let mut file = File::from(memfd_create("key", MFdFlags::MFD_CLOEXEC)?);
        file.write_all(key.text().as_bytes())?;
        self.command.arg(format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()));
        self.keys.push(file);
        Ok(self)
    }

    /// Hands a locked file over to the command, which holds the lock until it exits, even if this process dies first.
    pub fn holding(mut self, lock: File) -> Self {
        self.command.stdin(lock);
        self
    }

    pub fn run(self) -> io::Result<()> {
        self.ends(|_, _| false).map(drop)
    }

    /// Runs the command and returns its exit code, if that is 0 or `is_expected` accepts the code and the output.
    pub fn ends(self, is_expected: impl Fn(i32, &str) -> bool) -> io::Result<i32> {
        self.finish(is_expected).map(|(code, _)| code)
    }

    /// Runs the program, and returns its standard output if it succeeds.
    pub fn stdout(self) -> io::Result<String> {
        self.finish(|_, _| false).map(|(_, stdout)| stdout)
    }

    /// Runs the command. Returns `None` if it times out.
    async fn output(&mut self) -> io::Result<Option<Output>> {
        let child = self.command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        // This closes the file of `holding` in this process.
        self.command.stdin(Stdio::null());
        let counters = format!("/proc/{}/io", child.id().unwrap_or_default());
        let mut output = std::pin::pin!(child.wait_with_output());
        let mut result = tokio::time::timeout(self.timeout.unwrap_or(LONG), &mut output).await.ok();
        if result.is_none() && self.timeout.is_none() {
            LONG_COMMANDS.fetch_add(1, Ordering::Relaxed);
            result = unless_stalled(DEADLINE, || std::fs::read(&counters).ok(), output).await;
            LONG_COMMANDS.fetch_sub(1, Ordering::Relaxed);
        }
        result.transpose()
    }

    fn finish(mut self, is_expected: impl Fn(i32, &str) -> bool) -> io::Result<(i32, String)> {
        let command = self.command.as_std();
        let words: Vec<_> =
            [command.get_program()].into_iter().chain(command.get_args()).map(OsStr::to_string_lossy).collect();
        let line = words.join(" ");
        let runtime = self.runtime;
        let output = runtime.block_on(self.output()).transpose();
        let output = output.ok_or_else(|| io::Error::new(io::ErrorKind::TimedOut, format!("{line}: timed out")))?;
        let output = output.map_err(|error| {
            let advice =
                if error.kind() == io::ErrorKind::NotFound { "; install the package that provides it" } else { "" };
            io::Error::other(format!("{line}: cannot start the command: {error}{advice}"))
        })?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let said = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
        let code = output.status.code().filter(|code| *code == 0 || is_expected(*code, &said));
        let said: String = said.trim().chars().take(1000).collect();
        code.map(|code| (code, stdout)).ok_or_else(|| io::Error::other(format!("{line}: {}: {said}", output.status)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_command_times_out_only_when_it_makes_no_progress() {
        let limit = Duration::from_millis(2);
        assert_eq!(unless_stalled(limit, tokio::time::Instant::now, tokio::time::sleep(10 * limit)).await, Some(()));
        assert_eq!(unless_stalled(limit, || 0, std::future::pending::<()>()).await, None);
    }
}
