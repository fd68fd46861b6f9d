//! A client of the QEMU Machine Protocol, with which tests plug devices and read their counters.
//!
//! Each command uses its own connection, blocks, and has a deadline. Events are ignored.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs one command and returns its result.
pub(super) fn execute(socket: &Path, command: &str, arguments: Value) -> Result<Value> {
    let stream = UnixStream::connect(socket).context("cannot connect to QEMU's monitor")?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut lines = BufReader::new(&stream).lines();
    let mut call = |request: Value| {
        writeln!(&stream, "{request}")?;
        loop {
            let mut message: Value = serde_json::from_str(&lines.next().context("QEMU closed its monitor")??)?;
            ensure!(message["error"].is_null(), "QEMU rejected {request}: {message}");
            if let Some(result) = message.get_mut("return") {
                return Ok(result.take());
            }
        }
    };
    call(json!({"execute": "qmp_capabilities"}))?;
    call(json!({"execute": command, "arguments": arguments}))
}
