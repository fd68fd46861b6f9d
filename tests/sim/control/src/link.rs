//! A proxy between managers and any API server. It records the managers' writes and injects faults.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use axum::body::Body;
use axum::http::{Method, Request, Response};
use futures::StreamExt;
use kube::Client;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tower::BoxError;

use crate::lock;

/// Maximum number of consecutive faults for writes to one path. Retry delays double, so without this limit the expected
/// delay would be unbounded.
const FAULTS_IN_A_ROW: u32 = 4;

/// The kind of fault that a link injects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FaultMode {
    /// No faults.
    #[default]
    Fine,
    /// All requests fail.
    Away,
    /// About half of all writes are rejected with this HTTP status and are not applied.
    Refused(u16),
    /// About half of all writes are applied, but their responses are lost.
    LostResponses,
    /// Watches end after three chunks.
    CutWatches,
}

/// A fault-injecting proxy for the API server. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Link(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    weather: FaultMode,
    /// Cancels the open watches.
    cut: CancellationToken,
    requests: u64,
    faults: u64,
    in_a_row: HashMap<String, u32>,
    writes: Vec<String>,
}

impl Link {
    /// Sets the fault mode for subsequent requests.
    pub fn set(&self, weather: FaultMode) {
        let mut state = lock(&self.0);
        state.weather = weather;
        if matches!(weather, FaultMode::Away | FaultMode::CutWatches) {
            std::mem::take(&mut state.cut).cancel();
        }
    }

    /// Returns the writes attempted since the last call, except writes to leases.
    pub fn take_writes(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.0).writes)
    }

    /// Returns the number of faults injected since the last call.
    pub fn take_faults(&self) -> u64 {
        std::mem::take(&mut lock(&self.0).faults)
    }

    /// Returns a client that reaches `server` through this link.
    pub fn before(&self, server: Client) -> Client {
        let link = self.clone();
        Client::new(tower::service_fn(move |request| link.clone().send(server.clone(), request)), addax_api::NAMESPACE)
    }

    fn choose_fault<B>(&self, request: &Request<B>) -> (FaultMode, CancellationToken) {
        let mut state = lock(&self.0);
        let writes = request.method() != Method::GET;
        if writes && !request.uri().path().contains("/leases") {
            state.writes.push(format!("{} {}", request.method(), request.uri().path()));
        }
        state.requests += 1;
        let watches = request.uri().query().is_some_and(|query| query.contains("watch=true"));
        let is_met = match state.weather {
            FaultMode::Fine => false,
            FaultMode::Away => true,
            FaultMode::Refused(_) | FaultMode::LostResponses if writes => {
                let is_drawn = addax_plan::model::hash::hash(&[&state.requests.to_string()]) & 1 == 0;
                let in_a_row = state.in_a_row.entry(request.uri().path().to_owned()).or_default();
                *in_a_row = if is_drawn && *in_a_row < FAULTS_IN_A_ROW { *in_a_row + 1 } else { 0 };
                *in_a_row > 0
            }
            FaultMode::Refused(_) | FaultMode::LostResponses => false,
            FaultMode::CutWatches => watches,
        };
        state.faults += u64::from(is_met);
        (
            if is_met { state.weather } else { FaultMode::Fine },
            if watches { state.cut.clone() } else { CancellationToken::new() },
        )
    }

    async fn send(self, server: Client, request: Request<kube::client::Body>) -> Result<Response<Body>, BoxError> {
        let (weather, cut) = self.choose_fault(&request);
        let pieces = match weather {
            FaultMode::Away => return Err("the API server is away".into()),
            FaultMode::Refused(code) => {
                let status = json!({"kind": "Status", "status": "Failure", "message": "a storm", "reason": "Storm", "code": code});
                return Ok(Response::builder().status(code).body(status.to_string().into())?);
            }
            FaultMode::LostResponses => {
                return Err(format!("the answer {} was lost", server.send(request).await?.status()).into());
            }
            FaultMode::CutWatches => 3,
            FaultMode::Fine => usize::MAX,
        };
        let answer = server.send(request).await?;
        Ok(answer.map(|body| {
            Body::from_stream(Body::new(body).into_data_stream().take(pieces).take_until(cut.cancelled_owned()))
        }))
    }
}
