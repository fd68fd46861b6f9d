//! The safeguards of `addax down --delete`: a check for mounted volumes, and a confirmation that lists the data to be
//! erased (confirmed deletion, rule 32).
//!
//! The list comes from the records that the agents keep of the replicas on their disks. It therefore needs neither a running
//! cluster nor its API server, and includes orphans.
//!
//! *Failures.* If the records of a node are missing, the list says so.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use addax_agent::state::{cached_replicas, replica_cache_dir};
use addax_api::{ResourceExt, Volume, VolumeAttachment};
use addax_host::linux::plain_mount::find_mount;
use addax_mounts::mount;
use addax_standalone::layout::{Cluster, Layout};
use anyhow::{Result, ensure};

use crate::{commands, output};

/// Fails if this machine has mounted a volume of a running cluster that ends with it, and warns about other hosts, which may
/// no longer exist.
pub async fn check_mounts(layout: &Layout) -> Result<()> {
    if layout.load()?.is_none_or(|cluster| cluster.needs_other_machines()) {
        return Ok(());
    }
    let read = async {
        addax_standalone::require_running(layout)?;
        let client = addax_standalone::client(layout).await?;
        anyhow::Ok((commands::list::<Volume>(&client).await?, commands::list::<VolumeAttachment>(&client).await?))
    };
    let Ok(Ok((volumes, attachments))) = tokio::time::timeout(Duration::from_secs(3), read).await else {
        return Ok(());
    };
    let local: Vec<_> =
        volumes.iter().filter_map(|volume| mount::list::local(&volume.name_any(), volume.uuid())).collect();
    ensure!(local.is_empty(), "the cluster was not deleted: {}", local.join("; "));
    for text in attachments.iter().filter_map(|attachment| mount::list::remote(&attachment.spec)) {
        eprintln!("warning: {text}");
    }
    Ok(())
}

/// Lists the data of the cluster in `layout`, and fails unless `yes` is set or the user confirms its deletion.
pub fn confirm(layout: &Layout, yes: bool, quiet: bool) -> Result<()> {
    // Nothing is deleted from a directory without a cluster.
    let Some(cluster) = layout.load()? else { return Ok(()) };
    if !yes || !quiet {
        eprintln!("{}", describe(layout, &cluster));
    }
    let dir = layout.dir().display();
    ensure!(
        yes || commands::prompt(&format!("Delete the cluster in {dir} permanently? Type \"delete\": "))? == "delete",
        "the cluster in {dir} was neither stopped nor deleted; `addax down` stops it and keeps its data, and --yes skips the prompt"
    );
    Ok(())
}

/// The replicas of one volume on this machine.
#[derive(Default)]
struct LocalReplicas {
    /// Size of the largest replica, in bytes.
    size: u64,
    /// The disk of each replica, as `NODE/DISK`.
    disks: Vec<String>,
}

/// Returns a table of the volumes with replicas on this machine, followed by the other effects of the deletion.
fn describe(layout: &Layout, cluster: &Cluster) -> String {
    let mut volumes: BTreeMap<String, LocalReplicas> = BTreeMap::new();
    let mut notes = Vec::new();
    for node in cluster.nodes.iter().map(|node| &node.name) {
        let records = replica_cache_dir(&layout.agent_dir(node));
        for record in cached_replicas(&records) {
            let replicas = volumes.entry(output::printable(&record.volume)).or_default();
            replicas.size = replicas.size.max(record.size);
            replicas.disks.push(format!("{node}/{}", output::printable(&record.disk)));
        }
        let file = layout.disk_file(node);
        let is_own = file.strip_prefix(layout.dir()).is_ok_and(|path| !cluster.preexisting.contains(path));
        if let Some(found) = fs::symlink_metadata(&file).ok().filter(|found| found.is_file() && is_own) {
            let unlisted = if records.is_dir() {
                ""
            } else {
                " Its volumes cannot be listed, because the agent's state is missing."
            };
            let used = output::size(found.blocks().saturating_mul(512));
            notes.push(format!("The disk file {} ({used} allocated) will be deleted.{unlisted}", file.display()));
        }
    }
    for volume in volumes.keys() {
        let mounted = find_mount(volume);
        notes.extend(mounted.map(|(_, path)| format!("A volume named {volume} is mounted at {}.", path.display())));
    }
    notes.push("Other disks keep their data.".to_owned());
    if cluster.needs_other_machines() {
        let warning = "These may be the last replicas of the volumes. `addax leave` moves them to other nodes.";
        notes.extend((!volumes.is_empty()).then(|| warning.to_owned()));
    } else if cluster.api_host.is_some() {
        notes.push(
            "The API objects and the CA will be deleted too, including those that other machines use.".to_owned(),
        );
    }
    let notes = notes.join("\n");
    if volumes.is_empty() {
        return format!("No replicas are recorded on this machine.\n{notes}");
    }
    let rows = volumes
        .into_iter()
        .map(|(volume, LocalReplicas { size, disks })| vec![volume, output::size(size), disks.join(", ")]);
    format!("{}\n{notes}", output::table(&["volume", "size", "replicas on this machine"], rows))
}

#[cfg(test)]
mod tests {
    use addax_agent::state::{ReplicaRecord, cache_replica};

    use super::*;

    #[test]
    fn volumes_are_listed_without_a_running_cluster_and_missing_records_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(dir.path().to_owned())).unwrap();
        let cluster = Cluster::plan([127, 0, 0, 1].into(), 2, 14420, 1 << 30).unwrap();
        for file in ["node-1", "node-2"].map(|node| layout.disk_file(node)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "data").unwrap();
        }
        let record = ReplicaRecord {
            replica: "ledger-r-1".to_owned(),
            volume: "ledger".to_owned(),
            size: 1 << 20,
            disk: "disk-1".to_owned(),
            ..ReplicaRecord::default()
        };
        cache_replica(&replica_cache_dir(&layout.agent_dir("node-1")), &record).unwrap();

        let text = describe(&layout, &cluster);
        let line = |part: &str| text.lines().find(|line| line.contains(part)).unwrap_or_else(|| panic!("{text}"));
        assert!(line("ledger").contains("node-1/disk-1"), "{text}");
        assert!(
            !line("node-1/disks").contains("cannot be listed") && line("node-2/disks").contains("cannot be listed")
        );
    }
}
