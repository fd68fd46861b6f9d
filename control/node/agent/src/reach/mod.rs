//! Probes the data planes of other nodes on the storage network, and publishes the results (the faulty side leaves,
//! rule 34; ADR 62).
//!
//! The manager names the peers. A probe is one full-size TCP segment in each direction ([`engine_rpc::probe`]), on the port
//! that engines use. The peer's data plane responds, so the result does not depend on the peer's agent. [`schedule`] makes
//! all decisions.
//!
//! *Invariants.* A peer has at most nine probes in flight, and only a watched peer keeps a connection. This node withdraws
//! its own address for up to [`RESTART_GRACE`] while its data plane is down, so a restart is not reported as a loss.

mod alarm;
mod schedule;

use std::collections::{BTreeMap, HashMap};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use addax_api::reach::Link;
use addax_proto::engine_v1 as pb;
use engine_rpc::probe::Listen;
use engine_rpc::{method, probe};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use nix::sys::socket::{getsockopt, sockopt};
use pb::event::Object;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::alarm::Alarm;
use self::schedule::{Outcome, Probe, Schedule, Target, WATCH_INTERVAL};
use crate::hub::{Hub, Key};
use crate::supervise::PlaneStatus;

/// Deadline of a probe, including its connection.
const PROBE_DEADLINE: Duration = Duration::from_secs(2);
/// Delay before the data plane is asked again to listen.
const LISTEN_RETRY: Duration = Duration::from_secs(5);
/// Time after which other nodes probe a data plane that has not started, so that its volumes fail over.
const RESTART_GRACE: Duration = Duration::from_secs(30);

/// Runs the probes that `requests` asks for, and lets this node's data plane respond to those of other nodes, until
/// `shutdown`.
///
/// The probes have their own thread. They are the main activity of an idle agent, and on the shared runtime each of them
/// would also wake a second worker.
pub(crate) async fn start(
    hub: Hub,
    requests: watch::Receiver<pb::Probes>,
    plane: watch::Receiver<PlaneStatus>,
    data_address: SocketAddr,
    shutdown: CancellationToken,
) -> io::Result<()> {
    let (address, listening) = watch::channel(None);
    tokio::spawn(shutdown.clone().run_until_cancelled_owned(listen(plane, data_address, address)));
    let (started, result) = oneshot::channel();
    std::thread::Builder::new().name("prober".to_owned()).spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        match runtime.and_then(|runtime| Ok((runtime.block_on(async { Alarm::new() })?, runtime))) {
            Ok((alarm, runtime)) => {
                let _ = started.send(Ok(()));
                runtime.block_on(shutdown.run_until_cancelled(probe_peers(hub, requests, listening, alarm)));
            }
            Err(error) => {
                let _ = started.send(Err(error));
            }
        }
    })?;
    result.await.map_err(io::Error::other)?
}

/// Opens the port in each data-plane process, and publishes the address while it is open or overdue.
async fn listen(
    mut plane: watch::Receiver<PlaneStatus>,
    data_address: SocketAddr,
    published: watch::Sender<Option<SocketAddr>>,
) {
    let mut down_since: Option<Instant> = None;
    loop {
        let status = plane.borrow_and_update().clone();
        down_since = status.plane.is_none().then(|| down_since.unwrap_or_else(Instant::now));
        let grace = down_since.map(|since| RESTART_GRACE.saturating_sub(since.elapsed()));
        let is_overdue = grace == Some(Duration::ZERO);
        let address = status.replica_address(data_address);
        let result = match &status.plane {
            Some(plane) => Some(plane.client.request(method::addax_nvmf_listen_for_probes, &Listen { address }).await),
            None => None,
        };
        published.send_replace((is_overdue || matches!(result, Some(Ok(())))).then_some(address));
        let error = result.and_then(Result::err);
        if let Some(error) = &error {
            tracing::warn!(%address, %error, "the data plane cannot listen for the probes of other nodes; retrying");
        }
        tokio::select! {
            changed = plane.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(LISTEN_RETRY), if error.is_some() => {}
            () = tokio::time::sleep(grace.unwrap_or_default()), if grace.is_some() && !is_overdue => {}
        }
    }
}

async fn probe_peers(
    hub: Hub,
    mut requests: watch::Receiver<pb::Probes>,
    mut listening: watch::Receiver<Option<SocketAddr>>,
    mut alarm: Alarm,
) {
    let origin = aligned_origin();
    let mut schedule = Schedule::default();
    let mut connections: HashMap<SocketAddr, TcpStream> = HashMap::new();
    let mut in_flight = FuturesUnordered::<BoxFuture<'_, (Probe, Outcome, Option<TcpStream>)>>::new();
    let mut report = pb::Reach::default();
    let mut is_changed = true;
    loop {
        if update(&mut report, &schedule) || is_changed {
            hub.set(Key::Reach, Object::Reach(report.clone()));
        }
        is_changed = false;
        let due = schedule.next_due();
        tokio::select! {
            // Responses that have arrived are counted before the next probe counts as a miss.
            biased;
            Some((probe, outcome, connection)) = in_flight.next() => {
                schedule.finish(&probe, outcome, origin.elapsed());
                if let Some(connection) = connection && probe.target.is_watched {
                    connections.insert(probe.target.address, connection);
                }
            }
            changed = requests.changed() => {
                if changed.is_err() {
                    return;
                }
                let request = requests.borrow_and_update().clone();
                let targets = targets(&request);
                connections.retain(|address, _| targets.values().any(|target| target.address == *address));
                schedule.set(targets, request.round, origin.elapsed());
                report.probes = Some(request);
                is_changed = true;
            }
            Ok(()) = listening.changed() => {
                report.address = listening.borrow_and_update().map(|address| address.to_string()).unwrap_or_default();
                is_changed = true;
            }
            () = alarm.sleep_until(origin + due.unwrap_or_default()), if due.is_some() => {
                for probe in schedule.start_due(origin.elapsed()) {
                    let connection = connections.remove(&probe.target.address);
                    in_flight.push(Box::pin(send(probe, connection)));
                }
            }
        }
    }
}

