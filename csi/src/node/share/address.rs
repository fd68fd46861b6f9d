//! The floating IPv4 address of a share, for clusters without Services.
//!
//! *Invariants.* The address expires unless it is renewed, so a node whose server is stuck or was killed stops responding
//! to it. An address that the node already had is never changed or removed.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::{fs, io};

use tokio::runtime::Handle;

use crate::node::host::FileChange;
use crate::node::linux::programs::Program;

const LIFETIME_SECONDS: &str = "30";

pub struct FloatingAddress<'a> {
    /// File that records the added address as `ADDRESS/PREFIX dev INTERFACE`.
    pub record: PathBuf,
    pub runtime: &'a Handle,
}

impl FloatingAddress<'_> {
    fn ip(&self, command: &str) -> Program<'_> {
        Program::new(self.runtime, "ip").args(["-o", "-4", "address", command])
    }

    /// Adds or renews the address, and announces it to the subnet.
    pub fn hold(&self, address: IpAddr) -> io::Result<()> {
        if !self.record.exists() {
            let chosen = choose(&self.ip("show").stdout()?, address)
                .map_err(|why| io::Error::other(format!("cannot use the floating address {address}: {why}")))?;
            FileChange::Write(&self.record, &chosen).apply()?;
        }
        let chosen = fs::read_to_string(&self.record)?;
        let lifetime = ["valid_lft", LIFETIME_SECONDS, "preferred_lft", LIFETIME_SECONDS];
        self.ip("replace").args(chosen.split(' ')).args(lifetime).run()?;
        let announce = Program::new(self.runtime, "arping").args(["-q", "-U", "-c", "1", "-I"]);
        // An announcement has no response, which some implementations report with exit code 1.
        announce.args(chosen.rsplit(' ').next()).arg(address.to_string()).ends(|code, _| code == 1).map(drop)
    }

    pub fn release(&self) -> io::Result<()> {
        let Ok(chosen) = fs::read_to_string(&self.record) else { return Ok(()) };
        // The command fails if the address has already expired.
        self.ip("del").args(chosen.split(' ')).ends(|_, _| true)?;
        fs::remove_file(&self.record)
    }
}

/// Selects the interface from the output of `ip address show`. With the subnet's prefix, the address is a secondary one,
/// so a client on the serving node still connects from the node's own address.
fn choose(listing: &str, address: IpAddr) -> Result<String, &'static str> {
    let IpAddr::V4(address) = address else { return Err("only IPv4 is supported") };
    let mut chosen = Err("no interface of the node is in its subnet");
    for line in listing.lines() {
        let [_, interface, _, network, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else { continue };
        let (own, prefix) = network.split_once('/').unwrap_or((network, "32"));
        let (Ok(own), Ok(prefix)) = (own.parse::<Ipv4Addr>(), prefix.parse::<u32>()) else { continue };
        if own == address {
            return Err("the node already uses it");
        }
        if (own.to_bits() ^ address.to_bits()).leading_zeros() >= prefix {
            chosen = chosen.or(Ok(format!("{address}/{prefix} dev {interface}")));
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_must_be_unused_and_in_a_local_subnet() {
        let listing =
            "1: lo    inet 127.0.0.1/8 scope host lo\n2: eth0    inet 192.0.2.5/25 brd 192.0.2.127 scope global";
        assert_eq!(choose(listing, "192.0.2.9".parse().unwrap()).unwrap(), "192.0.2.9/25 dev eth0");
        for address in ["192.0.2.5", "192.0.2.200", "2001:db8::1"] {
            assert!(choose(listing, address.parse().unwrap()).is_err(), "{address}");
        }
    }
}
