//! Checks, requests and waits that are part of creating, attaching and deleting a volume.

use addax_api::volume::{CONDITION_DELETION_BLOCKED, VolumeState};
use addax_api::volume_attachment::{Ticket, TicketType};
use addax_api::{ShareManager, Volume, VolumeAttachment, condition};
use addax_plan::model::predicates::{restore_obstacle, source_obstacle};
use anyhow::{Result, bail};
use kube::api::Preconditions;
use kube::{Client, ResourceExt};

use crate::limit::Limit;
use crate::text::printable;
use crate::tickets::{self, HostArgs};
use crate::{api, api_error, existing, wait_until, with_reason};

/// Waits until the volume can be attached. A timeout error includes the reason, such as a scheduling failure.
pub async fn wait_created(client: &Client, volume: &str, limit: Limit<'_>) -> Result<()> {
    let mut reason = String::new();
    let volumes = api::<Volume>(client);
    let waited = wait_until(&volumes, volume, limit, "created", |found| {
        let status = found?.status.clone().unwrap_or_default();
        let scheduled = addax_api::condition::get(&status.conditions, addax_api::volume::CONDITION_SCHEDULED);
        // The first condition that is not true explains the wait: the replicas are unschedulable or still being
        // created.
        let initialised = addax_api::condition::get(&status.conditions, addax_api::volume::CONDITION_INITIALIZED);
        let open =
            [scheduled, initialised].into_iter().flatten().find(|c| c.status != addax_api::ConditionStatus::True);
        reason = open.map(|c| c.message.clone()).unwrap_or_default();
        (status.state != VolumeState::Creating && status.config.is_some()).then_some(())
    });
    let waited = waited.await;
    waited.map_err(|e| if reason.is_empty() { e } else { e.context(reason) })
}

/// Requests that the volume be attached to the node for these hosts.
pub async fn request_attachment(client: &Client, volume: &str, node: &str, hosts: &HostArgs) -> Result<()> {
    let found = existing::<Volume>(client, volume).await?;
    require_node(client, node, &found).await?;
    if found.is_being_erased() {
        bail!("volume {volume} is being removed");
    }
    require_usable(&found, "attach")?;
    if found.frontend().is_local() && !hosts.host_nqn.is_empty() {
        bail!("--host-nqn requires frontend nvmf or rdma, but volume {volume} has a node-local frontend");
    }
    let at = found.spec.node_id.as_str();
    if !at.is_empty() && at != node && is_held(client, volume, TicketType::is_for_hosts).await? {
        bail!(
            "volume {volume} is attached to {at}: use `addax volume move`, detach it first, or attach it to \
         that node"
        );
    }
    if !hosts.yes {
        crate::hosts::confirm_removal(client, &found, Some(&hosts.host_nqn)).await?;
    }
    // `addax connect` and `addax mount` update the formatting marker themselves.
    if hosts.replaces.is_none() {
        crate::format::record(client, volume, crate::format::Event::RawAccess).await?;
    }
    tickets::put(client, &found, node, hosts).await
}

/// Whether the volume has a ticket whose type matches `by`. Tickets for internal operations are removed automatically.
pub async fn is_held(client: &Client, volume: &str, by: fn(TicketType) -> bool) -> Result<bool> {
    let found = api::<VolumeAttachment>(client).get_opt(volume).await.map_err(api_error)?;
    Ok(found.is_some_and(|found| found.spec.tickets.values().any(|ticket| by(ticket.type_))))
}

/// Fails unless the node can serve the volume. Otherwise a move would close an engine that cannot be replaced.
pub async fn require_node(client: &Client, node: &str, volume: &Volume) -> Result<()> {
    let found = existing::<addax_api::Node>(client, node).await?;
    let unsupported =
        found.frontend_obstacle(volume.frontend()).or_else(|| found.frontend_obstacle(volume.spec.frontend));
    match unsupported.or_else(|| volume.removed_frontend()).or_else(|| source_obstacle(volume, node)) {
        Some(why) => bail!("cannot attach volume {}: {why}", volume.name_any()),
        None => Ok(()),
    }
}

/// Fails with the reason if a restore prevents the `action`, such as `attach`.
pub fn require_usable(volume: &Volume, action: &str) -> Result<()> {
    match restore_obstacle(volume) {
        Some(why) => bail!("cannot {action} volume {}: {}", volume.name_any(), printable(&why)),
        None => Ok(()),
    }
}

/// Fails if the volume has NFS clients. They keep it mounted even while no node serves it, and it then appears detached.
pub async fn require_no_clients(client: &Client, name: &str) -> Result<()> {
    let found = match api::<ShareManager>(client).get_opt(name).await {
        // A restricted identity cannot read ShareManagers.
        Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => None,
        found => found.map_err(api_error)?,
    };
    let Some(share) = found.filter(|share| !share.spec.clients.is_empty()) else { return Ok(()) };
    match share.removed_floating_address() {
        Some(why) => bail!(why),
        None => bail!("volume {name} is shared over NFS; stop its pods first"),
    }
}

/// Fails if a ticket for which `holds` is true requests the volume.
pub async fn require_detached(client: &Client, name: &str, holds: impl Fn(&Ticket) -> bool) -> Result<()> {
    let attachment = api::<VolumeAttachment>(client).get_opt(name).await.map_err(api_error)?;
    let tickets = attachment.map(|found| found.spec.tickets).unwrap_or_default();
    match tickets.iter().find(|(_, ticket)| holds(ticket)) {
        None => Ok(()),
        Some((id, ticket)) => {
            let remedy = addax_plan::attachment::release(name, id, ticket);
            bail!("volume {name} is attached to {}: detach it first; {remedy}", ticket.node_id)
        }
    }
}

/// Restricts a deletion to this Volume.
pub fn only(volume: &Volume) -> Preconditions {
    Preconditions { uid: volume.uid(), resource_version: None }
}

/// Waits until the Volume no longer exists.
pub async fn wait_gone(client: &Client, volume: &Volume, limit: Limit<'_>) -> Result<()> {
    let mut reason = None;
    let waited = wait_until(&api::<Volume>(client), &volume.name_any(), limit, "gone", |found| {
        let found = found.filter(|found| found.uid() == volume.uid());
        let conditions = found.and_then(|found| found.status.as_ref()).map_or(&[][..], |status| &status.conditions);
        reason = condition::get(conditions, CONDITION_DELETION_BLOCKED).map(|blocked| blocked.message.clone());
        found.is_none().then_some(())
    })
    .await;
    waited.map_err(|error| with_reason(error, reason.as_deref()))
}
