//! Direct connections to agents, for the commands that transfer disk images.
//!
//! An agent accepts these calls only from an administrator. On Kubernetes, the command issues itself a certificate with
//! the CA in the cluster controller's Secret, and keeps it only in memory. A local cluster has one in its directory.

use std::time::Duration;

use addax_api::Node;
use addax_credentials::tls::TlsFiles;
use addax_proto::backup_v1::backups_client::BackupsClient;
use anyhow::{Context as _, Result, anyhow};
use tonic::transport::{Channel, Endpoint};

use super::{api, api_error};
use crate::context::Context;
use crate::output;

/// Deadline of connecting, and interval of the pings that detect a lost agent.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Connects to the agent of a node.
pub async fn connect(cx: &Context, node: &str) -> Result<BackupsClient<Channel>> {
    let issued = crate::full::admin_tls(&cx.client).await?;
    let tls = match issued {
        Some(tls) => tls.client(node),
        None => (TlsFiles::named(&cx.pki, addax_standalone::pki::ADMIN).client())
            .context("run this command on a control node, and pass its directory with --dir")?
            .domain_name(format!("{node}.{}", addax_credentials::AGENT_DNS_NAME)),
    };
    let address = api::<Node>(&cx.client).get(node).await.map_err(api_error)?.status.unwrap_or_default().agent_address;
    let connected = async {
        let endpoint = Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?;
        anyhow::Ok(tokio::time::timeout(TIMEOUT, endpoint.http2_keep_alive_interval(TIMEOUT).connect()).await??)
    };
    connected.await.map(BackupsClient::new).with_context(|| {
        format!("cannot connect to the agent of node {node} at {address}, which must be reachable from this machine")
    })
}

/// Converts an agent's error to its message.
pub fn error(status: tonic::Status) -> anyhow::Error {
    anyhow!("{}", output::printable(status.message()))
}
