//! The operations, faults and mishaps, and the weights with which they are drawn.
//!
//! A weight is relative to the others of its group. A weight of 0 omits the choice.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use clap::ValueEnum;
use e2e::cluster::Random;

/// One group of choices.
pub trait Choice: ValueEnum + Copy {
    /// The name that sets the weights of the whole group.
    const GROUP: &str;

    fn default_weight(self) -> u64;

    /// Returns the name on the command line and in the log.
    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

/// An operation of a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Operation {
    /// Wait for a few seconds
    Pause,
    /// Read the whole volume
    Read,
    /// Take a snapshot while the host writes
    Snapshot,
    /// Delete a snapshot
    DeleteSnapshot,
    /// Revert to a snapshot
    Revert,
    /// Create a linked or a full clone
    Clone,
    /// Start to flatten a linked clone
    Flatten,
    /// Expand the volume, and wait for the new size
    Expand,
    /// Request an expansion, and continue while it is pending
    PendingExpansion,
    /// Move the volume while the host writes
    Move,
    /// Detach the volume while the host writes, and attach it again
    Detach,
    /// Change the number of replicas
    ReplicaCount,
    /// Delete an in-sync replica
    DeleteReplica,
    /// Delete the volume, and restore it from the trash
    Trash,
    /// Start a verification
    Verify,
    /// Remove the volume, and create a new one if it has no relative
    Remove,
}

impl Choice for Operation {
    const GROUP: &str = "operations";

    fn default_weight(self) -> u64 {
        match self {
            Self::Snapshot => 10,
            Self::DeleteSnapshot => 7,
            Self::Pause | Self::Revert => 5,
            Self::Clone | Self::Move | Self::ReplicaCount | Self::DeleteReplica => 3,
            Self::Read | Self::Flatten | Self::Expand | Self::PendingExpansion | Self::Detach | Self::Trash => 2,
            Self::Verify | Self::Remove => 1,
        }
    }
}

/// A fault that destroys no replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// Kill a data plane
    KillDataPlane,
    /// Kill the data planes of two or three nodes
    KillDataPlanes,
    /// Kill an agent
    KillAgent,
    /// Kill one manager or all of them
    KillManager,
    /// Kill the API server
    KillApi,
    /// Kill all processes of a node
    KillNode,
    /// Kill all processes of the cluster
    KillAll,
    /// Cut the power of a node, whose drive loses unflushed sectors
    Reboot,
    /// Cut the power of all nodes
    Blackout,
    /// Stop one process or all processes of a node, and resume them later
    Stop,
    /// Let a data plane run for a fifth of the time
    SlowDataPlane,
    /// Delay the traffic between a node and the API server
    HoldApi,
    /// Drop the packets between two nodes, in one direction or in both
    Partition,
    /// Cut a node off from the other nodes and from the API server
    Isolate,
    /// Limit the bandwidth of a node
    SlowNetwork,
    /// Reset the TCP connections of a node
    Disconnect,
    /// Allocate all free space of a disk
    FullDisk,
    /// Kill a data plane, and delete its retained memory
    LostMemory,
    /// Kill an agent, and delete its records of replicas
    LostRecords,
    /// Flip bits in data blocks of a drive
    BitFlip,
    /// Fail a flush of a drive, which loses its cache
    FailedFlush,
    /// Stall writes in a drive for seconds, and kill the data plane meanwhile
    StalledWrite,
}

impl Choice for Fault {
    const GROUP: &str = "faults";

    fn default_weight(self) -> u64 {
        match self {
            Self::KillDataPlane => 8,
            Self::KillAgent | Self::KillNode | Self::BitFlip => 5,
            Self::Stop | Self::Partition | Self::FailedFlush | Self::StalledWrite => 4,
            Self::Reboot | Self::FullDisk => 3,
            Self::KillDataPlanes | Self::KillManager | Self::Isolate | Self::Disconnect | Self::LostMemory => 2,
            Self::KillApi | Self::KillAll | Self::Blackout | Self::HoldApi | Self::LostRecords => 1,
            Self::SlowDataPlane | Self::SlowNetwork => 1,
        }
    }
}

/// An error of an operator or a failure of a drive, which can destroy replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Mishap {
    /// Start the round without a mishap
    Nothing,
    /// Restore one node or two in turn, or only their disks, to an earlier image
    Rollback,
    /// Delete the disk file of a running node, and replace the disk
    UnlinkDisk,
    /// Rename a disk file while it is open, and again while its node is down
    RenameDisk,
    /// Fill the file system under a disk file and an agent's state
    FullFileSystem,
    /// Delete the state directory of an agent
    LostAgentState,
    /// Use a drive that develops bad sectors, fails a flush and fails all writes, and replace it
    FailingDrive,
}

