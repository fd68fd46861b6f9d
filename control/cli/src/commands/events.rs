//! `addax events` and `addax volume events`: list Kubernetes events.

use std::collections::BTreeSet;

use addax_api::{Snapshot, Volume, name};
use anyhow::Result;
use clap::Args;
use jiff::Timestamp;
use k8s_openapi::api::events::v1::Event;
use kube::{Client, ResourceExt};

use super::{existing, list};
use crate::context::Context;

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Show only events of type Warning.
    #[arg(long)]
    warnings: bool,
}

/// Prints events, oldest first. With `volume`, prints only those of that volume and its engine, replicas and snapshots.
pub async fn run(cx: &Context, volume: Option<&str>, args: &EventsArgs) -> Result<()> {
    let mut found = list::<Event>(&cx.client).await?;
    found.retain(|event| !args.warnings || event.type_.as_deref() == Some("Warning"));
    if let Some(volume) = volume {
        let about = VolumeEventFilter::new(&cx.client, volume).await?;
        found.retain(|event| about.is_about(event));
    }
    found.sort_by_key(last_seen);
    cx.print(&["last seen", "type", "reason", "object", "count", "message"], &found, row)
}

/// Prints the volume's events that have this reason as warnings, if events can be listed.
pub(super) async fn warn_of(client: &Client, volume: &Volume, reason: &str) {
    for event in list::<Event>(client).await.unwrap_or_default() {
        let is_own = event.regarding.is_some_and(|object| object.uid == volume.metadata.uid);
        if is_own && event.reason.as_deref() == Some(reason) {
            eprintln!("warning: {}", crate::output::printable(&event.note.unwrap_or_default()));
        }
    }
}

/// Selects the events of the objects that belong to a volume.
struct VolumeEventFilter {
    volume: String,
    snapshots: BTreeSet<String>,
}

impl VolumeEventFilter {
    async fn new(client: &Client, volume: &str) -> Result<Self> {
        existing::<Volume>(client, volume).await?;
        let all = list::<Snapshot>(client).await?;
        let own = all.iter().filter(|snapshot| snapshot.spec.volume == volume);
        Ok(Self { volume: volume.to_owned(), snapshots: own.map(ResourceExt::name_any).collect() })
    }

    fn is_about(&self, event: &Event) -> bool {
        let object = event.regarding.clone().unwrap_or_default();
        let kind = object.kind.unwrap_or_default();
        let name = object.name.unwrap_or_default();
        match kind.as_str() {
            "Volume" | "VolumeAttachment" => name == self.volume,
            "Engine" => name == name::engine_name(&self.volume),
            // Match by name, so that deleted replicas are included.
            "Replica" => {
                let suffix = name.len().saturating_sub(name::REPLICA_SUFFIX_LEN);
                name.get(suffix..).is_some_and(|suffix| name == name::replica_name(&self.volume, suffix))
            }
            "Snapshot" => self.snapshots.contains(&name),
            _ => false,
        }
    }
}

fn last_seen(event: &Event) -> Timestamp {
    let series = event.series.as_ref().map(|series| series.last_observed_time.0);
    let times =
        [event.deprecated_last_timestamp.as_ref().map(|time| time.0), event.event_time.as_ref().map(|time| time.0)];
    times.into_iter().chain([series]).flatten().max().unwrap_or_default()
}

fn row(event: &Event) -> Vec<String> {
    let object = event.regarding.clone().unwrap_or_default();
    let count = event.series.as_ref().map(|series| series.count).or(event.deprecated_count);
    vec![
        format!("{:.0}", last_seen(event)),
        event.type_.clone().unwrap_or_default(),
        event.reason.clone().unwrap_or_default(),
        format!("{}/{}", object.kind.unwrap_or_default().to_lowercase(), object.name.unwrap_or_default()),
        count.unwrap_or(1).to_string(),
        event.note.clone().unwrap_or_default(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::ObjectReference;

    #[test]
    fn volume_events_include_those_of_its_engine_replicas_and_snapshots() {
        let about = VolumeEventFilter { volume: "data".to_owned(), snapshots: ["before".to_owned()].into() };
        let is = |kind: &str, name: &str| {
            let regarding = ObjectReference {
                kind: Some(kind.to_owned()),
                name: Some(name.to_owned()),
                ..ObjectReference::default()
            };
            about.is_about(&Event { regarding: Some(regarding), ..Event::default() })
        };
        for (kind, name) in
            [("Volume", "data"), ("Engine", "data-e"), ("Replica", "data-r-0123abcd"), ("Snapshot", "before")]
        {
            assert!(is(kind, name), "{kind} {name}");
        }
        for (kind, name) in
            [("Volume", "data-r"), ("Replica", "data-r-x-r-0123abcd"), ("Node", "data"), ("Replica", "ä")]
        {
            assert!(!is(kind, name), "{kind} {name}");
        }
    }
}
