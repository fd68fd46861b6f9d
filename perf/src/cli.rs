//! Command-line interface.
//!
//! Arguments that can be validated without a connection are validated here. Errors state the allowed values.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use engine_rpc::cpus::{Cpus, parse_cpus};
use nvme_initiator::ControllerParams;
use nvme_transport::keys::HostKeys;
use uuid::Uuid;

use crate::access::Pattern;
use crate::keys::KeyArgs;
use crate::load::Limit;
use crate::session::SessionParams;
use crate::units::{parse_size, parse_target, parse_time};

const EXAMPLES: &str = "Examples:
  Random 4 KiB reads for ten seconds, with the keys that `addax volume attach` saved on this machine:
    addax-perf run --target 127.0.0.1:4420 --nqn nqn.2026-11.io.addax:volume:data --host-nqn nqn.2026-11.io.addax:host:me
  With keys that `addax host-secret export` wrote:
    addax-perf run --target 10.0.0.1 --nqn NQN --host-nqn HOST --dhchap-secret-file db1.dhchapKey --dhchap-ctrl-secret-file db1.dhchapCtrlrKey
  Mixed load on two cores, as JSON:
    addax-perf run --target 10.0.0.1 --nqn NQN --rw randrw --mix 70 --bs 16k --qd 64 --cores 0x3 --time 1m -o json
  Write 256 MiB under verification, then read everything back:
    addax-perf verify --target 127.0.0.1 --nqn NQN --log data.wlog --size 256M
  Check one replica of that volume with the same log:
    addax-perf verify --target 127.0.0.1:4431 --nqn REPLICA --log data.wlog --expect-volume NQN --phase check

Exit codes: 0 success; 1 mismatch; 2 usage error; 3 I/O or connection error.";

/// Load generator and data verifier for NVMe/TCP namespaces.
#[derive(Debug, Parser)]
#[command(version, after_help = EXAMPLES)]
pub struct Cli {
    #[command(subcommand)]
    pub command: CommandLine,
}

/// Subcommands.
#[derive(Debug, Subcommand)]
pub enum CommandLine {
    /// Measure IOPS, bandwidth and latency.
    #[command(after_help = EXAMPLES)]
    Run(RunArgs),
    /// Write self-describing blocks, read them back, and report lost, stale, torn and misplaced data.
    #[command(after_help = EXAMPLES)]
    Verify(VerifyArgs),
}

/// Format of the results on standard output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    Table,
    Json,
}

/// Target and connection options.
#[derive(Debug, Clone, Args)]
pub struct TargetArgs {
    /// Target address, as `address`, `address:port` or `[address]:port`. The port defaults to 4420.
    #[arg(long, value_name = "ADDRESS", value_parser = parse_target)]
    pub target: SocketAddr,
    /// Address of another path to the subsystem; may be repeated. The paths are tried in turn when the connection is lost
    /// or the current path is inaccessible.
    #[arg(long, value_name = "ADDRESS", value_parser = parse_target)]
    pub standby: Vec<SocketAddr>,
    /// NQN of the subsystem to connect to.
    #[arg(long)]
    pub nqn: String,
    /// Host NQN, as it appears in the subsystem's list of allowed hosts.
    #[arg(long, default_value = "nqn.2026-11.io.addax:perf")]
    pub host_nqn: String,
    /// Host ID. Defaults to a UUID derived from the host NQN.
    #[arg(long, value_name = "UUID")]
    pub host_id: Option<Uuid>,
    #[command(flatten)]
    pub keys: KeyArgs,
    /// Namespace ID.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=0xFFFF_FFFE))]
    pub nsid: u32,
    /// Number of I/O queues per core. Each queue uses one TCP connection.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub connections: u16,
    /// Queue depth: the number of in-flight I/Os per connection.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1023))]
    pub qd: u16,
    /// CPUs to run on, as a hexadecimal mask (0x3) or a list in brackets ([0,2-3]).
    #[arg(long, default_value = "0x1", value_parser = parse_cpus)]
    pub cores: Cpus,
    /// Do not pin threads to CPUs.
    #[arg(long)]
    pub no_pin: bool,
    /// Time to keep reconnecting after a connection is lost, before I/O fails.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_time)]
    pub ctrl_loss_timeout: Duration,
    /// I/O timeout. A connection is considered lost when an I/O exceeds it.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_time)]
    pub io_timeout: Duration,
    /// Keep-alive timeout; 0 disables keep-alive.
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = parse_time)]
    pub keep_alive: Duration,
    /// Enable PDU header digests.
    #[arg(long)]
    pub header_digest: bool,
    /// Enable PDU data digests.
    #[arg(long)]
    pub data_digest: bool,
}

