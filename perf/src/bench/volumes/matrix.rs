//! The dimensions of the volume benchmark. A value has the same name on the command line and in the results.

use clap::ValueEnum;
use serde::Serialize;

use crate::bench::matrix::{Cell, Device, Pattern};

/// The name of a value on the command line.
pub fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// The values that a filter selects, in measurement order. An empty filter selects all values.
pub fn select<T: ValueEnum + PartialEq>(filter: &[T]) -> Vec<T> {
    T::value_variants().iter().filter(|value| filter.is_empty() || filter.contains(value)).cloned().collect()
}

/// The number and placement of a volume's replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Layout {
    /// One replica.
    Single,
    /// Three replicas in one process.
    Local,
    /// Three replicas in three Addax processes that share a CPU.
    Spread,
}

impl Layout {
    pub const fn replicas(self) -> usize {
        if matches!(self, Self::Single) { 1 } else { 3 }
    }

    pub const fn nodes(self) -> usize {
        if matches!(self, Self::Spread) { 3 } else { 1 }
    }

    /// Number of replicas on the engine's node. Upstream SPDK uses as many lvols without TCP.
    pub const fn local_replicas(self) -> usize {
        self.replicas() / self.nodes()
    }

    /// The goal for the IOPS ratio to upstream SPDK, which always runs as one process.
    pub const fn goal(self) -> f64 {
        if matches!(self, Self::Spread) { 0.6 } else { 1.0 }
    }

    pub const fn title(self) -> &'static str {
        match self {
            Self::Single => "One replica",
            Self::Local => "Three replicas in one process",
            Self::Spread => "Three replicas in three Addax processes",
        }
    }

    pub const fn description(self) -> &'static str {
        match self {
            Self::Single => "Addax runs one node with one disk. SPDK runs raid1 over one local lvol.",
            Self::Local => "Addax runs one node with three disks. SPDK runs raid1 over three local lvols.",
            Self::Spread => {
                "Addax runs three nodes that share the CPU. SPDK runs raid1 over one local lvol and two lvols behind \
                 loopback TCP, all in one process, which favors SPDK."
            }
        }
    }
}

/// The location of the disk files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Disk {
    /// Files in the output directory.
    Disk,
    /// Files in /dev/shm.
    Memory,
}

/// A data plane under test. Upstream SPDK is in the middle, so that its run is adjacent to both runs that it is paired with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Plane {
    /// An Addax volume on addax-engine.
    Builtin,
    /// Upstream SPDK without Addax, which is the reference.
    Upstream,
    /// An Addax volume on addax-spdk.
    Spdk,
}

impl Plane {
    pub const fn title(self) -> &'static str {
        match self {
            Self::Builtin => "addax-engine",
            Self::Upstream => "upstream SPDK",
            Self::Spdk => "addax-spdk",
        }
    }
}

/// Random I/O over one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Workload {
    pub name: &'static str,
    pub cell: Cell,
}

/// The load for a generator, which ignores the device.
pub const fn load(pattern: Pattern, kib: u32, depth: u16) -> Cell {
    Cell { device: Device::Mirror, pattern, block: kib << 10, depth, connections: 1 }
}

const WORKLOADS: [Workload; 6] = [
    Workload { name: "read/4k/qd1", cell: load(Pattern::Read, 4, 1) },
    Workload { name: "read/4k/qd32", cell: load(Pattern::Read, 4, 32) },
    Workload { name: "read/128k/qd16", cell: load(Pattern::Read, 128, 16) },
    Workload { name: "write/4k/qd1", cell: load(Pattern::Write, 4, 1) },
    Workload { name: "write/4k/qd32", cell: load(Pattern::Write, 4, 32) },
    Workload { name: "write/128k/qd16", cell: load(Pattern::Write, 128, 16) },
];

impl ValueEnum for Workload {
    fn value_variants<'a>() -> &'a [Self] {
        &WORKLOADS
    }

    fn to_possible_value(&self) -> Option<clap::builder::PossibleValue> {
        Some(self.name.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::setup::longhorn_stack;

    #[test]
    fn upstream_has_one_tcp_connection_per_remote_addax_node() {
        for layout in select::<Layout>(&[]) {
            let calls =
                longhorn_stack(&vec!["file".into(); layout.replicas()], layout.local_replicas(), 1 << 20, 4096, 1);
            let count = |method| calls.iter().filter(|call| call.method == method).count();
            assert_eq!(count("bdev_lvol_create"), layout.replicas());
            assert_eq!(count("bdev_nvme_attach_controller"), layout.nodes() - 1);
        }
    }

    #[test]
    fn workload_names_match_their_loads() {
        for Workload { name, cell } in WORKLOADS {
            assert!(cell.to_string().ends_with(&format!("/{name}/c1")), "{name} is {cell}");
        }
    }
}
