//! `addax client`, `addax user` and `addax enroll`: the clients and users of a cluster of plain hosts (ADR 68).
//!
//! These commands change Members. The API servers then [revoke](grants) whatever no grant allows.
//!
//! *Failures.* Every command can be repeated. A revocation takes effect even if the wait for it times out.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use addax_api::access::{ENTRY_PSK, Frontend};
use addax_api::name::engine_name;
use addax_api::node::CONDITION_READY;
use addax_api::volume::Robustness;
use addax_api::{Engine, Node, Volume, VolumeAttachment, condition};
use addax_client::host_secret;
use addax_client::members::{find_client, grant_of};
use addax_mounts::{identity, state};
use addax_standalone::access::client::{host_nqn, host_of};
use addax_standalone::access::grants;
use addax_standalone::join::{self, Token};
use addax_standalone::member::{self, Grant, Member, Role};
use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use kube::api::PostParams;
use kube::{Client, ResourceExt};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{api, api_error, existing, hosts, list, wait_until};
use crate::context::{Context, GlobalOptions};
use crate::output::{self, Format};

/// Maximum time for which the removal of a node waits until the keys of its clients can be rotated.
const ROTATION_WAIT: Duration = Duration::from_secs(20);
const ROTATION_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Add a client, and print the token with which its machine runs `addax enroll`. An existing client keeps its grants, and
    /// its old key works until the token is used.
    #[command(after_help = "Example: addax client add db1 --volume data")]
    Add {
        /// Name of the client.
        name: String,
        /// Volume that the client may use; may be repeated.
        #[arg(long)]
        volume: Vec<String>,
        /// Require TLS for the connections to these volumes.
        #[arg(long, requires = "volume")]
        tls: bool,
        #[command(flatten)]
        token: TokenArgs,
    },
    /// Let a client see and connect a volume.
    #[command(after_help = "Example: addax client grant db1 logs --tls")]
    Grant {
        /// Name of the client.
        name: String,
        /// Name of the volume.
        volume: String,
        /// Require TLS for the client's connections to the volume.
        #[arg(long)]
        tls: bool,
    },
    /// Take a volume away from a client, close its connections, and delete its keys for the volume.
    #[command(after_help = "Example: addax client revoke db1 logs")]
    Revoke {
        /// Name of the client.
        name: String,
        /// Name of the volume.
        volume: String,
        #[command(flatten)]
        args: RevokeArgs,
    },
    /// List the clients and their volumes.
    #[command(after_help = "Example: addax client ls")]
    Ls,
    /// Remove a client: revoke its certificate and all its volumes.
    #[command(after_help = "Example: addax client rm db1")]
    Rm {
        /// Name of the client.
        name: String,
        #[command(flatten)]
        args: RevokeArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user, and print the token with which that user runs `addax enroll`. The old key of an existing user works until
    /// the token is used.
    #[command(after_help = "Example: addax user add alice --role viewer")]
    Add {
        /// Name of the user.
        name: String,
        /// Role of the user.
        #[arg(long, value_enum)]
        role: UserRole,
        #[command(flatten)]
        token: TokenArgs,
    },
    /// List the users.
    #[command(after_help = "Example: addax user ls")]
    Ls,
    /// Remove a user, and revoke that user's certificate.
    #[command(after_help = "Example: addax user rm alice")]
    Rm {
        /// Name of the user.
        name: String,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum UserRole {
    /// May do everything.
    Admin,
    /// May read everything except keys and credentials.
    Viewer,
}

#[derive(Debug, Args)]
pub struct TokenArgs {
    /// Time until the token expires, in seconds.
    #[arg(long, default_value_t = 900, value_parser = clap::value_parser!(u32).range(1..=86400))]
    lifetime: u32,
}

#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// Skip the confirmation prompt that appears if the client is connected.
    #[arg(long)]
    yes: bool,
    /// Maximum time to wait until the client is disconnected from a volume, in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86400))]
    timeout: u64,
}

#[derive(Debug, Args)]
pub struct EnrollArgs {
    /// Output of `addax client add` or `addax user add`.
    #[arg(env = "ADDAX_JOIN_TOKEN", hide_env_values = true)]
    token: String,
    /// Path of the kubeconfig to write. Required for a user. For a client, it defaults to the file that `addax connect` uses.
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,
    /// State directory of `addax connect`, in which the kubeconfig of a client is written.
    #[arg(long, value_name = "DIR", default_value = state::STATE_DEFAULT, conflicts_with = "file")]
    state_dir: PathBuf,
}

/// A client or a user, without its keys.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Summary {
    name: String,
    role: Role,
    /// Whether a token was used.
    is_enrolled: bool,
    /// The volumes for which a client has a valid grant.
    volumes: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    host_nqn: Option<String>,
}

