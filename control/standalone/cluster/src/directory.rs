//! The lock on a local cluster's directory, and the deletion of the cluster's files.
//!
//! *Invariants.* A path is deleted only if it matches a name that Addax uses and did not exist before the first `addax up`.
//! Deletion never follows a symbolic link and never enters a mount point. `cluster.json` is deleted last, so that an
//! interrupted deletion can be repeated.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use regex::Regex;

use crate::layout::{CLUSTER_FILE, Cluster};

/// How long a command waits for another one on the same directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);

/// The paths that Addax creates. `@` stands for a node's name, `#` for a number, `%` for any text without a slash, and a final
/// `*` for any text. A path with a final slash matches only a directory.
const OWN_PATHS: &[&str] = &[
    "{cluster,kubeconfig}.part",
    "kubeconfig",
    "{api,etcd,log,nodes,pki,run}",
    "api/{objects.log.replaced,snapshot.log,snapshot.log.new,superseded,superseded.part}",
    "etcd/{reserve,@-%{,/*}}",
    "api/objects.log{,.copy}{,.new,.lock,.damaged-#}",
    "keys/{,%/,%/%.{dhchapKey,dhchapCtrlrKey,psk,part}}",
    "log/{apiserver,etcd,@-agent,@-manager}.log{,.#}",
    "pki/{ca,admin,apiserver,etcd,etcd-ca,@}.{crt,key,part}",
    "pki/{nodes.json,ca.crt.replaced,ca.key.replaced}",
    "run/{apiserver,etcd,@-agent,@-manager}.{pid,part}",
    "run/{,#-}@.{job,%.nbd,%.vhost}",
    "run/{,#-}@.sock{,.spdk}{,.lock,.addax-key-%}",
    "run/{ui.url,code.%,reserve,reserve/#}",
    "nodes/@{,/agent,/disks}",
    "nodes/@/disks/{disk-1,.disk-1.addax-new}",
    "nodes/@/agent/data-plane.{pid,pid.new,log,log.#}",
    "nodes/@/agent/{disks,engines,image}.{a,b}{,.new}",
    "nodes/@/agent/{reserved-space,clean-stop,kept-boot-id,cache-%}",
    "nodes/@/agent/{boot,images,imports,isolated,replicas}{,/*}",
];

