//! `addax volume set --min-in-sync`: waits until the membership record has the new value.

use std::time::Duration;

use addax_api::volume::{CONDITION_MIN_IN_SYNC_PENDING, CONDITION_RECOVERY_HOLD, Robustness};
use addax_api::{Volume, condition};
use anyhow::Result;
use kube::ResourceExt;

use super::{api, wait_until, with_reason};
use crate::context::Context;

/// Waits until the minimum in the spec of `changed`, or a later one, is in effect.
pub async fn wait(cx: &Context, changed: &Volume, limit: Duration) -> Result<()> {
    let name = changed.name_any();
    let Some(status) = &changed.status else { return Ok(()) };
    let Some(config) = &status.config else { return Ok(()) };
    if changed.spec.min_in_sync < config.min_in_sync && status.robustness != Robustness::Healthy {
        eprintln!(
            "warning: the unavailable replicas of volume {name} do not learn of the lower minimum. Until they are rebuilt, \
             a recovery from only those replicas loses the writes from now on"
        );
    }
    let _bar = cx.progress(format!("{name}: changing minInSync"));
    let mut reason = None;
    let volumes = api::<Volume>(&cx.client);
    let waited = wait_until(&volumes, &name, limit, "updated", |found| {
        let status = found?.status.as_ref()?;
        let obstacles = [CONDITION_RECOVERY_HOLD, CONDITION_MIN_IN_SYNC_PENDING];
        let obstacle = obstacles.into_iter().find_map(|type_| condition::get(&status.conditions, type_));
        reason = obstacle.map(|obstacle| obstacle.message.clone());
        // An attachment that follows this command would interrupt the open for maintenance.
        let is_opening = status.maintenance && obstacle.is_some();
        (status.config.as_ref()?.min_in_sync == found?.spec.min_in_sync && !is_opening).then_some(())
    });
    let waited = waited.await;
    waited.map_err(|error| with_reason(error, reason.as_deref()))
}
