//! Fault-injection hook that lets tests kill a process between any two steps of the agent.
//!
//! A step is an action with side effects: a data-plane call, a write of a membership record, a write of the agent's
//! state, or a stage of a backup job. In a debug build with `ADDAX_STEPS` set, the agent sends `<pid> <step>` to the
//! Unix socket at that path before each step, and continues when the connection is closed. Release builds omit the hook.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(5);

static SOCKET: LazyLock<Option<OsString>> = LazyLock::new(|| std::env::var_os("ADDAX_STEPS"));

/// Blocks the thread until the test allows the step.
pub fn before(step: &str) {
    if cfg!(debug_assertions)
        && let Some(socket) = &*SOCKET
        && let Err(error) = report_step(socket, step)
    {
        tracing::debug!(%error, step, "cannot report the step to the test");
    }
}

fn report_step(socket: &OsString, step: &str) -> io::Result<usize> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(DEADLINE))?;
    writeln!(stream, "{} {step}", std::process::id())?;
    stream.read(&mut [0])
}
