//! One NFS-Ganesha process, which exports one directory.
//!
//! *Invariants.* The server's identity and file handles depend only on the volume's contents, so clients see a failover as a restart.
//! The process is always ended with SIGKILL, because a graceful shutdown removes the export while clients are connected.
//! It does not outlive the thread that started it.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use addax_api::share_manager::ShareClient;
use addax_host::host::FileChange;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::filter::{FIRST_UNPRIVILEGED_PORT, Filter, Network};
use super::{connections, preload};

/// The only major version that may serve a share. [`preload`] replaces internal functions whose parameters differ in
/// others, and in version 5 one client can make the opens of a file hang (ADR 97).
const SUPPORTED_VERSION: &str = "4";
/// Time limit of a start, a reload and a request.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Memory that the process may use for its caches. It is restarted if it exceeds this and the buffers of its clients.
const MAX_MEMORY_KIB: usize = 1 << 20;
/// Number of concurrent requests of a client, each of which can hold a buffer of 1 MiB.
const SLOTS: usize = 16;

pub struct Export<'a> {
    pub volume: &'a str,
    /// Export ID, which is part of every file handle.
    pub id: u16,
    pub root: PathBuf,
    pub recovery: PathBuf,
    pub listen: SocketAddr,
    pub clients: BTreeMap<String, ShareClient>,
    /// The name of this node, and further addresses from which it connects if it is a client.
    pub own: (&'a str, Vec<String>),
}

impl Export<'_> {
    /// Returns the networks of the clients, each with its access type.
    fn networks(&self) -> Vec<(Network, &'static str)> {
        let mut clients = Vec::from_iter(&self.clients);
        // The first matching entry applies, so an address in overlapping entries is read-only.
        clients.sort_by_key(|(_, client)| !client.read_only);
        let mut networks = Vec::new();
        for (name, client) in clients {
            let access = if client.read_only { "RO" } else { "RW" };
            let own = self.own.1.iter().filter(|_| name == self.own.0);
            let valid = client.addresses.iter().chain(own).filter_map(|address| Network::parse(address));
            networks.extend(valid.map(|network| (network, access)));
        }
        networks
    }

    fn filter(&self) -> io::Result<Filter> {
        // Connecting a UDP socket sends no packet, but selects the source address that the health check also gets.
        let socket = UdpSocket::bind(if self.listen.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.connect(self.listen)?;
        let clients = self.networks().into_iter().map(|(network, _)| network).collect();
        Ok(Filter { probe: socket.local_addr()?.ip(), clients })
    }

    fn configuration(&self) -> String {
        let mut entries = String::new();
        for (network, access) in self.networks() {
            entries += &format!("    CLIENT {{ Clients = {network}; Protocols = 4; Access_Type = {access}; }}\n");
        }
        format!(
            include_str!("ganesha.conf"),
            volume = self.volume,
            id = self.id,
            root = self.root.display(),
            recovery = self.recovery.display(),
            address = self.listen.ip(),
            port = self.listen.port(),
            slots = SLOTS,
            clients = entries,
        )
    }
}

pub struct Ganesha {
    /// The child is reaped only on drop, so its process ID stays valid for signals.
    child: Child,
    file: PathBuf,
    port: u16,
    /// Results of loading the configuration. Without D-Bus, the log is their only source.
    loaded: Mutex<Receiver<Result<(), String>>>,
}

