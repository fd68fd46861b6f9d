//! The steps with which an operator continues if the unreadable in-sync replicas of a volume never return (a way out,
//! rule 37).
//!
//! Conditions are formatted from these values, and the simulated operator of the property tests executes them.
//!
//! *Invariant.* Each step is accepted once the earlier ones have completed. A forced open names only replicas that are
//! running, and a partly rebuilt one only if no other is left. No data is given up while a damaged replica may still have it.

use addax_api::volume::VolumeConfig;
use addax_api::{InstanceState, Replica, ResourceExt};

use super::{Pass, replenish};
use crate::model::predicates::state_of;
use crate::{health, orphan};

/// One command of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// Detach the volume.
    Detach,
    /// Lower `minInSync` to this number.
    LowerMinInSync(usize),
    /// Force the volume open from one of these replicas. There are several only if the most recent one is unknown.
    ForceOpen(Vec<String>),
    /// Force the volume open from a replica that an unfinished rebuild may have changed.
    ForceOpenInconsistent(String),
    /// Delete the damaged lvols that keep a replica from starting. Any further steps depend on the result.
    DeleteDamaged { replica: String, node: String, disk: String },
    /// Adopt the head of a replica that has lost its label as a new volume. The replica is not restarted, because only
    /// the label shows whether the head is complete and current. `lvol` is `None` if the operator must identify the head.
    AdoptHead { replica: String, node: String, disk: String, lvol: Option<String> },
    /// Export the snapshots of a replica whose head is unusable.
    ExportSnapshots,
    /// Delete the volume.
    Delete,
}

impl Remedy {
    pub(crate) fn describe(&self, volume: &str) -> String {
        let force_open = |replica: &str| {
            format!(
                "run `addax volume force-open {volume} --replica {replica}`, which loses the writes that this replica missed"
            )
        };
        match self {
            Self::Detach => format!("run `addax volume detach {volume}`"),
            Self::LowerMinInSync(count) => format!("run `addax volume set {volume} --min-in-sync {count}`"),
            Self::ForceOpen(names) => match names.as_slice() {
                [only] => force_open(only),
                _ => format!(
                    "{}; of {}, choose the one that left the in-sync set last",
                    force_open("REPLICA"),
                    names.join(", ")
                ),
            },
            Self::ForceOpenInconsistent(replica) => format!(
                "run `addax volume force-open {volume} --replica {replica} --allow-inconsistent` and check the data, \
                 which an unfinished rebuild may have left as a mixture of old and new blocks"
            ),
            Self::DeleteDamaged { replica, node, disk } => format!(
                "run `addax disk delete-damaged {node} {disk}`, so that replica {replica} starts if its head is intact; if \
                 the replica then runs but the volume stays faulted, detach the volume and {}",
                force_open(replica)
            ),
            Self::AdoptHead { replica, node, disk, lvol } => format!(
                "run `addax volume adopt NEW-NAME --lvol {node}/{disk}/{}` to recover the head of replica {replica}, \
                 which cannot start without its metadata area (`addax disk show {node} {disk}` lists the lvols); check \
                 the new volume's data, which may be partly rebuilt, partly restored or superseded by a revert",
                addax_api::shell::quote(lvol.as_deref().unwrap_or("LVOL"))
            ),
            Self::ExportSnapshots => {
                format!("save any intact snapshots with `addax volume export {volume} --snapshot NAME --to FILE`")
            }
            Self::Delete => format!("delete the volume with `addax volume rm {volume}`"),
        }
    }
}

