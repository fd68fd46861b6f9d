//! `addax disk`: commands for the disks of nodes.
//!
//! Each command changes a Node's `spec.disks`, as `kubectl` could, and waits for the node to report the result.
//!
//! *Failures.* If the node rejects a disk, the command fails with the node's reason. `create` then withdraws the disk,
//! and so does `import` unless the device may have an lvstore. A rejection that predates the command counts only if it
//! is still present after [`RECHECK_INTERVAL`].

mod create;
mod media;
mod moves;

use std::collections::BTreeSet;
use std::time::Duration;

use addax_api::disk_selector::DeviceState;
use addax_api::node::{
    CONDITION_READY, CONDITION_SCHEDULABLE, DiskErrors, DiskSpec, DiskStatus, DiskType, PCI_ADDRESS_FORM,
    RemoteNamespace, is_pci_address,
};
use addax_api::reason::SchedulingReason;
use addax_api::replica::CONDITION_DELETION_BLOCKED;
use addax_api::{Node, Orphan, Replica, condition, name};
use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::{Value, json};

use super::limit::{Limit, Work};
use super::removal::{Confirmation, Removal};
use super::space::{self, Columns};
use super::{api, existing, list, merge_spec, reason_and_message, tags, wait_until, with_reason};
use crate::context::Context;
use crate::output::{self, Format};
use create::Erase;

#[derive(Debug, Subcommand)]
pub enum DiskCommand {
    /// List the disks of all nodes, or of one, and the devices of disk selectors that wait for a confirmation.
    #[command(after_help = "Example: addax disk ls --node node-1")]
    Ls {
        /// List only the disks of this node, and explain why its disk selectors exclude a device.
        #[arg(long)]
        node: Option<String>,
    },
    /// Show a disk with its conditions, the space of each replica, orphan and trash entry, and its unmanaged lvols.
    #[command(after_help = "Example: addax disk show node-1 disk-1")]
    Show {
        #[command(flatten)]
        disk: DiskName,
    },
    /// Add and format a disk. A device that contains data is rejected unless you pass --force and confirm its
    /// fingerprint. If the command fails or times out, the disk is not added.
    #[command(
        alias = "add",
        after_help = "Example: addax disk create node-1 ssd --block /dev/disk/by-id/nvme-SSD_S1\n         addax disk create node-1 spare --file /var/lib/addax/spare --size 100GiB\n         addax disk create node-1 fast --pci 0000:5e:00.0"
    )]
    Create {
        #[command(flatten)]
        disk: DiskName,
        #[command(flatten)]
        place: DiskLocation,
        /// Size of the file to create, such as 100GiB. Applies only to --file.
        #[arg(long, value_parser = output::parse_size)]
        size: Option<i64>,
        /// Erase existing data on the device, after you confirm its fingerprint.
        #[arg(long)]
        force: bool,
        /// Fingerprint of the device's contents. Skips the confirmation prompt.
        #[arg(long, requires = "force", value_name = "FINGERPRINT")]
        confirm: Option<String>,
        #[command(flatten)]
        more: AddOptions,
    },
    /// Add a disk that already has an lvstore from Addax, SPDK, Longhorn v2 or Mayastor. Its contents are preserved.
    ///
    /// If the disk was moved from another node or had another name, its replicas come with it. Its old entry is
    /// released and removed if that node reports the disk as missing; otherwise run `addax disk release` first.
    #[command(after_help = "Example: addax disk import node-1 old --block /dev/disk/by-id/nvme-SSD_S2")]
    Import {
        #[command(flatten)]
        disk: DiskName,
        #[command(flatten)]
        place: DiskLocation,
        #[command(flatten)]
        more: AddOptions,
    },
    /// Change the tags of a disk. Existing replicas stay on it.
    #[command(after_help = "Example: addax disk set node-1 ssd --tags fast,nvme")]
    Set {
        #[command(flatten)]
        disk: DiskName,
        /// Comma-separated tags, which replace the current ones. Pass '' to clear them.
        #[arg(long, value_parser = tags)]
        tags: Value,
    },
    /// Change the path at which a node finds a disk. If another disk of the node has that path, the two swap their paths.
    #[command(after_help = "Example: addax disk set-path node-1 ssd --block /dev/disk/by-id/nvme-SSD_S1")]
    SetPath {
        #[command(flatten)]
        disk: DiskName,
        #[command(flatten)]
        place: DiskLocation,
        /// Maximum time to wait until the disk is ready, in seconds.
        /// By default, the command fails only after 60 seconds without progress.
        #[arg(long)]
        timeout: Option<u64>,
    },
    /// Close a disk so that it can be imported on another node or under another name. Its replicas stay on it.
    ///
    /// If the node is down, the disk is released without it. Make sure that such a node cannot write to the disk.
    #[command(after_help = "Example: addax disk release node-1 ssd")]
    Release {
        #[command(flatten)]
        disk: DiskName,
        /// Maximum time to wait, in seconds.
        /// By default, the command fails only after 60 seconds without progress.
        #[arg(long)]
        timeout: Option<u64>,
    },
    /// Reset the I/O error counts of a disk. A failing disk then gets new replicas again.
    #[command(after_help = "Example: addax disk clear-errors node-1 ssd")]
    ClearErrors {
        #[command(flatten)]
        disk: DiskName,
    },
    /// Delete the damaged lvols that `addax disk show` lists, and free their space.
    ///
    /// A replica whose head is intact can then start without the deleted snapshots or metadata area.
    #[command(after_help = "Example: addax disk delete-damaged node-1 ssd")]
    DeleteDamaged {
        #[command(flatten)]
        disk: DiskName,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        /// Maximum time to wait, in seconds. By default, the command fails only after 60 seconds without progress.
        #[arg(long)]
        timeout: Option<u64>,
    },
    /// Stop scheduling new replicas on a disk. Existing replicas stay on it.
    #[command(after_help = "Example: addax disk disable node-1 ssd")]
    Disable {
        #[command(flatten)]
        disk: DiskName,
    },
    /// Allow new replicas on a disk, and cancel its eviction.
    #[command(after_help = "Example: addax disk enable node-1 ssd")]
    Enable {
        #[command(flatten)]
        disk: DiskName,
    },
    /// Move all replicas off a disk, and stop scheduling new ones on it.
    #[command(after_help = "Example: addax disk evict node-1 ssd --timeout 3600")]
    Evict {
        #[command(flatten)]
        disk: DiskName,
        /// Do not wait until the disk is empty.
        #[arg(long)]
        no_wait: bool,
        /// Maximum time to wait, in seconds.
        /// By default, the command fails only after 600 seconds without progress.
        #[arg(long)]
        timeout: Option<u64>,
    },
    /// Remove a disk from its node. Fails if it holds replicas, unless --force is passed. Other data on the disk is
    /// preserved.
    #[command(after_help = "Example: addax disk remove node-1 ssd\n         addax disk remove node-1 broken --force")]
    Remove {
        #[command(flatten)]
        disk: DiskName,
        /// Delete the replicas on the disk without moving them first. Lists the snapshots that would be lost, and asks
        /// for confirmation.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
        /// Maximum time to wait, in seconds.
        /// By default, the command fails only after 60 seconds without progress.
        #[arg(long)]
        timeout: Option<u64>,
    },
}