/// Workload options.
#[derive(Debug, Clone, Args)]
pub struct LoadArgs {
    /// Percentage of reads in rw and randrw.
    #[arg(long, default_value_t = 70, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub mix: u32,
    /// I/O size in bytes.
    #[arg(long, value_name = "SIZE", default_value = "4k", value_parser = parse_size)]
    pub bs: u64,
    /// Run time. Defaults to 10s if --size is not set.
    #[arg(long, value_parser = parse_time, conflicts_with = "size")]
    pub time: Option<Duration>,
    /// Amount of data: total bytes read and written for run, bytes written for verify.
    #[arg(long, value_parser = parse_size)]
    pub size: Option<u64>,
    /// Maximum total IOPS. Unlimited by default.
    #[arg(long, value_name = "IOPS", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Follow each write with a flush, as a database's commit does. The latency of a write includes its flush.
    #[arg(long)]
    pub flush: bool,
    /// Start of the region to use, in bytes. Must be a multiple of --bs.
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = parse_size)]
    pub offset: u64,
    /// Length of the region to use, in bytes. Defaults to the rest of the namespace.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub range: Option<u64>,
    /// Random seed for the access order and for the data that run writes.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of I/O errors after which to abort; 0 means no limit.
    #[arg(long, default_value_t = 100)]
    pub max_errors: u64,
    /// Add the number of I/Os that completed in every 100 ms to the JSON output.
    #[arg(long)]
    pub timeline: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
    /// Do not print progress to standard error.
    #[arg(short, long)]
    pub quiet: bool,
}

/// `addax-perf run`.
#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub target: TargetArgs,
    /// I/O pattern.
    #[arg(long, value_enum, default_value = "randread")]
    pub rw: Pattern,
    /// In a random pattern, let each core access every block of the region before it repeats any.
    #[arg(long)]
    pub no_repeat: bool,
    /// Access only the first --chunk bytes of every --stride bytes of the region. Must be a multiple of --bs.
    #[arg(long, value_name = "SIZE", value_parser = parse_size, requires = "chunk")]
    pub stride: Option<u64>,
    /// Number of bytes to access in each stride. Must be a multiple of --bs.
    #[arg(long, value_name = "SIZE", value_parser = parse_size, requires = "stride")]
    pub chunk: Option<u64>,
    #[command(flatten)]
    pub load: LoadArgs,
}

/// Which phases of a verification to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PhaseChoice {
    /// Write under load and verify the reads that are part of the workload.
    Write,
    /// Read back and verify all data.
    Check,
    /// Run the write phase, then the check phase.
    Both,
}

/// Expected content of units that the log has no write for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Unwritten {
    /// Any content except a block from this log.
    Any,
    /// Zeroes.
    Zero,
}

/// `addax-perf verify`.
#[derive(Debug, Clone, Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    pub target: TargetArgs,
    /// Write log file. It is created if it does not exist, and continued otherwise. The log uses 8 bytes of memory per
    /// 4 KiB of the volume (128 MiB for 64 GiB). The file is compacted when it exceeds both 64 MiB and twice its
    /// compacted size.
    #[arg(long, value_name = "FILE")]
    pub log: PathBuf,
    /// Phases to run.
    #[arg(long, value_enum, default_value = "both")]
    pub phase: PhaseChoice,
    /// Volume name that the blocks must contain. Defaults to the subsystem NQN. Required to check a replica directly.
    #[arg(long, value_name = "NAME")]
    pub expect_volume: Option<String>,
    /// I/O pattern of the write phase.
    #[arg(long, value_enum, default_value = "randrw")]
    pub rw: Pattern,
    #[command(flatten)]
    pub load: LoadArgs,
    /// Atomic write size in bytes: a power of two, at least 512. Defaults to the block size, capped at 4k. With a value
    /// above 4k, whole I/Os of up to that size must be atomic.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub atomic: Option<u64>,
    /// Expected content of blocks that were never written.
    #[arg(long, value_enum, default_value = "any")]
    pub unwritten: Unwritten,
    /// Check only the blocks that were written, instead of the whole region.
    #[arg(long)]
    pub written_only: bool,
    /// Maximum number of mismatches to report in detail.
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    pub samples: usize,
    /// Sync the log after every append, so that it survives a crash of this machine.
    #[arg(long)]
    pub sync_log: bool,
    /// Time for the target to complete the previous run's in-flight writes, before blocks with an unknown outcome are
    /// read.
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_time)]
    pub settle: Duration,
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl TargetArgs {
    /// The parameters of one core's session.
    #[must_use]
    pub fn session(&self, keys: &HostKeys) -> SessionParams {
        let hostid = self.host_id.unwrap_or_else(|| Uuid::new_v5(&Uuid::NAMESPACE_OID, self.host_nqn.as_bytes()));
        let controller = ControllerParams {
            keys: keys.clone(),
            address: self.target,
            from: None,
            subnqn: self.nqn.clone(),
            hostnqn: self.host_nqn.clone(),
            hostid: hostid.into_bytes(),
            header_digest: self.header_digest,
            data_digest: self.data_digest,
            keep_alive_ms: u32::try_from(self.keep_alive.as_millis()).unwrap_or(u32::MAX),
            disable_sq_flow_control: true,
            io_queues: self.connections.into(),
            queue_entries: self.qd + 1,
            socket_ns: 5_000_000_000,
            connect_ns: 10_000_000_000,
            admin_ns: 10_000_000_000,
            io_ns: nanos(self.io_timeout),
        };
        SessionParams {
            controller,
            standby: self.standby.clone(),
            nsid: self.nsid,
            queues: self.connections,
            ctrl_loss_ns: nanos(self.ctrl_loss_timeout),
        }
    }

    /// I/Os in flight on one core.
    #[must_use]
    pub fn depth(&self) -> usize {
        usize::from(self.connections) * usize::from(self.qd)
    }
}

