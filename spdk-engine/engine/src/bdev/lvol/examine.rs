//! Examines new bdevs for lvstores and loads them.
//!
//! *Failures.* A bdev without an lvstore is ignored silently. A bdev with a corrupt lvstore, or one in another format,
//! is left unchanged, and the reason is logged. Probing an unresponsive bdev times out after [`PROBE_NS`].

use std::sync::Arc;

use engine_app::App;
use engine_bdev::BdevError;
use engine_bdev::activity::unless_stalled;
use engine_bdev::registry::{Access, Entry};
use engine_reactor::driver::{NANOS_PER_S, Nanos};
use lvol_core::Error;
use serde_json::json;

use super::owner::{self, Open};
use super::stores::{Lvols, OpenError};

/// Timeout for reading the first page of a bdev.
const PROBE_NS: Nanos = 30 * NANOS_PER_S;

/// Opens the store on a device, if there is one.
pub async fn examine(app: App, entry: Arc<Entry>) {
    let base = entry.bdev.info().name;
    match probe(&app, &entry).await {
        Ok(true) => {}
        Ok(false) => return,
        Err(error) => return report_load_failure(&app, &entry, &error.into()),
    }
    if app.registry().claimed_by(&base).is_some() {
        // The bdev was formatted as an lvstore or claimed by another module during the probe.
        return;
    }
    let lvols = Lvols::of(&app);
    if let Err(error) = lvols.open(&entry, Open::Load).await {
        report_load_failure(&app, &entry, &error);
    }
}

async fn probe(app: &App, entry: &Arc<Entry>) -> Result<bool, Error> {
    let base = entry.bdev.info().name;
    // Keep the bdev open so that it is not removed during the read.
    let Ok(_open) = app.registry().open(&base, Access::ReadOnly, |_| {}) else { return Ok(false) };
    let on = app.core().data_cores().first().copied().unwrap_or(engine_reactor::CONTROL);
    let probed = Arc::clone(entry);
    let call = app.core().call_async(on, move |core| owner::probe(core.clone(), probed));
    match unless_stalled(app.core(), PROBE_NS, || entry.activity.requests(), call).await {
        Some(answer) => answer.unwrap_or(Ok(false)),
        None => {
            tracing::error!(base, "timed out probing the bdev for an lvstore; skipping it");
            Err(Error::Device(lvol_core::DeviceError::Io))
        }
    }
}

fn report_load_failure(app: &App, entry: &Entry, error: &OpenError) {
    let base = &entry.bdev.info().name;
    let is_device_fault = matches!(error, OpenError::Store(Error::Device(_)) | OpenError::Device(BdevError::Io { .. }));
    entry.activity.set_load_error(error.to_string(), is_device_fault);
    tracing::error!(base, %error, "cannot load the lvstore on this bdev");
    app.events().push("lvstore", base, json!({ "base_bdev": base, "state": "refused", "reason": error.to_string() }));
}
