//! Scenarios that delay I/O without any fault of a replica, so that no replica may be ejected.

use std::rc::Rc;

use engine_bdev::IoOp;
use engine_reactor::driver::{NANOS_PER_S, Nanos};
use mirror_sim::Rng;
use serde_json::json;

use super::{REPLICAS, Run};
use crate::site::Order;

/// Maximum duration of a scenario, which is several times as long as a slow replica may stay.
pub(super) const DURATION_NS: Nanos = 60 * NANOS_PER_S;
/// Duration of a stall, which exceeds the time after which a replica is hung.
const STALL_NS: Nanos = 3 * NANOS_PER_S;
/// Bytes per second of a slow disk.
const SLOW_RATE: u64 = 100_000_000;

impl Run {
    /// Runs `delay` on the healthy volume, and fails if its membership changes.
    async fn keep_members(&self, cause: &str, delay: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        self.wait_until_in_sync().await?;
        let before = self.volume.membership_store.record();
        delay.await?;
        let after = self.volume.membership_store.record();
        if after.config_number != before.config_number {
            return Err(format!("{cause} has changed the membership from {before:?} to {after:?}"));
        }
        Ok(())
    }

    /// Blocks each data reactor of the engine in turn. The volume must be allowed to use all of them.
    pub(super) async fn stall_lanes(self: &Rc<Self>) -> Result<(), String> {
        let machine = self.serving_engine()?.machine;
        let process = self.site.process(machine).ok_or("the engine does not run")?;
        let stalls = async {
            for reactor in process.data_cores.iter() {
                self.site.order(machine, Order::Stall(reactor.id(), STALL_NS));
                self.core.sleep(STALL_NS + NANOS_PER_S / 2).await;
            }
            Ok(())
        };
        self.keep_members("a stalled lane", stalls).await
    }

    /// Lets another volume saturate the disk of one replica, which the windows of ADR 106 then throttle.
    pub(super) async fn load_one_disk(self: &Rc<Self>, rng: &mut Rng) -> Result<(), String> {
        let machine = 1 + rng.index(3);
        REPLICAS.for_each(|machine| self.site.disk_image(machine).limit_rate(SLOW_RATE));
        let lvol = json!({ "lvol_name": "heavy", "size_in_mib": 16, "thin_provision": true, "lvs_name": "store" });
        self.volume.call(machine, "bdev_lvol_create", lvol).await?;
        let network = self.site.network.clone();
        let until = network.now() + DURATION_NS;
        let load = async {
            let goes_on = move |_| network.now() < until;
            self.site.stream((machine, "store/heavy"), IoOp::Write { fua: false }, (32, 128), goes_on).await.map(drop)
        };
        self.keep_members("a busy neighbor", load).await
    }
}
