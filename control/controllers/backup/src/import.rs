//! Imports the source file of a BackingImage into a snapshot, from which the managers copy it to disks.
//!
//! *Steps.* Choose a node, and let its agent fetch and check the file. Create a staging volume of the image's size, attach
//! it to that node, and let the agent write the contents. Take a snapshot, and name it in `status.import.snapshot`.
//!
//! *Invariants.* The snapshot is requested only after a job has written and flushed the whole image. The staging volume is
//! deleted as soon as the image is stored, has failed or is deleted.

use addax_api::backing_image::{ImportStatus, LABEL_IMPORT};
use addax_api::recurring_job::{DEFAULT_GROUP, LABEL_DISABLED, LABEL_GROUP_PREFIX};
use addax_api::restore::TICKET;
use addax_api::volume::{CONDITION_SCHEDULED, VolumeState, valid_sector_size};
use addax_api::volume_attachment::{Ticket, TicketParameters, TicketType};
use addax_api::{BackingImage, ConditionStatus, MIB, ResourceExt, Volume, VolumeSpec, condition};
use addax_plan::model::action::Severity;
use addax_plan::model::predicates::attachment_obstacle;
use addax_proto::backup_v1::ImportImageTask;
use addax_proto::backup_v1::job::Task;
use tonic::Code;

use crate::backups::{new_snapshot, snapshot_obstacle, taken};
use crate::job::{Job, JobState};
use crate::observed::{name, uid};
use crate::plan::{Plan, after, hashed_name, signed};

/// Errors of a job that another attempt would repeat.
const PERMANENT: [Code; 3] = [Code::DataLoss, Code::InvalidArgument, Code::NotFound];
/// Seconds for which an interrupted import waits for its node, which has the partial file, before it moves.
const NODE_GRACE_SECONDS: i64 = 60;

/// Returns the name of the image that is imported into the volume, if it is a staging volume.
pub fn image_of(volume: &Volume) -> Option<&String> {
    volume.labels().get(LABEL_IMPORT).filter(|_| name(volume).starts_with("import-"))
}

/// Plans the import of the image with this name.
pub fn plan(plan: &mut Plan, image: &str) {
    let observed = plan.observed;
    let importing = observed.backing_images.get(image).filter(|image| image.is_importing());
    let staging = importing.map(BackingImage::staging_volume);
    for volume in observed.volumes.iter().filter(|volume| image_of(volume).is_some_and(|other| other == image)) {
        if staging.as_deref() != Some(name(volume)) {
            plan.delete(volume);
        }
    }
    let Some(old) = importing else { return };
    let status = ImportStatus { error: String::new(), ..old.import_status().cloned().unwrap_or_default() };
    let mut import = Import { plan, image: old, status, sector_size: None };
    import.step();
    let Import { plan, status, sector_size, .. } = import;
    let mut new = old.clone();
    let requested = old.spec.sector_size;
    if requested == 0 {
        new.spec.sector_size = sector_size.unwrap_or(0);
    } else if let Some(found) = sector_size.filter(|found| *found != requested) {
        let message = format!(
            "the source has {found}-byte sectors, but sectorSize is {requested}; hosts may be unable to use the data"
        );
        plan.event(old, Severity::Warning, "SectorSizeMismatch", message);
    }
    new.status.get_or_insert_default().import = Some(status.clone());
    plan.update(old, &new);
    if status.failed {
        plan.event(old, Severity::Warning, "ImportFailed", status.error);
    }
}

/// One plan of an import. A method returns `None` if the import has to wait, or has failed.
struct Import<'p, 'a> {
    plan: &'p mut Plan<'a>,
    image: &'a BackingImage,
    status: ImportStatus,
    /// The sector size of the source, if this plan has learned it.
    sector_size: Option<u32>,
}

