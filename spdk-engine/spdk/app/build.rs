//! Makes the linker route some of SPDK's functions through `guards.rs`, `pending.rs` and `tcp.rs` in `src/spdk` (ADR 96).

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    for function in [
        "spdk_nvmf_transport_create_async",
        "spdk_nvmf_request_exec",
        "spdk_nvmf_subsystem_host_allowed",
        "nvmf_subsystem_remove_ctrlr",
        "nvmf_ns_get_rescap",
        "nvmf_transport_poll_group_add",
        "spdk_nvmf_request_get_buffers",
        "spdk_sock_recv",
        "spdk_sock_readv",
    ] {
        println!("cargo::rustc-link-arg-bins=-Wl,--wrap={function}");
    }
}
