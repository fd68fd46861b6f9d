//! The addresses of a machine's node, which can be DNS names and can change.
//!
//! *Invariants.* A name is resolved whenever the node starts, and periodically by its supervisor. Other machines use the
//! name to reach the node's API server and etcd member. They learn the IP addresses of its agent and data plane from the
//! API. No certificate depends on an address.

use std::net::{IpAddr, ToSocketAddrs};
use std::str::FromStr;

use anyhow::{Context, Result, anyhow, bail, ensure};

use crate::layout::{Cluster, is_own};

/// An address of this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The IP address.
    pub ip: IpAddr,
    /// The DNS name from which `ip` was resolved.
    pub name: Option<String>,
}

impl FromStr for Address {
    type Err = anyhow::Error;

    /// Parses an IP address, or resolves a DNS name to the address that this machine has.
    fn from_str(text: &str) -> Result<Self> {
        if let Ok(ip) = text.parse() {
            return Ok(Self { ip, name: None });
        }
        let name = text.to_ascii_lowercase();
        addax_api::name::validate_node_name(&name).ok().context("it is neither an IP address nor a DNS name")?;
        Ok(Self { ip: resolve(&name, None)?, name: Some(name) })
    }
}

/// Returns an address of `name` that this machine has, preferably `current`.
fn resolve(name: &str, current: Option<IpAddr>) -> Result<IpAddr> {
    let found = (name, 0).to_socket_addrs().map_err(|error| anyhow!("cannot resolve {name}: {error}"))?;
    let found: Vec<IpAddr> = found.map(|address| address.ip()).collect();
    // Many systems map their own name to a loopback address, which other machines cannot reach.
    let usable = found.iter().copied().filter(|ip| !ip.is_loopback() && is_own(*ip));
    usable.min_by_key(|ip| Some(*ip) != current).with_context(|| {
        format!(
            "{name} resolves to {found:?}, which is not a network address of this machine; correct DNS or /etc/hosts"
        )
    })
}

/// Returns the URL of an API server, given `HOST` or `HOST:PORT`.
pub fn server_url(text: &str) -> Result<String> {
    let authority = match text.parse::<IpAddr>() {
        Ok(ip) => std::net::SocketAddr::new(ip, crate::layout::API_PORT).to_string(),
        Err(_) if text.contains(':') => text.trim_start_matches("https://").to_owned(),
        Err(_) => format!("{text}:{}", crate::layout::API_PORT),
    };
    let parsed = authority.parse::<http::uri::Authority>().ok().filter(|parsed| parsed.port_u16().is_some());
    parsed.map(|parsed| format!("https://{parsed}")).context("expected HOST or HOST:PORT")
}

impl Cluster {
    /// Resolves the names of the only node again. A name that cannot be resolved keeps its address, so that the node
    /// starts while DNS is down.
    pub(crate) fn resolve_names(&mut self) {
        let [node] = &self.nodes[..] else { return };
        let again = |name: &Option<String>, current| {
            let ip = resolve(name.as_ref()?, Some(current)).ok()?;
            Some(Address { ip, name: name.clone() })
        };
        let address = again(&node.dns_name, node.address);
        let storage = again(&node.storage_dns_name, node.storage_ip());
        self.assign(address.as_ref(), storage.as_ref());
    }

    /// Applies `--address` and `--storage-address` to an existing cluster.
    pub(crate) fn change_addresses(&mut self, address: Option<&Address>, storage: Option<&Address>) -> Result<()> {
        let mut changed = self.clone();
        changed.assign(address, storage);
        if changed == *self {
            return Ok(());
        }
        ensure!(
            self.nodes.len() == 1,
            "this cluster has {} nodes on one machine, so its addresses cannot change; omit --address and \
             --storage-address, or choose another --dir",
            self.nodes.len()
        );
        for (option, Address { ip, .. }) in [("--address", address), ("--storage-address", storage)]
            .into_iter()
            .filter_map(|(option, address)| Some((option, address?)))
        {
            ensure!(is_own(*ip), "{option} {ip}: this machine does not have that address");
            ensure!(!ip.is_loopback() || !self.is_shared(), "{option} {ip}: other machines cannot reach that address");
        }
        if !changed.is_shared() && address.is_some_and(|address| !address.ip.is_loopback()) {
            changed.plan_api_host()?;
        }
        *self = changed;
        Ok(())
    }

    fn assign(&mut self, address: Option<&Address>, storage: Option<&Address>) {
        let Some(node) = self.nodes.first_mut() else { return };
        if let Some(Address { ip, name }) = address {
            if node.storage_address == Some(node.address) && node.storage_dns_name.is_none() {
                node.storage_address = Some(*ip);
            }
            node.address = *ip;
            node.dns_name.clone_from(name);
            if let Some(host) = self.api_host.as_mut().filter(|_| !self.is_joined) {
                host.address = *ip;
            }
        }
        if let Some(Address { ip, name }) =
            storage.filter(|to| to.ip != node.storage_ip() || to.name != node.storage_dns_name)
        {
            node.storage_address = Some(*ip);
            node.storage_dns_name.clone_from(name);
        }
    }

    /// Fails with a hint if this machine no longer has the addresses of its node.
    pub(crate) fn check_addresses(&self) -> Result<()> {
        let ([node], true) = (&self.nodes[..], self.is_shared()) else { return Ok(()) };
        for (option, ip) in [("--address", node.address), ("--storage-address", node.storage_ip())] {
            if !is_own(ip) {
                bail!(
                    "node {} cannot start, because this machine no longer has the address {ip}; pass the new address with \
                     `addax up {option} ADDRESS`",
                    node.name
                );
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_storage_address_follows_the_address_only_if_they_were_equal() {
        let at = |last| Address { ip: [127, 0, 0, last].into(), name: None };
        for (storage, expected) in [(None, 9), (Some(1), 9), (Some(2), 2)] {
            let mut cluster = Cluster::plan(at(1).ip, 1, 14420, 1 << 30).unwrap();
            cluster.nodes[0].storage_address = storage.map(|last| at(last).ip);
            cluster.change_addresses(Some(&at(9)), None).unwrap();
            assert_eq!((cluster.nodes[0].address, cluster.nodes[0].storage_ip()), (at(9).ip, at(expected).ip));
        }
        let mut local = Cluster::plan(at(1).ip, 3, 14420, 1 << 30).unwrap();
        local.change_addresses(Some(&at(1)), Some(&at(1))).unwrap();
        assert!(local.change_addresses(Some(&at(9)), None).is_err());
    }

    #[test]
    fn names_and_servers_are_checked() {
        assert!("localhost".parse::<Address>().unwrap_err().to_string().contains("not a network address"));
        assert!("a b".parse::<Address>().unwrap_err().to_string().contains("neither"));
        for (text, url) in
            [("a", "a:7443"), ("a:1", "a:1"), ("fd00::1", "[fd00::1]:7443"), ("[fd00::1]:2", "[fd00::1]:2")]
        {
            assert_eq!(server_url(text).unwrap(), format!("https://{url}"));
        }
        assert!(server_url("a:b").is_err());
    }
}
