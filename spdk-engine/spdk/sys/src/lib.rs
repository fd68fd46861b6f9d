//! Raw bindings to the SPDK in `SPDK_DIR`. The crate is empty without its `link` feature.
//!
//! The generated code asserts at compile time that every size, alignment and field offset equals the C compiler's.
#![cfg(feature = "link")]
#![allow(unsafe_code, warnings, clippy::all, clippy::undocumented_unsafe_blocks)]

include!(concat!(env!("OUT_DIR"), "/spdk.rs"));
include!(concat!(env!("OUT_DIR"), "/offsets.rs"));

// The NVMe specification fixes these sizes.
const _: () = assert!(size_of::<spdk_nvme_cmd>() == 64 && size_of::<spdk_bdev_nvme_cdw12>() == 4);
