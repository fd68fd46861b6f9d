//! End-to-end tests of features and commands on a local cluster.
#![allow(clippy::unwrap_used)]

mod access;
mod adoption;
mod backup_data;
mod backups;
mod bad_input;
mod chains;
mod cli;
mod clone;
mod data_planes;
mod deletion;
mod demo;
mod disk_moves;
mod disks;
mod expand;
mod floods;
mod idle;
mod image_copies;
mod image_import;
mod integrity;
mod kubectl_local;
mod local;
mod long_chain;
mod operations;
mod operators;
mod placement;
mod quick_start;
mod recurring_jobs;
mod removal;
mod rollback;
mod sectors;
mod snapshots;
mod space;
mod system_backups;
mod untrusted_store;
mod upgrade;