#[derive(Clone, Debug, Args)]
pub struct DiskName {
    /// Name of the node.
    node: String,
    /// Name of the disk on that node.
    name: String,
}

impl DiskName {
    fn work(&self) -> Work<'_> {
        Work::Disk(&self.node, Some(&self.name))
    }

    /// Returns a spinner that shows the progress of the disk's long operation, and otherwise `text`.
    fn spinner(&self, cx: &Context, text: &'static str) -> ProgressBar {
        let bar = cx.progress(format!("{}/{}: {text}", self.node, self.name));
        let weak = bar.downgrade();
        let client = cx.client.clone();
        let disk = self.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                let progress = find(&client, &disk).await.ok().and_then(|found| found.status.progress);
                let Some(bar) = weak.upgrade().filter(|bar| !bar.is_finished() && !bar.is_hidden()) else { return };
                let text = progress.map_or(text.to_owned(), |progress| output::printable(&progress.to_string()));
                bar.set_message(format!("{}/{}: {text}", disk.node, disk.name));
            }
        });
        bar
    }
}

#[derive(Debug, Args)]
#[group(id = "place", required = true, multiple = false)]
pub struct DiskLocation {
    /// Absolute path of a file on the node.
    #[arg(long, value_name = "PATH", group = "place", help_heading = "Device (one is required)")]
    file: Option<String>,
    /// Absolute path of a block device on the node, preferably under /dev/disk/by-id.
    #[arg(long, value_name = "PATH", group = "place", help_heading = "Device (one is required)")]
    block: Option<String>,
    /// PCI address of an NVMe drive, such as 0000:5e:00.0. The node must run addax-spdk, which takes the drive from
    /// the kernel.
    #[arg(long, value_name = "ADDRESS", group = "place", value_parser = parse_pci, help_heading = "Device (one is required)")]
    pci: Option<String>,
    /// Remote NVMe/TCP namespace. NSID defaults to 1.
    #[arg(long, value_name = "IP:PORT/NQN[/NSID]", group = "place", value_parser = parse_remote, help_heading = "Device (one is required)")]
    nvme: Option<RemoteNamespace>,
}

