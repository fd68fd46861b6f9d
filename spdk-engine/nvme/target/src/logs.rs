//! The Get Log Page command.
//!
//! *Invariants.* Reading a page without Retain unmasks its events. Reading the changed-namespaces page clears it, even
//! with Retain.

use std::collections::BTreeMap;

use engine_bdev::registry::Entry;
use nvme_wire::Status;
use nvme_wire::admin::{GetLogPage, NSID_ALL};
use nvme_wire::ana::{AnaGroup, AnaLog, LSP_GROUPS_ONLY};
use nvme_wire::log::{
    EffectsLog, FirmwareSlotLog, HealthLog, changed_namespaces, encode_id_table, lid, supported_log_pages, window,
};

use super::admin::Answer;
use super::controller::Controller;
use super::{discovery, features, identify};

/// Executes a Get Log Page command. `room` is the size of the host's buffer in bytes.
pub fn answer(controller: &Controller, nsid: u32, page: &GetLogPage, room: usize) -> Result<Answer, Status> {
    if page.bytes > room as u64 || page.index_offset || !page.offset.is_multiple_of(4) {
        return Err(Status::INVALID_FIELD);
    }
    let content =
        if controller.is_discovery() { discovery_page(controller, page)? } else { io_page(controller, nsid, page)? };
    let mut out = vec![0; page.bytes as usize];
    window(&content, page.offset, &mut out)?;
    if !page.retain_event {
        controller.events.page_read(page.lid);
    }
    Ok(Answer::data(out))
}

fn discovery_page(controller: &Controller, page: &GetLogPage) -> Result<Vec<u8>, Status> {
    match page.lid {
        lid::DISCOVERY => Ok(discovery::log_page(controller, page.lsp & nvme_wire::discovery::LSP_EXTENDED != 0)),
        _ => Err(Status::INVALID_LOG_PAGE),
    }
}

fn io_page(controller: &Controller, nsid: u32, page: &GetLogPage) -> Result<Vec<u8>, Status> {
    let subsystem_scope = page.lid != lid::HEALTH;
    if subsystem_scope && nsid != 0 && nsid != NSID_ALL {
        return Err(Status::INVALID_FIELD);
    }
    Ok(match page.lid {
        lid::SUPPORTED => supported(controller),
        lid::ERROR => controller.errors.page(),
        lid::HEALTH => controller_health(controller).encode().to_vec(),
        lid::FIRMWARE_SLOT => FirmwareSlotLog::running().encode().to_vec(),
        lid::CHANGED_NAMESPACES => changed_namespaces(&controller.events.take_changed()).to_vec(),
        lid::EFFECTS => EffectsLog::target(identify::optional_commands(controller)).encode().to_vec(),
        lid::ANA if controller.subsystem.config.ana_reporting => ana(controller, page.lsp & LSP_GROUPS_ONLY != 0),
        lid::FEATURE_EFFECTS => features::effects(),
        lid::MI_EFFECTS => encode_id_table([]).to_vec(),
        _ => return Err(Status::INVALID_LOG_PAGE),
    })
}

fn supported(controller: &Controller) -> Vec<u8> {
    let ana = controller.subsystem.config.ana_reporting.then_some(lid::ANA);
    let ids = [
        lid::SUPPORTED,
        lid::ERROR,
        lid::HEALTH,
        lid::FIRMWARE_SLOT,
        lid::CHANGED_NAMESPACES,
        lid::EFFECTS,
        lid::FEATURE_EFFECTS,
        lid::MI_EFFECTS,
    ];
    supported_log_pages(ids.into_iter().chain(ana)).to_vec()
}

fn controller_health(controller: &Controller) -> HealthLog {
    let log =
        controller.subsystem.with_namespaces(|all| health(all.values().map(|namespace| &**namespace.desc.entry())));
    HealthLog { error_entries: controller.errors.count().into(), ..log }
}

/// Builds the health log of a controller from the bdevs of its namespaces.
///
/// A first mount relies on the count of writes, and on the count of unsafe shutdowns to show that it was reset (ADR 90).
pub fn health<'a>(namespaces: impl IntoIterator<Item = &'a Entry>) -> HealthLog {
    const DATA_UNIT_BYTES: u64 = 512 * 1000;
    let mut log = HealthLog::healthy();
    for entry in namespaces {
        let counts = entry.stats.total();
        log.unsafe_shutdowns += u128::from(entry.bdev.reopens());
        log.data_units_read += u128::from(counts.read.bytes.div_ceil(DATA_UNIT_BYTES));
        log.data_units_written += u128::from(counts.write.bytes.div_ceil(DATA_UNIT_BYTES));
        log.host_reads += u128::from(counts.read.ops);
        log.host_writes += u128::from(counts.write.ops);
    }
    log
}

fn ana(controller: &Controller, groups_only: bool) -> Vec<u8> {
    let mut groups: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    controller.subsystem.with_namespaces(|all| {
        for namespace in all.values() {
            groups.entry(namespace.ana_group).or_default().push(namespace.nsid);
        }
    });
    let states = controller.ana();
    let group = |(id, nsids)| AnaGroup { id, state: states.get(id), change_count: 0, nsids };
    AnaLog { change_count: 0, groups: groups.into_iter().map(group).collect() }.encode(groups_only)
}
