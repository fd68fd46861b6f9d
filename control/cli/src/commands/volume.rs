//! `addax volume create|set|ls|show|attach|detach|expand|verify|rm`: updates API objects and waits for the result. The
//! modules `recovery`, `expand`, `verify`, `clone` and `restore` implement the corresponding subcommands.

use std::time::Duration;

use addax_api::access::Transport;
use addax_api::paths::HostListener;
use addax_api::recovery::{RecoveryAction, RecoveryOutcome};
use addax_api::restore::{ImportSource, Standby};
use addax_api::volume::{
    CONDITION_ENGINE_READY, Endpoint, REASON_UNSUPPORTED, Robustness, VolumeSource, VolumeState, VolumeStatus,
};
use addax_api::volume_attachment::{TICKET_CLI, Ticket};
use addax_api::{Engine, Replica, Volume, VolumeAttachment, VolumeSpec, condition, name, nqn};
use addax_client::settings_in_force;
use addax_client::volume::{request_attachment, require_node, wait_created};
use addax_host::linux::plain_mount::{find_mount, grows_only_unmounted};
use addax_plan::model::predicates::attachment_obstacle;
use anyhow::{Result, bail};
use clap::Subcommand;
use kube::api::{ListParams, PostParams};
use kube::{Client, ResourceExt};
use tokio::time::Instant;

use super::instructions::{self, Host, KeyStore};
use super::limit::Work;
use super::loading;
use super::recovery::{self, RecoveryParams};
use super::restore::{self, RestoreArgs, Source};
use super::tickets::{self, HostArgs};
use super::volume_options::VolumeOptions;
use super::wait::{STALL_SECONDS, WaitArgs};
use super::{adopt, api, api_error, capacity, clone, events, existing, expand, list, verify, wait_until, with_reason};
use crate::claims::{self, NamespaceFilter};
use crate::context::Context;
use crate::output::{self, Format};

pub(super) fn parse_sector_size(text: &str) -> Result<u32, &'static str> {
    text.parse().ok().filter(|size| addax_api::volume::SECTOR_SIZES.contains(size)).ok_or("must be 512 or 4096")
}