#[derive(Debug, Args)]
pub struct AddOptions {
    /// Tag that a volume's disk selector can match. May be repeated.
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Maximum time to wait until the disk is ready, in seconds.
    /// By default, the command fails only after 120 seconds without progress.
    #[arg(long)]
    timeout: Option<u64>,
}

/// Accepts an address in either case, and without its domain, as `lspci` prints it by default.
fn parse_pci(text: &str) -> Result<String, String> {
    let mut forms = ["", "0000:"].into_iter().map(|domain| format!("{domain}{}", text.to_ascii_lowercase()));
    forms.find(|address| is_pci_address(address)).ok_or_else(|| format!("{text:?} is not {PCI_ADDRESS_FORM}"))
}

fn parse_remote(text: &str) -> Result<RemoteNamespace, String> {
    let refuse = || format!("{text:?} is not IP:PORT/NQN or IP:PORT/NQN/NSID");
    let (address, rest) = text.split_once('/').ok_or_else(refuse)?;
    let address: std::net::SocketAddr = address.parse().map_err(|_| refuse())?;
    let (nqn, nsid) = match rest.rsplit_once('/') {
        Some((nqn, nsid)) => (nqn, nsid.parse().map_err(|_| refuse())?),
        None => (rest, 1),
    };
    if !nqn.starts_with("nqn.") || nsid == 0 || address.port() == 0 {
        return Err(refuse());
    }
    Ok(RemoteNamespace { traddr: address.ip().to_string(), trsvcid: address.port(), nqn: nqn.to_owned(), nsid })
}

impl DiskLocation {
    fn spec(self) -> Result<DiskSpec> {
        let local = |type_: DiskType, option: &str, path: String| {
            ensure!(path.starts_with('/'), "--{option} {path}: an absolute path is needed");
            Ok(DiskSpec { path, ..DiskSpec::of(type_) })
        };
        match (self.file, self.block, self.pci, self.nvme) {
            (Some(path), ..) => local(DiskType::File, "file", path),
            (_, Some(path), ..) => local(DiskType::Block, "block", path),
            (.., Some(path), _) => Ok(DiskSpec { path, ..DiskSpec::of(DiskType::Pci) }),
            (.., nvme) => Ok(DiskSpec { nvme, ..DiskSpec::of(DiskType::Nvme) }),
        }
    }
}

/// A disk as it appears in JSON and YAML output.
#[derive(Debug, Clone, Serialize)]
struct Disk {
    node: String,
    name: String,
    /// `None` if the disk is being removed.
    spec: Option<DiskSpec>,
    status: DiskStatus,
}

pub async fn run(cx: &Context, command: DiskCommand) -> Result<()> {
    let client = &cx.client;
    match command {
        DiskCommand::Ls { node } => print_all(cx, node).await,
        DiskCommand::Show { disk } => show(cx, &find(client, &disk).await?).await,
        DiskCommand::Create { disk, place, size, force, confirm, more } => {
            let mut spec = place.spec()?;
            ensure!(size.is_none() || spec.type_ == DiskType::File, "--size can only be used with --file");
            spec.create = true;
            spec.size = size.unwrap_or(0);
            spec.tags = more.tags;
            let erase = if force { confirm.map_or(Erase::Ask, Erase::Confirmed) } else { Erase::Never };
            create::create(cx, &disk, &spec, erase, disk.work().limit(more.timeout, 120)).await?;
            print_one(cx, &disk).await
        }
        DiskCommand::Import { disk, place, more } => {
            let spec = DiskSpec { tags: more.tags, ..place.spec()? };
            let bar = disk.spinner(cx, "importing");
            moves::import(client, &disk, &spec, disk.work().limit(more.timeout, 120)).await?;
            bar.finish_and_clear();
            print_one(cx, &disk).await
        }
        DiskCommand::Set { disk, tags } => change(cx, &disk, json!({ "tags": tags })).await,
        DiskCommand::SetPath { disk, place, timeout } => {
            let bar = disk.spinner(cx, "opening at the new path");
            moves::set_path(client, &disk, &place.spec()?, disk.work().limit(timeout, 60)).await?;
            bar.finish_and_clear();
            print_one(cx, &disk).await
        }
        DiskCommand::Release { disk, timeout } => {
            let bar = disk.spinner(cx, "releasing");
            moves::release(client, &disk, disk.work().limit(timeout, 60)).await?;
            bar.finish_and_clear();
            print_one(cx, &disk).await
        }
        DiskCommand::ClearErrors { disk } => media::clear_errors(cx, &disk).await,
        DiskCommand::DeleteDamaged { disk, yes, timeout } => {
            media::delete_damaged(cx, &disk, yes, disk.work().limit(timeout, 60)).await
        }
        DiskCommand::Disable { disk } => change(cx, &disk, json!({ "allowScheduling": false })).await,
        DiskCommand::Enable { disk } => {
            change(cx, &disk, json!({ "allowScheduling": true, "evictionRequested": null })).await
        }
        DiskCommand::Evict { disk, no_wait, timeout } => {
            find_declared(client, &disk).await?;
            patch(client, &disk, json!({ "allowScheduling": false, "evictionRequested": true })).await?;
            wait_status_updated(client, &disk.node, Some(&disk.name)).await;
            if !no_wait {
                let bar = cx.progress(format!("{}/{}: its replicas are being moved", disk.node, disk.name));
                let limit = Work::Eviction(&disk.node, Some(&disk.name)).limit(timeout, 600);
                wait_empty(client, &disk.node, Some(&disk.name), limit).await?;
                bar.finish_and_clear();
            }
            print_one(cx, &disk).await
        }
        DiskCommand::Remove { disk, force, confirmation, timeout } => {
            let limit = Work::Eviction(&disk.node, Some(&disk.name)).limit(timeout, 60);
            if force {
                delete_replicas(cx, &disk, confirmation, limit).await?;
            } else {
                ensure!(
                    !super::trash::warn_of_removal(client, &disk.node, Some(&disk.name)).await,
                    "disk {}/{} was not removed; first run `addax trash restore` or `addax trash rm` for these volumes, or add --force",
                    disk.node,
                    disk.name
                );
            }
            remove(client, &disk, disk.work().limit(timeout, 60)).await?;
            if cx.format == Format::Table && !cx.quiet {
                println!("removed disk {}/{}", disk.node, disk.name);
            }
            Ok(())
        }
    }
}

