//! The Identify command.

use engine_bdev::IoTypes;
use nvme_wire::admin::{Identify, NSID_ALL, cns, csi};
use nvme_wire::fabrics::CNTLID_DYNAMIC;
use nvme_wire::identify::{
    CommandSetData, DiscoveryController, FIRMWARE, IDENTIFY_SIZE, IoController, NvmControllerData, oncs,
};
use nvme_wire::namespace::{
    IndependentNamespaceData, NSTAT_READY, Namespace as NamespaceBuilder, NamespaceIds, NvmNamespaceData,
    encode_namespace_list,
};
use nvme_wire::{Status, hash};

use super::admin::Answer;
use super::controller::Controller;
use super::hash::{HASH_BYTES_MAX, supports_hash_blocks};
use super::subsystem::Namespace;

/// The lowest NSID that is invalid as the start of a namespace list.
const NSID_LIST_END: u32 = 0xFFFF_FFFE;

/// Executes an Identify command. `room` is the size of the host's buffer in bytes.
pub fn answer(controller: &Controller, nsid: u32, identify: &Identify, room: usize) -> Result<Answer, Status> {
    if room < IDENTIFY_SIZE {
        return Err(Status::INVALID_FIELD);
    }
    if controller.is_discovery() {
        return match identify.cns {
            cns::CONTROLLER => discovery_controller(controller),
            _ => Err(Status::INVALID_FIELD),
        };
    }
    match identify.cns {
        cns::NAMESPACE => namespace(controller, nsid),
        cns::CONTROLLER if nsid != 0 => Err(Status::INVALID_FIELD),
        cns::CONTROLLER => io_controller(controller),
        cns::ACTIVE_NAMESPACES => active(controller, nsid),
        cns::COMMAND_SET_ACTIVE_NAMESPACES if identify.csi == csi::NVM => active(controller, nsid),
        cns::NAMESPACE_DESCRIPTORS => descriptors(controller, nsid),
        cns::COMMAND_SET_NAMESPACE if identify.csi == csi::NVM => command_set_namespace(controller, nsid),
        cns::COMMAND_SET_CONTROLLER if identify.csi == csi::NVM => Ok(command_set_controller(controller)),
        cns::INDEPENDENT_NAMESPACE => independent_namespace(controller, nsid),
        cns::COMMAND_SETS => command_sets(controller, identify.cntid),
        _ => Err(Status::INVALID_FIELD),
    }
}

fn discovery_controller(controller: &Controller) -> Result<Answer, Status> {
    let options = &controller.options;
    let builder = DiscoveryController {
        firmware: FIRMWARE,
        cntlid: controller.cntlid(),
        max_io_size: options.max_io_size,
        queue_depth: options.max_queue_depth,
    };
    let data = builder.build().map_err(|_| Status::INTERNAL_ERROR)?;
    Ok(Answer::data(data.encode()))
}

/// The optional commands that every namespace supports.
pub fn optional_commands(controller: &Controller) -> u16 {
    let everything = IoTypes { unmap: true, ..IoTypes::READ_WRITE };
    let common = controller
        .subsystem
        .with_namespaces(|all| all.values().map(|n| n.info().io_types).fold(everything, IoTypes::and));
    let bit = |has: bool, bit: u16| if has { bit } else { 0 };
    let marks = controller.subsystem.with_namespaces(|all| all.values().any(|n| n.info().io_types.write_uncorrectable));
    // Write zeroes is emulated for every device that can be written.
    oncs::VERIFY
        | bit(marks, oncs::WRITE_UNCORRECTABLE)
        | bit(common.unmap, oncs::DATASET_MANAGEMENT)
        | bit(common.write, oncs::WRITE_ZEROES)
}

fn io_controller(controller: &Controller) -> Result<Answer, Status> {
    let config = &controller.subsystem.config;
    let options = &controller.options;
    let builder = IoController {
        serial: &config.serial_number,
        model: &config.model_number,
        subnqn: config.nqn.as_str(),
        cntlid: controller.cntlid(),
        max_io_size: options.max_io_size,
        in_capsule_data: options.limits().in_capsule,
        queue_depth: options.max_queue_depth,
        max_namespaces: config.max_namespaces,
        ana: config.ana_reporting,
        oncs: optional_commands(controller),
        // Always reported, regardless of the current namespaces: a host reads this once, and would never flush a
        // namespace that is added later.
        // Otherwise, initiators would complete flushes themselves, and that would renew a read lease (ADR 44).
        write_cache: true,
        ..IoController::default()
    };
    let data = builder.build().map_err(|_| Status::INTERNAL_ERROR)?;
    Ok(Answer::data(data.encode()))
}

