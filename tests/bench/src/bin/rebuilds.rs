//! `make bench SUITE=rebuilds`: measures the cost and speed of rebuilds (see `e2e::rebuilds`), prints the results and
//! saves them in `target/bench/rebuilds.md`. `REBUILD_RUNS` sets the number of runs and defaults to 3.

use std::path::PathBuf;

use anyhow::{Context, Result};

fn main() -> Result<()> {
    let runs = match std::env::var("REBUILD_RUNS") {
        Ok(text) => text.parse().with_context(|| format!("REBUILD_RUNS={text}: a number is allowed"))?,
        Err(_) => 3,
    };
    let text = e2e::rebuilds::report(&e2e::rebuilds::measure(runs)?);
    println!("{text}");
    let directory =
        PathBuf::from(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into())).join("bench");
    std::fs::create_dir_all(&directory)?;
    std::fs::write(directory.join("rebuilds.md"), text)?;
    Ok(())
}
