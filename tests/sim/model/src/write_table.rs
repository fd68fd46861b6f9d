//! A model of the write tables, which narrow a resync to the writes in flight (rule 36).
//!
//! Two in-sync replicas hold two blocks, whose write-intent bits are always set. The engine has one slot, so every write
//! replaces the note of the previous one. Engines crash at any step, also during a resync. One replica can be restored to
//! an earlier image, either with its memory or without it. The latter also represents a power loss.
//!
//! A restart of a replica's process needs no step, because it changes neither the disk nor the table.

use stateright::{Model, Property};

use crate::check::require;

/// The property that the engine knows every block in which the replicas differ.
pub const DIFFERENCES_ARE_DIRTY: &str = "replicas differ only in dirty blocks and in the write in flight";
/// A property that must be violated, because the model would otherwise prove nothing.
pub const NEVER_NARROWED: &str = "no resync is narrowed to one block";

/// A deliberate violation of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// The engine seals the tables while blocks are dirty.
    SealedWhileDirty,
    /// The seal of a table stays valid after the table was taken.
    TakeKeepsSeal,
    /// A write without a note leaves the seal valid.
    WriteWithoutNoteKeepsSeal,
    /// The seal omits the write in flight.
    SealWithoutNotes,
    /// The sequence numbers of notes are not compared.
    SequenceIgnored,
    /// The IDs of seals are not compared.
    SealIdIgnored,
    /// The table survives although the disk has lost writes.
    TableOutlivesData,
}