impl Ganesha {
    pub fn spawn(directory: &Path, export: &Export<'_>) -> io::Result<Self> {
        let version = Command::new("ganesha.nfsd").arg("-v").output().map_err(|error| {
            io::Error::other(format!(
                "cannot run ganesha.nfsd: {error}; run the node plugin from the image of the Helm chart"
            ))
        })?;
        require_supported(&String::from_utf8_lossy(&[version.stdout, version.stderr].concat()))?;
        let file = directory.join("ganesha.conf");
        FileChange::Write(&file, &export.configuration()).apply()?;
        let (log, output) = io::pipe()?;
        let (sender, loaded) = sync_channel(1);
        let volume = export.volume.to_owned();
        std::thread::Builder::new().name("share-log".into()).spawn(move || {
            let mut last = String::new();
            for line in BufReader::new(log).split(b'\n').map_while(Result::ok) {
                last = String::from_utf8_lossy(&line).into_owned();
                tracing::info!(volume, "{last}");
                if last.contains(":CONFIG :CRIT") {
                    let _ = sender.try_send(Err(last.clone()));
                } else if last.contains("NFS SERVER INITIALIZED") || last.contains("Reread exports complete") {
                    let _ = sender.try_send(Ok(()));
                }
            }
            let _ = sender.try_send(Err(format!("the process exited: {last}")));
        })?;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "ganesha.nfsd", "-F", "-L", "STDERR", "-f"]).arg(&file);
        command.arg("-p").arg(directory.join("ganesha.pid"));
        // File handles contain the file system's UUID, which must not come from an outdated cache.
        command.env("BLKID_FILE", "/dev/null").env("MALLOC_ARENA_MAX", "4");
        preload::configure(&mut command, &export.root)?;
        let child = command.stdout(output.try_clone()?).stderr(output).spawn();
        let child =
            child.map_err(|error| io::Error::other(format!("cannot run setpriv: {error}; install util-linux")))?;
        Ok(Self { child, file, port: export.listen.port(), loaded: Mutex::new(loaded) })
    }

    pub fn wait_until_ready(&self) -> io::Result<()> {
        let loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner).recv_timeout(TIMEOUT);
        loaded
            .unwrap_or_else(|_| Err("it did not respond; see the log of the node plugin".to_owned()))
            .map_err(|why| io::Error::other(format!("NFS-Ganesha did not load its configuration: {why}")))?;
        preload::require_loaded(self.child.id())
    }

    /// Restricts the port to the clients, and disconnects all other peers.
    pub fn restrict(&self, export: &Export<'_>) -> io::Result<()> {
        if let Err(error) = connections::restrict(self.child.id(), self.port, &export.filter()?) {
            tracing::warn!(
                volume = export.volume,
                %error,
                "cannot restrict the port of the NFS server to its clients; list fewer addresses, raise \
                 net.core.optmem_max, or use a firewall"
            );
        }
        Ok(())
    }

    /// Applies a new list of clients without interrupting the others.
    pub fn reload(&self, export: &Export<'_>) -> io::Result<()> {
        FileChange::Write(&self.file, &export.configuration()).apply()?;
        self.signal(Signal::SIGHUP)?;
        self.wait_until_ready()?;
        self.restrict(export)
    }

    /// Checks that the process is within its memory limit and responds to a request.
    pub fn check(&self, probe: &mut Probe) -> io::Result<()> {
        let address = probe.address;
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
        let problem = match memory.and_then(|kib| kib.parse::<usize>().ok()) {
            None => Some("has exited".to_owned()),
            Some(kib) if kib > MAX_MEMORY_KIB && kib > self.memory_limit_kib() => {
                Some(format!("uses {kib} KiB of memory, more than {MAX_MEMORY_KIB} and the buffers of its clients"))
            }
            Some(_) => probe.call().err().map(|error| format!("does not respond at {address}: {error}")),
        };
        problem.map_or(Ok(()), |problem| Err(io::Error::other(format!("NFS-Ganesha {problem}"))))
    }

    fn memory_limit_kib(&self) -> usize {
        MAX_MEMORY_KIB + connections::count_peers(self.child.id(), self.port).unwrap_or_default() * SLOTS * 1024
    }

    /// Ends the connections of the clients, which use privileged ports. That of the [`Probe`] stays open.
    pub fn disconnect_clients(&self) {
        self.shut_down(|socket| socket.peer_addr().is_ok_and(|peer| peer.port() < FIRST_UNPRIVILEGED_PORT));
    }

    fn shut_down(&self, is_selected: impl Fn(&TcpStream) -> bool) {
        if let Err(error) = connections::shut_down(self.child.id(), self.port, is_selected) {
            tracing::warn!(%error, port = self.port, "cannot disconnect the clients of the NFS server");
        }
    }

    pub fn kill(&self) {
        // A thread that is blocked on the volume keeps the sockets open, and they are out of reach after the signal.
        self.shut_down(|_| true);
        let _ = self.signal(Signal::SIGKILL);
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill(Pid::from_raw(self.child.id().cast_signed()), signal)?)
    }
}

impl Drop for Ganesha {
    fn drop(&mut self) {
        self.kill();
        let _ = self.child.wait();
    }
}

/// Fails unless `output`, from `ganesha.nfsd -v`, reports the [supported version](SUPPORTED_VERSION).
fn require_supported(output: &str) -> io::Result<()> {
    let version = output.lines().find_map(|line| line.strip_prefix("NFS-Ganesha Release = V"));
    let problem = match version {
        Some(version) if version.split('.').next() == Some(SUPPORTED_VERSION) => return Ok(()),
        Some(version) => format!("NFS-Ganesha {version} is not supported"),
        None => format!("`ganesha.nfsd -v` printed no version, but {:?}", output.trim()),
    };
    Err(io::Error::other(format!(
        "{problem}; build the node image with version {SUPPORTED_VERSION}, such as 4.3 of Debian 12"
    )))
}

/// The connection of the health checks. It stays open, because a client can use up the server's remaining connections.
pub struct Probe {
    address: SocketAddr,
    timeout: Duration,
    stream: Option<TcpStream>,
}

impl Probe {
    pub fn new(address: SocketAddr) -> Self {
        Self { address, timeout: TIMEOUT, stream: None }
    }

    /// Whether the server handles a new connection within `timeout`, which requires one of its threads to be free.
    pub fn is_responsive(address: SocketAddr, timeout: Duration) -> bool {
        Self { address, timeout, stream: None }.call().is_ok()
    }

