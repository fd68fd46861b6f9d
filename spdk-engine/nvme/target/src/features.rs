//! Get Features and Set Features of one controller.
//!
//! *Invariants.* A rejected Set changes nothing, except where SPDK's keep alive and persistence rules require it.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use engine_reactor::Core;
use nvme_wire::admin::{GetFeatures, NSID_ALL, SetFeatures};
use nvme_wire::features::{AsyncEventConfig, HOST_BEHAVIOR_SIZE, HOST_ID_EXTENDED, HostBehavior, NumberOfQueues, fid};
use nvme_wire::log::encode_id_table;
use nvme_wire::{Sqe, Status};

use super::admin::Answer;
use super::controller::Controller;
use super::session::Completion;

/// Values that hosts set and read back.
#[derive(Debug)]
pub struct Features {
    hostid: [u8; 16],
    arbitration: Cell<u32>,
    error_recovery: Cell<u32>,
    write_atomicity: Cell<u32>,
    power: Cell<u32>,
    lbafee: Cell<bool>,
}

/// DULBE bit of the Error Recovery feature. Errors for deallocated blocks are not supported.
const DULBE: u32 = 1 << 16;
/// Power State field of the Power Management feature. Only state 0 exists.
const POWER_STATE: u32 = 0x1F;
/// Interrupt vector configuration with coalescing disabled.
const VECTOR_NO_COALESCING: u32 = 1 << 16;

impl Features {
    pub fn new(hostid: [u8; 16]) -> Self {
        Self {
            hostid,
            arbitration: Cell::new(0),
            error_recovery: Cell::new(0),
            write_atomicity: Cell::new(0),
            power: Cell::new(0),
            lbafee: Cell::new(false),
        }
    }
}

/// The page of supported features, with the scope of each (Base 2.0, 5.16.1.18).
pub fn effects() -> Vec<u8> {
    const OF_CONTROLLER: u32 = 1 | 1 << 21;
    let of_controller = [
        fid::ARBITRATION,
        fid::POWER_MANAGEMENT,
        fid::TEMPERATURE_THRESHOLD,
        fid::ERROR_RECOVERY,
        fid::WRITE_CACHE,
        fid::NUMBER_OF_QUEUES,
        fid::INTERRUPT_COALESCING,
        fid::INTERRUPT_VECTOR,
        fid::WRITE_ATOMICITY,
        fid::ASYNC_EVENT_CONFIG,
        fid::KEEP_ALIVE_TIMER,
        fid::HOST_BEHAVIOR,
        fid::HOST_ID,
    ];
    encode_id_table(of_controller.map(|id| (id, OF_CONTROLLER))).to_vec()
}

/// Get Features.
pub fn get(controller: &Controller, get: &GetFeatures) -> Result<Answer, Status> {
    let features = &controller.features;
    if controller.is_discovery() && !matches!(get.fid, fid::ASYNC_EVENT_CONFIG | fid::KEEP_ALIVE_TIMER) {
        return Err(Status::INVALID_FIELD);
    }
    let dw0 = match get.fid {
        fid::ARBITRATION => features.arbitration.get(),
        fid::POWER_MANAGEMENT => features.power.get(),
        fid::TEMPERATURE_THRESHOLD | fid::INTERRUPT_COALESCING => 0,
        fid::ERROR_RECOVERY => features.error_recovery.get(),
        fid::WRITE_CACHE => 1,
        fid::NUMBER_OF_QUEUES => NumberOfQueues::both(controller.options.io_queues().into()).raw(),
        fid::INTERRUPT_VECTOR => VECTOR_NO_COALESCING,
        fid::WRITE_ATOMICITY => features.write_atomicity.get(),
        fid::ASYNC_EVENT_CONFIG => controller.events.config().0,
        fid::KEEP_ALIVE_TIMER => controller.keep_alive_ms(),
        fid::HOST_BEHAVIOR => {
            let acre = controller.errors.delays_retries.load(Relaxed).into();
            let lbafee = features.lbafee.get().into();
            let behavior = HostBehavior { acre, lbafee, ..HostBehavior::default() };
            return Ok(Answer::Data(behavior.encode().to_vec(), Completion::dw0(0)));
        }
        fid::HOST_ID if get.cdw11 & HOST_ID_EXTENDED != 0 => {
            return Ok(Answer::Data(features.hostid.to_vec(), Completion::dw0(0)));
        }
        _ => return Err(Status::INVALID_FIELD),
    };
    Ok(Answer::Done(Completion::dw0(dw0)))
}

