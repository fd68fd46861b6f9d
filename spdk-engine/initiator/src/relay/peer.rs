//! Decides which connections of a relay come from the kernel's NVMe host.
//!
//! These checks complement the secret host ID. [`Gate`] looks up the other end of a connection in the socket table. Other sockets of
//! root pass that check, so a queue carries commands only after the kernel's controller shows that it
//! [owns](Controller::owns) the queue.
//!
//! *Invariant.* A peer is admitted only on positive evidence. The table shows a socket that has lost its owner as one of
//! root with the inode 0, and an MPTCP subflow can remain established in that state.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

const SOCKETS: &str = "/proc/self/net/tcp";
const CONTROLLERS: &str = "/sys/class/nvme";
const ESTABLISHED: u8 = 1;

/// Identifies a queue at the engine.
#[derive(Clone, Copy, Debug)]
pub struct QueueId {
    pub controller: u16,
    /// The admin queue has the number 0.
    pub number: u16,
}

/// The sysfs directory of one of the kernel's controllers.
#[derive(Clone, Debug)]
pub struct Controller(PathBuf);

impl Controller {
    /// Returns all TCP controllers by the address of their target.
    pub fn all() -> BTreeMap<SocketAddr, Self> {
        let with_address = |entry: fs::DirEntry| {
            let controller = Self(entry.path());
            let address = controller.read("address")?;
            let part = |key: &str| address.split(',').find_map(|part| part.strip_prefix(key));
            Some((SocketAddr::new(part("traddr=")?.parse().ok()?, part("trsvcid=")?.parse().ok()?), controller))
        };
        fs::read_dir(CONTROLLERS).into_iter().flatten().flatten().filter_map(with_address).collect()
    }

    fn read(&self, attribute: &str) -> Option<String> {
        fs::read_to_string(self.0.join(attribute)).ok().map(|text| text.trim().to_owned())
    }

    fn is(&self, state: &str) -> bool {
        self.read("state").is_some_and(|found| found == state)
    }

    /// Whether an established queue is the kernel's. The kernel shows the controller ID that it has received, and is live only
    /// after it has established all its I/O queues. An engine grants each of those only once. This needs
    /// multipath: without it, the kernel retries its commands first, and becomes live only after they have completed.
    pub fn owns(&self, queue: QueueId) -> bool {
        let number = |attribute| self.read(attribute).and_then(|text| text.parse::<u16>().ok());
        (queue.number == 0 || (self.is("live") && number("queue_count") > Some(queue.number)))
            && number("cntlid") == Some(queue.controller)
    }
}

/// Parses an address of the socket table, whose IP address is a word in the machine's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let ip = Ipv4Addr::from(u32::from_str_radix(ip, 16).ok()?.to_ne_bytes());
    Some((ip, u16::from_str_radix(port, 16).ok()?).into())
}

/// Returns the local addresses of the sockets that root has connected to `listener` and still owns.
fn clients_of_root(table: &str, listener: SocketAddr) -> HashSet<SocketAddr> {
    let client = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, remote, state, _, _, _, user, _, inode, ..] if parse_address(remote) == Some(listener) => {
            let state = u8::from_str_radix(state, 16).ok()?;
            let row = Row { state, user: user.parse().ok()?, inode: inode.parse().ok()? };
            parse_address(local).filter(|_| row.is_client_of_root())
        }
        _ => None,
    };
    table.lines().filter_map(client).collect()
}

/// The part of a row of the socket table that identifies a socket's owner.
#[derive(Clone, Copy)]
struct Row {
    state: u8,
    user: u32,
    inode: u32,
}

impl Row {
    fn is_client_of_root(self) -> bool {
        self.state == ESTABLISHED && self.user == 0 && self.inode != 0
    }
}

