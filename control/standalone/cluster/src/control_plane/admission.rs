//! Admission and conversion in the embedded API server.
//!
//! *Invariant.* The hooks call the same functions as the webhooks that the cluster controller serves on Kubernetes.

use addax_api::conversion::convert;
use addax_api::{GROUP, NAMESPACE, VERSION};
use addax_apiserver::hooks::{Hooks, Review};
use addax_plan::admission::Request;
use serde_json::Value;

/// Returns the hooks of the embedded API server.
pub fn hooks() -> Hooks {
    fn decide<T>(review: Review<'_>, decision: impl FnOnce(Request<'_>, &Value) -> Option<T>) -> Option<T> {
        let Review { api, old, new, field_manager } = review;
        [old, new].iter().find(|object| object["apiVersion"] == format!("{GROUP}/{VERSION}"))?;
        let request = Request { old, new, field_manager };
        let other = request
            .needs()
            .and_then(|(plural, name)| api.get(api.registry.get(GROUP, VERSION, plural)?, NAMESPACE, name).ok());
        decision(request, &other.unwrap_or_default())
    }
    Hooks {
        mutate: |review| decide(review, |request, other| request.mutate(other)),
        refuse: |review| decide(review, |request, other| request.refusal(other)),
        convert,
    }
}