// --- reading ---

async fn find(client: &Client, disk: &DiskName) -> Result<Disk> {
    let node = existing::<Node>(client, &disk.node).await?;
    disk_of(&node, &disk.name).with_context(|| format!("node {} has no disk {:?}", disk.node, disk.name))
}

/// Like [`find`], but rejects a disk that is being removed.
async fn find_declared(client: &Client, disk: &DiskName) -> Result<Disk> {
    let found = find(client, disk).await?;
    ensure!(found.spec.is_some(), "disk {:?} of node {} is being removed", disk.name, disk.node);
    Ok(found)
}

/// Finds a disk in the node's spec, or in its status if the disk is still being removed.
fn disk_of(node: &Node, name: &str) -> Option<Disk> {
    let spec = node.spec.disks.get(name).cloned();
    let status = node.status.as_ref().and_then(|status| status.disk_status.get(name)).cloned();
    if spec.is_none() && status.is_none() {
        return None;
    }
    Some(Disk { node: node.name_any(), name: name.to_owned(), spec, status: status.unwrap_or_default() })
}

fn disks_of(node: &Node) -> Vec<Disk> {
    let known = node.status.iter().flat_map(|status| status.disk_status.keys());
    let names: BTreeSet<&String> = node.spec.disks.keys().chain(known).collect();
    names.into_iter().filter_map(|name| disk_of(node, name)).collect()
}

async fn print_all(cx: &Context, node: Option<String>) -> Result<()> {
    let nodes = match &node {
        Some(name) => {
            vec![existing::<Node>(&cx.client, name).await?]
        }
        None => list::<Node>(&cx.client).await?,
    };
    let disks: Vec<Disk> = nodes.iter().flat_map(disks_of).collect();
    print(cx, &disks)?;
    if cx.format == Format::Table && !cx.quiet {
        // Use standard error, because a script may be reading the table.
        for line in nodes.iter().flat_map(|found| device_lines(found, node.is_some())) {
            eprintln!("{}", output::printable(&line));
        }
    }
    Ok(())
}

/// Describes the devices that the disk selectors of a node match, but have not added.
fn device_lines(node: &Node, with_excluded: bool) -> Vec<String> {
    let name = node.name_any();
    let mut lines = Vec::new();
    for (selector, status) in node.status.iter().flat_map(|status| &status.disk_selectors) {
        for (device, command) in status.unconfirmed(&name) {
            let size = output::bytes(device.size);
            lines.push(format!("{name}: {} ({size}) needs a confirmation. To add it, run `{command}`.", device.path));
        }
        for device in status.devices.iter().filter(|device| with_excluded && device.state == DeviceState::Excluded) {
            lines.push(format!("{name}: selector {selector} excludes {}, because {}.", device.path, device.message));
        }
    }
    lines
}

fn print(cx: &Context, disks: &[Disk]) -> Result<()> {
    let columns = Columns::of(&Vec::from_iter(disks.iter().map(|disk| &disk.status)));
    let header = columns.header(
        &["node", "disk", "type", "location", "ready", "schedulable"],
        &["unmanaged", "replicas", "format", "errors"],
    );
    cx.print(&header, disks, |disk| row(disk, &columns))
}

