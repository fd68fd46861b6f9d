//! The fault atlas, which places damage so that everything keeps an intact copy. TigerBeetle's simulator has the same idea.
//!
//! *Invariants.* A page of lvstore metadata is damaged only while its other copy is durable and equal. Each block of the
//! volume is damaged on only one of the three replicas, so it survives the loss of any other.

use std::ops::Range;

use addax_owner::replica::record::meta_lvol_name;
use blobstore_format::image::{Image, Mode, Scan};
use mirror_sim::Rng;

use crate::disk::{BLOCK_BYTES, DISK_BLOCKS, Damage};
use crate::pattern::Owner;
use crate::replica::name;
use crate::run::REPLICAS;
use crate::site::Site;

/// Number of blocks at the start of a replica's metadata area that include its superblocks, bitmap and generations.
const METADATA_AREA_BLOCKS: u64 = 8;

fn damage(site: &Site, machine: usize, lba: u64, damage: Damage, duplicate: Option<u64>) {
    site.log_event(|| format!("disk {machine}: block {lba} is {damage:?}, duplicate {duplicate:?}"));
    site.disk_image(machine).damage(lba, damage, duplicate);
}

/// Damages metadata pages and unused blocks of an lvstore that is about to be loaded.
pub fn damage_lvstore(site: &Site, machine: usize, rng: &mut Rng) {
    let disk = site.disk_image(machine);
    if disk.has_pending_write() {
        // A page that equals its duplicate now may differ from it when the lvstore is loaded.
        return;
    }
    // The load reports an lvstore that is already unusable.
    let Ok(scan) = Scan::read(disk, None) else { return };
    let blocks = |bytes: Range<u64>| bytes.start / BLOCK_BYTES as u64..bytes.end / BLOCK_BYTES as u64;
    let ranges = scan.metadata_ranges().into_iter();
    let pages: Vec<(u64, u64)> = ranges.flat_map(|[first, second]| blocks(first).zip(blocks(second))).collect();
    let permille = [0, 20, 200][rng.index(3)];
    for &(first, second) in &pages {
        if rng.permille(permille) && disk.durable(first).is_some() && disk.durable(first) == disk.durable(second) {
            let (lba, other) = if rng.percent(50) { (first, second) } else { (second, first) };
            let kind = if rng.percent(50) { Damage::Unreadable } else { Damage::FlippedBit };
            damage(site, machine, lba, kind, Some(other));
        }
    }
    for limit in [16, DISK_BLOCKS / 16, DISK_BLOCKS / 4] {
        let lba = rng.below(limit);
        if !disk.is_written(lba) && !pages.iter().any(|(first, second)| [*first, *second].contains(&lba)) {
            damage(site, machine, lba, Damage::Unreadable, None);
        }
    }
}

/// Damages blocks of the volume on all three replicas, which must be in sync.
pub fn damage_volume(site: &Site, kind: Damage, rng: &mut Rng) {
    let percent = [3, 30][rng.index(2)];
    for machine in REPLICAS {
        damage_blocks(site, machine, kind, |block| block % 3 == machine as u64 % 3 && rng.percent(percent));
    }
}

/// Damages the selected blocks of the volume on one replica.
pub fn damage_blocks(site: &Site, machine: usize, kind: Damage, mut selects: impl FnMut(u64) -> bool) {
    for lba in site.disk_image(machine).find(|bytes| Owner::Volume.block_in(bytes).is_some_and(&mut selects)) {
        damage(site, machine, lba, kind, None);
    }
}

/// Makes a block of a replica's metadata area unreadable, which may cost that replica its membership.
pub fn damage_metadata_area(site: &Site, machine: usize, rng: &mut Rng) {
    let Ok(image) = Image::open(site.disk_image(machine).clone(), Mode::Recover) else { return };
    let meta = meta_lvol_name(&name(machine));
    if let Some(cluster) = image.find(&meta).map(|lvol| lvol.map.entry(0).cluster()).filter(|cluster| *cluster != 0) {
        let first = image.geometry.cluster_offset(cluster) / BLOCK_BYTES as u64;
        damage(site, machine, first + rng.below(METADATA_AREA_BLOCKS), Damage::Unreadable, None);
    }
}
