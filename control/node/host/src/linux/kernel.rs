//! Probes the optional features of the kernel's NVMe host.
//!
//! Neither the version nor the list of options identifies them. Debian's Linux 6.1 accepts `dhchap_secret` and ignores it,
//! and a kernel that always uses multipath has no parameter for it. The probes therefore look at what the loaded driver has
//! created, and at the code that it contains. They change nothing, and need no privileges.
//!
//! *Failures.* A feature is unknown (`None`) while `nvme_core` is not loaded, or if the kernel offers no evidence.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::OnceLock;

use addax_api::access::Initiator;
pub use addax_api::node::KernelFeatures as Features;
use engine_rpc::initiator::Route;

use super::{attribute, entries};

const DRIVER: &str = "sys/module/nvme_core";

/// The kernel cannot authenticate to a volume. Each caller adds the option with which it connects without keys.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the kernel was built without NVMe authentication (DH-HMAC-CHAP); install a kernel with CONFIG_NVME_HOST_AUTH")]
pub struct NoAuthentication;

/// A running kernel.
#[derive(Debug)]
pub struct Kernel<'a> {
    root: &'a Path,
    /// The features that are compiled into the driver. They are cached, because the symbol table has megabytes.
    compiled: OnceLock<Features>,
}

/// Returns the kernel of this machine.
pub fn local() -> &'static Kernel<'static> {
    static LOCAL: OnceLock<Kernel<'static>> = OnceLock::new();
    LOCAL.get_or_init(|| Kernel::at(Path::new("/")))
}

impl<'a> Kernel<'a> {
    /// Returns the kernel whose `sys` and `proc` directories are under `root`.
    pub fn at(root: &'a Path) -> Self {
        Self { root, compiled: OnceLock::new() }
    }

    /// Runs all probes.
    pub fn features(&self) -> Features {
        let authentication = self.authentication();
        // A caller in a pod cannot tell whether the node's network allows a relay.
        Features { authentication, multipath: self.multipath(), initiator: self.initiator(authentication, true) }
    }

    /// Whether a module is loaded or built in, or can be loaded.
    pub fn has_module(&self, name: &str) -> bool {
        let release = attribute(self.root.join("proc/sys/kernel/osrelease")).unwrap_or_default();
        let modules = self.root.join("lib/modules").join(release);
        let may_load = attribute(self.root.join("proc/sys/kernel/modules_disabled")).is_none_or(|value| value == "0");
        let lists = |file| attribute(modules.join(file)).is_some_and(|text| text.contains(&format!("/{name}.ko")));
        self.root.join("sys/module").join(name.replace('-', "_")).exists()
            || lists("modules.builtin")
            || (may_load && lists("modules.dep"))
    }

