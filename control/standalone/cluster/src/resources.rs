//! The CPUs and the memory that this process may use, and the default size of a data plane that follows from them (ADR 82).
//!
//! *Invariants.* The defaults name only CPUs of the process's cpuset. They depend on limits and never on the current load, so
//! that a restart does not change them. A limit that cannot be read does not apply.

use std::fs;
use std::path::Path;

use engine_rpc::cpus::{REACTOR_MEMORY_MIB, parse_cpus};
use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;

use crate::layout::NodeLayout;

/// Maximum number of reactors by default.
const REACTORS_MAX: usize = 8;
/// Memory that the process must be allowed to use for each reactor's buffers, in bytes.
const BYTES_PER_REACTOR: u64 = 1 << 30;

/// The limits of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resources {
    /// The allowed CPUs. One hardware thread of each physical core precedes all further ones.
    pub(crate) cpus: Vec<u32>,
    /// Number of CPUs that the cpuset and the CPU quota allow to be busy.
    pub(crate) parallelism: usize,
    /// The machine's memory or the lowest limit of a cgroup.
    pub(crate) memory_bytes: u64,
    /// Whether hugepages are reserved on the machine.
    pub(crate) has_hugepages: bool,
}

impl Resources {
    /// Returns the limits of this process.
    pub fn detect() -> Self {
        let allowed = sched_getaffinity(Pid::this()).unwrap_or_default();
        let cpus = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu) == Ok(true)).map(|cpu| cpu as u32);
        let parallelism = std::thread::available_parallelism().map_or(1, usize::from);
        Self::read(Path::new("/"), &cpus.collect::<Vec<_>>(), parallelism)
    }

    fn read(root: &Path, allowed: &[u32], parallelism: usize) -> Self {
        let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
        let mut cpus = allowed.to_vec();
        cpus.sort_by_cached_key(|cpu| {
            let list = read(&format!("sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"));
            let siblings = parse_cpus(&format!("[{}]", list.trim())).map_or(Vec::new(), |cpus| cpus.0);
            siblings.iter().filter(|sibling| *sibling < cpu && allowed.contains(sibling)).count()
        });
        let meminfo = read("proc/meminfo");
        let kibibytes = |name: &str| {
            meminfo.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse::<u64>().ok())
        };
        let limits = memory_limit_files(&read("proc/self/cgroup"));
        let limits = limits.iter().filter_map(|file| read(file).trim().parse().ok());
        let memory_bytes = limits.chain(kibibytes("MemTotal:").map(|total| total << 10)).min().unwrap_or(u64::MAX);
        Self { cpus, parallelism, memory_bytes, has_hugepages: kibibytes("Hugetlb:") > Some(0) }
    }

    /// Reduces a number of reactors to those whose buffers the memory allows.
    fn affordable(&self, reactors: usize) -> usize {
        (reactors as u64).min(self.memory_bytes / BYTES_PER_REACTOR).max(1) as usize
    }

    /// Returns the default number of reactors. It leaves half of the CPUs to the kernel's network stack and to workloads.
    pub(crate) fn reactors(&self) -> usize {
        self.affordable(REACTORS_MAX.min(self.parallelism / 2))
    }

    /// Whether the reactors of these local nodes would leave no CPU to hosts, in which case the kernel places them better than pinning
    /// does. Reactors whose CPUs the user has chosen stay pinned.
    pub(crate) fn is_oversubscribed(&self, nodes: &[NodeLayout]) -> bool {
        nodes.len() > 1 && nodes.len() >= self.cpus.len() && nodes.iter().all(|node| node.cores.is_none())
    }

    /// Returns a list in brackets of `count` CPUs, which follow the first `skipped` ones.
    pub(crate) fn cpu_list(&self, skipped: usize, count: usize) -> String {
        let cpus: Vec<String> = self.cpus.iter().cycle().skip(skipped).take(count).map(u32::to_string).collect();
        if cpus.is_empty() { "[0]".to_owned() } else { format!("[{}]", cpus.join(",")) }
    }

    /// Returns the default memory for I/O buffers, in MiB.
    pub(crate) fn buffers_mib(&self, reactors: usize, uses_hugepages: bool) -> u32 {
        // Larger buffers could take the hugepages that were reserved for SPDK, which would then lose its PCIe disks.
        let pools = if uses_hugepages && self.has_hugepages { 1 } else { self.affordable(reactors) };
        REACTOR_MEMORY_MIB * pools as u32
    }
}

/// Returns the files that can limit the memory of a process, given the content of its `/proc/self/cgroup`.
fn memory_limit_files(cgroups: &str) -> Vec<String> {
    let mut files = Vec::new();
    for (controllers, path) in cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':')) {
        let names: &[&str] = match controllers {
            "" => &["memory.max", "memory.high"],
            "memory" => &["memory.limit_in_bytes"],
            _ => continue,
        };
        for cgroup in Path::new(path).ancestors() {
            files.extend(names.iter().map(|name| format!("sys/fs/cgroup/{controllers}{}/{name}", cgroup.display())));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_respect_the_cpuset_the_topology_and_every_cgroup_limit() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        let allowed: Vec<u32> = (5..37).collect();
        let read = |parallelism| Resources::read(root.path(), &allowed, parallelism);
        assert_eq!([1, 2, 3, 4, 8, 32].map(|parallelism| read(parallelism).reactors()), [1, 1, 1, 2, 4, 8]);
        assert_eq!(read(32).buffers_mib(8, true), 512);
        for cpu in &allowed {
            let siblings = format!("{}-{}", cpu & !1, cpu | 1);
            write(&format!("sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"), &siblings);
        }
        assert_eq!(read(32).cpu_list(0, 4), "[5,6,8,10]");
        write("proc/meminfo", "MemTotal:  6291456 kB\nHugetlb:  2048 kB");
        assert_eq!([false, true].map(|hugepages| read(32).buffers_mib(8, hugepages)), [384, 64]);
        write("proc/self/cgroup", "4:memory:/unmounted\n0::/pod/agent");
        for (file, limit, reactors) in [
            ("pod/agent/memory.max", "max", 6),
            ("pod/memory.max", "4294967296", 4),
            ("pod/agent/memory.high", "2147483648", 2),
            ("memory/memory.limit_in_bytes", "268435456", 1),
        ] {
            write(&format!("sys/fs/cgroup/{file}"), limit);
            assert_eq!(read(32).reactors(), reactors, "{file}");
        }
    }
}
