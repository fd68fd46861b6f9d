//! Three embedded API servers in this process, each on its own member of a real etcd cluster, with controllable faults.
//!
//! ```text
//! client ─▶ front ─▶ API server ─▶ proxy ─▶ etcd member ◀─▶ proxies ◀─▶ other members
//! ```
//!
//! The front sends each request to the next server. A proxy holds data back while its link is cut and delivers it
//! afterwards, as TCP does. Everything listens on loopback. Dropping the handles kills the members and removes their data.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use addax_apiserver::http::ApiService;
use addax_apiserver::store::{Listing, StoreError, etcd};
use addax_apiserver::{Embedded, Etcd, ServerConfig, ServerError};
use anyhow::{Context, Result, bail};
use axum::extract::Request;
use axum::serve::ListenerExt;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::kube::Process;

/// The indexes of the members and of their API servers.
pub const MEMBERS: [usize; 3] = [0, 1, 2];
const NAMES: [&str; 3] = ["etcd-0", "etcd-1", "etcd-2"];
const CLIENT_PORT: u16 = 23790;
const PEER_PORT: u16 = 23800;
/// Timeout for a member or an API server to become usable.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The links that are cut.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Cut {
    /// All links work.
    #[default]
    Nothing,
    /// The links between this member and the other members.
    Peers(usize),
    /// The link between this member and its API server.
    Server(usize),
}

/// A TCP proxy in front of one port of a member.
#[derive(Clone)]
struct Proxy {
    target: SocketAddr,
    /// The cut that blocks all of its connections.
    blocked_by: Cut,
    /// The advertised URLs of the members that may connect. A member names its own in the header `X-PeerURLs`.
    peer_urls: Vec<String>,
    cut: watch::Receiver<Cut>,
}

impl Proxy {
    async fn run(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            while connections.try_join_next().is_some() {}
            connections.spawn(self.clone().forward(stream));
        }
    }

    async fn forward(self, mut near: TcpStream) -> Result<()> {
        let mut far = TcpStream::connect(self.target).await?;
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;
        let (from_near, to_near) = near.split();
        let (from_far, to_far) = far.split();
        let source = OnceLock::new();
        tokio::select! {
            result = self.copy(from_near, to_far, &source) => result,
            result = self.copy(from_far, to_near, &source) => result,
        }
    }

    async fn copy(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, source: &OnceLock<Cut>) -> Result<()> {
        let mut cut = self.cut.clone();
        let mut buffer = vec![0; 64 << 10];
        loop {
            let length = from.read(&mut buffer).await?;
            if length == 0 {
                return Ok(());
            }
            // The first requests of a connection may be probes, which do not name their source.
            if source.get().is_none() && !self.peer_urls.is_empty() {
                let text = String::from_utf8_lossy(&buffer[..length]);
                if let Some(member) = self.peer_urls.iter().position(|url| text.contains(&format!(": {url}\r\n"))) {
                    source.get_or_init(|| Cut::Peers(member));
                }
            }
            cut.wait_for(|cut| *cut != self.blocked_by && Some(cut) != source.get()).await?;
            to.write_all(&buffer[..length]).await?;
        }
    }
}

struct Member {
    process: Option<Process>,
    /// An address of its own, so that no other socket takes its ports while it is down.
    address: Ipv4Addr,
    /// The URL of the proxy for its API server.
    client_url: String,
}

/// An etcd cluster of three members.
pub struct EtcdCluster {
    // The processes are declared first, so that they are dropped before their directory.
    members: Vec<Member>,
    directory: TempDir,
    peer_urls: Vec<String>,
    cut: watch::Sender<Cut>,
    proxies: JoinSet<()>,
}

async fn listen() -> Result<(TcpListener, String)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let url = format!("http://{}", listener.local_addr()?);
    Ok((listener, url))
}

