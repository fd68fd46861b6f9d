//! `addax volume share|unshare`: exports a volume over NFS to hosts outside Kubernetes.
//!
//! *Invariants.* These commands change only the clients that they added, never those of the CSI driver.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use addax_api::share_manager::{NFS_PORT, ShareClient, is_client_address};
use addax_api::volume_attachment::TicketType;
use addax_api::{Node, Resource, ResourceExt, ShareManager, ShareManagerSpec, Volume};
use anyhow::{Context as _, Result, ensure};
use kube::Client;
use kube::api::{DeleteParams, PostParams};
use serde_json::json;

use super::deletion::require_detached;
use super::volume::is_held;
use super::{api, api_error, given, ignore_not_found, patch_spec, wait_until, with_reason};
use crate::context::Context;
use crate::output;

/// Prefix of the names of these commands' clients. No node name contains a colon.
const PREFIX: &str = "cli:";

#[derive(Debug, clap::Args)]
pub struct ShareArgs {
    /// Name of the volume.
    name: String,
    /// Unused IP address in the nodes' subnet, which moves with the server. Required for a new share.
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Address or CIDR network that may read and write. Can be repeated. The given clients replace the previous ones.
    #[arg(long, value_name = "ADDRESS", value_parser = parse_client)]
    client: Vec<String>,
    /// Address or CIDR network that may only read, even where --client overlaps it. Can be repeated.
    #[arg(long, value_name = "ADDRESS", value_parser = parse_client)]
    read_only_client: Vec<String>,
    /// File system of the volume. Defaults to the existing one, or for a blank volume to xfs, or to ext4 below 300 MiB.
    #[arg(long, value_name = "TYPE", value_parser = ["ext4", "xfs"])]
    fs_type: Option<String>,
    /// Use LUKS encryption. The serving nodes need the passphrase in the file NAME.secret of their --share-dir.
    #[arg(long)]
    encrypted: bool,
    /// Maximum time to wait, in seconds.
    #[arg(long, default_value_t = 120)]
    timeout: u32,
}

fn parse_client(text: &str) -> Result<String> {
    ensure!(
        is_client_address(text),
        "expected an IP address or a network, such as 192.0.2.0/24; prefix lengths of 100 to 127 are not supported"
    );
    Ok(text.to_owned())
}

impl ShareArgs {
    /// Each name describes its client completely, so the names in the status show when a change has been applied.
    fn clients(&self) -> BTreeMap<String, ShareClient> {
        let mut clients = BTreeMap::new();
        for (addresses, access) in [(&self.client, "rw"), (&self.read_only_client, "ro")] {
            for address in addresses {
                let client = ShareClient { addresses: vec![address.clone()], read_only: access == "ro" };
                clients.insert(format!("{PREFIX}{access}:{address}"), client);
            }
        }
        clients
    }
}

pub async fn share(cx: &Context, args: ShareArgs) -> Result<()> {
    let shares = api::<ShareManager>(&cx.client);
    let name = args.name.as_str();
    match shares.get_opt(name).await.map_err(api_error)? {
        None => create(&cx.client, &args).await?,
        Some(found) => {
            let is_same = args.address.is_none_or(|address| address.to_string() == found.spec.address)
                && args.fs_type.as_ref().is_none_or(|fs_type| *fs_type == found.spec.fs_type)
                && (found.spec.encrypted || !args.encrypted);
            ensure!(
                is_same,
                "volume {name} is already shared with other options; run `addax volume unshare {name}` first"
            );
            if !args.clients().is_empty() {
                replace_clients(&cx.client, name, &found, args.clients()).await?;
            }
        }
    }
    let bar = cx.progress(format!("{name}: waiting for the NFS server"));
    let mut why = "check that a node runs `addax csi node --share-dir`".to_owned();
    if args.encrypted {
        why += &format!(" and has the passphrase in the file {name}.secret of that directory");
    }
    let served = wait_until(&shares, name, Duration::from_secs(args.timeout.into()), "shared", |found| {
        let (found, status) = found.zip(found?.status.as_ref())?;
        why.clone_from(&status.message);
        (!status.clients.is_empty() && status.clients.iter().eq(found.spec.clients.keys())).then(|| found.clone())
    });
    let served = served.await.map_err(|error| with_reason(error, Some(&why)))?;
    bar.finish_and_clear();
    cx.print(&["volume", "node", "mount command"], &[served], |share| {
        let command = format!("mount -t nfs -o {} {} /mnt", share.mount_options(), share.source());
        vec![name.to_owned(), share.status.clone().unwrap_or_default().node_id, command]
    })
}

