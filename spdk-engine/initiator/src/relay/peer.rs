//! Decides which connections of a relay come from the kernel's NVMe host.
//!
//! There are two independent checks. [`admit`] looks up the other end of a connection in the socket table. It reads that table
//! from `/proc`, because `sock_diag` needs a module that some nodes cannot load. Other sockets of root pass that check, so a
//! queue carries commands only after the kernel's controller shows that it [owns](Controller::owns) the queue.
//!
//! *Invariant.* A peer is admitted only on positive evidence. The table shows a socket that has lost its owner as one of
//! root with the inode 0, and an MPTCP subflow can remain established in that state.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;

const SOCKETS: &str = "/proc/self/net/tcp";
const CONTROLLERS: &str = "/sys/class/nvme";
const ESTABLISHED: &str = "01";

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

    /// Whether the controller has a disk of its own, such as `nvme0n1`, instead of a path such as `nvme0c0n1`. Without multipath,
    /// the kernel retries its commands while it reconnects, and becomes live only after they have completed.
    fn retries_early(&self) -> bool {
        let mut names = fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.file_name());
        names.any(|name| name.to_str().is_some_and(|name| name.starts_with("nvme") && !name.contains('c')))
    }

    /// Whether an established queue is the kernel's. The kernel shows the controller ID that it has received, and is live only
    /// after it has established all its I/O queues. An engine grants each of those only once.
    pub fn owns(&self, queue: QueueId) -> bool {
        let number = |attribute| self.read(attribute).and_then(|text| text.parse::<u16>().ok());
        (queue.number == 0 || ((self.is("live") || self.retries_early()) && number("queue_count") > Some(queue.number)))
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
        [_, local, remote, ESTABLISHED, _, _, _, "0", _, inode, ..] if inode != "0" => {
            parse_address(local).filter(|_| parse_address(remote) == Some(listener))
        }
        _ => None,
    };
    table.lines().filter_map(client).collect()
}

/// Returns the connections that may use the relay at `listener`, and closes the others.
pub fn admit(controller: &Controller, listener: SocketAddr, mut accepted: Vec<TcpStream>) -> Vec<TcpStream> {
    if !controller.is("connecting") {
        return Vec::new();
    }
    // The kernel does not read a row atomically. A socket that is closed meanwhile can show its inode with the user 0 once.
    for _ in 0..2 {
        let clients = clients_of_root(&fs::read_to_string(SOCKETS).unwrap_or_default(), listener);
        // A connection that was reset has no peer address, so it cannot pass for a later one from the same port.
        accepted.retain(|stream| stream.peer_addr().is_ok_and(|peer| clients.contains(&peer)));
        if accepted.is_empty() {
            break;
        }
    }
    accepted
}

#[cfg(test)]
mod tests {
    use super::*;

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
