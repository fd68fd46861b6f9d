//! Errors returned by the agent.
//!
//! All services share one enum. Each variant corresponds to one way in which a caller can react. Only the agent's
//! gRPC server maps variants to gRPC codes.
//!
//! *Invariants.* Messages name the field or object, the value, and the allowed values.

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AgentError {
    /// The request is invalid, and retrying will not help.
    #[error("{field} is '{value}': {allowed}")]
    Invalid {
        /// The field.
        field: &'static str,
        /// Its value.
        value: String,
        /// Description of the allowed values.
        allowed: String,
    },
    /// The object is not on this node.
    #[error("{kind} '{name}' is not on this node")]
    NotFound {
        /// Kind of the object.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// An object with that name exists but differs from the requested one.
    #[error("{0}")]
    Exists(String),
    /// The current state does not permit the operation.
    #[error("{0}")]
    Forbidden(String),
    /// The facts on the replicas forbid the operation (irreversible facts, rule 30).
    #[error(transparent)]
    Refused(#[from] addax_facts::Refusal),
    /// A disk has too little unreserved space; nothing was changed.
    #[error("{0}")]
    NoSpace(String),
    /// The operation is temporarily unavailable. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The caller has been superseded by a newer epoch.
    #[error("{0}")]
    Superseded(String),
    /// Data or state is corrupted.
    #[error("{0}")]
    Damaged(String),
    /// Unexpected failure of the data plane or the operating system.
    #[error("{0}")]
    Internal(String),
}
