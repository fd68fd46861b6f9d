//! The keys of clients' grants, and the controller that revokes a client's access to volumes.
//!
//! Every API server runs the controller. However a grant ends, the controller removes the client from the volume's tickets,
//! after which the engine and the standby paths close its connections, and it deletes the grant's Secret.
//!
//! *Invariants.* A grant is stored before its Secret is created, so a Secret without a grant is never needed again. The
//! controller decides from the objects of one revision, and each write is a compare-and-swap. It leaves no client in a ticket
//! without the Secret of its grant, and an engine admits no host whose Secret it lacks.
//!
//! *Failures.* A pass that fails is repeated. Otherwise the controller waits until a relevant object changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use addax_agent::keys::Key;
use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK};
use addax_api::{NAMESPACE, ObjectMeta, Volume, VolumeAttachment};
use addax_apiserver::store::{Event, Scope, Store};
use anyhow::{Context, Result};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Client, ResourceExt};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::client::{host_nqn, host_of, name_in};
use super::key;
use crate::member::{self, Member, Role};
use crate::{api, api_error};

/// The label of the Secrets that are deleted when no grant names them.
const LABEL: &str = "standalone.addax.io/grant";
const PASS_DEADLINE: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of attempts to replace the keys of a Secret that changes concurrently.
const ATTEMPTS_MAX: usize = 8;

/// Generates a key for each of these entries of a host's Secret.
pub fn new_keys(entries: impl IntoIterator<Item = &'static str>) -> Result<BTreeMap<String, ByteString>> {
    let new = |entry: &str| {
        let key = if entry == ENTRY_PSK { Key::new_psk() } else { Key::new_dhchap() }?;
        Ok((entry.to_owned(), ByteString(key.text().into())))
    };
    entries.into_iter().map(new).collect()
}

/// Returns the Secret of a grant, with new keys for bidirectional DH-HMAC-CHAP, and for TLS if `tls` is set.
pub fn new_secret(name: &str, tls: bool) -> Result<Secret> {
    let labels = Some([(LABEL.to_owned(), "true".to_owned())].into());
    Ok(Secret {
        metadata: ObjectMeta { name: Some(name.to_owned()), labels, ..ObjectMeta::default() },
        data: Some(new_keys([ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR].into_iter().chain(tls.then_some(ENTRY_PSK)))?),
        ..Secret::default()
    })
}

/// Replaces the keys in the Secret of a grant, if it exists. `addax connect` on the client applies them by itself.
pub async fn rotate(client: &Client, name: &str) -> Result<()> {
    let secrets = api::<Secret>(client);
    for attempt in 1..=ATTEMPTS_MAX {
        let Some(mut secret) = secrets.get_opt(name).await.map_err(api_error)? else { break };
        let data = secret.data.get_or_insert_default();
        let entries = [ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK];
        let keys = new_keys(entries.into_iter().filter(|entry| data.contains_key(*entry)))?;
        data.extend(keys);
        match secrets.replace(name, &PostParams::default(), &secret).await {
            Err(kube::Error::Api(status)) if status.code == 409 && attempt < ATTEMPTS_MAX => continue,
            result => result.map_err(api_error).with_context(|| format!("cannot rotate Secret {name}"))?,
        };
        break;
    }
    Ok(())
}

/// The objects of one revision.
#[derive(Debug, Default)]
struct Observed {
    members: Vec<Member>,
    /// The UID of each Volume, by name.
    volumes: BTreeMap<String, String>,
    attachments: Vec<VolumeAttachment>,
    /// The Secrets with the [`LABEL`].
    secrets: Vec<ObjectMeta>,
}

/// The writes of one pass.
#[derive(Debug, Default, PartialEq)]
struct Changes {
    replaced: Vec<VolumeAttachment>,
    deleted: Vec<ObjectMeta>,
}

