//! End-to-end tests that crash processes, cut the network and simulate power loss. They need root for network namespaces.
#![allow(clippy::unwrap_used)]

mod availability;
mod backups;
mod control_plane;
mod control_plane_loss;
mod crash_table;
mod delta_blocks;
mod devices;
mod disk_errors;
mod earlier_writes;
mod etcd_store;
mod failed_flushes;
mod fencing;
mod force_open;
mod frozen;
mod load_deaths;
mod manager_faults;
mod plain_hosts;
mod postgres;
mod power;
mod proxy;
mod rolling_upgrade;
mod snapshot_deaths;
mod snapshot_sectors;
mod system_disk;
mod unreadable_blocks;
mod witness;
mod write_tables;
