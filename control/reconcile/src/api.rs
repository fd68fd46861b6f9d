//! Untyped access to the API server.

use kube::api::{ApiResource, DynamicObject};
use kube::{Api, Client, Resource};

/// The API of a kind whose objects are not decoded. Few of their fields matter, and a newer API server may add any.
#[derive(Clone)]
pub struct Untyped {
    /// Name of the kind.
    pub kind: String,
    /// The API.
    pub api: Api<DynamicObject>,
}

impl Untyped {
    /// The API of kind `K` in one namespace, or in all.
    pub fn of<K: Resource<DynamicType = ()>>(client: &Client, namespace: Option<&str>) -> Self {
        let resource = ApiResource::erase::<K>(&());
        let api = match namespace {
            Some(namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
            None => Api::all_with(client.clone(), &resource),
        };
        Self { kind: resource.kind, api }
    }
}

/// The field selector of one object.
pub fn named(name: &str) -> String {
    format!("metadata.name={name}")
}
