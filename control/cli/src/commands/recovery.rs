//! `addax volume force-open|recover|purge-quarantined`: manual operations on a volume's membership record.
//!
//! Each command writes a request to the Volume's `spec.recovery` and waits for its history entry in
//! `status.recoveries`. The user confirms an operation that loses data by typing the volume name. A script passes the
//! name as the value of a flag that states what is lost. There is deliberately no flag that confirms for any volume:
//! `recover --all` is confirmed by the names of the lost nodes, and excludes only their replicas.
//!
//! *Failures.* A rejected request fails the command with the reason from the history entry. A request that times out is
//! withdrawn. It also carries an expiry time, so it cannot be executed later.

use std::time::Duration;

use addax_api::recovery::{RecoveryAction, RecoveryHistoryEntry, RecoveryOutcome, RecoveryRequest, find};
use addax_api::setting::RECOVERY_GENERATION;
use addax_api::{InstanceState, Replica, Setting, Time, Volume, name};
use addax_client::prompt::confirm;
use addax_plan::missing::Survey;
use addax_plan::model::predicates::{held, predates_restore};
use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt;
use jiff::{SignedDuration, Timestamp};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};

use super::lost_nodes::{self, CONCURRENCY};
use super::{api, api_error, existing, list};
use crate::context::Context;
use crate::output::Format;

/// Interval between polls of the volume.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between polls of all volumes and replicas.
const SURVEY_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `addax volume recover`.
#[derive(Debug, clap::Args)]
pub struct RecoverArgs {
    /// Name of the volume.
    #[arg(required_unless_present = "all")]
    name: Option<String>,
    /// Recover all volumes that are in recovery hold.
    #[arg(long, conflicts_with = "name")]
    all: bool,
    /// Permanently lost replica to exclude. May be repeated.
    #[arg(long, conflicts_with = "all", value_name = "REPLICA")]
    lost: Vec<String>,
    /// With --all, a permanently lost node whose replicas are excluded. The command asks before it risks any write. May be
    /// repeated.
    #[arg(long, conflicts_with = "name", value_name = "NODE", value_delimiter = ',')]
    lost_node: Vec<String>,
    /// Confirm in a script, by repeating the volume's name for --lost, or the comma-separated nodes for --lost-node.
    #[arg(long, value_name = "NAME")]
    yes_i_lose_writes: Option<String>,
    /// Maximum time to wait for each volume, in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86400))]
    timeout: u64,
}

/// Parameters of a recovery operation, without the confirmation.
#[derive(Debug, Clone)]
pub struct RecoveryParams {
    /// Name of the volume.
    pub volume: String,
    /// Operation to perform.
    pub action: RecoveryAction,
    /// Replica to which the operation applies.
    pub replica: String,
    /// Permanently lost replicas to exclude.
    pub lost: Vec<String>,
    /// Whether a forced open accepts a partly rebuilt replica.
    pub allow_inconsistent: bool,
    /// Maximum time to wait.
    pub limit: Duration,
}

/// Submits the request, waits for the result and prints it. `given` is the confirmation that was passed as a flag, if
/// any.
pub async fn run(cx: &Context, ask: RecoveryParams, given: Option<String>) -> Result<()> {
    name::validate_volume_name(&ask.volume)?;
    let volumes = api::<Volume>(&cx.client);
    let found = existing::<Volume>(&cx.client, &ask.volume).await?;
    if let Some(warning) = warning(&ask, &found) {
        confirm(&ask.volume, &warning, given)?;
    }
    let bar = cx.progress(format!("{}: running {}", ask.volume, subcommand(ask.action)));
    let request = request(&ask);
    put(&volumes, &ask.volume, &json!(request)).await?;
    let account = outcome(&volumes, &ask, &request.id).await?;
    bar.finish_and_clear();
    if account.outcome == RecoveryOutcome::Rejected {
        bail!("{} of volume {} was rejected: {}", subcommand(ask.action), ask.volume, account.message);
    }
    match cx.format {
        Format::Table => {
            println!("{}", account.message);
            Ok(())
        }
        _ => cx.print(&[], &[account], |_| Vec::new()),
    }
}

/// Runs `addax volume recover`.
pub async fn recover(cx: &Context, args: RecoverArgs) -> Result<()> {
    let limit = Duration::from_secs(args.timeout);
    let ask = |volume: &str, lost| RecoveryParams {
        volume: volume.to_owned(),
        action: RecoveryAction::Recover,
        replica: String::new(),
        lost,
        allow_inconsistent: false,
        limit,
    };
    if let Some(name) = &args.name {
        return run(cx, ask(name, args.lost), args.yes_i_lose_writes).await;
    }
    let bar = cx.progress("checking the volumes in recovery hold".to_owned());
    let surveys = survey(&cx.client, &args.lost_node, limit).await?;
    bar.finish_and_clear();
    let exclusions = lost_nodes::decide(cx, "recover", &surveys, &args.lost_node, args.yes_i_lose_writes).await?;
    let bar = cx.progress(format!("recovering {} volumes", surveys.len()));
    let recoveries = futures::stream::iter(surveys.iter().zip(exclusions)).map(|(survey, lost)| async move {
        let recovered = async { end_hold(&cx.client, &ask(&survey.volume, lost?)).await };
        (survey.volume.as_str(), recovered.await)
    });
    let outcomes: Vec<(&str, Result<()>)> = recoveries.buffered(CONCURRENCY).collect().await;
    bar.finish_and_clear();
    lost_nodes::report(cx, "recovered", &outcomes).await
}

