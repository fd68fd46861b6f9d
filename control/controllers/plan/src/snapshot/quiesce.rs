//! Has the host of a volume flush or freeze its file system for a snapshot, through [`addax_api::freeze`] (ADR 112).
//!
//! *States.* The snapshot's condition `Quiesced` holds the state, and the volume's plan derives its request from that.
//! ```text
//! Requested ──▶ Synced | NotMounted | Failed
//!     └───────▶ Freezing ──(snapshot taken, host has thawed)──▶ Frozen | Failed
//! ```
//!
//! *Invariants.* A request of the CSI controller is never replaced. Only a snapshot's first attempt freezes.
//!
//! *Failures.* An attempt waits for the host for at most [`LIMIT`]. The host ends a freeze by itself.

use addax_api::freeze::{self, LIMIT, Response, Step};
use addax_api::reason::QuiesceReason;
use addax_api::snapshot::{CONDITION_QUIESCED, Quiesce};
use addax_api::volume_attachment::{ANNOTATION_CSI_MODES, TICKET_CSI_PREFIX};
use addax_api::{Condition, ResourceExt, Snapshot, Volume, condition};
use jiff::Timestamp;
use serde_json::Value;

use crate::model::action::{Action, Severity};
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;

/// Prefix of the IDs of the managers' requests.
const ID_PREFIX: &str = "snapshot-";

/// The host that may have mounted a volume for writing.
#[derive(Clone, Copy)]
struct Host<'a> {
    /// The node of its CSI plugin, or `None` for a plain host.
    node: Option<&'a str>,
}

impl<'a> Host<'a> {
    fn of(observed: &'a Observed, volume: &str) -> Option<Self> {
        let attachment = observed.attachments.get(volume)?;
        let modes = attachment.annotations().get(ANNOTATION_CSI_MODES);
        let modes: Value = modes.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        attachment.spec.tickets.iter().find_map(|(name, ticket)| match name.strip_prefix(TICKET_CSI_PREFIX) {
            Some(node) => {
                (modes[node]["block"] != true && modes[node]["readOnly"] != true).then_some(Self { node: Some(node) })
            }
            // Only `addax connect` and `addax mount` record their machine.
            None => (!ticket.parameters.machine.is_empty()).then_some(Self { node: None }),
        })
    }
}

/// The condition of a snapshot that waits for its host, or keeps its file system frozen.
fn active(snapshot: &Snapshot) -> Option<&Condition> {
    let found = condition::get(&snapshot.status.as_ref()?.conditions, CONDITION_QUIESCED)?;
    (found.reason == QuiesceReason::Requested || found.reason == QuiesceReason::Freezing).then_some(found)
}

/// Whether the snapshot waits for the first response of its host.
pub(crate) fn is_requested(snapshot: &Snapshot) -> bool {
    active(snapshot).is_some_and(|found| found.reason == QuiesceReason::Requested)
}

/// The request that the snapshot needs now, and its ID. The condition stays false, and keeps its time, while it has one.
fn request(snapshot: &Snapshot) -> Option<(Step, String)> {
    let since = active(snapshot).filter(|_| !snapshot.is_deleting())?.last_transition_time.0;
    let status = snapshot.status.as_ref()?;
    let step = match is_requested(snapshot) {
        true if snapshot.spec.quiesce == Some(Quiesce::Freeze) && status.attempts == 0 => Step::Freeze,
        true => Step::Sync,
        false if status.is_taken() => Step::Thaw,
        false => Step::Freeze,
    };
    Some((step, format!("{ID_PREFIX}{}-{}", snapshot.uid().unwrap_or_default(), since.as_second())))
}

/// Returns the patch that brings the volume's request in line with its snapshots.
pub(crate) fn update_request(observed: &Observed, volume: &Volume) -> Option<Action> {
    let name = volume.metadata.name.as_deref()?;
    let current = freeze::request(volume);
    if current.is_some_and(|(_, id)| !id.starts_with(ID_PREFIX)) {
        return None;
    }
    let requests = observed.snapshots.of_volume(name).filter_map(|snapshot| {
        let (step, id) = request(snapshot)?;
        let is_sent = current.is_some_and(|(_, sent)| sent == id);
        // A freeze that was interrupted is not requested again, because its gap would go unnoticed.
        (is_sent || is_requested(snapshot)).then_some((is_sent, step, id))
    });
    let wanted =
        requests.max_by_key(|(is_sent, ..)| *is_sent).and_then(|found| Some((found, Host::of(observed, name)?)));
    let patch = match wanted {
        Some(((_, step, id), _)) if current == Some((step, id.as_str())) => return None,
        Some(((_, step, id), host)) => freeze::request_patch(host.node, step, &id),
        None => current.map(|_| freeze::withdrawal_patch())?,
    };
    Some(Action::PatchSpec { object: volume.reference(), patch })
}

