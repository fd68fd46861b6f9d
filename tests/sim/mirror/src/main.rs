//! `mirror-sim`: runs the simulator over a range of seeds.
//!
//! Exits with 0 if all seeds pass. Otherwise it prints the first failing seed and a minimized failing run, and exits
//! with 1.

use std::process::ExitCode;

use clap::Parser;
use mirror_sim::{ModelBug, Outcome, Scenario, SeedOptions, run, shrink};

/// Number of seeds that run by default.
const DEFAULT_SEEDS: u64 = 2000;

/// Run the mirror state machine against simulated disks, networks, clocks and a membership store.
#[derive(Debug, Parser)]
#[command(name = "mirror-sim", version, after_help = format!("The default is --count {DEFAULT_SEEDS}."))]
struct Args {
    #[command(flatten)]
    seeds: SeedOptions,
    /// Print one line per event: time in milliseconds, component and action.
    #[arg(long)]
    trace: bool,
    /// Maximum number of host commands per run.
    #[arg(long, default_value_t = 600)]
    ops: u32,
    /// Skip the checks of on-disk write-intent bitmaps, and check only what hosts observe.
    #[arg(long)]
    no_check_bits: bool,
    /// Skip the checks of the invariants of the mirror and the opener.
    #[arg(long)]
    no_check_invariants: bool,
    /// Do not minimize a failing run.
    #[arg(long)]
    no_shrink: bool,
    /// Continue after a failing seed, and print only the seed and its violation.
    #[arg(long)]
    keep_going: bool,
    /// Name of a bug to inject into the simulated environment of the mirror.
    #[arg(long, value_parser = parse_model_bug)]
    model_bug: Option<ModelBug>,
    /// Name of a bug to inject into the mirror state machine.
    #[cfg(feature = "injected-bugs")]
    #[arg(long, value_parser = parse_bug)]
    bug: Option<mirror_core::InjectedBug>,
    /// Inject each bug of the mirror in turn, and report whether its invariants and assertions alone find the bug.
    #[cfg(feature = "injected-bugs")]
    #[arg(long)]
    report_invariants: bool,
}

fn parse_model_bug(text: &str) -> Result<ModelBug, String> {
    find_switch(ModelBug::ALL, text)
}

#[cfg(feature = "injected-bugs")]
fn parse_bug(text: &str) -> Result<mirror_core::InjectedBug, String> {
    find_switch(mirror_core::InjectedBug::ALL, text)
}

fn find_switch<T: Copy + std::fmt::Debug>(all: &[T], text: &str) -> Result<T, String> {
    let found = all.iter().find(|bug| format!("{bug:?}") == text);
    found.copied().ok_or_else(|| format!("{text:?} is not a switch: {all:?} are allowed"))
}

fn main() -> ExitCode {
    let args = Args::parse();
    let seeds = args.seeds.choose(DEFAULT_SEEDS);
    #[cfg(feature = "injected-bugs")]
    if args.report_invariants {
        report_invariants(&seeds);
        return ExitCode::SUCCESS;
    }
    let mut total = Outcome::default();
    let mut failed = 0u64;
    let began = std::time::Instant::now();
    for seed in seeds.clone() {
        let scenario = Scenario {
            ops: args.ops,
            trace: args.trace,
            model_bug: args.model_bug,
            check_bits: !args.no_check_bits,
            check_invariants: !args.no_check_invariants,
            #[cfg(feature = "injected-bugs")]
            bug: args.bug,
            ..Scenario::new(seed)
        };
        let outcome = run(&scenario);
        if let Some(violation) = outcome.violation.as_ref().filter(|_| args.keep_going) {
            println!("seed {seed} FAILED: {}", violation.chars().take(200).collect::<String>());
            failed += 1;
        } else if let Some(violation) = &outcome.violation {
            report(seed, violation, &scenario, &outcome, args.no_shrink);
            return ExitCode::FAILURE;
        }
        add(&mut total, &outcome);
        if (seed + 1).is_multiple_of(50_000) {
            eprintln!("up to seed {seed}: {failed} failed");
        }
    }
    let rate = (seeds.end - seeds.start) as f64 / began.elapsed().as_secs_f64();
    println!(
        "seeds {}..{}: {failed} failed; {rate:.0} seeds/s; {} commands ({} acknowledged), {} opens, {} lost connections, {} joins, {} updates of \
         unknown outcome, {} ended with hosts that must detach, {} records recovered, {} snapshots, {} reverts, {} expansions, {} replicas deleted, {} faults, {} events; {} blocks copied, {} meta writes, {} bits cleared, {} of {} regions inherited, {} blocks rotten, {} reads refused, {} replicas restored, {} rollbacks reported, {} undetected",
        seeds.start,
        seeds.end,
        total.ops,
        total.acked,
        total.opens,
        total.leaves,
        total.joins,
        total.unknown_updates,
        total.refusals,
        total.recoveries,
        total.snapshots,
        total.reverts,
        total.expansions,
        total.deletions,
        total.faults.len(),
        total.events,
        total.copied,
        total.meta_writes,
        total.cleared,
        total.inherited,
        total.inherited_of,
        total.corrupted,
        total.refused,
        total.restores,
        total.rollbacks_reported,
        total.escapes
    );
    println!("{}", total.coverage);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(feature = "injected-bugs")]
fn report_invariants(seeds: &std::ops::Range<u64>) {
    let bugs = mirror_core::InjectedBug::ALL;
    let mut found = 0;
    for bug in bugs {
        match mirror_sim::find_by_invariants(*bug, seeds.clone()) {
            Some((seed, violation)) => {
                found += 1;
                println!("{bug:?}: seed {seed}: {violation}");
            }
            None => println!("{bug:?}: not found"),
        }
    }
    println!("seeds {seeds:?}: the invariants and assertions find {found} of {} injected bugs", bugs.len());
}

fn add(total: &mut Outcome, one: &Outcome) {
    total.ops += one.ops;
    total.acked += one.acked;
    total.opens += one.opens;
    total.leaves += one.leaves;
    total.joins += one.joins;
    total.unknown_updates += one.unknown_updates;
    total.refusals += one.refusals;
    total.recoveries += one.recoveries;
    total.snapshots += one.snapshots;
    total.reverts += one.reverts;
    total.expansions += one.expansions;
    total.deletions += one.deletions;
    total.events += one.events;
    total.copied += one.copied;
    total.meta_writes += one.meta_writes;
    total.cleared += one.cleared;
    total.inherited += one.inherited;
    total.inherited_of += one.inherited_of;
    total.corrupted += one.corrupted;
    total.refused += one.refused;
    total.restores += one.restores;
    total.rollbacks_reported += one.rollbacks_reported;
    total.escapes += one.escapes;
    total.coverage.add(&one.coverage);
    total.faults.extend(one.faults.iter().copied());
}

fn report(seed: u64, violation: &str, scenario: &Scenario, outcome: &Outcome, no_shrink: bool) {
    println!("seed {seed} FAILED: {violation}");
    println!("again, with every event: mirror-sim --seeds {seed} --trace");
    if no_shrink {
        return;
    }
    let small = shrink(scenario, outcome);
    println!("smallest failing run found in {} tries, {} commands, faults:", small.tries, small.scenario.ops);
    for fault in small.scenario.faults.iter().flatten() {
        println!("  at {:>5} ms for {:>4} ms: {:?}", fault.at / 1_000_000, fault.for_ns / 1_000_000, fault.kind);
    }
    if let Some(violation) = small.outcome.violation {
        println!("it fails with: {violation}");
    }
}
