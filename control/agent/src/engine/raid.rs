//! A best-effort engine on upstream SPDK, with `raid1` in place of the mirror.
//!
//! [`Raid`] holds the state that a mirror would hold for one volume: its membership record and the pending update. A
//! task polls the array every [`POLL`], and [`decide`] (see `array`) chooses a membership update to request, or a base
//! device to add or remove. The rest of the agent treats it as a mirror.
//!
//! *Missing guarantees.*
//! - The array acknowledges a write as soon as its remaining base devices have it. The loss of a replica is recorded
//!   after the acknowledgement instead of before it (contrary to rule 6). Writes continue even if fewer than
//!   `minInSync` replicas remain. If the array loses a replica and fails before the membership update, a replica
//!   without the last acknowledged writes may be opened. `Volume.status` reports `consistency: bestEffort`.
//! - A lost session can reconnect for two seconds without fencing, contrary to session rules 13 and 14. With the
//!   options of [`Client::set_upstream_options`], a write of the lost session is not replayed: it fails, and the array
//!   drops the base device. Without these options, the write is replayed and may overwrite newer data.
//! - An array cannot be flushed, so a clean shutdown is recorded for replicas that may still diverge on power loss.
//!
//! *Remaining guarantees.* Epochs and fencing allow only one engine at a time (rules 13 to 15). A rebuild target joins
//! the in-sync set only after a full rebuild (join, rule 10). A replica outside the in-sync set is never a source.
//! After an unclean shutdown, one replica is the source, and the others leave the in-sync set before any host is
//! served.
//!
//! *Failures.* The array drops a lost base device, and rebuilds it when it is added again. A rejected membership update
//! stops the array, because a newer engine has the volume.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::Signals;
use super::array::{POLL, State, Step, View, decide};
use super::build::mirror_name;
use crate::error::AgentError;
use crate::rpc::{
    Client, CreateMirror, LegParams, MirrorConfig, MirrorState, MirrorStatus, RaidBdev, RpcError, UpdateOutcome,
};
use crate::state::BLOCK_SIZE;

/// Spare base device slots of an array: one for a rebuild and one for a move.
const SPARE_SLOTS: usize = 2;

/// The array of one volume; cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Raid {
    client: Client,
    volume: String,
    num_blocks: u64,
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
    end: CancellationToken,
}

impl Raid {
    /// Creates the array of a volume. Legs in the record's `rebuilding` set are added one at a time.
    pub(super) async fn create(
        client: Client,
        params: &CreateMirror,
        signals: Arc<Signals>,
    ) -> Result<Self, AgentError> {
        let member = |leg: &&LegParams| params.config.0.in_sync.contains(&leg.replica);
        let (members, rebuild_targets): (Vec<&LegParams>, Vec<&LegParams>) =
            params.legs.iter().partition(|leg| member(leg));
        let num_blocks = params.size_bytes / u64::from(BLOCK_SIZE);
        let mut bases: Vec<String> = members.iter().map(|leg| leg.bdev_name.clone()).collect();
        let places = params.legs.len().max(2) + SPARE_SLOTS;
        // An array must be created with all slots filled. The spare slots are freed before any host is served.
        let pads: Vec<String> = (bases.len()..places).map(|place| pad_name(&params.volume, place)).collect();
        for pad in &pads {
            client.bdev_null_delete(pad).await?;
            client.bdev_null_create(pad, num_blocks, BLOCK_SIZE).await?;
        }
        bases.extend(pads.iter().cloned());
        // Use a random UUID. A guest that knows the UUID could write a superblock that SPDK mistakes for this array's.
        client.create_raid1(&params.name, &bases, &Uuid::new_v4().to_string()).await?;
        for pad in &pads {
            client.bdev_raid_remove_base_bdev(pad).await?;
            client.bdev_null_delete(pad).await?;
        }
        let joining = rebuild_targets.iter().map(|leg| (leg.replica.clone(), leg.bdev_name.clone())).collect();
        Ok(Self::start(client, &params.volume, num_blocks, State::new(params.config.0.clone(), joining), signals))
    }

    /// Adopts a running array if it matches the current membership record, `config`.
    pub(super) async fn adopt(
        client: Client,
        config: MirrorConfig,
        volume: &str,
        signals: Arc<Signals>,
    ) -> Result<Option<Self>, RpcError> {
        let Some(raid) = client.find_raid(&mirror_name(volume)).await? else { return Ok(None) };
        let view = View::of(volume, config.epoch, &raid);
        if raid.state != "online" || !view.may_be_adopted(&config) {
            // The unusable array can stay for now, because the next open deletes it first.
            return Ok(None);
        }
        let num_blocks = config.size / u64::from(BLOCK_SIZE);
        let mut state = State::new(config, BTreeMap::new());
        state.see(Some(view), Instant::now());
        Ok(Some(Self::start(client, volume, num_blocks, state, signals)))
    }

    fn start(client: Client, volume: &str, num_blocks: u64, state: State, signals: Arc<Signals>) -> Self {
        let raid = Self {
            client,
            volume: volume.to_owned(),
            num_blocks,
            state: Arc::new(Mutex::new(state)),
            changed: Arc::default(),
            end: CancellationToken::new(),
        };
        tokio::spawn(raid.clone().watch(signals));
        raid
    }

