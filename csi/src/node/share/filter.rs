//! The socket filter (classic BPF) that decides who may connect to an NFS server.
//!
//! NFS-Ganesha applies its list of clients only to the export. Without the filter, any host could use up the connections,
//! or register with the name of a client and so release that client's locks.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use addax_api::share_manager::is_client_address;
use nix::libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_LD, BPF_MEM, BPF_RET, BPF_ST, SKF_NET_OFF,
    sock_filter,
};

/// Clients connect from lower ports, which only root can bind.
pub const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
/// Offset at which a filter finds the IP header. The TCP header is at offset zero.
const IP_HEADER: u32 = SKF_NET_OFF.cast_unsigned();

/// An IP address with a prefix length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    bits: u32,
}

impl Network {
    fn host(address: IpAddr) -> Self {
        let address = address.to_canonical();
        Self { address, bits: if address.is_ipv4() { 32 } else { 128 } }
    }

    /// Parses the address of a client. An IPv4-mapped address is converted, because NFS-Ganesha would never match it.
    pub fn parse(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/').unwrap_or((text, ""));
        let address = address.parse::<IpAddr>().ok().filter(|_| is_client_address(text))?;
        let host = Self::host(address);
        let network = match prefix.parse::<u32>() {
            Err(_) => host,
            Ok(bits) if host.address != address && bits > 96 => Self { bits: bits - 96, ..host },
            Ok(bits) => Self { address, bits },
        };
        (!network.address.is_unspecified()).then_some(network)
    }

    /// Returns the mask and the masked value of each 32-bit word of the address.
    fn words(self) -> Vec<(u32, u32)> {
        let values = match self.address {
            IpAddr::V4(address) => vec![address.to_bits()],
            IpAddr::V6(address) => [96_u32, 64, 32, 0].map(|shift| (address.to_bits() >> shift) as u32).to_vec(),
        };
        let mask = |start: u32| !u32::MAX.checked_shr(self.bits.saturating_sub(start)).unwrap_or(0);
        [0, 32, 64, 96].map(mask).into_iter().zip(values).map(|(mask, value)| (mask, value & mask)).collect()
    }

    fn contains(self, address: IpAddr) -> bool {
        Self { address, ..self }.words() == self.words()
    }

    /// Returns instructions that accept a packet from this network. They expect its source address in the scratch memory.
    fn accept(self) -> Vec<sock_filter> {
        let mut code = vec![statement(BPF_RET, u32::MAX)];
        for (index, (mask, value)) in self.words().into_iter().enumerate().filter(|(_, (mask, _))| *mask != 0) {
            let mut test = vec![statement(BPF_LD | BPF_MEM, index as u32)];
            test.extend((mask != u32::MAX).then(|| statement(BPF_ALU | BPF_AND, mask)));
            test.push(jump(BPF_JEQ, value, 0, code.len() as u8));
            code = [test, code].concat();
        }
        code
    }
}

impl fmt::Display for Network {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, bits } = self;
        // NFS-Ganesha cannot parse a prefix length of three digits.
        if *bits == 128 || (*bits == 32 && address.is_ipv4()) {
            write!(formatter, "{address}")
        } else {
            write!(formatter, "{address}/{bits}")
        }
    }
}

fn statement(code: u32, operand: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k: operand }
}

/// Returns an instruction that skips `if_true` or `if_false` instructions.
fn jump(condition: u32, operand: u32, if_true: u8, if_false: u8) -> sock_filter {
    sock_filter { jt: if_true, jf: if_false, ..statement(BPF_JMP | condition, operand) }
}

/// The peers that may connect to a server.
pub struct Filter {
    /// Source address of the health check, which may use any port.
    pub probe: IpAddr,
    pub clients: Vec<Network>,
}

impl Filter {
    pub fn admits(&self, peer: SocketAddr) -> bool {
        let address = peer.ip().to_canonical();
        let is_client = self.clients.iter().any(|network| network.contains(address));
        address == self.probe.to_canonical() || (is_client && peer.port() < FIRST_UNPRIVILEGED_PORT)
    }

