//! Interprets a drive's Identify Controller data and its SMART / Health Information log. This module does no I/O.
//!
//! *Invariant.* The reported health of a drive in steady state does not change, so that it causes no API writes. It
//! omits the counters of time and I/O, and ignores small changes of the temperature.

use addax_api::reason::DiskReason;
use addax_proto::engine_v1 as pb;

use crate::disk::NotReady;

/// Minimum change of the temperature that is reported by itself, in degrees.
const TEMPERATURE_STEP: u32 = 10;
/// The critical warnings in bit order, each with the reason for which it puts the disk at risk. A hot drive is not at
/// risk, because it recovers, and because rebuilding from it would heat it further.
const WARNINGS: [(&str, Option<DiskReason>); 5] = [
    ("SpareLow", Some(DiskReason::DeviceFailed)),
    ("Temperature", None),
    ("ReliabilityDegraded", Some(DiskReason::DeviceFailed)),
    ("ReadOnly", Some(DiskReason::DeviceReadOnly)),
    ("VolatileBackupFailed", Some(DiskReason::DeviceFailed)),
];
const VOLATILE_BACKUP_FAILED: u8 = 1 << 4;

/// The state that a drive reports about itself.
#[derive(Clone, Debug)]
pub(in crate::disk) struct DriveInfo {
    pub(in crate::disk) serial: String,
    /// Whether a power failure may lose unflushed writes.
    pub(super) volatile: bool,
    pub(super) power_cycles: u64,
    health: pb::SmartHealth,
}

impl DriveInfo {
    /// The offsets are those of the NVMe Base Specification.
    pub(super) fn parse(identify: &[u8; 4096], log: &[u8; 512]) -> Self {
        let text = |bytes| String::from_utf8_lossy(bytes).trim_matches([' ', '\0']).to_owned();
        let counter = |at: usize| u64::from_le_bytes(std::array::from_fn(|index| log[at + index]));
        let warnings = WARNINGS.iter().enumerate().filter(|(bit, _)| log[0] & (1 << bit) != 0);
        Self {
            serial: text(&identify[4..24]),
            volatile: identify[525] & 1 != 0 || log[0] & VOLATILE_BACKUP_FAILED != 0,
            power_cycles: counter(112),
            health: pb::SmartHealth {
                model: text(&identify[24..64]),
                firmware: text(&identify[64..72]),
                critical_warnings: warnings.map(|(_, (name, _))| (*name).to_owned()).collect(),
                temperature_celsius: i32::from(u16::from_le_bytes([log[1], log[2]])) - 273,
                available_spare_percent: log[3].into(),
                percentage_used: log[5].into(),
                unsafe_shutdowns: counter(144),
                media_errors: counter(160),
            },
        }
    }

    /// Returns the health to report, given the previous report.
    pub(in crate::disk) fn health(self, previous: Option<pb::SmartHealth>) -> pb::SmartHealth {
        let temperature_celsius = self.health.temperature_celsius;
        let is_current = |previous: &pb::SmartHealth| {
            previous.temperature_celsius.abs_diff(temperature_celsius) < TEMPERATURE_STEP
                && self.health == pb::SmartHealth { temperature_celsius, ..previous.clone() }
        };
        previous.filter(is_current).unwrap_or(self.health)
    }
}

/// Returns why the replicas must be moved off a drive with this health.
pub(in crate::disk) fn fault(health: &pb::SmartHealth) -> Option<NotReady> {
    let mut set = WARNINGS.iter().filter(|(name, _)| health.critical_warnings.iter().any(|warning| warning == name));
    let (name, reason) = set.find_map(|(name, reason)| Some((name, (*reason)?)))?;
    Some(NotReady::lasting(reason, format!("the drive reports the SMART critical warning {name}. Replace the drive")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drive(write_cache: u8, warnings: u8, celsius: u16) -> DriveInfo {
        let mut identify = [0; 4096];
        let mut log = [0; 512];
        identify[525] = write_cache;
        log[0] = warnings;
        log[1..3].copy_from_slice(&(celsius + 273).to_le_bytes());
        DriveInfo::parse(&identify, &log)
    }

    #[test]
    fn rule_01_a_cache_is_volatile_unless_the_drive_protects_it() {
        let volatile = [(0b110, 0), (0b111, 0), (0, VOLATILE_BACKUP_FAILED)];
        assert_eq!(volatile.map(|(cache, warnings)| drive(cache, warnings, 40).volatile), [false, true, true]);
    }

    #[test]
    fn small_temperature_changes_are_not_reported() {
        let first = drive(0, 0, 40).health(None);
        let next = |(warnings, celsius)| drive(0, warnings, celsius).health(Some(first.clone())).temperature_celsius;
        assert_eq!([(0, 31), (0, 49), (0, 50), (2, 41)].map(next), [40, 40, 50, 41]);
    }

    #[test]
    fn every_warning_except_temperature_puts_the_disk_at_risk() {
        let reason = |warnings| fault(&drive(0, warnings, 40).health(None)).map(|fault| fault.reason);
        assert_eq!([0, 2, 8].map(reason), [None, None, Some(DiskReason::DeviceReadOnly)]);
        assert_eq!([1, 4, 6, 16].map(reason), [Some(DiskReason::DeviceFailed); 4]);
    }
}
