//! Conversions to [`AgentError`], the error that all services of the agent return.

pub use addax_owner::error::AgentError;
use addax_owner::replica::{CallError, Reason};

use crate::rpc::RpcError;

impl From<RpcError> for AgentError {
    fn from(error: RpcError) -> Self {
        match error {
            RpcError::Connect { .. } | RpcError::Disconnected { .. } | RpcError::Timeout { .. } => {
                Self::Unavailable(error.to_string())
            }
            _ => Self::Internal(error.to_string()),
        }
    }
}

impl From<RpcError> for CallError {
    fn from(error: RpcError) -> Self {
        let reason = match &error {
            error if error.is_not_found() => Reason::NotFound,
            error if error.is_already_exists() => Reason::Exists,
            error if error.is_busy() => Reason::Busy,
            error if error.is_out_of_space() => Reason::NoSpace,
            error if error.is_unreadable() => Reason::Unreadable,
            RpcError::Method { .. } => Reason::Rejected,
            _ => Reason::Unknown,
        };
        Self { reason, error: error.into() }
    }
}

/// Runs blocking file I/O outside the async worker threads.
pub(crate) async fn blocking<T, F>(work: F) -> Result<T, AgentError>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| AgentError::Internal(format!("file operation failed: {error}")))
}
