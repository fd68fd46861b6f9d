//! The seam by which tests let somebody die between any two steps of an agent.
//!
//! A step is what leaves a trace: a call of the data plane, a write of a volume's record, a write of the agent's own state. In a debug
//! build whose environment has `ADDAX_STEPS`, the agent tells `<pid> <step>` to the Unix socket of that name before each, and goes on
//! when the connection is closed. Release builds have none of this.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(5);

static SOCKET: LazyLock<Option<OsString>> = LazyLock::new(|| std::env::var_os("ADDAX_STEPS"));

/// Holds the thread until the test lets the step be taken.
pub(crate) fn before(step: &str) {
    if cfg!(debug_assertions)
        && let Some(socket) = &*SOCKET
        && let Err(error) = tell(socket, step)
    {
        tracing::debug!(%error, step, "nobody follows the steps");
    }
}

fn tell(socket: &OsString, step: &str) -> io::Result<usize> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(DEADLINE))?;
    writeln!(stream, "{} {step}", std::process::id())?;
    stream.read(&mut [0])
}
