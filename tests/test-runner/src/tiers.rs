//! The test tiers, and the rules that assign each test to one of them.
//!
//! The first rule that applies to a test decides:
//!
//! 1. A test with `#[ignore = "REASON"]` belongs to the tier that [`REASONS`] gives for that reason.
//! 2. A test whose binary or module is in [`PREFIXES`] belongs to that tier.
//! 3. Any other test of a crate belongs to the fast tier.
//!
//! An unknown reason and an unknown end-to-end binary are errors, so that no test can be left out of all tiers.

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;

/// A set of tests with common prerequisites. `CONTRIBUTING.md` lists the prerequisites.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Tier {
    Fast,
    Engine,
    Cluster,
    Faults,
    Release,
    Simulation,
    Kubernetes,
    Guest,
    Spdk,
    GuestExtended,
    GuestCsi,
    GuestLatest,
    Kubelet,
    Browser,
    Model,
    Availability,
    /// Benchmarks, and tests that change the host or need a special build of SPDK. `--all` does not include them.
    Manual,
}

use Tier::*;

impl Tier {
    /// The environment variable without which the tier is skipped. Any other missing prerequisite fails a test.
    pub fn required_variable(self) -> Option<&'static str> {
        match self {
            Spdk => Some("SPDK_DIR"),
            Kubelet => Some("CSI_PROGRAMS"),
            _ => None,
        }
    }

    /// Whether debug builds are too slow for a job of the tier. That applies to whole nodes under emulation, and to a
    /// built-in engine next to `addax-spdk`, which is always optimized: the mirror would eject its replica as slow.
    pub fn uses_release_binaries(self, job: &str) -> bool {
        matches!(
            (self, job),
            (GuestLatest | Kubelet, _)
                | (Spdk, "spdk::guest_pci" | "cluster::demo")
                | (_, "guest::guest_drives" | "guest::guest_systemd")
        )
    }

    /// Whether the tier only computes. Such tests run at low priority, in the time that the others spend waiting.
    pub fn is_background(self) -> bool {
        matches!(self, Simulation | Model)
    }
}

impl std::fmt::Display for Tier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.to_possible_value().ok_or(std::fmt::Error)?.get_name())
    }
}

/// The reason of a function that is not a test, but the entry point of a process that tests start.
const CHILD_PROCESS: &str = "child process of other tests";

/// The allowed reasons of `#[ignore]`.
const REASONS: &[(&str, Tier)] = &[
    ("needs kubectl", Cluster),
    ("needs root", Faults),
    ("needs MinIO", Faults),
    ("needs root and NFS-Ganesha", Faults),
    ("needs a release build", Simulation),
    ("needs valgrind and a release build", Simulation),
    ("needs Go", Kubernetes),
    ("needs QEMU", GuestExtended),
    ("needs SPDK_DIR", Spdk),
    ("needs QEMU for the CSI node plugin", GuestCsi),
    ("needs the latest kernel", GuestLatest),
    ("needs CSI_PROGRAMS", Kubelet),
    ("needs minutes of model checking", Model),
    ("needs minutes of faults", Availability),
    ("needs PostgreSQL and QEMU", Availability),
    ("needs the whole machine", Manual),
    ("needs SPDK_DIR and hugepages", Manual),
    ("needs SPDK_DIR with crypto", Manual),
    ("needs SPDK_DIR with the fio plugins", Manual),
    ("needs root and changes the host's hugepage pool", Manual),
    ("needs Azurite", Manual),
    ("needs 20 minutes", Manual),
    ("benchmark", Manual),
];

/// Tiers by the start of a test's path, `BINARY::MODULE::`. The first match applies.
const PREFIXES: &[(&str, Tier)] = &[
    // The end-to-end smoke test.
    ("cluster::demo::", Fast),
    ("controllers::embedded::", Fast),
    ("controllers::etcd::", Kubernetes),
    ("controllers::real::", Kubernetes),
    ("engine::", Engine),
    ("cluster::", Cluster),
    ("csi::", Cluster),
    ("faults::", Faults),
    ("release::", Release),
    ("kubernetes::", Kubernetes),
    // Emulation is slow, so this tier has only the basic NVMe/TCP tests.
    ("guest::guest::", Guest),
    ("guest::guest_backup::", Guest),
    ("guest::guest_nvme::", Guest),
    ("guest::guest_volume::", Guest),
    ("guest::", GuestExtended),
    ("spdk::", Spdk),
    // Crate tests that take too long for the fast tier.
    ("agent::volume::", Engine),
    ("sim::injected::", Simulation),
    ("runs::injected::", Simulation),
    ("model::", Simulation),
    ("store::", Simulation),
    ("step::", Simulation),
];

