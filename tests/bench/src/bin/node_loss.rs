//! `make bench SUITE=node_loss`: kills a node of a cluster with many volumes (see `e2e::node_loss`). `LOSS_VOLUMES`
//! sets the number of volumes and defaults to 1000. The results are printed and saved in `target/bench/node-loss.md`.

use std::path::PathBuf;

use anyhow::{Context, Result};

fn main() -> Result<()> {
    let volumes = match std::env::var("LOSS_VOLUMES") {
        Ok(text) => text.parse().with_context(|| format!("LOSS_VOLUMES={text}: a number is allowed"))?,
        Err(_) => 1000,
    };
    let outcome = e2e::node_loss::measure(volumes)?;
    let text = e2e::node_loss::report(&outcome);
    println!("{text}");
    let directory =
        PathBuf::from(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into())).join("bench");
    std::fs::create_dir_all(&directory)?;
    std::fs::write(directory.join("node-loss.md"), text)?;
    e2e::node_loss::judge(&outcome)
}
