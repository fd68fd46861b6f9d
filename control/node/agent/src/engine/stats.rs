//! I/O statistics of volumes and their replicas, collected from the data planes on demand.
//!
//! *Failures.* A process that does not respond in time is omitted.

use addax_proto::engine_v1 as pb;
use engine_rpc::bdev::{BdevLatencies, Histogram};

use super::Engines;
use super::build::{parse_leg, volume_of};

fn op_stats(Histogram { bytes, latency_ns, buckets }: Histogram) -> pb::OpStats {
    pb::OpStats { bytes, latency_ns, buckets }
}

impl Engines {
    /// The counters of all volumes that are served here.
    pub async fn io_stats(&self) -> pb::GetIoStatsResponse {
        let own: Vec<_> = self.lock().values().filter_map(|handle| handle.own.clone()).collect();
        let planes: Vec<_> =
            own.iter().chain([&self.context.plane]).filter_map(|status| status.borrow().plane.clone()).collect();
        let asked: Vec<_> = planes.iter().map(|plane| plane.client.addax_get_latencies()).collect();
        let mut all = pb::GetIoStatsResponse::default();
        for latencies in futures::future::join_all(asked).await.into_iter().flatten() {
            all.bounds_ns = latencies.bounds_ns;
            all.stats.extend(latencies.bdevs.into_iter().filter_map(|BdevLatencies { name, read, write, errors }| {
                let (volume, replica, _) =
                    volume_of(&name).map(|volume| (volume, "", 0)).or_else(|| parse_leg(&name))?;
                Some(pb::IoStats {
                    volume: volume.to_owned(),
                    replica: replica.to_owned(),
                    read: Some(op_stats(read)),
                    write: Some(op_stats(write)),
                    errors,
                })
            }));
        }
        all
    }
}
