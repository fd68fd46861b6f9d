//! Forced removal of a node or a disk: lists what would be lost, asks for confirmation, and deletes the replicas
//! (truthful health, rule 26).
//!
//! *Invariants.* Nothing changes before the user has confirmed. The last in-sync replica of a volume is never deleted
//! here: the user decides whether to delete that volume or to force it open.
//!
//! *Failures.* Every step is idempotent, so running the command again continues the removal.

use std::sync::Arc;
use std::time::Duration;

use addax_api::node::CONDITION_READY;
use addax_api::reason::NodeReason;
use addax_api::replica::CONDITION_DELETION_BLOCKED;
use addax_api::scoped_name::Names;
use addax_api::{Node, Replica, Volume, condition};
use addax_plan::loss::{self, Loss};
use addax_plan::model::observed::Observed;
use addax_plan::model::predicates::{held, predates_restore};
use addax_standalone::member::{self, Role};
use anyhow::{Result, bail, ensure};
use clap::Args;
use k8s_openapi::api::coordination::v1::Lease;
use kube::Client;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::json;

use super::{api, capacity, ignore_not_found, list, members, reason_and_message, wait_until, with_reason};
use crate::context::Context;
use crate::output::{self, Format};

#[derive(Debug, Args)]
pub struct Confirmation {
    /// Skip the confirmation prompt, provided that no volume or snapshot is lost.
    #[arg(long)]
    yes: bool,
    /// Skip the confirmation prompt, even if data is lost. The value must be the name of the node or disk.
    #[arg(long, value_name = "NAME")]
    yes_i_lose_data: Option<String>,
}

impl Confirmation {
    /// Confirms only a removal that loses no data.
    pub(super) const IF_SAFE: Self = Self { yes: true, yes_i_lose_data: None };
}

/// The effect of a removal, and the objects from which it was derived.
pub(super) struct Removal {
    observed: Observed,
    losses: Vec<Loss>,
}

impl Removal {
    /// Examines the removal of a node, or of one of its disks.
    pub(super) async fn of(client: &Client, node: &str, disk: Option<&str>) -> Result<Self> {
        let (mut observed, now) = capacity::observe(client).await?;
        for volume in list::<Volume>(client).await? {
            observed.volumes.put(Arc::new(volume));
        }
        let losses = loss::of_removal(&observed, node, disk, now);
        Ok(Self { observed, losses })
    }

    /// Prints the effect on each volume.
    pub(super) fn print(&self, format: Format) -> Result<()> {
        if self.losses.is_empty() && format == Format::Table {
            return Ok(());
        }
        output::print(format, &["volume", "replicas", "data", "lost snapshots"], &self.losses, |loss| {
            let data = match (loss.remaining.len(), loss.healthy) {
                _ if !self.has_data(loss) => "not created yet".to_owned(),
                (1.., 1..) if self.is_held(loss) && loss.quarantined.is_empty() => {
                    "in recovery hold; `addax volume recover` shows whether writes are at risk".to_owned()
                }
                (0, _) => "LOST: no other replica is in sync".to_owned(),
                (_, 0) => format!("AT RISK: only on {}, which is not healthy", loss.remaining.join(", ")),
                _ if !loss.quarantined.is_empty() => {
                    format!("LOST: writes that only quarantined replica {} has", loss.quarantined.join(", "))
                }
                (_, healthy) => format!("kept; healthy replicas left: {healthy}"),
            };
            let names = Names::new(self.observed.snapshots.of_volume(&loss.volume));
            let snapshots: Vec<&str> = loss.snapshots.iter().map(|snapshot| names.shown(snapshot)).collect();
            vec![loss.volume.clone(), loss.replicas.join(","), data, snapshots.join(",")]
        })
    }

    /// Whether the replicas belong to an initialized volume, or include a complete copy of a backing image.
    fn has_data(&self, loss: &Loss) -> bool {
        let mut replicas = loss.replicas.iter().filter_map(|name| self.observed.replicas.get(name));
        self.observed.config_of(&loss.volume).is_some() || replicas.any(Replica::holds_image)
    }

    /// Whether the volume is in recovery hold, during which its membership record cannot release a replica.
    fn is_held(&self, loss: &Loss) -> bool {
        let generation = self.observed.settings_in_force().recovery_generation;
        let volume = self.observed.volumes.get(&loss.volume);
        volume.is_some_and(|volume| held(volume).is_some() || predates_restore(volume, generation))
    }

    /// Whether the replica is in sync and no in-sync replica remains without it.
    fn is_last(&self, loss: &Loss, replica: &str) -> bool {
        loss.remaining.is_empty()
            && self.observed.config_of(&loss.volume).is_some_and(|config| config.is_in_sync(replica))
    }

    /// Returns advice for each volume that loses its last in-sync replica.
    pub(super) fn stranded(&self) -> Vec<String> {
        let stranded =
            self.losses.iter().filter(|loss| loss.replicas.iter().any(|replica| self.is_last(loss, replica)));
        let advice = |Loss { volume, .. }: &Loss| {
            format!(
                "volume {volume} has no other in-sync replica: if the disk is intact, import it with `addax disk import`; otherwise, \
                 continue from an out-of-sync replica with `addax volume force-open {volume} --replica REPLICA`, or delete the \
                 volume with `addax volume rm {volume}`"
            )
        };
        stranded.map(advice).collect()
    }

