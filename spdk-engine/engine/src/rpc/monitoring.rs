//! Methods for monitoring tools: latency histograms, queue-depth sampling, and notifications about bdevs.
//!
//! *Invariants.* Histograms and sampling are off until a call enables them, and end when their bdev is deleted.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use engine_rpc::request::Name;
use serde::Deserialize;
use serde_json::{Value, json};

use super::framework::TICK_RATE;
use super::params::{self, decode, decode_failed};
use super::{Methods, RpcError, RpcResult, When};
use crate::app::App;
use crate::bdev::histogram::{Histogram, HistogramOptions, IoType};
use crate::bdev::registry::{Entry, NotificationType};
use crate::reactor::driver::{NANOS_PER_S, Nanos};

/// Maximum number of borders in one `bdev_get_histogram_borders`.
const BORDERS_MAX: usize = 256;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EnableHistogram {
    name: String,
    enable: bool,
    opc: Option<IoType>,
    granularity: Option<u32>,
    min_nsec: Option<Nanos>,
    max_nsec: Option<Nanos>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GetBorders {
    name: String,
    /// Latencies in microseconds.
    borders: Vec<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SetSampling {
    name: String,
    /// The period in microseconds, or 0 to stop sampling.
    period: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GetNotifications {
    #[serde(default)]
    id: u64,
    max: Option<usize>,
}

/// Adds this module's methods.
pub(super) fn register(m: &mut Methods) {
    m.add("bdev_enable_histogram", When::Runtime, |app, p| async move { enable(&app, &decode(p, decode_failed)?) });
    m.add("bdev_get_histogram", When::Runtime, |app, p| async move {
        let Name { name } = decode(p, decode_failed)?;
        let histogram = histogram(&app, &name)?;
        let bytes: Vec<u8> = histogram.buckets().iter().flat_map(|count| count.to_le_bytes()).collect();
        Ok(json!({ "histogram": BASE64_STANDARD.encode(bytes), "granularity": histogram.options().granularity,
            "min_range": histogram.ranges().start(), "max_range": histogram.ranges().end(), "tsc_rate": TICK_RATE }))
    });
    m.add("bdev_get_histogram_borders", When::Runtime, |app, p| async move {
        let GetBorders { name, borders } = decode(p, decode_failed)?;
        if borders.len() > BORDERS_MAX {
            return Err(decode_failed());
        }
        let histogram = histogram(&app, &name)?;
        let counts = borders.into_iter().chain([u64::MAX]).map(|us| histogram.count_up_to(us.saturating_mul(1000)));
        Ok(json!({ "borders_count": counts.collect::<Vec<_>>() }))
    });
    m.add("bdev_set_qd_sampling_period", When::Runtime, |app, p| async move {
        let SetSampling { name, period } = decode(p, decode_failed)?;
        find(&app, &name)?.stats.set_sampling_period(app.core(), period);
        Ok(json!(true))
    });
    m.add("notify_get_types", When::Runtime, |_, p| async move {
        params::none(p.as_ref(), "notify_get_types")?;
        Ok(json!([NotificationType::Register, NotificationType::Unregister, NotificationType::Resize]))
    });
    m.add("notify_get_notifications", When::Runtime, |app, p| async move {
        let GetNotifications { id, max } = decode(p, || RpcError::invalid_params("Invalid argument"))?;
        Ok(json!(app.registry().notifications(id, max.unwrap_or(usize::MAX))))
    });
}

/// Returns the RPC calls that enable the current histograms.
pub(super) fn saved(app: &App) -> Vec<(String, Value)> {
    let call = |entry: &Arc<Entry>| {
        let mut params = json!(entry.stats.histogram()?.options());
        params["name"] = json!(entry.bdev.info().name);
        params["enable"] = json!(true);
        Some(("bdev_enable_histogram".to_owned(), params))
    };
    app.registry().list().iter().filter_map(call).collect()
}

fn find(app: &App, name: &str) -> Result<Arc<Entry>, RpcError> {
    app.registry().find(name).ok_or_else(|| RpcError::errno(libc::ENODEV))
}

fn histogram(app: &App, name: &str) -> Result<Histogram, RpcError> {
    let disabled = || RpcError::internal(format!("bdev {name} has no histogram; call bdev_enable_histogram first"));
    find(app, name)?.stats.histogram().ok_or_else(disabled)
}

fn enable(app: &App, request: &EnableHistogram) -> RpcResult {
    let entry = find(app, &request.name)?;
    let options = HistogramOptions {
        opc: request.opc,
        granularity: request.granularity.unwrap_or(7),
        min_nsec: request.min_nsec.unwrap_or(1000),
        max_nsec: request.max_nsec.unwrap_or(120 * NANOS_PER_S),
    };
    let empty = request.enable.then(|| Histogram::new(options)).transpose();
    entry.stats.set_histogram(empty.map_err(|error| RpcError::invalid_params(error.to_string()))?);
    Ok(json!(true))
}
