//! `addax volume expand`: requests a larger size and waits until hosts can see it.
//!
//! *Invariants.* An invalid size, or one for which a disk lacks space, is rejected before anything is changed.

use std::time::Duration;

use addax_api::volume::CONDITION_EXPANDED;
use addax_api::{Volume, condition};
use anyhow::{Result, bail};
use indicatif::ProgressBar;
use kube::Client;
use serde_json::json;

use super::{api, capacity, existing, merge_spec, wait_until, with_reason};
use crate::output::bytes;

/// Requests the size and waits until the volume has it.
pub async fn run(client: &Client, volume: &str, size: i64, limit: Duration, bar: &ProgressBar) -> Result<()> {
    let volumes = api::<Volume>(client);
    let found = existing::<Volume>(client, volume).await?;
    check(volume, &found, size)?;
    if !found.is_expanded_to(size) {
        capacity::require_growth(client, volume, size).await?;
    }
    if found.spec.size != size {
        merge_spec::<Volume>(client, volume, json!({ "size": size })).await?;
    }
    let mut last = String::new();
    let what = format!("{} large", bytes(size));
    let waited = wait_until(&volumes, volume, limit, &what, |found| {
        if found?.is_expanded_to(size) {
            return Some(());
        }
        let status = found?.status.as_ref()?;
        let held = condition::get(&status.conditions, CONDITION_EXPANDED)?;
        if held.message != last {
            last.clone_from(&held.message);
            bar.set_message(format!("{volume}: {last}"));
        }
        None
    });
    let waited = waited.await;
    waited.map_err(|error| with_reason(error, Some(&last)).context("the expansion is still pending"))
}

/// Rejects a size that the volume cannot get. The current size is accepted: it cancels a pending expansion, and lets a
/// script repeat a finished one.
fn check(name: &str, volume: &Volume, size: i64) -> Result<()> {
    if volume.is_being_erased() {
        bail!("volume {name} is being removed");
    }
    let Some(config) = volume.status.as_ref().and_then(|status| status.config.as_ref()) else {
        bail!("volume {name} is still being created");
    };
    let has = config.size;
    if size < has {
        bail!("size {}: volume {name} has {} and cannot shrink", bytes(size), bytes(has));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use addax_api::{VolumeConfig, VolumeSpec, VolumeStatus};

    #[test]
    fn an_expansion_is_complete_only_when_the_engine_has_published_the_recorded_size() {
        let config = Some(VolumeConfig { size: 8 << 20, ..VolumeConfig::default() });
        let mut status = VolumeStatus { config, ..VolumeStatus::default() };
        let mut volume = Volume::new("v", VolumeSpec::with_size(8 << 20));
        volume.status = Some(status.clone());
        assert!(volume.is_expanded_to(8 << 20));
        assert!(!volume.is_expanded_to(9 << 20));

        condition::set(&mut status.conditions, CONDITION_EXPANDED, false, "Expanding", "", jiff::Timestamp::UNIX_EPOCH);
        volume.status = Some(status);
        assert!(!volume.is_expanded_to(8 << 20));
        volume.spec.size = 9 << 20;
        assert!(volume.is_expanded_to(8 << 20), "the condition belongs to a later request");
    }

    #[test]
    fn a_volume_cannot_shrink_but_an_expansion_can_be_repeated_or_cancelled() {
        let volume = |spec: i64, has: i64| {
            let config = Some(VolumeConfig { size: has, ..VolumeConfig::default() });
            let mut volume = Volume::new("v", VolumeSpec::with_size(spec));
            volume.status = Some(VolumeStatus { config, ..VolumeStatus::default() });
            volume
        };
        for (spec, has, size, said) in
            [(4 << 20, 4 << 20, 3 << 20, "has 4 MiB and cannot shrink"), (9 << 20, 4 << 20, 3 << 20, "cannot shrink")]
        {
            let refused = check("v", &volume(spec, has), size).unwrap_err().to_string();
            assert!(refused.contains(said), "{refused}");
        }
        for (spec, has, size) in [(4, 4, 4), (4, 4, 5), (9, 4, 9), (9, 4, 5), (9, 4, 4)] {
            check("v", &volume(spec << 20, has << 20), size << 20).unwrap();
        }
        let unmade = Volume::new("v", VolumeSpec::with_size(1 << 20));
        assert!(check("v", &unmade, 2 << 20).unwrap_err().to_string().contains("still being created"));
    }
}