fn row(disk: &Disk, columns: &Columns) -> Vec<String> {
    let status = &disk.status;
    let mut row = vec![
        disk.node.clone(),
        disk.name.clone(),
        disk.spec.as_ref().map_or("-", |spec| spec.type_.as_str()).to_owned(),
        disk.spec.as_ref().map_or("-".to_owned(), DiskSpec::place),
        reason(status, CONDITION_READY),
        reason(status, CONDITION_SCHEDULABLE),
    ];
    row.extend(columns.cells(&[status]));
    row.extend([
        output::bytes(status.storage_unmanaged),
        status.scheduled_replicas.len().to_string(),
        if status.format.is_empty() { "-".to_owned() } else { status.format.clone() },
        status.errors.as_ref().map_or(0, DiskErrors::total).to_string(),
    ]);
    row
}

/// Returns `true` if the condition is true, and otherwise its reason.
pub fn reason(status: &DiskStatus, type_: &str) -> String {
    match condition::get(&status.conditions, type_) {
        None => "unknown".to_owned(),
        Some(_) if condition::is_true(&status.conditions, type_) => "true".to_owned(),
        Some(condition) => condition.reason.clone(),
    }
}

async fn show(cx: &Context, disk: &Disk) -> Result<()> {
    print(cx, std::slice::from_ref(disk))?;
    if cx.format != Format::Table {
        return Ok(());
    }
    let status = &disk.status;
    if !status.disk_uuid.is_empty() {
        println!(
            "\nlvstore: {} ({}), clusters of {}",
            status.lvstore,
            status.disk_uuid,
            output::bytes(status.cluster_size)
        );
        println!("used: {}", output::bytes(status.storage_used));
    }
    if let Some(space) = status.file_system {
        println!("file system: {} free of {}", output::bytes(space.available), output::bytes(space.size));
    }
    if !status.device.is_empty() {
        println!("device: {}", status.device);
    }
    if let Some(spec) = disk.spec.as_ref().filter(|spec| !spec.tags.is_empty()) {
        println!("tags: {}", output::printable(&spec.tags.join(", ")));
    }
    if let Some(smart) = &status.smart {
        println!("model: {}, firmware {}", smart.model, smart.firmware);
        let warnings = smart.critical_warnings.join(", ");
        println!("SMART critical warnings: {}", if warnings.is_empty() { "none" } else { &warnings });
        println!(
            "SMART: {} °C, {}% of endurance used, {}% spare available, {} media errors, {} unsafe shutdowns",
            smart.temperature_celsius,
            smart.percentage_used,
            smart.available_spare,
            smart.media_errors,
            smart.unsafe_shutdowns
        );
    }
    if !status.fingerprint.is_empty() {
        println!("fingerprint of the contents: {}", status.fingerprint);
    }
    if let Some(DiskErrors { reads, writes, flushes, repaired_pages, .. }) = &status.errors {
        println!("failed reads: {reads}, failed writes: {writes}, failed flushes: {flushes}");
        println!("repaired metadata pages: {repaired_pages}");
    }
    if let Some(progress) = &status.progress {
        println!("in progress: {progress}");
    }
    for line in media::damaged_lines(status) {
        println!("{line}");
    }
    output::print_conditions(&status.conditions);
    // A user who may not list Orphans sees the trash entries as orphans.
    let orphans = list::<Orphan>(&cx.client).await.unwrap_or_default();
    let occupants = space::occupants(status, &orphans);
    if !occupants.is_empty() {
        println!();
        cx.print(&space::OCCUPANT_HEADER, &occupants, Vec::clone)?;
    }
    for (lvol, seen) in &status.unmanaged {
        println!("unmanaged lvol {lvol} ({}): {}", seen.uuid, output::bytes(seen.size));
    }
    if !status.unmanaged.is_empty() {
        println!("`addax volume adopt NAME --lvol {}/{}/LVOL` turns an lvol into a volume", disk.node, disk.name);
    }
    Ok(())
}

async fn print_one(cx: &Context, disk: &DiskName) -> Result<()> {
    print(cx, &[find(&cx.client, disk).await?])
}

// --- changing ---

async fn patch(client: &Client, disk: &DiskName, spec: Value) -> Result<()> {
    merge_spec::<Node>(client, &disk.node, json!({ "disks": { disk.name.as_str(): spec } })).await.map(drop)
}

async fn change(cx: &Context, disk: &DiskName, spec: Value) -> Result<()> {
    find_declared(&cx.client, disk).await?;
    patch(&cx.client, disk, spec).await?;
    wait_status_updated(&cx.client, &disk.node, Some(&disk.name)).await;
    print_one(cx, disk).await
}

