//! `addax volume flatten`: sets `spec.flatten` and waits until no replica depends on the source snapshot.

use addax_api::volume::CONDITION_FLATTENED;
use addax_api::{Volume, condition};
use anyhow::{Result, ensure};
use serde_json::json;

use super::limit::Limit;
use super::{api, existing, merge_spec, wait_until, with_reason};
use crate::context::Context;

/// Returns whether flattening was requested and has completed.
pub fn is_complete(volume: &Volume) -> bool {
    volume.status.as_ref().is_some_and(|status| condition::is_true(&status.conditions, CONDITION_FLATTENED))
}

/// Requests flattening and waits for it, or cancels it.
pub async fn run(cx: &Context, name: &str, cancel: bool, limit: Limit<'_>) -> Result<()> {
    let volume = existing::<Volume>(&cx.client, name).await?;
    ensure!(!cancel || !is_complete(&volume), "cannot cancel flattening volume {name}: it has already completed");
    merge_spec::<Volume>(&cx.client, name, json!({ "flatten": !cancel })).await?;
    if cancel {
        return Ok(());
    }
    let bar = cx.progress(format!("{name}: flattening"));
    let mut last = String::new();
    let waited = wait_until(&api::<Volume>(&cx.client), name, limit, "flattened", |found| {
        let Some(found) = found.filter(|found| found.spec.flatten) else { return Some(false) };
        last.clone_from(&condition::get(&found.status.as_ref()?.conditions, CONDITION_FLATTENED)?.message);
        bar.set_message(format!("{name}: {last}"));
        is_complete(found).then_some(true)
    })
    .await;
    bar.finish_and_clear();
    let pending = |error| with_reason(error, Some(&last)).context("flattening continues in the background");
    ensure!(waited.map_err(pending)?, "volume {name} was not flattened: it was deleted, or the request was canceled");
    Ok(())
}
