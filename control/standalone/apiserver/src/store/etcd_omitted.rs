//! Replaces the etcd backend in a build without the feature `etcd`.
//!
//! *Invariant.* No [`Client`] exists, so none of these functions can be called.

use std::convert::Infallible;
use std::sync::Arc;

use serde_json::Value;

use super::{Entry, Expect, Key, Listing, Shared, StoreError};

/// A client of etcd, which this build cannot create.
#[derive(Clone, Debug)]
pub struct Client(Infallible);

/// Would copy `objects` into etcd.
pub async fn import(client: &Client, _objects: &Listing) -> Result<bool, StoreError> {
    match client.0 {}
}

#[derive(Debug)]
pub(super) struct Backend(Infallible);

impl Backend {
    pub(super) async fn connect(client: Client, _: Arc<Shared>) -> Result<Self, StoreError> {
        match client.0 {}
    }

    pub(super) async fn refresh(&self) -> Result<(), StoreError> {
        match self.0 {}
    }

    pub(super) async fn commit(
        &self,
        _: &Key,
        _: Expect,
        _: Option<(Value, Vec<u8>)>,
        _: Option<Entry>,
    ) -> Result<Entry, StoreError> {
        match self.0 {}
    }
}