/// Adds a disk to the spec, or resumes an earlier attempt. Returns the rejection that the status already reported, if
/// any.
async fn add(client: &Client, disk: &DiskName, spec: &DiskSpec) -> Result<Option<Rejection>> {
    name::validate_label("disk name", &disk.name, name::MAX_LABEL)?;
    let node = existing::<Node>(client, &disk.node).await?;
    let there = disk_of(&node, &disk.name);
    patch(client, disk, addition(there.as_ref(), disk, spec)?).await?;
    Ok(there.and_then(|there| refusal(&there.status)))
}

/// Returns the patch that adds a disk, given its existing entry `there`.
fn addition(there: Option<&Disk>, disk: &DiskName, spec: &DiskSpec) -> Result<Value> {
    let mut value = serde_json::to_value(spec)?;
    let Some((old, status)) = there.and_then(|there| Some((there.spec.as_ref()?, &there.status))) else {
        return Ok(value);
    };
    let node = &disk.node;
    let name = &disk.name;
    let is_same = (old.type_, old.place()) == (spec.type_, spec.place());
    ensure!(
        is_same,
        "node {node} already has a disk {name:?}, on {}; use `addax disk set-path` to change its path",
        old.place()
    );
    // Switching between create and import is safe until the disk's lvstore has been recorded.
    ensure!(
        old.create == spec.create || status.disk_uuid.is_empty(),
        "disk {name:?} of node {node} was added by `{}` and already has lvstore {}; run `addax disk remove \
         {node} {name}` first",
        if old.create { "disk create" } else { "disk import" },
        status.disk_uuid
    );
    if old.create && !spec.create {
        value["create"] = Value::Bool(false);
        value["erase"] = Value::Null;
        value["size"] = Value::Null;
    }
    Ok(value)
}

/// Reason why a disk cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Rejection {
    /// Empty if the wait for the disk has failed.
    reason: String,
    message: String,
    fingerprint: String,
}

impl std::fmt::Display for Rejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.reason.as_str() {
            "" => f.write_str(&self.message),
            reason => write!(f, "{} ({reason})", self.message),
        }
    }
}

impl std::error::Error for Rejection {}

/// Time within which a node rechecks a disk that it rejected.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);

/// Returns why a disk is not ready, unless the reason is transient.
fn refusal(status: &DiskStatus) -> Option<Rejection> {
    status.failure().map(|ready| Rejection {
        reason: ready.reason.clone(),
        message: ready.message.clone(),
        fingerprint: status.fingerprint.clone(),
    })
}

/// Returns the result of waiting for a disk, or `None` to keep waiting. `is_fresh` means that the status may still
/// predate the change.
fn outcome(status: &DiskStatus, before: Option<&Rejection>, is_fresh: bool) -> Option<Result<(), Rejection>> {
    if condition::is_true(&status.conditions, CONDITION_READY) {
        return Some(Ok(()));
    }
    let refused = refusal(status)?;
    let is_unchanged = before.is_some_and(|old| old.reason == refused.reason && old.fingerprint == refused.fingerprint);
    (!is_fresh || !is_unchanged).then_some(Err(refused))
}

async fn wait_ready(
    client: &Client,
    disk: &DiskName,
    before: Option<&Rejection>,
    limit: Limit<'_>,
) -> Result<(), Rejection> {
    let nodes = api::<Node>(client);
    let since = tokio::time::Instant::now();
    let mut why = String::new();
    let waited = wait_until(&nodes, &disk.node, limit, "ready", |node| {
        let status = disk_of(node?, &disk.name)?.status;
        why = reason_and_message(&status.conditions, CONDITION_READY).1;
        outcome(&status, before, since.elapsed() < RECHECK_INTERVAL)
    })
    .await;
    let late = |error: anyhow::Error| Rejection {
        reason: String::new(),
        message: format!("{:#}", with_reason(error, Some(&why))),
        fingerprint: String::new(),
    };
    waited.map_err(late)?
}

/// Waits briefly until the status of the disk or node reflects its scheduling spec, so that the command does not print
/// stale state. The change takes effect regardless.
pub(super) async fn wait_status_updated(client: &Client, node: &str, disk: Option<&str>) {
    let is_behind = |node: &Node| {
        let status = node.status.as_ref()?;
        let (allowed, evicts, conditions) = match disk {
            None => (node.spec.allow_scheduling, node.spec.eviction_requested, &status.conditions),
            Some(disk) => {
                let spec = node.spec.disks.get(disk)?;
                (spec.allow_scheduling, spec.eviction_requested, &status.disk_status.get(disk)?.conditions)
            }
        };
        Some(match SchedulingReason::parse(&condition::get(conditions, CONDITION_SCHEDULABLE)?.reason) {
            Some(SchedulingReason::Schedulable) => !allowed,
            Some(SchedulingReason::Disabled) => allowed || evicts,
            Some(SchedulingReason::Evicting) => allowed || !evicts,
            None => false,
        })
    };
    let nodes = api::<Node>(client);
    let shown = |node: Option<&Node>| (node.and_then(is_behind) != Some(true)).then_some(());
    if let Err(error) = wait_until(&nodes, node, RECHECK_INTERVAL, "reflected in the status", shown).await {
        eprintln!("the change was saved; {error:#}");
    }
}

