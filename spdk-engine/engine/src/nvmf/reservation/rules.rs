//! The registrants and reservation holder of a namespace: the rules of Base 2.0, 8.19, as a value type without I/O.
//!
//! *Invariants.* The holder is a registrant. With an All Registrants type, every registrant is a holder, and `held`
//! names an arbitrary one. A host is registered at most once. A rejected request changes nothing.

use nvme_wire::IoCommand;
use nvme_wire::Status;
use nvme_wire::reservation::notification::{REGISTRATION_PREEMPTED, RESERVATION_PREEMPTED, RESERVATION_RELEASED};
use nvme_wire::reservation::{
    AcquireAction, PersistChange, RegisterAction, ReleaseAction, ReservationRegister, ReservationType,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Maximum number of registrants per namespace.
pub const REGISTRANTS_MAX: usize = 16;

const CONFLICT: Status = Status::RESERVATION_CONFLICT;

/// A host, by its identifier, and its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registrant {
    pub rkey: u64,
    pub host_uuid: Uuid,
}

/// The state of one namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reservations {
    pub generation: u32,
    pub persists: bool,
    pub registrants: Vec<Registrant>,
    pub held: Option<(ReservationType, Uuid)>,
}

/// Pairs of a host and the notification type that it receives.
pub type Notices = Vec<(Uuid, u8)>;

impl Reservations {
    /// Validates and restores a stored state. `kind` is 0 if no host holds a reservation.
    pub(crate) fn restore(registrants: Vec<Registrant>, kind: u8, holder: Option<Uuid>) -> Result<Self, String> {
        let state = Self { registrants, ..Self::default() };
        let hosts: std::collections::BTreeSet<Uuid> = state.registrants.iter().map(|one| one.host_uuid).collect();
        if hosts.len() != state.registrants.len() || hosts.len() > REGISTRANTS_MAX {
            return Err(format!(
                "{} registrants: up to {REGISTRANTS_MAX} different hosts are allowed",
                state.registrants.len()
            ));
        }
        match ReservationType::from_raw(kind).ok().zip(holder.filter(|holder| hosts.contains(holder))) {
            None if kind != 0 => Err(format!("type {kind} of holder {holder:?}: 1 to 6 of a registrant is allowed")),
            held => Ok(Self { held, ..state }),
        }
    }

    pub fn key_of(&self, host: Uuid) -> Option<u64> {
        self.registrants.iter().find(|one| one.host_uuid == host).map(|one| one.rkey)
    }

    pub fn is_holder(&self, host: Uuid) -> bool {
        self.held
            .is_some_and(|(kind, holder)| holder == host || (kind.is_all_registrants() && self.key_of(host).is_some()))
    }

    /// Whether the host may read or, if `writes` is set, write.
    pub fn allows(&self, host: Uuid, writes: bool) -> bool {
        self.held.is_none_or(|(kind, holder)| {
            holder == host
                || (kind.allows_registrants() && self.key_of(host).is_some())
                || (kind.allows_all_reads() && !writes)
        })
    }

    /// The state after a command from `host`. The keys are the host's current key and the new or preempted key.
    pub fn after(&self, host: Uuid, command: IoCommand, [key, other]: [u64; 2]) -> Result<(Self, Notices), Status> {
        let mut next = self.clone();
        let mut notices = match command {
            IoCommand::ReservationRegister(register) => next.register(host, register, key, other)?,
            IoCommand::ReservationAcquire(acquire) if acquire.ignore_existing_key => return Err(Status::INVALID_FIELD),
            IoCommand::ReservationRelease(release) if release.ignore_existing_key => return Err(Status::INVALID_FIELD),
            _ if self.key_of(host) != Some(key) => return Err(CONFLICT),
            IoCommand::ReservationAcquire(acquire) => match (acquire.action, ReservationType::from_raw(acquire.rtype)?)
            {
                (AcquireAction::Acquire, kind) => next.acquire(host, kind)?,
                (_, kind) => next.preempt(host, kind, other)?,
            },
            IoCommand::ReservationRelease(release) => match (release.action, self.held) {
                (ReleaseAction::Clear, _) => {
                    next = Self {
                        generation: self.generation.wrapping_add(1),
                        persists: self.persists,
                        ..Self::default()
                    };
                    self.to_all(RESERVATION_PREEMPTED)
                }
                _ if !self.is_holder(host) => Vec::new(),
                (_, Some((kind, _))) if kind.raw() == release.rtype => next.release(),
                _ => return Err(Status::INVALID_FIELD),
            },
            _ => return Err(Status::INVALID_OPCODE),
        };
        notices.retain(|(to, _)| *to != host);
        Ok((next, notices))
    }