/// Waits until no other `up` or `down` uses `dir`, and locks it until the result is dropped. `None` if it does not exist.
///
/// The lock is on the directory itself, so that locking creates no file in a directory that may not be a cluster.
pub async fn lock(dir: &Path, quiet: bool) -> Result<Option<File>> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let mut is_announced = quiet;
    let failed = || format!("cannot lock directory {}", dir.display());
    loop {
        let file = match File::open(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.with_context(failed)?,
        };
        let inode = file.metadata().with_context(failed)?.ino();
        match file.try_lock() {
            // The previous holder may have deleted the directory after it was opened here.
            Ok(()) if fs::metadata(dir).is_ok_and(|now| now.ino() == inode) => return Ok(Some(file)),
            Ok(()) | Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => return Err(error).with_context(failed),
        }
        ensure!(
            Instant::now() < deadline,
            "another `addax up` or `addax down` has locked {} for {} s; stop that command and try again",
            dir.display(),
            LOCK_TIMEOUT.as_secs()
        );
        if !std::mem::replace(&mut is_announced, true) {
            eprintln!("Waiting for another `addax up` or `addax down` on {} to finish.", dir.display());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Makes an empty directory private, and rejects one in which another user could replace the cluster's files.
///
/// A directory with other contents keeps its mode, because those contents may be shared on purpose.
pub fn make_private(dir: &Path) -> Result<()> {
    let name = dir.display();
    let metadata = fs::metadata(dir)?;
    let owner = metadata.uid();
    ensure!(
        owner == 0 || owner == nix::unistd::geteuid().as_raw(),
        "{name} belongs to user {owner}, who could replace the cluster's files; run as that user, or choose another --dir"
    );
    if fs::read_dir(dir)?.next().is_none() && fs::set_permissions(dir, fs::Permissions::from_mode(0o700)).is_ok() {
        return Ok(());
    }
    ensure!(
        metadata.mode() & 0o002 == 0,
        "every user can write to {name}, and could replace the cluster's files; run `chmod o-w {name}`, or choose another --dir"
    );
    Ok(())
}

/// The names of a cluster's files, relative to its directory.
fn own_paths(cluster: &Cluster) -> Result<Regex> {
    let nodes: Vec<_> = cluster.nodes.iter().map(|node| regex::escape(&node.name)).collect();
    let translate = |c| match c {
        '{' => "(".to_owned(),
        '}' => ")".to_owned(),
        ',' => "|".to_owned(),
        '.' => r"\.".to_owned(),
        '#' => "[0-9]+".to_owned(),
        '%' => "[^/]+".to_owned(),
        '*' => ".*".to_owned(),
        '@' => format!("({})", nodes.join("|")),
        other => other.to_string(),
    };
    Ok(Regex::new(&format!("^({})$", OWN_PATHS.join(",").chars().map(translate).collect::<String>()))?)
}

/// The contents of a cluster's directory, as paths relative to it.
#[derive(Debug, Default)]
struct Contents {
    /// Paths with a name that Addax uses, each directory after its entries.
    own: Vec<PathBuf>,
    /// Everything else, without the entries of such directories.
    foreign: Vec<PathBuf>,
}

impl Contents {
    fn of(dir: &Path, cluster: &Cluster) -> Result<Self> {
        let failed = || format!("cannot list directory {}", dir.display());
        let mounts = fs::read("/proc/self/mountinfo").context("cannot read the mount table")?;
        let mut contents = Self::default();
        let root = dir.canonicalize().with_context(failed)?;
        contents
            .add(&root, Path::new(""), &own_paths(cluster)?, &String::from_utf8_lossy(&mounts))
            .with_context(failed)?;
        Ok(contents)
    }

    fn add(&mut self, root: &Path, dir: &Path, own: &Regex, mounts: &str) -> io::Result<()> {
        for entry in fs::read_dir(root.join(dir))? {
            let entry = entry?;
            let path = dir.join(entry.file_name());
            let type_ = entry.file_type()?;
            let name = path.to_string_lossy();
            let is_own = own.is_match(&name) || (type_.is_dir() && own.is_match(&format!("{name}/")));
            if !is_own || type_.is_symlink() || is_mount_point(&entry.path(), mounts) {
                self.foreign.push(path);
                continue;
            }
            if type_.is_dir() {
                self.add(root, &path, own, mounts)?;
            }
            self.own.push(path);
        }
        Ok(())
    }
}

/// Whether the mount table `mounts` lists `path`. Device numbers would not reveal a bind mount.
fn is_mount_point(path: &Path, mounts: &str) -> bool {
    let escape = |c: char| if " \t\n\\".contains(c) { format!("\\{:03o}", u32::from(c)) } else { c.to_string() };
    let escaped: String = path.to_string_lossy().chars().map(escape).collect();
    mounts.lines().any(|line| line.split(' ').nth(4) == Some(&escaped))
}

/// The paths in `dir` that have a name that Addax uses, before a cluster is created there.
pub fn preexisting(dir: &Path, cluster: &Cluster) -> Result<BTreeSet<PathBuf>> {
    Ok(Contents::of(dir, cluster)?.own.into_iter().collect())
}

/// Deletes the cluster's files, and returns the paths that were kept because the cluster did not create them.
pub fn delete(dir: &Path, cluster: &Cluster) -> Result<Vec<PathBuf>> {
    let Contents { own, foreign: mut kept } = Contents::of(dir, cluster)?;
    kept.retain(|path| path != Path::new(CLUSTER_FILE));
    for node in &cluster.nodes {
        addax_agent::state::memory::remove(&dir.join("nodes").join(&node.name).join("agent"));
    }
    for path in own.into_iter().chain([PathBuf::from(CLUSTER_FILE)]) {
        let full = dir.join(&path);
        if kept.iter().any(|kept| kept.starts_with(&path)) {
            continue;
        } else if cluster.preexisting.contains(&path) {
            kept.push(path);
        } else {
            let removed = if full.is_dir() { fs::remove_dir(&full) } else { fs::remove_file(&full) };
            removed.with_context(|| format!("cannot delete {}", full.display()))?;
        }
    }
    if !cluster.preexisting.contains(Path::new(".")) {
        // This fails if the directory has other contents, or is a link or a mount point. It stays in each of these cases.
        let _ = fs::remove_dir(dir);
    }
    kept.sort();
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn create(dir: &Path, files: &[&str]) {
        for file in files.iter().map(|file| dir.join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
    }

    #[test]
    fn only_files_that_the_cluster_created_are_deleted() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("c");
        let elsewhere = temporary.path().join("elsewhere");
        let before = ["log/apiserver.log", "nodes/node-1/disks/disk-1"];
        create(&dir, &before);
        let mut cluster = Cluster::plan([127, 0, 0, 1].into(), 3, 14420, 1 << 30).unwrap();
        cluster.preexisting = preexisting(&dir, &cluster).unwrap();
        let own =
            [CLUSTER_FILE, "api/objects.log.copy", "nodes/node-2/disks/disk-1", "pki/ca.key", "run/4421-node-1.sock"];
        create(&dir, &["run/node-1.sock.spdk", "run/node-1.sock.spdk.lock", "run/node-1.sock.spdk.addax-key-1f"]);
        let added = ["api/objects.log.bak", "nodes/node-2/agent/notes", "nodes/node-2/disks/disk-2", "photos/a.jpg"];
        create(&dir, &[&own[..], &added, &["nodes/node-4/disks/disk-1"]].concat());
        create(&elsewhere, &["disks/disk-1"]);
        symlink(&elsewhere, dir.join("nodes/node-3")).unwrap();

        let kept = delete(&dir, &cluster).unwrap();
        assert_eq!(kept.len(), before.len() + added.len() + 2, "{kept:?}");
        assert!(before.iter().chain(&added).all(|file| dir.join(file).exists()));
        assert!(own.iter().chain(&["pki", "run"]).all(|file| !dir.join(file).exists()));
        assert!(dir.join("nodes/node-3/disks/disk-1").exists() && dir.join("nodes/node-4/disks/disk-1").exists());
    }

    #[test]
    fn only_key_files_are_deleted_from_the_key_directory() {
        let dir = tempfile::tempdir().unwrap();
        let own = [CLUSTER_FILE, "keys/v/nqn.a:b.dhchapKey", "keys/w/nqn.a:b.psk", "keys/w/.tmpAbc123.part"];
        let added = ["keys/id_ed25519", "keys/v/notes"];
        create(dir.path(), &[&own[..], &added].concat());
        assert_eq!(
            delete(dir.path(), &Cluster::plan([127, 0, 0, 1].into(), 1, 14420, 1 << 30).unwrap()).unwrap(),
            added.map(Path::new)
        );
        assert!(own.iter().chain(&["keys/w"]).all(|file| !dir.path().join(file).exists()));
    }

    #[test]
    fn a_mount_point_is_not_entered() {
        let dir = tempfile::Builder::new().prefix("a b").tempdir().unwrap();
        create(dir.path(), &["nodes/node-1/disks/disk-1"]);
        let point = dir.path().join("nodes/node-1/disks").display().to_string().replace(' ', "\\040");
        let mounts = format!("36 35 8:1 /other {point} rw - ext4 /dev/sda1 rw");
        let mut contents = Contents::default();
        let own = own_paths(&Cluster::plan([127, 0, 0, 1].into(), 1, 14420, 1 << 30).unwrap()).unwrap();
        contents.add(dir.path(), Path::new(""), &own, &mounts).unwrap();
        assert_eq!(contents.foreign, [Path::new("nodes/node-1/disks")]);
        assert_eq!(contents.own, ["nodes/node-1", "nodes"].map(Path::new));
    }
}
