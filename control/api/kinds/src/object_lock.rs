//! Object lock: the setting of a BackupTarget, the lock of a stored backup, and the times at which locks expire and
//! are renewed.
//!
//! Expiry times are multiples of half the period. The backups of half a period therefore have the same expiry time, and
//! only the first of them has to extend the locks of the blocks that they share.

use jiff::Timestamp;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;

/// Condition of a Backup, BackupBackingImage or SystemBackup: false while its lock cannot be set or extended. It is
/// absent otherwise.
pub const CONDITION_LOCKED: &str = "Locked";
/// The shortest and the longest period, in seconds.
pub const PERIOD_SECONDS: std::ops::RangeInclusive<u32> = 3600..=3650 * 86400;

spelled! {
    /// Who can remove a lock before it expires.
    enum LockMode {
        /// Users with the permission `s3:BypassGovernanceRetention`.
        #[default]
        Governance = "governance",
        /// No user, not even the owner of the bucket.
        Compliance = "compliance",
    }
}

/// How the objects of backups are locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct ObjectLockSpec {
    /// Mode of the locks of new backups.
    pub mode: LockMode,

    /// Time for which a new backup is locked, in seconds, from one hour to 3650 days. Rounding adds up to half of it.
    /// The lock of a backup that still exists is extended when half of the period remains.
    #[schemars(range(min = 3600, max = 315360000))]
    pub period_seconds: u32,
}

/// The lock that every object which a backup needs has at least.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct ObjectLockStatus {
    /// Mode of the lock.
    pub mode: LockMode,

    /// Time until which the objects cannot be deleted.
    pub retain_until: Time,
}

impl ObjectLockSpec {
    fn step(self) -> i64 {
        i64::from(self.period_seconds / 2).max(1)
    }

    /// Returns the lock for an operation that begins at `now`.
    pub fn lock_at(self, now: Timestamp) -> ObjectLockStatus {
        let steps = (now.as_second() + i64::from(self.period_seconds)).div_euclid(self.step()) + 1;
        let until = Timestamp::from_second(steps * self.step()).unwrap_or(Timestamp::MAX);
        ObjectLockStatus { mode: self.mode, retain_until: Time(until) }
    }

    /// Returns the time at which a lock must be extended.
    pub fn renewal_time(self, lock: &ObjectLockStatus) -> Timestamp {
        Timestamp::from_second(lock.retain_until.0.as_second() - self.step()).unwrap_or(Timestamp::MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_lasts_for_the_period_and_daily_backups_share_few_expiry_times() {
        let period = 30 * 86400;
        let spec = ObjectLockSpec { mode: LockMode::Compliance, period_seconds: period };
        let mut times = std::collections::BTreeSet::new();
        for day in 0..90 {
            let now = Timestamp::from_second(1_800_000_000 + day * 86400).unwrap();
            let lock = spec.lock_at(now);
            let length = lock.retain_until.0.as_second() - now.as_second();
            assert!(length > i64::from(period) && length <= i64::from(period) * 3 / 2, "{length}");
            let renewal = spec.renewal_time(&lock);
            assert!(renewal > now && spec.lock_at(renewal).retain_until.0 > lock.retain_until.0);
            times.insert(lock.retain_until.0);
        }
        assert!(times.len() <= 7, "{times:?}");
    }
}
