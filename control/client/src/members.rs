//! Finds the clients of a cluster of plain hosts, and their grants (ADR 68).

use addax_api::Volume;
use addax_standalone::access::client::host_nqn;
use addax_standalone::join;
use addax_standalone::member::{Grant, Member, Role};
use anyhow::{Context as _, Result};
use kube::{Client, ResourceExt};

use crate::{api, api_error, list};

/// Returns the Member of the client `name`.
pub async fn find_client(client: &Client, name: &str) -> Result<Member> {
    join::check_name(Role::Client, name)?;
    let found = api::<Member>(client).get_opt(&Role::Client.object_name(name)).await.map_err(api_error)?;
    found.with_context(|| format!("client {name:?} does not exist; see `addax client ls`"))
}

/// Returns the member's grant for this volume. A grant for an earlier volume of the same name does not count.
pub fn grant_of<'a>(member: &'a Member, volume: &Volume) -> Option<&'a Grant> {
    member.spec.volumes.get(&volume.name_any()).filter(|grant| volume.metadata.uid.as_ref() == Some(&grant.uid))
}

/// Returns the name of the Secret with which the client whose NQN is `host` uses the volume.
pub(crate) async fn secret_of_grant(client: &Client, volume: &Volume, host: &str) -> Result<String> {
    let members = list::<Member>(client).await?;
    let grant = members.iter().find(|found| host_nqn(found) == host).and_then(|found| grant_of(found, volume));
    let name = volume.name_any();
    let missing = || format!("no client with the NQN {host} has a grant for volume {name}; see `addax client ls`");
    Ok(grant.with_context(missing)?.secret.clone())
}
