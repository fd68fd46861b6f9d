//! Power cuts at every disk write during partial-block writes to a volume with 512-byte sectors.
//!
//! One workload is repeated for each write and flush that each of the three disks receives, with and without checksums.
//! It is also repeated for a volume with checksums and a single remote replica.
//! All machines lose power during that operation. Unflushed blocks are torn between their sectors.
//!
//! *Checks.* After the restart, the data is readable. Each sector has its last durable value or a later one, so a sector
//! that the host did not write is unchanged. The resync makes all replicas equal to that data, and finds no corruption.

use std::cell::RefCell;
use std::ops::{Range, RangeInclusive};
use std::rc::Rc;

use engine_bdev::IoOp;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use serde_json::json;

use crate::disk::{BLOCK_BYTES, SECTOR_BYTES};
use crate::membership_store::MembershipStore;
use crate::replica::{Replica, name};
use crate::run::{Broken, Outcome, REPLICAS, Setup, record};
use crate::site::{CallError, Fleet, Order};
use crate::volume::{Engine, MIRROR, Volume};

/// Size of the volume.
const MIB: u64 = 2;
/// The machine that serves the volume.
const ENGINE: usize = 1;
/// Time in which all machines start and load their disks.
const BOOT_NS: Nanos = 500 * NANOS_PER_MS;
/// The sectors that are checked. Sector 2048 begins a region and a cluster, which is unallocated at first.
const CHECKED: Range<usize> = 2016..2080;
const WRITE: IoOp = IoOp::Write { fua: false };
const FLUSH: Step = (IoOp::Flush, 0..0, 0);

/// An operation, its sectors, and the byte with which it fills them.
type Step = (IoOp, Range<usize>, u8);

const WORKLOAD: [Step; 10] = [
    (WRITE, 2017..2018, 2),
    (IoOp::Write { fua: true }, 2019..2021, 3),
    (WRITE, 2022..2035, 4),
    (WRITE, 2045..2051, 5),
    FLUSH,
    (WRITE, 2052..2053, 6),
    (IoOp::WriteZeroes, 2041..2043, 0),
    (IoOp::Unmap, 2023..2034, 0),
    (IoOp::Write { fua: true }, 2047..2049, 7),
    FLUSH,
];

/// Runs all power cuts with the delays and losses of one seed. The outcome counts them as faults.
///
/// # Errors
/// Returns a description of the first violation.
pub fn run(setup: &Setup) -> Result<Outcome, String> {
    let Setup { seed, broken, .. } = *setup;
    let mut faults = 0;
    for (checksums, machines) in [(true, ENGINE + 1..=ENGINE + 1), (true, REPLICAS), (false, REPLICAS)] {
        for disk in machines.clone() {
            for count in 1.. {
                let mut fleet = Fleet::new(REPLICAS.end() + 1, setup);
                let was_cut = cut_once(&mut fleet, seed, checksums, machines.clone(), broken, (disk, count));
                fleet.close();
                faults += 1;
                if !was_cut.map_err(|error| {
                    format!("checksums {checksums} on {machines:?}, write {count} of disk {disk}: {error}")
                })? {
                    break;
                }
            }
        }
    }
    Ok(Outcome { faults, ..Outcome::default() })
}

/// Returns whether the power failed during the workload. If not, it failed afterwards.
fn cut_once(
    fleet: &mut Fleet,
    seed: u64,
    checksums: bool,
    machines: RangeInclusive<usize>,
    broken: Option<Broken>,
    (disk, count): (usize, u64),
) -> Result<bool, String> {
    let core = fleet.agents().clone();
    let site = Rc::clone(fleet.site());
    let replicas = machines
        .clone()
        .map(|machine| (machine, Replica::new(machine, MIB, seed, broken).with_checksums(checksums)))
        .collect();
    let mut config = record(|error| error.to_string())?;
    config.in_sync.retain(|replica| machines.clone().any(|machine| name(machine) == replica.as_str()));
    config.size_blocks = (MIB << 20) / BLOCK_BYTES as u64;
    let store = MembershipStore::new(config, seed);
    let mut volume = Volume::new(core.clone(), Rc::clone(&site), store, replicas);
    volume.options = json!({ "sector_size": SECTOR_BYTES });
    let host = Rc::new(Host { volume: Rc::new(volume), allowed: RefCell::new(vec![vec![0]; CHECKED.end]) });
    for machine in machines {
        core.spawn(Rc::clone(&host.volume).supervise_replica(machine));
    }
    core.spawn(crate::agent::supervise(Rc::clone(&host.volume)));
    fleet.drive(Rc::clone(&host).prepare(), || false)?;
    if broken == Some(Broken::Flush) {
        REPLICAS.for_each(|machine| site.disk_image(machine).ignore_flushes());
    }
    let image = site.disk_image(disk);
    image.cut_after(count);
    fleet.drive(Rc::clone(&host).perform(WORKLOAD.to_vec()), || image.is_cut())?;
    let was_cut = image.is_cut();
    for machine in REPLICAS {
        site.order(machine, Order::PowerOff);
        host.volume.nodes[&machine].lose_power(site.network.now() + BOOT_NS);
    }
    fleet.drive(host.verify(), || false).map(|()| was_cut)
}

