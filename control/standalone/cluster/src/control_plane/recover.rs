//! `addax control-plane recover`: makes this machine the only control node of a cluster whose control plane is lost, or
//! whose objects are restored from a backup.
//!
//! *Invariants.* Nothing changes while any known API server has a quorum. Restored objects may be older than the replicas,
//! so every volume enters recovery hold (missing record, rule 21). The other control nodes are revoked, so that no
//! agent of the recovered cluster obeys them if they return. No disk is touched.
//!
//! *Failures.* The change of `cluster.json` is the commit point, and the command can be repeated before it.

use std::collections::BTreeMap;
use std::path::Path;

use addax_apiserver::store::{Key, Listing, read_snapshot, write_snapshot};
use anyhow::{Context, Result, bail, ensure};
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use serde_json::Value;

use super::{etcd, superseded, with_identity};
use crate::failover::{self, Unusable};
use crate::layout::{Cluster, Layout};
use crate::member::{self, Role};
use crate::{UpOptions, access, directory, pki, process, salvage};

/// What a recovery does on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recovery {
    /// This control node continues with its snapshot of the objects, or with a backup. The other control nodes, which are
    /// listed, are revoked.
    FromSnapshot { age_seconds: Option<u64>, revoked: Vec<String> },
    /// This control node continues with its data file, which etcd never replaced.
    FromDataFile,
    /// This node starts a control plane with a new CA and without objects.
    Empty,
}

/// Recovers the control plane on this machine if `confirm` succeeds, and waits until its node is ready. The objects come
/// from the `backup` of a snapshot or of a data file, if one is given.
pub async fn recover(
    layout: &Layout,
    backup: Option<&Path>,
    quiet: bool,
    confirm: impl FnOnce(&Recovery) -> Result<()>,
) -> Result<Recovery> {
    let mut cluster = layout.require()?;
    ensure!(
        cluster.needs_other_machines() || backup.is_some(),
        "this machine is already the only control node of its cluster; start it with `addax up`, or restore its objects \
         with --from"
    );
    let node = cluster.nodes.first().context("cluster.json has no node")?.name.clone();
    let recovery = plan(layout, &cluster, &node, backup)?;
    check_is_lost(layout, &cluster, &node).await?;
    confirm(&recovery)?;
    {
        let _lock = directory::lock(layout.dir(), quiet).await?;
        ensure!(layout.require()? == cluster, "another command has changed this node; run this command again");
        // The other nodes may have returned while the prompt was open.
        check_is_lost(layout, &cluster, &node).await?;
        process::stop_in_order(layout, recovery == Recovery::Empty).await?;
        match recovery {
            Recovery::FromDataFile => {}
            Recovery::FromSnapshot { .. } => {
                // The API server has written a newer snapshot when it stopped.
                let mut objects = read_snapshot(backup.unwrap_or(&layout.api_snapshot()))?;
                // Clients have seen the revisions of the objects that a backup replaces.
                let replaced = [layout.api_snapshot(), layout.api_file()].map(|path| read_snapshot(&path));
                objects.revision = replaced.iter().flatten().map(|old| old.revision).fold(objects.revision, u64::max);
                // The other control nodes may have completed a handover that this one has missed.
                if cluster.etcd.is_some() {
                    cluster.advance_control_plane(cluster.control_plane().for_voters(true));
                }
                // A single control node that only replaces its objects remains the same control plane.
                if cluster.etcd.is_some() || superseded::by(layout).is_some() {
                    cluster.renew_control_plane();
                }
                let restored = with_identity(restore(objects, &node), &cluster);
                layout.move_api_file(&layout.api_file().with_extension("log.replaced"))?;
                write_snapshot(&layout.api_file(), &restored).context("cannot write the API server's data file")?;
            }
            Recovery::Empty => {
                layout.move_api_file(&layout.api_file().with_extension("log.replaced"))?;
                cluster.is_joined = false;
                cluster.plan_api_host()?;
            }
        }
        cluster.etcd = None;
        layout.save(&cluster)?;
        // The old API servers must not be used again, even if they return.
        crate::delete(&layout.kubeconfig())?;
        pki::forget_cluster(&layout.pki())?;
        etcd::remove_old_data(layout, None)?;
        superseded::clear(layout)?;
    }
    crate::up(layout, &UpOptions { quiet, ..UpOptions::default() }).await.map(|_| recovery)
}

