//! Benchmark results as Markdown, HTML with plots, and JSON.

use std::path::Path;

use addax_perf::bench::html::STYLE;
use addax_perf::bench::stats::Summary;
use addax_perf::bench::svg::{self, Group, escape};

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

/// Prints the table, and writes `control.md`, `control.html` and `control.json`.
pub fn write(directory: &Path, nodes: u16, all: &[Results]) -> anyhow::Result<()> {
    let line = |title: &str, cell: &dyn Fn(&Results) -> String| {
        format!("| {title} | {} |\n", all.iter().map(cell).collect::<Vec<_>>().join(" | "))
    };
    let mut table = line(&format!("volumes on {nodes} nodes"), &|figures| figures.volumes.to_string())
        + &line("---", &|_| "---".to_owned());
    let mut page =
        format!("<!doctype html>\n<meta charset=\"utf-8\"><title>Control plane</title><style>{STYLE}</style>\n");
    page += &format!("<h1>Three managers among {nodes} nodes</h1>\n");
    for (title, figure) in ROWS {
        table += &line(title, &|figures| format!("{:.1}", figure(figures)));
        let bar = |figures: &Results| {
            Some(Group {
                label: format!("{} volumes", figures.volumes),
                series: vec![("addax", Summary::of([figure(figures)])?)],
            })
        };
        page += &format!(
            "<h2>{}</h2>\n{}",
            escape(title),
            svg::bars(title, &all.iter().filter_map(bar).collect::<Vec<_>>())
        );
    }
    println!("{table}\nreport: {}", directory.join("control.html").display());
    std::fs::create_dir_all(directory)?;
    for (name, text) in
        [("control.md", table), ("control.html", page), ("control.json", serde_json::to_string_pretty(all)?)]
    {
        std::fs::write(directory.join(name), text)?;
    }
    Ok(())
}
