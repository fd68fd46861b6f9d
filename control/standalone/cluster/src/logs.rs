//! Keeps the logs of a machine bounded: those of its daemons, of etcd and of its data planes.
//!
//! *Invariants.* Every API server, agent and manager rotates all logs in its directory. The logs therefore stay bounded without
//! a supervisor, as long as one of these processes runs. Files that Addax does not write are left alone.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use addax_agent::logs::{BYTES_MAX, rotate};
use addax_agent::supervise::isolated;
use addax_agent::supervise::process::LOG_FILE;

use crate::layout::Layout;

const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// Starts a task that rotates the logs until the process exits.
pub fn keep_bounded(layout: &Layout) {
    let layout = layout.clone();
    tokio::spawn(async move {
        loop {
            let layout = layout.clone();
            // A panic was reported when it happened.
            let _ = tokio::task::spawn_blocking(move || rotate_all(&layout, BYTES_MAX)).await;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    });
}

fn rotate_all(layout: &Layout, bytes_max: u64) {
    for path in files(layout) {
        if let Err(error) = rotate(&path, bytes_max) {
            tracing::warn!(path = %path.display(), %error, "cannot rotate a log");
        }
    }
}

/// The logs that the directory can have. A node in Kubernetes has only those of its data planes.
fn files(layout: &Layout) -> Vec<PathBuf> {
    let mut files = vec![layout.log().join("apiserver.log"), layout.log().join("etcd.log")];
    for entry in fs::read_dir(layout.dir().join("nodes")).into_iter().flatten().flatten() {
        let node = entry.file_name();
        files.extend(["agent", "manager"].map(|daemon| layout.log().join(format!("{}-{daemon}.log", node.display()))));
        let agent = entry.path().join("agent");
        files.extend(isolated::directories(&agent).into_iter().map(|(_, directory)| directory.join(LOG_FILE)));
        files.push(agent.join(LOG_FILE));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_logs_of_all_processes_are_rotated_and_other_files_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(dir.path().to_owned())).unwrap();
        let agent = layout.agent_dir("n");
        let daemons =
            ["apiserver", "etcd", "n-agent", "n-manager"].map(|name| layout.log().join(format!("{name}.log")));
        let data_planes = [agent.join(LOG_FILE), agent.join("isolated/4421").join(LOG_FILE)];
        let foreign = layout.log().join("notes.log");
        for path in daemons.iter().chain(&data_planes).chain([&foreign]) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "text").unwrap();
        }
        rotate_all(&layout, 3);
        for path in daemons.iter().chain(&data_planes) {
            assert_eq!(fs::read(path).unwrap(), b"", "{}", path.display());
            assert_eq!(fs::read(path.with_extension("log.1")).unwrap(), b"text");
        }
        assert_eq!(fs::read(foreign).unwrap(), b"text");
    }
}
