//! Reservations that are kept outside of this process, for a device that another one may serve next: what its keeper is told.
//!
//! A namespace begins with `addax_reservations` of `nvmf_subsystem_add_ns`. A change is proposed by an event `reservations` that names
//! the device; the keeper reads it by `addax_nvmf_get_reservations`, makes it durable, and says so by
//! `addax_nvmf_confirm_reservations`. Only then it holds. All of the state is kept, whether hosts want it to persist or not: a
//! change of path is no loss of power.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::rules::{Registrant, Reservations};

/// [`Reservations`] as JSON. Keys are hexadecimal, since not every reader of JSON keeps 64 bits.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Told {
    generation: u32,
    persists: bool,
    /// 0 while nobody holds the namespace.
    #[serde(rename = "type")]
    kind: u8,
    holder: Option<Uuid>,
    registrants: Vec<ToldRegistrant>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ToldRegistrant {
    host: Uuid,
    key: String,
}

impl From<&Reservations> for Told {
    fn from(state: &Reservations) -> Self {
        let registrant = |one: &Registrant| ToldRegistrant { host: one.host_uuid, key: format!("{:016x}", one.rkey) };
        Self {
            generation: state.generation,
            persists: state.persists,
            kind: state.held.map_or(0, |(kind, _)| kind.raw()),
            holder: state.held.map(|(_, holder)| holder),
            registrants: state.registrants.iter().map(registrant).collect(),
        }
    }
}

impl TryFrom<Told> for Reservations {
    type Error = String;

    fn try_from(told: Told) -> Result<Self, String> {
        let registrant = |ToldRegistrant { host, key }| match u64::from_str_radix(&key, 16) {
            Ok(rkey) => Ok(Registrant { rkey, host_uuid: host }),
            Err(_) => Err(format!("key {key:?}: 16 hexadecimal digits are allowed")),
        };
        let registrants = told.registrants.into_iter().map(registrant).collect::<Result<_, _>>()?;
        let restored = Self::restore(registrants, told.kind, told.holder)?;
        Ok(Self { generation: told.generation, persists: told.persists, ..restored })
    }
}
