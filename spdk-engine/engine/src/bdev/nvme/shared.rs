//! State of an attached controller that all cores share.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use engine_reactor::driver::{NANOS_PER_S, Nanos};
use nvme_initiator::Controller;
use nvme_wire::identify::ControllerData;
use serde_json::{Map, Value, json};

use super::options::Attach;
use super::task::Retries;

/// One attached controller.
#[derive(Debug)]
pub struct Shared {
    /// Controller ID, never reused within the process.
    pub id: u64,
    pub name: String,
    /// Whether the I/O of a lost session fails immediately. See [`super::options::Attach::addax_no_replay`].
    pub no_replay: bool,
    /// Whether the connections have data digests.
    pub has_digests: bool,
    /// The retries of each I/O after transient failures.
    pub retries: Retries,
    /// The controller's three retry delays in units of 100 ms, 16 bits each.
    retry_delays: AtomicU64,
    /// The controller's ANA transition time (ANATT).
    ana_transition_ns: AtomicU64,
    /// Controller information for RPC responses. Used only on the control path.
    facts: Mutex<Value>,
}

impl Shared {
    #[must_use]
    pub fn new(id: u64, attach: &Attach, retries: Retries) -> Self {
        Self {
            id,
            name: attach.name.clone(),
            no_replay: attach.addax_no_replay,
            has_digests: attach.ddgst,
            retries,
            retry_delays: AtomicU64::new(0),
            ana_transition_ns: AtomicU64::new(0),
            facts: Mutex::new(Value::Null),
        }
    }

    /// The controller's retry delay `which` (1 to 3) in units of 100 ms, at least 1.
    #[must_use]
    pub fn retry_delay(&self, which: u8) -> u16 {
        let all = self.retry_delays.load(Ordering::Relaxed);
        let shift = u32::from(which.clamp(1, 3) - 1) * 16;
        ((all >> shift) as u16).max(1)
    }

    /// The maximum time for which the controller may report an ANA transition, as of its last session.
    #[must_use]
    pub fn ana_transition_ns(&self) -> Nanos {
        self.ana_transition_ns.load(Ordering::Relaxed)
    }

    /// Stores the controller information from a new session.
    pub fn learn(&self, controller: &Controller, trid: &Value) {
        let [one, two, three] = controller.data().crdt;
        let delays = u64::from(one) | u64::from(two) << 16 | u64::from(three) << 32;
        self.retry_delays.store(delays, Ordering::Relaxed);
        self.ana_transition_ns.store(Nanos::from(controller.data().anatt) * NANOS_PER_S, Ordering::Relaxed);
        let facts = describe(controller, trid);
        match self.facts.lock() {
            Ok(mut guard) => *guard = facts,
            Err(poisoned) => *poisoned.into_inner() = facts,
        }
    }

    /// Returns the `trid`, `ctrlr_data` and `vs` fields of a bdev's `driver_specific`.
    #[must_use]
    pub fn facts(&self) -> Map<String, Value> {
        let guard = self.facts.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        guard.as_object().cloned().unwrap_or_default()
    }
}

fn describe(controller: &Controller, trid: &Value) -> Value {
    let data: &ControllerData = controller.data();
    let oacs = |bit: u16| data.oacs >> bit & 1;
    let version = controller.version();
    json!({
        "trid": trid,
        "ctrlr_data": {
            "cntlid": controller.cntlid(),
            "vendor_id": format!("0x{:04x}", data.vid),
            "model_number": data.mn.as_str(),
            "serial_number": data.sn.as_str(),
            "firmware_revision": data.fr.as_str(),
            "subnqn": data.subnqn.as_str(),
            "oacs": { "security": oacs(0), "format": oacs(1), "firmware": oacs(2), "ns_manage": oacs(3) },
            "multi_ctrlr": data.cmic & nvme_wire::identify::cmic::MULTI_CONTROLLER != 0,
            "ana_reporting": data.has_ana(),
        },
        "vs": { "nvme_version": format!("{}.{}", version >> 16, version >> 8 & 0xff) },
    })
}
