//! Finds the hosts that use a volume, and asks for confirmation before a command removes their access.
//!
//! A host uses a volume while it is connected. A host that is denied after a power loss (acknowledgement, rule 1)
//! counts as well, because its removal ends the denial although it may still have its device.
//!
//! *Invariant.* The status follows a disconnection with a short delay, so the check waits for it before it asks or fails.

use std::io::IsTerminal;
use std::time::Duration;

use addax_api::access::Frontend;
use addax_api::name::engine_name;
use addax_api::nqn::LOCAL_HOST;
use addax_api::volume_attachment::TICKET_CLI;
use addax_api::{Engine, EngineSpec, EngineStatus, InstanceState, Volume, VolumeAttachment};
use addax_standalone::access::client::host_of;
use anyhow::{Result, ensure};
use kube::{Client, ResourceExt};
use tokio::time::{Instant, sleep};

use crate::{api, api_error, list, prompt, text, tickets};

/// Maximum time to wait for a disconnection to appear in the status before the user is asked.
const PROMPT_DELAY: Duration = Duration::from_secs(3);
/// The same without a terminal, where the command would fail.
const FAILURE_DELAY: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Names a host in a message.
pub fn describe(host: &str) -> String {
    if host == LOCAL_HOST { "a client on the engine's node".to_owned() } else { format!("host {host}") }
}

/// Whether `host` stays allowed when the CLI's ticket is replaced by one for the hosts `new`, or is deleted.
fn stays(volume: &Volume, attachment: &VolumeAttachment, new: Option<&[String]>, host: &String) -> bool {
    let others = attachment.spec.tickets.iter().filter(|(id, _)| *id != TICKET_CLI).map(|(_, ticket)| ticket);
    let mut others = others.filter(|ticket| ticket.type_.is_for_hosts() && ticket.node_id == volume.spec.node_id);
    let needs_no_ticket = host == LOCAL_HOST || volume.spec.allowed_hosts.contains(host);
    new.is_some_and(|new| needs_no_ticket || new.contains(host))
        || others.any(|ticket| needs_no_ticket || ticket.parameters.allowed_hosts.contains(host))
}

/// Describes each use of the volume by a host that loses its access.
fn interrupted(engine: &EngineStatus, is_removed: impl Fn(&String) -> bool) -> Vec<String> {
    let connected = match engine.current_state {
        InstanceState::Unknown => "was connected when the engine's node last responded",
        _ => "is connected",
    };
    let denied = "is denied after a power loss and may still have its device";
    let uses = [(&engine.connected_hosts, connected), (&engine.denied_hosts, denied)];
    let uses = uses.into_iter().flat_map(|(hosts, state)| hosts.iter().map(move |host| (host, state)));
    uses.filter(|(host, _)| is_removed(host)).map(|(host, state)| format!("{} {state}", describe(host))).collect()
}

/// Asks for confirmation if a host that uses the volume is about to lose its access. `new` is the list of hosts of an
/// `attach`, or `None` for a `detach`.
pub async fn confirm_removal(client: &Client, volume: &Volume, new: Option<&[String]>) -> Result<()> {
    let name = volume.name_any();
    let attachment = tickets::get(client, &name).await?;
    let repeat = if new.is_some() { "keep the host by repeating its --host-nqn, " } else { "" };
    confirm_loss(client, &name, |host| !stays(volume, &attachment, new, host), repeat).await
}

/// Asks for confirmation if a host for which `is_removed` holds uses the volume `name`. `advice` is part of the error.
pub async fn confirm_loss(
    client: &Client,
    name: &str,
    is_removed: impl Fn(&String) -> bool,
    advice: &str,
) -> Result<()> {
    let has_terminal = std::io::stdin().is_terminal();
    let deadline = Instant::now() + if has_terminal { PROMPT_DELAY } else { FAILURE_DELAY };
    let uses = loop {
        let engine = api::<Engine>(client).get_opt(&engine_name(name)).await.map_err(api_error)?;
        let status = engine.and_then(|engine| engine.status).unwrap_or_default();
        let uses = interrupted(&status, &is_removed);
        if uses.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            break text::printable(&uses.join(", "));
        }
        sleep(POLL_INTERVAL).await;
    };
    ensure!(
        has_terminal,
        "volume {name} is in use, so nothing was changed: {uses}; unmount and disconnect the volume there first, \
         {advice}or pass --yes to remove the host's access"
    );
    let warning = format!(
        "Volume {name} is in use: {uses}. If you continue, its I/O fails and writes that it has cached are lost. Unmount \
         and disconnect the volume there first."
    );
    prompt::confirm(name, &warning, None)
}

/// Whether the engine's spec or status allows a host for which `is_removed` holds. A denied host cannot write.
pub fn admits(engine: &Engine, is_removed: impl Fn(&String) -> bool) -> bool {
    let reported = engine.status.iter().flat_map(|status| {
        let allowed = status.allowed_hosts.iter().filter(|host| !status.denied_hosts.contains(host));
        allowed.chain(&status.connected_hosts)
    });
    engine.spec.allowed_hosts.iter().chain(reported).any(is_removed)
}

