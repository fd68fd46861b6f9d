//! Histories of reads and writes, and their check by Porcupine (`tests/interop/linearizability`), which shares no code with Addax.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::Serialize;

/// A completed read, or a write that was sent. Times are in nanoseconds since the start of the clients.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Operation {
    /// The machine that received the command.
    pub node: u32,
    pub block: u64,
    pub write: bool,
    /// The value that was read or written. Every write has a unique value.
    pub value: u64,
    pub start: u64,
    /// The time of the successful completion. A write without one may take effect at any later time, or never.
    pub end: Option<u64>,
}

impl Operation {
    /// The time at which a write was acknowledged.
    pub fn acknowledged(&self) -> Option<u64> {
        self.end.filter(|_| self.write)
    }
}

/// The longest time without an acknowledged write, between the first and the last one.
pub fn longest_pause(history: &[Operation]) -> Duration {
    let mut times: Vec<u64> = history.iter().filter_map(Operation::acknowledged).collect();
    times.sort_unstable();
    Duration::from_nanos(times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0))
}

/// Checks that the history is linearizable, and that the checker rejects the same history with one stale read. Saves both
/// in `directory`.
///
/// # Errors
/// Either result is wrong, or the checker does not reach one.
pub fn check(history: &[Operation], directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    let file = directory.join("history.json");
    ensure!(is_linearizable(history, &file)?, "the history in {} is not linearizable", file.display());
    let doctored = with_stale_read(history).context("the history has no read after two writes of its block")?;
    let file = directory.join("doctored.json");
    ensure!(!is_linearizable(&doctored, &file)?, "the checker accepts the stale read in {}", file.display());
    Ok(())
}

/// Changes one read in the second half of the history, so that it returns the value before the last acknowledged write.
fn with_stale_read(history: &[Operation]) -> Option<Vec<Operation>> {
    let previous_write = |later: &Operation| {
        let precedes = |write: &&Operation| write.acknowledged().is_some_and(|end| end < later.start);
        history.iter().filter(|write| write.block == later.block).rfind(precedes)
    };
    let stale_value = |read: &Operation| Some(previous_write(previous_write(read)?)?.value);
    let mut reads = history.iter().enumerate().skip(history.len() / 2).filter(|(_, operation)| !operation.write);
    let (index, value) = reads.find_map(|(index, read)| Some((index, stale_value(read)?)))?;
    let mut doctored = history.to_vec();
    doctored[index].value = value;
    Some(doctored)
}

fn is_linearizable(history: &[Operation], file: &Path) -> Result<bool> {
    let mut lines = BufWriter::new(File::create(file)?);
    for operation in history {
        writeln!(lines, "{}", serde_json::to_string(operation)?)?;
    }
    lines.flush()?;
    let output = Command::new(crate::go::build("linearizability", ".")?).stdin(File::open(file)?).output()?;
    print!("{}: {}", file.display(), String::from_utf8_lossy(&output.stdout));
    match output.status.code() {
        Some(0) => Ok(true),
        Some(1) => Ok(false),
        _ => bail!("cannot check {}: {output:?}", file.display()),
    }
}
