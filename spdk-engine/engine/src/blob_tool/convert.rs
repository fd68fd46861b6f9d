//! `addax-engine blob convert`: converts a journaled or redundant lvstore to SPDK's format, in place.
//!
//! *Invariants.* Nothing is written to a disk that is in use, that has errors, or that already has SPDK's format.
//!
//! *Failures.* No step changes the content of an lvol. A conversion that fails or is interrupted can be repeated.

use std::cell::Cell;
use std::fmt;
use std::path::Path;
use std::rc::Rc;

use blobstore_format::check::{Severity, check};
use blobstore_format::image::read_super;
use lvol_core::device::Device;
use lvol_core::{CopyProgress, Error, LoadOptions, NoHooks, Store};
use serde::Serialize;

use super::Image;
use super::device::{FileDevice, open_unused};

/// Progress is reported in this many steps.
const PROGRESS_STEPS: u64 = 20;

/// The result of the command.
#[derive(Debug, Serialize)]
pub(super) struct Conversion {
    /// False if the lvstore already had SPDK's format.
    converted: bool,
    /// Number of clusters that were stored in part, or that hid the data of a snapshot.
    filled_clusters: u64,
}

impl fmt::Display for Conversion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.converted {
            write!(f, "the lvstore now has SPDK's format; {} clusters were filled", self.filled_clusters)
        } else {
            f.write_str("the lvstore already has SPDK's format; nothing was changed")
        }
    }
}

/// Converts the lvstore that begins at byte `offset` of a device or file.
pub(super) fn convert(path: &Path, offset: u64) -> Result<Conversion, String> {
    let image = Image::of(open_unused(path)?, offset)?;
    let report = check(&image).map_err(|e| e.to_string())?;
    if let Some(finding) = report.findings.iter().find(|finding| finding.severity == Severity::Error) {
        return Err(damaged(finding));
    }
    if !read_super(&image).map_err(|e| e.to_string())?.has_journal() {
        return Ok(Conversion { converted: false, filled_clusters: 0 });
    }
    let device = Rc::new(FileDevice::new(image, false));
    match futures::executor::block_on(fill_and_convert(device.clone())) {
        Ok(filled_clusters) => Ok(Conversion { converted: true, filled_clusters }),
        Err(Error::Damaged(reason)) => Err(damaged(&reason)),
        Err(error) => {
            let (cause, action) = match (&error, device.first_error.take()) {
                (_, Some(cause)) => (cause.to_string(), "fix the cause"),
                (Error::NoSpace(_), None) => (error.to_string(), "delete snapshots or volumes on this disk"),
                (Error::ExternalSnapshot, None) => (error.to_string(), "inflate the clones of that device"),
                (_, None) => (error.to_string(), "fix the cause"),
            };
            Err(format!("the conversion failed: {cause}; all lvols keep their content, so {action} and try again"))
        }
    }
}

fn damaged(reason: &dyn fmt::Display) -> String {
    format!(
        "cannot convert a damaged lvstore: {reason}; `addax-engine blob check` lists all problems, and `addax-engine blob repair` drops the damaged blobs"
    )
}

/// Returns the number of clusters that were filled.
async fn fill_and_convert(device: Rc<dyn Device>) -> Result<u64, Error> {
    let (store, _) = Store::load(device, Rc::new(NoHooks), LoadOptions::default(), &|_| {}).await?;
    let reported = Cell::new(None);
    let filled = Cell::new(0);
    let progress = |CopyProgress { copied_clusters, total_clusters }| {
        filled.set(copied_clusters);
        let step = (copied_clusters * PROGRESS_STEPS).checked_div(total_clusters);
        if reported.replace(step) != step {
            eprintln!("filled {copied_clusters} of {total_clusters} clusters");
        }
    };
    store.convert_to_spdk(&progress).await?;
    Ok(filled.get())
}
