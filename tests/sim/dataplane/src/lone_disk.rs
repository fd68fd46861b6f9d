//! One machine whose [`Neighbor`] works without a pause while the drive, the power and the process fail (rule 35).
//!
//! A fault of a whole run rarely meets a metadata write. Here most faults do, and each load finds new damage.
//! Most kills leave a write in the drive, which takes effect while the next process runs (rule 40).
//! Every fourth seed formats a disk that held another lvstore, and creates more lvols than it has metadata pages at first.
//!
//! *Checks.* After every fault, the lvstore loads and accepts writes, and the checks of the neighbor and the agent hold.
//! At the end, it has all of its lvols and none of the earlier lvstore.

use std::rc::Rc;

use blobstore_format::image::Scan;
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use futures::future::{Either, join, select};
use mirror_sim::Rng;
use serde_json::json;

use crate::disk::Failure;
use crate::neighbor::Neighbor;
use crate::replica::Replica;
use crate::run::{Outcome, Setup};
use crate::site::{Fleet, Order, Site};

const MACHINE: usize = 0;
const FAULTS: u64 = 16;
/// Duration of the workload around each fault.
const WORK_NS: Nanos = 6 * NANOS_PER_MS;
/// Time within which the lvstore must be usable after a fault.
const RECOVERY_NS: Nanos = 5 * NANOS_PER_S;
/// Minimum and maximum time for which a write is stalled before a kill. The agent loads the lvstore within 20 ms.
const STALL_NS: (Nanos, Nanos) = (10 * NANOS_PER_MS, 120 * NANOS_PER_MS);
/// Number of blocks that hold the copies of the super block.
const SUPER_BLOCKS: u64 = 2;

pub(crate) fn run(setup: &Setup) -> Result<Outcome, String> {
    let mut fleet = Fleet::new(1, setup);
    let machine = Machine { core: fleet.agents().clone(), site: Rc::clone(fleet.site()), seed: setup.seed };
    let result = fleet.drive(async move { machine.run().await }, || false);
    let outcome = fleet.close();
    result.map(|()| Outcome { faults: FAULTS, ..outcome })
}

struct Machine {
    core: Core,
    site: Rc<Site>,
    seed: u64,
}

impl Machine {
    async fn run(&self) -> Result<(), String> {
        let is_crowded = self.seed.is_multiple_of(4);
        self.site.order(MACHINE, Order::Start);
        if is_crowded {
            self.with_new_lvstore(async |_| self.exceed_metadata("earlier", 60).await.map(drop)).await?;
            self.restart(Order::PowerOff).await;
            self.site.disk_image(MACHINE).wipe(0..SUPER_BLOCKS);
        }
        self.with_new_lvstore(async |replica| {
            let created = if is_crowded { self.exceed_metadata("current", 0).await? } else { 0 };
            self.inject_faults(replica).await?;
            let lvols =
                self.site.call(&self.core, MACHINE, "bdev_lvol_get_lvols", json!({ "lvs_name": "store" })).await;
            let lvols = lvols.map_err(|error| format!("{error:?}"))?;
            let names = lvols.as_array().into_iter().flatten().filter_map(|lvol| lvol["name"].as_str());
            match ["current", "earlier"].map(|prefix| names.clone().filter(|name| name.starts_with(prefix)).count()) {
                [current, 0] if current == created => Ok(()),
                [current, earlier] => {
                    Err(format!("the disk has {current} of {created} lvols, and {earlier} earlier ones"))
                }
            }
        })
        .await
    }

    /// Runs `work` next to an agent that has formatted the disk.
    async fn with_new_lvstore(&self, work: impl AsyncFnOnce(&Replica) -> Result<(), String>) -> Result<(), String> {
        let replica = Replica::new(MACHINE, 1, self.seed, None);
        let work = async {
            while !replica.is_created() {
                self.core.sleep(NANOS_PER_MS).await;
            }
            work(&replica).await
        };
        match select(Box::pin(work), Box::pin(replica.supervise(&self.core, &self.site, None))).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => Err("the agent has ended".to_owned()),
        }
    }

    /// Creates one lvol for each metadata page and `extra` more, and returns their number.
    async fn exceed_metadata(&self, prefix: &str, extra: usize) -> Result<usize, String> {
        let scan = Scan::read(self.site.disk_image(MACHINE), None).map_err(|error| error.to_string())?;
        let count = scan.geometry.md_len as usize + extra;
        for number in 0..count {
            let name = format!("{prefix}-{number}");
            let lvol = json!({ "lvol_name": name, "size_in_mib": 1, "thin_provision": true, "lvs_name": "store" });
            let created = self.site.call(&self.core, MACHINE, "bdev_lvol_create", lvol).await;
            created.map_err(|error| format!("an empty disk has no room for lvol {number}: {error:?}"))?;
        }
        Ok(count)
    }

    async fn restart(&self, order: Order) {
        self.site.order(MACHINE, order);
        self.site.order(MACHINE, Order::Start);
        self.core.sleep(NANOS_PER_MS / 4).await;
    }

    async fn inject_faults(&self, replica: &Replica) -> Result<(), String> {
        let mut rng = Rng::salted(self.seed);
        let mut neighbor = Neighbor::new(&self.core, &self.site, replica, Rng::salted(rng.draw()));
        for _ in 0..FAULTS {
            let until = self.core.now() + WORK_NS;
            let work = async {
                while self.core.now() < until {
                    if !neighbor.step().await? {
                        self.core.sleep(WORK_NS / 20).await;
                    }
                }
                Ok::<_, String>(())
            };
            join(work, self.inject(&mut rng)).await.0?;
            while !neighbor.verify().await? {
                replica.check_store()?;
                if self.core.now() > until + RECOVERY_NS {
                    return Err("the lvstore does not recover".to_owned());
                }
                self.core.sleep(50 * NANOS_PER_MS).await;
            }
        }
        replica.check_store()
    }

    async fn inject(&self, rng: &mut Rng) {
        let disk = self.site.disk_image(MACHINE);
        self.core.sleep(rng.below(WORK_NS)).await;
        if rng.percent(50) {
            let failure = [Failure::Write, Failure::Flush, Failure::NoSpace][rng.index(3)];
            self.site.log_event(|| format!("fault {failure:?}"));
            disk.fail_next(failure);
            if rng.percent(50) {
                return;
            }
            // The process usually ends before its agent has noticed the failure.
            self.core.sleep(rng.below(WORK_NS / 2)).await;
        }
        let order = if rng.percent(45) { Order::Kill } else { Order::PowerOff };
        if order == Order::Kill && rng.percent(60) {
            let delay = rng.range(STALL_NS.0, STALL_NS.1);
            self.site.log_event(|| format!("the next write is stalled for {} ms", delay / NANOS_PER_MS));
            disk.stall_next_write(&self.core, delay, WORK_NS / 2).await;
        }
        self.restart(order).await;
        if rng.percent(25) {
            // The power fails during the recovery.
            disk.cut_after(rng.range(1, 20));
            self.core.sleep(50 * NANOS_PER_MS).await;
            self.restart(Order::PowerOff).await;
        }
    }
}