/// Prefixes of the tests that the SPDK tier repeats with `addax-spdk` on every node.
pub const REPEATED_ON_SPDK: &[&str] = &[
    "cluster::access::limits_",
    "cluster::backup_data::",
    "cluster::clone::",
    "cluster::expand::",
    "cluster::image_copies::",
    "cluster::instant_restore::a_host_reads_",
    "cluster::integrity::",
    "cluster::rollback::",
    "cluster::sectors::",
    "cluster::snapshots::",
    "cluster::standby_paths::",
    "faults::crash_table::",
    "faults::failed_flushes::",
    "faults::fencing::",
    "faults::power::",
    "faults::snapshot_sectors::",
    "faults::unreadable_blocks::",
    "guest::guest_libvirt::an_unprivileged_",
    "guest::guest_standby::",
];

/// Jobs that compare throughput or emulate whole nodes, and therefore run before all others with the machine to
/// themselves.
pub const ALONE: &[&str] = &[
    "engine::load",
    "guest::guest_drives",
    "guest::guest_frontends",
    "guest::guest_systemd",
    "guest::kubelet",
    "guest::two_kubelets",
    "spdk::guest_pci",
];

/// Prefixes of the jobs that start first, longest first, so that none of them runs alone at the end.
pub const LONGEST: &[&str] = &[
    "csi::linux",
    "guest::guest_share",
    "faults::crash_table",
    "faults::load_deaths",
    "cluster::loading",
    "controllers::real",
    "controllers::etcd",
    "guest::guest_nvme",
    "faults::snapshot_deaths",
    "faults::manager_faults",
    "faults::availability",
    "cluster::demo",
    "addax_plan",
    "addax_engine",
    "controllers::embedded",
    "addax_agent",
    "format",
];

/// The tier of the test at `path` (`BINARY::MODULE::NAME`), or `None` for the entry point of a child process.
///
/// `ignored` is the reason of `#[ignore]`, which is empty if the attribute has none.
///
/// # Errors
/// When no rule assigns the test to a tier.
pub fn classify(path: &str, ignored: Option<&str>, is_end_to_end: bool) -> Result<Option<Tier>> {
    let by_prefix = PREFIXES.iter().find(|(prefix, _)| path.starts_with(prefix)).map(|(_, tier)| *tier);
    match ignored {
        Some(CHILD_PROCESS) => Ok(None),
        // The controller suite has its own harness, which cannot report reasons.
        Some("") if path.starts_with("controllers::") && by_prefix == Some(Kubernetes) => Ok(by_prefix),
        Some(reason) => match REASONS.iter().find(|(known, _)| *known == reason) {
            Some((_, tier)) => Ok(Some(*tier)),
            None => {
                let known: Vec<_> = REASONS.iter().map(|(known, _)| known).collect();
                bail!("test {path} is ignored with reason {reason:?}, which selects no tier; use one of {known:?}")
            }
        },
        None if is_end_to_end => by_prefix.map(Some).with_context(|| {
            format!("end-to-end test {path} belongs to no tier; make it a module of an existing test binary")
        }),
        None => Ok(by_prefix.or(Some(Fast))),
    }
}

/// Checks that `main`, the source of a test binary's `main.rs`, declares `module`. Its tests are not compiled otherwise.
///
/// # Errors
/// When it does not.
pub fn check_declared(main: &str, module: &str) -> Result<()> {
    let declaration = format!("mod {module};");
    let is_declared = main.lines().any(|line| line.trim_start_matches("pub ") == declaration);
    ensure!(is_declared, "module {module} is not compiled; add `{declaration}`");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_takes_precedence_over_the_binary() {
        assert_eq!(classify("cluster::new::a", None, true).ok(), Some(Some(Cluster)));
        assert_eq!(classify("cluster::new::a", Some("needs SPDK_DIR"), true).ok(), Some(Some(Spdk)));
        assert_eq!(classify("new_crate::tests::a", None, false).ok(), Some(Some(Fast)));
    }

    #[test]
    fn a_test_that_no_tier_would_run_is_an_error() {
        assert!(classify("new_binary::a", None, true).is_err());
        assert!(classify("cluster::new::a", Some("flaky"), true).is_err());
        assert!(classify("cluster::new::a", Some(""), true).is_err());
        assert!(check_declared("mod a;\n// mod b;\n", "a").is_ok());
        assert!(check_declared("mod a;\n// mod b;\n", "b").is_err());
    }
}
