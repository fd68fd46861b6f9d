//! A handle on the mirror of a volume in a data plane.
//!
//! *Failures.* [`RpcError`].

use addax_proto::engine_v1 as pb;
use engine_rpc::method;
use engine_rpc::request::Configure;
use mirror_core::Settings;

use super::build::mirror_name;
use crate::rpc::{Client, MirrorStatus, RpcError};
use crate::supervise::Plane;

/// The mirror of a volume, which may or may not exist; cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Device {
    pub(super) client: Client,
    pub(super) name: String,
}

impl Device {
    pub(super) fn of(plane: &Plane, volume: &str) -> Self {
        Self { client: plane.client.clone(), name: mirror_name(volume) }
    }

    /// Replaces the mirror's settings.
    pub(super) async fn configure(&self, settings: pb::EngineSettings) -> Result<(), RpcError> {
        let pb::EngineSettings { replica_count, keep_slow, movable, min_in_sync } = settings;
        let settings = Settings { replica_count, keep_slow, movable, min_in_sync };
        self.client.request(method::addax_mirror_configure, &Configure { name: self.name.clone(), settings }).await
    }

    /// Reads the mirror's state, or returns `None` if the mirror does not exist.
    pub(super) async fn get(&self) -> Result<Option<MirrorStatus>, RpcError> {
        self.client.addax_mirror_get(&self.name).await
    }
}
