//! Initiator options, both global (`bdev_nvme_set_options`) and per controller (`bdev_nvme_attach_controller`).
//!
//! Options that only tune features which this initiator lacks are accepted and have no effect. Options that would
//! change the behavior are rejected. Where SPDK disables a timeout, a default applies here, because every command has a
//! deadline.

use engine_app::rpc::RpcError;
use engine_app::rpc::params::{decode_failed, unsupported};
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::task::Retries;

/// Default command timeout.
pub const DEFAULT_DEADLINE_NS: Nanos = 30 * NANOS_PER_S;
/// Default timeout for the TCP connect and the connection initialization.
pub const DEFAULT_SOCKET_NS: Nanos = 3 * NANOS_PER_S;

/// The `bdev_retry_count` with which an I/O is retried until it succeeds.
const UNLIMITED_RETRIES: i32 = -1;
/// Options of `bdev_nvme_set_options` that have no effect. Flushes are always enabled.
const WITHOUT_EFFECT: &[&str] = &[
    "arbitration_burst",
    "low_priority_weight",
    "medium_priority_weight",
    "high_priority_weight",
    "nvme_adminq_poll_period_us",
    "nvme_ioq_poll_period_us",
    "io_queue_requests",
    "delay_cmd_submit",
    "transport_retry_count",
    "transport_ack_timeout",
    "disable_auto_failback",
    "transport_tos",
    "nvme_error_stat",
    "rdma_srq_size",
    "io_path_stat",
    "allow_accel_sequence",
    "rdma_max_cq_size",
    "rdma_cm_event_timeout_ms",
    "rdma_umr_per_io",
    "enable_flush",
    "multipath_opts",
];

/// Options of the module, in SPDK's order and with SPDK's defaults.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    pub timeout_us: u64,
    pub timeout_admin_us: u64,
    pub keep_alive_timeout_ms: u32,
    pub bdev_retry_count: i32,
    pub ctrlr_loss_timeout_sec: i32,
    pub reconnect_delay_sec: u32,
    pub fast_io_fail_timeout_sec: u32,
    pub dhchap_digests: Vec<nvme_auth::Hash>,
    pub dhchap_dhgroups: Vec<nvme_auth::Group>,
    pub tcp_connect_timeout_ms: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            timeout_us: 0,
            timeout_admin_us: 0,
            keep_alive_timeout_ms: 10_000,
            bdev_retry_count: 3,
            ctrlr_loss_timeout_sec: 0,
            reconnect_delay_sec: 0,
            fast_io_fail_timeout_sec: 0,
            dhchap_digests: nvme_auth::Hash::ALL.into(),
            dhchap_dhgroups: nvme_auth::Group::ALL.into(),
            tcp_connect_timeout_ms: 0,
        }
    }
}

impl Options {
    /// Returns a copy of these options with the fields in `change` overridden.
    ///
    /// # Errors
    /// Fails if a field is unknown, is not supported or has the wrong type.
    pub fn changed(&self, change: &Value) -> Result<Self, RpcError> {
        let mut merged = json!(self);
        for (name, value) in change.as_object().ok_or_else(decode_failed)? {
            match name.as_str() {
                // A command that times out always ends its session.
                "action_on_timeout" if value == "none" || value == "reset" => {}
                "generate_uuids" if value == false => {}
                "action_on_timeout" | "generate_uuids" => return Err(unsupported(name, value)),
                name if WITHOUT_EFFECT.contains(&name) => {}
                name => merged[name] = value.clone(),
            }
        }
        serde_json::from_value(merged).map_err(|_| decode_failed())
    }

    /// The retries of each I/O after transient failures.
    #[must_use]
    pub fn retries(&self) -> Retries {
        u32::try_from(self.bdev_retry_count).map_or(Retries::Unlimited, Retries::Limited)
    }

    /// Whether the values are consistent. SPDK returns -22 if they are not.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let timeouts = Timeouts {
            ctrlr_loss_sec: self.ctrlr_loss_timeout_sec,
            reconnect_delay_sec: self.reconnect_delay_sec,
            fast_io_fail_sec: self.fast_io_fail_timeout_sec,
        };
        let admin_without_io = self.timeout_us == 0 && self.timeout_admin_us > 0;
        self.bdev_retry_count >= UNLIMITED_RETRIES && !admin_without_io && timeouts.is_valid()
    }

    /// Timeout of I/O commands.
    #[must_use]
    pub fn io_ns(&self) -> Nanos {
        micros(self.timeout_us).unwrap_or(DEFAULT_DEADLINE_NS)
    }

    /// Timeout of admin commands. Defaults to that of I/O commands.
    #[must_use]
    pub fn admin_ns(&self) -> Nanos {
        micros(self.timeout_admin_us).unwrap_or_else(|| self.io_ns())
    }

    /// Timeout for the TCP connect and the connection initialization.
    #[must_use]
    pub fn socket_ns(&self) -> Nanos {
        match self.tcp_connect_timeout_ms {
            0 => DEFAULT_SOCKET_NS,
            ms => Nanos::from(ms) * NANOS_PER_MS,
        }
    }
}