/// Whether the volume's last engine has closed it. The Engine of a node that does not respond is deleted without that,
/// although its data plane may still serve hosts.
pub fn was_closed(volume: &Volume) -> bool {
    volume.status.as_ref().and_then(|status| status.config.as_ref()).is_none_or(|config| config.clean)
}

/// Whether the hosts for which `is_removed` holds are known to be unable to write. Only a running engine has applied the
/// allow-list that it reports, and has fenced its predecessors.
fn is_fenced(volume: &Volume, engine: Option<&Engine>, is_removed: impl Fn(&String) -> bool) -> bool {
    let Some(engine) = engine else { return was_closed(volume) };
    let is_running = engine.status.as_ref().is_some_and(|status| status.current_state == InstanceState::Running);
    is_running && !admits(engine, is_removed)
}

/// Waits until only the hosts that the volume or its tickets allow can write to the volume `name`.
pub async fn wait_fenced(client: &Client, name: &str, limit: Duration) -> Result<()> {
    let deadline = Instant::now() + limit;
    loop {
        let engine = api::<Engine>(client).get_opt(&engine_name(name)).await.map_err(api_error)?;
        let Some(volume) = api::<Volume>(client).get_opt(name).await.map_err(api_error)? else { return Ok(()) };
        let allowed = tickets::hosts(&tickets::get(client, name).await?.spec);
        let is_removed = |host: &String| {
            let has_ticket = allowed.iter().any(|allowed| allowed == host_of(host));
            host != LOCAL_HOST && !has_ticket && !volume.spec.allowed_hosts.contains(host)
        };
        if is_fenced(&volume, engine.as_ref(), is_removed) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "no engine of volume {name} has confirmed its allowed hosts within {} s, so a removed host may still write; \
             restore the engine's node, or attach the volume to another node; see `addax volume show {name}`",
            limit.as_secs()
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Names the NBD clients of the engines that are about to be stopped or restarted. Unlike the clients of other frontends, most
/// of them do not reconnect. A caller that cannot list the engines gets no warning.
pub async fn warn_of_nbd_clients(client: &Client, is_affected: impl Fn(&EngineSpec) -> bool) {
    for Engine { spec, status, .. } in list::<Engine>(client).await.unwrap_or_default() {
        let is_connected = status.is_some_and(|status| !status.connected_hosts.is_empty());
        if spec.frontend == Frontend::Nbd && is_connected && is_affected(&spec) {
            eprintln!(
                "warning: the NBD client of volume {} on node {} will be disconnected; its I/O fails unless it reconnects",
                text::printable(&spec.volume_name),
                text::printable(&spec.node_id)
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use addax_api::VolumeSpec;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_host_is_fenced_only_by_a_running_engine_or_a_clean_close() {
        let is_removed = |host: &String| host == "old";
        let mut volume = Volume::new("v", VolumeSpec::with_size(1));
        for (current_state, wanted, reported, expected) in [
            (InstanceState::Running, "new", "new", true),
            (InstanceState::Running, "new", "old", false),
            (InstanceState::Running, "old", "new", false),
            (InstanceState::Starting, "new", "new", false),
            (InstanceState::Unknown, "new", "new", false),
        ] {
            let mut engine =
                Engine::new("v-e", EngineSpec { allowed_hosts: vec![wanted.into()], ..EngineSpec::default() });
            engine.status =
                Some(EngineStatus { current_state, allowed_hosts: vec![reported.into()], ..EngineStatus::default() });
            assert_eq!(is_fenced(&volume, Some(&engine), is_removed), expected);
        }
        for clean in [false, true] {
            volume.status.get_or_insert_default().config.get_or_insert_default().clean = clean;
            assert_eq!(is_fenced(&volume, None, is_removed), clean);
        }
    }

    #[test]
    fn only_hosts_that_use_the_volume_and_lose_their_access_need_confirmation() {
        let spec = VolumeSpec { node_id: "n1".into(), allowed_hosts: vec!["spec".into()], ..VolumeSpec::with_size(1) };
        let volume = Volume::new("v", spec);
        let ticket = |hosts| json!({"type": "api", "nodeID": "n1", "parameters": {"allowedHosts": hosts}});
        let engine = EngineStatus {
            connected_hosts: ["a", "shared", "spec"].map(str::to_owned).into(),
            denied_hosts: vec!["denied".into()],
            ..EngineStatus::default()
        };
        let affected = |tickets, new: Option<&[String]>| -> Vec<String> {
            let spec = serde_json::from_value(json!({"volume": "v", "tickets": tickets})).unwrap();
            let attachment = VolumeAttachment::new("v", spec);
            let uses = interrupted(&engine, |host| !stays(&volume, &attachment, new, host));
            uses.iter().map(|text| text.split(' ').nth(1).unwrap().to_owned()).collect()
        };
        let own = ticket(json!(["a", "denied", "idle", "shared"]));
        assert_eq!(affected(json!({"cli": own}), None), ["a", "shared", "spec", "denied"]);
        assert_eq!(affected(json!({"cli": own, "other": ticket(json!(["shared"]))}), None), ["a", "denied"]);
        assert_eq!(affected(json!({"cli": own}), Some(&["a".into(), "denied".into()])), ["shared"]);
    }
}
