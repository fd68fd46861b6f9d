//! Takes a snapshot by making attempts until one succeeds.

use addax_api::reason::SnapshotReason;
use addax_api::restore::LABEL_RESTORE_POINT;
use addax_api::snapshot::{Attempt, CONDITION_READY, Holder};
use addax_api::volume::{CONDITION_REBUILDING, Robustness, SnapshotTree, VolumeState};
use addax_api::{Condition, InstanceState, Replica, ResourceExt, Snapshot, SnapshotStatus, Time, Volume, condition};

use super::{Pass, REPORT_TIMEOUT_SECONDS, allocated, quiesce, state_of};
use crate::model::action::{Action, AgentCall, CallTarget};
use crate::model::hash::uuid;
use crate::model::observed::Observed;
use crate::model::observed::{AgentView, Tabled};
use crate::model::patch;
use crate::model::predicates::{attachment_obstacle, loading_obstacle, restore_obstacle};
use crate::scheduler::Scheduler;
use crate::space::{relief, share_of};
use crate::{attachment, health};
use jiff::Timestamp;

/// Maximum number of abandoned attempts that are tracked.
const ABANDONED_MAX: usize = 16;
/// Maximum backoff between attempts, in seconds.
const BACKOFF_MAX_SECONDS: i64 = 60;
/// Interval in seconds at which capacity is checked again after a disk has rejected a snapshot.
const SPACE_CHECK_SECONDS: i64 = 3;
/// Number of attempts within which the trash is expected to be reclaimed.
const RECLAIM_ATTEMPTS: u32 = 6;

/// Whether the snapshot would be taken if the volume's engine were running.
pub(crate) fn needs_engine(snapshot: &Snapshot) -> bool {
    let is_taken = snapshot.status.as_ref().is_some_and(SnapshotStatus::is_taken);
    let obstacles = [
        SnapshotReason::LimitReached,
        SnapshotReason::NoSpace,
        SnapshotReason::WaitingForSpace,
        SnapshotReason::Restoring,
    ];
    let is_possible = |ready: &Condition| obstacles.iter().all(|obstacle| ready.reason != *obstacle);
    !is_taken && !snapshot.is_deleting() && ready(snapshot).is_some_and(is_possible)
}

fn ready(snapshot: &Snapshot) -> Option<&Condition> {
    condition::get(&snapshot.status.as_ref()?.conditions, CONDITION_READY)
}

/// Whether a disk rejected the last attempt.
fn has_no_space(snapshot: &Snapshot) -> bool {
    ready(snapshot)
        .is_some_and(|ready| ready.reason == SnapshotReason::NoSpace || ready.reason == SnapshotReason::WaitingForSpace)
}

/// Whether an attempt has failed so shortly before `time` that a replica may have unreported data of it. The status of a replica
/// whose node dies during an attempt stays unchanged for some seconds. A lack of space is an answer, and therefore does not count.
pub(super) fn has_failed_shortly_before(snapshot: &Snapshot, time: Timestamp) -> bool {
    let failed = snapshot.status.as_ref().filter(|status| !status.abandoned.is_empty() && !has_no_space(snapshot));
    let failed_by = failed.and_then(|status| status.created_at.as_ref().or(status.retry_at.as_ref()));
    failed_by.is_some_and(|failed_by| time < patch::after(failed_by.0, REPORT_TIMEOUT_SECONDS))
}

/// Whether the snapshot is guaranteed, and a disk has refused it.
pub(crate) fn waits_for_space(snapshot: &Snapshot) -> bool {
    has_no_space(snapshot) && !snapshot.spec.droppable && !snapshot.is_deleting()
}

/// Whether the disks of a volume can reserve its next guaranteed snapshot. The worse outlook is the greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outlook {
    /// They can, at least after erasing their trash.
    Fits,
    /// They can after replicas have moved.
    NeedsMove,
    /// A disk cannot make room.
    Refused,
}

fn in_sync<'a>(observed: &'a Observed, volume: &str) -> impl Iterator<Item = &'a Replica> {
    observed
        .config_of(volume)
        .into_iter()
        .flat_map(|config| &config.in_sync)
        .filter_map(|name| observed.replicas.get(name))
}

