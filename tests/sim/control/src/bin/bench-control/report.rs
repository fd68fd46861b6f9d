//! Benchmark results as Markdown and JSON.

use std::path::Path;

use crate::Results;

const ROWS: [(&str, fn(&Results) -> f64); 7] = [
    ("attach all, asked for at 200 a second (s)", |figures| figures.attach_seconds),
    ("CPU time of a manager for that (s)", |figures| figures.attach_cpu_seconds),
    ("at rest: % of a core (goal < 5)", |figures| figures.idle_cpu_percent),
    ("at rest: memory in MiB (goal < 256)", |figures| figures.memory_mib),
    ("at rest: objects written (goal 0)", |figures| figures.idle_writes),
    ("cold start until all is served (s)", |figures| figures.cold_start_seconds),
    ("placements per second (goal ≥ 5000)", |figures| figures.placements_per_second),
];

/// Prints the table, and writes `control.md` and `control.json`.
pub fn write(directory: &Path, nodes: u16, all: &[Results]) -> anyhow::Result<()> {
    let line = |title: &str, cell: &dyn Fn(&Results) -> String| {
        format!("| {title} | {} |\n", all.iter().map(cell).collect::<Vec<_>>().join(" | "))
    };
    let mut table = line(&format!("volumes on {nodes} nodes"), &|figures| figures.volumes.to_string())
        + &line("---", &|_| "---".to_owned());
    for (title, figure) in ROWS {
        table += &line(title, &|figures| format!("{:.1}", figure(figures)));
    }
    println!("{table}\nreport: {}", directory.join("control.md").display());
    std::fs::create_dir_all(directory)?;
    for (name, text) in [("control.md", table), ("control.json", serde_json::to_string_pretty(all)?)] {
        std::fs::write(directory.join(name), text)?;
    }
    Ok(())
}
