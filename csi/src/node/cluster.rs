//! What the node plugin asks of the cluster. Calls block.

use addax_api::volume::Endpoint;
use addax_api::{ResourceExt, Volume, VolumeAttachment};
use serde_json::json;
use tokio::runtime::Handle;

use super::host::HostKeys;
use super::keys::NodeKeys;
use crate::controller::tickets;
use crate::objects::Objects;
use crate::{Result, names};

/// A volume as this node has to know it.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Whether it is published to this node.
    pub is_published: bool,
    /// Where it is served now.
    pub endpoint: Option<Endpoint>,
    /// Bytes that its engine shows.
    pub size: u64,
    /// See [`Cluster::mark`].
    pub formatting: Option<String>,
}

pub trait Cluster: Send + Sync {
    /// `None` when there is no such volume.
    fn access(&self, volume: &str) -> Result<Option<Access>>;
    /// The keys of this node.
    fn keys(&self) -> Result<HostKeys>;
    /// Says that something of this UUID is being made on a volume, or that nothing is. This goes with the volume, not with the
    /// node: another one may finish the work, and what is written then must be safe from this one.
    fn mark(&self, volume: &str, uuid: Option<&str>) -> Result<()>;
}

/// The real one.
pub struct Api {
    pub objects: Objects,
    pub node: String,
    pub keys: NodeKeys,
    pub runtime: Handle,
}

impl Cluster for Api {
    fn access(&self, volume: &str) -> Result<Option<Access>> {
        let (found, attachment) = self.runtime.block_on(async {
            tokio::try_join!(self.objects.find::<Volume>(volume), self.objects.find::<VolumeAttachment>(volume))
        })?;
        Ok(found.map(|found| {
            let formatting = found.annotations().get(names::FORMATTING).cloned();
            let status = found.status.unwrap_or_default();
            Access {
                is_published: attachment.is_some_and(|found| tickets::nodes(&found).contains_key(&self.node)),
                endpoint: status.endpoint,
                size: status.config.map_or(0, |config| config.size.unsigned_abs()),
                formatting,
            }
        }))
    }

    fn keys(&self) -> Result<HostKeys> {
        self.runtime.block_on(self.keys.current())
    }

    fn mark(&self, volume: &str, uuid: Option<&str>) -> Result<()> {
        let patch = json!({"metadata": {"annotations": {names::FORMATTING: uuid}}});
        self.runtime.block_on(self.objects.patch::<Volume>(volume, patch)).map(drop)
    }
}
