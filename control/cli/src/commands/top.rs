//! `addax top`: periodically samples the I/O counters of every node's manager and shows the rates between samples.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use addax_api::Node;
use addax_api::claim::Claims;
use addax_client::backups;
use addax_diagnostics::stats::{Level, Rate, Row, Sample, rows, sample};
use anyhow::Result;
use kube::{Client, ResourceExt};
use serde::Serialize;

use super::list;
use crate::claims::{NamespaceFilter, cell, parse_namespace};
use crate::context::Context;
use crate::output::{self, Format};

const HEADER: [&str; 11] =
    ["name", "claim", "node", "reads/s", "read/s", "read p99", "writes/s", "written/s", "write p99", "queue", "errors"];

#[derive(Debug, clap::Args)]
pub struct TopArgs {
    /// Volumes to show. Defaults to all attached volumes.
    volumes: Vec<String>,
    /// Show only the volumes of the PersistentVolumeClaims in this namespace.
    #[arg(long, value_parser = parse_namespace)]
    namespace: Option<String>,
    /// Show statistics per replica, as measured by the engine.
    #[arg(long)]
    replicas: bool,
    /// Show which replicas and snapshots load each disk, and how long their requests wait for it.
    #[arg(long, conflicts_with = "replicas")]
    disks: bool,
    /// Refresh interval, in seconds.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3600))]
    interval: u64,
    /// Exit after this many refreshes. By default, runs until interrupted.
    #[arg(short = 'n', long)]
    count: Option<u64>,
    /// Maximum number of table rows.
    #[arg(long, default_value_t = 30)]
    lines: usize,
    /// CA certificate for metrics that are served with TLS. Their certificate must have the name addax-metrics.addax-system.svc.
    #[arg(long, value_name = "FILE")]
    metrics_ca: Option<PathBuf>,
}

/// A row as it is printed.
#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    row: Row,
    /// `NAMESPACE/NAME`; empty if the volume has no claim.
    claim: String,
}

async fn sample_all(client: &Client, args: &TopArgs) -> Result<BTreeMap<String, Result<Sample>>> {
    let nodes = list::<Node>(client).await?;
    Ok(nodes
        .iter()
        .map(ResourceExt::name_any)
        .zip(futures::future::join_all(nodes.iter().map(|node| sample(node, args.metrics_ca.as_deref()))).await)
        .collect())
}

fn cells(rate: &Rate) -> Vec<String> {
    let p99 = rate.p99_ns.map_or_else(|| "-".to_owned(), |ns| format!("<{:.1?}", Duration::from_nanos(ns)));
    vec![format!("{:.0}", rate.per_second), output::bytes(rate.bytes_per_second as i64), p99]
}

/// Runs `addax top`.
pub async fn run(cx: &Context, args: &TopArgs) -> Result<()> {
    let level = match args {
        TopArgs { disks: true, .. } => Level::Disks,
        TopArgs { replicas: true, .. } => Level::Replicas,
        _ => Level::Volumes,
    };
    let filter = NamespaceFilter { namespace: args.namespace.clone() };
    let mut claims = Claims::default();
    let mut known = BTreeSet::new();
    let mut old = sample_all(&cx.client, args).await?;
    for _ in 0..args.count.unwrap_or(u64::MAX) {
        tokio::time::sleep(Duration::from_secs(args.interval)).await;
        let new = sample_all(&cx.client, args).await?;
        if cx.format == Format::Table && args.count != Some(1) && std::io::stdout().is_terminal() {
            print!("{}", output::CLEAR_SCREEN);
        }
        let both = new.iter().filter_map(|(node, new)| {
            Some(rows(&args.volumes, level, node, old.get(node)?.as_ref().ok()?, new.as_ref().ok()?))
        });
        let mut all: Vec<Row> = both.flatten().collect();
        // The list of all volumes can be large, so it is read again only when a volume has been attached.
        if all.iter().any(|row| !known.contains(&row.volume)) {
            claims = backups::claims(&cx.client).await?;
        }
        known = all.iter().map(|row| row.volume.clone()).collect();
        all.retain(|row| filter.matches(claims.of_volume(&row.volume)));
        all.sort_by(Row::by_load);
        all.truncate(if cx.format == Format::Table { args.lines } else { usize::MAX });
        let shown = all.into_iter().map(|row| Shown { claim: cell(claims.of_volume(&row.volume)), row });
        cx.print(&HEADER, &shown.collect::<Vec<_>>(), |Shown { row, claim }| {
            let rest = vec![format!("{:.1}", row.read.queue_depth + row.write.queue_depth), row.errors.to_string()];
            [vec![row.name.clone(), claim.clone(), row.node.clone()], cells(&row.read), cells(&row.write), rest]
                .concat()
        })?;
        for (node, error) in new.iter().filter_map(|(node, sample)| Some((node, sample.as_ref().err()?))) {
            eprintln!("skipping {node}: {error}");
        }
        old = new;
    }
    Ok(())
}
