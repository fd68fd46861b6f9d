//! The attachment ticket of `addax volume attach`, and the choice of each host's keys.
//!
//! By default each host has its own Secret for each volume. The Volume owns that Secret, so the API server deletes both
//! together. The web UI writes the same ticket, and both clients are tested against `control/ui/tests/tickets.json`.
//!
//! *Invariants.* One request sets the hosts and the Secret of each, so no host is allowed before its Secret is named, and
//! the last of several concurrent requests wins. A host keeps its Secret, even across a detach, until `--host-secret` or
//! `--no-auth` changes it.

use std::collections::BTreeMap;

use addax_api::access::{ENTRY_PSK, Frontend};
use addax_api::volume_attachment::{TICKET_CLI, Ticket, TicketType, VolumeAttachmentSpec};
use addax_api::{GROUP, Volume, VolumeAttachment, VolumeSpec};
use addax_standalone::access::client::{host_of, name_in};
use anyhow::{Result, bail, ensure};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt};
use serde_json::{Map, Value, json};
use uuid::Uuid;

use crate::{api, api_error, host_secret, ignore_not_found};

/// Maximum number of hosts in a ticket.
const HOSTS_MAX: usize = 64;
/// Maximum number of attempts to change a VolumeAttachment that changes concurrently.
const ATTEMPTS_MAX: usize = 16;

/// The name of each host's Secret, by host NQN. `None` means that the host does not authenticate.
pub type Secrets = BTreeMap<String, Option<String>>;

/// The hosts to allow, and how they authenticate.
#[derive(Debug, Default, clap::Args)]
pub struct HostArgs {
    /// NQN of a host that may connect; may be repeated. The list replaces that of an earlier `attach`.
    #[arg(long, value_parser = parse_nqn, help_heading = "Host access")]
    pub host_nqn: Vec<String>,
    /// Existing Secret with the keys of these hosts; see `addax host-secret create`. By default each host keeps the keys that it
    /// has for this volume, or gets new ones.
    #[arg(long, requires = "host_nqn", value_name = "NAME", help_heading = "Host access")]
    pub host_secret: Option<String>,
    /// Allow these hosts without authentication. Any process that reaches the port and knows a host's NQN can use the volume.
    #[arg(long, conflicts_with = "host_secret", help_heading = "Host access")]
    pub no_auth: bool,
    /// Move the volume to a node with an in-sync replica if its node is lost, and offer standby paths on those nodes. Hosts
    /// follow the volume if they use `nvme connect-all` or `addax connect`.
    #[arg(long, help_heading = "Host access")]
    pub failover: bool,
    /// Skip the confirmation prompt that appears if a connected host is missing from the list.
    #[arg(long, help_heading = "Host access")]
    pub yes: bool,
    /// If set, the request takes effect only while the tickets allow exactly these hosts.
    #[arg(skip)]
    pub replaces: Option<Vec<String>>,
    /// The machine that claims the ticket.
    #[arg(skip)]
    pub machine: Option<String>,
}

fn parse_nqn(text: &str) -> Result<String, String> {
    let well_formed = text.starts_with("nqn.") && (11..=223).contains(&text.len()) && text.contains(':');
    if well_formed {
        Ok(text.to_owned())
    } else {
        Err(format!("{text:?} is not an NQN: expected nqn.yyyy-mm.domain:name, 11 to 223 bytes long"))
    }
}

/// The volume's attachment, which is empty if it does not exist yet.
pub async fn get(client: &Client, volume: &str) -> Result<VolumeAttachment> {
    let found = api::<VolumeAttachment>(client).get_opt(volume).await.map_err(api_error)?;
    Ok(found.unwrap_or_else(|| VolumeAttachment::new(volume, VolumeAttachmentSpec::default())))
}

/// The hosts that the tickets allow, including those that are being readmitted.
pub fn hosts(attachment: &VolumeAttachmentSpec) -> Vec<String> {
    let hosts = attachment.tickets.values().flat_map(|ticket| &ticket.parameters.allowed_hosts);
    hosts.map(|host| host_of(host).to_owned()).collect()
}

/// The allowed hosts that would lose their device if the volume moved, even if they are disconnected at the moment.
pub fn single_path_hosts(attachment: &VolumeAttachmentSpec) -> Vec<String> {
    let is_single_path = |host: &String| attachment.devices.get(host).is_some_and(|device| device.single_path);
    hosts(attachment).into_iter().filter(is_single_path).collect()
}

