//! `addax volume verify`: has all copies of a volume compared with their checksums, and waits for what comes of it.
//!
//! *Invariant.* The outcome is printed whatever it is; a volume that is not whole in the end is an error besides.

use std::time::Duration;

use addax_api::Volume;
use addax_api::integrity::{Corruption, CorruptionOutcome, VerifyPhase, VerifyRequest, VerifyStatus};
use addax_api::volume::VolumeState;
use anyhow::{Context, Result, bail};
use indicatif::ProgressBar;
use kube::Client;
use kube::api::{Patch, PatchParams};
use serde::Serialize;
use serde_json::json;

use super::{api, api_error, wait_until};
use crate::output::{self, Format, bytes};

/// What came of it, for programs.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Outcome {
    volume: String,
    #[serde(flatten)]
    verify: VerifyStatus,
    /// The latest places that were damaged, also those that reads found before.
    corruptions: Vec<Corruption>,
    /// Copies that keep no checksums.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    without_checksums: Vec<String>,
}

/// Asks for it, waits, and prints what was found.
pub async fn run(
    client: &Client,
    volume: &str,
    mib_per_second: u32,
    limit: Duration,
    format: Format,
    bar: &ProgressBar,
) -> Result<()> {
    let volumes = api::<Volume>(client);
    let found = volumes.get_opt(volume).await.map_err(api_error)?;
    let found = found.with_context(|| format!("volume {volume:?} does not exist"))?;
    let state = found.status.as_ref().map(|status| status.state).unwrap_or_default();
    if state != VolumeState::Attached {
        bail!("volume {volume} is {}: it must be attached, as its engine compares the copies", state.as_str());
    }
    let id = format!("cli-{}", uuid::Uuid::new_v4().simple());
    let request = VerifyRequest { id: id.clone(), bytes_per_second: i64::from(mib_per_second) << 20 };
    let patch = Patch::Merge(json!({ "spec": { "verify": request } }));
    volumes.patch(volume, &PatchParams::default(), &patch).await.map_err(api_error)?;
    let mut last = String::from("it was not looked at yet");
    let waited = wait_until(&volumes, volume, limit, "verified", |found| {
        let status = found?.status.as_ref()?;
        let integrity = status.integrity.as_ref()?;
        let Some(verify) = integrity.verify.clone().filter(|verify| verify.id == id) else {
            "another one is finished first".clone_into(&mut last);
            return None;
        };
        let size = status.config.as_ref().map_or(0, |config| config.size);
        last = told(&verify, size);
        bar.set_message(format!("{volume}: {last}"));
        let (volume, damage) = (volume.to_owned(), integrity.corruptions.clone());
        let without_checksums = integrity.without_checksums.clone();
        (!verify.is_under_way()).then_some(Outcome { volume, verify, corruptions: damage, without_checksums })
    });
    let waited = waited.await;
    let outcome = waited.map_err(|error| error.context(format!("{volume}: {last}; it goes on")))?;
    bar.finish_and_clear();
    let verify = outcome.verify.clone();
    if verify.phase == VerifyPhase::Rejected {
        bail!("{volume}: refused: {}", verify.message);
    }
    if format == Format::Table && !outcome.corruptions.is_empty() {
        output::print(format, &PLACES, &outcome.corruptions, place)?;
        println!();
    }
    output::print(format, &HEADER, &[outcome], row)?;
    if verify.is_good() {
        return Ok(());
    }
    let (lost, undecided) = (bytes(verify.lost), bytes(verify.undecided));
    bail!("{volume}: no copy has {lost} as they were written, and copies differ in {undecided}")
}

/// How far it is, for people.
fn told(verify: &VerifyStatus, size: i64) -> String {
    match verify.message.as_str() {
        "" => format!("{} of {} compared", bytes(verify.position), bytes(size)),
        message => message.to_owned(),
    }
}

const HEADER: [&str; 6] = ["volume", "state", "compared", "repaired", "lost", "undecided"];
const PLACES: [&str; 4] = ["copy", "offset", "length", "outcome"];

fn row(outcome: &Outcome) -> Vec<String> {
    let verify = &outcome.verify;
    let sizes = [verify.position, verify.repaired, verify.lost, verify.undecided].map(bytes);
    [outcome.volume.clone(), verify.phase.as_str().to_owned()].into_iter().chain(sizes).collect()
}

fn place(place: &Corruption) -> Vec<String> {
    let outcome = match place.outcome {
        CorruptionOutcome::Repaired => "repaired",
        CorruptionOutcome::Lost => "lost",
        CorruptionOutcome::Undecided => "undecided",
    };
    vec![place.replica.clone(), place.offset.to_string(), bytes(place.length), outcome.to_owned()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_see_how_far_it_is_or_what_it_waits_for() {
        let mut verify = VerifyStatus { position: 1 << 20, ..VerifyStatus::default() };
        assert_eq!(told(&verify, 4 << 20), "1 MiB of 4 MiB compared");
        "waits for the volume to be attached".clone_into(&mut verify.message);
        assert_eq!(told(&verify, 4 << 20), verify.message);
    }
}