/// Runs `addax enroll`.
pub async fn enroll(options: &GlobalOptions, args: EnrollArgs) -> Result<()> {
    let token: Token = args.token.parse()?;
    let path = match (args.file, token.role) {
        (Some(file), _) => file,
        (None, Role::Client | Role::Node) => state::kubeconfig_in(&args.state_dir),
        (None, Role::Admin | Role::Viewer) => bail!("the token is for user {}, so --file is required", token.name),
    };
    token.enroll(&path).await?;
    if path == state::kubeconfig_in(&args.state_dir) {
        identity::adopt(&args.state_dir);
    }
    match options.output {
        Format::Table if options.quiet => {}
        Format::Table => {
            println!("{} {} has enrolled; its kubeconfig is {}", token.role.noun(), token.name, path.display());
        }
        format => output::print_value(format, "kubeconfig", &path.to_string_lossy())?,
    }
    Ok(())
}

/// Runs `addax client`.
pub async fn run_client(cx: &Context, command: ClientCommand) -> Result<()> {
    let client = &cx.client;
    require_plain_hosts(client).await?;
    match command {
        ClientCommand::Add { name, volume, tls, token } => {
            let mut volumes = Vec::new();
            for name in &volume {
                volumes.push(grantable(client, name, tls).await?);
            }
            let token = join::create_token(client, Role::Client, &name, false, token.lifetime).await?;
            for volume in &volumes {
                grant(client, &name, volume, tls).await?;
            }
            output::print_value(cx.format, "token", &token)
        }
        ClientCommand::Grant { name, volume, tls } => {
            grant(client, &name, &grantable(client, &volume, tls).await?, tls).await?;
            print(cx, Role::Client, Some(&name)).await
        }
        ClientCommand::Revoke { name, volume, args } => {
            let found = find_client(client, &name).await?;
            ensure!(found.spec.volumes.contains_key(&volume), "client {name} has no grant for volume {volume:?}");
            let remove = async {
                let mut current = find_client(client, &name).await?;
                current.spec.volumes.remove(&volume);
                replace(client, &current).await
            };
            revoke(cx, &found, &[&volume], &args, remove).await?;
            print(cx, Role::Client, Some(&name)).await
        }
        ClientCommand::Ls => print(cx, Role::Client, None).await,
        ClientCommand::Rm { name, args } => {
            let found = find_client(client, &name).await?;
            let volumes: Vec<_> = found.spec.volumes.keys().collect();
            let remove = async { member::revoke(client, Role::Client, &name).await.map(drop) };
            revoke(cx, &found, &volumes, &args, remove).await
        }
    }
}

/// Runs `addax user`.
pub async fn run_user(cx: &Context, command: UserCommand) -> Result<()> {
    let client = &cx.client;
    require_plain_hosts(client).await?;
    match command {
        UserCommand::Add { name, role, token } => {
            let role = match role {
                UserRole::Admin => Role::Admin,
                UserRole::Viewer => Role::Viewer,
            };
            let token = join::create_token(client, role, &name, false, token.lifetime).await?;
            output::print_value(cx.format, "token", &token)
        }
        UserCommand::Ls => print(cx, Role::Admin, None).await,
        UserCommand::Rm { name } => {
            join::check_name(Role::Admin, &name)?;
            ensure!(member::revoke(client, Role::Admin, &name).await?, "user {name:?} does not exist");
            Ok(())
        }
    }
}

async fn require_plain_hosts(client: &Client) -> Result<()> {
    ensure!(member::is_served(client).await, "this cluster uses Kubernetes, which has its own users and roles");
    Ok(())
}

/// Prints the clients or the users, or only the one called `name`.
async fn print(cx: &Context, role: Role, name: Option<&str>) -> Result<()> {
    let mut members = list::<Member>(&cx.client).await?;
    members.retain(|found| found.spec.role.noun() == role.noun() && name.is_none_or(|name| name == found.short_name()));
    let volumes = if role == Role::Client { list::<Volume>(&cx.client).await? } else { Vec::new() };
    let summary = |found: &Member| Summary {
        name: found.short_name().to_owned(),
        role: found.spec.role,
        is_enrolled: !found.spec.public_key.is_empty(),
        volumes: volumes.iter().filter(|volume| grant_of(found, volume).is_some()).map(ResourceExt::name_any).collect(),
        host_nqn: (role == Role::Client).then(|| host_nqn(found)),
    };
    let summaries: Vec<Summary> = members.iter().map(summary).collect();
    let header: &[&str] =
        if role == Role::Client { &["name", "enrolled", "volumes", "host nqn"] } else { &["name", "enrolled", "role"] };
    cx.print(header, &summaries, |found| {
        let mut row = vec![found.name.clone(), if found.is_enrolled { "yes" } else { "no" }.to_owned()];
        match &found.host_nqn {
            Some(nqn) => row.extend([output::list(&found.volumes), nqn.clone()]),
            None => row.push(output::word(&found.role)),
        }
        row
    })
}

