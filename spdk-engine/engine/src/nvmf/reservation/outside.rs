//! The exchange format for externally stored reservations, used for a device that another process may serve next.
//!
//! A namespace starts with the `addax_reservations` parameter of `nvmf_subsystem_add_ns`. A `reservations` event that
//! names the device proposes a change. The external store reads it with `addax_nvmf_get_reservations`, makes it
//! durable, and calls `addax_nvmf_confirm_reservations`. Only then does the change take effect. The whole state is
//! stored, whether or not hosts requested persistence, because a path change is not a power loss.

use engine_rpc::nvme::{RegistrantJson, ReservationsJson};

use super::rules::{Registrant, Reservations};

impl From<&Reservations> for ReservationsJson {
    fn from(state: &Reservations) -> Self {
        let registrant = |one: &Registrant| RegistrantJson { host: one.host_uuid, key: format!("{:016x}", one.rkey) };
        Self {
            generation: state.generation,
            persists: state.persists,
            kind: state.held.map_or(0, |(kind, _)| kind.raw()),
            holder: state.held.map(|(_, holder)| holder),
            registrants: state.registrants.iter().map(registrant).collect(),
        }
    }
}

impl Reservations {
    /// Validates the JSON form. The error describes the invalid field.
    pub(crate) fn from_json(told: ReservationsJson) -> Result<Self, String> {
        let registrant = |RegistrantJson { host, key }| match u64::from_str_radix(&key, 16) {
            Ok(rkey) => Ok(Registrant { rkey, host_uuid: host }),
            Err(_) => Err(format!("key {key:?}: 16 hexadecimal digits are allowed")),
        };
        let registrants = told.registrants.into_iter().map(registrant).collect::<Result<_, _>>()?;
        let restored = Self::restore(registrants, told.kind, told.holder)?;
        Ok(Self { generation: told.generation, persists: told.persists, ..restored })
    }
}
