//! Updates the formatting marker of a volume (ADR 90).

use std::time::Duration;

pub use addax_host::format_marker::{Event, before_detach};
use anyhow::{Result, anyhow};
use kube::Client;

/// Maximum time for checking the writes to a device before it is removed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Applies an event to the formatting marker of a volume.
pub async fn record(client: &Client, name: &str, event: Event<'_>) -> Result<()> {
    addax_host::format_marker::record(client, name, event).await.map_err(|status| anyhow!("{}", status.message()))
}

/// Runs `removal`, which removes the device of a failed mount. The next mount may still format the volume if no other
/// program has written to that device.
pub async fn around_removal(client: &Client, name: &str, removal: impl Future<Output = Result<()>>) -> Result<()> {
    let marker = tokio::time::timeout(CHECK_TIMEOUT, addax_host::format_marker::vouched(client, name)).await;
    if let Err(error) = removal.await {
        if !matches!(marker, Ok(None)) {
            let _ = tokio::time::timeout(CHECK_TIMEOUT, addax_host::format_marker::unseal(name)).await;
        }
        return Err(error);
    }
    match marker {
        Ok(Some(marker)) => record(client, name, Event::Removed(&marker)).await,
        _ => Ok(()),
    }
}

/// Permits the next mount to format a volume, after a confirmation, or withdraws the permission.
pub async fn allow(client: &Client, name: &str, confirmation: Option<String>, cancel: bool) -> Result<()> {
    let volume = crate::existing::<addax_api::Volume>(client, name).await?;
    if cancel {
        let from = addax_host::format_marker::of(&volume).filter(|marker| marker.requested);
        let event = Event::Replace { from: from.as_ref(), to: None };
        return if from.is_some() { record(client, name, event).await } else { Ok(()) };
    }
    let warning =
        format!("The next mount will erase volume {name}, unless it finds an ext4, XFS or Btrfs file system.");
    crate::prompt::confirm(name, &warning, confirmation)?;
    record(client, name, Event::Request).await
}