/// Applies the merge patch that `decide` derives from the volume's attachment, as a compare-and-swap.
pub async fn swap(
    client: &Client,
    volume: &str,
    mut decide: impl FnMut(&VolumeAttachmentSpec) -> Result<Value>,
) -> Result<()> {
    let attachments = api::<VolumeAttachment>(client);
    for _ in 0..ATTEMPTS_MAX {
        let Some(current) = attachments.get_opt(volume).await.map_err(api_error)? else { return Ok(()) };
        let mut patch = decide(&current.spec)?;
        patch["metadata"]["resourceVersion"] = json!(current.resource_version());
        match attachments.patch(volume, &PatchParams::default(), &Patch::Merge(patch)).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            result => return ignore_not_found(result).map(drop),
        }
    }
    bail!("the VolumeAttachment of volume {volume} keeps changing; run this command again")
}

/// The hosts that are allowed while the volume is attached to `node`. The precedence is the manager's: the volume's own Secrets,
/// then those of the tickets in reverse order of their names.
pub fn allowed(spec: &VolumeSpec, attachment: &VolumeAttachment, node: &str) -> Secrets {
    let mut hosts: Secrets = spec.allowed_hosts.iter().map(|host| (host.clone(), None)).collect();
    for Ticket { parameters, .. } in attachment.spec.tickets.values().filter(|ticket| ticket.node_id == node) {
        for host in &parameters.allowed_hosts {
            let secret = hosts.entry(host.clone()).or_default();
            *secret = parameters.host_secrets.get(host).cloned().or(secret.take());
        }
    }
    for (host, secret) in &mut hosts {
        *secret = spec.host_secrets.get(host).cloned().or(secret.take());
    }
    hosts
}

/// Identifies a host of one volume. The volume's UID keeps a later volume of the same name from inheriting keys.
fn host_id(volume: &Volume, host: &str) -> String {
    let text = format!("{}/{host}", volume.uid().unwrap_or_default());
    format!("{:016x}", Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes()).as_u64_pair().1)
}

/// The name of the Secret that is generated for a host.
fn generated_name(volume: &Volume, host: &str) -> String {
    format!("{}-host-{}", volume.name_any(), host_id(volume, host))
}

/// The annotation of the VolumeAttachment that records any other Secret of a host, because a detach deletes the ticket.
fn annotation(volume: &Volume, host: &str) -> String {
    format!("{GROUP}/host-secret-{}", host_id(volume, host))
}

/// The source of a host's keys.
enum Choice {
    /// The host does not authenticate.
    Unauthenticated,
    /// The volume or the request names this Secret.
    Named(String),
    /// The host keeps its previous Secret, or gets a generated one.
    Default { previous: Option<String> },
}

fn choose(volume: &Volume, old: &VolumeAttachment, node: &str, args: &HostArgs, host: &str) -> Choice {
    match volume.spec.host_secrets.get(host).or(args.host_secret.as_ref()) {
        Some(secret) => Choice::Named(secret.clone()),
        None if args.no_auth => Choice::Unauthenticated,
        None => {
            let current = allowed(&volume.spec, old, node).remove(host).flatten();
            Choice::Default { previous: current.or_else(|| old.annotations().get(&annotation(volume, host)).cloned()) }
        }
    }
}

/// Returns the host's previous Secret if it still exists, and otherwise its generated one, which is created if necessary.
async fn default_secret(client: &Client, volume: &Volume, host: &str, previous: Option<String>) -> Result<String> {
    if let Some(name) = previous {
        if api::<Secret>(client).get_opt(&name).await.map_err(api_error)?.is_some() {
            return Ok(name);
        }
        eprintln!("warning: Secret {name} no longer exists, so host {host} needs other keys to connect");
    }
    let name = generated_name(volume, host);
    host_secret::generate(client, &name, volume, false).await?;
    Ok(name)
}

/// Returns the host's generated Secret with a key for TLS, which is created if necessary.
pub async fn tls_secret(client: &Client, volume: &Volume, host: &str) -> Result<String> {
    let name = format!("{}-tls", generated_name(volume, host));
    host_secret::generate(client, &name, volume, true).await?;
    Ok(name)
}

