//! The protocol by which the controller plugin has a node plugin freeze a file system, using two annotations of the
//! Volume. A label names the node, so that each node watches only its own requests.
//!
//! ```text
//! controller:  freeze ID ─────────────▶ (snapshot) ─▶ thaw ID ────────────▶ clears label and annotations
//! node:                  └─▶ frozen ID                        └─▶ thawed ID
//! ```
//!
//! *Invariants.* A node always thaws after [`LIMIT`], and when its plugin starts. It responds `thawed` only if the file
//! system stayed frozen ever since it responded `frozen`. Otherwise it responds `failed ID REASON`. If another program
//! has frozen the file system, the node leaves it frozen, and checks that it still is after the snapshot.

use std::time::Duration;

use addax_api::{ResourceExt, Volume};
use serde_json::json;
use tonic::Status;

use crate::Result;
use crate::objects::{Backoff, Objects};

/// Label that names the node to which the request is addressed.
pub const NODE: &str = "addax.io/csi-freeze-node";
const REQUEST: &str = "addax.io/csi-freeze";
const ANSWER: &str = "addax.io/csi-freeze-response";

/// Maximum time for which a file system stays frozen.
pub const LIMIT: Duration = Duration::from_secs(30);

/// Operation that a node is requested to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Freeze,
    Thaw,
}

impl Step {
    /// Returns the keywords of the request and of its response.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Freeze => ("freeze", "frozen"),
            Self::Thaw => ("thaw", "thawed"),
        }
    }
}

/// Returns the current request to the volume's node, and its ID.
pub fn request(volume: &Volume) -> Option<(Step, &str)> {
    let (word, id) = volume.annotations().get(REQUEST)?.split_once(' ')?;
    [Step::Freeze, Step::Thaw].into_iter().find(|step| step.words().0 == word).map(|step| (step, id))
}

/// Returns the result of the current request, or `None` while it is pending.
pub(crate) fn outcome(volume: &Volume) -> Option<std::result::Result<(), &str>> {
    let (step, id) = request(volume)?;
    let answer = volume.annotations().get(ANSWER)?;
    if *answer == format!("{} {id}", step.words().1) {
        return Some(Ok(()));
    }
    answer.strip_prefix(&format!("failed {id} ")).map(Err)
}

/// Writes the node plugin's response.
pub async fn answer(objects: &Objects, volume: &str, step: Step, id: &str, outcome: Result<()>) -> Result<()> {
    let answer = match outcome {
        Ok(()) => format!("{} {id}", step.words().1),
        Err(why) => format!("failed {id} {}", why.message()),
    };
    objects.patch::<Volume>(volume, json!({"metadata": {"annotations": {ANSWER: answer}}})).await.map(drop)
}

/// Sends a request from the controller plugin and waits for the response.
pub async fn ask(objects: &Objects, volume: &str, node: &str, step: Step, id: &str) -> Result<()> {
    let word = step.words().0;
    let patch = json!({"metadata": {"labels": {NODE: node}, "annotations": {REQUEST: format!("{word} {id}")}}});
    let mut found: Volume = objects.patch(volume, patch).await?;
    let timeout = Backoff::of(LIMIT);
    loop {
        if request(&found) != Some((step, id)) {
            return Err(Status::aborted(format!("another snapshot of volume {volume} is being taken")));
        }
        if let Some(outcome) = outcome(&found) {
            return outcome.map_err(|why| Status::aborted(format!("volume {volume} on node {node}: {why}")));
        }
        let hint = "to take the snapshot without freezing, set the parameter freeze: \"false\"";
        timeout.pause(format!("waiting for the plugin of node {node} to {word} volume {volume}; {hint}")).await?;
        found = objects.get(volume).await?;
    }
}

/// Withdraws the request, which also thaws the file system.
pub async fn withdraw(objects: &Objects, volume: &str) -> Result<()> {
    let patch = json!({"metadata": {"labels": {NODE: null}, "annotations": {REQUEST: null, ANSWER: null}}});
    objects.patch::<Volume>(volume, patch).await.map(drop)
}
