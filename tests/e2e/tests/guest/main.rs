//! End-to-end tests with a real Linux kernel as the host. They boot a guest under QEMU.
#![allow(clippy::unwrap_used)]

mod fio_rigs;
mod guest;
mod guest_access;
mod guest_backup;
mod guest_connect;
mod guest_control_plane;
mod guest_drives;
mod guest_engine;
mod guest_frontends;
mod guest_image;
mod guest_initiators;
mod guest_instant_restore;
mod guest_libvirt;
mod guest_mount;
mod guest_move;
mod guest_nvme;
mod guest_paths;
mod guest_share;
mod guest_spdk;
mod guest_standby;
mod guest_systemd;
mod guest_tls;
mod guest_volume;
mod kubelet;
mod two_kubelets;
