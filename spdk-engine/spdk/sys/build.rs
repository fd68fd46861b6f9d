//! Checks the version of the SPDK in `SPDK_DIR`, links its libraries and generates the bindings.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    #[cfg(feature = "link")]
    if let Err(error) = link::run() {
        println!("cargo::error={}", error.to_string().replace('\n', " "));
    }
}

#[cfg(feature = "link")]
mod link {
    use std::collections::HashSet;
    use std::path::Path;
    use std::process::Command;
    use std::{env, fs};

    type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

    /// The supported releases, as year and month.
    const VERSIONS: std::ops::RangeInclusive<(u32, u32)> = (26, 5)..=(26, 9);

    pub fn run() -> Result<()> {
        println!("cargo::rerun-if-env-changed=SPDK_DIR");
        let dir = env::var("SPDK_DIR").map_err(|_| "SPDK_DIR is not set; set it to the path of a built SPDK tree")?;
        println!("cargo::rerun-if-changed={dir}/build/lib");
        check_version(&dir)?;
        link(&dir)?;
        generate_offsets(&dir)?;
        generate(&dir)
    }

    fn check_version(dir: &str) -> Result<()> {
        let path = format!("{dir}/build/include/spdk/version.h");
        let header = fs::read_to_string(&path)
            .map_err(|error| format!("cannot read {path}: {error}; set SPDK_DIR to the path of a built SPDK tree"))?;
        let number = |part: &str| {
            let name = format!("#define SPDK_VERSION_{part}");
            let value = header.lines().find_map(|line| line.strip_prefix(&name)?.trim().parse().ok());
            value.ok_or_else(|| format!("{path} does not define SPDK_VERSION_{part}"))
        };
        let version = (number("MAJOR")?, number("MINOR")?);
        if VERSIONS.contains(&version) {
            return Ok(());
        }
        let [found, first, last] =
            [&version, VERSIONS.start(), VERSIONS.end()].map(|(year, month)| format!("{year}.{month:02}"));
        Err(format!("SPDK {found} in {dir} is not supported; use a version from {first} to {last}").into())
    }

    fn link(dir: &str) -> Result<()> {
        let output = Command::new("pkg-config")
            .env("PKG_CONFIG_PATH", format!("{dir}/build/lib/pkgconfig"))
            .args(["--libs", "spdk_event", "spdk_event_nvmf", "spdk_keyring_file", "spdk_env_dpdk", "spdk_syslibs"])
            .output()
            .map_err(|error| format!("cannot run pkg-config: {error}"))?;
        if !output.status.success() {
            return Err(format!("SPDK in {dir} is not fully built: {}", String::from_utf8_lossy(&output.stderr)).into());
        }
        let flags = String::from_utf8(output.stdout)?;
        let mut seen = HashSet::new();
        for flag in flags.split_whitespace().filter(|flag| seen.insert(*flag)) {
            if let Some(path) = flag.strip_prefix("-L") {
                println!("cargo::rustc-link-search=native={path}");
            } else if let Some(name) = flag.strip_prefix("-l") {
                // SPDK and DPDK register their modules in constructors, which only whole archives keep.
                let is_whole = name.starts_with("spdk_") || name.starts_with("rte_");
                let kind = if is_whole { "static:+whole-archive,-bundle" } else { "dylib" };
                println!("cargo::rustc-link-lib={kind}={name}");
            } else if let Some((path, name)) = flag.strip_suffix(".a").and_then(|path| path.rsplit_once("/lib")) {
                println!("cargo::rustc-link-search=native={path}");
                println!("cargo::rustc-link-lib=static:-bundle={name}");
            }
        }
        Ok(())
    }

