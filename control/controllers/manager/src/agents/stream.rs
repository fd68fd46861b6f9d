//! Follows the event stream of one agent, and reopens it when it breaks.
//!
//! *Invariant.* The cached view is marked connected exactly while a stream is open and has delivered its initial state.
//!
//! *Failures.* Keep-alives detect a peer that disappears silently. Reconnects back off exponentially, but only up to
//! [`LONGEST_DELAY`], because everything on the node waits for the stream.

use std::sync::Arc;
use std::time::Duration;

use addax_credentials::control_plane::Channel;
use addax_plan::model::observed::AgentView;
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;
use pb::events_client::EventsClient;
use tonic::{Status, Streaming};

use super::{Route, view};
use crate::datastore::Datastore;

/// Delay before the first reconnect.
const FIRST_DELAY: Duration = Duration::from_millis(50);
/// Maximum delay between reconnects.
const LONGEST_DELAY: Duration = Duration::from_secs(5);
/// Deadline for receiving the agent's initial state.
const SYNC_DEADLINE: Duration = Duration::from_secs(15);

/// Follows an agent until the future is dropped. The routes are tried in turn, until the first of them has worked.
pub(super) async fn follow(store: Arc<Datastore>, node: String, mut routes: Vec<Route>) {
    let mut failures: u32 = 0;
    let mut index: usize = 0;
    while let Some(Route { address, channel }) = routes.get(index).cloned() {
        let opened = tokio::time::timeout(SYNC_DEADLINE, open(&node, &address, channel)).await;
        let end = match opened
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("the agent did not send its initial state in time")))
        {
            Ok((view, stream)) => {
                failures = 0;
                routes.truncate(index + 1);
                tracing::info!(node, address, "opened the agent's event stream");
                store.agent_synced(&node, view);
                let end = forward_events(&store, &node, stream).await;
                store.agent_lost(&node);
                end
            }
            Err(status) => status,
        };
        tracing::warn!(node, address, code = ?end.code(), message = end.message(), "the agent's event stream is unavailable; reconnecting");
        index = (index + 1) % routes.len();
        if index > 0 {
            continue;
        }
        let factor = 1_u32.checked_shl(failures).unwrap_or(u32::MAX);
        failures = failures.saturating_add(1);
        tokio::time::sleep(FIRST_DELAY.saturating_mul(factor).min(LONGEST_DELAY)).await;
    }
}

/// Opens the stream and reads the initial state.
async fn open(node: &str, address: &str, channel: Channel) -> Result<(AgentView, Streaming<pb::Event>), Status> {
    let mut stream = EventsClient::new(channel).watch(pb::WatchRequest {}).await?.into_inner();
    let mut agent = AgentView { address: address.to_owned(), ..AgentView::default() };
    loop {
        let event = stream.message().await?.ok_or_else(ended)?;
        match event.object {
            Some(pb::event::Object::Synced(_)) => return Ok((agent, stream)),
            // Another node of the same machine may have taken over a former port.
            Some(pb::event::Object::Info(info)) if info.node != node => {
                return Err(Status::unavailable(format!("this address belongs to the agent of node {}", info.node)));
            }
            Some(object) => {
                if let Some(change) = view::change(object, Timestamp::now()) {
                    change.apply(&mut agent);
                }
            }
            None => {}
        }
    }
}

async fn forward_events(store: &Datastore, node: &str, mut stream: Streaming<pb::Event>) -> Status {
    loop {
        match stream.message().await {
            Ok(Some(event)) => {
                let change = event.object.and_then(|object| view::change(object, Timestamp::now()));
                if let Some(change) = change {
                    store.apply_agent_event(node, change);
                }
            }
            Ok(None) => return ended(),
            Err(status) => return status,
        }
    }
}

fn ended() -> Status {
    Status::unavailable("the agent closed the stream")
}
