//! `addax volume rm|keep`: confirms or cancels the deletion of a volume (confirmed deletion, rule 32).
//!
//! *Invariants.* Both commands act only on the Volume that they have read, never on a later one of the same name. `keep` erases
//! nothing.
//!
//! *Failures.* An interrupted `rm` can be repeated. If `keep` is interrupted after the Volume has disappeared, `addax volume adopt`
//! completes it.

use std::time::Duration;

use addax_api::scoped_name::{Names, Scoped};
use addax_api::volume::ANNOTATION_CONFIRM_DELETION;
use addax_api::volume_attachment::{Ticket, TicketType};
use addax_api::{GROUP, InstanceState, Orphan, Replica, Snapshot, Volume};
use addax_client::settings_in_force;
use addax_client::volume::{only, require_detached, wait_gone};
use addax_mounts::mount;
use addax_plan::trash::entries;
use anyhow::{Context as _, Result, ensure};
use kube::api::{DeleteParams, Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::json;

use super::adopt::{self, AdoptArgs};
use super::limit::Limit;
use super::{api, api_error, existing, ignore_not_found, list, prompt, tickets, trash};
use crate::context::Context;
use crate::output::{self, Format};

/// Requests the deletion of the volume, and returns the Volume if it still exists.
async fn delete(client: &Client, volume: &Volume) -> Result<Option<Volume>> {
    let params = DeleteParams::default().preconditions(only(volume));
    let deleted = ignore_not_found(api::<Volume>(client).delete(&volume.name_any(), &params).await)?;
    Ok(deleted.and_then(|deleted| deleted.left()))
}

/// Confirms the deletion of a volume that [`delete`] has returned.
async fn confirm(client: &Client, deleted: Option<Volume>) -> Result<()> {
    let Some((patch, volume)) = deleted.as_ref().and_then(Volume::confirm_deletion_patch).zip(deleted.as_ref()) else {
        return Ok(());
    };
    let patched = api::<Volume>(client).patch(&volume.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await;
    ignore_not_found(patched).map(drop)
}

/// Deletes the volume without retention, and confirms the deletion. Returns whether replicas may enter the trash nevertheless.
pub(super) async fn erase(client: &Client, volume: &Volume) -> Result<bool> {
    let volumes = api::<Volume>(client);
    let name = volume.name_any();
    let retention = |seconds: Option<u32>| {
        Patch::Merge(json!({"metadata": {"uid": volume.uid()}, "spec": {"trashRetentionSeconds": seconds}}))
    };
    // A volume must be deletable even if the API server rejects changes to it.
    let patched = volumes.patch(&name, &PatchParams::default(), &retention(Some(0))).await;
    let bypasses_trash = patched.is_ok_and(|patched| !patched.is_being_erased());
    let deleted = delete(client, volume).await;
    if deleted.is_err() {
        // The volume stays, so the trash must still protect it.
        let _ = volumes.patch(&name, &PatchParams::default(), &retention(volume.spec.trash_retention_seconds)).await;
    }
    confirm(client, deleted?).await?;
    Ok(!bypasses_trash && !volume.is_adopting())
}

/// Checks that the volume is detached, asks for confirmation unless `yes` is set, moves the volume to the trash or erases
/// it, and waits until it is gone.
pub(super) async fn remove(cx: &Context, name: &str, erases: bool, yes: bool, limit: Limit<'_>) -> Result<()> {
    let client = &cx.client;
    let volume = existing::<Volume>(client, name).await?;
    require_removable(client, &volume).await?;
    if let Some(claim) = volume.claim() {
        eprintln!("warning: PersistentVolumeClaim {claim} is bound to volume {name}, and is unusable without it");
    }
    if !yes {
        ask(client, &volume, erases).await?;
        // A host may have attached the volume while the user was reading the question.
        require_removable(client, &volume).await?;
    }
    let bar = cx.progress(format!("{name}: removing the volume"));
    if erases {
        let may_enter_trash = erase(client, &volume).await?;
        wait_gone(client, &volume, limit).await?;
        if may_enter_trash {
            trash::wait_erased(client, &trash::erase(client, |uuid| uuid == volume.uuid()).await?).await?;
        }
    } else {
        confirm(client, delete(client, &volume).await?).await?;
        wait_gone(client, &volume, limit).await?;
    }
    bar.finish_and_clear();
    if !erases && cx.format == Format::Table && !cx.quiet {
        // The volume is removed in any case, so a failure to list the trash is not an error.
        let orphans: Vec<Orphan> = list(client).await.unwrap_or_default();
        match entries(&orphans).iter().find(|entry| entry.uuid == volume.uuid()) {
            Some(entry) => println!(
                "volume {name} is in the trash until {:.0}; to undo this, run `addax trash restore {name}`",
                entry.expires_at
            ),
            None => println!("removed volume {name}"),
        }
    }
    Ok(())
}

/// Lists what the removal affects, and fails unless the user types the name of the volume or of its claim.
async fn ask(client: &Client, volume: &Volume, erases: bool) -> Result<()> {
    let name = volume.name_any();
    let snapshots = list::<Snapshot>(client).await?;
    let names = Names::new(&snapshots);
    let own: Vec<&str> =
        snapshots.iter().filter(|one| one.spec.volume == name).map(|one| names.shown(one.object_name())).collect();
    let with = if own.is_empty() { String::new() } else { format!(", including the snapshots {},", own.join(", ")) };
    let subject = format!("volume {name} ({}){with}", output::bytes(volume.spec.size));
    let default = settings_in_force(client).await?.trash_retention_seconds;
    let question = match erases || volume.spec.trash_retention_seconds.map_or(default, i64::from) == 0 {
        true => format!("Erase {subject} permanently?"),
        false => format!("Move {subject} to the trash?"),
    };
    let typed = prompt(&format!("{question} Type its name: "))?;
    ensure!(typed == name || volume.claim().is_some_and(|claim| claim.to_string() == typed), "{name}: not removed");
    Ok(())
}

/// Fails if a host or a revert holds the volume.
async fn require_removable(client: &Client, volume: &Volume) -> Result<()> {
    let name = &volume.name_any();
    // The request of a host has no effect while a restore is incomplete.
    let holds = |ticket: &Ticket| {
        ticket.type_ == TicketType::SnapshotRevert || (ticket.type_.is_for_hosts() && !volume.is_restoring())
    };
    if let Err(error) = require_detached(client, name, holds).await {
        let attachment = tickets::get(client, name).await?;
        return Err(match mount::list::local(name, volume.uuid()).or_else(|| mount::list::remote(&attachment.spec)) {
            Some(text) => anyhow::anyhow!("{text}, or `addax volume detach {name}` if the host is lost"),
            None => error,
        });
    }
    Ok(())
}

/// Replaces a volume whose deletion is pending with one that adopts its data. `timeout` is in seconds.
pub(super) async fn keep(cx: &Context, name: &str, timeout: u64) -> Result<()> {
    let client = &cx.client;
    let volumes = api::<Volume>(client);
    let volume = existing::<Volume>(client, name).await?;
    ensure!(!volume.is_being_erased(), "volume {name} cannot be kept, because it is already being erased");
    ensure!(volume.is_deletion_pending(), "volume {name} has no pending deletion");
    ensure!(
        !volume.is_deletion_confirmed(),
        "the deletion of volume {name} is confirmed; before you detach the volume, remove its annotation \
         {ANNOTATION_CONFIRM_DELETION}, and then run this command again"
    );
    require_detached(client, name, |ticket| ticket.type_.is_for_hosts()).await?;
    // The adoption must read every in-sync replica. Until it can, the pending volume is more useful than its orphans.
    let config = volume.status.as_ref().and_then(|status| status.config.as_ref());
    for replica in config.into_iter().flat_map(|config| &config.in_sync) {
        let status = api::<Replica>(client).get_opt(replica).await.map_err(api_error)?.and_then(|found| found.status);
        ensure!(
            status.is_some_and(|status| status.current_state == InstanceState::Running),
            "volume {name} was not changed, because its replica {replica} is not running; see `addax volume show {name}`"
        );
    }
    let bar = cx.progress(format!("{name}: removing the objects and keeping the data"));
    volumes.delete(name, &DeleteParams::orphan().preconditions(only(&volume))).await.map_err(api_error)?;
    let resume =
        || format!("the data of volume {name} is kept; to recreate the volume, run `addax volume adopt {name}`");
    wait_gone(client, &volume, Duration::from_secs(timeout).into()).await.with_context(resume)?;
    bar.finish_and_clear();
    adopt::run(cx, AdoptArgs::of(&volume, timeout)).await.with_context(resume)?;
    // The disks do not store these fields. The annotations of other tools could have the volume pruned again.
    let mut annotations = volume.annotations().clone();
    annotations.retain(|key, _| key.starts_with(GROUP) && key != ANNOTATION_CONFIRM_DELETION);
    // An empty map would count as set, which the frontends without authentication reject.
    let secrets = Some(&volume.spec.host_secrets).filter(|secrets| !secrets.is_empty());
    let spec = json!({"allowedHosts": volume.spec.allowed_hosts, "hostSecrets": secrets});
    let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}, "spec": spec}));
    let patched = volumes.patch(name, &PatchParams::default(), &patch).await.map_err(api_error);
    patched.map(drop).with_context(|| format!("volume {name} was kept, but its allowed hosts were not restored"))
}