fn check_nsid(controller: &Controller, nsid: u32) -> Result<(), Status> {
    match nsid {
        0 | NSID_ALL => Err(Status::INVALID_NAMESPACE),
        nsid if nsid > controller.subsystem.config.max_namespaces => Err(Status::INVALID_NAMESPACE),
        _ => Ok(()),
    }
}

fn ana_group(controller: &Controller, namespace: &Namespace) -> u32 {
    if controller.subsystem.config.ana_reporting { namespace.ana_group } else { 0 }
}

fn namespace(controller: &Controller, nsid: u32) -> Result<Answer, Status> {
    check_nsid(controller, nsid)?;
    let built = controller.subsystem.with_namespace(nsid, |namespace| {
        let info = namespace.info();
        let anagrpid = ana_group(controller, namespace);
        let mut data = NamespaceBuilder {
            blocks: info.num_blocks,
            block_size: info.block_size,
            physical_block_size: info.physical_block_size.max(info.block_size),
            optimal_io_boundary: info.optimal_io_boundary,
            max_io_size: controller.options.max_io_size,
            nguid: namespace.nguid,
            eui64: namespace.eui64,
            anagrpid,
            inaccessible: anagrpid != 0 && !controller.ana().get(anagrpid).is_accessible(),
            ..NamespaceBuilder::default()
        }
        .build();
        if supports_hash_blocks(namespace.bdev().as_ref()) {
            data.vendor_hash = hash::ANNOUNCED;
            data.vendor_hash_bytes = HASH_BYTES_MAX;
        }
        data.encode()
    });
    Ok(Answer::data(built.unwrap_or([0; IDENTIFY_SIZE])))
}

fn active(controller: &Controller, after: u32) -> Result<Answer, Status> {
    if after >= NSID_LIST_END {
        return Err(Status::INVALID_NAMESPACE);
    }
    let list = controller
        .subsystem
        .with_namespaces(|all| encode_namespace_list(all.keys().copied().filter(|nsid| *nsid > after)));
    Ok(Answer::data(list))
}

fn descriptors(controller: &Controller, nsid: u32) -> Result<Answer, Status> {
    let ids = controller.subsystem.with_namespace(nsid, |namespace| NamespaceIds {
        eui64: Some(namespace.eui64),
        nguid: Some(namespace.nguid),
        uuid: Some(namespace.uuid),
        csi: None,
    });
    Ok(Answer::data(ids.ok_or(Status::INVALID_FIELD)?.encode()))
}

fn command_set_namespace(controller: &Controller, nsid: u32) -> Result<Answer, Status> {
    check_nsid(controller, nsid)?;
    controller
        .subsystem
        .with_namespace(nsid, |_| Answer::data(NvmNamespaceData::default().encode()))
        .ok_or(Status::INVALID_NAMESPACE)
}

fn command_set_controller(controller: &Controller) -> Answer {
    let config = &controller.subsystem.config;
    let mut data = NvmControllerData { wzsl: config.wzsl, ..NvmControllerData::default() };
    if config.dmrsl != 0 {
        data.dmrl = 1;
        data.dmrsl = u32::try_from(config.dmrsl).unwrap_or(u32::MAX);
        data.dmsl = config.dmrsl;
    }
    Answer::data(data.encode())
}

fn independent_namespace(controller: &Controller, nsid: u32) -> Result<Answer, Status> {
    check_nsid(controller, nsid)?;
    let built = controller.subsystem.with_namespace(nsid, |namespace| {
        let nmic = nvme_wire::namespace::NMIC_SHARED;
        let anagrpid = ana_group(controller, namespace);
        IndependentNamespaceData { nmic, anagrpid, nstat: NSTAT_READY, ..Default::default() }.encode()
    });
    Ok(Answer::data(built.unwrap_or([0; IDENTIFY_SIZE])))
}

fn command_sets(controller: &Controller, cntid: u16) -> Result<Answer, Status> {
    if cntid != controller.cntlid() && cntid != CNTLID_DYNAMIC {
        return Err(Status::INVALID_FIELD);
    }
    let mut data = CommandSetData::default();
    data.vectors[0] = 1 << csi::NVM;
    Ok(Answer::data(data.encode()))
}