/// Waits until the disk, or the whole node if `disk` is `None`, holds no replicas.
pub(super) async fn wait_empty(client: &Client, node: &str, disk: Option<&str>, limit: Limit<'_>) -> Result<()> {
    let nodes = api::<Node>(client);
    let mut left = Vec::new();
    let waited = wait_until(&nodes, node, limit, "empty", |node| {
        let disks = disks_of(node?).into_iter().filter(|found| disk.is_none_or(|disk| found.name == disk));
        left = disks.flat_map(|found| found.status.scheduled_replicas.into_keys()).collect();
        left.is_empty().then_some(())
    });
    let Err(error) = waited.await else { return Ok(()) };
    let mut why = Vec::new();
    for replica in left.iter().take(EXPLAINED_MAX) {
        why.push(format!("\n  {replica}: {}", why_not_moved(client, replica).await));
    }
    bail!("{error:#}; replicas left: {}{}", left.len(), why.concat())
}

/// Maximum number of remaining replicas for which a reason is printed.
const EXPLAINED_MAX: usize = 20;

/// Why a replica is still on its disk, according to its own conditions or its volume's.
pub(super) async fn why_not_moved(client: &Client, replica: &str) -> String {
    let found = api::<Replica>(client).get_opt(replica).await.ok().flatten();
    let Some(found) = found else { return "being removed".to_owned() };
    let (_, blocked) = reason_and_message(&found.status.unwrap_or_default().conditions, CONDITION_DELETION_BLOCKED);
    if !blocked.is_empty() {
        return blocked;
    }
    let volume = api::<addax_api::Volume>(client).get_opt(&found.spec.volume_name).await.ok().flatten();
    volume.as_ref().and_then(addax_plan::model::predicates::removal_obstacle).unwrap_or("being moved").to_owned()
}

/// Deletes the replicas of a disk after the user has confirmed what that loses.
async fn delete_replicas(cx: &Context, disk: &DiskName, given: Confirmation, limit: Limit<'_>) -> Result<()> {
    let client = &cx.client;
    let loses_trash = super::trash::warn_of_removal(client, &disk.node, Some(&disk.name)).await;
    if find(client, disk).await?.status.scheduled_replicas.is_empty() && !loses_trash {
        return Ok(());
    }
    let removal = Removal::of(client, &disk.node, Some(&disk.name)).await?;
    removal.print(cx.format)?;
    let stranded = removal.stranded();
    ensure!(stranded.is_empty(), "disk {}/{} was not removed: {}", disk.node, disk.name, stranded.join("; "));
    removal.confirm("disk", &disk.name, given)?;
    patch(client, disk, json!({ "allowScheduling": false })).await?;
    removal.delete_replicas(client).await?;
    wait_empty(client, &disk.node, Some(&disk.name), limit).await
}

async fn remove(client: &Client, disk: &DiskName, limit: Limit<'_>) -> Result<()> {
    let found = find(client, disk).await?;
    if !found.status.scheduled_replicas.is_empty() {
        let count = found.status.scheduled_replicas.len();
        let node = &disk.node;
        let name = &disk.name;
        let (noun, pronoun) = if count == 1 { ("replica", "it") } else { ("replicas", "them") };
        bail!(
            "disk {node}/{name} still has {count} {noun}; run `addax disk evict {node} {name}` to move {pronoun}, or \
             add --force if the disk is lost"
        );
    }
    // If the removal has already started, only wait for it.
    if found.spec.is_some() {
        // Disable scheduling first, so that no replica is placed between the check and the removal.
        patch(client, disk, json!({ "allowScheduling": false })).await?;
        patch(client, disk, Value::Null).await?;
    }
    let mut why = String::new();
    let waited = wait_until(&api::<Node>(client), &disk.node, limit, "removed", |node| {
        let Some(left) = node?.status.as_ref()?.disk_status.get(&disk.name) else { return Some(()) };
        why = reason_and_message(&left.conditions, CONDITION_READY).1;
        None
    })
    .await;
    waited.map_err(|error| with_reason(error, Some(&why)))
}

#[cfg(test)]
mod tests {
    use addax_api::reason::DiskReason;

    use super::*;
    use jiff::Timestamp;