/// A step of the model. The first number is a replica, unless stated otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The engine begins a write to this block.
    Write(usize),
    /// A replica stores the note of the write and executes it.
    Execute(usize),
    /// The engine copies a dirty block to a replica, unless it is equal there.
    Resync(usize, usize),
    /// The engine takes a table.
    Take(usize),
    /// The engine sends a new seal to both replicas.
    SendSeal,
    /// The seal arrives.
    Seal(usize),
    /// The engine crashes, and another one opens the volume.
    Crash,
    /// The operator takes an image of the first replica.
    TakeImage,
    /// The operator restores the image, with or without the memory.
    Restore(bool),
    /// The first replica reconnects.
    Reconnect,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Note {
    sequence: u8,
    block: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Seal {
    id: u8,
    note: Note,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Replica {
    data: [u8; 2],
    note: Option<Note>,
    seal: Option<Seal>,
    /// The revision has not changed since the table was taken.
    accepts_seal: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Engine {
    dirty: [bool; 2],
    note: Note,
    /// The replicas that have yet to execute the write.
    awaited: [bool; 2],
    /// The replicas whose writes carry notes.
    noting: [bool; 2],
    /// The tables that were found at the open.
    found: [Option<Seal>; 2],
    seal: Option<Seal>,
    sealing: [bool; 2],
    is_lost: bool,
    has_reconnected: bool,
}

/// A state of the model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    replicas: [Replica; 2],
    engine: Engine,
    image: Option<Replica>,
    is_restored: bool,
    has_narrowed: bool,
    writes: u8,
    seals: u8,
    crashes: u8,
}

/// The model and its bounds.
#[derive(Debug, Clone, Copy)]
pub struct WriteTables {
    /// Maximum number of writes.
    pub writes: u8,
    /// Maximum number of seals after the first.
    pub seals: u8,
    /// Maximum number of crashes.
    pub crashes: u8,
    /// The injected bug, if any.
    pub bug: Option<Bug>,
}

impl WriteTables {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn take(&self, replica: &mut Replica) -> Option<Seal> {
        let note = replica.note.take();
        let found = replica.seal.map(|seal| Seal { note: note.unwrap_or(seal.note), ..seal });
        replica.seal.take_if(|_| !self.has(Bug::TakeKeepsSeal));
        replica.accepts_seal = true;
        found
    }

    fn write(&self, replica: &mut Replica, block: usize, value: u8, note: Option<Note>) {
        replica.data[block] = value;
        replica.note = note.or(replica.note);
        if note.is_none() && !self.has(Bug::WriteWithoutNoteKeepsSeal) {
            replica.seal = None;
            replica.accepts_seal = false;
        }
    }

    /// Returns whether two tables allow a difference in a block.
    fn may_differ(&self, tables: [Option<Seal>; 2], block: usize) -> bool {
        let [Some(a), Some(b)] = tables else { return true };
        (a.id != b.id && !self.has(Bug::SealIdIgnored))
            || (a.note.sequence.abs_diff(b.note.sequence) > 1 && !self.has(Bug::SequenceIgnored))
            || [a.note.block, b.note.block].contains(&Some(block))
    }
}

impl Model for WriteTables {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let seal = Some(Seal { id: 0, note: Note::default() });
        let engine = Engine { seal, noting: [true; 2], ..Engine::default() };
        vec![State { replicas: [Replica { seal, ..Replica::default() }; 2], engine, ..State::default() }]
    }

    fn actions(&self, _: &State, steps: &mut Vec<Step>) {
        steps.extend([Step::SendSeal, Step::Crash, Step::TakeImage, Step::Reconnect]);
        for n in 0..2 {
            steps.extend([Step::Write(n), Step::Execute(n), Step::Take(n), Step::Seal(n)]);
            steps.extend([Step::Resync(n, 0), Step::Resync(n, 1), Step::Restore(n == 0)]);
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut s = *state;
        let e = &mut s.engine;
        let in_flight = e.note.block.filter(|_| e.awaited != [false; 2]);
        require(!e.is_lost || matches!(step, Step::Crash | Step::Reconnect | Step::Execute(1) | Step::Seal(1)))?;
        match step {
            Step::Write(block) => {
                require(in_flight.is_none() && s.writes < self.writes)?;
                s.writes += 1;
                e.note = Note { sequence: e.note.sequence + 1, block: Some(block) };
                e.awaited = [true; 2];
            }
            Step::Execute(r) => {
                require(std::mem::take(&mut e.awaited[r]))?;
                self.write(&mut s.replicas[r], in_flight?, s.writes, e.noting[r].then_some(e.note));
            }
            Step::Resync(r, block) => {
                require(std::mem::take(&mut e.dirty[block]) && in_flight != Some(block))?;
                let value = s.replicas[1 - r].data[block];
                if s.replicas[r].data[block] != value {
                    self.write(&mut s.replicas[r], block, value, None);
                }
            }
            Step::Take(r) => {
                require(e.sealing == [false; 2] && (!e.noting[r] || s.seals < self.seals))?;
                let found = self.take(&mut s.replicas[r]);
                if !std::mem::replace(&mut e.noting[r], true) && !e.has_reconnected {
                    e.found[r] = found;
                }
                if e.noting == [true; 2] {
                    let found = std::mem::take(&mut e.found);
                    (0..2).for_each(|block| e.dirty[block] &= self.may_differ(found, block));
                    s.has_narrowed |= self.may_differ(found, 0) != self.may_differ(found, 1);
                }
            }
            Step::SendSeal => {
                require(e.dirty == [false; 2] || self.has(Bug::SealedWhileDirty))?;
                require(s.seals < self.seals && e.noting == [true; 2] && e.sealing == [false; 2])?;
                require(s.replicas.iter().all(|replica| replica.accepts_seal))?;
                s.seals += 1;
                e.note.block = in_flight;
                let block = in_flight.filter(|_| !self.has(Bug::SealWithoutNotes));
                e.seal = Some(Seal { id: s.seals, note: Note { block, ..e.note } });
                e.sealing = [true; 2];
            }
            Step::Seal(r) => {
                require(std::mem::take(&mut e.sealing[r]))?;
                s.replicas[r].seal = e.seal.filter(|_| std::mem::take(&mut s.replicas[r].accepts_seal));
            }
            Step::Crash => {
                require(s.crashes < self.crashes)?;
                s.crashes += 1;
                *e = Engine { dirty: [true; 2], ..Engine::default() };
            }
            Step::TakeImage => require(!s.is_restored && s.image.replace(s.replicas[0]).is_none())?,
            Step::Restore(with_memory) => {
                let image = s.image.take()?;
                let memory = if self.has(Bug::TableOutlivesData) { s.replicas[0] } else { Replica::default() };
                s.replicas[0] = if with_memory { image } else { Replica { data: image.data, ..memory } };
                s.is_restored = true;
                e.is_lost = true;
            }
            Step::Reconnect => {
                require(std::mem::take(&mut e.is_lost))?;
                let tables = [self.take(&mut s.replicas[0]), e.seal.map(|seal| Seal { note: e.note, ..seal })];
                (0..2).for_each(|block| e.dirty[block] |= self.may_differ(tables, block));
                e.found = [None; 2];
                e.has_reconnected = true;
                e.noting[0] = true;
                e.sealing[0] = false;
            }
        }
        Some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(DIFFERENCES_ARE_DIRTY, |_, s: &State| {
                let e = &s.engine;
                let is_known = |block| e.dirty[block] || (e.awaited != [false; 2] && e.note.block == Some(block));
                e.is_lost
                    || (0..2).all(|block| is_known(block) || s.replicas[0].data[block] == s.replicas[1].data[block])
            }),
            Property::always(NEVER_NARROWED, |_, s: &State| !s.has_narrowed),
        ]
    }
}
