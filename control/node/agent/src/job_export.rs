//! The NBD exports through which jobs reach lvols and mirrors.
//!
//! *Invariants.* An export accepts one connection, and the data plane removes it when that connection ends. A job that
//! finishes, is cancelled or dies with the agent therefore leaves nothing behind. The socket has the same permissions
//! as the data plane's RPC socket.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::error::AgentError;
use crate::supervise::Plane;

/// A temporary NBD export of a data plane.
#[derive(Debug)]
pub struct JobExport {
    plane: Arc<Plane>,
    socket: String,
    name: String,
}

impl JobExport {
    /// Names an export without creating it.
    pub(crate) fn new(plane: Arc<Plane>, name: String) -> Self {
        // The path is no longer than that of the RPC socket, so it fits into a socket address.
        let socket = std::path::absolute(&plane.socket).unwrap_or_else(|_| plane.socket.clone()).with_extension("job");
        Self { plane, socket: socket.display().to_string(), name }
    }

    /// Returns the data plane of the export.
    pub fn plane(&self) -> Arc<Plane> {
        self.plane.clone()
    }

    /// Creates the export for a bdev.
    pub(crate) async fn add(&self, device: &str, read_only: bool) -> Result<(), AgentError> {
        Ok(self.plane.client.add_temporary_nbd_export(&self.socket, &self.name, device, read_only).await?)
    }

    /// Creates the export below the gate of a mirror.
    pub(crate) async fn add_below_gate(&self, mirror: &str) -> Result<(), AgentError> {
        Ok(self.plane.client.add_fill_export(&self.socket, &self.name, mirror).await?)
    }

    /// Removes the export if it exists, and waits for its I/O to complete.
    pub async fn remove(&self) -> Result<(), AgentError> {
        Ok(self.plane.client.remove_named_nbd_export(&self.socket, &self.name).await?)
    }

    /// Connects to the export.
    pub async fn connect(self) -> Result<addax_nbd::Client, AgentError> {
        addax_nbd::Client::connect(Path::new(&self.socket), &self.name).await.map_err(|error| self.failed(&error))
    }

    /// Returns the byte ranges of the export that may differ from zeroes.
    pub async fn allocated_extents(self) -> Result<Vec<Range<u64>>, AgentError> {
        addax_nbd::allocated_extents(Path::new(&self.socket), &self.name).await.map_err(|error| self.failed(&error))
    }

    fn failed(&self, error: &io::Error) -> AgentError {
        AgentError::Unavailable(format!("cannot use the data plane's NBD socket {}: {error}", self.socket))
    }
}
