//! The floating address of a share, for clusters without Services.
//!
//! *Invariants.* The address expires unless it is renewed, so a node whose server has failed or was killed stops responding
//! to it. An address that the node already had is never changed or removed.

use std::net::{IpAddr, Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use addax_host::host::FileChange;
use addax_host::linux::programs::Program;
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn6, sockopt};
use tokio::runtime::Handle;

const LIFETIME_SECONDS: &str = "30";
/// Time for which a probe waits for duplicate address detection. It is less than the lifetime of the address.
const DETECTION_SECONDS: u32 = 15;

pub struct FloatingAddress<'a> {
    /// File that records the added address as `ADDRESS/PREFIX dev INTERFACE`.
    pub record: PathBuf,
    pub runtime: &'a Handle,
}

impl FloatingAddress<'_> {
    fn ip(&self, command: &str) -> Program<'_> {
        Program::new(self.runtime, "ip").args(["-o", "address", command])
    }

    /// Returns the contents of the record, which it creates if necessary.
    fn chosen(&self, address: IpAddr) -> io::Result<String> {
        if !self.record.exists() {
            let chosen = choose(&self.ip("show").stdout()?, address).map_err(|why| unusable(address, why))?;
            FileChange::Write(&self.record, &chosen).apply()?;
        }
        fs::read_to_string(&self.record)
    }

    /// Fails if another machine responds at the address. The probe does not change the neighbors' caches.
    pub fn probe(&self, address: IpAddr) -> io::Result<()> {
        let chosen = self.chosen(address)?;
        let is_used = if address.is_ipv4() {
            let interface = chosen.rsplit(' ').next().unwrap_or_default();
            let probe = Program::new(self.runtime, "arping").args(["-q", "-D", "-c", "2", "-w", "3", "-I", interface]);
            probe.arg(address.to_string()).ends(|code, _| code == 1)? == 1
        } else {
            self.detect_duplicate(address, &chosen)?
        };
        if is_used {
            return Err(unusable(address, "another machine uses it; unshare the volume and choose another address"));
        }
        Ok(())
    }

    /// Adds an IPv6 address with the kernel's duplicate address detection, and returns whether that found a duplicate.
    fn detect_duplicate(&self, address: IpAddr, chosen: &str) -> io::Result<bool> {
        let options = ["valid_lft", LIFETIME_SECONDS, "preferred_lft", "0", "noprefixroute"];
        self.ip("replace").args(chosen.split(' ')).args(options).run()?;
        for _ in 0..DETECTION_SECONDS {
            std::thread::sleep(Duration::from_secs(1));
            if let Some(found) = is_duplicate(&self.ip("show").arg("to").arg(address.to_string()).stdout()?) {
                return Ok(found);
            }
        }
        Err(unusable(address, "duplicate address detection did not finish; check the node's network link"))
    }

    /// Adds or renews the address without changing the neighbors' caches.
    pub fn renew(&self, address: IpAddr) -> io::Result<()> {
        let chosen = self.chosen(address)?;
        let replace = self.ip("replace").args(chosen.split(' ')).args(["valid_lft", LIFETIME_SECONDS, "preferred_lft"]);
        if address.is_ipv6() {
            // A deprecated address is not the source of connections to other machines. Duplicate address detection would
            // fail while a stuck server still has the address.
            replace.args(["0", "nodad", "noprefixroute"]).run()?;
        } else {
            replace.arg(LIFETIME_SECONDS).run()?;
        }
        Ok(())
    }

    /// Adds or renews the address, and announces it to the subnet.
    pub fn hold(&self, address: IpAddr) -> io::Result<()> {
        self.renew(address)?;
        let chosen = self.chosen(address)?;
        let interface = chosen.rsplit(' ').next().unwrap_or_default();
        if let IpAddr::V6(address) = address {
            return advertise(address, interface);
        }
        let announce = Program::new(self.runtime, "arping").args(["-q", "-U", "-c", "1", "-I", interface]);
        // An announcement has no response, which some implementations report with exit code 1.
        announce.arg(address.to_string()).ends(|code, _| code == 1).map(drop)
    }

    pub fn release(&self) -> io::Result<()> {
        let Ok(chosen) = fs::read_to_string(&self.record) else { return Ok(()) };
        // The command fails if the address has already expired.
        self.ip("del").args(chosen.split(' ')).ends(|_, _| true)?;
        fs::remove_file(&self.record)
    }
}

