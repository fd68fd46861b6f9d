//! The choice of a node's data plane, and the options with which the agent starts it.
//!
//! *Invariants.* A flag of `addax agent` overrides the choice stored in `cluster.json`, which overrides the default.
//! The environment affects only a new cluster, so an exported variable never changes an existing one.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use addax_agent::DataPlaneConfig;
use addax_agent::supervise::check_program;
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use engine_rpc::cpus::parse_cpus;
use serde::{Deserialize, Serialize};

use crate::layout::{Cluster, NodeLayout};
use crate::resources::Resources;

const BUILTIN_BINARY: &str = "addax-engine";
const SPDK_BINARY: &str = "addax-spdk";
/// The environment variable with the default data planes of a new local cluster.
const DEFAULT_VARIABLE: &str = "ADDAX_DATA_PLANE";

/// The executable that a node runs as its data plane.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataPlane {
    /// The `addax-engine` next to this executable.
    #[default]
    Builtin,
    /// The `addax-spdk` next to this executable.
    Spdk,
    /// One of those two executables at another path.
    #[serde(untagged)]
    Binary(PathBuf),
}

impl FromStr for DataPlane {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "builtin" => Ok(Self::Builtin),
            "spdk" => Ok(Self::Spdk),
            path if let Err(error) = check_program(Path::new(path)) => Err(error.into()),
            path => match Path::new(path).canonicalize() {
                Ok(binary) if binary.is_file() => Ok(Self::Binary(binary)),
                Ok(_) => bail!("{path} is not a regular file"),
                Err(error) => bail!("{path}: {error}; expected builtin, spdk or the path of an executable"),
            },
        }
    }
}

impl DataPlane {
    pub fn is_default(&self) -> bool {
        *self == Self::Builtin
    }

    /// Whether the executable is `addax-spdk`.
    pub fn is_spdk(&self) -> bool {
        self.path().ends_with(SPDK_BINARY)
    }

    /// The path of the executable, absolute or relative to the directory of this one.
    fn path(&self) -> &Path {
        match self {
            Self::Builtin => Path::new(BUILTIN_BINARY),
            Self::Spdk => Path::new(SPDK_BINARY),
            Self::Binary(path) => path,
        }
    }

    /// Returns the absolute path of the executable. Fails for `spdk_tgt`, and for a missing `addax-spdk`.
    pub fn locate(&self) -> Result<PathBuf> {
        check_program(self.path())?;
        let path = std::env::current_exe().context("cannot locate the addax binary")?.with_file_name(self.path());
        ensure!(
            *self != Self::Spdk || path.exists(),
            "data plane spdk is not installed: {} does not exist; build it with `make spdk SPDK_DIR=DIR`, install \
             the package addax-spdk, or pass --data-plane builtin",
            path.display()
        );
        Ok(path)
    }
}

/// How the reactors of `addax-spdk` wait for work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum ReactorMode {
    Polled,
    Interrupt,
}

/// The data-plane options of `addax up` and `addax demo`.
#[derive(Debug, Clone, Default, Args)]
pub struct ClusterOptions {
    /// Data plane of one node or of all nodes: builtin (addax-engine), spdk (addax-spdk), or the path of one of those
    /// executables. A comma-separated list has one value per node. May be repeated. A new cluster
    /// defaults to $ADDAX_DATA_PLANE, or to builtin.
    #[arg(long, value_name = "[NODE=]PLANE", help_heading = "Data plane")]
    data_plane: Vec<String>,
    /// CPUs of the data plane of one node or of all nodes, as a mask (0x3) or a list in brackets ([0,2-3]). May be
    /// repeated. Defaults to half of the available CPUs and at most 8, or to one CPU if several nodes share the machine.
    #[arg(long, value_name = "[NODE=]MASK", help_heading = "Data plane")]
    cores: Vec<String>,
    /// Memory for the I/O buffers of one node or of each node, in MiB. May be repeated. Defaults to 64 per CPU of the
    /// data plane, or to 64 in total on hugepages.
    #[arg(long, value_name = "[NODE=]MIB", help_heading = "Data plane")]
    memory_mib: Vec<String>,
    /// Whether the reactors of addax-spdk poll continuously, which needs dedicated CPUs, or sleep while idle. A new
    /// cluster defaults to interrupt.
    #[arg(long, value_name = "MODE", help_heading = "Data plane")]
    reactor_mode: Option<ReactorMode>,
}

impl ClusterOptions {
    /// Applies the options to a new cluster. The environment's list is repeated, so that it fits any number of nodes.
    pub fn apply_to_new(&self, cluster: &mut Cluster) -> Result<()> {
        let default = std::env::var(DEFAULT_VARIABLE).unwrap_or_default();
        if self.data_plane.is_empty() && !default.is_empty() {
            assign(&mut cluster.nodes, &parse_list(&default).context(DEFAULT_VARIABLE)?);
        }
        self.apply(cluster)
    }

