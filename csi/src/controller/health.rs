//! Derives the CSI volume health from a Volume's status.

use addax_api::volume::{
    CONDITION_ACCESSIBLE, CONDITION_INTACT, CONDITION_RECOVERY_HOLD, CONDITION_REDUNDANT, Robustness,
};
use addax_api::{ConditionStatus, ResourceExt, Volume, condition};

use crate::pb;
use crate::pb::VolumeHealthErrorType::{Degraded, Inaccessible};
use crate::pb::volume_health::VolumeHealthEntry;

pub fn of(volume: &Volume) -> pb::VolumeHealth {
    let status = volume.status.clone().unwrap_or_default();
    let said = |type_: &str, bad: ConditionStatus| {
        condition::get(&status.conditions, type_).filter(|found| found.status == bad).map(|found| found.message.clone())
    };
    let lack = |robustness, otherwise: &str| {
        (status.robustness == robustness)
            .then(|| said(CONDITION_REDUNDANT, ConditionStatus::False).unwrap_or_else(|| otherwise.to_owned()))
    };
    let all = [
        (Inaccessible, "Faulted", lack(Robustness::Faulted, "no in-sync replica is reachable")),
        (Inaccessible, "RecoveryHold", said(CONDITION_RECOVERY_HOLD, ConditionStatus::True)),
        (Degraded, "InsufficientReplicas", lack(Robustness::Degraded, "fewer replicas than requested are in sync")),
        (Degraded, "Corrupted", said(CONDITION_INTACT, ConditionStatus::False)),
        (Degraded, "AccessPolicyNotApplied", said(CONDITION_ACCESSIBLE, ConditionStatus::False)),
    ];
    let entries = all.into_iter().filter_map(|(kind, reason, message)| {
        Some(VolumeHealthEntry { status: kind.into(), reason: reason.to_owned(), message: message? })
    });
    pb::VolumeHealth { volume_id: volume.name_any(), health_statuses: entries.collect() }
}

#[cfg(test)]
mod tests {
    use addax_api::{VolumeSpec, VolumeStatus};

    use super::*;

    #[test]
    fn only_problems_are_reported() {
        let kinds = |robustness| {
            let mut volume = Volume::new("v", VolumeSpec::with_size(1));
            volume.status = Some(VolumeStatus { robustness, ..VolumeStatus::default() });
            of(&volume).health_statuses.iter().map(VolumeHealthEntry::status).collect::<Vec<_>>()
        };
        assert_eq!(kinds(Robustness::Healthy), []);
        assert_eq!(kinds(Robustness::Degraded), [Degraded]);
        assert_eq!(kinds(Robustness::Faulted), [Inaccessible]);
    }
}