/// Returns the steps in order, or none if the readable in-sync replicas suffice to open the volume.
pub(crate) fn steps(pass: &Pass<'_>, config: &VolumeConfig) -> Vec<Remedy> {
    let readable: Vec<&Replica> = pass.in_sync(config).filter(|replica| pass.is_readable(replica)).collect();
    // After an unclean shutdown, the other replicas may have ejected a minority (a majority keeps serving, rule 33).
    if !readable.is_empty() && (config.clean || 2 * readable.len() >= config.in_sync.len()) {
        let is_short = readable.len() < config.in_sync.len().min(config.min_in_sync as usize);
        return Vec::from_iter(is_short.then_some(Remedy::LowerMinInSync(readable.len())));
    }
    let mut stale = stale_replicas(pass, config);
    stale.retain(|replica| is_running(pass, replica) || is_repairable(pass, replica));
    let mut candidates: Vec<&Replica> = pass.in_sync(config).collect();
    candidates.extend(most_recent(&stale).map_or_else(|| stale.clone(), |best| vec![best]));
    if readable.is_empty()
        && let Some(replica) = candidates.into_iter().find(|replica| is_repairable(pass, replica))
    {
        let node = replica.spec.node_id.clone();
        return vec![Remedy::DeleteDamaged { replica: replica.name_any(), node, disk: replica.spec.disk_id.clone() }];
    }
    let is_attached = pass.engine.is_some_and(|engine| !engine.spec.maintenance);
    let mut holders = pass.in_sync(config).chain(stale_replicas(pass, config));
    let adoption = holders.find_map(|replica| adopt_head(pass, replica)).filter(|_| readable.is_empty());
    let has_head = adoption.is_some();
    let mut steps = Vec::from_iter(adoption);
    steps.extend(is_attached.then_some(Remedy::Detach));
    // Nothing records when an orphan left the in-sync set.
    let orphans = orphans(pass, true);
    if let Some(best) = readable.first().copied().or_else(|| most_recent(&stale).filter(|_| orphans.is_empty())) {
        steps.push(Remedy::ForceOpen(vec![best.name_any()]));
    } else if !stale.is_empty() || !orphans.is_empty() {
        steps.push(Remedy::ForceOpen(stale.iter().map(|replica| replica.name_any()).chain(orphans).collect()));
    } else if !has_head {
        steps.extend(pass.in_sync(config).any(health::is_damaged).then_some(Remedy::ExportSnapshots));
        // A pending attachment must also end, so that no host uses unchecked data.
        if !is_attached && !pass.new.spec.node_id.is_empty() {
            steps.push(Remedy::Detach);
        }
        let running = partly_rebuilt(pass).into_iter().filter(|replica| is_running(pass, replica));
        let last = running.max_by_key(|replica| replica.spec.out_of_sync_since.as_ref().map(|since| since.0));
        steps.push(last.map_or(Remedy::Delete, |replica| Remedy::ForceOpenInconsistent(replica.name_any())));
    }
    steps
}

/// Formats the steps for a condition, after any stale replicas that are worth waiting for.
pub(super) fn describe(pass: &Pass<'_>, config: &VolumeConfig) -> String {
    let commands: Vec<String> = steps(pass, config).iter().map(|step| step.describe(pass.name)).collect();
    let mut commands = commands.join(", and then ");
    let unusable = orphans(pass, false).join(", ");
    if !unusable.is_empty() {
        commands =
            format!("see `addax orphan ls` for how to reach the data of orphan {unusable}; otherwise, {commands}");
    }
    let mut stale = stale_replicas(pass, config);
    if stale.is_empty() {
        stale = partly_rebuilt(pass);
    }
    let mut awaited = most_recent(&stale).map_or_else(|| stale.clone(), |best| vec![best]);
    awaited.retain(|replica| !is_running(pass, replica) && !is_repairable(pass, replica));
    if awaited.is_empty() || pass.in_sync(config).any(|replica| pass.is_readable(replica)) {
        return commands;
    }
    let names: Vec<String> = awaited.into_iter().map(health::named).collect();
    format!("bring back {}, which may have the most recent remaining data; otherwise, {commands}", names.join(" and "))
}

/// Returns the names of the volume's orphans from which it can be forced open now, or else of those from which it cannot.
fn orphans(pass: &Pass<'_>, usable: bool) -> Vec<String> {
    let survivors = orphan::survivors(pass.observed, pass.old, pass.now).into_iter();
    survivors.filter(|found| orphan::is_usable(found) == usable).map(ResourceExt::name_any).collect()
}

fn is_running(pass: &Pass<'_>, replica: &Replica) -> bool {
    state_of(replica) == InstanceState::Running && pass.is_node_up(&replica.spec.node_id)
}