fn plan(layout: &Layout, cluster: &Cluster, node: &str, backup: Option<&Path>) -> Result<Recovery> {
    if cluster.is_joined {
        ensure!(backup.is_none(), "--from needs the key of the cluster's CA; run this command on a control node");
        return Ok(Recovery::Empty);
    }
    let snapshot = match backup {
        Some(path) => read_snapshot(path).context("--from must name a copy of api/snapshot.log or api/objects.log")?,
        None if super::is_converting(layout, cluster) => return Ok(Recovery::FromDataFile),
        None => {
            super::check_no_unused_file(layout, cluster)?;
            read_snapshot(&layout.api_snapshot()).context(
                "this node has no usable snapshot; run this command on another node, or pass a backup with --from",
            )?
        }
    };
    let others = snapshot.entries.iter().filter(|(key, entry)| is_other_control_node(key, &entry.value, node));
    let others = others.map(|(key, _)| key.name.trim_start_matches("node.").to_owned());
    // The other nodes of this machine register again.
    let revoked = others.filter(|name| cluster.node(name).is_err()).collect();
    Ok(Recovery::FromSnapshot { age_seconds: age_seconds(&snapshot, node, Timestamp::now()), revoked })
}

/// Returns an upper bound of the age of the objects: the time since `node` renewed its Lease in them, by its own clock. The
/// time of the file proves nothing, because a node without a quorum keeps writing it.
fn age_seconds(snapshot: &Listing, node: &str, now: Timestamp) -> Option<u64> {
    let wanted = access::key::<Lease>(node);
    let (_, lease) = snapshot.entries.iter().find(|(key, _)| *key == wanted)?;
    let renewed: Timestamp = lease.value["spec"]["renewTime"].as_str()?.parse().ok()?;
    (now.as_second() - renewed.as_second()).try_into().ok()
}

/// Fails if the control plane works, or if a control node survives that could do more than this node.
async fn check_is_lost(layout: &Layout, cluster: &Cluster, node: &str) -> Result<()> {
    // A node without credentials cannot ask.
    let Ok(text) = layout.kubeconfig_of(cluster, node) else { return Ok(()) };
    let config = crate::config_of(kube::config::Kubeconfig::from_yaml(&text)?).await?;
    let urls: Vec<_> = layout.servers(cluster).into_iter().chain(superseded::by(layout)).collect();
    let probe = async |url: &String| anyhow::Ok(failover::probe(&failover::single(&config, url)?).await);
    for (url, result) in urls.iter().zip(join_all(urls.iter().map(probe)).await) {
        match result? {
            Ok(_) => bail!(
                "nothing was changed, because the API server at {url} is working; to replace a lost control node, use \
                 `addax node rm` and `addax join-token --control-plane`. To restore the objects, first run `addax down` on \
                 all control nodes"
            ),
            Err(Unusable::NotReady(_)) if cluster.is_joined => bail!(
                "nothing was changed, because the control node at {url} is running and still has the API objects; run this \
                 command there"
            ),
            Err(_) => {}
        }
    }
    Ok(())
}

fn is_other_control_node(key: &Key, object: &Value, node: &str) -> bool {
    key.resource == member::RESOURCE
        && key.name != Role::Node.object_name(node)
        && object["spec"]["controlPlane"].is_object()
}

