//! The results of all suites: `results.json` has every sample, `results.md` the table, and `faults.svg` the plot.
//!
//! *Invariants.* All samples of a row come from one invocation, which the row names. A later invocation replaces only the
//! rows that it measures, so suites can run separately.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::timeline::{self, Timeline};
use crate::{Error, Result};

/// A limit for the median of a measurement.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    None,
    AtLeast(f64),
    AtMost(f64),
}

/// The description of a measurement.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Metric {
    pub name: String,
    pub unit: String,
    /// In a comparison, the goal applies to the ratio.
    pub goal: Goal,
}

impl Metric {
    /// Describes a measurement, whose name identifies its row.
    pub fn new(name: impl Into<String>, unit: &str, goal: Goal) -> Self {
        Self { name: name.into(), unit: unit.to_owned(), goal }
    }
}

/// The result of one run, or of one pair of runs.
#[derive(Debug, Serialize, Deserialize)]
pub struct Sample {
    pub value: f64,
    pub reference: Option<f64>,
    pub timeline: Option<Timeline>,
}

impl From<f64> for Sample {
    fn from(value: f64) -> Self {
        Self { value, reference: None, timeline: None }
    }
}

impl Sample {
    fn result(&self) -> f64 {
        self.value / self.reference.unwrap_or(1.0)
    }

    /// Formats the value, or the ratio and its two values.
    pub fn describe(&self, unit: &str) -> String {
        let value = number(self.value);
        match self.reference {
            Some(reference) => format!("{} ({value} / {} {unit})", number(self.result()), number(reference)),
            None => format!("{value} {unit}"),
        }
    }
}

fn number(value: f64) -> String {
    let decimals = [10.0, 100.0].iter().filter(|limit| value.abs() < **limit).count();
    format!("{value:.decimals$}")
}

#[derive(Debug, Serialize, Deserialize)]
struct Row {
    #[serde(flatten)]
    metric: Metric,
    setup: String,
    samples: Vec<Sample>,
    #[serde(skip)]
    is_current: bool,
}

impl Row {
    /// The lowest, the median and the highest sample. Of two middle samples, the one that is worse for the goal counts.
    fn summary(&self) -> Option<[&Sample; 3]> {
        let mut sorted: Vec<_> = self.samples.iter().collect();
        sorted.sort_by(|a, b| a.result().total_cmp(&b.result()));
        let last = sorted.len().checked_sub(1)?;
        let middle = if matches!(self.metric.goal, Goal::AtLeast(_)) { last / 2 } else { last.div_ceil(2) };
        Some([0, middle, last].map(|index| sorted[index]))
    }
}

/// All results in one directory.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report(Vec<Row>);

impl Report {
    /// Reads the results in a directory, which is created if necessary.
    pub fn load(directory: &Path) -> Result<Self> {
        let path = directory.join("results.json");
        match fs::create_dir_all(directory).and_then(|()| Ok(serde_json::from_slice(&fs::read(&path)?)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            result => result.map_err(|source| Error::File { path, source }),
        }
    }

    /// Adds a sample, and discards those that earlier invocations took of the same metric.
    pub fn add(&mut self, metric: &Metric, setup: &str, sample: Sample) {
        let new = Row { metric: metric.clone(), setup: setup.to_owned(), samples: vec![sample], is_current: true };
        match self.0.iter_mut().find(|row| row.metric.name == metric.name) {
            Some(row) if row.is_current => row.samples.extend(new.samples),
            Some(row) => *row = new,
            None => self.0.push(new),
        }
    }

    /// Whether a sample was added since the report was loaded.
    pub fn has_changed(&self) -> bool {
        self.0.iter().any(|row| row.is_current)
    }

    /// Formats one table for each invocation. Missed goals are bold.
    pub fn markdown(&self) -> String {
        let mut text = String::new();
        for rows in self.0.chunk_by(|a, b| a.setup == b.setup) {
            text += &format!("\n{}\n\n", rows[0].setup);
            text += "| Measurement | Goal | Median | Range | Runs |\n|---|--:|--:|--:|--:|\n";
            for row in rows {
                let Some([lowest, median, highest]) = row.summary() else { continue };
                let Metric { name, unit, goal } = &row.metric;
                let (goal, is_met) = match *goal {
                    Goal::None => (String::new(), true),
                    Goal::AtLeast(limit) => (format!("≥ {limit}"), median.result() >= limit),
                    Goal::AtMost(limit) => (format!("≤ {limit}"), median.result() <= limit),
                };
                let mark = if is_met { "" } else { "**" };
                let median = median.describe(unit);
                let range = format!("{} to {}", number(lowest.result()), number(highest.result()));
                text += &format!("| {name} | {goal} | {mark}{median}{mark} | {range} | {} |\n", row.samples.len());
            }
        }
        text
    }

    /// Writes the three files. The plot shows the median run of each fault.
    pub fn save(&self, directory: &Path) -> Result<()> {
        let write = |file: &str, text: String| {
            let path = directory.join(file);
            fs::write(&path, text).map_err(|source| Error::File { path, source })
        };
        let timelines: Vec<_> = self.0.iter().filter_map(|row| row.summary()?[1].timeline.as_ref()).collect();
        write("results.json", serde_json::to_string(self)?)?;
        write("results.md", self.markdown())?;
        write("faults.svg", timeline::plot(&timelines))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_goal_applies_to_the_median_ratio_within_pairs() {
        let mut report = Report::default();
        let metric = Metric::new("a", "IOPS", Goal::AtLeast(0.8));
        for (value, reference) in [(100.0, 100.0), (700.0, 1000.0), (900.0, 1000.0), (200.0, 400.0)] {
            report.add(&metric, "", Sample { reference: Some(reference), ..value.into() });
        }
        assert!(report.markdown().contains("| a | ≥ 0.8 | **0.70 (700 / 1000 IOPS)** | 0.50 to 1.00 | 4 |"));
    }

    #[test]
    fn an_invocation_replaces_only_its_own_rows() {
        let directory = tempfile::tempdir().unwrap();
        for (name, value) in [("a", 9.0), ("b", 2.0), ("a", 3.0)] {
            let mut report = Report::load(directory.path()).unwrap();
            report.add(&Metric::new(name, "s", Goal::AtMost(5.0)), "", value.into());
            report.save(directory.path()).unwrap();
        }
        let text = Report::load(directory.path()).unwrap().markdown();
        assert!(text.contains("| a | ≤ 5 | 3.00 s | 3.00 to 3.00 | 1 |\n| b | ≤ 5 | 2.00 s |"), "{text}");
    }
}