impl EtcdCluster {
    /// Starts an empty cluster, and waits until every member serves reads.
    pub async fn start() -> Result<Self> {
        let (listeners, peer_urls): (Vec<_>, Vec<_>) =
            [listen().await?, listen().await?, listen().await?].into_iter().unzip();
        let mut cluster = Self {
            members: Vec::new(),
            directory: tempfile::tempdir()?,
            peer_urls,
            cut: watch::Sender::default(),
            proxies: JoinSet::new(),
        };
        for (member, peers) in listeners.into_iter().enumerate() {
            // The port is in use for as long as the cluster exists, so no other cluster derives the same address.
            let [high, low] = peers.local_addr()?.port().to_be_bytes();
            let address = Ipv4Addr::new(127, 79, high, low);
            let (clients, client_url) = listen().await?;
            for (listener, port, blocked_by, peer_urls) in [
                (peers, PEER_PORT, Cut::Peers(member), cluster.peer_urls.clone()),
                (clients, CLIENT_PORT, Cut::Server(member), Vec::new()),
            ] {
                let proxy =
                    Proxy { target: (address, port).into(), blocked_by, peer_urls, cut: cluster.cut.subscribe() };
                cluster.proxies.spawn(proxy.run(listener));
            }
            cluster.members.push(Member { process: None, address, client_url });
            cluster.spawn(member)?;
        }
        for member in MEMBERS {
            cluster.revision(member).await?;
        }
        Ok(cluster)
    }

    /// Starts a member that is not running, with the data that it has.
    pub fn spawn(&mut self, member: usize) -> Result<()> {
        let name = NAMES[member];
        let address = self.members[member].address;
        let client_url = format!("http://{address}:{CLIENT_PORT}");
        let initial_cluster = MEMBERS.map(|member| format!("{}={}", NAMES[member], self.peer_urls[member]));
        let mut command = Command::new(addax_standalone::control_plane::etcd::program()?);
        command
            .args(["--name", name, "--data-dir", name, "--initial-cluster", &initial_cluster.join(",")])
            .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
            .args(["--listen-peer-urls", &format!("http://{address}:{PEER_PORT}")])
            .args(["--initial-advertise-peer-urls", &self.peer_urls[member]])
            // The data does not need to survive a machine crash.
            .envs([("ETCD_PRE_VOTE", "true"), ("ETCD_UNSAFE_NO_FSYNC", "true")]);
        self.members[member].process = Some(Process::spawn(name, command, self.directory.path())?);
        Ok(())
    }

    /// Kills a member with SIGKILL.
    pub fn kill(&mut self, member: usize) {
        self.members[member].process = None;
    }

    /// Sends a signal to a member.
    pub fn signal(&self, member: usize, signal: Signal) -> Result<()> {
        let process = self.members[member].process.as_ref().context("the member is not running")?;
        Ok(kill(Pid::from_raw(process.child.id().cast_signed()), signal)?)
    }

    /// Cuts these links, and repairs all others.
    pub fn cut(&self, cut: Cut) {
        self.cut.send_replace(cut);
    }

    /// A client of one member, which no cut disconnects.
    pub async fn client(&self, member: usize) -> Result<etcd_client::Client> {
        let url = format!("http://{}:{CLIENT_PORT}", self.members[member].address);
        Ok(etcd_client::Client::connect([url], None).await?)
    }