/// Examines the volumes in recovery hold. Restored objects describe the past until the leases of the lost nodes have
/// expired and the hold has stopped the engines, so the function waits up to `limit` for that.
async fn survey(client: &Client, lost_nodes: &[String], limit: Duration) -> Result<Vec<Survey>> {
    let until = tokio::time::Instant::now() + limit;
    loop {
        let setting = api::<Setting>(client).get_opt(RECOVERY_GENERATION).await.map_err(api_error)?;
        let generation = setting.and_then(|setting| setting.spec.value.parse().ok()).unwrap_or(0);
        let mut volumes: Vec<Volume> = list(client).await?;
        volumes.retain(|volume| {
            (predates_restore(volume, generation) || held(volume).is_some())
                && !volume.is_adopting()
                && !volume.is_being_erased()
        });
        let is_closed = |volume: &Volume| {
            held(volume).is_some() && volume.status.as_ref().is_some_and(|status| status.current_node_id.is_empty())
        };
        let replicas: Vec<Replica> = list(client).await?;
        let ready = lost_nodes::ready_nodes(client).await?;
        let names: std::collections::BTreeSet<String> = volumes.iter().map(ResourceExt::name_any).collect();
        let is_current = |replica: &Replica| match replica.status.as_ref().map(|status| status.current_state) {
            _ if !names.contains(&replica.spec.volume_name) => true,
            Some(InstanceState::Running) => {
                ready.contains(&replica.spec.node_id) && !lost_nodes.contains(&replica.spec.node_id)
            }
            Some(InstanceState::Error) => true,
            _ => !ready.contains(&replica.spec.node_id),
        };
        if (volumes.iter().all(is_closed) && replicas.iter().all(is_current)) || tokio::time::Instant::now() > until {
            return Ok(volumes.iter().map(|volume| Survey::of_held(volume, &replicas)).collect());
        }
        tokio::time::sleep(SURVEY_INTERVAL).await;
    }
}

/// Recovers a volume, unless its hold ends by itself because all its replicas have been read.
async fn end_hold(client: &Client, ask: &RecoveryParams) -> Result<()> {
    let is_held = async || anyhow::Ok(held(&existing::<Volume>(client, &ask.volume).await?).is_some());
    if !is_held().await? {
        return Ok(());
    }
    let volumes = api::<Volume>(client);
    let request = request(ask);
    put(&volumes, &ask.volume, &json!(request)).await?;
    let account = outcome(&volumes, ask, &request.id).await?;
    ensure!(account.outcome == RecoveryOutcome::Done || !is_held().await?, "{}", account.message);
    let is_faulted = account.to.as_ref().is_some_and(|to| to.in_sync.iter().all(|name| ask.lost.contains(name)));
    ensure!(!is_faulted, "{}", account.message);
    Ok(())
}

/// Returns the name of the `addax volume` subcommand that requests the action.
pub(super) fn subcommand(action: RecoveryAction) -> &'static str {
    match action {
        RecoveryAction::ForceOpen => "force-open",
        RecoveryAction::Recover => "recover",
        RecoveryAction::Purge => "purge-quarantined",
    }
}

/// Describes the data that the operation loses, if any.
fn warning(ask: &RecoveryParams, volume: &Volume) -> Option<String> {
    let status = volume.status.clone().unwrap_or_default();
    let config = status.config.as_ref();
    match ask.action {
        RecoveryAction::ForceOpen => {
            let in_sync = config.map(|config| config.in_sync.join(", ")).unwrap_or_default();
            let kind = match config.is_some_and(|config| config.is_in_sync(&ask.replica)) {
                _ if ask.allow_inconsistent => {
                    "It lacks the writes that it missed, and may hold a corrupt mixture of old and new data".to_owned()
                }
                true => "It has every acknowledged write, unless it was rolled back or the other replicas ejected it"
                    .to_owned(),
                false => format!("Acknowledged writes that it missed will be lost; they exist only on {in_sync}"),
            };
            Some(format!(
                "Replica {} will become the only in-sync replica of volume {}. {kind}. The other replicas will be \
                 quarantined, not deleted.",
                ask.replica, ask.volume
            ))
        }
        RecoveryAction::Recover if ask.lost.is_empty() => None,
        RecoveryAction::Recover => Some(format!(
            "The membership record of volume {} will be rebuilt without {}. Acknowledged writes that no other \
             replica has will be lost.",
            ask.volume,
            ask.lost.join(", ")
        )),
        RecoveryAction::Purge => Some(format!(
            "Replica {} of volume {} will be deleted permanently. It may hold writes that no other replica has.",
            ask.replica, ask.volume
        )),
    }
}

