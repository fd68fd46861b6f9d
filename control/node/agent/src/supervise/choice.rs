//! Chooses the engine image for the next data-plane process.
//!
//! A requested image is on trial until it has stayed up for a while, after which it is *proven*. If it exits [`TRIES`]
//! times on trial, the agent rolls back to the last proven image until another one is requested.
//!
//! *Invariants.* Both outcomes are persisted, so an agent restart neither retries a bad image nor puts a good one on
//! trial.

use std::path::Path;

use addax_proto::engine_v1 as pb;
use serde::{Deserialize, Serialize};

use crate::state::slots::Slots;

const TRIES: u32 = 2;
const FILE: &str = "image";

/// Image selection state. An empty image name means the installed binary.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ImageChoice {
    wanted: String,
    proven: String,
    error: String,
    failures: u32,
    /// The image that is running, or that ran last.
    pub(super) running: String,
    /// Whether the running process is `addax-spdk`, which no image can replace.
    pub(super) ignores_images: bool,
}

impl ImageChoice {
    /// Reads the persisted state from a directory. If it is unreadable, the requested image goes on trial.
    pub(super) fn read(directory: &Path) -> Self {
        let kept = || serde_json::from_slice(&Slots::open(directory, FILE).1?).ok();
        kept().unwrap_or_default()
    }

    pub(super) async fn keep(&self, directory: &Path) {
        let directory = directory.to_owned();
        let bytes = serde_json::to_vec(self).unwrap_or_default();
        let kept = tokio::task::spawn_blocking(move || Slots::open(&directory, FILE).0.write(&bytes)).await;
        if !matches!(kept, Ok(Ok(()))) {
            tracing::warn!(?kept, "cannot persist the outcome of an image's trial; the next agent repeats the trial");
        }
    }

    pub(super) fn want(&mut self, image: &str) {
        if self.wanted != image {
            self.wanted = image.to_owned();
            self.error = String::new();
            self.failures = 0;
        }
    }

    pub(super) fn next(&self) -> &str {
        if self.error.is_empty() { &self.wanted } else { &self.proven }
    }

    pub(super) fn is_on_trial(&self) -> bool {
        self.next() != self.proven
    }

    pub(super) fn prove(&mut self) {
        self.proven = self.next().to_owned();
    }

    /// Records an unexpected exit of the process. Returns whether this causes a rollback.
    pub(super) fn ended(&mut self, reason: &str) -> bool {
        self.failures += u32::from(self.is_on_trial());
        let gives_up = self.is_on_trial() && self.failures >= TRIES;
        if gives_up {
            self.error = format!("'{}' was rolled back: {reason}", self.wanted);
        }
        gives_up
    }

    pub(super) fn to_message(&self) -> Option<pb::ImageState> {
        let Self { wanted, proven, error, running, ignores_images, .. } = self.clone();
        (!ignores_images).then_some(pb::ImageState { desired: wanted, running, error, last_known_good: proven })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_image_on_trial_is_rolled_back_and_the_rollback_persists() {
        let directory = tempfile::tempdir().unwrap();
        let mut choice = ImageChoice::default();
        choice.want("good");
        choice.prove();
        assert!((0..5).all(|_| !choice.ended("crash")));
        choice.want("bad");
        assert_eq!((choice.ended("crash"), choice.ended("crash"), choice.next()), (false, true, "good"));
        choice.keep(directory.path()).await;

        let mut choice = ImageChoice::read(directory.path());
        choice.want("bad");
        assert_eq!((choice.next(), choice.is_on_trial()), ("good", false));
    }
}