/// Warns if `--sector-size` overrides the `recorded` size. `source` says what records it, such as "its backup has".
pub(super) fn warn_of_sector_size(volume: &str, chosen: u32, source: &str, recorded: u32) {
    if chosen != recorded {
        eprintln!(
            "warning: volume {volume} gets {chosen}-byte sectors, but {source} {recorded}-byte sectors; hosts may be unable \
             to use the data"
        );
    }
}

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume and wait until its replicas are ready.
    ///
    /// A volume created from a snapshot is available immediately and shares unchanged data with the snapshot. Replicas
    /// that cannot be cloned on the snapshot's disks are rebuilt when the volume is attached.
    ///
    /// A volume created from a backup can be attached when the restore is complete, or with --instant at once. The
    /// backup of an encrypted Longhorn volume is restored as it is, so the new volume holds a LUKS image.
    #[command(after_help = "Example: addax volume create data --size 10GiB --replicas 3\n         \
                            addax volume create copy --from-snapshot before-upgrade\n         \
                            addax volume create apart --from-snapshot before-upgrade --full --timeout 3600\n         \
                            addax volume create restored --from-backup nightly-1 --instant\n         \
                            addax volume create moved --import nbd://192.0.2.7/disk\n         \
                            addax volume create moved --import file:///dev/vg0/data --import-node node-1\n         \
                            addax volume create moved --import 'lvol:///dev/sdb?name=pvc-1234' --import-node node-1")]
    Create {
        /// Name of the volume: up to 52 lower-case letters, digits and '-'.
        name: String,
        /// Size of the volume, such as 10GiB: a multiple of 1 MiB, up to 64 TiB. With --from-snapshot, --from-backup or
        /// --import, the size of the source is the default and the minimum.
        #[arg(
            long,
            value_parser = addax_client::text::parse_volume_size,
            allow_hyphen_values = true,
            required_unless_present_any = ["from_snapshot", "from_backup", "backing_image", "import"]
        )]
        size: Option<i64>,
        /// Start with the contents of this backing image, whose size is the default and the minimum. The sector size
        /// defaults to 512 if the image was imported from a file. With --from-backup, the default is the backup's image,
        /// and an image that does not exist is restored under this name.
        #[arg(long, value_name = "IMAGE", conflicts_with = "from_snapshot")]
        backing_image: Option<String>,
        /// Create the volume from this snapshot of another volume.
        #[arg(long, value_name = "SNAPSHOT")]
        from_snapshot: Option<String>,
        /// Create a full clone, which can be placed on any disks and does not depend on the snapshot once the data is
        /// copied.
        #[arg(long, requires = "from_snapshot")]
        full: bool,
        /// Restore this backup to the new volume. The value is NAME, VOLUME/NAME, NAMESPACE/CLAIM/NAME, or the URL of a
        /// backup in a registered target. The NAME latest selects the newest backup.
        #[arg(long, value_name = "BACKUP", conflicts_with = "from_snapshot")]
        from_backup: Option<String>,
        /// Create a standby volume, which applies each new backup of the same volume until `addax volume activate`.
        #[arg(long, requires = "from_backup")]
        standby: bool,
        /// Return as soon as the volume can be attached, and copy the backup in while hosts use the volume.
        #[arg(long, requires = "from_backup", conflicts_with = "standby")]
        instant: bool,
        /// Copy a raw disk in while hosts use the volume: nbd://HOST[:PORT][/EXPORT], nbd+unix:///[EXPORT]?socket=PATH,
        /// file:///PATH for a file or a block device, or lvol:///PATH?name=LVOL for an lvol on a disk of SPDK, Longhorn v2 or
        /// Mayastor. Nothing may write to the source until the load ends.
        #[arg(long, value_name = "URL", conflicts_with_all = ["from_snapshot", "from_backup", "backing_image"])]
        import: Option<String>,
        /// The node that has the file or the socket of --import. Only this node can serve the volume until the load ends.
        #[arg(long, value_name = "NODE", requires = "import")]
        import_node: Option<String>,
        /// Number of replicas, 1 to 20. Defaults to that of the snapshot's volume, or else to the setting default-replica-count.
        #[arg(long, allow_hyphen_values = true, value_parser = replica_count_parser())]
        replicas: Option<u32>,
        /// Minimum number of replicas that must have a write before it is acknowledged.
        #[arg(long, default_value_t = 1, allow_hyphen_values = true, value_parser = replica_count_parser(), help_heading = "Data protection")]
        min_in_sync: u32,
        #[command(flatten)]
        choices: VolumeOptions,
        /// Acknowledge a write only when it is durable on all replicas. Cannot be changed later.
        #[arg(long, help_heading = "Data protection")]
        write_through: bool,
        /// Logical sector size: 512 or 4096. Defaults to that of the snapshot, backup, backing image or lvol, to 512 with
        /// another --import, or else to 4096. Cannot be changed later.
        #[arg(long, value_name = "BYTES", value_parser = parse_sector_size)]
        sector_size: Option<u32>,
        /// Create the volume even if there is not enough space yet, and do not wait for its replicas.
        #[arg(long)]
        no_wait: bool,
        /// Maximum time to wait for the replicas, in seconds. By default, the command fails only after 60 seconds without
        /// progress, or after 600 with --backing-image.
        /// With --from-backup, it is also the maximum time to wait without progress of the restore, which defaults to 600.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=604800))]
        timeout: Option<u64>,
    },
    /// Replace the contents of a detached volume with a backup.
    ///
    /// If the restore fails or is cancelled, the volume returns to its earlier contents.
    #[command(after_help = "Example: addax volume restore data --from-backup nightly-1 --yes\n         \
                            addax volume restore data --cancel")]
    Restore(RestoreArgs),
    /// Give up the source of a volume that is still loading. The data that cannot be read is lost.
    ///
    /// Use this only if the backup or the imported disk cannot be repaired. The load first copies all readable data. The
    /// rest then reads as zeroes, and everything that hosts have written is kept. The command lists what may be lost,
    /// and asks first.
    #[command(after_help = "Example: addax volume abandon-source data")]
    AbandonSource {
        /// Name of the volume.
        name: String,
        /// Lose all remaining data immediately, even if it may be readable, for example if the credentials are lost.
        #[arg(long)]
        force: bool,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Choose the volume that a standby volume follows, when several volumes have had the same name.
    ///
    /// The standby volume applies the newest backup of the volume that made the given backup. It ignores the other
    /// volumes that have backups under the same name now. A requested activation then continues.
    #[command(after_help = "Example: addax volume follow data --backup after-failover")]
    Follow {
        /// Name of the standby volume.
        name: String,
        /// Name or URL of any backup of the volume to follow.
        #[arg(long)]
        backup: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Apply the newest backup to a standby volume and turn it into a regular volume.
    #[command(after_help = "Example: addax volume activate data")]
    Activate {
        /// Name of the standby volume.
        name: String,
        /// Do not read the backup target. The volume keeps the last backup that was applied completely, even if a newer
        /// one exists.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Clone a volume by taking a snapshot and creating a new volume from it.
    ///
    /// The source volume can be detached or in use. The snapshot is kept as long as it backs the new volume. With
    /// --full, it is deleted once all data is copied.
    #[command(
        after_help = "Example: addax volume clone data copy\n\nExits with 0 when the new volume can be attached. Otherwise \
     exits with 1 and reports what was left behind."
    )]
    Clone {
        /// Name of the source volume.
        source: String,
        /// Name of the new volume: up to 52 lower-case letters, digits and '-'.
        name: String,
        /// Number of replicas, 1 to 20. Defaults to that of the source volume.
        #[arg(long, allow_hyphen_values = true, value_parser = replica_count_parser())]
        replicas: Option<u32>,
        /// Create a full clone, which can be placed on any disks and does not depend on the source volume.
        #[arg(long)]
        full: bool,
        /// Maximum time to wait for the snapshot, and then for the new volume, in seconds.
        /// By default, the command fails only after 60 seconds without progress.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=604800))]
        timeout: Option<u64>,
    },
    /// Change the spec of a volume. Addax then adds, moves or removes replicas as needed. It adds a replica only if the
    /// volume is attached or offline rebuilding is enabled.
    #[command(after_help = "Example: addax volume set data --replicas 2 --data-locality best-effort")]
    Set {
        /// Name of the volume.
        name: String,
        /// Number of replicas, 1 to 20.
        #[arg(long, allow_hyphen_values = true, value_parser = replica_count_parser())]
        replicas: Option<u32>,
        /// Minimum number of replicas that must have a write before it is acknowledged, at most the number of in-sync
        /// replicas. Lower it to resume a volume that waits for lost replicas.
        #[arg(long, allow_hyphen_values = true, value_parser = replica_count_parser(), help_heading = "Data protection")]
        min_in_sync: Option<u32>,
        /// Seconds to wait until a change of --min-in-sync has taken effect.
        #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=604800))]
        timeout: u64,
        #[command(flatten)]
        source: loading::ImportArgs,
        #[command(flatten)]
        choices: VolumeOptions,
    },
    /// Write the contents of an attached or detached volume to a raw or qcow2 file.
    ///
    /// The command reads a temporary snapshot, and must be able to connect to the agent of one of the replicas.
    #[command(after_help = "Example: addax volume export data --to data.qcow2")]
    Export(super::export::ExportArgs),
    /// Print the libvirt disk definition of a volume.
    ///
    /// The disk is the block device that `addax connect` creates, which has the same path on every host. The volume must have
    /// the frontend nvmf or rdma.
    #[command(after_help = "Example: addax volume libvirt-xml data --target vdb >disk.xml")]
    LibvirtXml(super::libvirt::LibvirtArgs),
    /// List volumes.
    #[command(after_help = "Example: addax volume ls --namespace shop --watch")]
    Ls(NamespaceFilter),
    /// List recent events of a volume and its replicas, snapshots and backups, oldest first.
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
        /// Node on which the volume's engine runs.
        #[arg(long)]
        node: String,
        #[command(flatten)]
        hosts: HostArgs,
        #[command(flatten)]
        keys: KeyStore,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Move an attached volume to another node. Hosts that use multipath pause I/O until they have connected to that
    /// node.
    ///
    /// A client of the frontends nbd and ublk cannot follow the volume, so the command asks for confirmation while one is
    /// connected. Without a terminal, it fails instead.
    #[command(after_help = "Example: addax volume move data --node node-2")]
    Move {
        /// Name of the volume.
        name: String,
        /// Destination node.
        #[arg(long)]
        node: String,
        /// Move the volume even if a client on the current node, or a host without NVMe multipath, uses it. Their I/O fails.
        #[arg(long, visible_alias = "force")]
        yes: bool,
        #[command(flatten)]
        keys: KeyStore,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Move one replica of an attached or detached volume to another disk, without reducing redundancy.
    ///
    /// Addax rebuilds a replacement with the volume's snapshots, and then removes the replica. The volume can stay in use.
    #[command(
        after_help = "Example: addax volume move-replica data data-r-1a2b3c4d --to node-2/ssd\n\nExits with 0 when the replica \
     has been replaced. After a timeout, exits with 1 and prints the reason; the move continues."
    )]
    MoveReplica(super::move_replica::MoveReplicaArgs),
    /// Detach a volume.
    ///
    /// The command asks for confirmation while a host is connected, or is denied after a power loss. Without a terminal,
    /// it fails instead.
    #[command(after_help = "Example: addax volume detach data")]
    Detach {
        /// Name of the volume.
        name: String,
        /// Also detach the volume from pods and NFS clients. The I/O of the pods fails, so that they can stop, and writes
        /// that they have not synced are lost.
        #[arg(long)]
        force: bool,
        /// Skip the confirmation prompt. The I/O of connected hosts fails.
        #[arg(long)]
        yes: bool,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Expand an attached or detached volume. Volumes cannot shrink.
    ///
    /// In-sync replicas are expanded immediately, and other replicas before they are rebuilt. A file system of
    /// `addax mount` or of the volume plugin grows by itself. Expand any other one afterwards with its own tools.
    #[command(
        visible_alias = "resize",
        after_help = "Example: addax volume expand data 20GiB\n\nExits with 0 when the volume has the new size, and with 1 \
     if the request timed out or was rejected without any change."
    )]
    Expand {
        /// Name of the volume.
        name: String,
        /// New size, such as 20GiB: a multiple of 1 MiB, up to 64 TiB.
        #[arg(value_parser = addax_client::text::parse_volume_size, allow_hyphen_values = true)]
        size: i64,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=86400))]
        timeout: u64,
    },
    /// Make a linked clone independent of its source snapshot.
    ///
    /// Each replica copies the data that it shares with the snapshot. The volume can stay in use, remains thin, and
    /// keeps its own snapshots. Copying continues in the background if the command times out or is interrupted.
    #[command(after_help = "Example: addax volume flatten test")]
    Flatten {
        /// Name of the volume.
        name: String,
        /// Stop flattening. Replicas keep the data that they have copied.
        #[arg(long)]
        cancel: bool,
        /// Maximum time to wait, in seconds.
        /// By default, the command fails only after 3600 seconds without progress.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=86400))]
        timeout: Option<u64>,
    },
    /// Verify all replicas and snapshots of a volume against their checksums, and repair corrupted data.
    ///
    /// Corrupted blocks are rewritten from an intact replica. The volume can stay in use. `addax volume show` also
    /// lists earlier repairs.
    #[command(
        after_help = "Example: addax volume verify data -o json\n\nExits with 0 if all replicas are intact or were repaired, \
     and with 1 if data could not be repaired or the timeout expired. After a timeout, the verification \
     continues."
    )]
    Verify {
        /// Name of the volume.
        name: String,
        /// Rate limit, in MiB of the volume per second. With 0, the rate adapts to keep the impact on host I/O low.
        #[arg(long, default_value_t = 0)]
        mib_per_second: u32,
        /// Maximum time to wait, in seconds.
        /// By default, the command fails only after 86400 seconds without progress.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=2_592_000))]
        timeout: Option<u64>,
    },
    /// Removed in version 0.3.
    #[command(hide = true, alias = "unshare")]
    Share(super::share::RemovedArgs),
    /// Let the next mount format a volume that may hold data, but has no recognized file system. That data is lost.
    #[command(after_help = "Example: addax volume allow-format data")]
    AllowFormat {
        /// Name of the volume.
        name: String,
        /// Skip the confirmation prompt. The value must be the name of the volume.
        #[arg(long, value_name = "NAME")]
        yes_i_lose_data: Option<String>,
        /// Withdraw the permission.
        #[arg(long, conflicts_with = "yes_i_lose_data")]
        cancel: bool,
    },
    /// Trim the volume's file systems to release unused space. They must be mounted on the node to which the volume is
    /// attached.
    #[command(after_help = "Example: addax volume trim data")]
    Trim {
        /// Name of the volume.
        name: String,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 1800)]
        timeout: u32,
    },
    /// Recreate volumes from the replicas on their disks, or turn an lvol of another system into a volume.
    ///
    /// The command lists the volumes that it finds among the orphans, and then recreates their Volume, Replica and Snapshot
    /// objects. It never deletes data. Without a name and without --all, it only lists them. Import the disks first.
    #[command(
        after_help = "Example: addax volume adopt\n         addax volume adopt --all\n         addax volume adopt --all --lost-node node-1\n         addax volume adopt data \
     --lost data-r-1a2b3c4d\n         addax volume adopt recovered --lvol node-1/ssd/data-r-1a2b3c4d\n\nExits \
     with 0 when all requested volumes can be attached. Otherwise exits with 1 and prints the reason."
    )]
    Adopt(adopt::AdoptArgs),
    /// Recover a volume from an out-of-sync replica when no in-sync replica is reachable. Writes that this replica
    /// missed are lost.
    ///
    /// The other replicas are quarantined: they are no longer used, but are kept until you run `purge-quarantined`. The
    /// command is rejected if an in-sync replica is reachable or the volume is attached.
    #[command(after_help = "Example: addax volume force-open data --replica data-r-1a2b3c4d")]
    ForceOpen {
        /// Name of the volume.
        name: String,
        /// Replica to recover from, as listed by `addax volume show`.
        #[arg(long)]
        replica: String,
        /// In-sync replica to treat as unreachable, because it is running but no engine can use it. May be repeated.
        #[arg(long, value_name = "REPLICA")]
        lost: Vec<String>,
        /// Accept a replica that an unfinished rebuild may have left with a mixture of old and new data.
        #[arg(long)]
        allow_inconsistent: bool,
        /// Skip the confirmation prompt. The value must be the name of the volume.
        #[arg(long, value_name = "NAME")]
        yes_i_lose_writes: Option<String>,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Rebuild a volume's missing or stale membership record from the metadata on its replicas.
    ///
    /// Every known replica is read, so no data is lost. Use --lost or --lost-node to exclude permanently lost replicas. Writes that
    /// only they have are lost, and they are quarantined if they reappear.
    #[command(after_help = "Example: addax volume recover data\n         addax volume recover --all --lost-node \
     node-1,node-2\n\nExits with 0 when all requested volumes were recovered. Otherwise exits with 1 and prints the reason.")]
    Recover(recovery::RecoverArgs),
    /// Delete a quarantined replica and its data.
    #[command(after_help = "Example: addax volume purge-quarantined data --replica data-r-1a2b3c4d")]
    PurgeQuarantined {
        /// Name of the volume.
        name: String,
        /// Quarantined replica to delete, as listed by `addax volume show`.
        #[arg(long)]
        replica: String,
        /// Skip the confirmation prompt. The value must be the name of the volume.
        #[arg(long, value_name = "NAME")]
        yes_i_lose_data: Option<String>,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 60)]
        timeout: u64,
    },
    /// Cancel the pending deletion of a detached volume.
    ///
    /// Kubernetes cannot withdraw a deletion, so the command removes the volume's objects, leaves its data and snapshots on the
    /// disks, and adopts them. If a GitOps tool has pruned the volume, restore its manifest first, or the tool deletes it again.
    #[command(after_help = "Example: addax volume keep data")]
    Keep {
        /// Name of the volume.
        name: String,
        /// Maximum time to wait for each step, in seconds.
        #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=86400))]
        timeout: u64,
    },
    /// Move a detached volume and its snapshots to the trash, and delete the keys that `attach` generated for it.
    ///
    /// The command also confirms a pending deletion. `addax trash restore` brings the volume back until its retention
    /// ends, or until its disks need the space. Backups are kept.
    #[command(after_help = "Example: addax volume rm data\n         addax volume rm data --erase --yes")]
    Rm {
        /// Name of the volume.
        name: String,
        /// Erase the data permanently, instead of moving it to the trash.
        #[arg(long)]
        erase: bool,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        keys: KeyStore,
        /// Maximum time to wait, in seconds.
        /// By default, the command fails only after 60 seconds without progress.
        #[arg(long)]
        timeout: Option<u64>,
    },
}

