//! Publishes the progress of a disk's long operation, for which the owner of the disk or of a replica may be waiting.
//!
//! *Invariants.* This runs in the owner's task, so the two never update the published disk concurrently.
//!
//! *Failures.* No progress is shown while the data plane is down.

use std::time::Duration;

use addax_proto::engine_v1 as pb;
use engine_rpc::lvol::GetActivity;
use engine_rpc::method;
use pb::event::Object;

use super::{DiskContext, Table, attach};
use crate::hub::Key;

/// Interval between reports. It bounds the API writes during an operation.
const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until it is dropped.
pub(super) async fn publish(context: DiskContext, table: Table, name: String) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let progress = read(&context, &table, &name).await;
        if let Some(disk) = context.hub.disk(&name).filter(|disk| disk.progress != progress) {
            context.hub.set(Key::Disk(name.clone()), Object::Disk(pb::Disk { progress, ..disk }));
        }
    }
}

async fn read(context: &DiskContext, table: &Table, name: &str) -> Option<pb::DiskProgress> {
    let plane = context.plane.borrow().plane.clone()?;
    let base = attach::base_bdev_at(name, table.lock().get(name)?.place.as_ref()?);
    let activity =
        plane.client.request(method::addax_lvol_get_activity, &GetActivity { name: Some(base) }).await.ok()?;
    let operation = serde_json::json!(activity.operation?).as_str()?.to_owned();
    Some(pb::DiskProgress { operation, percent: activity.percent, requests: activity.requests })
}