/// Looks up one socket with `sock_diag`. The layouts are `inet_diag_req_v2` and `inet_diag_msg` of the kernel's `inet_diag.h`.
fn look_up(netlink: &OwnedFd, local: SocketAddr, remote: SocketAddr) -> Option<Row> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const LOOPBACK_INDEX: u32 = 1;
    let (SocketAddr::V4(local), SocketAddr::V4(remote)) = (local, remote) else { return None };
    let mut request = [0; 72];
    request[..4].copy_from_slice(&72_u32.to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&(libc::NLM_F_REQUEST as u16).to_ne_bytes());
    request[16..18].copy_from_slice(&[libc::AF_INET as u8, libc::IPPROTO_TCP as u8]);
    request[24..26].copy_from_slice(&local.port().to_be_bytes());
    request[26..28].copy_from_slice(&remote.port().to_be_bytes());
    request[28..32].copy_from_slice(&local.ip().octets());
    request[44..48].copy_from_slice(&remote.ip().octets());
    request[60..64].copy_from_slice(&LOOPBACK_INDEX.to_ne_bytes());
    // The request names no cookie.
    request[64..].fill(u8::MAX);
    send(netlink.as_raw_fd(), &request, MsgFlags::empty()).ok()?;
    // The kernel has answered when `send` returns. Only a privileged process can send to this socket.
    let mut reply = [0; 88];
    let length = recv(netlink.as_raw_fd(), &mut reply, MsgFlags::MSG_DONTWAIT).ok()?;
    let word = |offset: usize| reply[offset..].first_chunk().copied().map(u32::from_ne_bytes);
    let is_row = length == reply.len() && reply[4..6] == request[4..6];
    is_row.then_some(Row { state: reply[17], user: word(80)?, inode: word(84)? })
}

/// Checks the peers of one listener.
pub struct Gate {
    listener: SocketAddr,
    /// `sock_diag` finds a socket so quickly that a flood of connections does not keep the kernel out. It needs a module that
    /// some nodes cannot load, which read the whole table from `/proc` instead.
    netlink: Option<OwnedFd>,
}

impl Gate {
    pub fn new(listener: SocketAddr) -> Self {
        let protocol = SockProtocol::NetlinkSockDiag;
        let netlink = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol).ok();
        let finds_listener =
            |netlink: &OwnedFd| look_up(netlink, listener, (Ipv4Addr::UNSPECIFIED, 0).into()).is_some();
        Self { listener, netlink: netlink.filter(finds_listener) }
    }

    /// Returns the connections that may use the relay, and closes the others.
    pub fn admit(&self, controller: &Controller, mut accepted: Vec<TcpStream>) -> Vec<TcpStream> {
        if !controller.is("connecting") {
            return Vec::new();
        }
        // The kernel does not read a row atomically. A socket that is closed meanwhile can show its inode with the user 0 once.
        for _ in 0..2 {
            let needs_table = self.netlink.is_none() && !accepted.is_empty();
            let table = needs_table.then(|| fs::read_to_string(SOCKETS).ok()).flatten().unwrap_or_default();
            let listed = clients_of_root(&table, self.listener);
            let is_of_root = |peer| match &self.netlink {
                Some(netlink) => look_up(netlink, peer, self.listener).is_some_and(Row::is_client_of_root),
                None => listed.contains(&peer),
            };
            // A connection that was reset has no peer address, so it cannot pass for a later one from the same port.
            accepted.retain(|stream| stream.peer_addr().is_ok_and(is_of_root) && stream.peer_addr().is_ok());
        }
        accepted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sources_agree_on_real_sockets() {
        let directory = std::env::temp_dir().join(uuid::Uuid::new_v4().to_string());
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("state"), "connecting\n").unwrap();
        let controller = Controller(directory);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        for gate in [Gate::new(address), Gate { listener: address, netlink: None }] {
            drop(TcpStream::connect(address).unwrap());
            let own = TcpStream::connect(address).unwrap();
            let admitted = gate.admit(&controller, listener.incoming().take(2).flatten().collect());
            let peers: Vec<_> = admitted.iter().map(|stream| stream.peer_addr().unwrap()).collect();
            assert_eq!(peers, Vec::from_iter(nix::unistd::geteuid().is_root().then(|| own.local_addr().unwrap())));
        }
        fs::remove_dir_all(controller.0).unwrap();
    }

    #[test]
    fn only_an_established_socket_that_root_still_owns_is_a_client() {
        let ip = format!("{:08X}", u32::from_ne_bytes([127, 200, 1, 2]));
        let listener = "127.200.1.2:4".parse().unwrap();
        for (port, state, user, inode, is_admitted) in [
            (4, "01", 0, 77, true),
            (5, "01", 0, 77, false),
            (4, "05", 0, 77, false),
            (4, "01", 1000, 77, false),
            (4, "01", 0, 0, false),
        ] {
            let row = format!(" 3: {ip}:9C40 {ip}:{port:04X} {state} 0:0 00:0 00000000 {user:5} 0 {inode} 1 0 20");
            let expected = is_admitted.then(|| "127.200.1.2:40000".parse().unwrap());
            assert_eq!(clients_of_root(&row, listener), expected.into_iter().collect(), "{row}");
        }
    }
}
