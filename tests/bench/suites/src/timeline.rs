//! A host's rate around a fault, its evaluation and its plot.
//!
//! Times are seconds since the fault. A *share* is the rate over one second, divided by the mean rate in the second half of
//! the time before the fault.

use serde::{Deserialize, Serialize};

/// Number of intervals per second in the output of `addax-perf --timeline`.
const INTERVALS: usize = 10;
/// Number of consecutive seconds for which a rate must be kept, so that a burst does not count as a recovery.
const SUSTAINED_SECONDS: usize = 3;

/// The completed I/Os of one run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Timeline {
    #[serde(default)]
    pub title: String,
    /// Start of the first interval.
    pub start_s: f64,
    /// Number of I/Os in each interval.
    pub ios: Vec<u32>,
    /// Names and times of the events to mark in the plot.
    #[serde(default)]
    pub events: Vec<(String, f64)>,
}

fn iops(ios: &[u32]) -> f64 {
    ios.iter().copied().map(f64::from).sum::<f64>() * INTERVALS as f64 / ios.len().max(1) as f64
}

impl Timeline {
    /// The first interval that starts no earlier than `time`.
    fn index(&self, time: f64) -> usize {
        (((time - self.start_s) * INTERVALS as f64).ceil() as usize).min(self.ios.len())
    }

    /// The rate before the fault, in IOPS.
    pub fn baseline(&self) -> f64 {
        iops(&self.ios[self.index(self.start_s / 2.0)..self.index(0.0)]).max(1.0)
    }

    /// The shares of the whole seconds that start at `from`.
    pub fn shares(&self, from: f64) -> impl Iterator<Item = f64> {
        let baseline = self.baseline();
        self.ios[self.index(from)..].as_chunks::<INTERVALS>().0.iter().map(move |second| iops(second) / baseline)
    }

    /// The time from `from` until the host sustains half of its rate, if it ever does.
    pub fn time_to_half(&self, from: f64) -> Option<f64> {
        let half = self.baseline() / 2.0;
        let is_sustained = |ios: &[u32]| ios[0] > 0 && ios.chunks(INTERVALS).all(|second| iops(second) >= half);
        let intervals = self.ios[self.index(from)..].windows(SUSTAINED_SECONDS * INTERVALS).position(is_sustained)?;
        Some(intervals as f64 / INTERVALS as f64)
    }
}

/// Draws one panel for each timeline, as SVG.
pub fn plot(timelines: &[&Timeline]) -> String {
    const PANEL_HEIGHT: usize = 180;
    let mut lines = vec![
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 800 {}' font-family='sans-serif' font-size='12'>",
            PANEL_HEIGHT * timelines.len()
        ),
        "<rect width='100%' height='100%' fill='white'/>".to_owned(),
    ];
    for (panel, timeline) in timelines.iter().enumerate() {
        let first = (timeline.start_s / 2.0).ceil();
        let shares: Vec<_> = timeline.shares(first).collect();
        let top = shares.iter().copied().fold(1.25, f64::max);
        let x = |time: f64| (55.0 + 725.0 * (time - first) / shares.len().max(1) as f64).round();
        let y = |share: f64| (150.0 - 105.0 * share / top).round();
        let label = |x: f64, y: f64, anchor: &str, text: &str| {
            format!("<text x='{x}' y='{y}' text-anchor='{anchor}'>{text}</text>")
        };
        lines.push(format!("<g transform='translate(0 {})'>", PANEL_HEIGHT * panel));
        lines.push(format!("<text x='55' y='18' font-weight='bold'>{}</text>", timeline.title));
        lines.push(label(780.0, 18.0, "end", &format!("100 % = {:.0} IOPS", timeline.baseline())));
        for share in [0.0, 0.5, 1.0] {
            lines.push(format!("<path d='M55 {}H780' stroke='#ccc'/>", y(share)));
            lines.push(label(50.0, y(share) + 4.0, "end", &format!("{} %", share * 100.0)));
        }
        let step = 5 * (shares.len() / 60 + 1);
        for time in (first as i32..).take(shares.len()).filter(|time| time % step as i32 == 0) {
            lines.push(label(x(time.into()), 166.0, "middle", &format!("{time} s")));
        }
        // Labels alternate between the sides of their lines, because events come in close pairs.
        for ((name, time), (anchor, gap)) in timeline.events.iter().zip([("end", -3.0), ("start", 3.0)].iter().cycle())
        {
            lines.push(format!("<path d='M{} 28V150' stroke='#777' stroke-dasharray='3'/>", x(*time)));
            lines.push(label(x(*time) + gap, 38.0, anchor, name));
        }
        let step = |(share, end): (&f64, i32)| format!("V{}H{}", y(*share), x(first + f64::from(end)));
        let steps: String = shares.iter().zip(1..).map(step).collect();
        lines.push(format!("<path d='M55 {}{steps}' fill='none' stroke='#0072b2' stroke-width='2'/></g>", y(1.0)));
    }
    lines.join("\n") + "\n</svg>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A timeline with a slow start, 1000 IOPS before the fault, and these percentages in the seconds after it.
    fn after(percentages: &[u32]) -> Timeline {
        let ios = [10, 100].iter().chain(percentages).flat_map(|ios| [*ios; INTERVALS]).collect();
        Timeline { title: String::new(), start_s: -2.0, ios, events: Vec::new() }
    }

    #[test]
    fn a_burst_is_not_a_recovery() {
        let timeline = after(&[0, 100, 1, 0, 100, 100, 100]);
        assert_eq!(timeline.baseline(), 1000.0);
        assert_eq!(timeline.time_to_half(1.0), Some(3.0));
        assert_eq!(timeline.shares(0.0).take(3).collect::<Vec<_>>(), [0.0, 1.0, 0.01]);
    }

    #[test]
    fn a_rate_that_stays_low_has_no_recovery_time() {
        assert_eq!(after(&[0, 49, 49, 49, 49]).time_to_half(0.0), None);
        assert_eq!(after(&[]).time_to_half(5.0), None);
    }
}
