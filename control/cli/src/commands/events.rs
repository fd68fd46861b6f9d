//! `addax events` and `addax volume events`: list Kubernetes events.

use std::collections::BTreeMap;

use addax_api::claim::{ClaimName, Claims};
use addax_api::{Backup, Snapshot, Volume, name};
use anyhow::Result;
use clap::Args;
use jiff::Timestamp;
use k8s_openapi::api::events::v1::Event;
use kube::{Client, ResourceExt};

use super::{existing, list};
use crate::claims::{NamespaceFilter, cell};
use crate::context::Context;

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Show only events of type Warning.
    #[arg(long)]
    warnings: bool,
    #[command(flatten)]
    filter: NamespaceFilter,
}

/// Prints events, oldest first. With `volume`, prints only those of that volume and of the objects that belong to it.
pub async fn run(cx: &Context, volume: Option<&str>, args: &EventsArgs) -> Result<()> {
    if let Some(volume) = volume {
        existing::<Volume>(&cx.client, volume).await?;
    }
    let mut found = list::<Event>(&cx.client).await?;
    let owners = match Owners::load(&cx.client).await {
        // A user who may list only events still sees them, without their claims.
        Err(_) if volume.is_none() && args.filter.namespace.is_none() => Owners::default(),
        owners => owners?,
    };
    found.retain(|event| {
        (!args.warnings || event.type_.as_deref() == Some("Warning"))
            && volume.is_none_or(|volume| owners.volume(event) == Some(volume))
            && args.filter.matches(owners.claim(event))
    });
    found.sort_by_key(last_seen);
    let header = ["last seen", "type", "reason", "object", "claim", "count", "message"];
    cx.print(&header, &found, |event| row(event, owners.claim(event)))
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

/// Finds the volume and the claim to which the object of an event belongs.
#[derive(Default)]
struct Owners {
    claims: Claims,
    /// The volume of each snapshot.
    snapshots: BTreeMap<String, String>,
    backups: BTreeMap<String, Backup>,
}

impl Owners {
    async fn load(client: &Client) -> Result<Self> {
        Ok(Self {
            claims: addax_client::backups::claims(client).await?,
            snapshots: list::<Snapshot>(client)
                .await?
                .into_iter()
                .map(|one| (one.name_any(), one.spec.volume))
                .collect(),
            backups: list::<Backup>(client).await?.into_iter().map(|one| (one.name_any(), one)).collect(),
        })
    }

    fn volume<'a>(&'a self, event: &'a Event) -> Option<&'a str> {
        let (kind, name) = object(event)?;
        match kind {
            "Volume" | "VolumeAttachment" | "ShareManager" => Some(name),
            // Match by name, so that deleted engines and replicas are included.
            "Engine" => name.strip_suffix(&name::engine_name("")),
            "Replica" => name::volume_of_replica(name),
            "Snapshot" => self.snapshots.get(name).map(String::as_str),
            "Backup" => self.backups.get(name).map(|backup| backup.spec.volume.as_str()),
            _ => None,
        }
    }

    fn claim(&self, event: &Event) -> Option<ClaimName> {
        match object(event)? {
            ("Backup", name) => self.claims.of_backup(self.backups.get(name)?),
            _ => self.claims.of_volume(self.volume(event)?),
        }
    }
}

/// Returns the kind and the name of the event's object.
fn object(event: &Event) -> Option<(&str, &str)> {
    let object = event.regarding.as_ref()?;
    object.kind.as_deref().zip(object.name.as_deref())
}

fn last_seen(event: &Event) -> Timestamp {
    let series = event.series.as_ref().map(|series| series.last_observed_time.0);
    let times =
        [event.deprecated_last_timestamp.as_ref().map(|time| time.0), event.event_time.as_ref().map(|time| time.0)];
    times.into_iter().chain([series]).flatten().max().unwrap_or_default()
}

fn row(event: &Event, claim: Option<ClaimName>) -> Vec<String> {
    let object = event.regarding.clone().unwrap_or_default();
    let count = event.series.as_ref().map(|series| series.count).or(event.deprecated_count);
    vec![
        format!("{:.0}", last_seen(event)),
        event.type_.clone().unwrap_or_default(),
        event.reason.clone().unwrap_or_default(),
        format!("{}/{}", object.kind.unwrap_or_default().to_lowercase(), object.name.unwrap_or_default()),
        cell(claim),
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
        let owners = Owners { snapshots: [("before".to_owned(), "data".to_owned())].into(), ..Owners::default() };
        let is = |kind: &str, name: &str| {
            let regarding = ObjectReference {
                kind: Some(kind.to_owned()),
                name: Some(name.to_owned()),
                ..ObjectReference::default()
            };
            owners.volume(&Event { regarding: Some(regarding), ..Event::default() }) == Some("data")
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
