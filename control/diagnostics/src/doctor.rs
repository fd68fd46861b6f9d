//! Read-only checks of whether this machine can store replicas, serve volumes and attach them.
//!
//! *Flow.* Each check reads files under a root directory, so that tests can simulate any machine, and returns one
//! [`Finding`].
//!
//! *Failures.* A `problem` prevents a node from running or a requested disk from being used. A `warning` affects only some use
//! cases. An unreadable file is treated as missing.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use addax_api::access::Initiator;
use addax_host::linux::kernel::{Features, Kernel, NoAuthentication};
use addax_host::linux::userspace;
use nix::fcntl::OFlag;
use serde::Serialize;

/// Open file limit that a node needs for a few hundred volumes.
const FILES_MIN: u64 = 16_384;

/// The ports and disks to check.
#[derive(Debug, Default, clap::Args)]
pub struct DoctorArgs {
    /// Port to check for availability. May be repeated.
    #[arg(long = "port", value_name = "PORT", default_values_t = [4420])]
    ports: Vec<u16>,
    /// Block device or file to check for use as a disk. May be repeated.
    #[arg(long = "disk", value_name = "PATH")]
    disks: Vec<PathBuf>,
}

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Ok,
    Warning,
    Problem,
}

/// Result of one check.
#[derive(Debug, Serialize)]
pub struct Finding {
    /// Name of the check.
    pub check: String,
    /// Whether the result needs attention.
    pub verdict: Verdict,
    /// Observed state and the suggested fix.
    pub message: String,
}

type CheckResult = (Verdict, String);

/// Runs all checks against the file system under `root`.
pub fn examine(root: &Path, args: &DoctorArgs) -> Vec<Finding> {
    let host = Host(root);
    let features = Kernel::at(root).features();
    let own = [
        ("io_uring", io_uring(engine_rpc::ring::probe())),
        ("open files", host.open_files()),
        ("hugepages", host.hugepages()),
        ("iommu", host.iommu()),
        ("rdma", host.rdma()),
        ("nvme-tcp", host.nvme_tcp()),
    ];
    // The features of a driver that does not exist would only add advice that cannot be followed.
    let driver = [
        ("nvme authentication", authentication(features.authentication)),
        ("multipath", multipath(features.multipath)),
    ];
    let driver = driver.into_iter().filter(|_| host.has_module("nvme-tcp"));
    let own = own
        .into_iter()
        .chain(driver)
        .chain([("initiator", host.initiator(features))])
        .map(|(check, said)| (check.to_owned(), said));
    let ports = args.ports.iter().map(|number| (format!("port {number}"), port(*number)));
    let disks = args.disks.iter().map(|path| (format!("disk {}", path.display()), disk(path)));
    own.chain(ports).chain(disks).map(|(check, (verdict, message))| Finding { check, verdict, message }).collect()
}

struct Host<'a>(&'a Path);

