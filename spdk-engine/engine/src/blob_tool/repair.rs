//! `addax-engine blob repair`: lists the damaged blobs of an lvstore, and drops them so that the disk opens.
//!
//! *Invariants.* Without `--yes`, the same steps run on a device that drops all writes. A repair that can change the content
//! of the remaining lvols needs a flag of its own.
//!
//! *Failures.* A repair that fails or is interrupted can be repeated.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;

use clap::Args;
use lvol_core::{BlobId, Error, LoadOptions, LoadProgress, Lvol, NoHooks, Salvage, Store};
use serde::Serialize;
use uuid::Uuid;

use super::device::{FileDevice, open_unused};
use super::{Image, Input};

/// The disk, and the losses that the operator accepts.
#[derive(Args, Debug)]
pub struct Repair {
    #[command(flatten)]
    pub(super) input: Input,
    /// Drop the damaged blobs, which erases their data. Without this flag, the disk is not changed.
    #[arg(long)]
    yes: bool,
    /// End a damaged journal at the damage. Every remaining replica can then lack flushed writes, and can show another
    /// volume's data in recently trimmed ranges. All replicas on the disk therefore count as rolled back: they are rebuilt,
    /// and a volume without another replica needs `addax volume force-open`.
    #[arg(long)]
    truncate_journal: bool,
    /// UUID of the lvstore, which the disk's status shows. It is needed only if the super blob is lost.
    #[arg(long)]
    uuid: Option<Uuid>,
}

#[derive(Debug, Serialize)]
struct Dropped {
    blob: BlobId,
    name: Option<String>,
    reason: String,
}

/// The result of the command.
#[derive(Debug, Serialize)]
pub(super) struct Outcome {
    /// Whether the disk was changed.
    applied: bool,
    damaged: Vec<Dropped>,
    /// Other changes, and their consequences.
    notes: Vec<String>,
    /// The names of the lvols that remain.
    kept: Vec<String>,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Dropped { blob, name, reason } in &self.damaged {
            writeln!(f, "damaged: blob {blob} ({}): {reason}", name.as_deref().unwrap_or("name unknown"))?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "note: {note}"))?;
        self.kept.iter().try_for_each(|name| writeln!(f, "kept: {name}"))?;
        let [damaged, kept] = [self.damaged.len(), self.kept.len()];
        match self.applied {
            true => write!(f, "{damaged} blobs were dropped, and the lvstore opens with {kept} lvols"),
            false => write!(f, "nothing was changed; add --yes to drop {damaged} blobs and keep {kept} lvols"),
        }
    }
}

impl Repair {
    pub(super) fn run(&self) -> Result<Outcome, String> {
        let salvage = Salvage { truncate_journal: self.truncate_journal, uuid: self.uuid };
        let error = match self.attempt(salvage.clone(), self.yes)? {
            Ok(outcome) => return Ok(outcome),
            Err(error @ Error::Damaged(_)) => error,
            Err(error @ Error::Unsupported(_)) => return Err(format!("cannot repair the disk: {error}")),
            Err(error) => return Err(format!("cannot repair the lvstore: {error}; check the path and the device")),
        };
        // Dry runs determine which further flags would open the disk.
        let any = Some(Uuid::max());
        let remedies = [
            (Salvage { uuid: any, ..salvage }, "--uuid"),
            (Salvage { truncate_journal: true, ..salvage }, "--truncate-journal"),
            (Salvage { truncate_journal: true, uuid: any }, "--truncate-journal and --uuid"),
        ];
        let action = match remedies.into_iter().find(|(more, _)| matches!(self.attempt(more.clone(), false), Ok(Ok(_))))
        {
            Some((_, flags)) => format!("read --help, and repeat the command with {flags}"),
            None => "replace the disk, and restore the volumes that have no other replica from backups".to_owned(),
        };
        Err(format!("cannot repair the lvstore: {error}; {action}"))
    }

    /// The outer error means that the disk cannot be opened.
    fn attempt(&self, salvage: Salvage, applied: bool) -> Result<Result<Outcome, Error>, String> {
        let image = Image::of(open_unused(&self.input.image)?, self.input.offset)?;
        let device = Rc::new(FileDevice::new(image, !applied));
        let distrusts_replicas = salvage.truncate_journal;
        let options = LoadOptions { salvage: Some(salvage), retained: None };
        let reported = Cell::new(0);
        let progress = |LoadProgress { done, total, .. }| {
            let step = done >> 16;
            if reported.replace(step) < step {
                eprintln!("read {done} of {total} metadata pages");
            }
        };
        Ok(futures::executor::block_on(async {
            let (store, mut report) = Store::load(device, Rc::new(NoHooks), options, &progress).await?;
            // Only the metadata area of a replica has a label. Without its superblocks, no engine reads the replica
            // (rollback detection, rule 24).
            for area in store.lvols().iter().filter(|lvol| distrusts_replicas && !lvol.label().is_empty()) {
                area.write_zeroes(0, area.size_bytes()).await?;
                report.repaired.push(format!("{} is cleared, so its replica counts as rolled back", area.name()));
            }
            let kept = store.lvols().iter().map(Lvol::name).collect();
            store.unload().await?;
            let damaged =
                report.damaged.into_iter().map(|blob| Dropped { blob: blob.id, name: blob.name, reason: blob.reason });
            Ok(Outcome { applied, damaged: damaged.collect(), notes: report.repaired, kept })
        }))
    }
}
