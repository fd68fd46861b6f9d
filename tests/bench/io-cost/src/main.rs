//! Runs identical I/Os through a stepped engine for an instruction counter, and prints the simulated system call
//! counts.
//!
//! ```text
//! valgrind --tool=callgrind --toggle-collect='*counted_step*' io-cost --device malloc --bytes 4096 --batches 100
//! ```

use std::process::ExitCode;

use clap::Parser;
use io_cost::host::{Op, Workload};
use io_cost::wire::Calls;
use io_cost::{Failed, Setup, Step};

/// Run I/Os through the engine in a simulated environment.
#[derive(Debug, Parser)]
struct Args {
    #[command(flatten)]
    setup: Setup,
    /// Kind of the I/Os.
    #[arg(long, value_enum, default_value = "read")]
    op: Op,
    /// Size of one I/O in bytes, a multiple of 4096.
    #[arg(long, default_value_t = 4096)]
    bytes: u32,
    /// Number of I/Os per batch.
    #[arg(long, default_value_t = 32)]
    depth: u16,
    /// Number of warm-up batches before counting starts.
    #[arg(long, default_value_t = 50)]
    warm_up: u32,
    /// Number of measured batches.
    #[arg(long, default_value_t = 100)]
    batches: u32,
    /// The only reactor of the engine's node whose instructions are counted.
    #[arg(long)]
    only_reactor: Option<usize>,
}

fn run(args: &Args) -> Result<(), Failed> {
    let mut step = Step::new(args.setup)?;
    step.count_only(args.only_reactor);
    let mut host = step.attach()?;
    let io = Workload { op: args.op, bytes: args.bytes, depth: args.depth };
    step.warm_up(&mut host, &io, args.warm_up)?;
    let Calls { receives, empty_receives, sends, same_node, arms, disk_ops, cross_reactor_disk_ops, ring_submits } =
        step.run(&mut host, &io, args.batches)?;
    let ios = u64::from(args.batches) * u64::from(args.depth);
    println!(
        "ios {ios} receives {receives} empty_receives {empty_receives} sends {sends} same_node {same_node} \
         arms {arms} disk_ops {disk_ops} cross_reactor_disk_ops {cross_reactor_disk_ops} ring_submits {ring_submits}"
    );
    Ok(())
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("io-cost: {error}");
            ExitCode::FAILURE
        }
    }
}
