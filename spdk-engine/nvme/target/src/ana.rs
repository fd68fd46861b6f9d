//! ANA states of one listener of a subsystem, and the operations that change them. The states are shared with the cores
//! that serve the listener's I/O queues.
//!
//! *Invariants.* Every group from 1 to the subsystem's `max_namespaces` has a state. An I/O that arrives during a state
//! change may see either the old or the new state.

use std::sync::atomic::{AtomicU8, Ordering};

use engine_reactor::Core;
use nvme_wire::ana::AnaState;
use nvme_wire::features::AsyncEvent;

use super::address::Address;
use super::subsystem::{Subsystem, SubsystemError};

/// The ANA state of each group.
#[derive(Debug)]
pub struct AnaStates(Box<[AtomicU8]>);

impl AnaStates {
    /// Creates `groups` groups, all in `state`.
    #[must_use]
    pub fn new(groups: u32, state: AnaState) -> Self {
        Self((0..groups).map(|_| AtomicU8::new(state.raw())).collect())
    }

    /// Returns the state of a group, or `Optimized` if the group does not exist.
    #[must_use]
    pub fn get(&self, group: u32) -> AnaState {
        let found = group.checked_sub(1).and_then(|index| self.0.get(index as usize));
        found.map_or(AnaState::Optimized, |state| AnaState::from_raw(state.load(Ordering::Relaxed)))
    }

    /// Sets the state of one group, or of all groups if `group` is 0. Returns false if the group does not exist.
    pub fn set(&self, group: u32, state: AnaState) -> bool {
        let range = match group {
            0 => 0..self.0.len(),
            group if group as usize <= self.0.len() => group as usize - 1..group as usize,
            _ => return false,
        };
        for slot in &self.0[range] {
            slot.store(state.raw(), Ordering::Relaxed);
        }
        true
    }

    /// Groups and their states.
    pub fn iter(&self) -> impl Iterator<Item = (u32, AnaState)> {
        (1..).zip(self.0.iter().map(|s| AnaState::from_raw(s.load(Ordering::Relaxed))))
    }
}

/// SPDK's name of a state.
#[must_use]
pub fn state_name(state: AnaState) -> &'static str {
    match state {
        AnaState::Optimized => "optimized",
        AnaState::NonOptimized => "non_optimized",
        AnaState::Inaccessible => "inaccessible",
        AnaState::PersistentLoss => "persistent_loss",
        AnaState::Change | AnaState::Other(_) => "change",
    }
}

impl Subsystem {
    /// Sets the ANA state of a group (0 for all groups) on a listener, and notifies that listener's controllers.
    pub fn set_ana_state(
        &self,
        core: &Core,
        address: Address,
        group: u32,
        state: AnaState,
    ) -> Result<(), SubsystemError> {
        if !self.config.ana_reporting {
            return Err(SubsystemError::NoAna);
        }
        let listener = self.listener(address).ok_or(SubsystemError::NoListener(address))?;
        if !listener.ana.set(group, state) {
            return Err(SubsystemError::AnaGroup { group, max: self.config.max_namespaces });
        }
        for controller in self.controllers().iter().filter(|c| c.listen() == address) {
            controller.raise(core, AsyncEvent::AnaChange);
        }
        Ok(())
    }
}
