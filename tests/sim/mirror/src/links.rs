//! Faults of the storage network and of the connections to the membership store.
//!
//! *Topology.* Replica `n` is on node `n`. The first [`ENGINES`] nodes can also run an engine. Nodes reach the API server
//! over a separate network, so their storage links can fail independently of it.
//!
//! *Failures.* A *cut* link resets a connection as soon as it is used. A *silent* link drops messages in one or both
//! directions, and a connection over it ends only when its keep-alive timeout expires.

use crate::faults::{Fault, FaultKind, LinkFault, MS};
use crate::world::{ConnId, ENGINES, EngineRef, Event, REPLICAS, ToEngine, World};

/// Range of the time after which a connection over a silent link times out.
const KEEP_ALIVE_NS: (u64, u64) = (40 * MS, 200 * MS);

/// The times until which the link between an engine's node and a replica is faulty.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Link {
    pub(crate) cut_until: u64,
    pub(crate) drops_requests_until: u64,
    pub(crate) drops_responses_until: u64,
}

/// The state of all links.
#[derive(Debug, Default)]
pub(crate) struct Links {
    /// Indexed by node and replica.
    pub(crate) storage: [[Link; REPLICAS]; ENGINES],
    /// Per node: requests to the membership store, or their responses, are lost until this time.
    pub(crate) store_cut_until: [u64; ENGINES],
    pub(crate) store_slow_until: u64,
    /// The API server is down until this time.
    pub(crate) outage_until: u64,
    /// During the outage, requests hang instead of failing. They may be executed when it ends.
    pub(crate) outage_hangs: bool,
}

impl Links {
    /// Returns whether a link carries messages in both directions.
    pub(crate) fn works(&self, node: usize, replica: usize, now: u64) -> bool {
        let link = self.storage[node][replica];
        link.cut_until.max(link.drops_requests_until).max(link.drops_responses_until) <= now
    }
}

impl World {
    pub(crate) fn is_api_server_down(&self) -> bool {
        self.now < self.links.outage_until
    }

    /// Returns whether a node's requests to the membership store are answered.
    pub(crate) fn reaches_store(&self, node: usize) -> bool {
        !self.is_api_server_down() && !self.membership_store.hold && self.links.store_cut_until[node] <= self.now
    }

    pub(crate) fn stop_api_server(&mut self, hangs: bool, until: u64) {
        self.links.outage_until = self.links.outage_until.max(until);
        self.links.outage_hangs = hangs;
    }

    /// Ends a replica's connection after the keep-alive timeout, unless its link has recovered by then.
    pub(crate) fn start_keep_alive(&mut self, replica: usize) {
        let after = self.rng.range(KEEP_ALIVE_NS.0, KEEP_ALIVE_NS.1);
        self.post(after, Event::KeepAlive { replica });
    }

    pub(crate) fn check_keep_alive(&mut self, replica: usize) {
        if let Some((conn, owner)) = self.replicas[replica].session
            && !self.links.works(owner.node, replica, self.now)
        {
            self.post(0, Event::Engine { to: owner, body: ToEngine::ConnLost { conn } });
        }
    }

    /// Ends a connection on which a message was dropped silently.
    pub(crate) fn time_out_conn(&mut self, to: EngineRef, conn: ConnId) {
        let after = self.rng.range(KEEP_ALIVE_NS.0, KEEP_ALIVE_NS.1);
        self.post(after, Event::Engine { to, body: ToEngine::ConnLost { conn } });
    }

    /// Powers off a replica's machine, which does not reset its connections.
    pub(crate) fn lose_machine(&mut self, replica: usize, for_ns: u64) {
        let until = self.now + for_ns;
        for node in &mut self.links.storage {
            node[replica].drops_requests_until = node[replica].drops_requests_until.max(until);
        }
        if let Some((conn, owner)) = self.replicas[replica].session.take() {
            self.time_out_conn(owner, conn);
        }
        self.crash_replica(replica, for_ns, true);
    }

    /// Breaks the storage link of a node. The node still reaches its own replica and the API server.
    pub(crate) fn fail_node_link(&mut self, faulty: usize, fault: LinkFault, until: u64) {
        if fault == LinkFault::Flapping {
            let mut at = self.now;
            while at < until {
                let for_ns = self.rng.range(30 * MS, 500 * MS).min(until - at);
                let kind = FaultKind::NodeLink(faulty, LinkFault::Down);
                self.post_at(at, Event::Fault(Fault { at, for_ns, kind }));
                at += for_ns + self.rng.range(5 * MS, 200 * MS);
            }
            return;
        }
        for node in 0..ENGINES {
            for replica in (0..REPLICAS).filter(|replica| (node == faulty) != (*replica == faulty)) {
                let link = &mut self.links.storage[node][replica];
                // The faulty node sends the requests of its own engine, and the responses of its own replica.
                let drops_requests = (fault == LinkFault::CannotSend) == (node == faulty);
                if fault == LinkFault::Down || drops_requests {
                    link.drops_requests_until = link.drops_requests_until.max(until);
                }
                if fault == LinkFault::Down || !drops_requests {
                    link.drops_responses_until = link.drops_responses_until.max(until);
                }
            }
        }
        (0..REPLICAS).for_each(|replica| self.start_keep_alive(replica));
    }
}