impl Host<'_> {
    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.0.join(path)).unwrap_or_default().trim().to_owned()
    }

    /// Parses the number in `column` of the line that starts with `title`.
    fn number(&self, path: &str, title: &str, column: usize) -> Option<u64> {
        self.read(path).lines().find_map(|line| line.strip_prefix(title)?.split_whitespace().nth(column)?.parse().ok())
    }

    fn release(&self) -> String {
        self.read("proc/sys/kernel/osrelease")
    }

    /// Describes how this machine would connect a volume with the default options.
    fn initiator(&self, features: Features) -> CheckResult {
        let kernel = Kernel::at(self.0);
        let initiator = match kernel.initiator(features.authentication, kernel.network_allows_relay()) {
            Some(Initiator::Kernel) => return (Verdict::Ok, Initiator::Kernel.describe().into()),
            Some(Initiator::Relay) => return (Verdict::Warning, Initiator::Relay.describe().into()),
            Some(initiator) => initiator.describe(),
            None if features.authentication.is_none() && self.has_module("nvme-tcp") => return not_probed(),
            None => {
                let module = kernel.missing_userspace_module().unwrap_or_default();
                let remedy =
                    format!("install the module {module}, or a kernel with nvme-tcp and CONFIG_NVME_HOST_AUTH");
                return (Verdict::Warning, format!("none; {remedy}"));
            }
        };
        let risk = match userspace::survives_restart() {
            Some(true) => "",
            Some(false) => {
                "; this kernel cannot resend FUSE requests, so I/O fails if a volume's server process is killed"
            }
            None => "; run as root to check whether a device survives a crash of its server process",
        };
        (Verdict::Warning, format!("{initiator}{risk}"))
    }

    fn open_files(&self) -> CheckResult {
        match self.number("proc/self/limits", "Max open files", 1) {
            Some(most) if most < FILES_MIN => (
                Verdict::Warning,
                format!("limit is {most}; a node with many volumes needs a hard limit of at least {FILES_MIN}"),
            ),
            Some(most) => (Verdict::Ok, format!("limit is {most}")),
            None => (Verdict::Ok, "no limit found".into()),
        }
    }

    fn hugepages(&self) -> CheckResult {
        let count = |title| self.number("proc/meminfo", title, 0).unwrap_or(0);
        match (count("HugePages_Free:"), count("HugePages_Total:")) {
            (_, 0) => (Verdict::Ok, "none reserved; only PCIe disks need them (see addax hugepages reserve)".into()),
            (free, all) if !self.read("proc/mounts").contains(" hugetlbfs ") => (
                Verdict::Warning,
                format!(
                    "{free} of {all} are free, but addax-spdk needs a mount: mount -t hugetlbfs none /dev/hugepages"
                ),
            ),
            (free, all) => {
                (Verdict::Ok, format!("{free} of {all} are free ({} MiB)", free * count("Hugepagesize:") / 1024))
            }
        }
    }

    /// Returns the sorted names in a directory.
    fn list(&self, path: &str) -> Vec<String> {
        let entries = fs::read_dir(self.0.join(path)).into_iter().flatten().flatten();
        let mut names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }

    /// Whether a kernel module is loaded, built in or installed.
    fn has_module(&self, name: &str) -> bool {
        Kernel::at(self.0).has_module(name)
    }

    fn iommu(&self) -> CheckResult {
        match self.list("sys/kernel/iommu_groups").len() {
            0 => (
                Verdict::Ok,
                "disabled; only PCIe disks need it (enable VT-d or AMD-Vi, and on Intel boot with intel_iommu=on)"
                    .into(),
            ),
            _ if !self.has_module("vfio-pci") => {
                (Verdict::Warning, "enabled, but PCIe disks also need the kernel module vfio-pci; install it".into())
            }
            groups => (Verdict::Ok, format!("enabled, with {groups} groups")),
        }
    }

    fn rdma(&self) -> CheckResult {
        let is_active = |device: &String| {
            let ports = format!("sys/class/infiniband/{device}/ports");
            self.list(&ports).iter().any(|port| self.read(&format!("{ports}/{port}/state")).ends_with(" ACTIVE"))
        };
        let (active, down): (Vec<_>, Vec<_>) = self.list("sys/class/infiniband").into_iter().partition(is_active);
        let active = active.join(", ");
        let down = down.join(", ");
        if active.is_empty() && down.is_empty() {
            (Verdict::Ok, "no devices; only the rdma frontend needs one".into())
        } else if active.is_empty() {
            (Verdict::Warning, format!("no active port on {down}; check the output of rdma link"))
        } else if !self.0.join("dev/infiniband/rdma_cm").exists() {
            (Verdict::Warning, format!("active: {active}; run modprobe rdma_ucm to serve volumes over RDMA"))
        } else if !self.has_module("nvme-rdma") {
            (Verdict::Warning, format!("active: {active}; install the module nvme-rdma to attach volumes over RDMA"))
        } else {
            (Verdict::Ok, format!("active: {active}"))
        }
    }

    fn nvme_tcp(&self) -> CheckResult {
        let names = |list: &str| self.read(&format!("lib/modules/{}/{list}", self.release())).contains("/nvme-tcp.ko");
        if self.0.join("sys/module/nvme_tcp").exists() || names("modules.builtin") {
            (Verdict::Ok, "loaded".into())
        } else if names("modules.dep") {
            (Verdict::Warning, "not loaded; run modprobe nvme-tcp to attach volumes on this machine".into())
        } else {
            (Verdict::Warning, "not available in this kernel".into())
        }
    }
}

fn io_uring(probed: Result<(), engine_rpc::ring::Unavailable>) -> CheckResult {
    match probed {
        Ok(()) => (Verdict::Ok, "available".into()),
        Err(why) => (Verdict::Warning, format!("unavailable, so disks use threads and more CPU time: {why}")),
    }
}

fn not_probed() -> CheckResult {
    (Verdict::Warning, "unknown; run modprobe nvme-tcp, and repeat this check".into())
}

fn authentication(found: Option<bool>) -> CheckResult {
    match found {
        Some(true) => (Verdict::Ok, "DH-HMAC-CHAP".into()),
        Some(false) => (Verdict::Warning, NoAuthentication.to_string()),
        None => not_probed(),
    }
}

fn multipath(found: Option<bool>) -> CheckResult {
    let remedy = "boot a kernel that has CONFIG_NVME_MULTIPATH with nvme_core.multipath=Y";
    match found {
        Some(true) => (Verdict::Ok, "native".into()),
        Some(false) => (Verdict::Warning, format!("disabled, so mounted volumes cannot move or fail over; {remedy}")),
        None => not_probed(),
    }
}

