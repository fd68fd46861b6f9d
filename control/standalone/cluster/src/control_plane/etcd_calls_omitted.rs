//! Replaces the calls to etcd in a build without the feature `etcd`. Every call fails.

use addax_apiserver::TlsConfig;
use addax_apiserver::store::etcd::Client;
use anyhow::Result;

use super::membership::{Actual, Change};

fn omitted<T>() -> Result<T> {
    Err(crate::needs_full_build("a replicated control plane"))
}

pub(super) async fn connect(_: String, _: TlsConfig) -> Result<Client> {
    omitted()
}

pub(crate) async fn members(_: &Client) -> Result<Vec<Actual>> {
    omitted()
}

pub(super) async fn change_members(_: &Client, _: Change) -> Result<()> {
    omitted()
}

pub(super) async fn reclaim(_: Client, _: &mut i64) -> Result<()> {
    omitted()
}
