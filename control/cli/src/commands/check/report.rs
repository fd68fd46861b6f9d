//! The report of a check. Its table format is Markdown, so that it can be pasted into an issue.
//!
//! The hardware comes from the API objects, and from this machine for its own nodes. A value that neither has is empty. The report
//! includes no keys and no serial numbers.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use addax_api::Node;
use k8s_openapi::api::core::v1::Node as KubernetesNode;
use kube::ResourceExt;
use nix::sys::stat::{major, minor};
use serde::Serialize;
use serde_json::Value;

use crate::output::{bytes, printable, word};

/// The result of a step, in ascending order of severity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    Skipped,
    #[default]
    Passed,
    Failed,
    Mismatch,
}

/// One step, with the figures of its I/O.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Step {
    pub target: String,
    pub name: &'static str,
    pub result: Outcome,
    pub iops: Option<f64>,
    pub mib_per_second: Option<f64>,
    pub p50_milliseconds: Option<f64>,
    pub p99_milliseconds: Option<f64>,
    pub longest_pause_seconds: Option<f64>,
    pub message: String,
}

impl Step {
    /// Takes the figures from one phase of a report of `addax-perf`.
    pub fn measured(load: &Value) -> Self {
        let total = &load["total"];
        let milliseconds = |name: &str| total["latency_us"][name].as_f64().map(|micros| micros / 1e3);
        let pauses = load["pauses"].as_array().into_iter().flatten();
        Self {
            iops: total["iops"].as_f64(),
            mib_per_second: total["bytes_per_s"].as_f64().map(|rate| rate / f64::from(1 << 20)),
            p50_milliseconds: milliseconds("p50"),
            p99_milliseconds: milliseconds("p99"),
            longest_pause_seconds: pauses.filter_map(|pause| pause["length_s"].as_f64()).reduce(f64::max),
            ..Self::default()
        }
    }
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Machine {
    name: String,
    version: String,
    data_plane: String,
    kernel: String,
    cpus: String,
    memory: String,
    links: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Drive {
    name: String,
    kind: String,
    size: String,
    model: String,
    write_cache: String,
}

/// The hardware, and the steps so far.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The most severe result of any step.
    pub result: Outcome,
    machines: Vec<Machine>,
    disks: Vec<Drive>,
    pub steps: Vec<Step>,
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// Formats a size such as `1024 kB` or `1024Ki`.
fn kibibytes(text: &str) -> String {
    let count = text.trim_end_matches(" kB").trim_end_matches("Ki").parse::<i64>();
    count.map_or_else(|_| text.to_owned(), |count| bytes(count.saturating_mul(1024)))
}

fn this_machine() -> Machine {
    let field = |file: &str, name: &str| {
        let text = read(file);
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.split_once(':'));
        value.map(|(_, value)| value.trim().to_owned()).unwrap_or_default()
    };
    let interfaces = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let links = interfaces.filter(|entry| entry.path().join("device").exists()).filter_map(|entry| {
        let speed: u32 = read(entry.path().join("speed")).parse().ok()?;
        Some(format!("{} {speed} Mbit/s MTU {}", entry.file_name().display(), read(entry.path().join("mtu"))))
    });
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    Machine {
        name: "this machine".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        data_plane: String::new(),
        kernel: format!("{} {}", read("/proc/sys/kernel/osrelease"), std::env::consts::ARCH),
        cpus: format!("{cpus} {}", field("/proc/cpuinfo", "model name")).trim_end().to_owned(),
        memory: kibibytes(&field("/proc/meminfo", "MemTotal")),
        links: links.collect::<Vec<_>>().join(", "),
    }
}

fn of_kubernetes(node: &KubernetesNode) -> Option<Machine> {
    let status = node.status.as_ref()?;
    let info = status.node_info.as_ref()?;
    let capacity = status.capacity.as_ref()?;
    Some(Machine {
        kernel: format!("{} {} (kubelet {})", info.kernel_version, info.architecture, info.kubelet_version),
        cpus: capacity.get("cpu")?.0.clone(),
        memory: kibibytes(&capacity.get("memory")?.0),
        ..Machine::default()
    })
}

/// Reads a sysfs attribute of the drive that is, or that holds, a path of this machine.
fn drive_attribute(path: &str, name: &str) -> Option<String> {
    let found = fs::metadata(path).ok()?;
    let device = if found.file_type().is_block_device() { found.rdev() } else { found.dev() };
    let directory = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    // A partition is a subdirectory of its drive.
    [".", ".."].into_iter().map(|up| read(format!("{directory}/{up}/{name}"))).find(|value| !value.is_empty())
}

impl Report {
    /// Describes the hardware. `local` names the nodes that run on this machine.
    pub fn new(nodes: &[Node], kubernetes: &[KubernetesNode], local: &[String]) -> Self {
        let mut machines = vec![this_machine()];
        let mut disks = Vec::new();
        for node in nodes {
            let name = node.name_any();
            let status = node.status.clone().unwrap_or_default();
            let is_local = local.contains(&name);
            for (disk, spec) in &node.spec.disks {
                let found = status.disk_status.get(disk);
                let attribute = |name: &str| is_local.then(|| drive_attribute(&spec.path, name)).flatten();
                let model = found.and_then(|found| found.smart.as_ref()).map(|smart| smart.model.clone());
                let is_rotational = attribute("queue/rotational").is_some_and(|flag| flag == "1");
                disks.push(Drive {
                    name: format!("{name}/{disk}"),
                    kind: format!("{}{}", spec.type_.as_str(), if is_rotational { ", rotational" } else { "" }),
                    size: found.map(|found| bytes(found.storage_maximum)).unwrap_or_default(),
                    model: model.or_else(|| attribute("device/model")).unwrap_or_default(),
                    write_cache: attribute("queue/write_cache").unwrap_or_default(),
                });
            }
            let hardware = match is_local {
                true => machines.first().cloned(),
                false => kubernetes.iter().find(|other| other.name_any() == name).and_then(of_kubernetes),
            };
            let hardware = hardware.unwrap_or_default();
            machines.push(Machine { name, version: status.version, data_plane: status.data_plane, ..hardware });
        }
        Self { result: Outcome::Skipped, machines, disks, steps: Vec::new() }
    }

