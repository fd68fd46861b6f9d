//! Completes [`IoOp::MapHoles`](super::IoOp) from a channel's allocation map, without any disk I/O.
//!
//! *Invariants.* Only a unit that lies entirely within a hole is reported. A request costs at most one lookup per unit.
//!
//! *Failures.* A range or a buffer that does not fit the map fails with Invalid Field.

use engine_reactor::Core;
use nvme_wire::Status;
use nvme_wire::holes::{HOLE_UNIT, MAP_BYTES, MAP_UNITS};

use super::{Channel, Io};

/// Completes `io`, whose range must be within the device.
#[cold]
pub(super) fn complete(core: &Core, channel: &dyn Channel, block_size: u32, io: Io) {
    let unit = u64::from(HOLE_UNIT / block_size);
    let fits = HOLE_UNIT.is_multiple_of(block_size) && io.blocks <= unit * u64::from(MAP_UNITS);
    let status = match io.bufs.as_slice() {
        [out] if fits && out.len() == MAP_BYTES => {
            out.copy_from(&map(io.blocks, unit, |offset| channel.extent(io.lba + offset, io.blocks - offset)), 0);
            Status::SUCCESS
        }
        _ => Status::INVALID_FIELD.with_dnr(),
    };
    core.complete(io, status);
}

/// Builds the map of `blocks` blocks. `extent` behaves like [`Channel::extent`] for an offset into the range.
fn map(blocks: u64, unit: u64, extent: impl Fn(u64) -> (u64, bool)) -> [u8; MAP_BYTES] {
    let mut map = [0; MAP_BYTES];
    let mut offset = 0;
    while offset < blocks {
        let (length, is_hole) = extent(offset);
        let end = offset + length;
        if is_hole {
            let whole = if end >= blocks { blocks.div_ceil(unit) } else { end / unit };
            (offset / unit..whole).for_each(|bit| map[bit as usize / 8] |= 1 << (bit % 8));
        }
        offset = end.max(offset + 1).next_multiple_of(unit);
    }
    map
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_units_without_data_are_holes() {
        // Every allocation of ten blocks, in units of three.
        for data in 0u32..1 << 10 {
            let found = map(10, 3, |offset| {
                let hole = u64::from((data >> offset).trailing_zeros()).min(10 - offset);
                (hole.max(1), hole > 0)
            });
            let expected: u8 = (0..4).map(|unit| u8::from(data >> (unit * 3) & 7 == 0) << unit).sum();
            assert_eq!(found[0], expected, "{data:b}");
        }
    }
}