/// Parser for a replica count.
fn replica_count_parser() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=20)
}

/// Runs a subcommand.
pub async fn run(cx: &Context, command: VolumeCommand) -> Result<()> {
    let client = &cx.client;
    match command {
        VolumeCommand::Create {
            name,
            mut size,
            mut backing_image,
            from_snapshot,
            full,
            from_backup,
            standby,
            instant,
            import,
            import_node,
            replicas,
            min_in_sync,
            choices,
            write_through,
            mut sector_size,
            no_wait,
            timeout,
        } => {
            name::validate_volume_name(&name)?;
            let from_snapshot = clone::source(client, from_snapshot).await?;
            let import_from: Option<Box<ImportSource>> = match import {
                Some(url) => Some(Box::new(loading::import_source(client, url, import_node).await?)),
                None => None,
            };
            let mut default_timeout = 60;
            if let (Some(image), None) = (&backing_image, &from_backup) {
                let (bytes, inherited) = super::backing_image::geometry(cx, image, size, sector_size).await?;
                size = Some(bytes);
                // The image may have to be copied to the disks of the replicas first.
                default_timeout = STALL_SECONDS;
                sector_size = Some(inherited);
            }
            let (size, from_backup) = match from_backup {
                Some(backup) => {
                    let backup = Source::find(cx, &backup, None).await?;
                    if instant && backup.is_corrupt {
                        bail!("{}", addax_api::backup::instant_restore_rejection(&backup.from.backup));
                    }
                    let chosen = *sector_size.get_or_insert(backup.sector_size);
                    warn_of_sector_size(&name, chosen, "its backup has", backup.sector_size);
                    backing_image.get_or_insert_with(|| backup.backing_image.clone());
                    (backup.size(size)?, Some(backup.from))
                }
                // The backup controller raises the size to that of the source.
                None if import_from.is_some() => (size.unwrap_or(addax_api::MIB), None),
                None => (clone::size(client, from_snapshot.as_deref(), size).await?, None),
            };
            let original = clone::original(client, from_snapshot.as_deref()).await?;
            let sector_size = match import_from {
                // Without a sector size, the replicas are created only when the size of the source is known.
                Some(_) => sector_size.unwrap_or_default(),
                None => clone::sector_size(original.as_ref(), sector_size)?,
            };
            let is_imported = import_from.is_some();
            let is_restored = is_imported || from_backup.is_some();
            let source = from_snapshot.map(|snapshot| VolumeSource { snapshot, full });
            let replicas = match replicas.or(original.map(|original| original.spec.number_of_replicas)) {
                Some(replicas) => replicas,
                None => settings_in_force(client).await?.default_replica_count,
            };
            let spec = VolumeSpec {
                source,
                backing_image: backing_image.unwrap_or_default(),
                from_backup,
                instant_restore: instant,
                import_from,
                standby: standby.then_some(Standby::Follow),
                number_of_replicas: replicas,
                min_in_sync,
                write_through,
                sector_size,
                ..VolumeSpec::with_size(size)
            };
            let spec = choices.on(&spec)?;
            if min_in_sync > replicas {
                bail!("--min-in-sync {min_in_sync}: must not exceed --replicas, which is {replicas}");
            }
            if !no_wait {
                require_absent(client, &name).await?;
                capacity::require(client, &name, &spec).await?;
            }
            // The replicas are created only after the image is restored, which can take any amount of time.
            let restores_image = is_restored && !spec.backing_image.is_empty();
            create(client, &name, spec).await?;
            adopt::warn_of_orphans(client, &name).await;
            if !no_wait && !restores_image && !is_imported {
                let bar = cx.progress(format!("{name}: creating {replicas} replicas"));
                wait_created(client, &name, Work::Volume(&name).limit(timeout, default_timeout)).await?;
                bar.finish_and_clear();
            }
            if !no_wait && is_restored {
                let limit = Duration::from_secs(timeout.unwrap_or(if is_imported { 60 } else { STALL_SECONDS }));
                restore::wait_restored(cx, &name, if is_imported { "importing" } else { "restoring" }, limit).await?;
            }
            print_one(cx, &name).await
        }
        VolumeCommand::Restore(args) => restore::run(cx, args).await,
        VolumeCommand::AbandonSource { name, force, yes, wait } => {
            loading::abandon(cx, &name, force, yes, &wait).await?;
            print_one(cx, &name).await
        }
        VolumeCommand::Follow { name, backup, wait } => restore::choose_source(cx, &name, &backup, &wait).await,
        VolumeCommand::Activate { name, force, wait } => restore::activate(cx, &name, force, &wait).await,
        VolumeCommand::Clone { source, name, replicas, full, timeout } => {
            let limit = Work::Volume(&name).limit(timeout, 60);
            let bar = cx.progress(format!("{name}: cloning from {source}"));
            clone::run(client, &source, &name, (replicas, full), limit).await?;
            bar.finish_and_clear();
            print_one(cx, &name).await
        }
        VolumeCommand::Set { name, replicas, min_in_sync, timeout, source, choices } => {
            let import_from = source.patch(client, &name).await?;
            let changed = choices.set(client, &name, replicas, min_in_sync, import_from).await?;
            if min_in_sync.is_some() {
                super::min_in_sync::wait(cx, &changed, Duration::from_secs(timeout)).await?;
            }
            print_one(cx, &name).await
        }
        VolumeCommand::Export(args) => {
            crate::full::require("exporting a volume")?;
            super::export::run(cx, &args).await
        }
        VolumeCommand::LibvirtXml(args) => super::libvirt::run(cx, &args).await,
        VolumeCommand::Ls(filter) => {
            let mut volumes = list::<Volume>(client).await?;
            volumes.retain(|volume| filter.matches(volume.claim()));
            cx.print(&HEADER, &volumes, row)
        }
        VolumeCommand::Events { name, args } => events::run(cx, Some(&name), &args).await,
        VolumeCommand::Show { name } => show(cx, &name).await,
        VolumeCommand::Attach { name, node, hosts, keys, timeout } => {
            request_attachment(client, &name, &node, &hosts).await?;
            let bar = cx.progress(format!("{name}: attaching to {node}"));
            let (endpoint, hosts) = wait_attached(client, &name, &node, &keys, Duration::from_secs(timeout)).await?;
            bar.finish_and_clear();
            instructions::print(cx, &name, endpoint, hosts).await
        }
        VolumeCommand::Move { name, node, yes, keys, timeout } => {
            request_move(client, &name, &node, yes).await?;
            let bar = cx.progress(format!("{name}: moving to {node}"));
            let (endpoint, hosts) = wait_attached(client, &name, &node, &keys, Duration::from_secs(timeout)).await?;
            bar.finish_and_clear();
            instructions::print(cx, &name, endpoint, hosts).await
        }
        VolumeCommand::MoveReplica(args) => {
            super::move_replica::run(cx, &args).await?;
            print_one(cx, &args.volume).await
        }
        VolumeCommand::Detach { name, force, yes, timeout } => {
            if force {
                if !yes {
                    super::hosts::confirm_loss(client, &name, |_| true, "").await?;
                }
                crate::full::detach_from_pods(client, &name).await?;
            } else if !yes && let Some(found) = api::<Volume>(client).get_opt(&name).await.map_err(api_error)? {
                super::hosts::confirm_removal(client, &found, None).await?;
            }
            let bar = cx.progress(format!("{name}: detaching"));
            detach(client, &name, Duration::from_secs(timeout)).await?;
            bar.finish_and_clear();
            if cx.format == Format::Table && !cx.quiet {
                println!("detached volume {name}");
            }
            Ok(())
        }
        VolumeCommand::Expand { name, size, timeout } => {
            let bar = cx.progress(format!("{name}: expanding to {}", output::bytes(size)));
            expand::run(client, &name, size, Duration::from_secs(timeout), &bar).await?;
            bar.finish_and_clear();
            if find_mount(&name).is_some_and(|(_, point)| grows_only_unmounted(&point)) {
                eprintln!(
                    "warning: this machine cannot expand a mounted ext4 without CAP_SYS_RESOURCE, so the file system grows at \
                     its next mount; run `addax unmount {name}`, and mount it again"
                );
            }
            print_one(cx, &name).await
        }
        VolumeCommand::Flatten { name, cancel, timeout } => {
            super::flatten::run(cx, &name, cancel, Work::Volume(&name).limit(timeout, 3600)).await?;
            print_one(cx, &name).await
        }
        VolumeCommand::Share(_) => super::share::reject(),
        VolumeCommand::AllowFormat { name, yes_i_lose_data, cancel } => {
            super::format::allow(client, &name, yes_i_lose_data, cancel).await
        }
        VolumeCommand::Trim { name, timeout } => {
            let _bar = cx.progress(format!("{name}: trimming"));
            super::trim::run(cx, &name, Duration::from_secs(timeout.into())).await
        }
        VolumeCommand::Verify { name, mib_per_second, timeout } => {
            let bar = cx.progress(format!("{name}: verifying replicas"));
            verify::run(cx, &name, mib_per_second, Work::Verification(&name).limit(timeout, 86400), &bar).await
        }
        VolumeCommand::Adopt(args) => adopt::run(cx, args).await,
        VolumeCommand::ForceOpen { name, replica, lost, allow_inconsistent, yes_i_lose_writes, timeout } => {
            let ask =
                RecoveryParams { replica, lost, allow_inconsistent, ..ask(name, RecoveryAction::ForceOpen, timeout) };
            recovery::run(cx, ask, yes_i_lose_writes).await
        }
        VolumeCommand::Recover(args) => recovery::recover(cx, args).await,
        VolumeCommand::PurgeQuarantined { name, replica, yes_i_lose_data, timeout } => {
            let ask = RecoveryParams { replica, ..ask(name, RecoveryAction::Purge, timeout) };
            recovery::run(cx, ask, yes_i_lose_data).await
        }
        VolumeCommand::Keep { name, timeout } => super::deletion::keep(cx, &name, timeout).await,
        VolumeCommand::Rm { name, erase, yes, keys, timeout } => {
            super::deletion::remove(cx, &name, erase, yes, Work::Volume(&name).limit(timeout, 60)).await?;
            keys.remove(&name)
        }
    }
}