/// Returns `user@host`, which identifies the requester in the history entry.
fn requester() -> String {
    let user = nix::unistd::User::from_uid(nix::unistd::getuid()).ok().flatten().map(|user| user.name);
    let user = user.unwrap_or_else(|| format!("uid {}", nix::unistd::getuid()));
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let mut text = format!("{user}@{}", host.trim());
    text.truncate(text.floor_char_boundary(256));
    text
}

/// The request for `spec.recovery`, valid for as long as the command waits.
pub(super) fn request(ask: &RecoveryParams) -> RecoveryRequest {
    let limit = SignedDuration::try_from(ask.limit).unwrap_or(SignedDuration::MAX);
    RecoveryRequest {
        id: format!("{}-{}", ask.action.as_str(), Timestamp::now().as_nanosecond()),
        action: ask.action,
        replica: ask.replica.clone(),
        lost: ask.lost.clone(),
        allow_inconsistent: ask.allow_inconsistent,
        confirm: ask.volume.clone(),
        requested_by: requester(),
        not_after: Time(Timestamp::now().checked_add(limit).unwrap_or(Timestamp::MAX)),
    }
}

/// Waits for the history entry of a request, and removes the request.
pub(super) async fn outcome(volumes: &Api<Volume>, ask: &RecoveryParams, id: &str) -> Result<RecoveryHistoryEntry> {
    let until = tokio::time::Instant::now() + ask.limit;
    let answer = loop {
        let found = volumes.get_opt(&ask.volume).await.map_err(api_error)?;
        let found = found.with_context(|| format!("volume {:?} no longer exists", ask.volume))?;
        let status = found.status.unwrap_or_default();
        if let Some(account) = find(&status.recoveries, id) {
            break Some(account.clone());
        }
        let asked = found.spec.recovery.is_some_and(|request| request.id == id);
        ensure!(asked, "{}: this request was replaced by another one", ask.volume);
        if tokio::time::Instant::now() > until {
            break None;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    // Withdraw the request whether or not it completed.
    let taken_back = put(volumes, &ask.volume, &Value::Null).await;
    let answer = answer.with_context(|| {
        format!("{}: no response within {} s; the request was withdrawn", ask.volume, ask.limit.as_secs())
    })?;
    taken_back?;
    Ok(answer)
}

pub(super) async fn put(volumes: &Api<Volume>, volume: &str, request: &Value) -> Result<()> {
    let mut request = request.clone();
    // A merge patch would otherwise keep these options from the request of an interrupted command.
    if let Some(fields) = request.as_object_mut() {
        for option in ["lost", "allowInconsistent"] {
            fields.entry(option).or_insert(Value::Null);
        }
    }
    let patch = Patch::Merge(json!({ "spec": { "recovery": request } }));
    volumes.patch(volume, &PatchParams::default(), &patch).await.map_err(api_error)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use addax_api::{VolumeConfig, VolumeSpec};

    fn ask(action: RecoveryAction, lost: &[&str]) -> RecoveryParams {
        RecoveryParams {
            volume: "v".to_owned(),
            action,
            replica: "c".to_owned(),
            lost: lost.iter().map(|name| (*name).to_owned()).collect(),
            allow_inconsistent: false,
            limit: Duration::from_secs(1),
        }
    }

    #[test]
    fn only_operations_that_lose_data_warn_and_need_confirmation() {
        let mut volume = Volume::new("v", VolumeSpec::with_size(1 << 20));
        let config = VolumeConfig { in_sync: vec!["a".to_owned(), "b".to_owned()], ..VolumeConfig::default() };
        volume.status.get_or_insert_default().config = Some(config);
        let forced = warning(&ask(RecoveryAction::ForceOpen, &[]), &volume).unwrap();
        assert!(forced.contains("Replica c") && forced.contains("exist only on a, b"), "{forced}");
        let member = RecoveryParams { replica: "a".to_owned(), ..ask(RecoveryAction::ForceOpen, &[]) };
        assert!(warning(&member, &volume).unwrap().contains("every acknowledged write"));
        assert_eq!(warning(&ask(RecoveryAction::Recover, &[]), &volume), None);
        assert!(warning(&ask(RecoveryAction::Recover, &["a"]), &volume).unwrap().contains("rebuilt without a"));
        assert!(warning(&ask(RecoveryAction::Purge, &[]), &volume).unwrap().contains("deleted permanently"));
    }
}