/// Whether a damaged replica may start once the damaged lvols of its disk are deleted. A head that a revert has created is
/// not recognized by its name, so its loss shows only after that deletion.
fn is_repairable(pass: &Pass<'_>, replica: &Replica) -> bool {
    let Some(disk) = pass.observed.disk_of(replica).filter(|disk| disk.failure().is_none()) else { return false };
    health::is_damaged(replica)
        && pass.is_node_up(&replica.spec.node_id)
        && !disk.damaged.is_empty()
        && disk.damaged.values().all(|lvol| lvol.name != replica.name_any())
}

/// Returns the step that recovers a replica's head, if that may be among the unmanaged lvols of its disk.
fn adopt_head(pass: &Pass<'_>, replica: &Replica) -> Option<Remedy> {
    let disk = pass.observed.disk_of(replica).filter(|disk| disk.failure().is_none())?;
    let name = replica.name_any();
    // The lvols of an intact replica are also unmanaged until the agent has read its label.
    let is_recognized = state_of(replica) == InstanceState::Running
        || health::is_damaged(replica)
        || disk.unmanaged.contains_key(&format!("{name}-meta"));
    if is_recognized || !pass.is_node_up(&replica.spec.node_id) {
        return None;
    }
    let heads: Vec<&str> = disk.unmanaged.keys().map(String::as_str).filter(|lvol| may_be_head(&name, lvol)).collect();
    let is_complete = disk.unmanaged.len() >= disk.unmanaged_count as usize;
    let lvol = match heads[..] {
        [] if is_complete || state_of(replica) != InstanceState::Error => return None,
        [only] if is_complete && only.starts_with(name.as_str()) => Some(only.to_owned()),
        _ => None,
    };
    let node = replica.spec.node_id.clone();
    Some(Remedy::AdoptHead { replica: name, node, disk: replica.spec.disk_id.clone(), lvol })
}

/// Whether an lvol may be the original head of a replica, or one that a revert has created. In the name of the latter,
/// the agent replaces a long replica name with a hexadecimal hash.
fn may_be_head(replica: &str, lvol: &str) -> bool {
    const UNHASHED_LENGTH_MAX: usize = 25;
    let is_hash = |text: &str| replica.len() > UNHASHED_LENGTH_MAX && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    lvol == replica || lvol.rsplit_once("-head-").is_some_and(|(owner, _)| owner == replica || is_hash(owner))
}

/// Returns the replicas that hold an earlier, consistent state of the volume.
fn stale_replicas<'p>(pass: &'p Pass<'_>, config: &VolumeConfig) -> Vec<&'p Replica> {
    let is_stale = |replica: &&Replica| {
        let is_older = !config.is_in_sync(&replica.name_any()) || health::is_rolled_back(pass.observed, replica);
        is_older && replica.status.as_ref().is_some_and(|status| status.fresh != Some(true) && !status.inconsistent)
    };
    pass.replicas.values().filter(is_stale).collect()
}

/// Returns the replicas that were once in sync, and whose contents an unfinished rebuild may have changed.
fn partly_rebuilt<'p>(pass: &'p Pass<'_>) -> Vec<&'p Replica> {
    let used = pass.replicas.values().filter(|replica| !replenish::is_new(replica));
    used.filter(|replica| replica.status.as_ref().is_some_and(|status| status.inconsistent)).collect()
}

/// The stale replica that has missed the fewest writes. Returns `None` unless that is known, because a wrong suggestion
/// would lose more writes than necessary.
fn most_recent<'a>(stale: &[&'a Replica]) -> Option<&'a Replica> {
    if let [only] = stale {
        return Some(only);
    }
    // A replica that was never in sync cannot be forced open.
    let used = stale.iter().filter(|replica| !replenish::is_new(replica));
    let left = used.map(|replica| Some((replica.spec.out_of_sync_since.as_ref()?.0.as_second(), *replica)));
    let mut left: Vec<_> = left.collect::<Option<_>>()?;
    left.sort_by_key(|(second, _)| *second);
    match left[..] {
        [.., (before, _), (last, _)] if before == last => None,
        _ => left.last().map(|(_, replica)| *replica),
    }
}
