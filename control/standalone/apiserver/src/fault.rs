//! Per-request fault injection for tests. The module exists only with the feature `testing`.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    auth::RequestInfo,
    error::{About, ApiError},
};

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

impl Fault {
    /// Returns the error with which the server responds instead of executing the request, if any.
    pub(crate) fn before_request(&self, about: About) -> Result<(), ApiError> {
        match self.outcome {
            Outcome::Conflict => Err(ApiError::stale(about)),
            Outcome::TooManyRequests => Err(ApiError::too_many_requests("injected fault", 1)),
            Outcome::InternalError => Err(ApiError::internal("injected fault")),
            Outcome::Serve | Outcome::LoseAnswer | Outcome::CutWatch(_) => Ok(()),
        }
    }

    /// Returns the error that replaces the response to an executed request, if any.
    pub(crate) fn after_request(&self) -> Result<(), ApiError> {
        match self.outcome {
            Outcome::LoseAnswer => Err(ApiError::timeout("injected fault: the answer was lost")),
            _ => Ok(()),
        }
    }

    /// Returns the number of events after which a watch is closed.
    pub(crate) fn watch_events_max(&self) -> Option<usize> {
        match self.outcome {
            Outcome::CutWatch(events) => Some(events),
            _ => None,
        }
    }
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