fn ask(volume: String, action: RecoveryAction, timeout: u64) -> RecoveryParams {
    RecoveryParams {
        volume,
        action,
        replica: String::new(),
        lost: Vec::new(),
        allow_inconsistent: false,
        limit: Duration::from_secs(timeout),
    }
}

/// Fails if a volume with this name exists.
pub(super) async fn require_absent(client: &Client, volume: &str) -> Result<()> {
    match api::<Volume>(client).get_opt(volume).await.map_err(api_error)? {
        None => Ok(()),
        Some(found) => bail!("volume {volume:?} already exists, with {}", output::bytes(found.spec.size)),
    }
}

/// Creates the Volume object.
pub async fn create(client: &Client, volume: &str, spec: VolumeSpec) -> Result<()> {
    let object = Volume::new(volume, spec);
    api::<Volume>(client).create(&PostParams::default(), &object).await.map_err(api_error)?;
    Ok(())
}

/// Waits until the node serves the volume and the removed hosts are fenced. Returns the endpoint and the allowed hosts.
/// Their key files are saved even after a timeout, because the attachment may still complete.
pub async fn wait_attached(
    client: &Client,
    volume: &str,
    node: &str,
    keys: &KeyStore,
    limit: Duration,
) -> Result<(Endpoint, Vec<Host>)> {
    let endpoint = wait_served(client, volume, node, limit).await;
    let hosts = keys.refresh(client, volume).await;
    let endpoint = endpoint?;
    super::hosts::wait_fenced(client, volume, limit).await?;
    Ok((endpoint, hosts?))
}