    fn register(&mut self, host: Uuid, command: ReservationRegister, key: u64, new: u64) -> Result<Notices, Status> {
        self.generation = self.generation.wrapping_add(1);
        self.persists = match command.persist {
            PersistChange::Keep => self.persists,
            PersistChange::Reserved => return Err(Status::INVALID_FIELD),
            change => change == PersistChange::Set,
        };
        let is_full = self.registrants.len() >= REGISTRANTS_MAX;
        match (command.action, self.registrants.iter_mut().find(|one| one.host_uuid == host)) {
            // Key 0 stands for all registrants in a preemption.
            (RegisterAction::Register | RegisterAction::Replace, _) if new == 0 => return Err(Status::INVALID_FIELD),
            (RegisterAction::Register, None) if is_full => return Err(Status::INTERNAL_ERROR),
            (RegisterAction::Register, None) => self.registrants.push(Registrant { rkey: new, host_uuid: host }),
            (RegisterAction::Register, Some(own)) if own.rkey == new => {}
            (RegisterAction::Register, _) | (_, None) => return Err(CONFLICT),
            (_, Some(own)) if own.rkey != key && !command.ignore_existing_key => return Err(CONFLICT),
            (RegisterAction::Replace, Some(own)) => own.rkey = new,
            (RegisterAction::Unregister, _) => return Ok(self.unregister(|one| one.host_uuid == host)),
        }
        Ok(Vec::new())
    }

    fn acquire(&mut self, host: Uuid, kind: ReservationType) -> Result<Notices, Status> {
        if self.held.get_or_insert((kind, host)).0 == kind && self.is_holder(host) {
            Ok(Vec::new())
        } else {
            Err(CONFLICT)
        }
    }

    /// Preempts a reservation or registration (Base 2.0, 8.19.7).
    fn preempt(&mut self, host: Uuid, kind: ReservationType, victim: u64) -> Result<Notices, Status> {
        self.generation = self.generation.wrapping_add(1);
        let taken =
            self.held.filter(
                |(old, holder)| {
                    if old.is_all_registrants() { victim == 0 } else { self.key_of(*holder) == Some(victim) }
                },
            );
        match taken {
            Some(_) => self.held = Some((kind, host)),
            None if victim == 0 => return Err(Status::INVALID_FIELD),
            None if self.registrants.iter().all(|one| one.rkey != victim) => return Err(CONFLICT),
            None => {}
        }
        let goes = |one: &Registrant| one.host_uuid != host && (victim == 0 || one.rkey == victim);
        let mut notices: Notices =
            self.registrants.iter().copied().filter(goes).map(|one| (one.host_uuid, REGISTRATION_PREEMPTED)).collect();
        notices.extend(self.unregister(goes));
        if taken.is_some_and(|(old, _)| old != kind) {
            notices.extend(self.to_all(RESERVATION_RELEASED));
        }
        Ok(notices)
    }

    fn unregister(&mut self, goes: impl Fn(&Registrant) -> bool) -> Notices {
        self.registrants.retain(|one| !goes(one));
        match (self.held.filter(|(_, holder)| self.key_of(*holder).is_none()), self.registrants.first()) {
            (None, _) => {}
            (Some((kind, _)), Some(next)) if kind.is_all_registrants() => self.held = Some((kind, next.host_uuid)),
            (Some(_), _) => return self.release(),
        }
        Vec::new()
    }

    fn release(&mut self) -> Notices {
        let concerned_all = self.held.take().is_some_and(|(kind, _)| kind.allows_registrants());
        if concerned_all { self.to_all(RESERVATION_RELEASED) } else { Vec::new() }
    }

    fn to_all(&self, kind: u8) -> Notices {
        self.registrants.iter().map(|one| (one.host_uuid, kind)).collect()
    }
}