async fn replace(client: &Client, member: &Member) -> Result<()> {
    api::<Member>(client).replace(&member.name_any(), &PostParams::default(), member).await.map(drop).map_err(api_error)
}

/// Returns the volume `name`, and fails if a client cannot connect to it.
async fn grantable(client: &Client, name: &str, tls: bool) -> Result<Volume> {
    let volume = existing::<Volume>(client, name).await?;
    ensure!(
        !tls || volume.spec.frontend != Frontend::Rdma,
        "volume {name} has frontend rdma, which has no TLS; omit --tls, or use frontend nvmf"
    );
    Ok(volume)
}

/// Grants a volume to the client `name`. An existing grant keeps its keys.
async fn grant(client: &Client, name: &str, volume: &Volume, tls: bool) -> Result<()> {
    let mut member = find_client(client, name).await?;
    let volume_name = volume.name_any();
    let secret = if let Some(grant) = grant_of(&member, volume) {
        grant.secret.clone()
    } else {
        // A new name keeps an engine from using the keys of an earlier grant, which it may still have.
        let secret = format!("{volume_name}-host-{:016x}", uuid::Uuid::new_v4().as_u64_pair().1);
        let grant = Grant { uid: volume.uid().unwrap_or_default(), secret: secret.clone() };
        member.spec.volumes.insert(volume_name.clone(), grant);
        replace(client, &member).await?;
        secret
    };
    host_secret::create_if_absent(client, &grants::new_secret(&secret, tls)?).await?;
    ensure!(
        !tls || host_secret::entries(&host_secret::find(client, &secret).await?).contains(&ENTRY_PSK),
        "client {name} already has volume {volume_name} without TLS; run `addax client revoke {name} {volume_name}` first"
    );
    Ok(())
}

/// Asks for confirmation if the client uses one of the volumes, runs `remove`, and waits until no engine admits the client.
async fn revoke(
    cx: &Context,
    member: &Member,
    volumes: &[&String],
    args: &RevokeArgs,
    remove: impl Future<Output = Result<()>>,
) -> Result<()> {
    let client = &cx.client;
    let name = member.short_name();
    let nqn = host_nqn(member);
    let is_client = |host: &String| host_of(host) == nqn;
    for volume in volumes.iter().filter(|_| !args.yes) {
        hosts::confirm_loss(client, volume, is_client, "").await?;
    }
    // The Engine of a node that does not respond may be deleted once the client's ticket is gone.
    let mut admitting = BTreeSet::new();
    for volume in volumes {
        let engine = api::<Engine>(client).get_opt(&engine_name(volume)).await.map_err(api_error)?;
        if engine.is_some_and(|engine| hosts::admits(&engine, is_client)) {
            admitting.insert(volume.as_str());
        }
    }
    remove.await?;
    let _bar = cx.progress(format!("{name}: disconnecting"));
    let limit = Duration::from_secs(args.timeout);
    let has_no_ticket = |found: Option<&VolumeAttachment>| {
        let tickets = found.into_iter().flat_map(|found| found.spec.tickets.values());
        (!tickets.flat_map(|ticket| &ticket.parameters.allowed_hosts).any(is_client)).then_some(())
    };
    let is_gone = |found: Option<&Engine>| {
        let wanted = found.into_iter().flat_map(|engine| &engine.spec.allowed_hosts);
        let status = found.and_then(|engine| engine.status.as_ref());
        let present = status.into_iter().flat_map(|status| status.allowed_hosts.iter().chain(&status.connected_hosts));
        (!wanted.chain(present).any(is_client)).then_some(())
    };
    for volume in volumes {
        let waited = async {
            wait_until(&api::<VolumeAttachment>(client), volume, limit, "updated", has_no_ticket).await?;
            wait_until(&api::<Engine>(client), &engine_name(volume), limit, "updated", is_gone).await?;
            if admitting.contains(volume.as_str()) { hosts::wait_fenced(client, volume, limit).await } else { Ok(()) }
        };
        waited.await.with_context(|| {
            format!("client {name} was revoked, but may still be connected to volume {volume}; see `addax volume show {volume}`")
        })?;
    }
    Ok(())
}