fn set(snapshot: &mut Snapshot, reason: QuiesceReason, message: &str, now: Timestamp) {
    let is_done = matches!(reason, QuiesceReason::Synced | QuiesceReason::Frozen | QuiesceReason::NotMounted);
    let conditions = &mut snapshot.status.get_or_insert_default().conditions;
    condition::set(conditions, CONDITION_QUIESCED, is_done, reason.as_str(), message, now);
}

/// Forgets the preparation of an attempt that does not take place or has failed, which withdraws its request.
pub(super) fn reset(snapshot: &mut Snapshot) {
    condition::remove(&mut snapshot.status.get_or_insert_default().conditions, CONDITION_QUIESCED);
}

/// Returns when a wait that began at `since` ends, or `None` if it has. Another manager's clock may have been far ahead.
fn deadline(since: Timestamp, now: Timestamp) -> Option<Timestamp> {
    let limit = LIMIT.as_secs().cast_signed();
    Some(patch::after(since, limit)).filter(|end| now < *end && since < patch::after(now, limit))
}

fn silence(host: Option<Host<'_>>) -> String {
    let (who, what) = match host.and_then(|host| host.node) {
        Some(node) => (format!("the CSI plugin of node {node}"), "its pod"),
        None => ("the host".to_owned(), "its service addax-connect"),
    };
    format!("{who} did not respond within {} s; check {what}", LIMIT.as_secs())
}

/// Prepares the next attempt. Returns the time until which it waits for the host, or `None` if it may begin.
pub(super) fn prepare(observed: &Observed, new: &mut Snapshot, volume: &Volume, now: Timestamp) -> Option<Timestamp> {
    let host = new.spec.quiesce.and_then(|_| Host::of(observed, &new.spec.volume));
    if host.is_none() {
        reset(new);
        return None;
    }
    if !is_requested(new) {
        reset(new);
        set(new, QuiesceReason::Requested, "", now);
    }
    let (step, id) = request(new)?;
    let (reason, message) = match (freeze::request(volume), freeze::response(volume)) {
        (Some((_, sent)), Some(response)) if sent == id => match response {
            Response::Done if step == Step::Freeze => (QuiesceReason::Freezing, String::new()),
            Response::Done => (QuiesceReason::Synced, String::new()),
            Response::Unmounted => (QuiesceReason::NotMounted, String::new()),
            Response::Failed(why) => (QuiesceReason::Failed, why.to_owned()),
        },
        // The CSI controller has frozen the file system for a snapshot that may be queued behind this one.
        (Some((Step::Freeze, _)), Some(Response::Done)) => (QuiesceReason::Synced, String::new()),
        _ => match deadline(active(new)?.last_transition_time.0, now) {
            Some(end) => return Some(end),
            None => (QuiesceReason::Failed, silence(host)),
        },
    };
    set(new, reason, &message, now);
    None
}

/// Records whether the file system of a taken snapshot had stayed frozen. Returns the time until which it waits for that.
pub(super) fn conclude(observed: &Observed, new: &mut Snapshot, now: Timestamp) -> Option<Timestamp> {
    let (_, id) = request(new).filter(|(step, _)| *step == Step::Thaw)?;
    let volume = observed.volumes.get(&new.spec.volume)?;
    let (reason, message) = match (freeze::request(volume).filter(|(_, sent)| *sent == id), freeze::response(volume)) {
        (None, _) => (QuiesceReason::Failed, "the freeze was interrupted".to_owned()),
        (_, Some(Response::Failed(why))) => (QuiesceReason::Failed, why.to_owned()),
        (Some((Step::Thaw, _)), Some(Response::Done)) => (QuiesceReason::Frozen, String::new()),
        _ => match deadline(new.status.as_ref()?.created_at.as_ref()?.0, now) {
            Some(end) => return Some(end),
            None => (QuiesceReason::Failed, silence(Host::of(observed, &new.spec.volume))),
        },
    };
    set(new, reason, &message, now);
    None
}

/// The event for a snapshot that was taken with less preparation than it had requested.
pub(super) fn event(old: &Snapshot, new: &Snapshot) -> Option<Action> {
    let shortfall = |snapshot: &Snapshot| {
        let status = snapshot.status.as_ref().filter(|status| status.is_taken())?;
        let found = condition::get(&status.conditions, CONDITION_QUIESCED)?;
        let freezes = snapshot.spec.quiesce == Some(Quiesce::Freeze);
        let verb = if freezes { "frozen" } else { "flushed" };
        let why = match QuiesceReason::parse(&found.reason)? {
            QuiesceReason::Failed => found.message.as_str(),
            QuiesceReason::Synced if freezes => {
                "it was only flushed, after a failed attempt or during another snapshot"
            }
            _ => return None,
        };
        Some(format!(
            "the snapshot was taken although the file system of volume {} was not {verb}: {why}",
            new.spec.volume
        ))
    };
    let message = shortfall(new).filter(|_| shortfall(old).is_none())?;
    Some(patch::event(old, Severity::Warning, "NotQuiesced", message))
}
