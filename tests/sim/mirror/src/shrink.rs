//! Minimizes a failing run by removing faults and commands until no smaller run fails.

use crate::world::{Outcome, Scenario, run};

/// The smallest failing run that was found.
#[derive(Debug, Clone)]
pub struct Shrunk {
    /// The minimized scenario.
    pub scenario: Scenario,
    /// Outcome of that scenario.
    pub outcome: Outcome,
    /// Number of runs that were tried.
    pub tries: u32,
}

/// Maximum number of runs to try.
const TRIES_MAX: u32 = 400;

/// Shrinks a failing scenario.
#[must_use]
pub fn shrink(scenario: &Scenario, outcome: &Outcome) -> Shrunk {
    let mut best = scenario.clone();
    best.trace = false;
    best.faults = Some(outcome.faults.clone());
    let mut found = Shrunk { scenario: best, outcome: outcome.clone(), tries: 0 };
    // An explicit fault list changes the random sequence, so the run may pass. In that case there is nothing to shrink.
    loop {
        let smaller = candidates(&found.scenario).into_iter().find_map(|candidate| {
            found.tries += 1;
            let outcome = if found.tries <= TRIES_MAX { run(&candidate) } else { return None };
            outcome.violation.is_some().then_some((candidate, outcome))
        });
        match smaller {
            Some((scenario, outcome)) => {
                found.scenario = scenario;
                found.outcome = outcome;
            }
            None => return found,
        }
    }
}

fn candidates(scenario: &Scenario) -> Vec<Scenario> {
    let faults = scenario.faults.clone().unwrap_or_default();
    let mut all = Vec::new();
    for i in 0..faults.len() {
        let mut fewer = faults.clone();
        fewer.remove(i);
        all.push(Scenario { faults: Some(fewer), ..scenario.clone() });
    }
    if scenario.ops > 8 {
        all.push(Scenario { ops: scenario.ops / 2, ..scenario.clone() });
        all.push(Scenario { ops: scenario.ops - scenario.ops / 4, ..scenario.clone() });
    }
    all
}
