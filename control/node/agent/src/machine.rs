//! Machine ID and boot ID of the agent's machine (acknowledgement, rule 1; read lease, rule 16).
//!
//! The machine ID is permanent, and the boot ID changes on every boot. Replicas report the boot ID to engines: if it
//! has changed, a disk with a volatile cache may have lost unflushed writes. An agent that sees a new boot ID on the
//! same machine knows that all earlier processes have ended.
//!
//! *Invariants.* Two machines are never mistaken for one: an unknown machine ID matches no ID, not even itself. If the
//! agent's state is moved to another machine, the new boot ID is therefore not taken to mean that the processes on the
//! original machine have ended.
//!
//! *Failures.* An ID that cannot be read is unknown. With an unknown boot ID, disks with a volatile cache are assumed
//! to have lost unflushed writes whenever a volume is opened after an unclean shutdown.

use std::fs;
use std::path::Path;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Machine ID from the firmware. It comes from the kernel rather than from a system image, which many machines may
/// share.
const PRODUCT_UUID: &str = "/sys/class/dmi/id/product_uuid";
/// Maximum length of an ID. For a remote disk, the agent appends a UUID to the boot ID each time it opens the disk, and
/// the result must fit into a replica's metadata area.
const TEXT_BYTES_MAX: usize = 64;

/// One boot of a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Machine {
    identity: Option<String>,
    boot: Option<String>,
    /// The boot ID from before a clean stop.
    kept_boot: Option<String>,
}

impl Machine {
    /// The machine this process runs on.
    #[must_use]
    pub fn this() -> Self {
        let found = Self::read(Path::new(PRODUCT_UUID), Path::new(BOOT_ID));
        if found.boot.is_none() {
            tracing::warn!(
                "cannot read {BOOT_ID}: disks are assumed to lose their volatile caches in every unclean shutdown"
            );
        }
        found
    }

    /// Creates a machine with explicit IDs, for systems that do not provide them.
    #[must_use]
    pub fn named(identity: &str, boot: &str) -> Self {
        Self { identity: known(identity), boot: known(boot), kept_boot: None }
    }

    fn read(identity: &Path, boot: &Path) -> Self {
        let text = |path| fs::read_to_string(path).unwrap_or_default();
        Self::named(&text(identity), &text(boot))
    }

    /// Returns the boot ID, or an empty string if it is unknown.
    #[must_use]
    pub fn boot(&self) -> &str {
        self.boot.as_deref().unwrap_or_default()
    }

    /// Sets the boot ID that local disks report.
    pub(crate) fn with_kept_boot(self, boot: &str) -> Self {
        Self { kept_boot: known(boot), ..self }
    }

    /// Returns an ID that changes whenever the machine may have lost unflushed writes.
    pub(crate) fn boot_of_local_disks(&self) -> &str {
        self.kept_boot.as_deref().unwrap_or(self.boot())
    }

    /// Returns the machine ID, or an empty string if it is unknown.
    #[must_use]
    pub fn identity(&self) -> &str {
        self.identity.as_deref().unwrap_or_default()
    }

    /// Returns whether this is the machine with ID `identity` and it has rebooted since `boot`.
    #[must_use]
    pub fn has_restarted_since(&self, identity: &str, boot: &str) -> bool {
        let same = self.identity.as_deref().is_some_and(|own| own == identity);
        same && known(boot).is_some() && self.boot.is_some() && self.boot != known(boot)
    }

    /// Returns whether no process of that `boot` can reach this machine's sockets and block devices.
    ///
    /// Unlike [`Self::has_restarted_since`], this accepts two unknown machine IDs, as without root or without DMI. Even if
    /// they are different machines, a process under another kernel cannot use a node-local frontend of this one.
    pub(crate) fn has_lost_clients_of(&self, identity: &str, boot: &str) -> bool {
        self.identity() == identity && known(boot).is_some() && self.boot.is_some() && self.boot != known(boot)
    }
}

fn known(text: &str) -> Option<String> {
    let text = text.trim();
    (1..=TEXT_BYTES_MAX).contains(&text.len()).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn reboot_is_detected_only_on_the_same_machine() {
        let now = Machine::named("m1", "b2");
        assert!(now.has_restarted_since("m1", "b1"));
        assert!(!now.has_restarted_since("m1", "b2"), "it runs on");
        assert!(!now.has_restarted_since("m2", "b1"), "another machine, which may run on");
        assert!(!now.has_restarted_since("m1", ""), "nobody knows when that was");
        assert!(!Machine::named("", "b2").has_restarted_since("", "b1"), "two unknown ones need not be the same");
        assert!(!Machine::named("m1", "").has_restarted_since("m1", "b1"));
    }

    #[test]
    fn local_clients_end_with_their_boot_even_without_a_machine_id() {
        assert!(Machine::named("", "b2").has_lost_clients_of("", "b1"));
        for (identity, boot) in [("m1", "b2"), ("m2", "b1"), ("", "b1"), ("m1", "")] {
            assert!(!Machine::named("m1", "b2").has_lost_clients_of(identity, boot));
        }
        assert!(!Machine::named("m1", "").has_lost_clients_of("m1", "b1"));
    }

    #[test]
    fn unreadable_or_invalid_id_is_unknown() {
        let dir = tempfile::tempdir().unwrap();
        let identity = dir.path().join("identity");
        let boot = dir.path().join("boot");
        fs::write(&boot, "one\n").unwrap();
        let found = Machine::read(&identity, &boot);
        assert_eq!((found.identity(), found.boot()), ("", "one"));
        fs::write(&boot, "x".repeat(TEXT_BYTES_MAX + 1)).unwrap();
        assert_eq!(Machine::read(&identity, &boot).boot(), "");
    }

    #[test]
    fn real_machine_has_a_boot_id() {
        let one = Machine::this();
        let two = Machine::this();
        assert!(!one.boot().is_empty() && one == two);
    }
}
