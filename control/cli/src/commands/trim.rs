//! `addax volume trim`.

use std::time::Duration;

use addax_api::Volume;
use anyhow::{Result, ensure};
use serde_json::json;

use super::{api, merge_spec, wait_until};
use crate::context::Context;
use crate::output;

/// Requests a trim and waits for its result, or for that of a later request.
pub async fn run(cx: &Context, name: &str, limit: Duration) -> Result<()> {
    merge_spec::<Volume>(&cx.client, name, json!({"trim": uuid::Uuid::new_v4()})).await?;
    let answer = |volume: &Volume| volume.status.as_ref()?.trim.clone().filter(|done| done.id == volume.spec.trim);
    let done = wait_until(&api::<Volume>(&cx.client), name, limit, "trimmed", |volume| answer(volume?)).await?;
    ensure!(done.error.is_empty() && done.skipped.is_empty(), "{name}: {}{}", done.error, done.skipped);
    cx.print(&["volume", "trimmed"], &[done], |done| vec![name.to_owned(), output::bytes(done.bytes)])
}
