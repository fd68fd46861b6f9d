//! The facts on a volume's replicas, as the API objects show them (irreversible facts, rule 30).
//!
//! [`addax_facts`] defines the facts. `status.facts` may be behind the replicas.

pub use addax_facts::{
    Binding, DataState, ExpectedLoad, LoadProgress, LoadState, Loaded, Loading, PartialRestore, Refusal,
    SourceEvidence, UNIT_BYTES_MIN, VolumeFacts,
};

use crate::{Volume, VolumeConfig};

impl VolumeConfig {
    /// Binds the revert with this ID to the membership record.
    pub fn bind_revert(&self, id: &str) -> Binding {
        Binding { request: format!("revert/{id}"), lineage: self.lineage.clone(), epoch: self.epoch }
    }

    /// Binds the restore in place with this ID to the membership record.
    pub fn bind_restore(&self, id: &str) -> Binding {
        Binding { request: format!("{}{id}", Binding::RESTORE), lineage: self.lineage.clone(), epoch: self.epoch }
    }
}

impl Volume {
    /// Returns the facts that the replicas have reported, if any.
    pub fn facts(&self) -> Option<&VolumeFacts> {
        self.status.as_ref()?.facts.as_deref()
    }

    /// Returns the facts if they are newer than the last outcome in `status.restore`.
    pub fn facts_after_restore(&self) -> Option<&VolumeFacts> {
        let settled = self.status.as_ref()?.restore.as_ref().map_or(0, |restore| restore.settled_epoch);
        self.facts().filter(|facts| facts.epoch > settled)
    }

    /// Returns the load that the spec requests or the status shows, unless the status shows that it has ended.
    pub fn expected_load(&self) -> Option<ExpectedLoad> {
        if self.facts().is_some_and(|facts| facts.loaded.is_some()) {
            return None;
        }
        let loading = self.facts_after_restore().and_then(|facts| facts.loading.clone());
        let has_begun = loading.is_some() || self.is_loading();
        (has_begun || self.has_unfinished_load()).then(|| ExpectedLoad {
            loading,
            may_have_begun: has_begun || self.facts().is_some_and(VolumeFacts::are_lost),
            had_host: self.facts().is_some_and(|facts| facts.host_epoch > 0),
            is_abandoned: self.abandons_source(),
        })
    }

    /// Checks a request against the reported facts. The agent repeats the check against the replicas.
    ///
    /// # Errors
    /// The reason why the request is void.
    pub fn check_binding(&self, binding: &Binding) -> Result<(), Refusal> {
        let config = self.status.as_ref().and_then(|status| status.config.as_ref());
        self.facts().zip(config).map_or(Ok(()), |(facts, config)| facts.check(binding, &config.lineage))
    }

    /// Whether the reported facts show that the host may still have a device from before another host had the volume.
    pub fn has_outdated_device(&self, host: &str, declared: Option<u64>) -> bool {
        self.facts().is_some_and(|facts| facts.caches.is_outdated(host, declared))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(epoch: u64) -> VolumeFacts {
        VolumeFacts { lineage: "l".to_owned(), epoch, ..VolumeFacts::default() }
    }

    /// Returns an instant restore whose status has this phase and these facts.
    fn instant(phase: &str, facts: Option<&VolumeFacts>, is_abandoned: bool) -> Volume {
        let volume = serde_json::json!({
            "apiVersion": "addax.io/v1alpha1",
            "kind": "Volume",
            "metadata": {"name": "v", "uid": "uid"},
            "spec": {"size": 1 << 30, "instantRestore": true, "abandonSource": if is_abandoned { "uid" } else { "" }},
        });
        let mut volume: Volume = serde_json::from_value(volume).unwrap();
        let restore = serde_json::json!({"phase": phase, "initialized": phase == "restored"});
        let status = volume.status.get_or_insert_default();
        status.restore = serde_json::from_value(restore).unwrap();
        status.facts = facts.cloned().map(|facts| Box::new(facts.summary()));
        volume
    }

    /// Each stage of a load is combined with the API objects of each stage, and with lost facts.
    #[test]
    fn rule_30_a_load_is_never_served_ungated_or_repeated_over_a_host_whatever_was_lost() {
        const SIZE: u64 = 2 * UNIT_BYTES_MIN;
        let mut begun = open(1);
        begun.begin_load("b1", "id", SIZE).unwrap();
        let mut used = begun.clone();
        used.admit_hosts().unwrap();
        let mut loaded = used.clone();
        loaded.commit_load(std::slice::from_ref(&(0..SIZE)), 0);
        let stages = [open(1), begun, used, loaded];
        let lost = VolumeFacts::default();
        let reopen = |stored: &VolumeFacts, volume: &Volume| {
            let mut facts = stored.clone();
            volume.expected_load().map_or(Ok(()), |load| facts.expect_load(&load, "l", SIZE)).map(|()| facts)
        };

        // The first engines may fail before they record anything.
        let mut first = reopen(&lost, &instant("restoring", None, false)).unwrap();
        assert_eq!(first.admit_hosts(), Err(Refusal::AwaitsLoad));
        first.begin_load("b1", "id", SIZE).unwrap();
        first.admit_hosts().unwrap();

        for phase in ["restoring", "loading"] {
            for reported in stages[..3].iter().chain([&lost]) {
                let volume = instant(phase, Some(reported), false);
                for stored in &stages[1..] {
                    assert_eq!(reopen(stored, &volume).as_ref(), Ok(stored));
                }
                match reopen(&stages[0], &volume) {
                    Ok(mut facts) => {
                        assert!(reported.host_epoch == 0 && (facts.admit_hosts().is_err() || facts.loading.is_some()));
                    }
                    Err(refusal) => assert!(refusal == Refusal::LostLoad && reported.host_epoch > 0),
                }
                if phase == "loading" || *reported != stages[0] {
                    assert_eq!(reopen(&lost, &volume), Err(Refusal::LostLoad));
                    let mut kept = reopen(&lost, &instant(phase, Some(reported), true)).unwrap();
                    assert_eq!(kept.begin_load("b2", "other", SIZE), Err(Refusal::Sealed));
                    kept.admit_hosts().unwrap();
                    assert!(kept.loading.is_none() && kept.loaded.unwrap().missing_bytes == SIZE);
                }
            }
        }
        assert_eq!(instant("loading", Some(&stages[3]), false).expected_load(), None);
        assert_eq!(instant("restored", None, false).expected_load(), None);
    }
}