/// Returns the objects with which the recovered control plane starts.
fn restore(snapshot: Listing, node: &str) -> Listing {
    let objects = snapshot.entries.into_iter().map(|(key, entry)| (key, entry.value.as_ref().clone()));
    let mut objects: BTreeMap<Key, Value> =
        objects.filter(|(key, object)| !is_other_control_node(key, object, node)).collect();
    for (_, member) in objects.iter_mut().filter(|(key, _)| key.resource == member::RESOURCE) {
        // A token may have been used since the snapshot.
        member["spec"].as_object_mut().map(|spec| spec.shift_remove("token"));
        member.as_object_mut().map(|member| member.shift_remove("status"));
    }
    let message = format!(
        "The control plane was recovered from the snapshot on node {node}. Each volume stays in recovery hold until its \
         membership record has been checked against all of its replicas."
    );
    salvage::hold(&mut objects, "ControlPlaneRecovered", &message);
    Listing::restored(objects, snapshot.revision)
}

#[cfg(test)]
mod tests {
    use addax_api::NAMESPACE;
    use addax_api::setting::RECOVERY_GENERATION;
    use serde_json::json;

    use super::*;

    fn member_key(name: &str) -> Key {
        Key::new(member::RESOURCE, NAMESPACE, name)
    }

    fn volume_key() -> Key {
        Key::new("volumes.addax.io", NAMESPACE, "v")
    }

    fn snapshot() -> Listing {
        let control = json!({"spec": {"publicKey": "k", "controlPlane": {"server": "s"}}, "status": {"etcd": "Voter"}});
        let objects = [
            (member_key("node.a"), control.clone()),
            (member_key("node.b"), control),
            (member_key("node.c"), json!({"spec": {"publicKey": "k", "token": {"digest": "d"}}})),
            (member_key("client.b"), json!({"spec": {"publicKey": "k"}})),
            (volume_key(), json!({"status": {"recoveryGeneration": 4, "config": {"epoch": 7}}})),
        ];
        Listing::restored(objects.into(), 0)
    }

    fn find(listing: &Listing, key: &Key) -> Option<Value> {
        listing.entries.iter().find(|(found, _)| found == key).map(|(_, entry)| entry.value.as_ref().clone())
    }

    #[test]
    fn the_age_of_a_snapshot_is_that_of_the_last_write_of_this_node() {
        let lease = json!({"spec": {"renewTime": "1970-01-01T00:01:40.000000Z"}});
        let snapshot = Listing::restored([(access::key::<Lease>("a"), lease)].into(), 0);
        let age = |node, now| age_seconds(&snapshot, node, Timestamp::from_second(now).unwrap());
        assert_eq!([age("a", 700), age("a", 50), age("b", 700)], [Some(600), None, None]);
    }

    #[test]
    fn a_restore_revokes_the_other_control_nodes_and_all_tokens() {
        let restored = restore(snapshot(), "a");
        let spec = |name| find(&restored, &member_key(name));
        assert_eq!(spec("node.a"), Some(json!({"spec": {"publicKey": "k", "controlPlane": {"server": "s"}}})));
        assert_eq!(spec("node.b"), None);
        assert_eq!(spec("node.c"), Some(json!({"spec": {"publicKey": "k"}})));
        assert_eq!(spec("client.b"), Some(json!({"spec": {"publicKey": "k"}})));
    }

    #[test]
    fn rule_21_a_restore_holds_every_volume_and_reuses_no_revision() {
        let before = snapshot();
        let restored = restore(before.clone(), "a");
        let setting = find(&restored, &Key::new("settings.addax.io", NAMESPACE, RECOVERY_GENERATION));
        assert_eq!(setting.unwrap_or_default()["spec"]["value"], "5");
        assert_eq!(find(&restored, &volume_key()), find(&before, &volume_key()));
        // The lost control plane may have committed many changes after the snapshot.
        let unused = before.revision + 1_000_000..=restored.revision;
        assert!(restored.entries.iter().all(|(_, entry)| unused.contains(&entry.revision)));
    }
}
