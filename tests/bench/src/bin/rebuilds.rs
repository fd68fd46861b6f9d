//! `make bench SUITE=rebuilds`: measures what rebuilds cost and how fast they are (see `e2e::rebuilds`), prints it, and keeps it in
//! `target/bench/rebuilds.md`. `REBUILD_RUNS` says how often each is measured, 3 times unless given.

use std::path::PathBuf;

use anyhow::{Context, Result};

fn main() -> Result<()> {
    let runs = match std::env::var("REBUILD_RUNS") {
        Ok(text) => text.parse().with_context(|| format!("REBUILD_RUNS={text}: a number is allowed"))?,
        Err(_) => 3,
    };
    let text = e2e::rebuilds::report(&e2e::rebuilds::measure(runs)?);
    println!("{text}");
    let folder = PathBuf::from(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into())).join("bench");
    std::fs::create_dir_all(&folder)?;
    std::fs::write(folder.join("rebuilds.md"), text)?;
    Ok(())
}
