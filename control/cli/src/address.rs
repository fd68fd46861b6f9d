//! Parsers for the addresses on the command line of a daemon.

use std::net::{IpAddr, SocketAddr};

/// Parses `IP:PORT`. An IPv6 address needs no brackets, because a pod's `$(POD_IP):PORT` has none.
pub fn parse(text: &str) -> Result<SocketAddr, String> {
    let split =
        || text.rsplit_once(':').and_then(|(ip, port)| Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?)));
    text.parse().ok().or_else(split).ok_or_else(|| format!("invalid address {text:?}: expected IP:PORT"))
}

/// Parses an IP address, or a subnet that stands for this machine's only address in it.
pub fn parse_own(text: &str) -> Result<IpAddr, String> {
    let interfaces = nix::ifaddrs::getifaddrs().map_err(|error| format!("cannot list the interfaces: {error}"))?;
    let own = interfaces.filter_map(|interface| {
        let address = interface.address?;
        address.as_sockaddr_in().map(|v4| v4.ip().into()).or(address.as_sockaddr_in6().map(|v6| v6.ip().into()))
    });
    select(text, own)
}

fn select(text: &str, own: impl Iterator<Item = IpAddr>) -> Result<IpAddr, String> {
    let invalid = || format!("invalid address {text:?}: expected an IP address, or a subnet such as 192.0.2.0/24");
    let Some((network, length)) = text.split_once('/') else { return text.parse().map_err(|_| invalid()) };
    let network: IpAddr = network.parse().map_err(|_| invalid())?;
    let width = if network.is_ipv4() { 32_u32 } else { 128 };
    let host_bits = length.parse().ok().and_then(|length| width.checked_sub(length)).ok_or_else(invalid)?;
    let prefix = |address: &IpAddr| match address {
        IpAddr::V4(v4) => (4, u128::from(v4.to_bits()).unbounded_shr(host_bits)),
        IpAddr::V6(v6) => (6, v6.to_bits().unbounded_shr(host_bits)),
    };
    match own.filter(|address| prefix(address) == prefix(&network)).collect::<Vec<_>>()[..] {
        [address] => Ok(address),
        ref found => Err(format!("this machine has {} addresses in {text}, but needs exactly one", found.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_addresses_need_no_brackets() {
        assert_eq!(parse("fd00::1:7450"), parse("[fd00::1]:7450"));
        assert_eq!(parse("192.0.2.1:1").unwrap().to_string(), "192.0.2.1:1");
        assert!(parse("192.0.2.1").is_err() && parse("fd00::1").is_err());
    }

    #[test]
    fn a_subnet_selects_the_only_address_in_it() {
        let own = ["192.0.2.7", "192.0.3.7", "fd00::7"].map(|text| text.parse::<IpAddr>().unwrap());
        let select = |text| select(text, own.into_iter());
        assert_eq!([select("192.0.3.0/24"), select("::/0"), select("192.0.2.7")], [Ok(own[1]), Ok(own[2]), Ok(own[0])]);
        for text in ["192.0.0.0/16", "198.51.100.0/24", "192.0.2.0/33", "name"] {
            assert!(select(text).is_err(), "{text}");
        }
    }
}
