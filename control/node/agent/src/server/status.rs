//! Maps errors to gRPC status codes. No other module does this.

use tonic::{Code, Status};

use crate::error::AgentError;

/// Converts an error to a gRPC status. The header of the proto file describes the status codes.
pub(super) fn to_status(error: &AgentError) -> Status {
    let code = match error {
        AgentError::Invalid { .. } => Code::InvalidArgument,
        AgentError::NotFound { .. } => Code::NotFound,
        AgentError::Exists(_) => Code::AlreadyExists,
        // This refusal ends by itself, so the caller repeats the request.
        AgentError::Refused(addax_api::facts::Refusal::Loading) => Code::Unavailable,
        AgentError::Forbidden(_) | AgentError::Refused(_) => Code::FailedPrecondition,
        AgentError::NoSpace(_) => Code::ResourceExhausted,
        AgentError::Unavailable(_) => Code::Unavailable,
        AgentError::Superseded(_) => Code::Aborted,
        AgentError::Damaged(_) => Code::DataLoss,
        AgentError::Internal(_) => Code::Internal,
    };
    Status::new(code, error.to_string())
}
