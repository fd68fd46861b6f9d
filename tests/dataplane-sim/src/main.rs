//! `dataplane-sim`: runs a range of seeds in one process.

use std::ops::Range;
use std::process::ExitCode;

use clap::Parser;

/// Run complete engines on simulated machines with disk, network and power faults
#[derive(Parser, Debug)]
#[command(after_help = "Example: dataplane-sim --seeds 0..100")]
struct Args {
    /// Seeds to run: a single number, or a range `A..B` that excludes B.
    #[arg(long, default_value = "0..20", value_parser = parse_seeds)]
    seeds: Range<u64>,
    /// Print one line per event: time in milliseconds and description.
    #[arg(long)]
    trace: bool,
    /// Guarantee of the simulated environment to violate on purpose.
    #[arg(long)]
    broken: Option<dataplane_sim::Broken>,
    /// Cut the power at every disk write of a series of partial-block writes, instead of injecting random faults.
    #[arg(long)]
    power_cuts: bool,
}

fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|_| format!("{text:?}: `A..B` or one number is allowed"));
    match text.split_once("..") {
        Some((from, to)) => Ok(number(from)?..number(to)?),
        None => number(text).map(|seed| seed..seed + 1),
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let mut failed = 0;
    let mut sum = dataplane_sim::Outcome::default();
    let run = if args.power_cuts { dataplane_sim::power_cuts::run } else { dataplane_sim::run };
    let mode = if args.power_cuts { " --power-cuts" } else { "" };
    for seed in args.seeds.clone() {
        // The engines report a violated invariant with a panic, which does not name the seed.
        std::panic::set_hook(Box::new(move |panic| eprintln!("seed {seed}{mode} panicked: {panic}")));
        match run(seed, args.trace, args.broken) {
            Ok(outcome) => {
                sum.commands += outcome.commands;
                sum.errors += outcome.errors;
                sum.openings += outcome.openings;
                sum.faults += outcome.faults;
                sum.took_ns += outcome.took_ns;
            }
            Err(error) => {
                failed += 1;
                println!(
                    "seed {seed} FAILED: {error}\nagain, with every event: dataplane-sim --seeds {seed}{mode} --trace"
                );
            }
        }
    }
    println!(
        "seeds {}..{}: {failed} failed; {} commands, {} ended with an error, {} faults, {} openings in {} simulated seconds",
        args.seeds.start,
        args.seeds.end,
        sum.commands,
        sum.errors,
        sum.faults,
        sum.openings,
        sum.took_ns / 1_000_000_000
    );
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