/// Waits until `node` serves the volume, and returns the endpoint.
async fn wait_served(client: &Client, volume: &str, node: &str, limit: Duration) -> Result<Endpoint> {
    let waited = wait_until(&api::<Volume>(client), volume, limit, "attached", |found| {
        let status = found?.status.as_ref()?;
        match addax_api::condition::get(&status.conditions, CONDITION_ENGINE_READY) {
            _ if status.current_node_id != node => None,
            Some(ready) if ready.reason == REASON_UNSUPPORTED => Some(Err(ready.message.clone())),
            _ => status.endpoint.clone().filter(|_| status.state == VolumeState::Attached).map(Ok),
        }
    })
    .await;
    let error = match waited {
        Ok(Ok(endpoint)) => return Ok(endpoint),
        Ok(Err(why)) => bail!("cannot attach volume {volume}: {}", output::printable(&why)),
        Err(error) => error,
    };
    let attachment = api::<VolumeAttachment>(client).get_opt(volume).await.ok().flatten();
    let ticket = attachment.and_then(|found| found.status?.tickets.remove(TICKET_CLI));
    Err(with_reason(error, ticket.as_ref().map(|ticket| ticket.message.as_str())))
}

/// Requests that another node serve the volume: the engine closes cleanly, and a new one opens the volume there.
async fn request_move(client: &Client, volume: &str, node: &str, yes: bool) -> Result<()> {
    let found = existing::<Volume>(client, volume).await?;
    require_node(client, node, &found).await?;
    let attachment = tickets::get(client, volume).await?;
    let Some(ticket) = attachment.spec.tickets.get(TICKET_CLI) else {
        bail!("volume {volume} was not attached by `addax volume attach`; move it through the client that attached it");
    };
    let holds = |(id, other): &(&String, &Ticket)| *id != TICKET_CLI && other.node_id == ticket.node_id;
    if ticket.node_id != node
        && let Some((holder, _)) = attachment.spec.tickets.iter().find(holds)
    {
        bail!("volume {volume}: ticket {holder} holds it on {} as well", ticket.node_id);
    }
    if !yes && ticket.node_id != node && found.frontend().is_local() {
        super::hosts::confirm_loss(client, volume, |_| true, "").await?;
    }
    if !yes
        && ticket.node_id != node
        && let Some(host) = tickets::single_path_hosts(&attachment.spec).first()
    {
        bail!(
            "volume {volume} was not moved: host {} has no NVMe multipath, so it would lose its device and the writes that it \
             has cached; unmount and disconnect the volume there first, or pass --force",
            output::printable(host)
        );
    }
    tickets::move_to(client, volume, node).await
}

