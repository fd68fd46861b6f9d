//! Changes of `spec.minInSync` (ADR 83).
//!
//! Only an engine changes the membership record (direct updates, rule 23). It receives the requested value in its
//! settings, and a detached volume is attached for maintenance.
//!
//! *Failures.* The condition `MinInSyncPending` gives the reason while the record has another value.

use addax_api::volume::{CONDITION_MIN_IN_SYNC_PENDING, VolumeConfig, VolumeState};
use addax_api::{Volume, condition};

use super::Pass;

/// Returns the value in the spec if the record has another one. An engine is told nothing otherwise, so that its stored
/// settings cannot undo a later change.
pub(crate) fn requested(volume: &Volume) -> Option<u32> {
    let recorded = volume.status.as_ref()?.config.as_ref()?.min_in_sync;
    (volume.spec.min_in_sync != recorded).then_some(volume.spec.min_in_sync)
}

/// Returns how many more healthy in-sync replicas an engine needs to record the requested value.
fn lacking(pass: &Pass<'_>, config: &VolumeConfig) -> usize {
    let wanted = pass.new.spec.min_in_sync as usize;
    if wanted > config.min_in_sync as usize {
        return wanted.saturating_sub(pass.healthy(config));
    }
    let readable = pass.in_sync(config).filter(|replica| pass.is_readable(replica)).count();
    wanted.min(config.in_sync.len()).saturating_sub(readable)
}

/// Whether a change is pending that an engine can complete.
pub(super) fn needs_engine(pass: &Pass<'_>, config: &VolumeConfig) -> bool {
    pass.condition(CONDITION_MIN_IN_SYNC_PENDING).is_some() && lacking(pass, config) == 0
}

/// Sets the condition `MinInSyncPending`.
pub(super) fn report(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let Some(wanted) = requested(&pass.new) else {
        // An open records a lower value in its first step. The maintenance continues until the replicas have it too.
        if pass.state() != VolumeState::Attaching {
            condition::remove(&mut pass.status().conditions, CONDITION_MIN_IN_SYNC_PENDING);
        }
        return;
    };
    let recorded = config.min_in_sync;
    let (reason, obstacle) = if lacking(pass, config) > 0 {
        ("TooFewReplicas", "too few in-sync replicas are healthy; restore them, or request a lower value")
    } else {
        ("WaitingForEngine", "the engine, which needs version 0.2 or later, has not completed the change yet")
    };
    let message = format!("minInSync is being changed from {recorded} to {wanted}, but {obstacle}");
    pass.set_condition(CONDITION_MIN_IN_SYNC_PENDING, true, reason, &message);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::observed::Observed;
    use crate::testing::builders::{agent, at, attachment, engine, node, observed, replica, volume};

    /// A detached volume with two in-sync replicas.
    fn changing(recorded: u32, wanted: u32) -> Observed {
        let mut seen = observed().with(attachment("v"));
        seen = seen.with(volume("v").replicas(2).in_sync(&["a", "b"]).state(VolumeState::Detached));
        for (name, on) in [("a", "n1"), ("b", "n2")] {
            seen = seen.with(node(on).disk("d", 1 << 30)).with(agent(on));
            seen = seen.with(replica(name, "v").on(on, "d").running().was_healthy(0));
        }
        seen.edit::<Volume>("v", |volume| {
            volume.spec.min_in_sync = wanted;
            volume.status.as_mut().unwrap().config.as_mut().unwrap().min_in_sync = recorded;
        });
        seen
    }

    fn reconciled(seen: &Observed) -> Observed {
        seen.apply(&crate::volume::plan(seen, "v", at(0)))
    }

    /// Returns the reason of the condition, and whether the volume has a ticket.
    fn progress(seen: &Observed) -> (&str, bool) {
        let conditions = &seen.volumes.get("v").unwrap().status.as_ref().unwrap().conditions;
        let reason = condition::get(conditions, CONDITION_MIN_IN_SYNC_PENDING).map_or("", |found| &found.reason);
        (reason, !seen.attachments.get("v").unwrap().spec.tickets.is_empty())
    }

    #[test]
    fn a_detached_volume_is_attached_if_an_engine_can_record_the_change() {
        let degraded = |seen: Observed| seen.with(node("n2").dead());
        assert_eq!(progress(&reconciled(&changing(2, 2))), ("", false));
        assert_eq!(progress(&reconciled(&changing(1, 2))), ("WaitingForEngine", true));
        assert_eq!(progress(&reconciled(&degraded(changing(1, 2)))), ("TooFewReplicas", false));
        assert_eq!(progress(&reconciled(&degraded(changing(2, 1)))), ("WaitingForEngine", true));
    }

    #[test]
    fn the_maintenance_lasts_until_the_open_that_lowered_the_minimum_is_complete() {
        let mut seen = reconciled(&changing(2, 1)).with(engine("v").on("n1").replicas(&["a", "b"]));
        for (state, expected) in
            [(VolumeState::Attaching, ("WaitingForEngine", true)), (VolumeState::Attached, ("", false))]
        {
            seen.edit::<Volume>("v", |volume| {
                let status = volume.status.as_mut().unwrap();
                status.state = state;
                status.config.as_mut().unwrap().min_in_sync = 1;
            });
            assert_eq!(progress(&reconciled(&seen)), expected);
        }
    }

    #[test]
    fn an_adopted_volume_takes_the_recorded_minimum_only_once() {
        let mut seen = changing(2, 1);
        for expected in [None, Some(1)] {
            seen.edit::<Volume>("v", |volume| {
                volume.spec.adoption = Some(addax_api::volume::Adoption { uuid: "u".to_owned(), lvol: None });
                volume.spec.min_in_sync = 1;
            });
            seen = reconciled(&seen);
            assert_eq!(requested(seen.volumes.get("v").unwrap()), expected);
        }
    }
}
