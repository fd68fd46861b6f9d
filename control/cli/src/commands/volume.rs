//! `addax volume create|set|ls|show|attach|detach|expand|verify|rm`: writes objects, and waits for what they cause. What is
//! done to a record by hand is in `recovery`, larger sizes are in `expand`, comparing copies is in `verify`, volumes
//! that begin as snapshots in `clone`.

use std::time::Duration;

use addax_api::recovery::{RecoveryAction, RecoveryOutcome};
use addax_api::volume::{CONDITION_DELETION_BLOCKED, Endpoint, Robustness, VolumeSource, VolumeState};
use addax_api::volume_attachment::{TICKET_CLI, Ticket, TicketType};
use addax_api::{Engine, Replica, Volume, VolumeAttachment, VolumeSpec, condition, name, nqn};
use addax_plan::model::predicates::attachment_obstacle;
use anyhow::{Context, Result, bail};
use clap::Subcommand;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Client, ResourceExt};

use super::connect::{self, Host, KeyStore};
use super::recovery::{self, Ask};
use super::tickets::{self, HostArgs};
use super::volume_options::Choices;
use super::{adopt, api, api_error, because, capacity, clone, events, expand, progress, setting, verify, wait_until};
use crate::output::{self, Format};

/// Bytes of the largest volume.
const SIZE_MAX: i64 = 64 << 40;