/// Removes the CLI's ticket and waits until the volume is detached.
pub async fn detach(client: &Client, volume: &str, limit: Duration) -> Result<()> {
    let volumes = api::<Volume>(client);
    existing::<Volume>(client, volume).await?;
    tickets::withdraw(client, volume).await?;
    let mut why = None;
    let waited = wait_until(&volumes, volume, limit, "detached", |found| {
        // A volume whose deletion is confirmed disappears as soon as it is detached.
        let Some(found) = found else { return Some(true) };
        why = attachment_obstacle(found).map(str::to_owned);
        let status = found.status.as_ref()?;
        let is_detached = matches!(status.state, VolumeState::Detached | VolumeState::Creating | VolumeState::Deleting);
        (is_detached || status.maintenance).then(|| !is_detached || super::hosts::was_closed(found))
    })
    .await;
    // This is not an error, because a volume must be detached from a lost node before it can be attached elsewhere.
    if matches!(waited, Ok(false)) {
        eprintln!(
            "warning: the engine of volume {volume} has not confirmed a clean close; if its node is only cut off, its hosts \
             can still write until the volume is attached again"
        );
    }
    let Err(error) = waited else { return Ok(()) };
    let tickets = tickets::get(client, volume).await.map(|found| found.spec.tickets).unwrap_or_default();
    let holder = tickets.iter().find(|(_, ticket)| ticket.type_.is_for_hosts()).map(|(id, ticket)| {
        format!(
            "ticket {id} holds it on node {}; {}",
            ticket.node_id,
            addax_plan::attachment::release(volume, id, ticket)
        )
    });
    Err(with_reason(error, holder.or(why).as_deref()))
}

