//! The values that controllers write into Kubernetes Events.

/// Type of a Kubernetes event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// Normal operation.
    Normal,
    /// A problem that may need an operator's attention.
    Warning,
}