    /// Applies the options that were given, and leaves the others as they are.
    pub fn apply(&self, cluster: &mut Cluster) -> Result<()> {
        for text in &self.data_plane {
            let (nodes, list) = select(cluster, text).context("--data-plane")?;
            let planes = parse_list(list).context("--data-plane")?;
            ensure!(
                planes.len() == 1 || planes.len() == nodes.len(),
                "--data-plane {text}: expected one value, or one per node ({}), but found {}",
                nodes.len(),
                planes.len()
            );
            assign(nodes, &planes);
        }
        for text in &self.cores {
            let (nodes, mask) = select(cluster, text).context("--cores")?;
            parse_cpus(mask).context("--cores")?;
            nodes.iter_mut().for_each(|node| node.cores = Some(mask.to_owned()));
        }
        for text in &self.memory_mib {
            let (nodes, size) = select(cluster, text).context("--memory-mib")?;
            let size = parse_memory(size).with_context(|| format!("--memory-mib {text}"))?;
            nodes.iter_mut().for_each(|node| node.memory_mib = Some(size));
        }
        cluster.nodes.iter_mut().for_each(|node| node.reactor_mode = self.reactor_mode.or(node.reactor_mode));
        Ok(())
    }
}

/// Splits `[NODE=]VALUE` into the nodes to which it applies and the value.
fn select<'a>(cluster: &'a mut Cluster, text: &'a str) -> Result<(&'a mut [NodeLayout], &'a str)> {
    let Some((name, value)) = text.split_once('=') else { return Ok((&mut cluster.nodes, text)) };
    match cluster.nodes.iter_mut().find(|node| node.name == name) {
        Some(node) => Ok((std::slice::from_mut(node), value)),
        None => bail!("node {name:?} is not in this cluster"),
    }
}

fn parse_memory(text: &str) -> Result<u32> {
    text.parse().ok().filter(|size| (8..=65536).contains(size)).context("expected a number of MiB from 8 to 65536")
}

fn parse_list(text: &str) -> Result<Vec<DataPlane>> {
    text.split(',').map(str::parse).collect()
}

fn assign(nodes: &mut [NodeLayout], planes: &[DataPlane]) {
    nodes.iter_mut().zip(planes.iter().cycle()).for_each(|(node, plane)| node.data_plane = plane.clone());
}

/// The data-plane options of `addax agent`.
#[derive(Debug, Default, Args)]
pub struct AgentOptions {
    /// Data plane to run: builtin (addax-engine) or spdk (addax-spdk) from the directory of this executable, or the
    /// path of one of those executables. Defaults to builtin.
    #[arg(long, value_name = "PLANE", help_heading = "Data plane")]
    data_plane: Option<DataPlane>,
    /// JSON-RPC socket of an externally managed data plane. The agent uses it, but never starts or stops it.
    #[arg(long, value_name = "SOCKET", conflicts_with_all = ["data_plane", "data_plane_arg"], help_heading = "Data plane")]
    data_plane_socket: Option<PathBuf>,
    /// Additional argument for the data plane. May be repeated.
    #[arg(long, value_name = "ARGUMENT", allow_hyphen_values = true, help_heading = "Data plane")]
    data_plane_arg: Vec<String>,
    /// CPUs of the data plane, as a mask (0x3) or a list in brackets ([0,2-3]). Defaults to half of the available
    /// CPUs and at most 8, or to one CPU for a polled addax-spdk.
    #[arg(long, value_name = "MASK", conflicts_with = "data_plane_socket", help_heading = "Data plane")]
    cores: Option<String>,
    /// Whether the reactors of addax-spdk poll continuously, which needs dedicated CPUs, or sleep while idle. Defaults
    /// to polled, or to interrupt in a local cluster.
    #[arg(long, value_name = "MODE", conflicts_with = "data_plane_socket", help_heading = "Data plane")]
    reactor_mode: Option<ReactorMode>,
    /// Data-plane memory for I/O buffers, in MiB. Defaults to 64 per CPU of the data plane, or to 64 in total on
    /// hugepages.
    #[arg(long, value_name = "MIB", value_parser = parse_memory, conflicts_with = "data_plane_socket", help_heading = "Data plane")]
    memory_mib: Option<u32>,
    /// Allocate the data plane's I/O buffers from hugepages. addax-spdk does so whenever enough are free.
    #[arg(long, conflicts_with = "data_plane_socket", help_heading = "Data plane")]
    hugepages: bool,
}

impl AgentOptions {
    /// Takes the options that were not given from the node `name` among the `nodes` of this machine.
    pub fn or_local(self, name: &str, nodes: &[NodeLayout], resources: &Resources) -> Self {
        let Some((index, node)) = nodes.iter().cloned().enumerate().find(|(_, node)| node.name == name) else {
            return self;
        };
        Self {
            data_plane: self.data_plane.or(Some(node.data_plane)),
            cores: self.cores.or(node.cores).or_else(|| (nodes.len() > 1).then(|| resources.cpu_list(index, 1))),
            memory_mib: self.memory_mib.or(node.memory_mib),
            // The nodes of a local cluster may have to share CPUs.
            reactor_mode: self.reactor_mode.or(node.reactor_mode).or(Some(ReactorMode::Interrupt)),
            ..self
        }
    }