const HEADER: [&str; 11] = [
    "name",
    "claim",
    "state",
    "robustness",
    "size",
    "used",
    "in sync",
    "rebuilding",
    "node",
    "endpoint",
    "last backup",
];

/// Formats the current size, and the requested size if an expansion is pending.
fn size(volume: &Volume) -> String {
    let wanted = volume.spec.size;
    match volume.status.as_ref().and_then(|status| status.config.as_ref()).map(|config| config.size) {
        Some(has) if has != wanted => format!("{} ({} wanted)", output::bytes(has), output::bytes(wanted)),
        _ => output::bytes(wanted),
    }
}

/// The number of healthy in-sync replicas, or that of all in-sync replicas if their health has not been assessed.
fn in_sync(status: &VolumeStatus) -> usize {
    let recorded = status.config.as_ref().map_or(0, |config| config.in_sync.len());
    status.healthy_replicas.map_or(recorded, |healthy| healthy as usize)
}

/// Whether the robustness reflects the requested number of replicas, or is not expected yet.
fn is_settled(volume: &Volume) -> bool {
    volume.status.as_ref().filter(|status| status.state != VolumeState::Creating).is_none_or(|status| {
        let is_complete = in_sync(status) >= volume.spec.number_of_replicas as usize;
        match status.robustness {
            Robustness::Healthy => is_complete,
            Robustness::Degraded => !is_complete,
            Robustness::Faulted => true,
            Robustness::Unknown => false,
        }
    })
}

fn row(volume: &Volume) -> Vec<String> {
    let status = volume.status.clone().unwrap_or_default();
    let rebuilding = status.config.as_ref().map_or(0, |config| config.rebuilding.len());
    let place = |e: &Endpoint| match e.transport {
        _ if !e.path.is_empty() => e.path.clone(),
        Transport::Tcp => output::socket_address(&e.traddr, e.trsvcid),
        Transport::Rdma => format!("rdma://{}", output::socket_address(&e.traddr, e.trsvcid)),
    };
    let endpoint = status.endpoint.as_ref().map(place).unwrap_or_default();
    let state = if status.maintenance { "maintenance" } else { status.state.as_str() };
    let state = restore::state(volume).or_else(|| loading::state(volume)).unwrap_or_else(|| state.to_owned());
    vec![
        volume.name_any(),
        claims::cell(volume.claim()),
        if volume.is_deletion_pending() { format!("{state},deletion-pending") } else { state },
        status.robustness.as_str().to_owned(),
        size(volume),
        output::bytes(status.used_bytes),
        format!("{}/{}", in_sync(&status), volume.spec.number_of_replicas),
        rebuilding.to_string(),
        status.current_node_id.clone(),
        endpoint,
        restore::last_backup(volume),
    ]
}

async fn print_one(cx: &Context, volume: &str) -> Result<()> {
    print_some(cx, &[volume]).await
}

/// Prints the volumes that a command has changed. It waits briefly for their robustness, which follows a change with a delay.
pub(super) async fn print_some(cx: &Context, volumes: &[&str]) -> Result<()> {
    let objects = api::<Volume>(&cx.client);
    let until = Instant::now() + Duration::from_secs(5);
    let mut found = Vec::new();
    for volume in volumes {
        let limit = until.saturating_duration_since(Instant::now());
        let settled = wait_until(&objects, volume, limit, "settled", |one| one.is_none_or(is_settled).then_some(()));
        // The change has been made in any case, so a timeout is not an error.
        settled.await.unwrap_or_default();
        found.push(objects.get(volume).await.map_err(api_error)?);
    }
    cx.print(&HEADER, &found, row)
}

