//! The block devices of which a volume consists. [`engine_bdev`] defines their interface.

pub mod lvol;
pub mod mirror;
pub mod nvme;
