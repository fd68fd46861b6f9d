//! Sends the contents of a snapshot to `addax volume export`.
//!
//! *Invariant.* The stream ends with a message at the requested size only if all data before it was verified and sent,
//! and the snapshot had not been dropped when the last read ended.

use std::ops::Range;
use std::time::Duration;

use addax_agent::extents::chunks;
use addax_agent::server::Services;
use addax_backup_store::is_zero;
use addax_proto::backup_v1 as pb;
use tokio::sync::mpsc;
use tonic::Status;

use super::local_error;
use super::source::require_snapshot;

/// Longest wait for the client to accept a message.
const SEND_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between empty messages while a read is slow, as it is on bad sectors. The read has its own deadlines.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

pub(super) async fn send_snapshot(
    services: &Services,
    pb::ReadSnapshotRequest { replica, snapshot, size_bytes: size, zero_lost_blocks }: pb::ReadSnapshotRequest,
    messages: &mpsc::Sender<Result<pb::SnapshotChunk, Status>>,
) -> Result<(), Status> {
    let uuid = snapshot.parse().map_err(|_| Status::invalid_argument("snapshot must be a UUID"))?;
    let export = || services.replicas.export_for_job(&replica, Some(uuid));
    let extents = export().await.map_err(local_error)?.allocated_extents().await.map_err(local_error)?;
    let connection = export().await.map_err(local_error)?.connect().await.map_err(local_error)?;
    let failed = |why: String| Status::unavailable(format!("cannot read snapshot {uuid} of replica {replica}: {why}"));
    if connection.size() < size {
        return Err(failed(format!("it has {} bytes, not {size}", connection.size())));
    }
    let send = |offset, data, lost| messages.send_timeout(Ok(pb::SnapshotChunk { offset, data, lost }), SEND_TIMEOUT);
    {
        let mut check = std::pin::pin!(services.replicas.check_allocations(&replica, (uuid, None), &extents, size));
        loop {
            match tokio::time::timeout(KEEP_ALIVE, &mut check).await {
                Ok(checked) => break checked.map_err(local_error)?,
                Err(_) => send(0, Vec::new(), Vec::new()).await.map_err(|error| failed(error.to_string()))?,
            }
        }
    }
    let repairer = services.replicas.repairer(&replica, uuid);
    for (offset, length) in chunks(extents, size) {
        let mut read = std::pin::pin!(repairer.read(&connection, offset, vec![0; length]));
        let (data, lost) = loop {
            match tokio::time::timeout(KEEP_ALIVE, &mut read).await {
                Ok(read) => break read.map_err(local_error)?,
                Err(_) => send(offset, Vec::new(), Vec::new()).await.map_err(|error| failed(error.to_string()))?,
            }
        };
        if !lost.is_empty() && !zero_lost_blocks {
            // A snapshot that was dropped during the read is not corrupt.
            require_snapshot(services, &replica, uuid).await.map_err(local_error)?;
            return Err(local_error(repairer.loss_error(lost, size).await));
        }
        let lost = lost.into_iter().map(|Range { start, end }| pb::LostRange { start, end }).collect();
        // An empty message keeps the client from timing out during a long run of zeroes.
        let data = if is_zero(&data) { Vec::new() } else { data };
        send(offset, data, lost).await.map_err(|error| failed(error.to_string()))?;
    }
    require_snapshot(services, &replica, uuid).await.map_err(local_error)?;
    send(size, Vec::new(), Vec::new()).await.map_err(|error| failed(error.to_string()))
}