fn micros(us: u64) -> Option<Nanos> {
    (us > 0).then(|| us.saturating_mul(1000))
}

/// Reconnect timeouts for a lost controller, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// Time until the controller and its bdevs are removed. -1 means never, and 0 allows one reconnect attempt.
    pub ctrlr_loss_sec: i32,
    /// Delay between reconnect attempts.
    pub reconnect_delay_sec: u32,
    /// Time until I/O fails instead of being queued. With 0, I/O is queued as long as the controller exists.
    pub fast_io_fail_sec: u32,
}

impl Timeouts {
    /// Whether the three values are consistent according to SPDK's rules.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let delay = self.reconnect_delay_sec;
        let fast = self.fast_io_fail_sec;
        match u32::try_from(self.ctrlr_loss_sec) {
            Err(_) => self.ctrlr_loss_sec == -1 && delay > 0 && (fast == 0 || fast >= delay),
            Ok(0) => delay == 0 && fast == 0,
            Ok(loss) => delay > 0 && delay <= loss && (fast == 0 || (fast >= delay && fast <= loss)),
        }
    }
}

/// Parameters of `bdev_nvme_attach_controller`, including the extensions `addax_no_replay` and `addax_concatenate`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attach {
    pub name: String,
    pub trtype: String,
    pub traddr: String,
    pub adrfam: Option<String>,
    pub trsvcid: Option<String>,
    pub priority: Option<String>,
    pub subnqn: Option<String>,
    pub hostnqn: Option<String>,
    pub hostaddr: Option<String>,
    pub hostsvcid: Option<String>,
    #[serde(default)]
    pub prchk_reftag: bool,
    #[serde(default)]
    pub prchk_guard: bool,
    #[serde(default)]
    pub hdgst: bool,
    #[serde(default)]
    pub ddgst: bool,
    #[serde(default = "connect_timeout_us")]
    pub fabrics_connect_timeout_us: u64,
    #[serde(default = "io_queues")]
    pub num_io_queues: u32,
    pub ctrlr_loss_timeout_sec: Option<i32>,
    pub reconnect_delay_sec: Option<u32>,
    pub fast_io_fail_timeout_sec: Option<u32>,
    pub psk: Option<String>,
    #[serde(default = "max_bdevs")]
    pub max_bdevs: u32,
    pub dhchap_key: Option<String>,
    pub dhchap_ctrlr_key: Option<String>,
    #[serde(default)]
    pub allow_unrecognized_csi: bool,
    /// This field and the next have no effect, because a second path is rejected.
    pub multipath: Option<IgnoredAny>,
    pub multipath_opts: Option<IgnoredAny>,
    #[serde(default)]
    pub disable_sq_flow_control: bool,
    /// For callers that replay I/O themselves. When the connection is lost, outstanding I/O fails immediately with a
    /// path error, as does new I/O until the next session is established. Without a loss timeout, only a reset starts
    /// the next session.
    #[serde(default)]
    pub addax_no_replay: bool,
    /// Use secure channel concatenation: encrypt each association with a PSK that DH-HMAC-CHAP generates.
    #[serde(default)]
    pub addax_concatenate: bool,
}

fn connect_timeout_us() -> u64 {
    500_000
}

fn io_queues() -> u32 {
    1024
}

fn max_bdevs() -> u32 {
    128
}

impl Attach {
    /// Returns the three timeouts, using the global options for those that are omitted.
    ///
    /// # Errors
    /// Fails if the values are inconsistent.
    pub fn timeouts(&self, options: &Options) -> Result<Timeouts, RpcError> {
        let timeouts = Timeouts {
            ctrlr_loss_sec: self.ctrlr_loss_timeout_sec.unwrap_or(options.ctrlr_loss_timeout_sec),
            reconnect_delay_sec: self.reconnect_delay_sec.unwrap_or(options.reconnect_delay_sec),
            fast_io_fail_sec: self.fast_io_fail_timeout_sec.unwrap_or(options.fast_io_fail_timeout_sec),
        };
        if timeouts.is_valid() { Ok(timeouts) } else { Err(RpcError::errno(libc::EINVAL)) }
    }

