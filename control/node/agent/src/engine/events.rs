//! Dispatches the data plane's events to the engines that they concern.
//!
//! One task runs per agent. While a data plane is up, the task long-polls `addax_wait_events` on a
//! dedicated connection and wakes the engines.
//!
//! *Invariants.* Events only wake an engine, which then reads the current state. Lost, duplicate and late events are
//! therefore harmless. All engines are woken whenever events may have been lost, and for each new data plane. Only
//! rebuild progress is taken from the events themselves.
//!
//! *Failures.* The task reconnects as long as the data plane is up.

use std::sync::Arc;
use std::time::Duration;

use addax_api::nqn::volume_nqn;
use engine_rpc::method;
use engine_rpc::request::WaitEvents;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::Engines;
use super::build::volume_of;
use crate::rpc::{CALL_DEADLINE, Client, Event, RpcError, millis};
use crate::supervise::{Plane, PlaneStatus};

/// Timeout of one long poll. It bounds how late a broken connection is detected, and each poll costs one wake-up.
const WAIT: Duration = Duration::from_secs(30);
/// Delay before reconnecting.
const PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn run(engines: Engines, mut status: watch::Receiver<PlaneStatus>, shutdown: CancellationToken) {
    loop {
        let plane = status.borrow_and_update().plane.clone();
        let pump = async {
            match plane {
                Some(plane) => pump(&engines, &plane).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => return,
            changed = status.changed() => if changed.is_err() { return },
            () = pump => {}
        }
    }
}

/// Runs until the caller cancels it after a change in the data plane's status.
async fn pump(engines: &Engines, plane: &Arc<Plane>) {
    let mut after = 0;
    while !plane.client.is_closed() {
        if let Err(error) = poll(engines, plane, &mut after).await {
            tracing::warn!(%error, "the data plane's event stream was interrupted");
        }
        engines.wake_all();
        tokio::time::sleep(PAUSE).await;
    }
    std::future::pending().await
}

async fn poll(engines: &Engines, plane: &Plane, after: &mut u64) -> Result<(), RpcError> {
    let client = Client::connect(&plane.socket).await?;
    loop {
        let wait = WaitEvents { after: *after, timeout_ms: millis(WAIT) };
        let batch = client.request_within(method::addax_wait_events, &wait, WAIT + CALL_DEADLINE).await?;
        *after = batch.next;
        if batch.lost {
            engines.wake_all();
        }
        for event in &batch.events {
            dispatch(engines, event);
        }
    }
}

fn dispatch(engines: &Engines, event: &Event) {
    let volume = match event {
        Event::Connections { name } => name.strip_prefix(&volume_nqn("")).or_else(|| volume_of(name)),
        _ => event.mirror().and_then(volume_of),
    };
    let Some(signals) = volume.and_then(|volume| engines.signals(volume)) else { return };
    match event {
        Event::Connections { .. } => signals.connections.notify_one(),
        Event::Progress { replica, copied_blocks, total_blocks, .. } => {
            signals.set_progress(replica, *copied_blocks, *total_blocks);
        }
        Event::MembershipUpdate { .. } => signals.updates.notify_one(),
        Event::Checkpoint { .. } => signals.checkpoints.notify_one(),
        _ => {
            // A lost leg may be followed by a membership update, and checking costs only one call.
            signals.updates.notify_one();
            signals.stale();
        }
    }
}
