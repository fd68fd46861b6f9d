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

pub use addax_api::node::KernelFeatures as Features;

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
        Features { authentication: self.authentication(), multipath: self.multipath() }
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
        let mut found = Features { authentication: Some(false), multipath: Some(false) };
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
            assert_eq!(Kernel::at(root.path()).features(), Features { authentication, multipath }, "{files:?}");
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
