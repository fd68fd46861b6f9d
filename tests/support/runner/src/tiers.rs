//! The test tiers, and the rules that assign each test to one of them.
//!
//! The fast tier is what `cargo test` runs. Every other test has `#[ignore = "REASON"]`, and belongs to the tier that
//! [`REASONS`] gives for that reason. An unknown reason is an error, so that no test can be left out of all tiers.

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;

/// A set of tests with common prerequisites. `CONTRIBUTING.md` lists the prerequisites.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Tier {
    Fast,
    Cluster,
    Simulation,
    Kubernetes,
    Native,
    Guest,
    Spdk,
    /// Benchmarks, and tests that change the host or need a special build of SPDK. `--all` does not include them.
    Manual,
}

use Tier::*;

/// The suffix of the jobs that [`is_repeated_on_spdk`] adds.
pub const ON_SPDK: &str = "@addax-spdk";
/// The suffix of the jobs whose tests have the reason [`LATEST_KERNEL`].
pub const ON_LATEST_KERNEL: &str = "@latest-kernel";
/// The jobs that install the chart on kubelets in guests.
pub const KUBELETS: [&str; 2] = ["guest::kubelet", "guest::two_kubelets"];

impl Tier {
    /// The environment variable without which a job of the tier is skipped. Any other missing prerequisite fails a test.
    pub fn required_variable(self, job: &str) -> Option<&'static str> {
        if self == Spdk { Some("SPDK_DIR") } else { (job == "native::snapshot_metadata").then_some("CSI_PROGRAMS") }
    }

    /// Whether debug builds are too slow for a job of the tier. That applies to whole nodes under emulation, and to a
    /// built-in engine next to `addax-spdk`, which is always optimized: the mirror would eject its replica as slow.
    /// One job tests the static linking itself.
    pub fn uses_release_binaries(self, job: &str) -> bool {
        job.ends_with(ON_LATEST_KERNEL)
            || KUBELETS.contains(&job)
            || matches!(
                (self, job),
                (Spdk, "spdk::guest_pci" | "cluster::demo")
                    | (_, "guest::guest_drives" | "guest::guest_systemd" | "release::static_binaries")
            )
    }

    /// Whether the tier only computes. Such tests run at low priority, in the time that the others spend waiting.
    pub fn is_background(self) -> bool {
        self == Simulation
    }
}

impl std::fmt::Display for Tier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.to_possible_value().ok_or(std::fmt::Error)?.get_name())
    }
}

/// The reason of a function that is not a test, but the entry point of a process that tests start.
const CHILD_PROCESS: &str = "child process of other tests";

/// The reason of the tests that boot Debian's latest kernel.
pub const LATEST_KERNEL: &str = "needs the latest kernel";

/// The allowed reasons of `#[ignore]`. `.ci/run` skips some of them.
const REASONS: &[(&str, Tier)] = &[
    ("needs ADDAX_BIN_DIR", Cluster),
    ("needs ADDAX_BIN_DIR and root", Cluster),
    ("needs kubectl", Cluster),
    ("needs root", Cluster),
    ("needs MinIO", Cluster),
    ("needs root and NFS-Ganesha", Cluster),
    ("needs minutes of faults", Cluster),
    ("needs minutes and Prometheus", Cluster),
    ("needs the static build", Cluster),
    ("slow simulation", Simulation),
    ("needs a release build", Simulation),
    ("needs valgrind and a release build", Simulation),
    ("needs minutes of model checking", Simulation),
    ("needs Go", Kubernetes),
    ("needs native nodes", Native),
    ("needs CSI_PROGRAMS", Native),
    ("needs QEMU", Guest),
    ("needs minutes in QEMU", Guest),
    ("needs QEMU for the CSI node plugin", Guest),
    (LATEST_KERNEL, Guest),
    ("needs PostgreSQL and QEMU", Guest),
    ("needs SPDK_DIR", Spdk),
    ("needs the whole machine", Manual),
    ("needs SPDK_DIR and hugepages", Manual),
    ("needs SPDK_DIR with the fio plugins", Manual),
    ("needs root and changes the host's hugepage pool", Manual),
    ("needs Azurite", Manual),
    ("needs 20 minutes", Manual),
    ("benchmark", Manual),
];

/// Prefixes of the tests that the SPDK tier repeats with `addax-spdk` on every node.
const REPEATED_ON_SPDK: &[&str] = &[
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
    "faults::earlier_writes::",
    "faults::failed_flushes::",
    "faults::fencing::",
    "faults::power::",
    "faults::snapshot_sectors::",
    "faults::unreadable_blocks::",
    "guest::guest_standby::",
];

/// Whether the SPDK tier repeats the test at `path`. It omits the tests that need more than the rest of their module.
pub fn is_repeated_on_spdk(path: &str, reason: &str) -> bool {
    matches!(reason, "needs ADDAX_BIN_DIR" | "needs ADDAX_BIN_DIR and root" | "needs minutes in QEMU")
        && REPEATED_ON_SPDK.iter().any(|prefix| path.starts_with(prefix))
}

/// Jobs that compare throughput or run whole nodes, and therefore run before all others with the machine to
/// themselves.
pub const ALONE: &[&str] = &[
    "engine::load",
    "guest::guest_drives",
    "guest::guest_frontends",
    "guest::guest_systemd",
    "guest::kubelet",
    "guest::two_kubelets",
    "native::failover",
    "native::rebuild",
    "native::storage_suite",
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
    "faults::plain_hosts",
    "faults::power",
    "guest::guest_volume",
    "guest::guest_backup",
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
    match ignored {
        Some(CHILD_PROCESS) => Ok(None),
        // The controller suite has its own harness, which cannot report reasons.
        Some("") if path.starts_with("controllers::embedded::") => Ok(Some(Cluster)),
        Some("") if path.starts_with("controllers::") => Ok(Some(Kubernetes)),
        Some(reason) => match REASONS.iter().find(|(known, _)| *known == reason) {
            Some((_, tier)) => Ok(Some(*tier)),
            None => {
                let known: Vec<_> = REASONS.iter().map(|(known, _)| known).collect();
                bail!("test {path} is ignored with reason {reason:?}, which selects no tier; use one of {known:?}")
            }
        },
        None if is_end_to_end => {
            bail!("`cargo test` cannot run end-to-end test {path}; add an `#[ignore]` like that of its neighbors")
        }
        None => Ok(Some(Fast)),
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
    fn the_reason_selects_the_tier() {
        assert_eq!(classify("cluster::new::a", Some("needs ADDAX_BIN_DIR"), true).ok(), Some(Some(Cluster)));
        assert_eq!(classify("cluster::new::a", Some("needs SPDK_DIR"), true).ok(), Some(Some(Spdk)));
        assert_eq!(classify("new_crate::tests::a", None, false).ok(), Some(Some(Fast)));
    }

    #[test]
    fn a_test_that_no_tier_would_run_is_an_error() {
        assert!(classify("cluster::new::a", None, true).is_err());
        assert!(classify("cluster::new::a", Some("flaky"), true).is_err());
        assert!(classify("cluster::new::a", Some(""), true).is_err());
        assert!(check_declared("mod a;\n// mod b;\n", "a").is_ok());
        assert!(check_declared("mod a;\n// mod b;\n", "b").is_err());
    }
}
