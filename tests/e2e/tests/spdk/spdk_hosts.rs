//! SPDK's host tools behave the same with Addax's target as with SPDK's own. Each tool runs against both targets,
//! configured by the same calls, and the reports are compared. `discover` and `arbitration` need hugepages.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use e2e::engine::{Engine, rpc_at};
use e2e::spdk::{self, BareTarget, free_port};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

const NQN: &str = "nqn.2026-11.io.addax:volume:tools";
const SMALL: &str = "--no-huge -s 256";

/// Prefixes of the `spdk_nvme_identify` lines that are expected to differ: Verify, the commands that only SPDK
/// supports, health log counters, the length of the error log, Flush not changing any block, and Addax's identity.
const DIFFERENCES: &[&str] = &[
    "Vendor ID:",
    "Subsystem Vendor ID:",
    "IEEE OUI Identifier:",
    "Firmware Version:",
    "Slot 1 Firmware Revision:",
    "Verify (0Ch)",
    "Compare",
    "Fused Compare & Write:",
    "Reservation",
    "Copy",
    "Maximum Single Source Range Length:",
    "Maximum Copy Length:",
    "Maximum Source Range Count",
    "Available Spare:",
    "Data Units Read",
    "Host Read Commands",
    "Error Log Page Entries Supported:",
    "Flush (00h)",
];