/// Returns the outlook according to the disks' statuses.
pub(crate) fn outlook(observed: &Observed, volume: &str, now: Timestamp) -> Outlook {
    let settings = observed.settings_in_force();
    let scheduler = Scheduler::new(observed, &settings, now);
    let of = |replica: &Replica| {
        let head =
            || replica.status.as_ref().filter(|_| !replica.spec.standby).map_or(0, |status| status.allocated_bytes);
        let need = share_of(observed, replica).map_or_else(head, |share| share.next_snapshot);
        if need == 0 || !scheduler.is_over_limit(replica, need) {
            Outlook::Fits
        } else if relief::can_provide(observed, replica, need, now) {
            Outlook::NeedsMove
        } else {
            Outlook::Refused
        }
    };
    in_sync(observed, volume).map(of).max().unwrap_or(Outlook::Fits)
}

/// Describes a disk's refusal. Clients give up on the reason `NoSpace`, so it is withheld while Addax may still make room.
fn refusal(error: &str, may_fit_soon: bool) -> Wait {
    if may_fit_soon {
        return wait(
            SnapshotReason::WaitingForSpace,
            format!("{error}; waiting for the trash to be erased or a replica to move"),
        );
    }
    let message = format!(
        "{error}; delete snapshots on that disk (`addax snapshot list`), add or enlarge a disk, or make the snapshot droppable \
         (`--droppable`, spec.droppable): it then reserves no space, but is lost if a disk needs its space for a write"
    );
    wait(SnapshotReason::NoSpace, message)
}

/// Why the snapshot must wait for a restore. It would otherwise capture a mixture of old and new data.
fn awaited_restore(snapshot: &Snapshot, volume: &Volume) -> Option<String> {
    let restoring = restore_obstacle(volume).filter(|_| !snapshot.labels().contains_key(LABEL_RESTORE_POINT));
    restoring.or_else(|| loading_obstacle(volume))
}

/// Why a snapshot is not taken now.
struct Wait {
    reason: SnapshotReason,
    message: String,
}

fn wait(reason: SnapshotReason, message: impl Into<String>) -> Wait {
    Wait { reason, message: message.into() }
}

impl<'a> Pass<'a> {
    /// Performs the next step of taking the snapshot.
    pub(super) fn take(&self, new: &mut Snapshot) -> Vec<Action> {
        let Some(volume) = self.volume() else {
            let message = format!("there is no volume {}, or it is being deleted", self.volume_name());
            self.not_ready(new, &wait(SnapshotReason::NoVolume, message));
            return Vec::new();
        };
        patch::hold(&mut new.metadata);
        match new.status.get_or_insert_default().attempt.clone() {
            Some(attempt) => self.resume(new, volume, &attempt),
            None => self.begin(new, volume),
        }
    }

    /// Starts an attempt unless something prevents it.
    fn begin(&self, new: &mut Snapshot, volume: &Volume) -> Vec<Action> {
        if let Some(due) = self.next_space_check(new) {
            return vec![Action::RequeueAt(due)];
        }
        let node = match self.permitted(volume).and_then(|()| self.place(volume)) {
            Ok(node) => node,
            Err(why) => {
                quiesce::reset(new);
                self.not_ready(new, &why);
                let ends =
                    self.siblings().filter_map(|(other, status)| status.attempt.as_ref().and(last_call_ends_at(other)));
                return ends.filter(|end| *end > self.now).map(Action::RequeueAt).collect();
            }
        };
        let status = new.status.get_or_insert_default();
        if let Some(retry_at) = status.retry_at.clone().filter(|time| time.0 > self.now) {
            let why = wait(SnapshotReason::Failed, format!("{}; retrying", status.error));
            self.not_ready(new, &why);
            return vec![Action::RequeueAt(retry_at.0)];
        }
        if let Some(left) = self.forget_abandoned(status) {
            let names = left.iter().map(|replica| replica.name_any()).collect::<Vec<_>>().join(", ");
            let why = left.iter().find_map(|replica| self.deletion_obstacle(replica, status)).unwrap_or_default();
            let message = format!("waiting for the replicas {names} to delete the data of earlier attempts{why}");
            self.not_ready(new, &wait(SnapshotReason::Waiting, message));
            return Vec::new();
        }
        if let Some(until) = quiesce::prepare(self.observed, new, volume, self.now) {
            self.not_ready(new, &wait(SnapshotReason::Waiting, "waiting for the host to flush the file system"));
            return vec![Action::RequeueAt(until)];
        }
        let status = new.status.get_or_insert_default();
        status.attempts += 1;
        let uuid = uuid(&["snapshot", &self.snapshot.uid().unwrap_or_default(), &status.attempts.to_string()]);
        status.attempt = Some(Attempt { uuid: uuid.clone(), after_version: tree(volume).version });
        status.epoch = self.observed.config_of(self.volume_name()).map_or(0, |config| config.epoch);
        status.retry_at = None;
        self.not_ready(new, &wait(SnapshotReason::Creating, format!("attempt {uuid}")));
        vec![self.ask(node, uuid)]
    }