    /// Formats the report as Markdown.
    pub fn markdown(&self) -> String {
        let machines = self.machines.iter().map(|one| {
            [&one.name, &one.version, &one.data_plane, &one.kernel, &one.cpus, &one.memory, &one.links]
                .map(String::clone)
        });
        let disks = self.disks.iter();
        let disks = disks.map(|one| [&one.name, &one.kind, &one.size, &one.model, &one.write_cache].map(String::clone));
        let number =
            |value: Option<f64>, digits: usize| value.map(|value| format!("{value:.digits$}")).unwrap_or_default();
        let steps = self.steps.iter().map(|step| {
            [
                step.target.clone(),
                step.name.to_owned(),
                if step.result > Outcome::Passed { word(&step.result).to_uppercase() } else { word(&step.result) },
                number(step.iops, 0),
                number(step.mib_per_second, 1),
                number(step.p50_milliseconds, 2),
                number(step.p99_milliseconds, 2),
                number(step.longest_pause_seconds, 2),
            ]
        });
        let mut text = table(["Machine", "Version", "Data plane", "Kernel", "CPUs", "Memory", "Links"], machines);
        text += &table(["Disk", "Kind", "Size", "Model", "Write cache"], disks);
        text += &table(["Target", "Step", "Result", "IOPS", "MiB/s", "p50 ms", "p99 ms", "Longest pause s"], steps);
        for step in self.steps.iter().filter(|step| !step.message.is_empty()) {
            text += &format!("- {}, {}: {}\n", printable(&step.target), step.name, printable(&step.message));
        }
        let verdict = match self.result {
            Outcome::Passed if self.steps.iter().any(|step| step.result == Outcome::Skipped) => {
                "The check has passed, except for the steps that it skipped."
            }
            Outcome::Passed => "The check has passed.",
            Outcome::Skipped => "**The check could not test any disk.**",
            Outcome::Failed => "**The check has FAILED.**",
            Outcome::Mismatch => {
                "**DATA MISMATCH: the cluster has returned or stored wrong data. Do not trust it with your data.**"
            }
        };
        format!("{text}\n{verdict}")
    }
}

/// Formats a Markdown table with aligned columns, followed by an empty line.
fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut lines = vec![header.map(str::to_owned), header.map(|_| "---".to_owned())];
    lines.extend(rows.map(|row| row.map(|cell| printable(&cell).replace('|', "\\|"))));
    let widths: [usize; N] =
        std::array::from_fn(|column| lines.iter().map(|line| line[column].len()).max().unwrap_or(0));
    let mut text = String::new();
    for line in &lines {
        for (cell, width) in line.iter().zip(widths) {
            text += &format!("| {cell:width$} ");
        }
        text += "|\n";
    }
    text + "\n"
}