    /// Returns the program that drops the packets of all peers that [`Self::admits`] rejects.
    pub fn program(&self) -> Vec<sock_filter> {
        let ipv4 = self.section(true);
        let by_version = vec![
            statement(BPF_LD | BPF_B | BPF_ABS, IP_HEADER),
            statement(BPF_ALU | BPF_AND, 0xf0),
            jump(BPF_JEQ, 0x40, 1, 0),
            statement(BPF_JMP, ipv4.len() as u32),
        ];
        [by_version, ipv4, self.section(false)].concat()
    }

    /// Returns the part of the program for one IP version.
    fn section(&self, is_ipv4: bool) -> Vec<sock_filter> {
        let source: &[u32] = if is_ipv4 { &[12] } else { &[8, 12, 16, 20] };
        let applies = |network: &Network| network.address.is_ipv4() == is_ipv4;
        let reject = statement(BPF_RET, 0);
        let mut code = Vec::new();
        for (index, offset) in source.iter().enumerate() {
            code.extend([statement(BPF_LD | BPF_ABS, IP_HEADER + offset), statement(BPF_ST, index as u32)]);
        }
        code.extend(Some(Network::host(self.probe)).filter(applies).map(Network::accept).unwrap_or_default());
        let source_port = statement(BPF_LD | BPF_H | BPF_ABS, 0);
        code.extend([source_port, jump(BPF_JGE, FIRST_UNPRIVILEGED_PORT.into(), 0, 1), reject]);
        code.extend(self.clients.iter().copied().filter(applies).flat_map(Network::accept));
        code.push(reject);
        code
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a program on a packet from `peer`, as the kernel does.
    fn accepts(program: &[sock_filter], peer: SocketAddr) -> bool {
        let header = match peer.ip().to_canonical() {
            IpAddr::V4(address) => [&[0x45_u8; 12][..], &address.octets()[..]].concat(),
            IpAddr::V6(address) => [&[0x60_u8; 8][..], &address.octets()[..]].concat(),
        };
        let mut memory = [0_u32; 4];
        let mut value = 0_u32;
        let mut next = 0;
        loop {
            let sock_filter { code, jt, jf, k } = program[next];
            let offset = k.wrapping_sub(IP_HEADER) as usize;
            next += 1;
            match code {
                0x02 => memory[k as usize] = value,
                0x05 => next += k as usize,
                0x06 => return k != 0,
                0x15 => next += usize::from(if value == k { jt } else { jf }),
                0x20 => value = u32::from_be_bytes(header[offset..offset + 4].try_into().unwrap()),
                0x28 => value = peer.port().into(),
                0x30 => value = header[offset].into(),
                0x35 => next += usize::from(if value >= k { jt } else { jf }),
                0x54 => value &= k,
                0x60 => value = memory[k as usize],
                _ => panic!("unknown instruction {code:#x}"),
            }
        }
    }

    #[test]
    fn only_the_health_check_and_privileged_ports_of_clients_are_admitted() {
        let clients = ["192.0.2.9/25", "::ffff:198.51.100.1", "fd00::5", "fd01:0:8000::/33", "fd02::/64"];
        let clients = clients.map(|text| Network::parse(text).unwrap()).to_vec();
        let filter = Filter { probe: "127.0.0.1".parse().unwrap(), clients };
        for (peer, expected) in [
            ("127.0.0.1:40000", true),
            ("192.0.2.127:1023", true),
            ("192.0.2.127:1024", false),
            ("192.0.2.128:700", false),
            ("[::ffff:198.51.100.1]:700", true),
            ("198.51.100.2:700", false),
            ("[fd00::5]:700", true),
            ("[fd00::5]:40000", false),
            ("[fd00:0:1::5]:700", false),
            ("[fd01:0:7fff::1]:700", false),
            ("[fd02::1:2:3:4]:700", true),
            ("[c000:209::]:700", false),
            ("253.2.0.0:700", false),
        ] {
            let peer: SocketAddr = peer.parse().unwrap();
            assert_eq!(filter.admits(peer), expected, "{peer}");
            assert_eq!(accepts(&filter.program(), peer), expected, "{peer}");
        }
    }

    #[test]
    fn a_mapped_address_is_written_as_an_ipv4_address() {
        for text in ["::ffff:192.0.2.1", "::ffff:192.0.2.1/128"] {
            assert_eq!(Network::parse(text).unwrap().to_string(), "192.0.2.1");
        }
        assert_eq!(Network::parse("::ffff:0.0.0.0"), None);
    }
}
