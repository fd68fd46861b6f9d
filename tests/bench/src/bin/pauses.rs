//! `make bench SUITE=pauses`: measures I/O pauses (see `e2e::pauses`), prints them and saves them in
//! `target/bench/pauses.md`. `PAUSE_RUNS` sets the number of runs and defaults to 3. `PAUSE_SNAPSHOTS=50` measures only
//! snapshots, 50 times.

use std::path::PathBuf;

use anyhow::{Context, Result};

fn main() -> Result<()> {
    let runs = match std::env::var("PAUSE_RUNS") {
        Ok(text) => text.parse().with_context(|| format!("PAUSE_RUNS={text}: a number is allowed"))?,
        Err(_) => 3,
    };
    let figures = match std::env::var("PAUSE_SNAPSHOTS") {
        Ok(text) => {
            let count = text.parse().with_context(|| format!("PAUSE_SNAPSHOTS={text}: a number is allowed"))?;
            e2e::pauses::measure_snapshots_alone(count)?
        }
        Err(_) => e2e::pauses::measure(runs)?,
    };
    let text = e2e::pauses::report(&figures);
    println!("{text}");
    let directory =
        PathBuf::from(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into())).join("bench");
    std::fs::create_dir_all(&directory)?;
    std::fs::write(directory.join("pauses.md"), text)?;
    Ok(())
}
