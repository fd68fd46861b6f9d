//! The gRPC channels to the agents of other nodes. They are cached per address, so fencing needs no handshake.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use addax_credentials::control_plane::Channel;
use addax_credentials::tls::{self, TlsFiles};
use addax_proto::engine_v1::replicas_client::ReplicasClient;
use mirror_core::PromoteError;

/// Deadline of connecting to another agent.
const CONNECT_DEADLINE: Duration = Duration::from_secs(1);

/// The channels; cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Channels {
    tls: Option<TlsFiles>,
    channels: Arc<Mutex<HashMap<String, Channel>>>,
}

impl Channels {
    pub(super) fn new(tls: Option<TlsFiles>) -> Self {
        Self { tls, channels: Arc::default() }
    }

    pub(super) fn client(&self, agent: &str) -> Result<ReplicasClient<Channel>, PromoteError> {
        let known = self.lock().get(agent).cloned();
        let channel = match known {
            Some(channel) => channel,
            None => {
                let channel = tls::channel(agent, self.tls.as_ref(), CONNECT_DEADLINE).inspect_err(|error| {
                    tracing::error!(agent, %error, "cannot create a channel to the agent");
                });
                let channel = channel.map_err(|_| PromoteError::Unreachable)?;
                self.lock().insert(agent.to_owned(), channel.clone());
                channel
            }
        };
        Ok(ReplicasClient::new(channel))
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<String, Channel>> {
        self.channels.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