/// Requests the volume on `node` for these hosts, and warns about every host whose access changes.
pub async fn put(client: &Client, volume: &Volume, node: &str, args: &HostArgs) -> Result<()> {
    let name = volume.name_any();
    let count = args.host_nqn.len();
    ensure!(count <= HOSTS_MAX, "--host-nqn: {count} hosts were given, but at most {HOSTS_MAX} can be allowed");
    if let Some(secret) = &args.host_secret {
        host_secret::find(client, secret).await?;
    }
    crate::volume::require_no_clients(client, &name).await?;
    let old = get(client, &name).await?;
    let before = allowed(&volume.spec, &old, node);
    let mut secrets = Secrets::new();
    for host in &args.host_nqn {
        let secret = match choose(volume, &old, node, args, host) {
            _ if name_in(host).is_some() => {
                ensure!(
                    !args.no_auth && args.host_secret.is_none(),
                    "host {host} is a client, which always uses the keys of its grant; omit --no-auth and --host-secret"
                );
                Some(crate::members::secret_of_grant(client, volume, host).await?)
            }
            Choice::Unauthenticated => None,
            Choice::Named(secret) => {
                if args.no_auth || args.host_secret.as_ref().is_some_and(|given| *given != secret) {
                    eprintln!("warning: host {host} must use Secret {secret}, which the volume's hostSecrets names");
                }
                Some(secret)
            }
            Choice::Default { previous } => Some(default_secret(client, volume, host, previous).await?),
        };
        if let Some(secret) = &secret {
            ensure!(
                volume.spec.frontend != Frontend::Rdma
                    || !host_secret::entries(&host_secret::find(client, secret).await?).contains(&ENTRY_PSK),
                "Secret {secret} requires TLS for host {host}, but volume {name} has frontend rdma, which has no TLS; \
                 use a Secret without the entry {ENTRY_PSK}, or frontend nvmf"
            );
        }
        secrets.insert(host.clone(), secret);
    }

    let attachments = api::<VolumeAttachment>(client);
    if old.uid().is_none() {
        let spec = VolumeAttachmentSpec { volume: name.clone(), ..VolumeAttachmentSpec::default() };
        match attachments.create(&PostParams::default(), &VolumeAttachment::new(&name, spec)).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            result => drop(result.map_err(api_error)?),
        }
    }
    let mut patch = request_patch(volume, &old, node, &secrets, args.failover);
    if let Some(machine) = &args.machine {
        patch["spec"]["tickets"][TICKET_CLI]["parameters"]["machine"] = json!(machine);
    }
    if let Some(expected) = &args.replaces {
        let decide = |current: &VolumeAttachmentSpec| {
            let found = hosts(current);
            ensure!(
                found == *expected,
                "the hosts of volume {name} have just changed to {}; run this command again",
                crate::text::list(&found)
            );
            Ok(patch.clone())
        };
        return swap(client, &name, decide).await;
    }
    let new = attachments.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await.map_err(api_error)?;
    changes(&before, &allowed(&volume.spec, &new, node)).for_each(|change| eprintln!("warning: {change}"));
    Ok(())
}

/// Returns the merge patch that replaces this command's ticket. A merge keeps omitted entries, so the patch has one for
/// every field and every host. The result thus does not depend on what another client wrote after `old` was read.
fn request_patch(volume: &Volume, old: &VolumeAttachment, node: &str, secrets: &Secrets, failover: bool) -> Value {
    let earlier = old.spec.tickets.get(TICKET_CLI).into_iter().flat_map(|ticket| ticket.parameters.host_secrets.keys());
    let mut host_secrets: Secrets = earlier.map(|host| (host.clone(), None)).collect();
    host_secrets.extend(secrets.clone());
    let mut annotations = Map::new();
    // The grant records the Secret of a client.
    for (host, secret) in secrets.iter().filter(|(host, _)| name_in(host).is_none()) {
        let Some(secret) = secret else { continue };
        annotations
            .insert(annotation(volume, host), json!((*secret != generated_name(volume, host)).then_some(secret)));
    }
    let hosts: Vec<_> = secrets.keys().collect();
    let parameters = json!({"allowedHosts": hosts, "hostSecrets": host_secrets, "failover": failover.then_some(true)});
    let ticket = json!({"type": TicketType::Api, "nodeID": node, "parameters": parameters});
    json!({"metadata": {"annotations": annotations}, "spec": {"tickets": {TICKET_CLI: ticket}}})
}

/// Describes each previously allowed host whose access has changed.
fn changes<'a>(before: &'a Secrets, after: &'a Secrets) -> impl Iterator<Item = String> + 'a {
    before.iter().filter_map(|(host, old)| match (old, after.get(host)) {
        (old, Some(new)) if old == new => None,
        (_, None) => Some(format!("host {host} is no longer allowed; to keep a host, repeat its --host-nqn")),
        (_, Some(None)) => Some(format!("host {host} is now allowed without authentication")),
        (_, Some(Some(new))) => {
            Some(format!("host {host} stays connected, but needs the keys of Secret {new} to connect again"))
        }
    })
}

/// Points this command's ticket to another node. After a concurrent detach, the API server rejects the incomplete ticket.
pub async fn move_to(client: &Client, volume: &str, node: &str) -> Result<()> {
    let patch = Patch::Merge(json!({"spec": {"tickets": {TICKET_CLI: {"nodeID": node}}}}));
    api::<VolumeAttachment>(client).patch(volume, &PatchParams::default(), &patch).await.map(drop).map_err(api_error)
}

