//! Explores every state of the model for each scenario, and reports the number of states.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use mirror_model::{Mirror, SCENARIOS, check};

/// Check the mirror's membership protocol exhaustively.
#[derive(Debug, Parser)]
#[command(name = "mirror-model")]
struct Arguments {
    /// Check only the scenarios whose name contains this string.
    #[arg(long, default_value = "")]
    only: String,
    /// Check only the quick scenarios, which the simulation tier also runs.
    #[arg(long)]
    quick: bool,
}

fn main() -> io::Result<ExitCode> {
    let arguments = Arguments::parse();
    let mut out = io::stdout().lock();
    let mut failed = false;
    for scenario in SCENARIOS.iter().filter(|s| s.name.contains(&arguments.only) && (s.quick || !arguments.quick)) {
        let report = check(Mirror::new(scenario.bounds, None));
        writeln!(out, "{}: {} states, {} steps, depth {}", scenario.name, report.states, report.steps, report.depth)?;
        for (property, format_trace) in &report.violations {
            writeln!(out, "VIOLATED: {property}\n{format_trace}")?;
        }
        if report.unseen != scenario.unseen {
            writeln!(out, "NOT AS EXPECTED: {:?} did not happen, expected {:?}", report.unseen, scenario.unseen)?;
        }
        out.flush()?;
        failed |= !report.violations.is_empty() || report.unseen != scenario.unseen;
    }
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
