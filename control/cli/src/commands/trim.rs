//! `addax volume trim`.

use std::time::Duration;

use addax_api::Volume;
use anyhow::{Result, ensure};
use kube::Client;
use serde_json::json;

use super::{api, given, patch_spec, wait_until};
use crate::output::{self, Format};

/// Requests a trim and waits for its result, or for that of a later request.
pub async fn run(client: &Client, name: &str, limit: Duration, format: Format) -> Result<()> {
    patch_spec::<Volume>(client, name, given(&json!({"trim": uuid::Uuid::new_v4()}))?).await?;
    let answer = |volume: &Volume| volume.status.as_ref()?.trim.clone().filter(|done| done.id == volume.spec.trim);
    let done = wait_until(&api::<Volume>(client), name, limit, "trimmed", |volume| answer(volume?)).await?;
    ensure!(done.error.is_empty() && done.skipped.is_empty(), "{name}: {}{}", done.error, done.skipped);
    output::print(format, &["volume", "trimmed"], &[done], |done| vec![name.to_owned(), output::bytes(done.bytes)])
}
