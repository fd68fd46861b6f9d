//! Shared helpers for the end-to-end tests.
//!
//! The tests themselves are under `tests/`. `setup.sh`, next to this crate's manifest, installs the tools that they
//! need.

pub mod attacks;
pub mod availability;
pub mod backups;
pub mod cluster;
pub mod disk_image;
pub mod disks;
pub mod door;
pub mod engine;
pub mod faulty_drive;
pub mod fio_rigs;
pub mod flood;
pub mod go;
pub mod guest;
pub mod helm;
pub mod image_files;
pub mod kube;
pub mod kubectl;
pub mod load;
pub mod loading;
pub mod lvol_plane;
pub mod netns;
pub mod node_loss;
pub mod nvme_tcp;
pub mod objects;
pub mod plain_hosts;
pub mod process;
pub mod procfs;
pub mod programs;
pub mod python;
pub mod replicated_api;
pub mod spdk;
pub mod steps;
pub mod verify;
pub mod volatile_disk;