fn decide(observed: &Observed) -> Changes {
    let is_client = |member: &&Member| member.spec.role == Role::Client && member.metadata.deletion_timestamp.is_none();
    // The Secret of each valid grant, by host NQN and volume.
    let mut clients: BTreeMap<String, BTreeMap<&str, &String>> = BTreeMap::new();
    for client in observed.members.iter().filter(is_client) {
        let valid =
            client.spec.volumes.iter().filter(|(volume, grant)| observed.volumes.get(*volume) == Some(&grant.uid));
        clients.insert(host_nqn(client), valid.map(|(volume, grant)| (volume.as_str(), &grant.secret)).collect());
    }
    let replaced = observed.attachments.iter().filter_map(|old| {
        let mut spec = old.spec.clone();
        spec.tickets.retain(|_, ticket| {
            let parameters = &mut ticket.parameters;
            let was_empty = parameters.allowed_hosts.is_empty();
            parameters.allowed_hosts.retain(|host| {
                if name_in(host).is_none() {
                    return true;
                }
                let secret = clients.get(host_of(host)).and_then(|grants| grants.get(old.spec.volume.as_str()));
                match secret {
                    // The client can read no other Secret, although `kubectl` or the web UI may name one, or none.
                    Some(secret) => parameters.host_secrets.insert(host.clone(), (*secret).clone()),
                    None => parameters.host_secrets.remove(host),
                };
                secret.is_some()
            });
            was_empty || !parameters.allowed_hosts.is_empty()
        });
        // A client that has only lost its grant may still have its device when it gets a new one.
        spec.devices.retain(|host, _| name_in(host).is_none() || clients.contains_key(host));
        spec.mount_failures.retain(|host, _| name_in(host).is_none() || clients.contains_key(host));
        (spec != old.spec).then(|| VolumeAttachment { spec, ..old.clone() })
    });
    let needed: BTreeSet<&String> = clients.values().flat_map(|grants| grants.values().copied()).collect();
    let is_unneeded = |secret: &&ObjectMeta| {
        secret.deletion_timestamp.is_none() && secret.name.as_ref().is_some_and(|name| !needed.contains(name))
    };
    Changes { replaced: replaced.collect(), deleted: observed.secrets.iter().filter(is_unneeded).cloned().collect() }
}

/// The names under which the store keeps the kinds that the controller reads.
struct Resources {
    volumes: String,
    attachments: String,
}

impl Resources {
    fn is_relevant(&self, event: &Event) -> bool {
        let differs = |pointer| {
            let old = event.previous.as_ref().and_then(|entry| entry.value.pointer(pointer));
            old != event.value.as_ref().and_then(|value| value.pointer(pointer))
        };
        match event.key.resource.as_str() {
            member::RESOURCE | "secrets" => true,
            resource if resource == self.volumes => differs("/metadata/uid"),
            resource => resource == self.attachments && differs("/spec"),
        }
    }

    /// Returns the store's objects and their revision. As in the authorizer, an object that does not parse counts as absent.
    fn observe(&self, store: &Store) -> Result<(Observed, u64)> {
        let listing = store.list(&Scope { resource: None, namespace: Some(NAMESPACE.to_owned()) }, None, None)?;
        let mut observed = Observed::default();
        for (key, entry) in listing.entries {
            let object: &Value = &entry.value;
            let metadata = &object["metadata"];
            if key.resource == member::RESOURCE {
                observed.members.extend(Member::deserialize(object).ok());
            } else if key.resource == self.volumes {
                observed.volumes.extend(metadata["uid"].as_str().map(|uid| (key.name, uid.to_owned())));
            } else if key.resource == self.attachments {
                observed.attachments.extend(VolumeAttachment::deserialize(object).ok());
            } else if key.resource == "secrets" && metadata["labels"][LABEL].is_string() {
                observed.secrets.extend(ObjectMeta::deserialize(metadata).ok());
            }
        }
        Ok((observed, listing.revision))
    }
}

/// Makes every write, even if an earlier one fails. Returns whether none had a conflict.
async fn apply(client: &Client, changes: Changes) -> Result<bool> {
    let mut results = Vec::new();
    for attachment in changes.replaced {
        let volume = attachment.name_any();
        let result = api::<VolumeAttachment>(client).replace(&volume, &PostParams::default(), &attachment).await;
        results.push(result.map(|_| tracing::info!(target: "audit", volume, "applied the grants to the tickets")));
    }
    for ObjectMeta { name, uid, resource_version, .. } in changes.deleted {
        let params = DeleteParams::default().preconditions(Preconditions { uid, resource_version });
        results.push(api::<Secret>(client).delete(&name.unwrap_or_default(), &params).await.map(drop));
    }
    let mut is_complete = true;
    for error in results.into_iter().filter_map(Result::err) {
        match error {
            kube::Error::Api(status) if matches!(status.code, 404 | 409) => is_complete = false,
            other => return Err(api_error(other)),
        }
    }
    Ok(is_complete)
}

