//! A disk in SPDK's format or in the journaled format is rejected, and is not written to.

use std::rc::Rc;

use blobstore_format::superblock::{JOURNALED_VERSION, UnsupportedFormat};
use blobstore_format::{ReadAt, SuperBlock};
use blobstore_golden::Sparse;
use lvol_core::testing::{Fill, Image, PowerDisk, PowerOptions, Tear, Unmapped};
use lvol_core::{Error, LoadOptions, NoHooks, Salvage, Store};

use crate::space;
use crate::support::on;

/// Bytes at the start of a golden image that the test uses. They include both super blocks of any page size.
const HEAD_BYTES: usize = 128 << 10;

fn disk_with_head_of(sparse: &Sparse, block_size: u32) -> PowerDisk {
    let mut head = vec![0; HEAD_BYTES];
    sparse.read_at(0, &mut head).unwrap();
    let mut image = Image::new(sparse.size(), Fill::Zeroes);
    image.write(0, &head);
    let options = PowerOptions {
        size: sparse.size(),
        block_size,
        write_cache: true,
        unmapped: Unmapped::Zeroes,
        fill: Fill::Zeroes,
        tear: Tear { coarse: 4096, coarse_until: u64::MAX, fine: 4096 },
        seed: 7,
    };
    PowerDisk::with_image(options, image)
}

/// Returns the error of a load, after checking that a salvage fails likewise and that neither has changed the disk.
fn rejection(disk: &PowerDisk) -> Error {
    let load = |salvage| {
        let options = LoadOptions { salvage, ..LoadOptions::default() };
        let loading = Store::load(Rc::new(disk.clone()), Rc::new(NoHooks), options, &|_| {});
        on(disk, loading).map(drop).unwrap_err()
    };
    let error = load(None);
    assert_eq!(load(Some(Salvage::default())), error);
    assert_eq!(disk.counts().changes, 0);
    error
}

#[test]
#[ignore = "slow simulation"]
fn every_image_of_spdk_is_rejected_unchanged() {
    for case in blobstore_golden::cases() {
        let error = rejection(&disk_with_head_of(&case.image(), case.block_size));
        let has_other_defect = case.name.starts_with("crafted-super-");
        assert!(error == UnsupportedFormat::Spdk.into() || has_other_defect, "{}: {error}", case.name);
    }
}

/// An interrupted upgrade leaves such a disk: only its second super block has the redundant format.
#[test]
fn a_journaled_disk_is_rejected_unchanged() {
    let disk = space::disk(40, Unmapped::Zeroes, Fill::Zeroes);
    on(&disk, space::format(&disk));
    let mut image = disk.current().clone();
    let mut first = vec![0; blobstore_format::superblock::SIZE];
    image.read_at(0, &mut first).unwrap();
    let mut super_block = SuperBlock::parse(&first).unwrap();
    super_block.version = JOURNALED_VERSION;
    image.write(0, &super_block.emit());
    let error = rejection(&PowerDisk::with_image(disk.options(), image));
    assert_eq!(error, UnsupportedFormat::Journaled.into());
    assert!(error.to_string().contains("addax disk upgrade"), "{error}");
}