#[derive(Debug, Subcommand)]
pub enum VolumeVerb {
    /// Declare a volume and wait until its replicas are there.
    ///
    /// One that begins as a snapshot is there at once and shares with it what neither changes. Copies that the disks of
    /// the snapshot do not give are rebuilt when the volume is attached.
    #[command(after_help = "Example: addax volume create data --size 10GiB --replicas 3\n         \
                            addax volume create copy --from-snapshot before-upgrade\n         \
                            addax volume create apart --from-snapshot before-upgrade --full --timeout 3600")]
    Create {
        /// Name: lower-case letters, digits and '-', at most 52.
        name: String,
        /// Size, such as 10GiB: a multiple of 1 MiB, at most 64 TiB. Of a snapshot its own unless given, and no less.
        #[arg(
            long,
            value_parser = parse_volume_size,
            allow_hyphen_values = true,
            required_unless_present = "from_snapshot"
        )]
        size: Option<i64>,
        /// Snapshot of another volume that it begins as.
        #[arg(long, value_name = "SNAPSHOT")]
        from_snapshot: Option<String>,
        /// Copy all of the snapshot, to any disks: afterwards the volume does not need it.
        #[arg(long, requires = "from_snapshot")]
        full: bool,
        /// Number of copies, 1 to 20; what the setting default-replica-count says unless given.
        #[arg(long, allow_hyphen_values = true, value_parser = copies())]
        replicas: Option<u32>,
        /// Fewest copies that must have a write before it is acknowledged.
        #[arg(long, default_value_t = 1, allow_hyphen_values = true, value_parser = copies())]
        min_in_sync: u32,
        #[command(flatten)]
        choices: Choices,
        /// Acknowledge a write only when it is durable on all copies. It cannot be changed later.
        #[arg(long)]
        write_through: bool,
        /// Declare it even if there is no room yet, and do not wait for its copies.
        #[arg(long)]
        no_wait: bool,
        /// Seconds to wait for its copies.
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=604800))]
        timeout: u64,
    },
    /// Make a new volume that begins as what another one holds now: takes a snapshot and a volume from it.
    ///
    /// The volume may be detached or in use. The snapshot stays as long as it backs the new volume; with --full it
    /// goes when everything is copied.
    #[command(after_help = "Example: addax volume clone data copy\n\n\
                            Exit code 0: the new volume can be attached. 1: it cannot; the message says what is there.")]
    Clone {
        /// Name of the volume.
        source: String,
        /// Name of the new one: lower-case letters, digits and '-', at most 52.
        name: String,
        /// Number of copies, 1 to 20; as many as the volume has unless given.
        #[arg(long, allow_hyphen_values = true, value_parser = copies())]
        replicas: Option<u32>,
        /// Copy everything, to any disks, so that the new volume does not rest on the old one's.
        #[arg(long)]
        full: bool,
        /// Seconds to wait for the snapshot, and for the new volume.
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=604800))]
        timeout: u64,
    },
    /// Change the spec of a volume. Replicas are added, moved or removed afterwards; adding one needs an attached volume or offline
    /// rebuilding.
    #[command(after_help = "Example: addax volume set data --replicas 2 --data-locality best-effort")]
    Set {
        /// Name of the volume.
        name: String,
        /// Number of copies, 1 to 20.
        #[arg(long, allow_hyphen_values = true, value_parser = copies())]
        replicas: Option<u32>,
        #[command(flatten)]
        choices: Choices,
    },
    /// List volumes.
    #[command(after_help = "Example: addax volume ls -o yaml")]
    Ls,
    /// What has happened lately to a volume, its copies and its snapshots, the latest last.
    #[command(after_help = "Example: addax volume events data")]
    Events {
        /// Name of the volume.
        name: String,
        #[command(flatten)]
        args: events::EventsArgs,
    },
    /// Show one volume with its engine and replicas.
    #[command(after_help = "Example: addax volume show data")]
    Show {
        /// Name of the volume.
        name: String,
    },
    /// Attach a volume to a node, allow hosts to connect, and print their connect commands.
    ///
    /// Each host gets its own keys for bidirectional DH-HMAC-CHAP authentication, and keeps them until the volume is removed. For a
    /// local cluster, the keys are also saved in its directory under keys/, where addax-perf finds them.
    #[command(after_help = "Example: addax volume attach data --node node-1 --host-nqn \"$(cat /etc/nvme/hostnqn)\"")]
    Attach {
        /// Name of the volume.
        name: String,
        /// Node that serves it.
        #[arg(long)]
        node: String,
        #[command(flatten)]
        hosts: HostArgs,
        #[command(flatten)]
        keys: KeyStore,
        /// Seconds to wait.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Have another node serve an attached volume. Hosts that use multipath wait until they have connected there.
    #[command(after_help = "Example: addax volume move data --node node-2")]
    Move {
        /// Name of the volume.
        name: String,
        /// Node that is to serve it.
        #[arg(long)]
        node: String,
        #[command(flatten)]
        keys: KeyStore,
        /// Seconds to wait.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Detach a volume.
    #[command(after_help = "Example: addax volume detach data")]
    Detach {
        /// Name of the volume.
        name: String,
        /// Seconds to wait.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Expand a volume, attached or not. A volume never shrinks.
    ///
    /// The in-sync replicas are expanded; any other replica follows before it is rebuilt. Expand the file system on the volume with
    /// its own tools afterwards.
    #[command(after_help = "Example: addax volume expand data 20GiB\n\n\
                            Exit code 0: the volume has the new size. \
                            1: rejected, with nothing changed, or not done in time; the message says which.")]
    Expand {
        /// Name of the volume.
        name: String,
        /// The size that it is to have, such as 20GiB: a multiple of 1 MiB, at most 64 TiB.
        #[arg(value_parser = parse_volume_size, allow_hyphen_values = true)]
        size: i64,
        /// Seconds to wait.
        #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=86400))]
        timeout: u64,
    },
    /// Compare all copies of an attached volume with their checksums, and repair what is wrong.
    ///
    /// What a copy has wrong is written anew from one that is right. The volume may be in use. What reads have found
    /// damaged before is listed, too.
    #[command(after_help = "Example: addax volume verify data -o json\n\n\
                            Exit code 0: all copies hold what was written, perhaps after a repair. 1: something could \
                            not be repaired, or it was not done in time, and goes on; the message says which.")]
    Verify {
        /// Name of the volume.
        name: String,
        /// Most MiB of the volume in a second; 0 for as fast as its hosts hardly notice.
        #[arg(long, default_value_t = 0)]
        mib_per_second: u32,
        /// Seconds to wait.
        #[arg(long, default_value_t = 86400, value_parser = clap::value_parser!(u64).range(1..=2_592_000))]
        timeout: u64,
    },
    /// Have the volume's file systems give back what they do not use. They have to be mounted on the node where it is attached.
    #[command(after_help = "Example: addax volume trim data")]
    Trim {
        /// Name of the volume.
        name: String,
        /// Seconds to wait.
        #[arg(long, default_value_t = 1800)]
        timeout: u32,
    },
    /// Recreate volumes from the replicas on their disks, or turn an lvol of another system into a volume.
    ///
    /// The command lists the volumes that it finds among the orphans, and then recreates their Volume, Replica and Snapshot
    /// objects. It never deletes data. Without a name and without --all, it only lists them. Import the disks first.
    #[command(after_help = "Example: addax volume adopt\n         \
                            addax volume adopt --all\n         \
                            addax volume adopt data --lost data-r-1a2b3c4d\n         \
                            addax volume adopt legacy --lvol node-1/old/pvc-1234-r-5678\n\n\
                            Exit code 0: all requested volumes can be attached. 1: at least one was not adopted; the message says why.")]
    Adopt(adopt::AdoptArgs),
    /// Make one copy the volume although none that has every acknowledged write can be reached. Writes are lost.
    ///
    /// The other copies are set aside: they are not used, and kept until `purge-discarded`. Refused while a copy in sync can
    /// be reached, and while the volume is attached.
    #[command(after_help = "Example: addax volume force-open data --replica data-r-1a2b3c4d")]
    ForceOpen {
        /// Name of the volume.
        name: String,
        /// The copy; `addax volume show` lists them.
        #[arg(long)]
        replica: String,
        /// The volume's name once more, in place of typing it.
        #[arg(long, value_name = "NAME")]
        yes_i_lose_writes: Option<String>,
        /// Seconds to wait.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Rebuild the record of a volume from what its copies know, when it is gone or an old one.
    ///
    /// Every known copy is read; nothing is lost. Copies that will not come back are named by --lost: writes that only they
    /// have are lost, and they are set aside if they come back after all.
    #[command(after_help = "Example: addax volume recover data")]
    Recover {
        /// Name of the volume.
        name: String,
        /// A copy that is done without; may be repeated.
        #[arg(long, value_name = "REPLICA")]
        lost: Vec<String>,
        /// The volume's name once more, in place of typing it; only asked for with --lost.
        #[arg(long, value_name = "NAME")]
        yes_i_lose_writes: Option<String>,
        /// Seconds to wait.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Remove a copy that was set aside, with its data.
    #[command(after_help = "Example: addax volume purge-discarded data --replica data-r-1a2b3c4d")]
    PurgeQuarantined {
        /// Name of the volume.
        name: String,
        /// The copy; `addax volume show` lists those that were set aside.
        #[arg(long)]
        replica: String,
        /// The volume's name once more, in place of typing it.
        #[arg(long, value_name = "NAME")]
        yes_i_lose_data: Option<String>,
        /// Seconds to wait.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Remove a volume, its data and the keys that `attach` generated for it. It must be detached.
    #[command(after_help = "Example: addax volume rm data --yes")]
    Rm {
        /// Name of the volume.
        name: String,
        /// Do not ask.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        keys: KeyStore,
        /// Seconds to wait.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
}

/// Sizes that a volume can have.
fn parse_volume_size(text: &str) -> Result<i64, String> {
    let size = output::parse_size(text)?;
    if (addax_api::MIB..=SIZE_MAX).contains(&size) && size % addax_api::MIB == 0 {
        Ok(size)
    } else {
        Err("a multiple of 1 MiB, from 1 MiB to 64 TiB, is allowed".to_owned())
    }
}

/// Numbers of copies that a volume can have.
fn copies() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=20)
}

pub async fn run(client: &Client, verb: VolumeVerb, format: Format, quiet: bool) -> Result<()> {
    match verb {
        VolumeVerb::Create {
            name,
            size,
            from_snapshot,
            full,
            replicas,
            min_in_sync,
            choices,
            write_through,
            no_wait,
            timeout,
        } => {
            name::validate_volume_name(&name)?;
            let size = clone::size(client, from_snapshot.as_deref(), size).await?;
            let source = from_snapshot.map(|snapshot| VolumeSource { snapshot, full });
            let replicas = match replicas {
                Some(replicas) => replicas,
                None => setting::in_force(client).await?.default_replica_count,
            };
            let spec = VolumeSpec {
                source,
                number_of_replicas: replicas,
                min_in_sync,
                write_through,
                ..VolumeSpec::with_size(size)
            };
            let spec = choices.on(&spec)?;
            if min_in_sync > replicas {
                bail!("--min-in-sync {min_in_sync}: at most --replicas, which is {replicas}, is allowed");
            }
            if !no_wait {
                require_absent(client, &name).await?;
                capacity::require(client, &name, &spec).await?;
            }
            create(client, &name, spec).await?;
            adopt::warn_of_orphans(client, &name).await;
            if !no_wait {
                let bar = progress(quiet, format!("{name}: its {replicas} replicas are being made"));
                wait_created(client, &name, Duration::from_secs(timeout)).await?;
                bar.finish_and_clear();
            }
            print_one(client, &name, format).await
        }
        VolumeVerb::Clone { source, name, replicas, full, timeout } => {
            let limit = Duration::from_secs(timeout);
            let bar = progress(quiet, format!("{name}: being made from {source}"));
            clone::run(client, &source, &name, (replicas, full), limit).await?;
            bar.finish_and_clear();
            print_one(client, &name, format).await
        }
        VolumeVerb::Set { name, replicas, choices } => {
            choices.set(client, &name, replicas).await?;
            print_one(client, &name, format).await
        }
        VolumeVerb::Ls => {
            let list = api::<Volume>(client).list(&ListParams::default()).await.map_err(api_error)?;
            output::print(format, &HEADER, &list.items, row)
        }
        VolumeVerb::Events { name, args } => events::run(client, Some(&name), &args, format).await,
        VolumeVerb::Show { name } => show(client, &name, format).await,
        VolumeVerb::Attach { name, node, hosts, keys, timeout } => {
            request_attachment(client, &name, &node, &hosts).await?;
            let bar = progress(quiet, format!("{name}: being attached to {node}"));
            let (endpoint, hosts) = wait_attached(client, &name, &node, &keys, Duration::from_secs(timeout)).await?;
            bar.finish_and_clear();
            connect::print(client, &name, endpoint, hosts, format).await
        }
        VolumeVerb::Move { name, node, keys, timeout } => {
            request_move(client, &name, &node).await?;
            let bar = progress(quiet, format!("{name}: being moved to {node}"));
            let (endpoint, hosts) = wait_attached(client, &name, &node, &keys, Duration::from_secs(timeout)).await?;
            bar.finish_and_clear();
            connect::print(client, &name, endpoint, hosts, format).await
        }
        VolumeVerb::Detach { name, timeout } => {
            let bar = progress(quiet, format!("{name}: being detached"));
            detach(client, &name, Duration::from_secs(timeout)).await?;
            bar.finish_and_clear();
            Ok(())
        }
        VolumeVerb::Expand { name, size, timeout } => {
            let bar = progress(quiet, format!("{name}: to be {} large", output::bytes(size)));
            expand::run(client, &name, size, Duration::from_secs(timeout), &bar).await?;
            bar.finish_and_clear();
            print_one(client, &name, format).await
        }
        VolumeVerb::Trim { name, timeout } => {
            let _bar = progress(quiet, format!("{name}: it is being trimmed"));
            super::trim::run(client, &name, Duration::from_secs(timeout.into()), format).await
        }
        VolumeVerb::Verify { name, mib_per_second, timeout } => {
            let bar = progress(quiet, format!("{name}: its copies are compared"));
            verify::run(client, &name, mib_per_second, Duration::from_secs(timeout), format, &bar).await
        }
        VolumeVerb::Adopt(args) => adopt::run(client, args, format, quiet).await,
        VolumeVerb::ForceOpen { name, replica, yes_i_lose_writes, timeout } => {
            let ask = Ask { replica, ..ask(name, RecoveryAction::ForceOpen, timeout) };
            recovery::run(client, ask, yes_i_lose_writes, format, quiet).await
        }
        VolumeVerb::Recover { name, lost, yes_i_lose_writes, timeout } => {
            let ask = Ask { lost, ..ask(name, RecoveryAction::Recover, timeout) };
            recovery::run(client, ask, yes_i_lose_writes, format, quiet).await
        }
        VolumeVerb::PurgeQuarantined { name, replica, yes_i_lose_data, timeout } => {
            let ask = Ask { replica, ..ask(name, RecoveryAction::Purge, timeout) };
            recovery::run(client, ask, yes_i_lose_data, format, quiet).await
        }
        VolumeVerb::Rm { name, yes, keys, timeout } => {
            if !yes && !confirm(&name)? {
                bail!("{name}: not removed");
            }
            let bar = progress(quiet, format!("{name}: being removed with its data"));
            remove(client, &name, Duration::from_secs(timeout)).await?;
            bar.finish_and_clear();
            keys.remove(&name)
        }
    }
}

fn ask(volume: String, action: RecoveryAction, timeout: u64) -> Ask {
    Ask { volume, action, replica: String::new(), lost: Vec::new(), limit: Duration::from_secs(timeout) }
}

/// Refuses the name of a volume that exists.
pub(super) async fn require_absent(client: &Client, volume: &str) -> Result<()> {
    match api::<Volume>(client).get_opt(volume).await.map_err(api_error)? {
        None => Ok(()),
        Some(found) => bail!("volume {volume:?} already exists, with {}", output::bytes(found.spec.size)),
    }
}

/// Declares a volume.
pub async fn create(client: &Client, volume: &str, spec: VolumeSpec) -> Result<()> {
    let object = Volume::new(volume, spec);
    api::<Volume>(client).create(&PostParams::default(), &object).await.map_err(api_error)?;
    Ok(())
}

/// Waits until the volume can be attached; says why not when it cannot be placed.
pub async fn wait_created(client: &Client, volume: &str, limit: Duration) -> Result<()> {
    let mut reason = String::new();
    let volumes = api::<Volume>(client);
    let waited = wait_until(&volumes, volume, limit, "created", |found| {
        let status = found?.status.clone().unwrap_or_default();
        let scheduled = addax_api::condition::get(&status.conditions, addax_api::volume::CONDITION_SCHEDULED);
        // Its copies are being made, or have no place.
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
    let volumes = api::<Volume>(client);
    let found = volumes.get_opt(volume).await.map_err(api_error)?;
    let found = found.with_context(|| format!("volume {volume:?} does not exist"))?;
    require_node(client, node).await?;
    if found.metadata.deletion_timestamp.is_some() {
        bail!("volume {volume} is being removed");
    }
    if found.spec.frontend.is_local() && !hosts.host_nqn.is_empty() {
        bail!("--host-nqn: volume {volume} has a frontend for its node alone; hosts are allowed with frontend nvmf");
    }
    let at = found.spec.node_id.as_str();
    if !at.is_empty() && at != node && is_held(client, volume, TicketType::is_for_hosts).await? {
        bail!("volume {volume} is attached to {at}: move it, or detach it first, or attach it there");
    }
    tickets::put(client, &found, node, hosts).await
}

/// Waits until the node serves the volume, and returns the endpoint and the allowed hosts. Their key files are saved even after a
/// timeout, because the attachment may still complete.
pub async fn wait_attached(
    client: &Client,
    volume: &str,
    node: &str,
    keys: &KeyStore,
    limit: Duration,
) -> Result<(Endpoint, Vec<Host>)> {
    let endpoint = wait_served(client, volume, node, limit).await;
    let hosts = keys.refresh(client, volume).await;
    Ok((endpoint?, hosts?))
}

/// Whether a ticket of such a type wants the volume. Those of the system's own work go by themselves.
async fn is_held(client: &Client, volume: &str, by: fn(TicketType) -> bool) -> Result<bool> {
    let found = api::<VolumeAttachment>(client).get_opt(volume).await.map_err(api_error)?;
    Ok(found.is_some_and(|found| found.spec.tickets.values().any(|ticket| by(ticket.type_))))
}

async fn require_node(client: &Client, node: &str) -> Result<()> {
    match api::<addax_api::Node>(client).get_opt(node).await.map_err(api_error)? {
        Some(_) => Ok(()),
        None => bail!("node {node:?} does not exist"),
    }
}

/// Waits until a node serves the volume; where.
async fn wait_served(client: &Client, volume: &str, node: &str, limit: Duration) -> Result<Endpoint> {
    let waited = wait_until(&api::<Volume>(client), volume, limit, "attached", |found| {
        let status = found?.status.as_ref()?;
        status.endpoint.clone().filter(|_| status.state == VolumeState::Attached && status.current_node_id == node)
    })
    .await;
    let Err(error) = waited else { return waited };
    let attachment = api::<VolumeAttachment>(client).get_opt(volume).await.ok().flatten();
    let ticket = attachment.and_then(|found| found.status?.tickets.remove(TICKET_CLI));
    Err(because(error, ticket.as_ref().map(|ticket| ticket.message.as_str())))
}

/// Requests that another node serve the volume: the engine closes cleanly, and a new one opens the volume there.
async fn request_move(client: &Client, volume: &str, node: &str) -> Result<()> {
    require_node(client, node).await?;
    let attachment = tickets::get(client, volume).await?;
    let Some(ticket) = attachment.spec.tickets.get(TICKET_CLI) else {
        bail!("volume {volume} was not attached by 'addax volume attach': whoever attached it must move it");
    };
    let holds = |(id, other): &(&String, &Ticket)| !tickets::is_own(id) && other.node_id == ticket.node_id;
    if ticket.node_id != node
        && let Some((holder, _)) = attachment.spec.tickets.iter().find(holds)
    {
        bail!("volume {volume}: ticket {holder} holds it on {} as well", ticket.node_id);
    }
    tickets::move_to(client, &attachment, node).await
}

/// Takes this program's ticket away and waits until the volume is detached.
pub async fn detach(client: &Client, volume: &str, limit: Duration) -> Result<()> {
    let volumes = api::<Volume>(client);
    if volumes.get_opt(volume).await.map_err(api_error)?.is_none() {
        bail!("volume {volume:?} does not exist");
    }
    tickets::withdraw(client, volume).await?;
    let mut why = None;
    let waited = wait_until(&volumes, volume, limit, "detached", |found| {
        // One that was deleted while it was attached goes as soon as it is detached.
        let Some(found) = found else { return Some(()) };
        why = attachment_obstacle(found).map(str::to_owned);
        let status = found.status.as_ref()?;
        let is_detached = matches!(status.state, VolumeState::Detached | VolumeState::Creating | VolumeState::Deleting);
        (is_detached || status.maintenance).then_some(())
    })
    .await;
    let Err(error) = waited else { return Ok(()) };
    let tickets = tickets::get(client, volume).await.map(|found| found.spec.tickets).unwrap_or_default();
    let holder = tickets.iter().find(|(_, ticket)| ticket.type_.is_for_hosts()).map(|(id, ticket)| {
        format!(
            "ticket {id} holds it on node {}; {}",
            ticket.node_id,
            addax_plan::attachment::release(volume, id, ticket)
        )
    });
    Err(because(error, holder.or(why).as_deref()))
}

/// Deletes a detached volume and waits until it is gone.
pub async fn remove(client: &Client, volume: &str, limit: Duration) -> Result<()> {
    let volumes = api::<Volume>(client);
    let found = volumes.get_opt(volume).await.map_err(api_error)?;
    let found = found.with_context(|| format!("volume {volume:?} does not exist"))?;
    let state = found.status.as_ref().map(|s| s.state).unwrap_or_default();
    let is_attached = !found.spec.node_id.is_empty() || matches!(state, VolumeState::Attached | VolumeState::Attaching);
    if is_attached && is_held(client, volume, |type_| type_ != TicketType::Maintenance).await? {
        bail!(
            "volume {volume} is attached to {}: detach it first with `addax volume detach {volume}`",
            found.spec.node_id
        );
    }
    volumes.delete(volume, &DeleteParams::default()).await.map_err(api_error)?;
    let mut reason = None;
    let waited = wait_until(&volumes, volume, limit, "gone", |found| {
        let conditions = found.and_then(|found| found.status.as_ref()).map_or(&[][..], |status| &status.conditions);
        reason = condition::get(conditions, CONDITION_DELETION_BLOCKED).map(|blocked| blocked.message.clone());
        found.is_none().then_some(())
    });
    let waited = waited.await;
    waited.map_err(|error| because(error, reason.as_deref()))
}

fn confirm(volume: &str) -> Result<bool> {
    Ok(crate::commands::prompt(&format!("Remove volume {volume} and all its data? Type its name: "))? == volume)
}

const HEADER: [&str; 9] = ["name", "state", "robustness", "size", "used", "in sync", "rebuilding", "node", "endpoint"];

/// What it has, and what it is to have where that is more.
fn size(volume: &Volume) -> String {
    let wanted = volume.spec.size;
    match volume.status.as_ref().and_then(|status| status.config.as_ref()).map(|config| config.size) {
        Some(has) if has != wanted => format!("{} ({} wanted)", output::bytes(has), output::bytes(wanted)),
        _ => output::bytes(wanted),
    }
}

fn row(volume: &Volume) -> Vec<String> {
    let status = volume.status.clone().unwrap_or_default();
    let (in_sync, rebuilding) = status.config.as_ref().map_or((0, 0), |c| (c.in_sync.len(), c.rebuilding.len()));
    let place = |e: &Endpoint| if e.path.is_empty() { format!("{}:{}", e.traddr, e.trsvcid) } else { e.path.clone() };
    let endpoint = status.endpoint.as_ref().map(place).unwrap_or_default();
    vec![
        volume.name_any(),
        if status.maintenance { "maintenance" } else { status.state.as_str() }.to_owned(),
        status.robustness.as_str().to_owned(),
        size(volume),
        output::bytes(status.used_bytes),
        format!("{in_sync}/{}", volume.spec.number_of_replicas),
        rebuilding.to_string(),
        status.current_node_id.clone(),
        endpoint,
    ]
}

async fn print_one(client: &Client, volume: &str, format: Format) -> Result<()> {
    print_some(client, &[volume], format).await
}

pub(super) async fn print_some(client: &Client, volumes: &[&str], format: Format) -> Result<()> {
    let mut found = Vec::new();
    for volume in volumes {
        found.push(api::<Volume>(client).get(volume).await.map_err(api_error)?);
    }
    output::print(format, &HEADER, &found, row)
}

async fn show(client: &Client, volume: &str, format: Format) -> Result<()> {
    let found = api::<Volume>(client).get_opt(volume).await.map_err(api_error)?;
    let found = found.with_context(|| format!("volume {volume:?} does not exist"))?;
    if format != Format::Table {
        return output::print(format, &HEADER, &[found], row);
    }
    output::print(format, &HEADER, std::slice::from_ref(&found), row)?;
    let status = found.status.clone().unwrap_or_default();
    if let Some(config) = &status.config {
        println!(
            "\nrecord: epoch {}, configuration {}, in sync {:?}, rebuilding {:?}, {}",
            config.epoch,
            config.config_number,
            config.in_sync,
            config.rebuilding,
            if config.clean { "closed cleanly" } else { "open" }
        );
    }
    if let Some(source) = &found.spec.source {
        println!("began as snapshot {}", output::printable(&source.snapshot));
    }
    if let Some(reason) = status.consistency_reason {
        println!("consistency: bestEffort, since {}", reason.explanation());
    }
    let attachment = tickets::get(client, volume).await?;
    let hosts = tickets::allowed(&found.spec, &attachment, &found.spec.node_id);
    // A local frontend takes effect only at the next attachment.
    let is_nvmf = status.endpoint.as_ref().map_or(!found.spec.frontend.is_local(), |endpoint| endpoint.path.is_empty());
    for (host, secret) in hosts.iter().filter(|_| is_nvmf) {
        match secret {
            Some(secret) => println!(
                "{}",
                output::printable(&format!("host {host} authenticates with the keys of Secret {secret}"))
            ),
            None => println!("warning: {}", connect::unauthenticated(host)),
        }
    }
    for account in &status.recoveries {
        let outcome = if account.outcome == RecoveryOutcome::Done { "done" } else { "rejected" };
        let (action, by, at) = (account.action.as_str(), &account.requested_by, account.at.0);
        println!("{}", output::printable(&format!("{action} {outcome} at {at} for {by}: {}", account.message)));
    }
    for aside in &status.quarantined {
        let going = if aside.purging { ", being purged" } else { "" };
        println!(
            "{}",
            output::printable(&format!("set aside at {} by {}: {}{going}", aside.at.0, aside.by, aside.replica))
        );
    }
    let engine = api::<Engine>(client).get_opt(&name::engine_name(volume)).await.map_err(api_error)?;
    let modes = engine.and_then(|e| e.status).map(|s| s.replica_modes).unwrap_or_default();
    let of_volume = ListParams::default().labels(&format!("{}={volume}", addax_api::LABEL_VOLUME));
    let replicas = api::<Replica>(client).list(&of_volume).await.map_err(api_error)?;
    println!();
    output::print(
        format,
        &["replica", "node", "disk", "state", "mode", "progress", "used", "nqn"],
        &replicas.items,
        |replica| {
            let mode = modes.get(&replica.name_any());
            vec![
                replica.name_any(),
                replica.spec.node_id.clone(),
                replica.spec.disk_id.clone(),
                replica.status.as_ref().map(|s| s.current_state.as_str()).unwrap_or_default().to_owned(),
                mode.map(|m| format!("{:?}", m.mode)).unwrap_or_default(),
                mode.and_then(|m| m.progress_percent).map(|p| format!("{p} %")).unwrap_or_default(),
                output::bytes(replica.status.as_ref().map_or(0, |status| status.used_bytes())),
                nqn::replica_nqn(&replica.name_any()),
            ]
        },
    )?;
    for condition in &status.conditions {
        println!("{}: {:?} ({}) {}", condition.type_, condition.status, condition.reason, condition.message);
    }
    for replica in &replicas.items {
        let conditions = replica.status.as_ref().map_or(&[][..], |status| &status.conditions);
        if let Some(blocked) = condition::get(conditions, addax_api::replica::CONDITION_DELETION_BLOCKED) {
            println!("deletion of replica {} is blocked ({}): {}", replica.name_any(), blocked.reason, blocked.message);
        }
    }
    Ok(())
}

/// Whether a volume has all its copies.
pub fn is_healthy(volume: &Volume) -> bool {
    volume.status.as_ref().is_some_and(|s| s.robustness == Robustness::Healthy)
}