    fn call(&mut self) -> io::Result<()> {
        // Linux connects a wildcard address to the local host.
        let stream = self.stream.take().map_or_else(|| TcpStream::connect_timeout(&self.address, self.timeout), Ok);
        match stream.and_then(|mut stream| call_null(&mut stream, self.timeout).map(|()| stream)) {
            // A working server closes excess connections. If it has exited instead, the next check fails.
            Err(error) if matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => {
                tracing::warn!(address = %self.address, "the NFS server closed the connection of the health check");
            }
            stream => self.stream = Some(stream?),
        }
        Ok(())
    }
}

/// Calls the NULL procedure of NFSv4 (RFC 5531).
fn call_null(stream: &mut TcpStream, timeout: Duration) -> io::Result<()> {
    // Record mark, XID, CALL, RPC version, program, version, procedure, and an empty credential and verifier.
    const CALL: [u32; 11] = [0x8000_0028, 1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0];
    // Record mark, XID, REPLY, MSG_ACCEPTED, an empty verifier, and SUCCESS.
    const REPLY: [u32; 7] = [0x8000_0018, 1, 1, 0, 0, 0, 0];
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(CALL.map(u32::to_be_bytes).as_flattened())?;
    let mut reply = [[0; 4]; 7];
    stream.read_exact(reply.as_flattened_mut())?;
    if reply.map(u32::from_be_bytes) == REPLY { Ok(()) } else { Err(io::Error::other("it rejected the request")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_supported_version_may_start() {
        assert!(require_supported("NFS-Ganesha Release = V4.3\n").is_ok());
        for version in ["3.5", "5.9", "6.5", "40.1"] {
            let error = require_supported(&format!("NFS-Ganesha Release = V{version}\n")).unwrap_err();
            assert!(error.to_string().contains(version), "{error}");
        }
        assert!(require_supported("error while loading shared libraries").is_err());
    }

    #[test]
    fn only_valid_addresses_reach_the_configuration() {
        let addresses = ["192.0.2.0/24", "*", "0.0.0.0", "192.0.2.1/0", "192.0.2.1; } CLIENT {"].map(str::to_owned);
        let clients = [("a".to_owned(), ShareClient { addresses: addresses.into(), read_only: true })].into();
        let listen = "0.0.0.0:2049".parse().unwrap();
        let own = ("b", vec!["198.51.100.1".to_owned()]);
        let mut export = Export { volume: "v", id: 1, root: "/a".into(), recovery: "/b".into(), listen, clients, own };
        let text = export.configuration();
        let entries: Vec<_> = text.lines().filter(|line| line.contains("CLIENT")).map(str::trim).collect();
        assert_eq!(entries, ["CLIENT { Clients = 192.0.2.0/24; Protocols = 4; Access_Type = RO; }"]);
        assert!(text.contains("Minor_Versions = 1;"), "a read-only client can erase files with NFSv4.2");
        assert!(text.contains("NFS_Commit = true;"), "COMMIT can acknowledge data whose writeback has failed");
        assert!(text.contains("Slot_Table_Size = 16;"), "the memory limit does not cover more slots");
        export.own.0 = "a";
        assert!(export.configuration().contains("Clients = 198.51.100.1; Protocols = 4; Access_Type = RO;"));
    }

    #[test]
    fn no_prefix_length_of_three_digits_reaches_the_configuration() {
        let addresses = (99..=128).map(|bits| format!("fd00::5/{bits}")).collect();
        let clients = [("a".to_owned(), ShareClient { addresses, read_only: false })].into();
        let listen = "[::]:2049".parse().unwrap();
        let own = ("b", Vec::new());
        let export = Export { volume: "v", id: 1, root: "/a".into(), recovery: "/b".into(), listen, clients, own };
        let text = export.configuration();
        let written: Vec<_> = text.split_whitespace().filter(|word| word.starts_with("fd00")).collect();
        assert_eq!(written, ["fd00::5/99;", "fd00::5;"]);
    }

    #[test]
    fn a_server_without_a_free_thread_is_not_responsive() {
        // The kernel completes the connection, but nothing reads the request.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(!Probe::is_responsive(listener.local_addr().unwrap(), Duration::from_millis(50)));
    }

    #[test]
    fn the_health_check_tolerates_a_full_server_and_keeps_its_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut probe = Probe::new(listener.local_addr().unwrap());
        let server = std::thread::spawn(move || {
            drop(listener.accept().unwrap());
            let mut stream = listener.accept().unwrap().0;
            drop(listener);
            for result in [0, 0, 1] {
                stream.read_exact(&mut [0; 44]).unwrap();
                stream.write_all([0x8000_0018, 1, 1, 0, 0, 0, result].map(u32::to_be_bytes).as_flattened()).unwrap();
            }
        });
        for expected in [true, true, true, false] {
            assert_eq!(probe.call().is_ok(), expected);
        }
        server.join().unwrap();
    }
}