    /// Stops polling. The array keeps running.
    pub(super) fn stop_tasks(&self) {
        self.end.cancel();
    }

    async fn watch(self, signals: Arc<Signals>) {
        // Log a persistent error only once.
        let mut last_error = String::new();
        while !self.client.is_closed() {
            match self.poll_once().await {
                Ok(true) => {
                    signals.swaps.notify_one();
                    signals.stale();
                }
                Ok(false) => last_error.clear(),
                Err(error) if error.to_string() == last_error => {}
                Err(error) => {
                    tracing::warn!(volume = %self.volume, %error, "cannot poll the array");
                    last_error = error.to_string();
                }
            }
            tokio::select! {
                () = self.end.cancelled() => return,
                () = self.client.closed() => return,
                () = self.changed.notified() => {}
                () = tokio::time::sleep(POLL) => {}
            }
        }
    }

    /// Polls the array once and takes the next step. Returns whether the engine's tasks must be notified.
    async fn poll_once(&self) -> Result<bool, RpcError> {
        let found = self.client.find_raid(&mirror_name(&self.volume)).await?;
        let view = match found.filter(|raid| raid.state == "online") {
            Some(raid) => Some(self.view(&raid).await?),
            None => None,
        };
        let (step, differs) = {
            let mut state = self.lock();
            let differs = state.see(view, Instant::now());
            let step = decide(&state, state.seen.as_ref());
            match &step {
                Step::Swap(next, reason, detail) => {
                    let view = state.seen.as_ref();
                    tracing::info!(volume = %self.volume, reason = detail, ?view, "the array needs a membership update");
                    state.ask(next.clone(), *reason);
                }
                Step::Stop => state.stopped = true,
                Step::Nothing | Step::Add(..) | Step::Remove(_) => {}
            }
            (step, differs)
        };
        match &step {
            Step::Add(replica, bdev) => {
                let added = self.client.bdev_raid_add_base_bdev(&mirror_name(&self.volume), bdev).await;
                if let Err(error) = added {
                    // The device may be gone. The replica leaves the record, and is reconnected when it is added again.
                    tracing::warn!(volume = %self.volume, replica, %error, "cannot start the rebuild");
                    self.lock().joining.remove(replica);
                }
            }
            Step::Remove(bdev) => self.client.bdev_raid_remove_base_bdev(bdev).await?,
            Step::Stop => tracing::warn!(volume = %self.volume, "the array has no in-sync replica left"),
            Step::Nothing | Step::Swap(..) => {}
        }
        if matches!(step, Step::Add(..) | Step::Remove(_)) {
            self.changed.notify_one();
        }
        Ok(differs || step != Step::Nothing)
    }

    /// Returns the array's current state, including the bytes written to idle rebuild targets.
    async fn view(&self, raid: &RaidBdev) -> Result<View, RpcError> {
        let config = self.lock().config.clone();
        let mut view = View::of(&self.volume, config.epoch, raid);
        for (replica, bdev) in view.idle_targets(&config) {
            match self.client.bdev_bytes_written(&bdev).await {
                Ok(bytes) => view.set_written(&replica, bytes),
                // The device was just lost, which the next poll will show.
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(view)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    // --- mirror interface ---

    pub(super) fn get(&self) -> MirrorStatus {
        self.lock().describe(&mirror_name(&self.volume), &self.volume, self.num_blocks)
    }

    pub(super) fn add_leg(&self, leg: &LegParams) {
        let mut state = self.lock();
        state.leaving.remove(&leg.replica);
        state.joining.insert(leg.replica.clone(), leg.bdev_name.clone());
        drop(state);
        self.changed.notify_one();
    }

    pub(super) fn remove_leg(&self, replica: &str) {
        let mut state = self.lock();
        state.joining.remove(replica);
        state.leaving.insert(replica.to_owned());
        drop(state);
        self.changed.notify_one();
    }

    pub(super) fn swap_answer(&self, swap: u64, outcome: UpdateOutcome) {
        self.lock().answer(swap, outcome);
        self.changed.notify_one();
    }

    /// Records the clean shutdown. All hosts must already be disconnected.
    pub(super) async fn close(&self, deadline: Duration) -> Result<(), AgentError> {
        self.lock().closing = true;
        self.changed.notify_one();
        let end = Instant::now() + deadline;
        loop {
            match self.get().state {
                MirrorState::Closed => return Ok(()),
                MirrorState::Stopped => {
                    return Err(AgentError::Unavailable("the array stopped before it could be closed".to_owned()));
                }
                _ if Instant::now() >= end => {
                    return Err(AgentError::Unavailable(format!("the array was not closed within {deadline:?}")));
                }
                _ => tokio::time::sleep(POLL / 4).await,
            }
        }
    }
}

fn pad_name(volume: &str, place: usize) -> String {
    format!("pad.{volume}.{place}")
}

/// Removes the array of a volume, whatever state it is in.
pub(super) async fn sweep(client: &Client, volume: &str) -> Result<(), RpcError> {
    client.bdev_raid_delete(&mirror_name(volume)).await?;
    let prefix = format!("pad.{volume}.");
    for pad in client.bdev_sizes().await?.into_keys().filter(|name| name.starts_with(&prefix)) {
        client.bdev_null_delete(&pad).await?;
    }
    Ok(())
}