/// Set Features; `data` is what the host sent with it.
pub fn set(
    controller: &Rc<Controller>,
    core: &Core,
    sqe: &Sqe,
    set: &SetFeatures,
    data: &[u8],
) -> Result<Answer, Status> {
    if set.save {
        return Err(Status::FEATURE_NOT_SAVEABLE);
    }
    if controller.is_discovery() && !matches!(set.fid, fid::ASYNC_EVENT_CONFIG | fid::KEEP_ALIVE_TIMER) {
        return Err(Status::INVALID_FIELD);
    }
    check_nsid(controller, sqe.nsid.get())?;
    let features = &controller.features;
    let value = set.cdw11;
    match set.fid {
        fid::ARBITRATION => features.arbitration.set(value),
        fid::WRITE_ATOMICITY => features.write_atomicity.set(value),
        fid::ERROR_RECOVERY if value & DULBE == 0 => features.error_recovery.set(value),
        fid::POWER_MANAGEMENT if value & POWER_STATE == 0 => features.power.set(value),
        fid::TEMPERATURE_THRESHOLD if selects_sensor(value) => {}
        fid::WRITE_CACHE if value & 1 == 1 => {}
        fid::WRITE_CACHE | fid::INTERRUPT_COALESCING => return Err(Status::FEATURE_NOT_CHANGEABLE),
        fid::NUMBER_OF_QUEUES => return set_queues(controller, value),
        fid::ASYNC_EVENT_CONFIG => controller.events.set_config(AsyncEventConfig(value)),
        fid::KEEP_ALIVE_TIMER if value == 0 && !controller.is_discovery() => return Err(Status::KEEP_ALIVE_INVALID),
        fid::KEEP_ALIVE_TIMER => controller.set_keep_alive(core, value),
        fid::HOST_BEHAVIOR => set_behavior(controller, data)?,
        fid::HOST_ID => return Err(Status::COMMAND_SEQUENCE_ERROR),
        _ => return Err(Status::INVALID_FIELD),
    }
    Ok(Answer::Done(Completion::dw0(0)))
}

fn check_nsid(controller: &Controller, nsid: u32) -> Result<(), Status> {
    let max = controller.subsystem.config.max_namespaces;
    match nsid {
        0 | NSID_ALL => Ok(()),
        nsid if nsid > max => Err(Status::INVALID_NAMESPACE),
        _ => Err(Status::FEATURE_NOT_NAMESPACE_SPECIFIC),
    }
}

/// Whether a value of the Temperature Threshold feature selects the composite temperature, one sensor or all of them.
fn selects_sensor(value: u32) -> bool {
    const LAST_SENSOR: u32 = 8;
    const ALL_SENSORS: u32 = 0xF;
    matches!(value >> 16 & 0xF, 0..=LAST_SENSOR | ALL_SENSORS)
}

fn set_queues(controller: &Controller, value: u32) -> Result<Answer, Status> {
    if !controller.queues().is_empty() {
        return Err(Status::COMMAND_SEQUENCE_ERROR);
    }
    NumberOfQueues::from_raw(value)?;
    let granted = NumberOfQueues::both(controller.options.io_queues().into());
    Ok(Answer::Done(Completion::dw0(granted.raw())))
}

fn set_behavior(controller: &Controller, data: &[u8]) -> Result<(), Status> {
    if data.len() < HOST_BEHAVIOR_SIZE {
        return Err(Status::INVALID_FIELD);
    }
    let behavior = HostBehavior::parse(data).map_err(|_| Status::INVALID_FIELD)?;
    if behavior.acre > 1 || behavior.lbafee > 1 {
        return Err(Status::INVALID_FIELD);
    }
    controller.errors.delays_retries.store(behavior.acre == 1, Relaxed);
    controller.features.lbafee.set(behavior.lbafee == 1);
    Ok(())
}
