//! `dataplane-sim`: runs a range of seeds.
//!
//! A killed engine leaks its buffers, so each seed of a range runs in a child process.

use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc;

use clap::{Parser, ValueEnum};
use dataplane_sim::disk::FaultCounts;
use dataplane_sim::{Outcome, Setup};
use mirror_sim::SeedOptions;

/// Number of seeds that run by default.
const DEFAULT_SEEDS: u64 = 20;

/// Run complete engines on simulated machines with disk, network and power faults
#[derive(Parser, Debug)]
#[command(after_help = format!("The default is --count {DEFAULT_SEEDS}."))]
struct Args {
    #[command(flatten)]
    seeds: SeedOptions,
    /// Print one line per event: time in milliseconds and description. The engines' logs appear in between.
    #[arg(long)]
    trace: bool,
    /// Guarantee of the simulated environment to violate on purpose.
    #[arg(long)]
    broken: Option<dataplane_sim::Broken>,
    /// Cut the power at every disk write of a series of partial-block writes, instead of injecting random faults.
    #[arg(long)]
    power_cuts: bool,
    /// Part of each seed to run, instead of all parts.
    #[arg(long, conflicts_with = "power_cuts")]
    only: Option<dataplane_sim::Part>,
    /// Number of data reactors per process, or a range `A-B` from which the seed chooses. Each process also has a control reactor.
    #[arg(long, default_value = "1-4", value_parser = parse_reactors)]
    reactors: RangeInclusive<usize>,
    /// Number of seeds that run concurrently.
    #[arg(long, default_value = "1", conflicts_with = "trace")]
    jobs: NonZeroUsize,
    /// Run only this seed, and print its result for the parent process.
    #[arg(long, hide = true)]
    child: Option<u64>,
}

fn parse_reactors(text: &str) -> Result<RangeInclusive<usize>, String> {
    let (least, most) = text.split_once('-').unwrap_or((text, text));
    match (least.parse(), most.parse()) {
        (Ok(least @ 1..), Ok(most @ ..=8)) if least <= most => Ok(least..=most),
        _ => Err("expected a number from 1 to 8, or a range such as 2-4".to_owned()),
    }
}

fn run_in_child(seed: u64) -> Result<Outcome, String> {
    let output = std::env::current_exe().and_then(|program| {
        Command::new(program)
            .args(std::env::args_os().skip(1))
            .arg(format!("--child={seed}"))
            .stderr(Stdio::inherit())
            .output()
    });
    let output = output.map_err(|error| format!("cannot start its process: {error}"))?;
    serde_json::from_slice(&output.stdout).map_err(|_| format!("its process ended with {}", output.status))?
}

fn main() -> ExitCode {
    let args = Args::parse();
    if args.trace {
        tracing_subscriber::fmt().without_time().with_ansi(false).init();
    }
    let mut failed = 0;
    let mut sum = Outcome::default();
    let run = |seed| {
        // The engines report a violated invariant with a panic, which does not name the seed.
        std::panic::set_hook(Box::new(move |panic| eprintln!("seed {seed} panicked: {panic}")));
        let setup = Setup { seed, trace: args.trace, broken: args.broken, reactors: args.reactors.clone() };
        if args.power_cuts { dataplane_sim::power_cuts::run(&setup) } else { dataplane_sim::run(&setup, args.only) }
    };
    if let Some(seed) = args.child {
        println!("{}", serde_json::json!(run(seed)));
        return ExitCode::SUCCESS;
    }
    let seeds = args.seeds.choose(DEFAULT_SEEDS);
    let mode = match args.only.and_then(|part| part.to_possible_value()) {
        Some(part) => format!(" --only {}", part.get_name()),
        None if args.power_cuts => " --power-cuts".to_owned(),
        None => String::new(),
    };
    let mode = format!("{mode} --reactors {}-{}", args.reactors.start(), args.reactors.end());
    let has_children = !args.trace && seeds.clone().count() > 1;
    std::thread::scope(|scope| {
        let (sender, results) = mpsc::channel();
        for job in 0..args.jobs.get() {
            let sender = sender.clone();
            let mut seeds = seeds.clone().skip(job).step_by(args.jobs.get());
            scope.spawn(move || {
                seeds
                    .try_for_each(|seed| sender.send((seed, if has_children { run_in_child(seed) } else { run(seed) })))
            });
        }
        drop(sender);
        for (seed, result) in results {
            match result {
                Ok(outcome) => sum += outcome,
                Err(error) => {
                    failed += 1;
                    println!(
                        "seed {seed} FAILED: {error}\nagain, with every event: dataplane-sim --seeds {seed}{mode} --trace"
                    );
                }
            }
        }
    });
    println!(
        "seeds {}..{}: {failed} failed; {} commands, {} ended with an error, {} faults, {} openings in {} simulated seconds",
        seeds.start,
        seeds.end,
        sum.commands,
        sum.errors,
        sum.faults,
        sum.openings,
        sum.took_ns / 1_000_000_000
    );
    if !args.power_cuts {
        println!("owners: {} reopens from the log, {} adopted mirrors", sum.reopens, sum.adoptions);
        println!("space: {} drops, {} interrupted, {} refusals", sum.drops, sum.interrupted_drops, sum.refusals);
        let FaultCounts { torn_blocks, flipped_bits, failed_reads, failed_writes, failed_flushes, .. } = sum.drives;
        println!(
            "drives: {torn_blocks} torn blocks, {flipped_bits} flipped bits, {failed_reads} failed reads, \
             {failed_writes} failed writes, {failed_flushes} failed flushes"
        );
        let FaultCounts { late_writes, refused_locks, cross_reactor_requests, .. } = sum.drives;
        println!("kills: {late_writes} late writes, {refused_locks} refused loads");
        println!(
            "reactors: {cross_reactor_requests} disk requests overlapped those of another reactor, {} delayed messages",
            sum.delayed_messages
        );
    }
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