    /// Returns a module that the userspace initiator needs, and that this kernel lacks.
    pub fn missing_userspace_module(&self) -> Option<&'static str> {
        let exists = |file: &str| {
            [&file[1..], &file.replace("/dev", "sys/class/misc")].into_iter().any(|path| self.root.join(path).exists())
        };
        let is_missing = |(file, module): &(&str, &str)| !exists(file) && !self.has_module(module);
        super::userspace::NEEDS.into_iter().find(is_missing).map(|(_, module)| module)
    }

    /// Predicts the initiator of a volume with keys and without TLS. Returns `None` if there is none, or if the NVMe driver
    /// must be loaded first.
    pub fn initiator(&self, authentication: Option<bool>, network_allows_relay: bool) -> Option<Initiator> {
        match self.has_module("nvme-tcp").then_some(authentication) {
            Some(None) => None,
            Some(Some(true)) => Some(Initiator::Kernel),
            Some(Some(false)) if network_allows_relay && self.suits_relay() => Some(Initiator::Relay),
            _ => self.missing_userspace_module().is_none().then_some(Initiator::Userspace),
        }
    }

    /// Whether the kernel's features make a relay the best choice (ADR 104). A relay can identify the kernel's queues only with
    /// multipath. Without `tcp_diag`, a local user can keep the kernel from reconnecting, so the relay is the last resort.
    pub fn suits_relay(&self) -> bool {
        self.multipath() == Some(true) && (self.has_module("tcp_diag") || self.missing_userspace_module().is_some())
    }

    /// Whether a relay in the caller's network namespace is reachable and safe (ADR 104). The kernel reconnects from the
    /// initial namespace, which alone has the setting `netdev_max_backlog`. No unprivileged process may take the relay's port.
    pub fn network_allows_relay(&self) -> bool {
        let settings = self.root.join("proc/sys/net");
        let first_unprivileged = attribute(settings.join("ipv4/ip_unprivileged_port_start"));
        settings.join("core/netdev_max_backlog").exists()
            && first_unprivileged.and_then(|port| port.parse::<u16>().ok()).is_some_and(|port| port > Route::PORT)
    }

    /// Whether the kernel supports DH-HMAC-CHAP.
    pub fn authentication(&self) -> Option<bool> {
        if self.root.join("sys/module/nvme_auth/holders/nvme_core").exists() {
            return Some(true);
        }
        self.compiled()?.authentication
    }

    /// Whether native multipath is active, so that a device survives the replacement of its connection.
    pub fn multipath(&self) -> Option<bool> {
        // Only multipath creates a hidden disk for each path, such as nvme0c1n1.
        if entries(self.root.join("sys/block"), "nvme").is_ok_and(|disks| disks.iter().any(|disk| disk.contains('c'))) {
            return Some(true);
        }
        let parameters = self.root.join(DRIVER).join("parameters");
        match attribute(parameters.join("multipath")).as_deref() {
            Some("Y") => Some(true),
            Some("N") => Some(false),
            // Without that switch, multipath is active if its code is present. The I/O policy is part of that code.
            _ if parameters.join("iopolicy").exists() => Some(true),
            _ => self.compiled()?.multipath,
        }
    }

    fn compiled(&self) -> Option<Features> {
        if let Some(known) = self.compiled.get() {
            return Some(*known);
        }
        if !self.root.join(DRIVER).exists() {
            return None;
        }
        let mut has_driver = false;
        let mut found = Features { authentication: Some(false), multipath: Some(false), initiator: None };
        for line in BufReader::new(File::open(self.root.join("proc/kallsyms")).ok()?).lines() {
            // These functions are exported or called through pointers, so they are never inlined. A compiler may add a suffix.
            let line = line.ok()?;
            match line.split_once(" nvme_").and_then(|(_, rest)| rest.split(['\t', '.']).next()) {
                Some("init_ctrl") => has_driver = true,
                Some("auth_negotiate") => found.authentication = Some(true),
                Some("ns_head_submit_bio") => found.multipath = Some(true),
                _ => {}
            }
        }
        has_driver.then(|| *self.compiled.get_or_init(|| found))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const LOADED: (&str, &str) = ("sys/module/nvme_core/refcnt", "1");
    const SWITCH: &str = "sys/module/nvme_core/parameters/multipath";
    /// The target's authentication code does not help the host.
    const MINIMAL: (&str, &str) =
        ("proc/kallsyms", "0 T nvme_init_ctrl\t[nvme_core]\n0 T nvme_auth_extract_key\t[nvme_auth]\n");
    const COMPLETE: (&str, &str) =
        ("proc/kallsyms", "0 T nvme_init_ctrl\n0 T nvme_auth_negotiate\n0 t nvme_ns_head_submit_bio.llvm.1\n");

    fn write(root: &Path, files: &[(&str, &str)]) {
        for (path, text) in files {
            let path = root.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
    }

    #[test]
    fn features_follow_the_loaded_driver() {
        for (files, authentication, multipath) in [
            (&[LOADED][..], None, None),
            (&[LOADED, MINIMAL, ("sys/block/nvme0n1", "")], Some(false), Some(false)),
            (&[MINIMAL, (SWITCH, "Y\n")], Some(false), Some(true)),
            (&[COMPLETE, (SWITCH, "N\n")], Some(true), Some(false)),
            (&[LOADED, COMPLETE], Some(true), Some(true)),
            (&[("sys/module/nvme_core/parameters/iopolicy", "numa")], None, Some(true)),
            (&[LOADED, ("sys/block/nvme0c1n1", "")], None, Some(true)),
            (&[LOADED, ("sys/module/nvme_auth/holders/nvme_core", "")], Some(true), None),
        ] {
            let root = tempfile::tempdir().unwrap();
            write(root.path(), files);
            assert_eq!(
                Kernel::at(root.path()).features(),
                Features { authentication, multipath, initiator: None },
                "{files:?}"
            );
        }
    }

    #[test]
    fn the_fastest_safe_initiator_is_predicted() {
        const TCP: (&str, &str) = ("sys/module/nvme_tcp/refcnt", "0");
        const FUSE: (&str, &str) = ("sys/class/misc/fuse/dev", "");
        const LOOP: (&str, &str) = ("dev/loop-control", "");
        const INITIAL: (&str, &str) = ("proc/sys/net/core/netdev_max_backlog", "1000");
        const MULTIPATH: (&str, &str) = (SWITCH, "Y");
        const DIAG: (&str, &str) = ("sys/module/tcp_diag/refcnt", "0");
        let ports = |first| ("proc/sys/net/ipv4/ip_unprivileged_port_start", first);
        for (files, initiator) in [
            (&[LOADED, COMPLETE, TCP][..], Some(Initiator::Kernel)),
            (&[MULTIPATH, MINIMAL, TCP, DIAG, INITIAL, ports("80"), FUSE, LOOP], Some(Initiator::Relay)),
            (&[MULTIPATH, MINIMAL, TCP, INITIAL, ports("80")], Some(Initiator::Relay)),
            (&[MULTIPATH, MINIMAL, TCP, INITIAL, ports("80"), FUSE, LOOP], Some(Initiator::Userspace)),
            (&[LOADED, MINIMAL, TCP, DIAG, INITIAL, ports("80"), FUSE, LOOP], Some(Initiator::Userspace)),
            (&[LOADED, MINIMAL, TCP, DIAG, INITIAL, ports("80")], None),
            (&[MULTIPATH, MINIMAL, TCP, DIAG, INITIAL, ports("0"), FUSE, LOOP], Some(Initiator::Userspace)),
            (&[MULTIPATH, MINIMAL, TCP, DIAG, ports("1024"), FUSE, LOOP], Some(Initiator::Userspace)),
            (&[LOADED, COMPLETE, FUSE, LOOP], Some(Initiator::Userspace)),
            (&[LOADED, COMPLETE, FUSE], None),
        ] {
            let root = tempfile::tempdir().unwrap();
            write(root.path(), files);
            let kernel = Kernel::at(root.path());
            assert_eq!(
                kernel.initiator(kernel.authentication(), kernel.network_allows_relay()),
                initiator,
                "{files:?}"
            );
        }
    }

    #[test]
    fn a_driver_that_is_loaded_later_is_probed() {
        let root = tempfile::tempdir().unwrap();
        let kernel = Kernel::at(root.path());
        write(root.path(), &[LOADED, ("proc/kallsyms", "0 T start_kernel\n")]);
        assert_eq!(kernel.features(), Features::default());
        write(root.path(), &[COMPLETE]);
        assert_eq!(kernel.authentication(), Some(true));
    }
}