async fn create(client: &Client, args: &ShareArgs) -> Result<()> {
    let name = args.name.as_str();
    let clients = args.clients();
    let volume = api::<Volume>(client).get(name).await.map_err(api_error)?;
    let address = args.address.filter(|_| !clients.is_empty());
    let address =
        address.with_context(|| format!("volume {name} is not shared yet; pass --address and --client"))?.to_string();
    require_detached(client, name, |ticket| ticket.type_.is_for_hosts()).await?;
    let shares = api::<ShareManager>(client);
    let others = shares.list(&Default::default()).await.map_err(api_error)?;
    ensure!(
        others.iter().all(|other| other.spec.address != address),
        "another share uses {address}; choose another address"
    );
    // The server probes the address, but cannot detect a node that is down.
    for node in api::<Node>(client).list(&Default::default()).await.map_err(api_error)? {
        let agent = node.status.as_ref().and_then(|status| status.agent_address.parse::<SocketAddr>().ok());
        let is_used = agent.map(|agent| agent.ip()) == args.address;
        ensure!(!is_used, "node {} uses {address}; choose an unused address", node.name_any());
    }
    let spec = ShareManagerSpec {
        address,
        port: NFS_PORT,
        floating: true,
        clients,
        fs_type: args.fs_type.clone().unwrap_or_default(),
        encrypted: args.encrypted,
        ..ShareManagerSpec::default()
    };
    let mut share = ShareManager::new(name, spec);
    share.metadata.owner_references = Some(volume.owner_ref(&()).into_iter().collect());
    shares.create(&PostParams::default(), &share).await.map(drop).map_err(api_error)
}

async fn replace_clients(
    client: &Client,
    name: &str,
    share: &ShareManager,
    new: BTreeMap<String, ShareClient>,
) -> Result<()> {
    let mut clients = BTreeMap::new();
    clients.extend(share.spec.clients.keys().filter(|name| name.starts_with(PREFIX)).map(|name| (name, None)));
    clients.extend(new.iter().map(|(name, client)| (name, Some(client))));
    patch_spec::<ShareManager>(client, name, given(&json!({"clients": clients}))?).await.map(drop)
}

/// Fails if the volume has NFS clients. They keep it mounted even while no node serves it, and it then appears detached.
pub async fn require_no_clients(client: &Client, name: &str) -> Result<()> {
    let found = match api::<ShareManager>(client).get_opt(name).await {
        // A restricted identity cannot read ShareManagers.
        Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => None,
        found => found.map_err(api_error)?,
    };
    ensure!(
        found.is_none_or(|share| share.spec.clients.is_empty()),
        "volume {name} is shared over NFS; stop its pods, or unmount it on all clients and run `addax volume unshare {name}`"
    );
    Ok(())
}

pub async fn unshare(client: &Client, name: &str, limit: Duration) -> Result<()> {
    let shares = api::<ShareManager>(client);
    let found =
        shares.get_opt(name).await.map_err(api_error)?.with_context(|| format!("volume {name} is not shared"))?;
    let nodes: Vec<_> = found.spec.clients.keys().filter(|name| !name.starts_with(PREFIX)).collect();
    ensure!(nodes.is_empty(), "volume {name} is in use on {}; stop its pods first", output::list(&nodes));
    replace_clients(client, name, &found, BTreeMap::new()).await?;
    // The object stays until the volume is released, so that another node can clean up after a lost server.
    let is_released = |found: Option<&ShareManager>| {
        found.and_then(|found| found.status.as_ref()).is_none_or(|status| status.node_id.is_empty()).then_some(())
    };
    if let Err(error) = wait_until(&shares, name, limit, "released by its server", is_released).await
        && is_held(client, name, TicketType::is_for_hosts).await?
    {
        let remedy = format!(
            "start `addax csi node --share-dir` on a node, or run `addax volume detach {name} --force`, and then run this \
             command again"
        );
        return Err(with_reason(error, Some(&remedy)));
    }
    ignore_not_found(shares.delete(name, &DeleteParams::default()).await).map(drop)
}
