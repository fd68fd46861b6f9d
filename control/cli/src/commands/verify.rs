//! `addax volume verify`: verifies all replicas of a volume against their checksums and waits for the result.
//!
//! *Invariants.* The result is always printed. If corruption remains, the command also fails.

use addax_api::Volume;
use addax_api::integrity::{Corruption, CorruptionOutcome, VerifyRequest, VerifyStatus};
use anyhow::{Result, bail};
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::json;

use super::limit::Limit;
use super::{api, existing, merge_spec, request_id, wait_until};
use crate::context::Context;
use crate::output::{Format, bytes};

/// Result of a verification, for JSON and YAML output.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Outcome {
    volume: String,
    #[serde(flatten)]
    verify: VerifyStatus,
    /// Most recent corrupted ranges, including those that earlier reads detected.
    corruptions: Vec<Corruption>,
    /// Replicas that store no checksums.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    without_checksums: Vec<String>,
}

/// Requests a verification, waits for it and prints the result.
pub async fn run(cx: &Context, volume: &str, mib_per_second: u32, limit: Limit<'_>, bar: &ProgressBar) -> Result<()> {
    let volumes = api::<Volume>(&cx.client);
    let before = existing::<Volume>(&cx.client, volume).await?.status.and_then(|status| status.integrity);
    let earlier = before.map(|integrity| integrity.corruptions).unwrap_or_default();
    let id = request_id();
    let request = VerifyRequest { id: id.clone(), bytes_per_second: i64::from(mib_per_second) << 20 };
    merge_spec::<Volume>(&cx.client, volume, json!({ "verify": request })).await?;
    let mut last = String::from("the request has not been processed yet");
    let waited = wait_until(&volumes, volume, limit, "verified", |found| {
        let status = found?.status.as_ref()?;
        let integrity = status.integrity.as_ref()?;
        let Some(verify) = integrity.verify.clone().filter(|verify| verify.id == id) else {
            "waiting for an earlier verification to finish".clone_into(&mut last);
            return None;
        };
        let size = status.config.as_ref().map_or(0, |config| config.size);
        last = progress_text(&verify, size);
        bar.set_message(format!("{volume}: {last}"));
        let volume = volume.to_owned();
        let damage = integrity.corruptions.clone();
        let without_checksums = integrity.without_checksums.clone();
        (!verify.is_under_way()).then_some(Outcome { volume, verify, corruptions: damage, without_checksums })
    });
    let waited = waited.await;
    let outcome = waited
        .map_err(|error| error.context(format!("{volume}: {last}; the verification continues in the background")))?;
    bar.finish_and_clear();
    let verify = outcome.verify.clone();
    let mut findings = outcome.corruptions.clone();
    findings.retain(|range| {
        matches!(range.outcome, CorruptionOutcome::Lost | CorruptionOutcome::Undecided) || !earlier.contains(range)
    });
    if cx.format == Format::Table && !findings.is_empty() {
        print_corruptions(cx, &findings)?;
        println!();
    }
    cx.print(&HEADER, &[outcome], row)?;
    if verify.is_good() {
        return Ok(());
    }
    if verify.lost == 0 && verify.undecided == 0 {
        bail!(
            "{volume}: the current data is intact, but {} of its snapshots is corrupted and cannot be repaired; `addax \
             volume export {volume} --snapshot NAME --to FILE` fails for the affected snapshots, which you can delete",
            bytes(verify.snapshots.lost)
        );
    }
    let lost = bytes(verify.lost);
    let undecided = bytes(verify.undecided);
    bail!(
        "{volume}: {lost} of data is unreadable or corrupted on all replicas, and {undecided} differs between \
         replicas with no way to determine which is correct"
    )
}

/// Formats the progress of a verification.
fn progress_text(verify: &VerifyStatus, size: i64) -> String {
    match verify.message.as_str() {
        "" => format!("{} of {} compared", bytes(verify.position), bytes(size)),
        message => message.to_owned(),
    }
}

const HEADER: [&str; 6] = ["volume", "state", "compared", "repaired", "lost", "undecided"];

/// Prints the table of unreadable and corrupted ranges.
pub(super) fn print_corruptions(cx: &Context, ranges: &[Corruption]) -> Result<()> {
    cx.print(&["replica", "offset", "length", "outcome"], ranges, place)
}

fn row(outcome: &Outcome) -> Vec<String> {
    let verify = &outcome.verify;
    let repaired = verify.repaired.saturating_add(verify.snapshots.repaired);
    let sizes = [verify.position, repaired, verify.lost.max(verify.snapshots.lost), verify.undecided].map(bytes);
    [outcome.volume.clone(), verify.phase.as_str().to_owned()].into_iter().chain(sizes).collect()
}

fn place(place: &Corruption) -> Vec<String> {
    let outcome = match place.outcome {
        CorruptionOutcome::Repaired => "repaired",
        CorruptionOutcome::Lost => "lost",
        CorruptionOutcome::Undecided => "undecided",
        CorruptionOutcome::Accepted => "accepted",
    };
    vec![place.replica.clone(), place.offset.to_string(), bytes(place.length), outcome.to_owned()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_the_position_or_the_reason_for_waiting() {
        let mut verify = VerifyStatus { position: 1 << 20, ..VerifyStatus::default() };
        assert_eq!(progress_text(&verify, 4 << 20), "1 MiB of 4 MiB compared");
        "waits for the volume to be attached".clone_into(&mut verify.message);
        assert_eq!(progress_text(&verify, 4 << 20), verify.message);
    }
}
