//! How the controller has a node freeze a file system, by two annotations of the Volume. A label names the node, so that each
//! watches only what is for it.
//!
//! ```text
//! controller:  freeze ID ─────────────▶ (snapshot) ─▶ thaw ID ────────────▶ takes all away
//! node:                  └─▶ frozen ID                        └─▶ thawed ID
//! ```
//!
//! *Invariants.* A node thaws after [`LIMIT`] whatever happens, and when its plugin starts. It says `thawed` only if it has kept
//! the file system frozen all the time since it said `frozen`; else `failed ID WHY`.

use std::time::Duration;

use addax_api::{ResourceExt, Volume};
use serde_json::json;
use tonic::Status;

use crate::Result;
use crate::objects::{Objects, Patience};

/// Label: the node that is asked.
pub const NODE: &str = "addax.io/csi-freeze-node";
const REQUEST: &str = "addax.io/csi-freeze";
const ANSWER: &str = "addax.io/csi-freeze-response";

/// The longest time that a file system is frozen.
pub const LIMIT: Duration = Duration::from_secs(30);

/// What a node is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Freeze,
    Thaw,
}

impl Step {
    /// As it is asked for, and as it is answered.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Freeze => ("freeze", "frozen"),
            Self::Thaw => ("thaw", "thawed"),
        }
    }
}

/// What is asked of the volume's node, and under which id.
pub fn request(volume: &Volume) -> Option<(Step, &str)> {
    let (word, id) = volume.annotations().get(REQUEST)?.split_once(' ')?;
    [Step::Freeze, Step::Thaw].into_iter().find(|step| step.words().0 == word).map(|step| (step, id))
}

/// What has become of the request; `None` while it is open.
pub fn outcome(volume: &Volume) -> Option<std::result::Result<(), &str>> {
    let (step, id) = request(volume)?;
    let answer = volume.annotations().get(ANSWER)?;
    if *answer == format!("{} {id}", step.words().1) {
        return Some(Ok(()));
    }
    answer.strip_prefix(&format!("failed {id} ")).map(Err)
}

/// The node's part.
pub async fn answer(objects: &Objects, volume: &str, step: Step, id: &str, outcome: Result<()>) -> Result<()> {
    let answer = match outcome {
        Ok(()) => format!("{} {id}", step.words().1),
        Err(why) => format!("failed {id} {}", why.message()),
    };
    objects.patch::<Volume>(volume, json!({"metadata": {"annotations": {ANSWER: answer}}})).await.map(drop)
}

/// The controller's part: asks, and waits for the answer.
pub async fn ask(objects: &Objects, volume: &str, node: &str, step: Step, id: &str) -> Result<()> {
    let word = step.words().0;
    let patch = json!({"metadata": {"labels": {NODE: node}, "annotations": {REQUEST: format!("{word} {id}")}}});
    let mut found: Volume = objects.patch(volume, patch).await?;
    let patience = Patience::of(LIMIT);
    loop {
        if request(&found) != Some((step, id)) {
            return Err(Status::aborted(format!("another snapshot of volume {volume} is being taken")));
        }
        if let Some(outcome) = outcome(&found) {
            return outcome.map_err(|why| Status::aborted(format!("volume {volume} on node {node}: {why}")));
        }
        let hint = "a snapshot without it is taken with the parameter freeze: \"false\"";
        patience.pause(format!("the plugin of node {node} does not {word} volume {volume}; {hint}")).await?;
        found = objects.get(volume).await?;
    }
}

/// Takes the request away, which also thaws.
pub async fn withdraw(objects: &Objects, volume: &str) -> Result<()> {
    let patch = json!({"metadata": {"labels": {NODE: null}, "annotations": {REQUEST: null, ANSWER: null}}});
    objects.patch::<Volume>(volume, patch).await.map(drop)
}
