//! Shows the accounts of disks in the output of `addax disk`, `addax node` and `addax volume show`.
//!
//! *Invariant.* Every number is one that a Node publishes, or the total of such numbers over several disks.

use std::collections::BTreeSet;

use addax_api::node::{DiskStatus, ReplicaSpace};
use addax_api::{Node, Orphan, Replica, ResourceExt};
use kube::Client;

use super::api;
use crate::output;

/// The title of a column, and its value in bytes. The value is `None` if the disk has not reported its account.
type Column = (&'static str, fn(&DiskStatus) -> Option<i64>);

const ALWAYS_SHOWN: [Column; 5] = [
    ("size", |disk| Some(disk.storage_maximum)),
    ("free", |disk| Some(disk.storage_available)),
    ("promised", |disk| Some(disk.space.as_ref()?.promised)),
    ("limit", |disk| Some(disk.space.as_ref()?.limit)),
    ("droppable", |disk| Some(disk.space.as_ref()?.droppable)),
];
const SHOWN_UNLESS_ZERO: [Column; 2] =
    [("trash", |disk| Some(disk.storage_trash)), ("demand", |disk| Some(disk.space.as_ref()?.demand))];

/// The columns of a table that show the space of disks.
pub struct Columns(Vec<Column>);

impl Columns {
    /// Chooses the columns for a table that covers `disks`.
    pub fn of(disks: &[&DiskStatus]) -> Self {
        let is_needed = |(_, value): &Column| disks.iter().any(|disk| value(disk).is_some_and(|bytes| bytes != 0));
        Self(ALWAYS_SHOWN.into_iter().chain(SHOWN_UNLESS_ZERO.into_iter().filter(is_needed)).collect())
    }

    /// Returns the header of a table that has these columns between the columns `before` and `after`.
    pub fn header(&self, before: &[&'static str], after: &[&'static str]) -> Vec<&'static str> {
        let titles: Vec<&'static str> = self.0.iter().map(|(title, _)| *title).collect();
        [before, titles.as_slice(), after].concat()
    }

    /// Returns the cells of a row that stands for `disks`.
    pub fn cells(&self, disks: &[&DiskStatus]) -> Vec<String> {
        let total = |(_, value): &Column| disks.iter().filter_map(|disk| value(disk)).reduce(i64::saturating_add);
        self.0.iter().map(total).map(cell).collect()
    }
}

fn cell(bytes: Option<i64>) -> String {
    bytes.map_or_else(|| "-".to_owned(), output::bytes)
}

/// The header for [`occupants`].
pub const OCCUPANT_HEADER: [&str; 6] = ["name", "kind", "reserved", "snapshots", "stored", "droppable"];

/// Returns a row for each replica, orphan and trash entry of a disk, with the largest reservation first.
pub fn occupants(disk: &DiskStatus, orphans: &[Orphan]) -> Vec<Vec<String>> {
    let trash: BTreeSet<String> =
        orphans.iter().filter(|orphan| orphan.trash().is_some()).map(ResourceExt::name_any).collect();
    let accounted = disk.space.iter().flat_map(|space| space.replicas.keys());
    let names: BTreeSet<&String> = accounted.chain(disk.scheduled_replicas.keys()).collect();
    let mut names = Vec::from_iter(names);
    names.sort_by_key(|name| std::cmp::Reverse(share(disk, name).map(|share| share.reserved)));
    let row = |name: &String| {
        let kind = match (disk.scheduled_replicas.contains_key(name), trash.contains(name)) {
            (true, _) => "replica",
            (false, true) => "trash",
            (false, false) => "orphan",
        };
        let sizes = share(disk, name).map(|share| [share.reserved, share.snapshots, share.stored, share.droppable]);
        let sizes = sizes.map_or([None; 4], |sizes| sizes.map(Some));
        [name.clone(), kind.to_owned()].into_iter().chain(sizes.map(cell)).collect::<Vec<String>>()
    };
    names.into_iter().map(row).collect()
}

fn share(disk: &DiskStatus, replica: &str) -> Option<ReplicaSpace> {
    disk.space.as_ref()?.replicas.get(replica).copied()
}

/// Says what erasing a volume's `replicas` would release and free. Returns `None` if the share of a replica is unknown, for
/// example because the user may not read its Node.
pub async fn effect_of_deletion(client: &Client, replicas: &[Replica]) -> Option<String> {
    let mut released = 0;
    let mut freed = 0;
    for replica in replicas {
        let status = api::<Node>(client).get(&replica.spec.node_id).await.ok()?.status?;
        let share = share(status.disk_status.get(&replica.spec.disk_id)?, &replica.name_any())?;
        released += share.reserved;
        freed += share.stored;
    }
    (!replicas.is_empty()).then(|| {
        format!(
            "deleting the volume would release {} of promised space and free up to {}, over all its replicas",
            output::bytes(released),
            output::bytes(freed)
        )
    })
}

#[cfg(test)]
mod tests {
    use addax_api::node::DiskSpace;

    use super::*;

    #[test]
    fn trash_and_demand_appear_only_if_a_disk_has_some() {
        let unreported = DiskStatus::default();
        let space = DiskSpace { limit: 9, promised: 8, demand: 2, ..DiskSpace::default() };
        let short = DiskStatus { space: Some(space), ..DiskStatus::default() };
        assert_eq!(Columns::of(&[&unreported]).header(&[], &[]), ["size", "free", "promised", "limit", "droppable"]);
        let columns = Columns::of(&[&unreported, &short]);
        assert_eq!(columns.header(&["disk"], &["errors"])[5..], ["droppable", "demand", "errors"]);
        assert_eq!(columns.cells(&[&unreported])[2], "-");
        assert_eq!(columns.cells(&[&short, &short, &unreported])[2], output::bytes(16));
    }

    #[test]
    fn the_largest_reservation_is_listed_first() {
        let reserving = |reserved| ReplicaSpace { reserved, ..ReplicaSpace::default() };
        let replicas = [("a".to_owned(), reserving(1)), ("b".to_owned(), reserving(2))].into();
        let disk = DiskStatus {
            space: Some(DiskSpace { replicas, ..DiskSpace::default() }),
            scheduled_replicas: [("a".to_owned(), 1), ("new".to_owned(), 5)].into(),
            ..DiskStatus::default()
        };
        let rows: Vec<String> = occupants(&disk, &[]).iter().map(|row| row[..2].join(" ")).collect();
        assert_eq!(rows, ["b orphan", "a replica", "new replica"]);
    }
}
