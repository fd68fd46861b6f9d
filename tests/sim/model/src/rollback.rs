//! An exhaustive model of rollback detection (rule 24).
//!
//! *What it is.* Two replicas of one block, one engine at a time, and the membership record. An operator may take an image of
//! each replica at any moment and restore it at any later one. Writes and checkpoints are increasing numbers. Fencing and
//! membership updates of unknown outcome are left to the main model, so an open and a join are single steps here.
//!
//! *What is checked.* See [`NO_FALSE_ALARM`], [`NOT_SERVED`] and [`NOT_SILENT`]. A write is *protected* once the record has a
//! checkpoint that began after it, or the volume has been closed cleanly. The time that this takes is not modeled.

use stateright::{Model, Property};

use crate::check::require;

/// Crashes and unreachable replicas alone are never reported.
pub const NO_FALSE_ALARM: &str = "no rollback is reported without one";
/// No replica that an engine uses lacks a protected write.
pub const NOT_SERVED: &str = "no protected write is lost";
/// A rollback that escapes detection ends in a resync.
pub const NOT_SILENT: &str = "in-sync replicas never differ silently";

const REPLICAS: [usize; 2] = [0, 1];

/// An injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A checkpoint counts as confirmed before its write has completed.
    ConfirmedWhenSent,
    /// The opener takes a higher checkpoint on a peer as evidence.
    PeerAheadIsEvidence,
    /// The opener checks nothing after a clean close.
    CleanOpenUnchecked,
    /// A close does not wait for a checkpoint.
    CloseWithoutCheckpoint,
    /// The opener ignores the checkpoints that the superblocks of peers list.
    PeersIgnored,
    /// A bit is cleared before the peers list the checkpoint as confirmed.
    ClearedBeforeSpreading,
    /// The superblock that lists a checkpoint as confirmed does not advance it.
    SpreadingWithoutAdvance,
    /// A replica that reconnects is not checked.
    ReconnectUnchecked,
    /// A replica that reconnects is assumed to hold the uncovered writes.
    ReconnectWithoutResync,
    /// A rebuilt replica joins under its old checkpoint.
    JoinWithoutCheckpoint,
}

/// The on-disk state of a replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Disk {
    data: u8,
    bit: bool,
    checkpoint: u8,
    confirmed: [u8; 2],
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Image {
    #[default]
    None,
    Taken(Disk),
    Restored,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Job {
    #[default]
    Idle,
    Writing,
    Checkpointing,
    Spreading,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Engine {
    job: Job,
    /// The replicas that have completed the job.
    done: [bool; 2],
    lost: [bool; 2],
    confirmed: [u8; 2],
    /// The block was written since the last checkpoint began.
    uncovered: bool,
    /// The value that the last checkpoint covers.
    covered: u8,
    needs_resync: bool,
}

/// A state of the model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    disks: [Disk; 2],
    images: [Image; 2],
    engine: Option<Engine>,
    in_sync: [bool; 2],
    recorded: [u8; 2],
    clean: bool,
    writes: u8,
    checkpoints: u8,
    opens: u8,
    protected: u8,
    false_alarm: bool,
}

/// A step of the model; the numbers are replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The engine begins a write.
    Write,
    /// The engine begins a checkpoint.
    Checkpoint,
    /// A replica completes its part of the engine's job.
    Complete(usize),
    /// The write-intent bit becomes durable on a replica.
    SetBit(usize),
    /// The write-intent bit is cleared on a replica.
    ClearBit(usize),
    /// The engine copies the block from this replica to the other.
    Resync(usize),
    /// The record receives the confirmed checkpoints.
    Record,
    /// The engine closes cleanly.
    Close,
    /// The engine crashes.
    Crash,
    /// An engine opens the volume with the replicas that it reaches.
    Open([bool; 2]),
    /// The engine connects to a restored replica again.
    Reconnect(usize),
    /// A replica outside the in-sync set is rebuilt and joins.
    Rebuild(usize),
    /// The operator takes an image.
    TakeImage(usize),
    /// The operator restores the image.
    Restore(usize),
}

/// The model and its bounds.
#[derive(Debug, Clone, Copy)]
pub struct Rollbacks {
    /// Maximum number of writes.
    pub writes: u8,
    /// Maximum number of checkpoints.
    pub checkpoints: u8,
    /// Maximum number of engines after the first.
    pub opens: u8,
    /// The injected bug, if any.
    pub bug: Option<Bug>,
}