async fn show(cx: &Context, volume: &str) -> Result<()> {
    let found = existing::<Volume>(&cx.client, volume).await?;
    if cx.format != Format::Table {
        return cx.print(&HEADER, &[found], row);
    }
    cx.print(&HEADER, std::slice::from_ref(&found), row)?;
    let status = found.status.clone().unwrap_or_default();
    println!();
    if let Some(source) = &found.spec.source {
        let snapshot = super::names::shown::<addax_api::Snapshot>(&cx.client, &source.snapshot).await;
        println!("created from snapshot {}", output::printable(&snapshot));
    }
    if !found.spec.backing_image.is_empty() {
        println!("backing image: {}", output::printable(&found.spec.backing_image));
    }
    // A volume from a source that is not ready yet has no sector size.
    if found.spec.sector_size != 0 {
        println!("sector size: {} bytes", found.spec.sector_size);
    }
    if found.spec.reactors > 1 {
        println!("reactors: up to {}", found.spec.reactors);
    }
    for line in restore::describe(&cx.client, &found).await {
        println!("{}", output::printable(&line));
    }
    let attachment = tickets::get(&cx.client, volume).await?;
    let hosts = tickets::allowed(&found.spec, &attachment, &found.spec.node_id);
    // A local frontend takes effect only at the next attachment.
    let is_nvmf = status.endpoint.as_ref().map_or(!found.spec.frontend.is_local(), |endpoint| endpoint.path.is_empty());
    for (host, secret) in hosts.iter().filter(|_| is_nvmf) {
        match secret {
            Some(secret) => println!(
                "{}",
                output::printable(&format!("host {host} authenticates with the keys of Secret {secret}"))
            ),
            None => println!("warning: {}", instructions::unauthenticated(host)),
        }
        // The controller plugin declares a device without a handover, before the node has chosen its initiator.
        if let Some(device) = attachment.spec.devices.get(host).filter(|device| device.handover.is_some()) {
            println!("host {} uses {}", output::printable(host), device.initiator.describe());
        }
    }
    print_hosts(&found);
    for account in &status.recoveries {
        let outcome = if account.outcome == RecoveryOutcome::Done { "completed" } else { "was rejected" };
        let action = recovery::subcommand(account.action);
        let by = &account.requested_by;
        let at = account.at.0;
        let line = format!("{action} requested by {by} {outcome} at {at:.0}: {}", account.message);
        println!("{}", output::printable(&line));
    }
    for aside in &status.quarantined {
        let going = if aside.purging { " and is being deleted" } else { "" };
        let line = format!("replica {} was quarantined at {:.0}{going}", aside.replica, aside.at.0);
        println!("{}", output::printable(&line));
    }
    let engine = api::<Engine>(&cx.client).get_opt(&name::engine_name(volume)).await.map_err(api_error)?;
    let (modes, message) = engine.and_then(|e| e.status).map(|s| (s.replica_modes, s.message)).unwrap_or_default();
    if !message.is_empty() {
        println!("engine: {}", output::printable(&message));
    }
    if let Some(integrity) = status.integrity.as_ref().filter(|integrity| !integrity.corruptions.is_empty()) {
        println!("\nunreadable or corrupted ranges found so far (a lost range fails reads until it is overwritten):");
        super::verify::print_corruptions(cx, &integrity.corruptions)?;
    }
    let of_volume = ListParams::default().labels(&format!("{}={volume}", addax_api::LABEL_VOLUME));
    let replicas = api::<Replica>(&cx.client).list(&of_volume).await.map_err(api_error)?;
    println!();
    cx.print(&["replica", "node", "disk", "state", "mode", "progress", "used", "nqn"], &replicas.items, |replica| {
        let mode = modes.get(&replica.name_any());
        let is_quarantined = status.quarantined.iter().any(|entry| entry.replica == replica.name_any());
        let unused = is_quarantined.then(|| "quarantined".to_owned());
        let mut words = Vec::from_iter(mode.map(|m| output::word(&m.mode)).or(unused));
        words.extend(replica.is_slow(mode).then(|| "slow".to_owned()));
        words.extend(replica.spec.move_to.is_some().then(|| "moving".to_owned()));
        vec![
            replica.name_any(),
            replica.spec.node_id.clone(),
            replica.spec.disk_id.clone(),
            replica.status.as_ref().map(|s| s.current_state.as_str()).unwrap_or_default().to_owned(),
            words.join(","),
            mode.and_then(|m| m.progress_percent).map(|p| format!("{p} %")).unwrap_or_default(),
            output::bytes(replica.status.as_ref().map_or(0, |status| status.used_bytes())),
            nqn::replica_nqn(&replica.name_any()),
        ]
    })?;
    if let Some(effect) = super::space::effect_of_deletion(&cx.client, &replicas.items).await {
        println!("{effect}");
    }
    output::print_conditions(&status.conditions);
    for replica in &replicas.items {
        let conditions = replica.status.as_ref().map_or(&[][..], |status| &status.conditions);
        if let Some(blocked) = condition::get(conditions, addax_api::replica::CONDITION_DELETION_BLOCKED) {
            println!("deletion of replica {} is blocked ({}): {}", replica.name_any(), blocked.reason, blocked.message);
        }
    }
    if let Some(config) = &status.config {
        println!(
            "\nmembership record: epoch {}, configuration {}, {}\n  in sync:    {}\n  rebuilding: {}",
            config.epoch,
            config.config_number,
            match (config.clean, status.state) {
                (true, _) => "closed cleanly",
                (false, VolumeState::Detached) => "not closed cleanly",
                (false, _) => "open",
            },
            output::list(&config.in_sync),
            output::list(&config.rebuilding),
        );
    }
    Ok(())
}

/// Whether all replicas of the volume are healthy.
pub fn is_healthy(volume: &Volume) -> bool {
    volume.status.as_ref().is_some_and(|s| s.robustness == Robustness::Healthy)
}

/// Prints the paths and the connected hosts of an attached volume.
fn print_hosts(volume: &Volume) {
    for path in volume.paths() {
        let mut line = format!("path on {} is {}", path.node, path.state.as_str());
        if let Some(listener) = &path.listener {
            let HostListener { traddr, trsvcid, discovery_port } = listener;
            line += &format!(" (address {traddr}, port {trsvcid}, discovery port {discovery_port})");
        }
        if !path.message.is_empty() {
            line += &format!(": {}", path.message);
        }
        println!("{}", output::printable(&line));
    }
    let Some(status) = volume.status.as_ref().filter(|status| status.endpoint.is_some()) else { return };
    if status.connected_hosts.is_empty() {
        println!("no host is connected");
    }
    for host in &status.connected_hosts {
        println!("{} is connected", output::printable(&super::hosts::describe(host)));
    }
}
