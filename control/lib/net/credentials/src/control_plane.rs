//! The identity of the control plane of plain hosts, which managers and agents state in every call to an agent (one
//! control plane, rule 39; ADR 87).
//!
//! *Invariants.* A process belongs to one control plane at a time, so its identity is global. Processes in Kubernetes and in
//! local clusters have none. The identity protects against outdated machines, not against attackers.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

/// The gRPC header with the identity of the caller's control plane.
const HEADER: &str = "addax-control-plane";

static CURRENT: Mutex<Option<ControlPlaneId>> = Mutex::new(None);

/// Identifies one of the control planes that have used a CA. The first one is 0, and a successor is greater than its predecessor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ControlPlaneId(pub u64);

impl fmt::Display for ControlPlaneId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

fn lock() -> MutexGuard<'static, Option<ControlPlaneId>> {
    CURRENT.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ControlPlaneId {
    /// The identity of a new cluster.
    pub const FIRST: Self = Self(0);

    /// Whether this is [`Self::FIRST`].
    pub fn is_first(&self) -> bool {
        *self == Self::FIRST
    }

    /// Returns the identity after a conversion or a recovery. `random` distinguishes it from other successors of the same
    /// control plane.
    pub fn successor(self, random: u32) -> Self {
        Self((self.0 | 1) + 1 + 2 * u64::from(random))
    }

    /// Returns the first identity from this one on that suits the number of voters. It is odd if there are several.
    pub fn for_voters(self, has_several: bool) -> Self {
        Self(self.0 + ((self.0 & 1) ^ u64::from(has_several)))
    }

    /// The control plane to which this process belongs.
    pub fn current() -> Option<Self> {
        *lock()
    }

    /// Makes this process belong to this control plane.
    pub fn make_current(self) {
        *lock() = Some(self);
    }

    /// The control plane that the caller of an agent has stated.
    pub fn of_call(headers: &http::HeaderMap) -> Option<Self> {
        headers.get(HEADER)?.to_str().ok()?.parse().ok().map(Self)
    }
}

/// A channel to an agent, whose calls state the control plane of this process.
pub type Channel = InterceptedService<tonic::transport::Channel, IdentityHeader>;

/// Returns the [`Channel`] that uses a connection.
pub fn identified(connection: tonic::transport::Channel) -> Channel {
    InterceptedService::new(connection, IdentityHeader)
}

/// The interceptor of a [`Channel`].
#[derive(Clone, Copy, Debug)]
pub struct IdentityHeader;

impl Interceptor for IdentityHeader {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(ControlPlaneId(number)) = ControlPlaneId::current() {
            request.metadata_mut().insert(HEADER, number.into());
        }
        Ok(request)
    }
}