fn is_uniform(sector: &[u8]) -> bool {
    sector.iter().all(|byte| *byte == sector[0])
}

fn describe(error: CallError) -> String {
    format!("{error:?}")
}

struct Host {
    volume: Rc<Volume>,
    /// For each sector, its last durable value and all later ones.
    allowed: RefCell<Vec<Vec<u8>>>,
}

impl Host {
    /// Starts the machines that are off, and opens the volume.
    async fn open(&self) -> Engine {
        let Volume { core, site, nodes, .. } = &*self.volume;
        REPLICAS.for_each(|machine| site.order(machine, Order::Start));
        core.sleep(BOOT_NS).await;
        nodes[&ENGINE].must_open.set(true);
        loop {
            core.sleep(NANOS_PER_MS).await;
            if let Some(serving) = nodes[&ENGINE].exported.borrow().clone() {
                return serving.engine;
            }
        }
    }

    /// Writes the initial data. The clean close stores its checksums and clears the write-intent bitmap.
    async fn prepare(self: Rc<Self>) -> Result<(), String> {
        self.open().await;
        Rc::clone(&self).perform(vec![(WRITE, CHECKED.start..2048, 1), FLUSH]).await?;
        self.volume.close(ENGINE).await;
        self.open().await;
        Ok(())
    }

    /// Performs one I/O on the mirror, and returns the contents of its buffer.
    async fn io(&self, (op, sectors, byte): Step) -> Result<Vec<u8>, String> {
        let data = if matches!(op, IoOp::Write { .. }) { vec![byte; sectors.len() * SECTOR_BYTES] } else { Vec::new() };
        let result = self.volume.site.io((ENGINE, MIRROR), op, sectors.start as u64..sectors.end as u64, &data).await;
        result.map_err(|status| format!("{op:?} of sectors {sectors:?} failed: {status:?}"))
    }

    async fn perform(self: Rc<Self>, steps: Vec<Step>) -> Result<(), String> {
        for (op, sectors, byte) in steps {
            self.allowed.borrow_mut()[sectors.clone()].iter_mut().for_each(|values| values.push(byte));
            self.io((op, sectors.clone(), byte)).await?;
            let durable = match op {
                IoOp::Flush => CHECKED,
                IoOp::Write { fua: true } => sectors,
                _ => continue,
            };
            for values in &mut self.allowed.borrow_mut()[durable] {
                values.drain(..values.len() - 1);
            }
        }
        Ok(())
    }

    async fn verify(self: Rc<Self>) -> Result<(), String> {
        let engine = self.open().await;
        let volume = &self.volume;
        let data = self.io((IoOp::Read, CHECKED, 0)).await?;
        for (number, sector) in CHECKED.zip(data.chunks(SECTOR_BYTES)) {
            let allowed = self.allowed.borrow()[number].clone();
            if !is_uniform(sector) || !allowed.contains(&sector[0]) {
                return Err(format!("sector {number} begins with {}, but must be one of {allowed:?}", sector[0]));
            }
        }
        loop {
            let mirror = volume.state(&engine).await.ok_or("the mirror has stopped")?;
            if mirror.inherited_regions == 0 && volume.membership_store.record().in_sync.len() == volume.replicas.len()
            {
                break;
            }
            volume.core.sleep(20 * NANOS_PER_MS).await;
        }
        if self.io((IoOp::Read, CHECKED, 0)).await? != data {
            return Err("the resync changed data that the host had read".to_owned());
        }
        for (machine, replica) in &volume.replicas {
            let contents = replica.contents(&volume.site).await.map_err(describe)?;
            if contents[CHECKED.start * SECTOR_BYTES..CHECKED.end * SECTOR_BYTES] != data {
                return Err(format!("r{machine} differs from the data that the host read"));
            }
        }
        volume.checks.violation.take().map_or(Ok(()), Err)
    }
}