fn until(what: &str, mut done: impl FnMut() -> bool) {
    let began = Instant::now();
    while !done() {
        assert!(began.elapsed() < Duration::from_secs(120), "in vain: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// An SPDK tool process. It is killed when dropped.
struct Tool {
    child: Child,
    log: NamedTempFile,
}

impl Tool {
    fn text(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap()).into_owned()
    }

    fn has_ended(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    fn finish(mut self) -> String {
        until("the tool ends", || self.has_ended());
        assert!(self.child.wait().unwrap().success(), "{}", self.text());
        self.text()
    }

    /// Waits for a line of a tool that needs hugepages.
    fn reaches(&mut self, line: &str) {
        until(line, || self.has_ended() || self.text().contains(line));
        assert!(self.text().contains(line), "the tool needs hugepages, and did not print {line:?}:\n{}", self.text());
    }
}

impl Drop for Tool {
    fn drop(&mut self) {
        // Fails only for a process that has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A target with one namespace behind two listeners.
struct Target<'a> {
    tree: &'a Path,
    socket: PathBuf,
    ports: [u16; 2],
}

impl Target<'_> {
    fn rpc(&self, method: &str, params: Value) -> Value {
        rpc_at(&self.socket, method, params)
            .unwrap_or_else(|error| panic!("{method} at {}: {error}", self.socket.display()))
    }

    fn address(&self, path: usize) -> Value {
        json!({"trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": self.ports[path].to_string()})
    }

    fn listener(&self, what: &str, path: usize) {
        self.rpc(&format!("nvmf_subsystem_{what}_listener"), json!({"nqn": NQN, "listen_address": self.address(path)}));
    }

    fn serve(&self) {
        let uuid = "5c0a2f8e-8d6e-4b8e-9a52-3e1f6a7b9c02";
        self.rpc("nvmf_create_transport", json!({"trtype": "TCP"}));
        self.rpc("bdev_malloc_create", json!({"name": "M", "num_blocks": 16384, "block_size": 512, "uuid": uuid}));
        let delay = json!({"name": "D", "base_bdev_name": "M", "avg_read_latency": 0, "p99_read_latency": 0,
            "avg_write_latency": 0, "p99_write_latency": 0});
        self.rpc("bdev_delay_create", delay);
        self.rpc("nvmf_create_subsystem", json!({"nqn": NQN, "allow_any_host": true, "ana_reporting": true}));
        self.rpc("nvmf_subsystem_add_ns", json!({"nqn": NQN, "namespace": {"bdev_name": "D"}}));
        (0..2).for_each(|path| self.listener("add", path));
    }

    fn delay(&self, latency_us: u64) {
        for kind in ["avg_read", "p99_read", "avg_write", "p99_write"] {
            let params = json!({"delay_bdev_name": "D", "latency_type": kind, "latency_us": latency_us});
            self.rpc("bdev_delay_update_latency", params);
        }
    }

    /// Waits until the namespace has been written some more.
    fn is_written(&self) {
        let writes =
            || self.rpc("bdev_get_iostat", json!({"names": ["M"]}))["bdevs"][0]["num_write_ops"].as_u64().unwrap();
        let before = writes();
        until("writes go on", || writes() > before + 100);
    }

    fn start(&self, name: &str, args: &[&str]) -> Tool {
        let places = ["build/bin", "build/examples"].map(|directory| self.tree.join(directory).join(name));
        let mut command = Command::new("stdbuf");
        command.arg("-oL").arg(places.iter().find(|place| place.exists()).unwrap_or(&places[0]));
        let log = NamedTempFile::new().unwrap();
        command.args(args).stdout(log.as_file().try_clone().unwrap()).stderr(log.as_file().try_clone().unwrap());
        Tool { child: command.spawn().unwrap(), log }
    }

    fn tool(&self, name: &str, nqn: &str, args: &str) -> Tool {
        let trid = format!("trtype:TCP adrfam:IPv4 traddr:127.0.0.1 trsvcid:{} subnqn:{nqn}", self.ports[0]);
        self.start(name, &args.split_whitespace().chain(["-r", &trid]).collect::<Vec<_>>())
    }

    /// The lines of the output, without target-specific identifiers.
    fn lines(&self, text: &str) -> Vec<String> {
        let text = self.ports.iter().fold(text.to_owned(), |text, port| text.replace(&port.to_string(), "PORT"));
        let lines = text.lines().filter(|line| !line.starts_with('[') && !line.starts_with("EAL"));
        lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    fn identify(&self) -> Vec<String> {
        let mut lines = self.lines(&self.tool("spdk_nvme_identify", NQN, SMALL).finish());
        lines.retain(|line| !line.is_empty() && !DIFFERENCES.iter().any(|known| line.starts_with(known)));
        lines
    }

    /// The log at first, and after a referral was added.
    fn discover(&self) -> Vec<String> {
        let mut tool = self.tool("spdk_nvme_discover", nvme_wire::DISCOVERY_NQN, "");
        tool.reaches("Discovery Log Entry 1");
        let address = json!({"trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.9", "trsvcid": "8009"});
        self.rpc("nvmf_discovery_add_referral", json!({"address": address}));
        tool.reaches("127.0.0.9");
        kill(Pid::from_raw(i32::try_from(tool.child.id()).unwrap()), Signal::SIGTERM).unwrap();
        self.lines(&tool.finish())
    }

    fn perf(&self) -> Vec<String> {
        let text =
            self.tool("spdk_nvme_perf", NQN, &format!("{SMALL} -q 32 -o 65536 -w randrw -M 50 -t 1 -H -I")).finish();
        self.lines(&text).into_iter().filter_map(|line| Some(line.split_once(':')?.0.to_owned())).collect()
    }

    /// Whether there were I/Os that were aborted, Aborts that succeeded, Aborts that failed.
    fn abort(&self) -> Vec<String> {
        self.delay(1_000_000);
        let text = self.tool("abort", NQN, &format!("{SMALL} -q 64 -o 4096 -w randrw -M 50 -t 1 -c 0x1")).finish();
        self.delay(0);
        let any = |after: &str| !text.rsplit_once(after).unwrap_or_else(|| panic!("{text}")).1.starts_with('0');
        assert_eq!([", failed: ", " success ", ", failed "].map(any), [true, true, false], "{text}");
        Vec::new()
    }

    fn reconnect(&self) -> Vec<String> {
        // An earlier tool's controller remains until its delayed I/O has completed.
        until("no host is left", || self.rpc("nvmf_subsystem_get_controllers", json!({"nqn": NQN})) == json!([]));
        // The tool's reset thread competes for a lock with a spinning thread, and takes seconds to acquire it.
        let mut tool = self.tool("reconnect", NQN, &format!("{SMALL} -q 32 -o 4096 -w randrw -M 50 -t 20 -c 0x1"));
        self.is_written();
        let controllers = self.rpc("nvmf_subsystem_get_controllers", json!({"nqn": NQN}));
        let host = json!({"nqn": NQN, "host": controllers[0]["hostnqn"]});
        // This closes the host's connections, but any host may reconnect.
        for method in ["nvmf_subsystem_add_host", "nvmf_subsystem_remove_host"] {
            self.rpc(method, host.clone());
        }
        // The tool reconnects its queues, but has dropped the I/Os that would keep them busy.
        until("it is back", || {
            assert!(!tool.has_ended(), "it never came back to {}: {}", self.socket.display(), tool.text());
            let now = self.rpc("nvmf_subsystem_get_controllers", json!({"nqn": NQN}));
            now[0]["cntlid"] != controllers[0]["cntlid"] && now[0]["num_io_qpairs"] == controllers[0]["num_io_qpairs"]
        });
        let mut lines = self.lines(&tool.finish());
        lines.retain(|line| line.contains("reset"));
        assert!(!lines.is_empty(), "it has not noticed");
        lines
    }

    fn arbitration(&self) -> Vec<String> {
        let mut tool = self.tool("arbitration", NQN, "-d 256 -t 1 -c 0x3");
        tool.reaches("IO/s");
        let lines = self.lines(&tool.finish());
        assert!(!lines.iter().any(|line| line.contains(": 0.00 IO/s")), "{lines:#?}");
        let mut lines: Vec<_> = lines
            .iter()
            .map(|line| {
                line.split(" IO/s")
                    .next()
                    .unwrap()
                    .trim_end_matches(|c: char| c == '.' || c.is_ascii_digit())
                    .to_owned()
            })
            .collect();
        lines.sort();
        lines
    }

    /// Runs verified I/O over two paths while their states change and one is removed. Returns which paths were current.
    fn bdevperf(&self) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("rpc.sock");
        let args = "--no-huge -s 512 --disable-cpumask-locks -m 0x2 -z -q 32 -o 4096 -w verify -t 600 -r";
        let tool = self.start("bdevperf", &args.split(' ').chain(socket.to_str()).collect::<Vec<_>>());
        until("bdevperf answers", || rpc_at(&socket, "framework_wait_init", Value::Null).is_ok());
        let host = |method: &str, params| rpc_at(&socket, method, params).unwrap();
        host("bdev_nvme_set_options", json!({"bdev_retry_count": -1}));
        for path in 0..2 {
            let mut params = json!({"name": "N", "subnqn": NQN, "multipath": "multipath", "ctrlr_loss_timeout_sec": -1,
                "reconnect_delay_sec": 1, "fabrics_connect_timeout_us": 20_000_000});
            params.as_object_mut().unwrap().extend(self.address(path).as_object().unwrap().clone());
            assert_eq!(host("bdev_nvme_attach_controller", params), json!(["Nn1"]));
        }
        let mut running = std::os::unix::net::UnixStream::connect(&socket).unwrap();
        running.write_all(br#"{"jsonrpc": "2.0", "id": 1, "method": "perform_tests"}"#).unwrap();
        let mut seen = Vec::new();
        let mut takes = |path: usize| {
            until("the path is current", || self.current(&host("bdev_nvme_get_io_paths", json!({}))) == [path]);
            self.is_written();
            seen.push(format!("path {path}"));
        };
        for (states, path) in [
            (["optimized", "non_optimized"], 0),
            (["inaccessible", "non_optimized"], 1),
            (["optimized", "optimized"], 0),
        ] {
            for (listener, state) in states.into_iter().enumerate() {
                let params = json!({"nqn": NQN, "listen_address": self.address(listener), "ana_state": state});
                self.rpc("nvmf_subsystem_listener_set_ana_state", params);
            }
            takes(path);
        }
        self.listener("remove", 0);
        takes(1);
        kill(Pid::from_raw(i32::try_from(tool.child.id()).unwrap()), Signal::SIGINT).unwrap();
        let text = tool.finish();
        // Name, colon, IOPS, MiB/s, failures, timeouts.
        let total: Vec<&str> =
            text.lines().rfind(|line| line.trim_start().starts_with("Total")).unwrap().split_whitespace().collect();
        assert!(total[2] != "0.00" && total[4..6] == ["0.00"; 2], "{text}");
        seen
    }

    fn current(&self, told: &Value) -> Vec<usize> {
        let paths =
            told["poll_groups"].as_array().unwrap().iter().flat_map(|group| group["io_paths"].as_array().unwrap());
        let port = |path: &Value| {
            self.ports.iter().position(|port| path["transport"]["trsvcid"].as_str() == Some(&port.to_string()))
        };
        paths.filter(|path| path["current"] == true).filter_map(port).collect()
    }
}

/// The output of each tool, by the tool's name.
type Reports = BTreeMap<&'static str, Vec<String>>;

#[test]
#[ignore = "needs SPDK_DIR"]
fn spdks_tools_find_the_same_at_both_targets() {
    compare(|target| {
        BTreeMap::from([
            ("identify", target.identify()),
            ("perf", target.perf()),
            ("abort", target.abort()),
            ("reconnect", target.reconnect()),
            ("bdevperf", target.bdevperf()),
        ])
    });
}

#[test]
#[ignore = "needs SPDK_DIR and hugepages"]
fn discover_and_arbitration_report_the_same_for_both_targets() {
    compare(|target| BTreeMap::from([("discover", target.discover()), ("arbitration", target.arbitration())]));
}

fn compare(run_tools: fn(&Target) -> Reports) {
    let tree = spdk::tree();
    let reports = |socket| {
        let target = Target { tree: &tree, socket, ports: [free_port().unwrap(), free_port().unwrap()] };
        target.serve();
        run_tools(&target)
    };
    let engine = Engine::start(&["-m", "0x1"]).unwrap();
    let ours = reports(engine.socket());
    let upstream = BareTarget::start(&tree).unwrap();
    let mut differences = Vec::new();
    for (tool, theirs) in reports(upstream.socket()) {
        println!("{tool}: {} lines compared", theirs.len());
        for (whose, one, other) in [("Addax", &ours[tool], &theirs), ("SPDK", &theirs, &ours[tool])] {
            differences
                .extend(one.iter().filter(|line| !other.contains(line)).map(|line| format!("{tool}, {whose}: {line}")));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}