    /// Returns the parameters that recreate this controller, without its keys.
    #[must_use]
    pub fn to_config(&self, timeouts: Timeouts) -> Value {
        let mut config = json!({
            "name": self.name,
            "trtype": "TCP",
            "adrfam": if self.traddr.contains(':') { "IPv6" } else { "IPv4" },
            "traddr": self.traddr,
            "trsvcid": self.trsvcid,
            "subnqn": self.subnqn,
            "prchk_reftag": self.prchk_reftag,
            "prchk_guard": self.prchk_guard,
            "ctrlr_loss_timeout_sec": timeouts.ctrlr_loss_sec,
            "reconnect_delay_sec": timeouts.reconnect_delay_sec,
            "fast_io_fail_timeout_sec": timeouts.fast_io_fail_sec,
            "hdgst": self.hdgst,
            "ddgst": self.ddgst,
            "fabrics_connect_timeout_us": self.fabrics_connect_timeout_us,
            "num_io_queues": self.num_io_queues,
            "max_bdevs": self.max_bdevs,
            "disable_sq_flow_control": self.disable_sq_flow_control,
        });
        let texts = [("hostnqn", &self.hostnqn), ("hostaddr", &self.hostaddr), ("hostsvcid", &self.hostsvcid)];
        for (name, text) in texts {
            if let Some(text) = text {
                config[name] = json!(text);
            }
        }
        if self.addax_no_replay {
            config["addax_no_replay"] = json!(true);
        }
        config
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_three_timeouts_follow_spdks_rule() {
        let valid = |loss, delay, fast| {
            Timeouts { ctrlr_loss_sec: loss, reconnect_delay_sec: delay, fast_io_fail_sec: fast }.is_valid()
        };
        assert!(valid(0, 0, 0) && valid(-1, 1, 0) && valid(-1, 2, 2) && valid(10, 1, 0) && valid(10, 10, 10));
        assert!(!valid(0, 1, 0) && !valid(0, 0, 1) && !valid(-2, 1, 0));
        assert!(!valid(-1, 0, 0) && !valid(-1, 2, 1));
        assert!(!valid(10, 0, 0) && !valid(10, 11, 0) && !valid(10, 2, 1) && !valid(10, 2, 11));
    }

    #[test]
    fn omitted_options_keep_their_value() {
        let first = Options::default().changed(&json!({ "timeout_us": 7, "bdev_retry_count": -1 })).unwrap();
        let second = first.changed(&json!({ "reconnect_delay_sec": 3 })).unwrap();
        assert_eq!((second.timeout_us, second.bdev_retry_count, second.reconnect_delay_sec), (7, -1, 3));
        assert!(second.changed(&json!({ "no_such_option": 1 })).is_err());
        assert!(second.changed(&json!({ "timeout_us": "7" })).is_err());
        assert_eq!(second.retries(), Retries::Unlimited);
        assert_eq!(second.changed(&json!({ "enable_flush": true, "action_on_timeout": "reset" })).unwrap(), second);
        let unsupported = second.changed(&json!({ "action_on_timeout": "abort" })).unwrap_err();
        assert!(unsupported.message.contains("action_on_timeout"), "{unsupported:?}");
        assert_eq!(Options::default().changed(&serde_json::to_value(&second).unwrap()).unwrap(), second);
    }

    #[test]
    fn a_saved_controller_is_read_back() {
        let given = json!({ "name": "N", "trtype": "tcp", "traddr": "127.0.0.1", "trsvcid": "4420", "subnqn": "nqn.a:b",
            "hostnqn": "nqn.c:d", "ctrlr_loss_timeout_sec": -1, "reconnect_delay_sec": 1, "addax_no_replay": true });
        let attach: Attach = serde_json::from_value(given).unwrap();
        let timeouts = attach.timeouts(&Options::default()).unwrap();
        let saved = attach.to_config(timeouts);
        let again: Attach = serde_json::from_value(saved.clone()).unwrap();
        assert_eq!(again.to_config(again.timeouts(&Options::default()).unwrap()), saved);
        assert!(again.addax_no_replay && again.hostnqn.as_deref() == Some("nqn.c:d"));
    }
}
