//! The library that adds two guarantees of NFS to an unmodified NFS-Ganesha (ADR 97). Its source is `preload.c`.
//!
//! *Invariants.*
//! - Renames and removals that involve the same name run one at a time, from their first lookup to their result.
//! - A change of a file's size, mode, owner or times is durable before the server acknowledges it.
//!
//! *Failures.* A failed sync fails the client's request. A server that has not loaded the library is stopped, and a build
//! that would bypass the locks exits before it serves.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::statfs::{XFS_SUPER_MAGIC, statfs};

const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/preload.so"));
const NAME: &str = "addax-preload";

/// Makes `command`, which exports `root`, load the library. This uses its standard input.
pub fn configure(command: &mut Command, root: &Path) -> io::Result<()> {
    // The share directory cannot hold the library, because /run is usually mounted with noexec.
    let mut file = File::from(memfd_create(NAME, MFdFlags::MFD_CLOEXEC)?);
    file.write_all(LIBRARY)?;
    command.stdin(file).env("LD_PRELOAD", "/proc/self/fd/0");
    // XFS is mounted with wsync, which costs less.
    if statfs(root)?.filesystem_type() != XFS_SUPER_MAGIC {
        command.env("ADDAX_SYNC_ROOT", root);
    }
    Ok(())
}

/// Fails unless process `id` has loaded the library. The dynamic linker continues without one that it cannot load.
pub fn require_loaded(id: u32) -> io::Result<()> {
    if fs::read_to_string(format!("/proc/{id}/maps"))?.contains(NAME) {
        return Ok(());
    }
    Err(io::Error::other(
        "NFS-Ganesha did not load the library that protects renames and attribute changes; allow LD_PRELOAD from a \
         memfd in the SELinux or AppArmor policy of ganesha.nfsd",
    ))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use addax_api::share_manager::ShareClient;
    use futures::future::join_all;
    use nfs_rs::{Mount, Time};
    use nix::sched::{CloneFlags, unshare};

    use super::super::ganesha::{Export, Ganesha};
    use super::*;

    /// A server on ext4 whose journal is committed only on request. It moves the calling thread into a new network namespace.
    struct Scene {
        server: Option<Ganesha>,
        directory: tempfile::TempDir,
    }

    impl Scene {
        fn start() -> Self {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let mut scene = Self { server: None, directory: tempfile::tempdir().unwrap() };
            // NFS-Ganesha cannot resolve its address on a machine that has only 127.0.0.1.
            assert!(scene.run("ip link set lo up; ip address add 127.0.0.2/8 dev lo"));
            assert!(scene.run(
                "mkdir root crashed recovery; mke2fs -q -t ext4 -E lazy_itable_init=0 disk 32M
                 mount -o loop,dirsync,commit=3600 disk root
                 cd root; echo data >file; echo data >0; mkdir directory; mknod device c 1 3; ln -s file link; sync -f ."
            ));
            let path = scene.directory.path();
            let client = ShareClient { addresses: vec!["127.0.0.1".to_owned()], read_only: false };
            let export = Export {
                volume: "v",
                id: 1,
                root: path.join("root"),
                recovery: path.join("recovery"),
                listen: ([127, 0, 0, 1], 2049).into(),
                clients: [("a".to_owned(), client)].into(),
                own: ("b", Vec::new()),
            };
            let server = Ganesha::spawn(path, &export).unwrap();
            server.wait_until_ready().unwrap();
            scene.server = Some(server);
            scene
        }

        fn run(&self, script: &str) -> bool {
            Command::new("sh").args(["-ec", script]).current_dir(&self.directory).status().unwrap().success()
        }

        async fn mount(&self) -> Box<dyn Mount> {
            let url = "nfs://127.0.0.1:2049/v?version=4.1&uid=0&gid=0&noresvport=false";
            nfs_rs::parse_url_and_mount(url).await.unwrap()
        }

        /// The attributes that a file would have if the node lost its power now.
        fn after_crash(&self, name: &str) -> fs::Metadata {
            assert!(self.run("rm -f image; cp disk image; mount -o loop image crashed"));
            let found = fs::symlink_metadata(self.directory.path().join("crashed").join(name));
            assert!(self.run("umount -l crashed"));
            found.unwrap()
        }
    }

    impl Drop for Scene {
        fn drop(&mut self) {
            self.server = None;
            self.run("umount -l root");
        }
    }

    #[tokio::test]
    #[ignore = "needs root and NFS-Ganesha"]
    async fn exactly_one_of_several_concurrent_renames_succeeds() {
        let scene = Scene::start();
        let mut clients = Vec::new();
        for _ in 0..8 {
            clients.push(scene.mount().await);
        }
        for round in 0..500 {
            let from = round.to_string();
            let to = (round + 1).to_string();
            let results = join_all(clients.iter().map(|client| client.rename_path(&from, &to))).await;
            assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1, "round {round}: {results:?}");
        }
    }

    #[tokio::test]
    #[ignore = "needs root and NFS-Ganesha"]
    async fn acknowledged_attribute_changes_survive_a_power_loss() {
        let scene = Scene::start();
        let client = scene.mount().await;
        let set = |name, mode, user, size, time| client.setattr_path(name, false, mode, user, None, size, None, time);
        for name in ["file", "directory", "device"] {
            set(name, Some(0o701), None, None, None).await.unwrap();
            assert_eq!(scene.after_crash(name).mode() & 0o777, 0o701, "{name}");
            set(name, None, None, None, Some(Time { seconds: 1000, nseconds: 0 })).await.unwrap();
            assert_eq!(scene.after_crash(name).mtime(), 1000, "{name}");
        }
        for name in ["file", "directory", "device", "link"] {
            set(name, None, Some(7), None, None).await.unwrap();
            assert_eq!(scene.after_crash(name).uid(), 7, "{name}");
        }
        set("file", None, None, Some(2), None).await.unwrap();
        assert_eq!(scene.after_crash("file").len(), 2);
    }

    #[test]
    fn a_server_that_would_bypass_the_locks_does_not_start() {
        let directory = tempfile::tempdir().unwrap();
        let source = "int fsal_rename(void) { return 0; } int serve(void) { return fsal_rename(); }";
        fs::write(directory.path().join("core.c"), source).unwrap();
        fs::write(directory.path().join("main.c"), "int serve(void); int main(void) { return !serve; }").unwrap();
        for (flag, starts) in [("", true), ("-fno-plt", true), ("-Wl,-Bsymbolic-functions", false)] {
            let script = format!(
                "cc -shared -fPIC {flag} core.c -o core.so; cc main.c -Wl,--no-as-needed $PWD/core.so -o server"
            );
            assert!(Command::new("sh").args(["-ec", &script]).current_dir(&directory).status().unwrap().success());
            let mut server = Command::new(directory.path().join("server"));
            configure(&mut server, directory.path()).unwrap();
            let output = server.output().unwrap();
            assert_eq!(output.status.success(), starts, "{flag}: {output:?}");
        }
    }

    #[test]
    fn a_process_without_the_library_is_rejected() {
        assert!(require_loaded(std::process::id()).is_err());
    }
}