    /// Generates the offsets of fields in opaque structures. A separate run keeps private types out of the bindings.
    fn generate_offsets(dir: &str) -> Result<()> {
        let mut lines = vec![
            // The structures of the TCP transport are defined in its source file.
            "#include <spdk/config.h>\n#include <tcp.c>\n#include <spdk_internal/sock_module.h>".to_owned(),
            // The linker cannot wrap a call that the optimizer has resolved (ADR 96).
            "#ifdef SPDK_CONFIG_LTO\n#error SPDK must be built without --enable-lto\n#endif".to_owned(),
        ];
        for state in ["CONNECTING", "AUTHENTICATING", "ENABLED"] {
            lines.push(format!("const uint8_t NVMF_QPAIR_{state} = SPDK_NVMF_QPAIR_{state};"));
        }
        for state in ["CH", "PSH"] {
            lines.push(format!("const uint32_t NVMF_TCP_AWAIT_{state} = NVME_TCP_PDU_RECV_STATE_AWAIT_PDU_{state};"));
        }
        let structures = [
            ("spdk_nvmf_request", "cmd iov iovcnt length qpair rsp xfer"),
            ("spdk_nvmf_ctrlr", "hostid listener subsys"),
            ("spdk_nvmf_transport_opts", "fuses oncs zcopy"),
            ("spdk_nvmf_tcp_qpair", "pdu_in_progress recv_state sock"),
            ("nvme_tcp_pdu", "hdr"),
            ("spdk_sock", "cb_arg"),
        ];
        // SPDK 26.09 has moved the callback from the socket to its group. Its prereleases report the same version.
        let sockets = fs::read_to_string(format!("{dir}/include/spdk_internal/sock_module.h"))?;
        let callback_path: &[_] = if sockets.contains("rx_cb;") {
            &[("spdk_sock", "group_impl"), ("spdk_sock_group_impl", "group"), ("spdk_sock_group", "rx_cb")]
        } else {
            &[("spdk_sock", "cb_fn")]
        };
        let name =
            |structure: &str, field: &str| format!("{}_{field}", structure.trim_start_matches("spdk_")).to_uppercase();
        for (structure, fields) in structures.iter().chain(callback_path) {
            for field in fields.split(' ') {
                let name = name(structure, field);
                lines.push(format!("const size_t {name} = __builtin_offsetof(struct {structure}, {field});"));
            }
        }
        let offsets: Vec<_> = callback_path.iter().map(|(structure, field)| name(structure, field)).collect();
        bindgen::Builder::default()
            .raw_line(format!("pub const SOCK_CALLBACK_PATH: &[usize] = &[{}];", offsets.join(", ")))
            .header_contents("offsets.h", &lines.join("\n"))
            .clang_args(["build/include", "include", "lib/nvmf"].map(|path| format!("-I{dir}/{path}")))
            .clang_arg("-D_GNU_SOURCE")
            .allowlist_var("NVMF_(REQUEST|CTRLR|TRANSPORT_OPTS|QPAIR|TCP_AWAIT)_[A-Z]+")
            .allowlist_var("NVMF_TCP_QPAIR_(PDU_IN_PROGRESS|RECV_STATE|SOCK)|NVME_TCP_PDU_HDR")
            .allowlist_var("SOCK_(CB_(ARG|FN)|GROUP_(IMPL|IMPL_GROUP|RX_CB))")
            .generate()?
            .write_to_file(Path::new(&env::var("OUT_DIR")?).join("offsets.rs"))?;
        Ok(())
    }

    fn generate(dir: &str) -> Result<()> {
        let headers = ["bdev_module", "config", "env", "event", "nvmf_cmd", "nvmf_transport", "rpc", "thread"];
        let includes = headers.map(|name| format!("#include <spdk/{name}.h>\n")).concat();
        let rdma = "#ifdef SPDK_CONFIG_RDMA\nconst bool HAS_RDMA = 1;\n#else\nconst bool HAS_RDMA = 0;\n#endif\n";
        bindgen::Builder::default()
            .header_contents("addax.h", &(includes + rdma))
            .clang_arg(format!("-I{dir}/build/include"))
            .allowlist_function("spdk_(app|bdev|thread|poller|interrupt|io_device|dma|mem|rpc_server)_.*")
            .allowlist_function("spdk_(get|put|set)_(io_channel|thread)|spdk_cpuset_set_cpu")
            .allowlist_function("spdk_nvmf_(get_first_tgt|qpair_disconnect|request_get_bdev|ns_get_bdev)")
            .allowlist_function("spdk_nvmf_qpair_get_peer_trid|spdk_env_get_core_count")
            .allowlist_function("spdk_nvmf_subsystem_get_(first|next)(_ns)?")
            .allowlist_function(
                "spdk_nvmf_(set_custom_admin_cmd_hdlr|ctrlr_identify_(ctrlr|ns)|subsystem_is_discovery)",
            )
            .allowlist_function("spdk_nvmf_request_(get_ctrlr|get_subsystem|copy_from_buf)")
            .allowlist_var("HAS_RDMA|SPDK_IO_CHANNEL_STRUCT_SIZE")
            // Rust cannot express the layout of the first two. The others are passed by pointer, or read through the
            // generated offsets.
            .opaque_type("spdk_bdev_ext_io_opts|spdk_nvme_feat_async_event_configuration.*")
            .opaque_type("spdk_nvmf_(request|transport|transport_poll_group)")
            .opaque_type("spdk_nvme_(ctrlr_data|ns_data|cpl)")
            .layout_tests(true)
            .prepend_enum_name(false)
            .generate_comments(false)
            .derive_debug(false)
            .generate()?
            .write_to_file(Path::new(&env::var("OUT_DIR")?).join("spdk.rs"))?;
        Ok(())
    }
}
