//! The protocol by which the host of a volume is asked to flush or freeze its file system, using two annotations of the
//! Volume. The requester is the CSI controller plugin or the volume's manager.
//!
//! ```text
//! requester:  freeze ID ─────────────▶ (snapshot) ─▶ thaw ID ────────────▶ clears label and annotations
//! host:                 └─▶ frozen ID                        └─▶ thawed ID
//! ```
//!
//! The request `sync ID` has the single response `synced ID`. A label addresses a request to the CSI plugin of a node, so that each
//! node watches only its own requests. Without it, the request is for the plain host that has connected the volume.
//!
//! *Invariants.* A host always thaws after [`LIMIT`], and when its daemon starts. It responds `thawed` only if the file
//! system stayed frozen ever since it responded `frozen`. Otherwise it responds `failed ID REASON`. If another program
//! has frozen the file system, the host leaves it frozen, and checks that it still is after the snapshot.

use std::time::Duration;

use serde_json::{Value, json};

use crate::{ResourceExt, Volume};

/// Label that names the node to whose CSI plugin the request is addressed.
pub const NODE: &str = "addax.io/csi-freeze-node";
/// Annotation with the request.
pub const REQUEST: &str = "addax.io/csi-freeze";
/// Annotation with the response.
pub const RESPONSE: &str = "addax.io/csi-freeze-response";
/// Maximum length of a response, in bytes.
pub const RESPONSE_BYTES_MAX: usize = 1024;

/// Maximum time for which a file system stays frozen, and for which a requester waits for a response.
pub const LIMIT: Duration = Duration::from_secs(30);

/// Operation that a host is requested to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Flush the file system.
    Sync,
    /// Flush the file system, and block its writers.
    Freeze,
    /// End the freeze with the same ID.
    Thaw,
}

impl Step {
    /// Returns the keywords of the request and of its response.
    pub fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Sync => ("sync", "synced"),
            Self::Freeze => ("freeze", "frozen"),
            Self::Thaw => ("thaw", "thawed"),
        }
    }
}

/// A host's response to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response<'a> {
    /// The host has performed the step.
    Done,
    /// A plain host has connected the volume, but has not mounted it.
    Unmounted,
    /// The step has failed for this reason.
    Failed(&'a str),
}

/// Returns the current request to the volume's host, and its ID.
pub fn request(volume: &Volume) -> Option<(Step, &str)> {
    let (word, id) = volume.annotations().get(REQUEST)?.split_once(' ')?;
    [Step::Sync, Step::Freeze, Step::Thaw].into_iter().find(|step| step.words().0 == word).map(|step| (step, id))
}

/// Returns the response to the current request, or `None` while it is pending.
pub fn response(volume: &Volume) -> Option<Response<'_>> {
    let (step, id) = request(volume)?;
    let (word, rest) = volume.annotations().get(RESPONSE)?.split_once(' ')?;
    match word {
        "failed" => rest.strip_prefix(id)?.strip_prefix(' ').map(Response::Failed),
        "unmounted" => (rest == id).then_some(Response::Unmounted),
        _ => (word == step.words().1 && rest == id).then_some(Response::Done),
    }
}

/// Returns the current request if it has no response yet.
pub fn pending(volume: &Volume) -> Option<(Step, &str)> {
    request(volume).filter(|_| response(volume).is_none())
}

/// Returns the merge patch that sends a request to the CSI plugin of `node`, or else to a plain host.
pub fn request_patch(node: Option<&str>, step: Step, id: &str) -> Value {
    json!({"metadata": {"labels": {NODE: node}, "annotations": {REQUEST: format!("{} {id}", step.words().0)}}})
}

/// Returns the merge patch that responds to a request.
pub fn response_patch(step: Step, id: &str, response: Response<'_>) -> Value {
    let mut text = match response {
        Response::Done => format!("{} {id}", step.words().1),
        Response::Unmounted => format!("unmounted {id}"),
        Response::Failed(why) => format!("failed {id} {why}"),
    };
    while text.len() > RESPONSE_BYTES_MAX {
        text.pop();
    }
    json!({"metadata": {"annotations": {RESPONSE: text}}})
}

/// Returns the merge patch that withdraws the request, which also thaws the file system.
pub fn withdrawal_patch() -> Value {
    json!({"metadata": {"labels": {NODE: null}, "annotations": {REQUEST: null, RESPONSE: null}}})
}
