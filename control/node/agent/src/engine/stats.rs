//! I/O statistics of volumes, their replicas and this node's disks, collected from the data planes on demand.
//!
//! *Failures.* A process that does not respond in time is omitted.

use std::collections::BTreeMap;

use addax_owner::replica::record::{head_lvol_name, part_of_lvol, snapshot_of_lvol};
use addax_proto::engine_v1 as pb;
use engine_rpc::bdev::{BdevLatencies, Histogram};
use pb::event::Object;

use super::Engines;
use super::build::{parse_leg, volume_of};
use crate::disk::Disks;
use crate::hub::Hub;

fn op_stats(Histogram { bytes, latency_ns, buckets }: Histogram) -> pb::OpStats {
    pb::OpStats { bytes, latency_ns, buckets }
}

fn with_counters(stats: pb::IoStats, bdev: BdevLatencies) -> pb::IoStats {
    pb::IoStats { read: Some(op_stats(bdev.read)), write: Some(op_stats(bdev.write)), errors: bdev.errors, ..stats }
}

/// Returns the labels of a mirror or one of its legs.
fn engine_labels(bdev: &str) -> Option<pb::IoStats> {
    let (volume, replica, _) = volume_of(bdev).map(|volume| (volume, "", 0)).or_else(|| parse_leg(bdev))?;
    Some(pb::IoStats { volume: volume.to_owned(), replica: replica.to_owned(), ..pb::IoStats::default() })
}

/// Returns the labels of an lvol if it is the head or a snapshot of `replica`.
fn lvol_labels(replica: &pb::Replica, lvol: &str) -> Option<pb::IoStats> {
    let pb::Replica { name, volume, disk, head, .. } = replica;
    let is_head = head.parse().map_or(lvol == name, |head| lvol == head_lvol_name(name, &head));
    let snapshot = match is_head {
        true => String::new(),
        false => snapshot_of_lvol(name, lvol).or_else(|| part_of_lvol(name, lvol))?.to_string(),
    };
    let stats = pb::IoStats { volume: volume.clone(), replica: name.clone(), ..pb::IoStats::default() };
    Some(pb::IoStats { disk: disk.clone(), snapshot, ..stats })
}

impl Engines {
    /// The counters of all volumes that are served here, and of all replicas that are stored here.
    pub async fn io_stats(&self, disks: &Disks, hub: &Hub) -> pb::GetIoStatsResponse {
        let own: Vec<_> = self.lock().values().filter_map(|handle| handle.own.clone()).collect();
        let planes: Vec<_> =
            own.iter().chain([&self.context.plane]).filter_map(|status| status.borrow().plane.clone()).collect();
        let asked: Vec<_> = planes.iter().map(|plane| plane.client.addax_get_latencies()).collect();
        let answers = futures::future::join_all(asked).await;
        let disk_of_store: BTreeMap<_, _> =
            disks.ready().into_iter().map(|(name, disk)| (disk.store_name.clone(), name)).collect();
        let (objects, _) = hub.all();
        let disk_labels = |alias: &String| {
            let (store, lvol) = alias.split_once('/')?;
            let disk = disk_of_store.get(store)?;
            objects.iter().find_map(|object| match object {
                Object::Replica(replica) if replica.disk == *disk => lvol_labels(replica, lvol),
                _ => None,
            })
        };
        let mut all = pb::GetIoStatsResponse::default();
        for latencies in answers.into_iter().flatten() {
            all.bounds_ns = latencies.bounds_ns;
            for bdev in latencies.bdevs {
                if let Some(labels) = engine_labels(&bdev.name) {
                    all.stats.push(with_counters(labels, bdev));
                } else if (bdev.read.bytes > 0 || bdev.write.bytes > 0)
                    && let Some(labels) = bdev.aliases.iter().find_map(disk_labels)
                {
                    all.disk_stats.push(with_counters(labels, bdev));
                }
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use addax_owner::replica::record::{meta_lvol_name, snapshot_lvol_name};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn only_the_current_head_and_the_snapshots_count_for_a_replica() {
        let id = Uuid::from_u128(7);
        let original = pb::Replica { name: "r".to_owned(), ..pb::Replica::default() };
        let reverted = pb::Replica { head: id.to_string(), ..original.clone() };
        let snapshot = |replica, lvol: &str| lvol_labels(replica, lvol).map(|labels| labels.snapshot);
        assert_eq!(snapshot(&original, "r"), Some(String::new()));
        assert_eq!(snapshot(&reverted, &head_lvol_name("r", &id)), Some(String::new()));
        assert_eq!(snapshot(&reverted, &snapshot_lvol_name("r", &id)), Some(id.to_string()));
        for lvol in ["r".to_owned(), meta_lvol_name("r"), snapshot_lvol_name("other", &id)] {
            assert_eq!(snapshot(&reverted, &lvol), None, "{lvol}");
        }
    }
}
