//! Trim: the agent of the attached node discards the unused blocks of the volume's mounted file systems.
//!
//! *Failures.* If the agent has lost the request, it is sent again. A second trim is harmless.

use addax_api::volume::{TrimStatus, VolumeState};
use addax_proto::engine_v1 as pb;

use super::Pass;
use crate::model::action::{Action, AgentCall};
use crate::model::message::signed;
use crate::model::patch;

/// Handles the request in `spec.trim`.
pub(super) fn step(pass: &mut Pass<'_>) {
    let id = &pass.old.spec.trim;
    let node = pass.old.spec.node_id.as_str();
    if id.is_empty() || pass.status().trim.as_ref().is_some_and(|done| done.id == *id) {
        return;
    }
    let mut done = TrimStatus { id: id.clone(), ..TrimStatus::default() };
    if pass.state() == VolumeState::Attached {
        let Some((agent, engine)) =
            pass.observed.agent(node).and_then(|agent| Some((agent, agent.engines.get(pass.name)?)))
        else {
            return pass.actions.push(Action::RequeueAt(patch::after(pass.now, 5)));
        };
        match &engine.trim {
            Some(trim) if !trim.finished => return,
            Some(trim) if trim.id == *id && trim.file_systems == 0 && trim.error.is_empty() => {
                done.skipped = format!("no file system of the volume is mounted on node {node}");
            }
            Some(trim) if trim.id == *id => {
                done.bytes = signed(trim.bytes);
                done.error = trim.error.clone();
            }
            _ => {
                let call =
                    AgentCall::TrimVolume(pb::TrimVolumeRequest { volume: pass.name.to_owned(), id: id.clone() });
                return pass.actions.push(agent.ask(node, call, pass.now));
            }
        }
    } else {
        done.skipped = "the volume is not attached".to_owned();
    }
    pass.status().trim = Some(done);
}
