//! `addax hugepages status|reserve|release`: shows the host's hugepages and manages those reserved for Addax.

use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use addax_hugepages::{PageSize, PoolId, Reserver, Status};
use anyhow::{Context, Result};
use clap::Subcommand;

use crate::output::{self, Format};

/// File that records the pages reserved by Addax. Like the reservation, it does not survive a reboot.
const LEDGER: &str = "/run/addax/hugepages.json";

#[derive(Debug, Subcommand)]
pub enum HugepagesCommand {
    /// Show hugepages by NUMA node and page size.
    #[command(after_help = "Example: addax hugepages status -o json")]
    Status,
    /// Reserve hugepages, so that Addax has a total of COUNT pages on a NUMA node.
    #[command(after_help = "Example: addax hugepages reserve --numa-node 0 --count 64")]
    Reserve {
        /// NUMA node on which to reserve the pages.
        #[arg(long, default_value_t = 0)]
        numa_node: u32,
        /// Page size, such as 2MiB or 1GiB.
        #[arg(long, default_value = "2MiB", value_parser = parse_page_size)]
        page_size: PageSize,
        /// Total number of pages to hold, including those already reserved.
        #[arg(long)]
        count: u64,
    },
    /// Release the pages reserved by `reserve`. Other hugepages are not affected.
    #[command(after_help = "Example: addax hugepages release")]
    Release,
}

fn parse_page_size(text: &str) -> Result<PageSize, String> {
    let bytes = output::parse_size(text).map_err(|error| error.to_string())?;
    PageSize::from_bytes(u64::try_from(bytes).unwrap_or(0)).map_err(|e| e.to_string())
}

pub fn run(command: HugepagesCommand, format: Format) -> Result<()> {
    let ledger = PathBuf::from(LEDGER);
    if let (Some(dir), false) = (ledger.parent(), matches!(command, HugepagesCommand::Status)) {
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o755).create(dir);
        created.with_context(|| format!("cannot create directory {}", dir.display()))?;
    }
    let reserver = Reserver::host(ledger)?;
    match command {
        HugepagesCommand::Status => {
            let status = Status::read(&reserver)?;
            match format {
                Format::Table => println!("{status}"),
                _ => output::print(format, &[], &status.pools, |_| Vec::new())?,
            }
        }
        HugepagesCommand::Reserve { numa_node, page_size, count } => {
            let held = reserver.reserve(PoolId { node: numa_node, page_size }, count)?;
            println!("{held} pages of NUMA node {numa_node} are reserved for Addax");
        }
        HugepagesCommand::Release => println!("released {} pages", reserver.release_all()?),
    }
    Ok(())
}