/// Deletes this command's ticket.
pub async fn withdraw(client: &Client, volume: &str) -> Result<()> {
    let patch = Patch::Merge(json!({"spec": {"tickets": {TICKET_CLI: null}}}));
    ignore_not_found(api::<VolumeAttachment>(client).patch(volume, &PatchParams::default(), &patch).await).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secrets(hosts: &[(&str, Option<&str>)]) -> Secrets {
        hosts.iter().map(|(host, secret)| ((*host).to_owned(), secret.map(str::to_owned))).collect()
    }

    #[test]
    fn the_volume_overrides_tickets_and_a_ticket_without_a_secret_drops_no_keys() {
        let spec = VolumeSpec {
            allowed_hosts: vec!["a".into(), "open".into()],
            host_secrets: [("b".into(), "of-volume".into()), ("not-allowed".into(), "unused".into())].into(),
            ..VolumeSpec::with_size(1)
        };
        let ticket = |node, parameters| json!({"type": "api", "nodeID": node, "parameters": parameters});
        let tickets = json!({"volume": "v", "tickets": {
            "cli": ticket("n1", json!({"allowedHosts": ["a", "b"], "hostSecrets": {"a": "of-ticket", "b": "of-ticket"}})),
            "later": ticket("n1", json!({"allowedHosts": ["a"]})),
            "waiting": ticket("n2", json!({"allowedHosts": ["elsewhere"]})),
        }});
        let attachment = VolumeAttachment::new("v", serde_json::from_value(tickets).unwrap());
        let expected = secrets(&[("a", Some("of-ticket")), ("b", Some("of-volume")), ("open", None)]);
        assert_eq!(allowed(&spec, &attachment, "n1"), expected);
    }

    #[test]
    fn requests_match_the_cases_that_the_web_ui_shares() {
        let cases: Vec<Value> = serde_json::from_str(include_str!("../../ui/tests/tickets.json")).unwrap();
        for case in cases {
            let volume: Volume = serde_json::from_value(case["volume"].clone()).unwrap();
            let old: Option<VolumeAttachment> = serde_json::from_value(case["attachment"].clone()).unwrap();
            let old = old.unwrap_or_else(|| VolumeAttachment::new("v", VolumeAttachmentSpec::default()));
            let request = &case["request"];
            let node = request["node"].as_str().unwrap();
            let args = HostArgs {
                host_nqn: serde_json::from_value(request["hosts"].clone()).unwrap(),
                host_secret: request["secret"].as_str().map(str::to_owned),
                no_auth: request["noAuth"] == true,
                ..HostArgs::default()
            };
            let secret = |host: &str| match choose(&volume, &old, node, &args, host) {
                Choice::Unauthenticated => None,
                Choice::Named(secret) => Some(secret),
                Choice::Default { previous } => previous.or_else(|| Some(generated_name(&volume, host))),
            };
            let secrets: Secrets = args.host_nqn.iter().map(|host| (host.clone(), secret(host))).collect();
            let patch = request_patch(&volume, &old, node, &secrets, request["failover"] == true);
            assert_eq!(json!(allowed(&volume.spec, &old, node)), case["allowedBefore"], "{}", case["name"]);
            assert_eq!(patch, case["patch"], "{}", case["name"]);
        }
    }

    #[test]
    fn only_an_allowed_host_without_multipath_prevents_a_move() {
        let ticket =
            json!({"type": "api", "nodeID": "n", "parameters": {"allowedHosts": ["single", "multi", "manual"]}});
        let single = json!({"uuid": "u", "singlePath": true});
        let devices = json!({"single": single, "replaced": single, "multi": {"uuid": "u"}});
        let spec = json!({"volume": "v", "tickets": {"cli": ticket}, "devices": devices});
        assert_eq!(single_path_hosts(&serde_json::from_value(spec).unwrap()), ["single"]);
    }

    #[test]
    fn every_change_of_an_allowed_host_is_reported() {
        let s = Some("s");
        let t = Some("t");
        let before = secrets(&[("dropped", s), ("opened", s), ("replaced", s), ("same", s), ("secured", None)]);
        let after = secrets(&[("new", s), ("opened", None), ("replaced", t), ("same", s), ("secured", s)]);
        let reported: Vec<String> =
            changes(&before, &after).map(|change| change.split(' ').nth(1).unwrap().to_owned()).collect();
        assert_eq!(reported, ["dropped", "opened", "replaced", "secured"]);
    }
}