    /// Repeats `probe` until it succeeds.
    async fn retry<T, F: Future<Output = Result<T>>>(&self, probe: impl Fn() -> F) -> Result<T> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            match timeout(PROBE_TIMEOUT, probe()).await.context("no response").flatten() {
                Err(error) if Instant::now() > deadline => {
                    let logs = self.members.iter().filter_map(|member| member.process.as_ref()).map(Process::log_tail);
                    bail!("etcd is not usable: {error:#}\n{}", logs.collect::<Vec<_>>().join("\n"));
                }
                Err(_) => sleep(RETRY_DELAY).await,
                found => return found,
            }
        }
    }

    /// Waits until a member has applied everything that is committed, and returns its revision.
    pub async fn revision(&self, member: usize) -> Result<i64> {
        self.retry(|| async move {
            let response = self.client(member).await?.get("revision", None).await?;
            Ok(response.header().context("the response has no header")?.revision())
        })
        .await
    }

    /// Waits until one of these members is the leader, and returns it.
    pub async fn leader(&self, among: &[usize]) -> Result<usize> {
        self.retry(|| async move {
            for &member in among {
                let status = self.client(member).await?.status().await?;
                if status.header().is_some_and(|header| header.member_id() == status.leader()) {
                    return Ok(member);
                }
            }
            bail!("none of the members {among:?} is the leader")
        })
        .await
    }

    /// Discards the history of the cluster, through this member.
    pub async fn compact(&self, member: usize) -> Result<()> {
        self.retry(|| async move {
            let revision = self.revision(member).await?;
            self.client(member).await?.compact(revision, None).await?;
            Ok(())
        })
        .await
    }

    /// Starts an API server on a member. The cluster must have had its import.
    async fn serve(&self, member: usize, config: &ServerConfig) -> Result<Embedded> {
        let client = etcd_client::Client::connect([&self.members[member].client_url], None).await?;
        let config = ServerConfig { etcd: Some(Etcd(client)), ..config.clone() };
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            match Embedded::start(&config).await {
                Err(ServerError::Store(StoreError::Unavailable(_) | StoreError::Unconfirmed(_)))
                    if Instant::now() < deadline =>
                {
                    sleep(RETRY_DELAY).await;
                }
                result => return Ok(result?),
            }
        }
    }
}

/// The current API servers, including those that are restarted later. Cloning is cheap.
#[derive(Clone)]
pub struct Servers(watch::Sender<Vec<ApiService>>);

impl Servers {
    /// The API server of a member.
    pub fn get(&self, member: usize) -> ApiService {
        self.0.borrow()[member].clone()
    }
}

/// Three API servers on an etcd cluster, and their front.
pub struct ReplicatedApi {
    /// The etcd cluster.
    pub etcd: EtcdCluster,
    /// The API servers, for requests to a particular one.
    pub servers: Servers,
    /// The client configuration for the front.
    pub front: kube::Config,
    running: Vec<Embedded>,
    config: ServerConfig,
    _front: JoinSet<std::io::Result<()>>,
}

impl ReplicatedApi {
    /// Starts servers without objects.
    pub async fn start(config: ServerConfig) -> Result<Self> {
        let cluster = EtcdCluster::start().await?;
        etcd::import(&cluster.client(0).await?, &Listing { revision: 0, entries: Vec::new() }).await?;
        Self::on(cluster, config).await
    }

    /// Starts servers on a cluster into which objects were imported.
    pub async fn on(etcd: EtcdCluster, config: ServerConfig) -> Result<Self> {
        // The servers start together, so that they compete to seed the store.
        let running = futures::future::try_join_all(MEMBERS.map(|member| etcd.serve(member, &config))).await?;
        let servers = Servers(watch::Sender::new(running.iter().map(Embedded::service).collect()));
        let spread = {
            let servers = servers.clone();
            let requests = Arc::new(AtomicUsize::new(0));
            move |request: Request| {
                let server = servers.get(requests.fetch_add(1, Ordering::Relaxed) % MEMBERS.len());
                async move { server.handle(request).await }
            }
        };
        let (listener, url) = listen().await?;
        let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
        let mut task = JoinSet::new();
        task.spawn(axum::serve(listener, axum::Router::new().fallback(spread)).into_future());
        let mut front = kube::Config::new(url.parse()?);
        front.default_retry = false;
        Ok(Self { etcd, servers, front, running, config, _front: task })
    }

    /// Replaces the API server of a member with a new one, which has no history.
    pub async fn restart(&mut self, member: usize) -> Result<()> {
        let new = self.etcd.serve(member, &self.config).await?;
        self.servers.0.send_modify(|servers| servers[member] = new.service());
        std::mem::replace(&mut self.running[member], new).shutdown().await;
        Ok(())
    }
}
