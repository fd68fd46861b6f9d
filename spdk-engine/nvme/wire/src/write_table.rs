//! Vendor-specific I/O commands for the table in which a replica remembers the writes in flight.
//!
//! Both commands have no fields, and transfer a fixed amount of data that `mirror_core::write_table` defines. A host sends
//! them only to a namespace that advertises [`crate::hash`]. A namespace without a table responds with Invalid Opcode.
//!
//! Write and Write Zeroes carry a *note* for the table in Command Dwords 14 and 15, which are unused without protection
//! information. Zero means that the command has no note.

use crate::Sqe;

/// The opcode of Take Write Table, which transfers data from controller to host.
pub const TAKE_OPCODE: u8 = 0xAA;
/// The opcode of Seal Write Table, which transfers data from host to controller.
pub const SEAL_OPCODE: u8 = 0xA9;

/// Returns the note of a command.
#[inline]
#[must_use]
pub fn note(sqe: &Sqe) -> u64 {
    u64::from(sqe.cdw15.get()) << 32 | u64::from(sqe.cdw14.get())
}

/// Sets the note of a command.
#[inline]
pub fn set_note(sqe: &mut Sqe, note: u64) {
    sqe.cdw14 = (note as u32).into();
    sqe.cdw15 = ((note >> 32) as u32).into();
}