/// Runs the controller until the future is dropped. `client` has the rights of an administrator.
pub(crate) async fn run(store: &Store, client: &Client) {
    let resources =
        Resources { volumes: key::<Volume>("").resource, attachments: key::<VolumeAttachment>("").resource };
    loop {
        let pass = async {
            store.refresh().await?;
            let (observed, revision) = resources.observe(store)?;
            anyhow::Ok(apply(client, decide(&observed)).await?.then_some(revision))
        };
        match timeout(PASS_DEADLINE, pass).await.context("the API server does not respond").flatten() {
            Ok(Some(revision)) => {
                if wait_for_change(store, revision, &resources).await.is_ok() {
                    continue;
                }
            }
            Ok(None) => {}
            Err(error) => tracing::warn!("cannot revoke the volumes of clients: {error:#}"),
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn wait_for_change(store: &Store, revision: u64, resources: &Resources) -> Result<()> {
    let mut changes = store.watch(Scope::all(), revision)?;
    while !changes.next().await?.iter().any(|event| resources.is_relevant(event)) {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::member::{Grant, MemberSpec};
    use addax_api::readmission::PLACEHOLDER_PREFIX;

    const NQN: &str = "nqn.2026-11.io.addax:client:a:member-1";

    /// Client `a` has a grant for volume `v`, and a device. The ticket has these parameters.
    fn attached(parameters: &Value) -> Observed {
        let volumes = [("v".to_owned(), Grant { uid: "volume-1".to_owned(), secret: "keys".to_owned() })].into();
        let mut client = Member::new("client.a", MemberSpec { volumes, ..MemberSpec::default() });
        client.metadata.uid = Some("member-1".to_owned());
        let tickets = json!({"cli": {"type": "api", "nodeID": "n", "parameters": parameters},
            "snapshot": {"type": "maintenance", "nodeID": "n"}});
        let spec = json!({"volume": "v", "tickets": tickets, "devices": {NQN: {"uuid": "u"}, "other": {"uuid": "u"}}});
        Observed {
            members: vec![client],
            volumes: [("v".to_owned(), "volume-1".to_owned())].into(),
            attachments: vec![VolumeAttachment::new("v", serde_json::from_value(spec).unwrap())],
            secrets: vec![new_secret("keys", false).unwrap().metadata],
        }
    }

    /// Applies one pass, and checks that a second one has nothing to do.
    fn settle(mut observed: Observed) -> Observed {
        let changes = decide(&observed);
        observed.secrets.retain(|secret| !changes.deleted.contains(secret));
        if !changes.replaced.is_empty() {
            observed.attachments = changes.replaced;
        }
        assert_eq!(decide(&observed), Changes::default());
        observed
    }

    #[test]
    fn a_client_loses_its_ticket_and_its_secret_however_its_grant_ends() {
        type End = fn(&mut Observed);
        let ends: [(&str, bool, End); 7] = [
            ("revoked", true, |all| all.members[0].spec.volumes.clear()),
            ("volume deleted", true, |all| all.volumes.clear()),
            ("volume recreated or restored", true, |all| all.volumes = [("v".into(), "volume-2".into())].into()),
            ("client removed", false, |all| all.members.clear()),
            ("name reused", false, |all| {
                all.members[0].metadata.uid = Some("member-2".to_owned());
                all.members[0].spec.volumes.clear();
            }),
            ("role changed", false, |all| all.members[0].spec.role = Role::Viewer),
            ("held by a finalizer", false, |all| {
                all.members[0].metadata.deletion_timestamp = Some(addax_api::Time(jiff::Timestamp::UNIX_EPOCH));
            }),
        ];
        for host in [NQN, &format!("{PLACEHOLDER_PREFIX}{NQN}")] {
            for (name, keeps_device, end) in ends {
                let mut observed = attached(&json!({"allowedHosts": [host], "hostSecrets": {host: "keys"}}));
                assert_eq!(decide(&observed), Changes::default());
                end(&mut observed);
                let after = settle(observed);
                let spec = &after.attachments[0].spec;
                assert!(spec.tickets.keys().eq(["snapshot"]) && after.secrets.is_empty(), "{name}");
                assert!(spec.devices.contains_key("other") && spec.devices.contains_key(NQN) == keeps_device, "{name}");
            }
        }
    }

    #[test]
    fn a_restored_member_keeps_its_secret_but_not_the_ticket_of_its_old_nqn() {
        let secrets = json!({NQN: "keys", "other": "theirs"});
        let mut observed = attached(&json!({"allowedHosts": [NQN, "other"], "hostSecrets": secrets}));
        observed.members[0].metadata.uid = Some("member-2".to_owned());
        let after = settle(observed);
        let expected = json!({"allowedHosts": ["other"], "hostSecrets": {"other": "theirs"}});
        assert_eq!(json!(after.attachments[0].spec.tickets["cli"].parameters), expected);
        assert_eq!(after.secrets.len(), 1);
    }

    #[test]
    fn a_client_always_authenticates_with_the_secret_of_its_grant() {
        for secrets in [json!({}), json!({NQN: "of-an-earlier-grant"})] {
            let after = settle(attached(&json!({"allowedHosts": [NQN], "hostSecrets": secrets})));
            assert_eq!(after.attachments[0].spec.tickets["cli"].parameters.host_secrets[NQN], "keys");
        }
    }
}