fn unusable(address: IpAddr, why: &str) -> io::Error {
    io::Error::other(format!("cannot use the floating address {address}: {why}"))
}

/// Returns the result of duplicate address detection from the listing of one address, or `None` while it is pending.
/// Linux removes a duplicate that has a lifetime.
fn is_duplicate(listing: &str) -> Option<bool> {
    let has_failed = !listing.contains(" inet6 ") || listing.contains(" dadfailed");
    (has_failed || !listing.contains(" tentative")).then_some(has_failed)
}

/// Sends an unsolicited Neighbor Advertisement (RFC 4861, section 7.2.6), which replaces the neighbors' cache entries.
fn advertise(address: Ipv6Addr, interface: &str) -> io::Result<()> {
    const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    // Type, code, the checksum that the kernel computes, and the Override flag.
    const HEADER: [u8; 8] = [136, 0, 0, 0, 0x20, 0, 0, 0];
    // Type and length of the option with the target's link-layer address.
    const OPTION: [u8; 2] = [2, 1];
    let entries = nix::ifaddrs::getifaddrs()?.filter(|entry| entry.interface_name == interface);
    let link = entries.filter_map(|entry| entry.address?.as_link_addr().and_then(|link| link.addr())).next();
    let link = link.ok_or_else(|| io::Error::other(format!("interface {interface} has no link-layer address")))?;
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let sender = socket::socket(AddressFamily::Inet6, SockType::Raw, flags, SockProtocol::IcmpV6)?;
    socket::setsockopt(&sender, sockopt::Ipv6MulticastHops, &255)?;
    let to = SockaddrIn6::from(SocketAddrV6::new(ALL_NODES, 0, 0, nix::net::if_::if_nametoindex(interface)?));
    let message = [&HEADER[..], &address.octets(), &OPTION, &link].concat();
    socket::sendto(sender.as_raw_fd(), &message, &to, MsgFlags::empty())?;
    Ok(())
}

/// Selects the interface from the output of `ip address show`. With the subnet's prefix, an IPv4 address is a secondary
/// one, so a client on the serving node still connects from the node's own address.
fn choose(listing: &str, address: IpAddr) -> Result<String, &'static str> {
    let mut chosen = Err("no interface of the node is in its subnet");
    for line in listing.lines() {
        let [_, interface, _, network, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else { continue };
        let (own, prefix) = network.split_once('/').unwrap_or((network, "32"));
        let (Ok(own), Ok(prefix)) = (own.parse::<IpAddr>(), prefix.parse::<u32>()) else { continue };
        if own == address {
            return Err("the node already uses it");
        }
        let common_bits = match (own, address) {
            (IpAddr::V4(own), IpAddr::V4(address)) => (own.to_bits() ^ address.to_bits()).leading_zeros(),
            (IpAddr::V6(own), IpAddr::V6(address)) if !own.is_unicast_link_local() => {
                (own.to_bits() ^ address.to_bits()).leading_zeros()
            }
            _ => continue,
        };
        if common_bits >= prefix {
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
            "1: lo    inet 127.0.0.1/8 scope host lo\n2: eth0    inet 192.0.2.5/25 brd 192.0.2.127 scope global
            3: eth1    inet6 fd00::5/64 scope global\n3: eth1    inet6 fe80::5/64 scope link";
        assert_eq!(choose(listing, "fd00::9".parse().unwrap()).unwrap(), "fd00::9/64 dev eth1");
        assert_eq!(choose(listing, "192.0.2.9".parse().unwrap()).unwrap(), "192.0.2.9/25 dev eth0");
        for address in ["192.0.2.5", "192.0.2.200", "2001:db8::1", "fd00::5", "fe80::9"] {
            assert!(choose(listing, address.parse().unwrap()).is_err(), "{address}");
        }
    }

    #[test]
    fn an_ipv6_address_is_unique_only_after_the_detection_has_passed() {
        let listed = |flags: &str| is_duplicate(&format!("2: eth0    inet6 fd00::9/64 scope global {flags} dynamic"));
        assert_eq!(listed("tentative deprecated"), None);
        assert_eq!(listed("deprecated"), Some(false));
        assert_eq!(listed("dadfailed tentative"), Some(true));
        assert_eq!(is_duplicate(""), Some(true));
    }
}