/// Returns the latest multiple of [`WATCH_INTERVAL`] on the wall clock. Nodes with synchronized clocks thus probe together, and
/// both ends of a link notice its failure at the same time. The wall clock determines only this phase.
fn aligned_origin() -> Instant {
    let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let phase = Duration::from_nanos((wall.as_nanos() % WATCH_INTERVAL.as_nanos()) as u64);
    let now = Instant::now();
    now.checked_sub(phase).unwrap_or(now)
}

/// Returns the peers of a request that have a valid address.
fn targets(request: &pb::Probes) -> BTreeMap<String, Target> {
    let target = |peer: &pb::ProbedPeer| Some(Target { address: peer.address.parse().ok()?, is_watched: peer.watched });
    request.peers.iter().filter_map(|peer| Some((peer.node.clone(), target(peer)?))).collect()
}

/// Copies the results to the report, and returns whether they have changed.
fn update(report: &mut pb::Reach, schedule: &Schedule) -> bool {
    let round = schedule.completed_round().unwrap_or(report.completed_round);
    let is_new_round = std::mem::replace(&mut report.completed_round, round) != round;
    let links = || schedule.links().map(|(node, link)| (node, state(link)));
    if links().eq(report.links.iter().map(|link| (link.node.as_str(), link.state()))) {
        return is_new_round;
    }
    for (node, state) in links() {
        let old =
            report.links.iter().find(|link| link.node == node).map_or(pb::LinkState::Reached, pb::PeerLink::state);
        if old != state {
            tracing::info!(node, ?state, "the result of the probes on the storage network has changed");
        }
    }
    report.links = links().map(|(node, state)| pb::PeerLink { node: node.to_owned(), state: state.into() }).collect();
    true
}

fn state(link: Link) -> pb::LinkState {
    match link {
        Link::Reached => pb::LinkState::Reached,
        Link::Refused => pb::LinkState::Refused,
        Link::Unreachable => pb::LinkState::Unreachable,
    }
}

/// Sends a probe, and returns the connection if it can be used again.
async fn send(probe: Probe, connection: Option<TcpStream>) -> (Probe, Outcome, Option<TcpStream>) {
    let address = probe.target.address;
    let attempt = async {
        // The peer may have closed an old connection for reasons that say nothing about the path.
        if let Some(connection) = connection
            && let Ok(connection) = exchange(connection).await
        {
            return Ok(connection);
        }
        let connection = TcpStream::connect(address).await?;
        connection.set_nodelay(true)?;
        exchange(connection).await
    };
    let outcome = match tokio::time::timeout(PROBE_DEADLINE, attempt).await {
        Ok(Ok(connection)) => return (probe, Outcome::Answered, Some(connection)),
        Ok(Err(error)) => match error.kind() {
            ErrorKind::ConnectionRefused => Outcome::Refused,
            ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
            | ErrorKind::NetworkDown
            | ErrorKind::PermissionDenied
            | ErrorKind::TimedOut => Outcome::Silent,
            _ => Outcome::Inconclusive,
        },
        Err(_) => Outcome::Silent,
    };
    (probe, outcome, None)
}

/// Sends a frame of exactly one segment. A longer one could cross a virtual link as one offloaded packet, whatever its MTU.
async fn exchange(mut connection: TcpStream) -> io::Result<TcpStream> {
    let segment = getsockopt(&connection, sockopt::TcpMaxSeg)?;
    let mut frame = probe::frame(segment as usize);
    connection.write_all(&frame).await?;
    connection.read_exact(&mut frame).await?;
    if frame.starts_with(&probe::MAGIC) { Ok(connection) } else { Err(ErrorKind::InvalidData.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rule_34_a_data_plane_that_keeps_failing_to_start_is_probed_again() {
        let address = SocketAddr::from(([127, 0, 0, 1], 4420));
        let (status, plane) = watch::channel(PlaneStatus::default());
        let (sender, published) = watch::channel(None);
        tokio::spawn(listen(plane, address, sender));
        tokio::time::sleep(RESTART_GRACE * 2 / 3).await;
        assert_eq!(*published.borrow(), None);
        status.send_modify(|status| status.restarts += 1);
        tokio::time::sleep(RESTART_GRACE * 2 / 3).await;
        assert_eq!(*published.borrow(), Some(address));
    }
}
