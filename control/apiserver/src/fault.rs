//! Per-request fault injection for tests.

use std::{fmt, sync::Arc, time::Duration};

/// The request attributes passed to a fault hook and to an [authorizer](crate::auth::Authorizer).
#[derive(Debug, Clone)]
pub struct RequestInfo {
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete` or `deletecollection`.
    pub verb: &'static str,
    /// API group, empty for core.
    pub group: String,
    /// API version.
    pub version: String,
    /// The plural.
    pub resource: String,
    /// Empty for cluster-scoped objects and for all namespaces.
    pub namespace: String,
    /// The name in the path, or the one that the field selector of a list or watch requires. Otherwise empty.
    pub name: String,
    /// `status` or empty.
    pub subresource: String,
}

/// What happens to a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Outcome {
    /// It is served.
    #[default]
    Serve,
    /// 409 without doing anything.
    Conflict,
    /// 429 with `Retry-After`, without doing anything.
    TooManyRequests,
    /// 500 without doing anything.
    InternalError,
    /// The request is executed, but the response is lost: the client sees 504.
    LoseAnswer,
    /// A watch is closed after this many events.
    CutWatch(usize),
}

/// A decision of the hook.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fault {
    /// Delay before the request is handled.
    pub delay: Duration,
    /// What happens then.
    pub outcome: Outcome,
}

impl From<Outcome> for Fault {
    fn from(outcome: Outcome) -> Self {
        Self { delay: Duration::ZERO, outcome }
    }
}

/// Decides about each request to an object or a collection.
#[derive(Clone)]
pub struct FaultHook(Arc<dyn Fn(&RequestInfo) -> Fault + Send + Sync>);

impl FaultHook {
    /// A hook from a closure.
    pub fn new(decide: impl Fn(&RequestInfo) -> Fault + Send + Sync + 'static) -> Self {
        Self(Arc::new(decide))
    }

    /// No faults at all.
    pub fn none() -> Self {
        Self::new(|_| Fault::default())
    }

    pub(crate) fn decide(&self, request: &RequestInfo) -> Fault {
        (self.0)(request)
    }
}

impl fmt::Debug for FaultHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FaultHook")
    }
}