impl LoadArgs {
    /// The stop condition.
    #[must_use]
    pub fn limit(&self) -> Limit {
        match (self.size, self.time) {
            (Some(bytes), _) => Limit::Bytes(bytes),
            (None, time) => Limit::Time(nanos(time.unwrap_or(Duration::from_secs(10)))),
        }
    }

    /// Returns the offset and length, in bytes, of the region to use in a namespace of `bytes` bytes.
    ///
    /// # Errors
    /// The region is misaligned, out of range or smaller than one I/O.
    pub(crate) fn region(&self, bytes: u64) -> Result<(u64, u64), String> {
        let Self { bs, offset, .. } = *self;
        if !offset.is_multiple_of(bs) {
            return Err(format!("--offset {offset} must be a multiple of --bs {bs}"));
        }
        let most = bytes.saturating_sub(offset);
        let range = self.range.unwrap_or(most);
        if range > most {
            return Err(format!("--range {range} at --offset {offset} extends beyond the namespace of {bytes} bytes"));
        }
        if range < bs {
            return Err(format!("a region of {range} bytes is too small for one I/O of --bs {bs}"));
        }
        Ok((offset, range))
    }

    /// Validates the I/O size against the namespace.
    ///
    /// # Errors
    /// The size is zero, misaligned or too large.
    pub(crate) fn check_io_size(&self, unit: u64, most: u64) -> Result<(), String> {
        if self.bs == 0 || !self.bs.is_multiple_of(unit) || self.bs > most {
            return Err(format!("--bs {} must be a multiple of {unit} and at most {most} for this namespace", self.bs));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn load(args: &[&str]) -> LoadArgs {
        let base = ["addax-perf", "run", "--target", "127.0.0.1", "--nqn", "nqn.2026-11.io.addax:volume:v"];
        let cli = Cli::try_parse_from(base.iter().chain(args)).unwrap();
        match cli.command {
            CommandLine::Run(run) => run.load,
            _ => unreachable!("run was asked for"),
        }
    }

    #[test]
    fn the_command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn time_and_size_exclude_each_other_and_time_is_the_default() {
        assert_eq!(load(&[]).limit(), Limit::Time(10_000_000_000));
        assert_eq!(load(&["--size", "1M"]).limit(), Limit::Bytes(1 << 20));
        let both = ["addax-perf", "run", "--target", "127.0.0.1", "--nqn", "n", "--size", "1M", "--time", "1s"];
        assert!(Cli::try_parse_from(both).is_err());
    }

    #[test]
    fn the_region_must_fit() {
        let args = load(&["--offset", "1M", "--range", "2M"]);
        assert_eq!(args.region(4 << 20), Ok((1 << 20, 2 << 20)));
        assert!(args.region(2 << 20).is_err());
        assert_eq!(load(&["--offset", "1M"]).region(4 << 20), Ok((1 << 20, 3 << 20)));
        assert!(load(&["--offset", "1k"]).region(4 << 20).is_err());
        assert!(load(&["--bs", "8M"]).region(4 << 20).is_err());
    }

    #[test]
    fn the_size_of_an_io_is_checked() {
        assert!(load(&[]).check_io_size(4096, 131_072).is_ok());
        assert!(load(&["--bs", "512"]).check_io_size(4096, 131_072).is_err());
        assert!(load(&["--bs", "256k"]).check_io_size(4096, 131_072).is_err());
        assert!(load(&["--bs", "0"]).check_io_size(4096, 131_072).is_err());
    }
}