/// The state of a volume, as far as it decides whether the keys of one client can be rotated.
#[derive(Clone, Copy)]
struct Usage {
    /// Whether a ticket allows the client.
    is_attached: bool,
    /// Whether the engine has a replica in sync, runs on a ready node, and is not about to move.
    is_stable: bool,
    /// Whether the client is connected to that engine.
    is_connected: bool,
}

impl Usage {
    /// Reads how the host `nqn` uses a volume. The node `removed` may still be reported as ready.
    async fn of(client: &Client, volume: &str, nqn: &str, removed: &str) -> Result<Self> {
        let attachment = api::<VolumeAttachment>(client).get_opt(volume).await.map_err(api_error)?;
        let tickets = attachment.iter().flat_map(|found| found.spec.tickets.values());
        let is_attached = tickets.flat_map(|ticket| &ticket.parameters.allowed_hosts).any(|host| host_of(host) == nqn);
        let engine = api::<Engine>(client).get_opt(&engine_name(volume)).await.map_err(api_error)?;
        let connected = engine.and_then(|engine| engine.status).map(|status| status.connected_hosts);
        let is_connected = connected.is_some_and(|hosts| hosts.iter().any(|host| host == nqn));
        let found = api::<Volume>(client).get_opt(volume).await.map_err(api_error)?;
        let serving = found.and_then(|found| {
            let status = found.status?;
            let is_usable = matches!(status.robustness, Robustness::Healthy | Robustness::Degraded);
            (is_usable && status.endpoint.is_some() && status.current_node_id == found.spec.node_id)
                .then_some(status.current_node_id)
        });
        let node = match serving.filter(|node| !node.is_empty() && node != removed) {
            Some(node) => api::<Node>(client).get_opt(&node).await.map_err(api_error)?,
            None => None,
        };
        let status = node.and_then(|node| node.status);
        let is_stable = status.is_some_and(|status| condition::is_true(&status.conditions, CONDITION_READY));
        Ok(Self { is_attached, is_stable, is_connected })
    }

    /// Returns why a rotation must wait. The kernel removes a device if it reconnects before both sides have the new keys,
    /// so no reconnection may be due.
    fn obstacle(self) -> Option<&'static str> {
        match self {
            Self { is_attached: false, .. } | Self { is_stable: true, is_connected: true, .. } => None,
            Self { is_stable: false, .. } => Some("the volume is not being served by a ready node"),
            Self { is_connected: false, .. } => Some("the client is not connected to the volume"),
        }
    }
}

/// Rotates the keys of the clients after the removal of a node, except where that could fail their I/O. Lists the host keys
/// that the node may still know.
pub(super) async fn revoke_keys_of_node(client: &Client, node: &str) -> Result<()> {
    let members = list::<Member>(client).await?;
    let all = members.iter().flat_map(|member| member.spec.volumes.iter().map(move |grant| (member, grant)));
    let mut pending: Vec<_> = all.collect();
    let granted: BTreeSet<&String> = pending.iter().map(|&(_, (_, grant))| &grant.secret).collect();
    let deadline = Instant::now() + ROTATION_WAIT;
    while !pending.is_empty() {
        let is_last = Instant::now() >= deadline;
        for (member, (volume, grant)) in std::mem::take(&mut pending) {
            match Usage::of(client, volume, &host_nqn(member), node).await?.obstacle() {
                None => grants::rotate(client, &grant.secret).await?,
                Some(why) if is_last => eprintln!(
                    "node {node} may know the keys of client {} for volume {volume}, which were not rotated because {why}: run \
                     `addax host-secret rotate {}` when the client is connected and its service addax-connect is running",
                    member.short_name(),
                    grant.secret
                ),
                Some(_) => pending.push((member, (volume, grant))),
            }
        }
        if !pending.is_empty() {
            sleep(ROTATION_POLL_INTERVAL).await;
        }
    }
    for (secret, volumes) in
        super::host_secret::users(client).await?.iter().filter(|(secret, _)| !granted.contains(secret))
    {
        eprintln!(
            "node {node} may know the keys in Secret {secret}, which is used by the volumes {}: run `addax host-secret rotate \
             {secret}`, and give the new keys to the hosts that do not use `addax connect`",
            output::list(volumes)
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_not_rotated_while_a_reconnection_is_due() {
        for (is_stable, is_connected) in [(false, false), (false, true), (true, false), (true, true)] {
            assert_eq!(Usage { is_attached: false, is_stable, is_connected }.obstacle(), None);
            let obstacle = Usage { is_attached: true, is_stable, is_connected }.obstacle();
            assert_eq!(obstacle.is_none(), is_stable && is_connected);
        }
    }
}