impl Choice for Mishap {
    const GROUP: &str = "mishaps";

    fn default_weight(self) -> u64 {
        if self == Self::Nothing { 4 } else { 1 }
    }
}

/// An invalid argument of `--weight`.
#[derive(Debug, thiserror::Error)]
#[error("expected NAME=NUMBER with a name from --help")]
pub struct InvalidWeight;

/// The weights of all choices, by name.
#[derive(Debug, Clone)]
pub struct Weights(BTreeMap<String, u64>);

/// Returns the group, the name, the default weight and the description of every choice.
fn catalog() -> Vec<(&'static str, String, u64, String)> {
    fn of<T: Choice>() -> Vec<(&'static str, String, u64, String)> {
        let help = |choice: &T| Some(choice.to_possible_value()?.get_help()?.to_string());
        let row = |choice: &T| (T::GROUP, choice.name(), choice.default_weight(), help(choice).unwrap_or_default());
        T::value_variants().iter().map(row).collect()
    }
    [of::<Operation>(), of::<Fault>(), of::<Mishap>()].concat()
}

impl Weights {
    /// Applies the changes to the defaults, in order.
    pub fn new(changes: &[(String, u64)]) -> Self {
        let weigh = |(group, name, default, _): (&str, String, u64, String)| {
            let change = changes.iter().rfind(|(target, _)| *target == name || target == group);
            (name, change.map_or(default, |(_, weight)| *weight))
        };
        Self(catalog().into_iter().map(weigh).collect())
    }

    /// Parses `NAME=NUMBER`, where the name is that of a choice or of a group.
    pub fn parse_change(text: &str) -> Result<(String, u64), InvalidWeight> {
        let (target, weight) = text.split_once('=').ok_or(InvalidWeight)?;
        let is_known = catalog().iter().any(|(group, name, ..)| *group == target || name == target);
        let weight = weight.parse::<u32>().ok().filter(|_| is_known).ok_or(InvalidWeight)?;
        Ok((target.to_owned(), weight.into()))
    }

    /// Lists all choices for `--help`.
    pub fn help() -> String {
        let mut text = String::new();
        for group in catalog().chunk_by(|one, other| one.0 == other.0) {
            // Writing to a string does not fail.
            let _ = writeln!(text, "Default weights of the {}:", group[0].0);
            for (_, name, weight, help) in group {
                let _ = writeln!(text, "  {name:18} {weight:2}  {help}");
            }
            text.push('\n');
        }
        text
    }

    pub fn of(&self, choice: impl Choice) -> u64 {
        self.0.get(&choice.name()).copied().unwrap_or(0)
    }

    /// Draws one of the possible choices, unless all their weights are 0.
    pub fn draw<T: Choice>(&self, random: &mut Random, is_possible: impl Fn(T) -> bool) -> Option<T> {
        let possible = || T::value_variants().iter().copied().filter(|choice| is_possible(*choice));
        let point = random.below(possible().map(|choice| self.of(choice)).sum());
        let mut end = 0;
        possible().find(|choice| {
            end += self.of(*choice);
            point < end
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weights(text: &str) -> Weights {
        Weights::new(&Vec::from_iter(text.split(',').map(|change| Weights::parse_change(change).unwrap())))
    }

    #[test]
    fn a_later_change_overrides_an_earlier_one() {
        let weights = weights("reboot=9,faults=0,stalled-write=25");
        assert_eq!([Fault::Reboot, Fault::Stop, Fault::StalledWrite].map(|fault| weights.of(fault)), [0, 0, 25]);
        assert_eq!(weights.of(Operation::Snapshot), Operation::Snapshot.default_weight());
        assert_eq!(weights.0.len(), catalog().len(), "two choices have the same name");
    }

    #[test]
    fn only_possible_choices_with_a_weight_are_drawn() {
        let weights = weights("faults=0,stop=1,reboot=3,blackout=50");
        let mut random = Random::new(1);
        let drawn =
            Vec::from_iter((0..400).map(|_| weights.draw(&mut random, |fault: Fault| fault != Fault::Blackout)));
        let count = |fault| drawn.iter().filter(|found| **found == Some(fault)).count();
        assert_eq!(count(Fault::Stop) + count(Fault::Reboot), 400);
        assert!((70..130).contains(&count(Fault::Stop)));
        assert_eq!(weights.draw(&mut random, |fault: Fault| fault == Fault::KillApi), None);
    }

    #[test]
    fn an_invalid_change_is_rejected() {
        for text in ["stalled_write=1", "stop", "stop=-1", "stop=many"] {
            assert!(Weights::parse_change(text).is_err(), "{text}");
        }
    }
}
