//! `make bench SUITE=pauses`: measures I/O pauses (see `e2e::pauses`), prints them and saves them in
//! `target/bench/pauses.md`. `PAUSE_RUNS` sets the number of runs and defaults to 3. `PAUSE_SNAPSHOTS=50` measures only
//! snapshots, 50 times.
//!
//! `PAUSE_GOALS=all` measures the availability goals instead (see `e2e::availability::goals`), five times by default, into
//! `target/bench/availability.md`. A list such as `engine,api,slow,idle` selects some of them. This needs root.

use std::path::PathBuf;

use anyhow::{Context, Result};
use e2e::availability::goals;
use e2e::pauses;

/// Reads a number from an environment variable, if that is set.
fn number(variable: &str) -> Result<Option<usize>> {
    let parse = |text: String| text.parse().with_context(|| format!("{variable}={text}: a number is allowed"));
    std::env::var(variable).ok().map(parse).transpose()
}

fn main() -> Result<()> {
    let runs = number("PAUSE_RUNS")?;
    let (file, text) = if let Ok(list) = std::env::var("PAUSE_GOALS") {
        let parts = if list == "all" { goals::PARTS.to_vec() } else { list.split(',').collect() };
        ("availability.md", goals::measure(&parts, runs.unwrap_or(5))?)
    } else if let Some(count) = number("PAUSE_SNAPSHOTS")? {
        ("pauses.md", pauses::report(&pauses::measure_snapshots_alone(count)?))
    } else {
        ("pauses.md", pauses::report(&pauses::measure(runs.unwrap_or(3))?))
    };
    println!("{text}");
    let directory =
        PathBuf::from(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into())).join("bench");
    std::fs::create_dir_all(&directory)?;
    std::fs::write(directory.join(file), text)?;
    Ok(())
}
