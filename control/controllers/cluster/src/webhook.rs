//! Admission (`/mutate`, `/validate`) and conversion (`/convert`) webhooks, which the cluster controller serves.
//!
//! *Invariants.* No component depends on them. The installation creates their configurations (`deploy/webhooks.yaml`),
//! and the cluster controller only sets `caBundle`, so a deleted configuration stays deleted. The embedded API server
//! calls the same functions directly.
//!
//! *Failures.* A referenced object that cannot be read is treated as absent, which never causes a rejection. If the API
//! server cannot reach the webhooks, it admits everything that the schemas allow.

use std::sync::Arc;
use std::time::Duration;

use addax_api::conversion::convert;
use addax_api::{GROUP, NAMESPACE, VERSION};
use addax_plan::admission::Request;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::post;
use axum::{Json, Router};
use k8s_openapi::ByteString;
use kube::Client;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

/// Deadline for reading an object.
const DEADLINE: Duration = Duration::from_secs(2);
/// Maximum size of a review in bytes: two objects, or a list to convert.
const BODY_MAX: usize = 3 << 20;
/// Maximum number of concurrent reviews. Callers are not authenticated, so this bounds the memory that they can
/// consume.
const REVIEWS_MAX: usize = 4;

/// Serves with the current certificate in `tls`, until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, client: Client, tls: &watch::Sender<Option<TlsAcceptor>>) {
    let router = Router::new()
        .route("/mutate", post(mutate))
        .route("/validate", post(validate))
        .route("/convert", post(convert_all))
        .layer(DefaultBodyLimit::max(BODY_MAX))
        .layer(from_fn_with_state(Arc::new(Semaphore::new(REVIEWS_MAX)), in_turn))
        .with_state(client);
    let acceptor = || Ok(Some(tls.borrow().clone().ok_or("the certificate is not loaded yet")?));
    addax_listener::http::serve_anonymous(listener, router, acceptor).await;
}

async fn in_turn(
    State(turns): State<Arc<Semaphore>>,
    request: axum::extract::Request,
    next: Next,
) -> Result<Response, StatusCode> {
    let answer = async {
        let _turn = turns.acquire().await;
        next.run(request).await
    };
    timeout(2 * DEADLINE, answer).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
}

/// The request of an AdmissionReview, with the object that it needs.
async fn unpack<'a>(client: &Client, review: &'a Value) -> (Request<'a>, Value) {
    let asked = &review["request"];
    let field_manager = asked["options"]["fieldManager"].as_str().unwrap_or_default();
    let request = Request { old: &asked["oldObject"], new: &asked["object"], field_manager };
    let read = async {
        // The name is untrusted input and becomes part of a URL path.
        let (plural, name) = request.needs().filter(|(_, name)| addax_api::name::validate_node_name(name).is_ok())?;
        let get = axum::http::Request::get(format!("/apis/{GROUP}/{VERSION}/namespaces/{NAMESPACE}/{plural}/{name}"));
        timeout(DEADLINE, client.request::<Value>(get.body(Vec::new()).ok()?)).await.ok()?.ok()
    };
    (request, read.await.unwrap_or_default())
}

fn respond(review: &Value, mut response: Value) -> Json<Value> {
    response["uid"] = review["request"]["uid"].clone();
    Json(json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response}))
}

async fn mutate(State(client): State<Client>, Json(review): Json<Value>) -> Json<Value> {
    let (request, other) = unpack(&client, &review).await;
    let mut completed = request.new.clone();
    if let Some(patch) = request.mutate(&other) {
        json_patch::merge(&mut completed, &patch);
    }
    let patch = ByteString(json!(json_patch::diff(request.new, &completed)).to_string().into_bytes());
    respond(&review, json!({"allowed": true, "patchType": "JSONPatch", "patch": patch}))
}

async fn validate(State(client): State<Client>, Json(review): Json<Value>) -> Json<Value> {
    let (request, other) = unpack(&client, &review).await;
    let status = request.refusal(&other).map(|why| json!({"code": 400, "reason": "BadRequest", "message": why}));
    respond(&review, json!({"allowed": status.is_none(), "status": status}))
}

async fn convert_all(Json(review): Json<Value>) -> Json<Value> {
    let version = review["request"]["desiredAPIVersion"].as_str().unwrap_or_default();
    let objects = review["request"]["objects"].as_array().into_iter().flatten();
    let response = match objects.map(|object| convert(object, version)).collect::<Option<Vec<Value>>>() {
        Some(converted) => json!({"convertedObjects": converted, "result": {"status": "Success"}}),
        None => {
            json!({"result": {"status": "Failed", "message": format!("these objects have no version '{version}'")}})
        }
    };
    respond(&review, response)
}