    /// Returns the configuration of a data plane that serves hosts at `address`.
    pub fn into_config(
        self,
        address: SocketAddr,
        default_socket: PathBuf,
        resources: &Resources,
    ) -> Result<DataPlaneConfig> {
        let plane = self.data_plane.unwrap_or_default();
        let mut extra_args = self.data_plane_arg;
        let is_polled = plane.is_spdk() && self.reactor_mode != Some(ReactorMode::Interrupt);
        if plane.is_spdk() && !is_polled {
            extra_args.push("--interrupt-mode".to_owned());
        }
        // A polled reactor uses its whole CPU even when it is idle.
        let cores =
            self.cores.unwrap_or_else(|| resources.cpu_list(0, if is_polled { 1 } else { resources.reactors() }));
        let reactors = parse_cpus(&cores).context("--cores")?.0.len();
        let hugepages = self.hugepages || plane.is_spdk();
        Ok(DataPlaneConfig {
            program: self.data_plane_socket.is_none().then(|| plane.locate()).transpose()?,
            address,
            rpc_socket: self.data_plane_socket.unwrap_or(default_socket),
            cores,
            memory_mib: self.memory_mib.unwrap_or_else(|| resources.buffers_mib(reactors, hugepages)),
            hugepages,
            extra_args,
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    fn apply(cluster: &mut Cluster, line: &str) -> Result<()> {
        let command = ClusterOptions::augment_args(clap::Command::new("up").no_binary_name(true));
        ClusterOptions::from_arg_matches(&command.try_get_matches_from(line.split_whitespace())?)?.apply(cluster)
    }

    #[test]
    fn a_choice_applies_to_its_nodes_and_persists_until_it_is_changed() {
        let mut cluster = Cluster::plan([127, 0, 0, 1].into(), 3, 14420, 1 << 30).unwrap();
        for (line, expected) in [
            ("--data-plane spdk", [true; 3]),
            ("--data-plane spdk,builtin,spdk", [true, false, true]),
            ("", [true, false, true]),
            ("--data-plane node-1=builtin", [false, false, true]),
        ] {
            apply(&mut cluster, line).unwrap();
            assert!(cluster.nodes.iter().map(|node| node.data_plane.is_spdk()).eq(expected), "{line}");
        }
        for (line, expected) in [
            ("--data-plane spdk,builtin", "one per node (3)"),
            ("--data-plane node-9=spdk", "node-9"),
            ("--data-plane dpdk", "expected builtin, spdk or the path"),
            ("--data-plane node-2=/opt/spdk_tgt", "opens its disks unchanged"),
            ("--cores 0x0", "expected a mask"),
            ("--memory-mib 4", "from 8 to 65536"),
        ] {
            assert!(format!("{:#}", apply(&mut cluster, line).unwrap_err()).contains(expected), "{line}");
        }
    }

    #[test]
    fn each_data_plane_gets_its_own_arguments() {
        for (binary, cpus, nodes, line, expected) in [
            ("/addax-engine", 2, 1, "", "[4] -s 64 --no-huge --wait-for-rpc"),
            ("/addax-engine", 8, 1, "", "[4,5,6,7] -s 256 --no-huge --wait-for-rpc"),
            ("/addax-engine", 8, 3, "", "[6] -s 64 --no-huge --wait-for-rpc"),
            ("/addax-engine", 2, 3, "--memory-mib node-3=32", "[4] -s 32 --no-huge --wait-for-rpc"),
            ("/addax-spdk", 4, 1, "", "[4,5] -s 128 --wait-for-rpc --interrupt-mode"),
            ("/addax-spdk", 8, 1, "--reactor-mode polled", "[4] -s 64 --wait-for-rpc"),
            ("/addax-spdk", 8, 1, "--reactor-mode polled --cores node-1=[1,2]", "[1,2] -s 128 --wait-for-rpc"),
        ] {
            let resources = Resources {
                cpus: (4..).take(cpus).collect(),
                parallelism: cpus,
                memory_bytes: 64 << 30,
                has_hugepages: false,
            };
            let mut cluster = Cluster::plan([127, 0, 0, 1].into(), nodes, 14420, 1 << 30).unwrap();
            apply(&mut cluster, line).unwrap();
            assign(&mut cluster.nodes, &[DataPlane::Binary(binary.into())]);
            let options = AgentOptions::default().or_local(&format!("node-{nodes}"), &cluster.nodes, &resources);
            let config = options.into_config(([127, 0, 0, 1], 4420).into(), "s".into(), &resources).unwrap();
            assert_eq!(config.args().join(" "), format!("-r s -m {expected}"));
            assert_eq!(config.program, Some(binary.into()));
        }
    }

    #[test]
    fn a_stored_choice_of_spdk_tgt_can_be_read_but_not_started() {
        let stored: DataPlane = serde_json::from_str("\"/opt/spdk_tgt\"").unwrap();
        assert!(stored.locate().unwrap_err().to_string().contains("--data-plane builtin"));
    }

    #[test]
    fn a_missing_addax_spdk_is_reported_with_the_command_that_builds_it() {
        assert!(DataPlane::Spdk.locate().unwrap_err().to_string().contains("make spdk"));
    }
}
