//! Runs external commands with a timeout. Keys are passed as in-memory files, never as arguments.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use tokio::process::Command;
use tokio::runtime::Handle;

use crate::node::host::Key;

/// Timeout of a command, long enough to check a large file system. The CSI caller times out much earlier and retries.
const DEADLINE: Duration = Duration::from_secs(3600);

pub struct Program<'a> {
    runtime: &'a Handle,
    command: Command,
    /// Key files, which stay open until the command exits.
    keys: Vec<File>,
    timeout: Duration,
}

impl<'a> Program<'a> {
    pub fn new(runtime: &'a Handle, name: &str) -> Self {
        let mut command = Command::new(name);
        // In a container, the device mapper would wait forever for a notification from udev.
        command.env("LC_ALL", "C").env("DM_DISABLE_UDEV", "1").stdin(Stdio::null()).kill_on_drop(true);
        Self { runtime, command, keys: Vec::new(), timeout: DEADLINE }
    }

    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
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

    fn finish(mut self, is_expected: impl Fn(i32, &str) -> bool) -> io::Result<(i32, String)> {
        let command = self.command.as_std();
        let words: Vec<_> =
            [command.get_program()].into_iter().chain(command.get_args()).map(OsStr::to_string_lossy).collect();
        let line = words.join(" ");
        let output = self.runtime.block_on(async { tokio::time::timeout(self.timeout, self.command.output()).await });
        let output = output.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, format!("{line}: timed out")))?;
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