    #[test]
    fn remote_namespaces_are_read() {
        let at = parse_remote("10.0.0.1:4420/nqn.2016-06.io.spdk:disk").unwrap();
        assert_eq!((at.traddr.as_str(), at.trsvcid, at.nsid), ("10.0.0.1", 4420, 1));
        let at = parse_remote("[fd00::1]:4420/nqn.2016-06.io.spdk:disk/7").unwrap();
        assert_eq!((at.traddr.as_str(), at.nqn.as_str(), at.nsid), ("fd00::1", "nqn.2016-06.io.spdk:disk", 7));
        for bad in ["10.0.0.1/nqn.x", "host:1/nqn.x", "10.0.0.1:0/nqn.x", "10.0.0.1:1/x", "10.0.0.1:1/nqn.x/0"] {
            assert!(parse_remote(bad).unwrap_err().contains("IP:PORT"), "{bad}");
        }
    }

    #[test]
    fn pci_addresses_are_normalized() {
        assert_eq!(parse_pci("5E:00.0").unwrap(), "0000:5e:00.0");
        assert_eq!(parse_pci("10000:01:1f.7").unwrap(), "10000:01:1f.7");
        for bad in ["", "/dev/nvme0n1", "5e:20.0", "5e:00.8", "5e.00.0", "+e:00.0", "0000:5e:00.0/.."] {
            assert!(parse_pci(bad).unwrap_err().contains("lspci"), "{bad}");
        }
    }

    fn refused(reason: &str, fingerprint: &str) -> DiskStatus {
        let mut status = DiskStatus { fingerprint: fingerprint.to_owned(), ..DiskStatus::default() };
        condition::set(
            &mut status.conditions,
            CONDITION_READY,
            false,
            reason,
            "it holds a swap area",
            Timestamp::UNIX_EPOCH,
        );
        status
    }

    #[test]
    fn an_earlier_rejection_does_not_end_the_wait() {
        let old = refused("NotEmpty", "abc");
        let new = refused("NotEmpty", "abd");
        let before = refusal(&old);
        assert_eq!(before.as_ref().map(|refused| refused.fingerprint.as_str()), Some("abc"));
        assert_eq!(outcome(&old, before.as_ref(), true), None);
        assert!(matches!(outcome(&old, before.as_ref(), false), Some(Err(_))));
        assert!(matches!(outcome(&new, before.as_ref(), true), Some(Err(refused)) if refused.fingerprint == "abd"));
        assert!(matches!(outcome(&old, None, true), Some(Err(_))));
        for passing in ["Formatting", DiskReason::LvstoreFound.as_str(), DiskReason::Removing.as_str()] {
            assert_eq!(outcome(&refused(passing, ""), None, false), None);
        }
    }

    #[test]
    fn a_disk_without_a_recorded_lvstore_can_be_imported_instead_of_created() {
        let name = DiskName { node: "n".to_owned(), name: "d".to_owned() };
        let made = DiskSpec { erase: "abc".to_owned(), ..DiskSpec::file("/x", 4096) };
        let import = DiskSpec { path: "/x".to_owned(), ..DiskSpec::of(DiskType::File) };
        let there = |status| Disk { node: "n".to_owned(), name: "d".to_owned(), spec: Some(made.clone()), status };
        let value = addition(Some(&there(DiskStatus::default())), &name, &import).unwrap();
        assert_eq!((&value["create"], &value["erase"], &value["size"]), (&json!(false), &Value::Null, &Value::Null));
        let known = DiskStatus { disk_uuid: "u".to_owned(), ..DiskStatus::default() };
        let error = addition(Some(&there(known.clone())), &name, &import).unwrap_err().to_string();
        assert!(error.contains("`disk create`") && error.contains("disk remove n d"), "{error}");
        addition(Some(&there(known)), &name, &made).unwrap();
        let elsewhere = DiskSpec { path: "/y".to_owned(), ..import };
        let error = addition(Some(&there(DiskStatus::default())), &name, &elsewhere).unwrap_err().to_string();
        assert!(error.contains("on /x"), "{error}");
    }

    #[test]
    fn a_disk_that_is_being_removed_is_listed() {
        let mut node = Node::new("n", addax_api::NodeSpec::default());
        node.spec.disks.insert("a".to_owned(), DiskSpec::file("/a", 0));
        let status = node.status.get_or_insert_default();
        status.disk_status.insert("b".to_owned(), refused(DiskReason::Removing.as_str(), ""));
        let rows: Vec<Vec<String>> = disks_of(&node).iter().map(|disk| row(disk, &Columns::of(&[]))).collect();
        assert_eq!(rows.iter().map(|row| row[1].as_str()).collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(
            (rows[0][3].as_str(), rows[1][3].as_str(), rows[1][4].as_str()),
            ("/a", "-", DiskReason::Removing.as_str())
        );
    }
}
