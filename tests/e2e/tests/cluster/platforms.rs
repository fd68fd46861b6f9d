//! Volumes work without the kernel's NVMe host and without io_uring.

use std::process::Command;

use e2e::programs::program;

/// Runs a part of `userspace.sh` with these environment variables.
fn run(part: &str, variables: &[(&str, &str)]) {
    let _turn = e2e::cluster::turn().unwrap();
    let programs = program("addax").unwrap().with_file_name("");
    let mut command = Command::new("unshare");
    command.args(["--mount", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/userspace.sh"), part]);
    command.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
    assert!(command.envs(variables.iter().copied()).status().unwrap().success());
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn the_first_mount_of_the_readme_needs_neither_nvme_nor_io_uring() {
    run("readme", &[("ADDAX_NO_IO_URING", "1")]);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_42_a_userspace_mount_pauses_through_crashes_a_move_and_an_expansion() {
    run("faults", &[]);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_37_a_userspace_device_that_is_lost_can_be_replaced_and_removed() {
    run("removal", &[]);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_relay_admits_only_the_kernel_and_authenticates_for_it() {
    run("relay", &[]);
}
