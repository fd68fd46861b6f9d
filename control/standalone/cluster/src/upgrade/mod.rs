//! Rolling upgrades of plain hosts: `addax upgrade` makes one node after another restart the processes whose binary a
//! package has replaced. This module has the messages, [`decision`] the rules, and [`node`] the actions of a node.
//!
//! *Flow.* The command sets the annotation [`INSPECT`] of a node's Member to a new ID. The node's manager responds with a
//! [`Report`] in the annotation [`REPORT`] of its Node. The command copies the ID of that report into the annotation
//! [`RESTART`] of the Member. The node then restarts the first [`Stage`] of its outdated processes, and reports again.
//!
//! *Invariants.* Only an administrator can write a Member. A request consists of IDs, so it cannot choose what a node runs.
//! The ID of a report is random, is used at most once, and is valid only for the manager process that chose it. A request
//! therefore has no effect after a reboot or a restore of objects.
//!
//! *Compatibility.* The command and the restart run the new release, and the manager runs the old one. The annotations and
//! the command line `addax restart --outdated NODE` must stay compatible between releases.

pub mod decision;
pub mod node;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::process::Stdio;
use std::time::Duration;

use addax_api::Node;
use anyhow::{Context, Result};
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use crate::member::Member;
use crate::process::installed_binary;

/// Annotation of a Member. A new value asks the node for a new report.
pub const INSPECT: &str = "standalone.addax.io/inspect";
/// Annotation of a Member with the ID of the report on which the node is to act. It is set while an upgrade is unfinished.
pub const RESTART: &str = "standalone.addax.io/restart";
/// Annotation of a Node with its latest report, in JSON.
pub const REPORT: &str = "standalone.addax.io/upgrade-report";

/// Time that the installed binary has to print its version.
const VERSION_DEADLINE: Duration = Duration::from_secs(20);

/// A kind of process, in the order of the restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Process {
    Supervisor,
    Etcd,
    ApiServer,
    Agent,
    Manager,
    DataPlane,
}

/// The processes that one request restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The supervisor, the etcd member and the API server, which all nodes of a machine share.
    Machine,
    /// The agent and the manager.
    Daemons,
    /// The node's data plane, and those of isolated volumes.
    DataPlanes,
}

impl Process {
    /// The stage in which this process is restarted.
    pub fn stage(self) -> Stage {
        match self {
            Self::Supervisor | Self::Etcd | Self::ApiServer => Stage::Machine,
            Self::Agent | Self::Manager => Stage::Daemons,
            Self::DataPlane => Stage::DataPlanes,
        }
    }
}

impl std::fmt::Display for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Supervisor => "supervisor",
            Self::Etcd => "etcd member",
            Self::ApiServer => "API server",
            Self::Agent => "agent",
            Self::Manager => "manager",
            Self::DataPlane => "data plane",
        })
    }
}

/// The binaries that are installed on a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Package {
    /// The version that `addax` prints.
    pub version: String,
    /// The machine's CPU architecture.
    pub architecture: String,
    /// SHA-256 digests by file name. They distinguish builds that have the same version.
    pub digests: BTreeMap<String, String>,
}

impl Package {
    /// Describes the files at the path from which this process was started. Fails if `addax` does not run.
    pub async fn installed() -> Result<Self> {
        let addax = installed_binary()?;
        let mut command = tokio::process::Command::new(&addax);
        command.arg("--version").stdin(Stdio::null()).kill_on_drop(true);
        let failed = || format!("`{} --version` does not print a version; install the package again", addax.display());
        let output = timeout(VERSION_DEADLINE, command.output()).await.with_context(failed)?.with_context(failed)?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.split_whitespace().nth(1).with_context(failed)?.to_owned();
        let digests = tokio::task::spawn_blocking(move || {
            let mut digests = BTreeMap::new();
            for (name, path) in [("addax-engine", addax.with_file_name("addax-engine")), ("addax", addax)] {
                let mut hasher = Sha256::new();
                match File::open(&path).and_then(|mut file| std::io::copy(&mut file, &mut hasher)) {
                    Ok(_) => _ = digests.insert(name.to_owned(), format!("{:x}", hasher.finalize())),
                    // An administrator's machine needs no data plane.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
                }
            }
            Ok(digests)
        });
        Ok(Self { version, architecture: std::env::consts::ARCH.to_owned(), digests: digests.await?? })
    }

    /// Whether both are the same build, as far as they can be compared.
    pub fn matches(&self, other: &Self) -> bool {
        let is_same = |(name, digest)| other.digests.get::<String>(name).is_none_or(|theirs| theirs == digest);
        self.version == other.version && (self.architecture != other.architecture || self.digests.iter().all(is_same))
    }
}

/// What an administrator asks of a node. An absent annotation is an empty string.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// The value of [`INSPECT`].
    pub inspect: String,
    /// The value of [`RESTART`].
    pub restart: String,
}

impl Request {
    /// Reads the request from the Member of a node.
    pub fn of(member: &Member) -> Self {
        let value = |key| member.annotations().get::<str>(key).cloned().unwrap_or_default();
        Self { inspect: value(INSPECT), restart: value(RESTART) }
    }
}

/// What a node has installed, and what it still runs from other binaries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The ID with which a restart can be requested.
    pub id: String,
    /// The value of [`INSPECT`] to which this report responds.
    pub inspect: String,
    /// The installed binaries.
    pub package: Package,
    /// The processes whose binary was replaced, in the order of the restarts.
    pub outdated: Vec<Process>,
    /// Why the preceding restart or this inspection has failed.
    pub failure: Option<String>,
}

impl Report {
    /// Reads the latest report of a node.
    pub fn of(node: &Node) -> Option<Self> {
        serde_json::from_str(node.annotations().get(REPORT)?).ok()
    }
}
