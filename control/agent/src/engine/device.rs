//! The device of a volume: the mirror of `addax-engine`, or upstream SPDK's `raid1`.
//!
//! Both have one interface, so the owner task and the membership update task treat them alike. [`super::raid`] lists
//! the guarantees that `raid1` lacks.
//!
//! *Failures.* [`AgentError`].

use std::sync::Arc;
use std::time::Duration;

use engine_rpc::Capability;
use mirror_core::RecordError;

use super::Signals;
use super::build::mirror_name;
use super::raid::{self, Raid};
use crate::error::AgentError;
use crate::membership_store::{MembershipStore, config_to_mirror};
use crate::rpc::{Client, CreateMirror, LegParams, MirrorState, MirrorStatus, RpcError, UpdateOutcome};
use crate::state::DesiredEngine;
use crate::supervise::Plane;

/// A volume's running device; cheap to clone.
#[derive(Clone, Debug)]
pub(super) enum Device {
    Mirror { client: Client, name: String },
    Raid(Raid),
}

impl Device {
    /// Creates the device.
    pub(super) async fn create(
        plane: &Plane,
        params: &CreateMirror,
        signals: Arc<Signals>,
    ) -> Result<Self, AgentError> {
        let client = plane.client.clone();
        if plane.can(Capability::Mirror) {
            client.addax_mirror_create(params).await?;
            return Ok(Self::Mirror { client, name: params.name.clone() });
        }
        // An array would present the block size of its legs to hosts.
        for leg in &params.legs {
            if client.find_bdev(&leg.bdev_name).await?.is_some_and(|bdev| bdev.block_size != params.block_size) {
                plane.require(Capability::Sectors512)?;
            }
        }
        Ok(Self::Raid(Raid::create(client, params, signals).await?))
    }

    /// Finds a running device that this agent created before it restarted.
    pub(super) async fn find(
        plane: &Plane,
        desired: &DesiredEngine,
        membership_store: &dyn MembershipStore,
        signals: Arc<Signals>,
    ) -> Result<Option<(Self, MirrorStatus)>, AgentError> {
        let (client, name) = (plane.client.clone(), mirror_name(&desired.volume));
        let device = if plane.can(Capability::Mirror) {
            Self::Mirror { client, name }
        } else {
            let record = match membership_store.read(&desired.volume).await {
                Ok(record) => config_to_mirror(&record),
                Err(RecordError::NotFound) => return Ok(None),
                Err(error) => {
                    return Err(AgentError::Unavailable(format!("cannot read the membership record: {error}")));
                }
            };
            match Raid::adopt(client, record, &desired.volume, signals).await? {
                Some(raid) => Self::Raid(raid),
                None => return Ok(None),
            }
        };
        let found = device.get().await?;
        let mine = |state: &MirrorStatus| {
            let runs = state.state == MirrorState::Open || state.state == MirrorState::Closing;
            runs && desired.instances.contains(&state.config.engine_incarnation)
        };
        match found.filter(mine) {
            Some(state) => Ok(Some((device, state))),
            None => {
                device.stop_tasks();
                Ok(None)
            }
        }
    }

    /// Returns whether writes are acknowledged without waiting for the membership record.
    pub(super) fn is_best_effort(&self) -> bool {
        matches!(self, Self::Raid(_))
    }

    /// Stops the device's background task. The device itself keeps running.
    pub(super) fn stop_tasks(&self) {
        if let Self::Raid(raid) = self {
            raid.stop_tasks();
        }
    }

    pub(super) async fn get(&self) -> Result<Option<MirrorStatus>, RpcError> {
        match self {
            Self::Mirror { client, name } => client.addax_mirror_get(name).await,
            Self::Raid(raid) => Ok(Some(raid.get())),
        }
    }

    pub(super) async fn add_leg(&self, leg: &LegParams, cloned: bool) -> Result<(), RpcError> {
        match self {
            Self::Mirror { client, name } => match client.addax_mirror_add_leg(name, leg, cloned).await {
                // The engine of an earlier release rejects the hint, and rebuilds correctly without it.
                Err(error) if cloned && error.code() == Some(crate::rpc::code::INVALID_PARAMS) => {
                    client.addax_mirror_add_leg(name, leg, false).await
                }
                outcome => outcome,
            },
            Self::Raid(raid) => {
                raid.add_leg(leg);
                Ok(())
            }
        }
    }

    /// Sets the boot ID that the leg's next session will see (acknowledgement, rule 1). An array ignores the boot ID,
    /// because it never resumes a lost leg.
    pub(super) async fn set_instance(&self, replica: &str, instance: &str) -> Result<(), RpcError> {
        match self {
            Self::Mirror { client, name } => client.addax_mirror_set_boot_id(name, replica, instance).await,
            Self::Raid(_) => Ok(()),
        }
    }

    /// Reports that all previously attached hosts have detached (acknowledgement, rule 1).
    pub(super) async fn hosts_detached(&self) -> Result<(), RpcError> {
        match self {
            Self::Mirror { client, name } => client.addax_mirror_hosts_detached(name).await,
            Self::Raid(_) => Ok(()),
        }
    }

    pub(super) async fn remove_leg(&self, replica: &str, deadline: Duration) -> Result<(), RpcError> {
        match self {
            Self::Mirror { client, name } => client.addax_mirror_remove_leg(name, replica, deadline).await,
            Self::Raid(raid) => {
                raid.remove_leg(replica);
                Ok(())
            }
        }
    }

    pub(super) async fn swap_answer(
        &self,
        swap: u64,
        outcome: UpdateOutcome,
        config: Option<&crate::rpc::MirrorConfig>,
    ) -> Result<(), RpcError> {
        match self {
            Self::Mirror { client, name } => client.addax_mirror_complete_update(name, swap, outcome, config).await,
            Self::Raid(raid) => {
                raid.swap_answer(swap, outcome);
                Ok(())
            }
        }
    }

    /// Returns the mirror's client and name, for operations that an array does not support.
    pub(super) fn mirror(&self) -> Option<(&Client, &str)> {
        match self {
            Self::Mirror { client, name } => Some((client, name)),
            Self::Raid(_) => None,
        }
    }

    /// Closes the device cleanly: drains, flushes, and records the clean shutdown.
    pub(super) async fn close(&self, client: &Client, volume: &str, deadline: Duration) -> Result<(), AgentError> {
        match self {
            Self::Mirror { client, name } => Ok(client.addax_mirror_close(name, deadline).await?),
            Self::Raid(raid) => {
                // An array cannot be drained, so end all host sessions to make sure that no write is in flight.
                client.nvmf_delete_subsystem(&addax_api::nqn::volume_nqn(volume)).await?;
                raid.close(deadline).await
            }
        }
    }
}

/// Removes a volume's device, whatever state it is in.
pub(super) async fn sweep(plane: &Plane, volume: &str) -> Result<(), RpcError> {
    match plane.can(Capability::Mirror) {
        true => plane.client.addax_mirror_delete(&mirror_name(volume)).await,
        false => raid::sweep(&plane.client, volume).await,
    }
}
