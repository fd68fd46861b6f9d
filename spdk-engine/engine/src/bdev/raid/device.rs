//! The raid as a block device.

use std::any::Any;
use std::rc::Rc;
use std::sync::Arc;

use serde_json::Value;

use super::array::Array;
use super::core_raid::RaidChannel;
use super::shared::Shared;
use crate::bdev::{Bdev, BdevError, BdevInfo, Channel, IoTypes};
use crate::reactor::Core;

/// The RAID's block device, created when the RAID goes online.
#[derive(Debug)]
pub struct RaidBdev {
    info: BdevInfo,
    guest: bool,
    shared: Arc<Shared>,
}

impl RaidBdev {
    /// Creates the device of `array` from the properties of its members.
    #[must_use]
    pub fn new(array: &Array, members: &[BdevInfo], guest: bool, shared: Arc<Shared>) -> Self {
        let all = members.iter().map(|i| i.io_types).reduce(IoTypes::and).unwrap_or(IoTypes::READ_WRITE);
        let info = BdevInfo {
            name: array.name.clone(),
            product_name: "Raid Volume",
            uuid: array.uuid,
            block_size: array.block_size,
            num_blocks: array.num_blocks,
            physical_block_size: members.iter().map(|i| i.physical_block_size).max().unwrap_or(0),
            optimal_io_boundary: 0,
            io_types: IoTypes {
                unmap: all.unmap,
                // One member with a cache is enough to need flushes. The others complete them immediately.
                flush: members.iter().any(|i| i.io_types.flush),
                reset: all.reset,
                // Passed to the members, and emulated with writes where a member lacks it.
                write_zeroes: true,
                ..IoTypes::READ_WRITE
            },
            write_cache: members.iter().any(|i| i.write_cache),
        };
        Self { info, guest, shared }
    }

    /// The state shared by all cores.
    #[must_use]
    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }
}

impl Bdev for RaidBdev {
    fn info(&self) -> BdevInfo {
        BdevInfo { num_blocks: self.num_blocks(), ..self.info.clone() }
    }
    fn num_blocks(&self) -> u64 {
        self.shared.num_blocks()
    }
    fn open(&self, core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        Ok(Rc::new(RaidChannel::open(core, &self.shared)?))
    }
    fn holds_guest_data(&self) -> bool {
        self.guest
    }
    fn driver_specific(&self) -> Value {
        // Reported by the RAID module, which knows the members.
        Value::Null
    }
    fn config(&self) -> Option<(&'static str, Value)> {
        None
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}