impl State {
    fn members(self) -> impl Iterator<Item = usize> {
        REPLICAS.into_iter().filter(move |r| self.in_sync[*r])
    }

    /// Each checkpoint has two numbers: the second is for the superblocks that list the first as confirmed.
    fn next_checkpoint(&mut self, max: u8) -> Option<u8> {
        self.checkpoints += 1;
        (self.checkpoints <= max).then_some(2 * self.checkpoints)
    }

    fn record(&mut self, engine: &Engine) {
        self.recorded = REPLICAS.map(|r| self.recorded[r].max(engine.confirmed[r]));
        self.protected = self.protected.max(engine.covered);
    }

    /// The data of the in-sync replicas that an engine is connected to.
    fn served(self) -> impl Iterator<Item = u8> {
        self.members().filter(move |r| self.engine.is_some_and(|e| !e.lost[*r])).map(move |r| self.disks[r].data)
    }
}

impl Rollbacks {
    fn has(self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn open(self, s: &mut State, reached: [bool; 2]) -> Option<()> {
        require(s.engine.is_none() && s.opens < self.opens)?;
        let read = REPLICAS.map(|r| s.in_sync[r] && reached[r]);
        let mut confirmed = s.recorded;
        for peer in REPLICAS.into_iter().filter(|r| read[*r] && !self.has(Bug::PeersIgnored)).map(|r| s.disks[r]) {
            let listed = if self.has(Bug::PeerAheadIsEvidence) { [peer.checkpoint; 2] } else { peer.confirmed };
            confirmed = REPLICAS.map(|r| confirmed[r].max(listed[r]));
        }
        let checks = !(s.clean && self.has(Bug::CleanOpenUnchecked));
        let behind = REPLICAS.map(|r| checks && read[r] && s.disks[r].checkpoint < confirmed[r]);
        s.false_alarm |= REPLICAS.into_iter().any(|r| behind[r] && s.images[r] != Image::Restored);
        let sources = REPLICAS.map(|r| read[r] && !behind[r]);
        if sources.contains(&true) {
            s.in_sync = sources;
            s.opens += 1;
            let needs_resync = !std::mem::take(&mut s.clean) && s.members().any(|r| s.disks[r].bit);
            s.engine = Some(Engine { confirmed, needs_resync, ..Engine::default() });
        }
        Some(())
    }

    /// Executes a step of the engine. Returns whether the engine is still running.
    fn serve(self, s: &mut State, e: &mut Engine, step: Step) -> Option<bool> {
        let idle = e.job == Job::Idle && s.members().all(|r| !e.lost[r]);
        let ready = idle && !e.needs_resync;
        let marked = s.members().all(|r| s.disks[r].bit);
        let data = s.served().min().unwrap_or(0);
        match step {
            Step::Write if ready && marked && s.writes < self.writes => {
                s.writes += 1;
                e.job = Job::Writing;
                e.uncovered = true;
            }
            Step::Checkpoint if ready => {
                let checkpoint = s.next_checkpoint(self.checkpoints)?;
                e.job = Job::Checkpointing;
                if self.has(Bug::ConfirmedWhenSent) {
                    e.confirmed = [checkpoint; 2];
                }
            }
            Step::Complete(r) if e.job != Job::Idle && s.in_sync[r] && !e.lost[r] && !e.done[r] => {
                self.complete(s, e, r)?;
            }
            Step::SetBit(r) if s.in_sync[r] && !e.lost[r] => s.disks[r].bit = true,
            Step::ClearBit(r) if ready && s.in_sync[r] && !e.uncovered => s.disks[r].bit = false,
            Step::Resync(source) if idle && marked && e.needs_resync && s.in_sync[source] => {
                s.members().for_each(|r| s.disks[r].data = s.disks[source].data);
                e.needs_resync = false;
                e.uncovered = true;
            }
            Step::Record => s.record(e),
            Step::Close if ready && (!e.uncovered || self.has(Bug::CloseWithoutCheckpoint)) => {
                // The product writes a checkpoint after every open, too.
                require(e.covered == data || self.has(Bug::CloseWithoutCheckpoint))?;
                s.record(e);
                s.clean = true;
                s.protected = data;
                return Some(false);
            }
            Step::Crash => return Some(false),
            Step::Reconnect(r) if e.lost[r] && s.in_sync[r] => return Some(self.reconnect(s, e, r)),
            Step::Rebuild(r) if ready && !s.in_sync[r] => {
                let old = self.has(Bug::JoinWithoutCheckpoint).then_some(s.disks[r].checkpoint);
                let checkpoint = old.or_else(|| s.next_checkpoint(self.checkpoints))?;
                s.disks[r] = Disk { data, bit: e.uncovered, checkpoint, confirmed: e.confirmed };
                e.confirmed[r] = checkpoint;
                e.lost[r] = false;
                s.in_sync[r] = true;
                s.record(e);
            }
            _ => return None,
        }
        Some(true)
    }

    fn complete(self, s: &mut State, e: &mut Engine, r: usize) -> Option<()> {
        if e.job == Job::Writing {
            require(s.disks[r].bit)?;
            s.disks[r].data = s.writes;
        } else {
            let checkpoint =
                2 * s.checkpoints + u8::from(e.job == Job::Spreading && !self.has(Bug::SpreadingWithoutAdvance));
            s.disks[r].checkpoint = checkpoint;
            s.disks[r].confirmed = e.confirmed;
            e.confirmed[r] = checkpoint;
        }
        e.done[r] = true;
        if s.members().all(|r| e.done[r]) {
            let spreads = e.job == Job::Checkpointing && !self.has(Bug::ClearedBeforeSpreading);
            if e.job != Job::Writing && !spreads {
                e.uncovered = false;
                e.covered = s.disks[r].data;
            }
            e.job = if spreads { Job::Spreading } else { Job::Idle };
            e.done = [false; 2];
        }
        Some(())
    }

    /// Returns whether the engine still runs.
    fn reconnect(self, s: &mut State, e: &mut Engine, r: usize) -> bool {
        e.lost[r] = false;
        e.done[r] = false;
        if e.job != Job::Writing {
            e.job = Job::Idle;
            e.done = [false; 2];
        }
        if s.disks[r].checkpoint >= e.confirmed[r] || self.has(Bug::ReconnectUnchecked) {
            e.needs_resync |= e.uncovered && !self.has(Bug::ReconnectWithoutResync);
            return true;
        }
        s.record(e);
        let may_leave = s.members().count() > 1;
        s.in_sync[r] = !may_leave;
        e.job = Job::Idle;
        e.done = [false; 2];
        may_leave
    }
}

impl Model for Rollbacks {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State { in_sync: [true; 2], engine: Some(Engine::default()), ..State::default() }]
    }

    fn actions(&self, _: &State, steps: &mut Vec<Step>) {
        use Step::{ClearBit, Complete, Rebuild, Reconnect, Restore, Resync, SetBit, TakeImage};
        steps.extend([Step::Write, Step::Checkpoint, Step::Record, Step::Close, Step::Crash]);
        steps.extend([[true, true], [true, false], [false, true]].map(Step::Open));
        for step in [Complete, SetBit, ClearBit, Resync, Reconnect, Rebuild, TakeImage, Restore] {
            steps.extend(REPLICAS.map(step));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut s = *state;
        match step {
            Step::Open(reached) => self.open(&mut s, reached)?,
            Step::TakeImage(r) => s.images[r] = (s.images[r] == Image::None).then_some(Image::Taken(s.disks[r]))?,
            Step::Restore(r) => {
                let Image::Taken(image) = s.images[r] else { return None };
                s.disks[r] = image;
                s.images[r] = Image::Restored;
                s.engine.iter_mut().for_each(|engine| engine.lost[r] = true);
            }
            _ => {
                let mut engine = s.engine?;
                s.engine = self.serve(&mut s, &mut engine, step)?.then_some(engine);
            }
        }
        Some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NO_FALSE_ALARM, |_, s: &State| !s.false_alarm),
            Property::always(NOT_SERVED, |_, s: &State| s.served().all(|data| data >= s.protected)),
            Property::always(NOT_SILENT, |_, s: &State| {
                s.engine.is_some_and(|e| e.job == Job::Writing || e.needs_resync)
                    || s.served().min() == s.served().max()
            }),
        ]
    }
}