fn port(number: u16) -> CheckResult {
    match TcpListener::bind((Ipv4Addr::UNSPECIFIED, number)) {
        Ok(_) => (Verdict::Ok, "free".into()),
        Err(error) => {
            (Verdict::Warning, format!("{error}; choose another port, unless an Addax node is already running here"))
        }
    }
}

fn disk(path: &Path) -> CheckResult {
    let flags = match fs::metadata(path).map(|found| found.file_type()) {
        // The kernel rejects `O_EXCL` while the device is mounted or held by multipathd, LVM or md.
        Ok(kind) if kind.is_block_device() => OFlag::O_DIRECT | OFlag::O_EXCL,
        Ok(kind) if kind.is_file() => OFlag::empty(),
        Ok(_) => return (Verdict::Problem, "a block device or a file is required".into()),
        Err(error) => return (Verdict::Problem, error.to_string()),
    };
    match fs::OpenOptions::new().read(true).write(true).custom_flags(flags.bits()).open(path) {
        Ok(_) => (Verdict::Ok, "can be opened; addax disk create will check it for existing data".into()),
        Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {
            (Verdict::Problem, "in use: mounted, or held by multipathd, LVM, md or a data plane".into())
        }
        Err(error) => (Verdict::Problem, error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: [(&str, &str); 5] = [
        ("proc/sys/kernel/osrelease", "6.1.0-9-amd64\n"),
        ("proc/self/limits", "Max open files   1024   524288   files\n"),
        ("lib/modules/6.1.0-9-amd64/modules.builtin", "kernel/drivers/nvme/host/nvme-tcp.ko\n"),
        ("sys/module/nvme_core/parameters/multipath", "Y\n"),
        ("proc/kallsyms", "0 T nvme_init_ctrl\n0 T nvme_auth_negotiate\n"),
    ];

    /// Returns the warnings and problems found on a healthy machine after these files are changed.
    fn complaints(changed: &[(&str, &str)], args: &DoctorArgs) -> Vec<String> {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in GOOD.iter().chain(changed) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let found =
            examine(root.path(), args).into_iter().filter(|one| one.verdict != Verdict::Ok && one.check != "io_uring");
        found.map(|one| format!("{:?}: {}", one.verdict, one.message)).collect()
    }

    #[test]
    fn each_host_problem_is_reported_with_a_fix() {
        let args = DoctorArgs::default();
        assert_eq!(complaints(&[], &args), [""; 0]);
        let as_module = [(GOOD[2].0, ""), ("lib/modules/6.1.0-9-amd64/modules.dep", "host/nvme-tcp.ko.xz:")];
        for (changed, words) in [
            (&[(GOOD[1].0, "Max open files 1024 4096 files")][..], "Warning: limit is 4096"),
            (&[(GOOD[2].0, "")], "Warning: not available in this kernel"),
            (&as_module, "Warning: not loaded; run modprobe"),
            (&[(GOOD[3].0, "N")], "Warning: disabled"),
            (&[(GOOD[4].0, "0 T nvme_init_ctrl")], "Warning: the kernel was built without NVMe authentication"),
            (&[(GOOD[4].0, "")], "Warning: unknown"),
            (&[("proc/meminfo", "HugePages_Total: 8\nHugePages_Free: 4")], "Warning: 4 of 8 are free, but"),
            (&[("sys/kernel/iommu_groups/0/type", "DMA")], "Warning: enabled, but PCIe disks"),
            (&[("sys/class/infiniband/rxe0/ports/1/state", "1: DOWN")], "Warning: no active port on rxe0"),
            (&[("sys/class/infiniband/rxe0/ports/1/state", "4: ACTIVE")], "Warning: active: rxe0; run modprobe"),
        ] {
            let said = complaints(changed, &args);
            assert!(said[0].starts_with(words), "{said:?}");
        }
    }

    #[test]
    fn a_kernel_without_nvme_tcp_is_told_what_replaces_it() {
        let said = complaints(&[(GOOD[2].0, ""), ("dev/fuse", "")], &DoctorArgs::default());
        assert!(said.len() == 2 && said[1].contains("none; install the module loop"), "{said:?}");
        let said = complaints(&[(GOOD[2].0, ""), ("dev/fuse", ""), ("dev/loop-control", "")], &DoctorArgs::default());
        assert!(said[1].starts_with("Warning: the userspace"), "{said:?}");
    }

    #[test]
    fn a_busy_port_and_an_invalid_disk_are_reported() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let args = DoctorArgs {
            ports: vec![taken.local_addr().unwrap().port()],
            disks: vec![file.path().into(), "/dev/null".into()],
        };
        let said = complaints(&[], &args);
        assert!(said[0].contains("choose another port"), "{said:?}");
        assert_eq!(said[1..], ["Problem: a block device or a file is required"]);
    }
}