impl<'a> Import<'_, 'a> {
    fn step(&mut self) -> Option<()> {
        let volume = self.plan.observed.volumes.get(&self.image.staging_volume());
        let snapshot = hashed_name(&self.image.staging_volume(), &[volume.map_or("", uid)]);
        let stage = if self.status.checksum.is_empty() { "check" } else { volume.map_or("", uid) };
        let id = format!("import/{}/{}/{stage}", uid(self.image), self.status.node_id);
        self.status.snapshot.clear();
        let requested = self.plan.observed.snapshots.get(&snapshot);
        if requested.and_then(taken).is_some() {
            self.status.snapshot = snapshot;
            self.status.progress = 100;
            return None;
        }
        // The agent checks a job against the status, so the plan ends after each change of the node or the checksum.
        self.keep_node(&id)?;
        if self.status.checksum.is_empty() {
            let imported = self.run(&id, false)?.update.imported.clone()?;
            self.sector_size = valid_sector_size(imported.sector_size);
            self.status.checksum = imported.checksum;
            self.status.virtual_size = signed(imported.size_bytes);
            return None;
        }
        let Some(volume) = volume else {
            self.plan.create(self.staging_volume());
            return None;
        };
        self.attach(volume)?;
        if let Some(requested) = requested {
            self.status.error = snapshot_obstacle(requested)?.1.to_owned();
            return None;
        }
        self.run(&id, true)?;
        let image = name(self.image);
        let description = "imported contents of a backing image".to_owned();
        self.plan.create(new_snapshot(&snapshot, name(volume), description, (LABEL_IMPORT, image)));
        Some(())
    }

    /// Succeeds if the recorded node can run jobs. Otherwise waits for it, or records another one.
    fn keep_node(&mut self, id: &str) -> Option<()> {
        let observed = self.plan.observed;
        let job = self.plan.job(id);
        if observed.can_transfer_data(&self.status.node_id) {
            return Some(());
        }
        let mut nodes = observed.ready_nodes();
        nodes.retain(|node| observed.can_transfer_data(node));
        let other = nodes.into_iter().min_by_key(|node| hashed_name("", &[uid(self.image), *node]));
        let grace = job.map(|job| if job.state == JobState::Running { self.plan.now } else { job.ended });
        let grace = grace.map(|since| after(since, NODE_GRACE_SECONDS)).filter(|until| self.plan.now < *until);
        if let Some(until) = grace {
            self.plan.wake_at(until);
            self.status.error = format!("node {} is not ready", self.status.node_id);
        } else if let Some(other) = other {
            self.status.node_id = other.to_owned();
        } else {
            self.status.error = "no ready node has a running data plane".to_owned();
        }
        None
    }

    /// Runs the job that checks the file, or the one that writes it. Returns the job once it has finished.
    fn run(&mut self, id: &str, write: bool) -> Option<&'a Job> {
        let source = &self.image.spec.source;
        let target = source.backup.as_ref().map_or("", |backup| backup.backup_target.as_str());
        if source.backup.is_some() && self.plan.observed.target(target).is_none() {
            self.status.error = format!("backup target {target} does not exist");
            return None;
        }
        let job = self.plan.job(id);
        if let Some(job) = job {
            self.status.progress = 50 * u32::from(write) + job.percent().min(99) / 2;
            self.status.failed = job.failed_with(&PERMANENT);
            self.status.error = job.error.clone();
        }
        if !self.status.failed && self.plan.is_due(id) {
            let task = ImportImageTask { image: name(self.image).to_owned(), uid: uid(self.image).to_owned(), write };
            self.plan.start(id, target, &self.status.node_id, Task::ImportImage(task));
        }
        job.filter(|job| job.state == JobState::Finished)
    }

    fn staging_volume(&self) -> Volume {
        let spec = VolumeSpec {
            number_of_replicas: 1,
            trash_retention_seconds: Some(0),
            node_selector: self.image.spec.node_selector.clone(),
            disk_selector: self.image.spec.disk_selector.clone(),
            ..VolumeSpec::with_size(self.status.virtual_size.saturating_add(MIB - 1) / MIB * MIB)
        };
        let mut volume = Volume::new(&self.image.staging_volume(), spec);
        volume.labels_mut().insert(LABEL_IMPORT.to_owned(), name(self.image).to_owned());
        volume.labels_mut().insert(format!("{LABEL_GROUP_PREFIX}{DEFAULT_GROUP}"), LABEL_DISABLED.to_owned());
        volume
    }

    /// Requests an attachment without hosts on the import's node. Succeeds once the engine runs there.
    fn attach(&mut self, volume: &Volume) -> Option<()> {
        let old = self.plan.observed.attachments.get(name(volume)).filter(|_| !volume.is_being_erased())?;
        let mut new = old.clone();
        let node_id = self.status.node_id.clone();
        let ticket = Ticket { type_: TicketType::Restore, node_id, parameters: TicketParameters::default() };
        // No host may change the contents, so all other tickets for hosts are removed.
        new.spec.tickets.retain(|_, ticket| !ticket.type_.is_for_hosts());
        new.spec.tickets.insert(TICKET.to_owned(), ticket);
        self.plan.update(old, &new);
        let status = volume.status.as_ref()?;
        if status.state == VolumeState::Attached && status.current_node_id == self.status.node_id {
            return Some(());
        }
        let scheduled = condition::get(&status.conditions, CONDITION_SCHEDULED);
        let unscheduled = scheduled.filter(|found| found.status == ConditionStatus::False);
        let why = unscheduled.map(|found| found.message.as_str()).or(attachment_obstacle(volume))?;
        self.status.error = format!("the staging volume {} is not ready: {why}", name(volume));
        None
    }
}