    /// Returns when to check capacity again after a disk has rejected the snapshot, or `None` if an attempt may start.
    /// An attempt pauses the hosts, so none is made while the disks' statuses show that it would fail. The first
    /// attempt skips this check and relies on the agents, because the disk statuses may be out of date.
    fn next_space_check(&self, new: &mut Snapshot) -> Option<Timestamp> {
        let status = self.snapshot.status.as_ref().filter(|_| has_no_space(self.snapshot))?;
        let retry_at = status.retry_at.as_ref().map(|time| time.0).filter(|due| *due > self.now);
        let outlook = outlook(self.observed, self.volume_name(), self.now);
        // The statuses need a moment to show what the first attempt has met.
        if self.snapshot.spec.droppable || outlook == Outlook::Fits || (status.attempts == 1 && retry_at.is_some()) {
            return retry_at;
        }
        self.not_ready(new, &refusal(&status.error, outlook == Outlook::NeedsMove));
        Some(patch::after(self.now, SPACE_CHECK_SECONDS))
    }

    /// Frees a slot for one more abandoned attempt. A UUID is dropped only when no replica can still have it. Returns
    /// the replicas that prevent this.
    fn forget_abandoned(&self, status: &mut SnapshotStatus) -> Option<Vec<&'a Replica>> {
        if status.abandoned.len() < ABANDONED_MAX {
            return None;
        }
        let mut left = Vec::new();
        for replica in self.observed.replicas.of_volume(self.volume_name()) {
            let has = status.abandoned.iter().any(|uuid| allocated(replica, uuid).is_some());
            let unheard = state_of(replica) != InstanceState::Running && self.may_have_attempts(replica, status);
            if has || unheard {
                left.push(replica);
            }
        }
        if left.is_empty() {
            // Keep the recent half, because the latest attempts may still be reported.
            status.abandoned.drain(..ABANDONED_MAX / 2);
            return None;
        }
        Some(left)
    }

    /// Checks the outcome of an attempt, and repeats the call while the outcome is unknown.
    fn resume(&self, new: &mut Snapshot, volume: &Volume, attempt: &Attempt) -> Vec<Action> {
        let tree = tree(volume);
        if tree.last == attempt.uuid {
            self.taken(new, volume, &tree);
            return self.follow(new);
        }
        if tree.version > attempt.after_version {
            return self.abandon(new, attempt, "the volume's membership record advanced without this attempt");
        }
        let target = CallTarget::Snapshot(self.name.to_owned(), attempt.uuid.clone());
        let failure = self.agent(volume).and_then(|agent| agent.failures.get(&target));
        match failure {
            Some(failure) if failure.no_space => {
                let actions = self.abandon(new, attempt, &failure.message);
                self.not_ready(new, &refusal(&failure.message, self.may_fit_soon()));
                actions
            }
            Some(failure) if failure.over => self.abandon(new, attempt, &failure.message),
            Some(failure) if self.now < failure.retry_at => {
                self.not_ready(new, &wait(SnapshotReason::Failed, failure.message.clone()));
                vec![Action::RequeueAt(failure.retry_at)]
            }
            _ => match self.place(volume) {
                Ok(node) => vec![self.ask(node, attempt.uuid.clone())],
                Err(why) => {
                    self.not_ready(new, &why);
                    Vec::new()
                }
            },
        }
    }

    /// Whether erasing the trash or moving a replica may make room for the snapshot, which a disk has just refused.
    fn may_fit_soon(&self) -> bool {
        let attempts = self.snapshot.status.as_ref().map_or(0, |status| status.attempts);
        let has_trash = |replica| self.observed.disk_of(replica).is_some_and(|disk| disk.storage_trash > 0);
        match outlook(self.observed, self.volume_name(), self.now) {
            _ if attempts == 1 => true,
            Outlook::Fits => attempts <= RECLAIM_ATTEMPTS && in_sync(self.observed, self.volume_name()).any(has_trash),
            Outlook::NeedsMove => true,
            Outlook::Refused => false,
        }
    }

    fn ask(&self, node: &str, uuid: String) -> Action {
        let volume = self.volume_name().to_owned();
        let snapshot = self.name.to_owned();
        let drop_rank = super::drop_rank(self.snapshot);
        Action::Agent { node: node.to_owned(), call: AgentCall::CreateSnapshot { volume, snapshot, uuid, drop_rank } }
    }

    /// Marks the snapshot as taken on the replicas that the membership record lists.
    fn taken(&self, new: &mut Snapshot, volume: &Volume, tree: &SnapshotTree) {
        let size = volume.status.as_ref().and_then(|status| status.config.as_ref()).map_or(0, |config| config.size);
        let status = new.status.get_or_insert_default();
        status.attempt = None;
        status.retry_at = None;
        status.error = String::new();
        status.uuid = tree.last.clone();
        status.tree_version = tree.version;
        status.head.clone_from(&tree.head);
        status.head_parent.clone_from(&tree.head_parent);
        status.created_at = Some(Time(self.now));
        status.size = size;
        status.replicas = tree.replicas.iter().map(|replica| (replica.clone(), Holder::default())).collect();
    }

    /// Abandons an attempt that can no longer succeed, and schedules the next one.
    fn abandon(&self, new: &mut Snapshot, attempt: &Attempt, why: &str) -> Vec<Action> {
        quiesce::reset(new);
        let status = new.status.get_or_insert_default();
        status.attempt = None;
        status.abandoned.push(attempt.uuid.clone());
        status.error = why.to_owned();
        let due = patch::after(self.now, backoff_seconds(status.attempts));
        status.retry_at = Some(Time(due));
        self.not_ready(new, &wait(SnapshotReason::Failed, format!("{why}; retrying")));
        vec![Action::RequeueAt(due)]
    }

    fn not_ready(&self, new: &mut Snapshot, why: &Wait) {
        let status = new.status.get_or_insert_default();
        status.ready = false;
        condition::set(&mut status.conditions, CONDITION_READY, false, why.reason.as_str(), &why.message, self.now);
    }

    /// The agent of the node where the volume's engine is.
    fn agent(&self, volume: &Volume) -> Option<&'a AgentView> {
        let node = volume.status.as_ref().map_or("", |status| status.current_node_id.as_str());
        self.observed.agent(node).filter(|_| self.observed.is_alive(node, self.now))
    }

    /// Returns the node whose agent can take the snapshot.
    fn place<'v>(&self, volume: &'v Volume) -> Result<&'v str, Wait> {
        let status = volume.status.as_ref().filter(|status| status.state == VolumeState::Attached);
        let Some(status) = status else {
            let faulted = volume.status.as_ref().filter(|status| status.robustness == Robustness::Faulted);
            let no_source = faulted.and_then(|status| condition::get(&status.conditions, CONDITION_REBUILDING));
            let tickets = self.observed.attachments.get(self.volume_name()).and_then(|found| found.status.as_ref());
            let why = no_source.map(|found| found.message.as_str()).or(attachment::obstacle(tickets));
            let why = why.or(attachment_obstacle(volume)).unwrap_or("it is being started");
            return Err(wait(SnapshotReason::NotAttached, format!("waiting for the volume's engine: {why}")));
        };
        if let Some(revert) = status.reverting() {
            let message = format!("the volume is being reverted to snapshot {}", revert.snapshot);
            return Err(wait(SnapshotReason::Waiting, message));
        }
        if self.agent(volume).is_none() {
            let node = &status.current_node_id;
            let remedy = health::revive_node(&status.current_node_id);
            let message = format!("the agent of node {node}, which serves the volume, does not respond; {remedy}");
            return Err(wait(SnapshotReason::NotAttached, message));
        }
        Ok(&status.current_node_id)
    }

    /// Checks that it is this snapshot's turn and that the volume's limits allow another snapshot.
    fn permitted(&self, volume: &Volume) -> Result<(), Wait> {
        if let Some(why) = awaited_restore(self.snapshot, volume) {
            return Err(wait(SnapshotReason::Restoring, why));
        }
        // The limits do not apply to a standby volume, which needs two restore points while it replaces one.
        let is_counted = |status: &&SnapshotStatus| status.is_taken() && !volume.is_standby();
        let taken: Vec<&SnapshotStatus> = self.siblings().map(|(_, status)| status).filter(is_counted).collect();
        let count_max = match volume.spec.snapshot_max_count {
            0 => self.observed.settings_in_force().snapshot_max_count,
            own => own,
        };
        if taken.len() >= count_max as usize {
            let message = format!(
                "the volume has {} snapshots; {count_max} are allowed (spec.snapshotMaxCount): delete one first with \
                 `addax snapshot delete NAME`",
                taken.len()
            );
            return Err(wait(SnapshotReason::LimitReached, message));
        }
        let retained = volume.status.as_ref().filter(|_| !volume.is_standby()).map_or(0, |own| own.retained_bytes);
        let bytes: i64 = taken.iter().map(|status| status.allocated_bytes).fold(retained, i64::saturating_add);
        let size_max = volume.spec.snapshot_max_size;
        if size_max > 0 && bytes >= size_max {
            let message = format!(
                "the volume's snapshots hold {bytes} bytes; {size_max} are allowed (spec.snapshotMaxSize): delete one first \
                 with `addax snapshot delete NAME`"
            );
            return Err(wait(SnapshotReason::LimitReached, message));
        }
        match self.before_in_line(volume) {
            Some(other) => Err(wait(SnapshotReason::Waiting, format!("snapshot {other} of the volume comes first"))),
            None => Ok(()),
        }
    }

    /// Returns the snapshot directly ahead of this one in the queue. Attempts in progress come first, then older
    /// requests. The result appears in a condition message. If the message named the first snapshot in the queue
    /// instead, every waiting Snapshot would need a status write each time a snapshot is taken.
    fn before_in_line(&self, volume: &Volume) -> Option<String> {
        let place = |snapshot: &Snapshot, attempting: bool| {
            (!attempting, snapshot.creation_timestamp().map(|time| time.0), snapshot.name_any())
        };
        let own = place(self.snapshot, false);
        let waiting = self.siblings().filter(|(other, status)| {
            // A snapshot that is being deleted makes no new attempts, but its last call may still be in flight.
            let stands_aside = other.is_deleting() || has_no_space(other) || awaited_restore(other, volume).is_some();
            let is_calling = status.attempt.is_some() && last_call_ends_at(other).is_none_or(|end| self.now < end);
            !status.is_taken() && (!stands_aside || is_calling)
        });
        let places = waiting.map(|(other, status)| place(other, status.attempt.is_some()));
        places.filter(|place| *place < own).max().map(|(_, _, name)| name)
    }
}

/// Returns when the last call of a deleted snapshot has ended. Its object can stay much longer, for a replica that is down.
fn last_call_ends_at(snapshot: &Snapshot) -> Option<Timestamp> {
    Some(patch::after(snapshot.metadata.deletion_timestamp.as_ref()?.0, super::REPORT_TIMEOUT_SECONDS))
}

/// The snapshot state in the membership record.
fn tree(volume: &Volume) -> SnapshotTree {
    let config = volume.status.as_ref().and_then(|status| status.config.as_ref());
    config.map(|config| config.snapshots.clone()).unwrap_or_default()
}

/// The backoff after the given number of attempts.
fn backoff_seconds(attempts: u32) -> i64 {
    let doubled = 1_i64.checked_shl(attempts.saturating_sub(1).min(16)).unwrap_or(BACKOFF_MAX_SECONDS);
    doubled.min(BACKOFF_MAX_SECONDS)
}