    /// Asks the user to confirm the removal of the `kind` (node or disk) called `name`.
    pub(super) fn confirm(&self, kind: &str, name: &str, given: Confirmation) -> Result<()> {
        let loses_data = self.losses.iter().any(|loss| {
            !loss.snapshots.is_empty() || !loss.quarantined.is_empty() || (loss.healthy == 0 && self.has_data(loss))
        });
        let typed = match given.yes_i_lose_data {
            Some(typed) => typed,
            None if given.yes && loses_data => {
                bail!(
                    "{kind} {name} was not removed because data would be lost; pass --yes-i-lose-data {name} to accept that"
                )
            }
            None if given.yes => return Ok(()),
            None => {
                let warning = if loses_data { "The data listed above will be lost. " } else { "" };
                crate::commands::prompt(&format!("{warning}Type the name of the {kind} to remove it: "))?
            }
        };
        ensure!(typed == name, "{kind} {name} was not removed: you must type {name:?} to confirm");
        Ok(())
    }

    /// Deletes the replicas and confirms the loss of their snapshots. Returns those whose volumes can release them now.
    pub(super) async fn delete_replicas(&self, client: &Client) -> Result<Vec<&str>> {
        let replicas = api::<Replica>(client);
        let mut awaited = Vec::new();
        let confirmed = Patch::Merge(json!({ "spec": { "confirmLoss": true } }));
        for loss in &self.losses {
            for name in loss.replicas.iter().filter(|name| !self.is_last(loss, name)) {
                // In this order an interrupted command leaves no confirmation on a replica that stays.
                ignore_not_found(replicas.delete(name, &DeleteParams::default()).await)?;
                ignore_not_found(replicas.patch(name, &PatchParams::default(), &confirmed).await)?;
                awaited.extend((loss.healthy > 0 && !self.is_held(loss)).then_some(name.as_str()));
            }
        }
        Ok(awaited)
    }
}

/// Why a node is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// It is permanently lost.
    Lost,
    /// It is not trusted, and may still be running.
    Untrusted,
    /// It is leaving. It needs its own rights until the end, so the caller revokes it.
    Leaving,
}

/// Removes a node.
pub(super) async fn node(cx: &Context, name: &str, given: Confirmation, limit: Duration, cause: Cause) -> Result<()> {
    let client = &cx.client;
    addax_standalone::join::check_removable(client, name).await?;
    let has_members = member::is_served(client).await;
    ensure!(
        has_members || cause != Cause::Untrusted,
        "--force works only without Kubernetes; delete the Kubernetes Node {name} and its pods, and run this command without it"
    );
    let removal = Removal::of(client, name, None).await?;
    match removal.observed.nodes.get(name) {
        // A node that has not completed its join has only a Member.
        None if removal.losses.is_empty() => {
            ensure!(member::revoke(client, Role::Node, name).await?, "node {name:?} does not exist");
            return members::revoke_keys_of_node(client, name).await;
        }
        None => {}
        // A compromised node can always appear to be running.
        Some(_) if cause == Cause::Untrusted => {}
        Some(node) => {
            let ready = node.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_READY));
            ensure!(
                ready.is_none_or(|ready| ready.reason == NodeReason::ManagerDown),
                "node {name} was not removed because its manager is running, or stopped only seconds ago; move its replicas \
                 with `addax node evict {name}`, stop Addax on it, and run this command again{}",
                if has_members { ". To revoke a compromised node at once, pass --force" } else { "" }
            );
        }
    }
    removal.print(cx.format)?;
    super::trash::warn_of_removal(client, name, None).await;
    removal.confirm("node", name, given)?;
    let is_revoked = has_members && cause != Cause::Leaving;
    if is_revoked {
        member::revoke(client, Role::Node, name).await?;
    }
    let awaited = removal.delete_replicas(client).await?;
    purge::<Node>(client, name, is_revoked).await?;
    purge::<Lease>(client, name, is_revoked).await?;
    if is_revoked {
        members::revoke_keys_of_node(client, name).await?;
    }
    removal.stranded().iter().for_each(|advice| eprintln!("{advice}"));
    if removal.losses.iter().any(|loss| removal.is_held(loss)) {
        eprintln!("volumes stay in recovery hold until you run `addax volume recover --all --lost-node {name}`");
    }
    for volume in
        removal.observed.volumes.on_node(name).filter(|volume| volume.status.as_ref().is_none_or(|s| !s.maintenance))
    {
        let remedy = match volume.claim() {
            Some(_) => format!(
                "run `kubectl delete node {name}`; when its pods are gone, delete its entries of `kubectl get volumeattachments`, or \
                 wait six minutes"
            ),
            None => format!("run `addax volume move {} --node NODE` or detach it", kube::ResourceExt::name_any(volume)),
        };
        eprintln!("volume {} is still attached to {name}: {remedy}", volume.display_name());
    }
    let until = tokio::time::Instant::now() + limit;
    for replica in awaited {
        let mut why = String::new();
        let left = until.saturating_duration_since(tokio::time::Instant::now());
        let waited = wait_until(&api::<Replica>(client), replica, left, "deleted", |found| {
            let Some(found) = found else { return Some(()) };
            why = reason_and_message(&found.status.as_ref()?.conditions, CONDITION_DELETION_BLOCKED).1;
            None
        })
        .await;
        waited.map_err(|error| {
            with_reason(error, Some(&why)).context(format!("node {name} was removed, but not all its replicas"))
        })?;
    }
    Ok(())
}

/// Deletes an object of a node. The finalizers of a revoked node are ignored, because its successor would otherwise inherit
/// the object, and format the disks in it.
async fn purge<K: super::Object>(client: &Client, name: &str, is_revoked: bool) -> Result<()> {
    let objects = api::<K>(client);
    ignore_not_found(objects.delete(name, &DeleteParams::default()).await)?;
    if is_revoked {
        let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
        ignore_not_found(objects.patch(name, &PatchParams::default(), &patch).await)?;
    }
    Ok(())
}
