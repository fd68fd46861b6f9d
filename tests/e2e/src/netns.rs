//! An isolated network for a local cluster. Each node, the API server and the host has its own network namespace, so
//! that packets between any two can be dropped in one or both directions.
//!
//! | Place | Address | Processes |
//! |---|---|---|
//! | `node-N` | 10.91.0.N | a node's manager, agent and data plane |
//! | `host` | 10.91.0.100 | hosts |
//! | `shelf` | 10.91.0.101 | NVMe-oF targets that provide disks to nodes |
//! | `hub` | 10.91.0.254 | the bridge, the API server, CLI commands |
//!
//! *Method.* A veth pair connects each namespace to a bridge in the hub. A cut is a blackhole routing rule at the
//! *receiver* for one source address. There is no reset and no ICMP error, so the sender is not notified. The rule for
//! local addresses is moved to a lower priority, so that the cuts precede it.
//!
//! *Invariants.* Namespace names include this process's ID. A helper process removes the namespaces when the value is
//! dropped or this process exits for any reason.
//!
//! *Failures.* Every error includes the command and its output.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, ensure};

/// The namespace of the bridge, the API server and CLI commands.
pub const HUB: &str = "hub";
/// The namespace of the hosts.
pub const HOST_PLACE: &str = "host";
/// The namespace of the NVMe-oF targets that provide disks to nodes.
pub const SHELF: &str = "shelf";

/// Preference of the blackhole rules, which precede all other rules.
const CUT_PREFERENCE: &str = "100";
const LOCAL_PREFERENCE: &str = "200";

static MADE: AtomicU32 = AtomicU32::new(0);

/// The network; see the module.
#[derive(Debug)]
pub struct Net {
    prefix: String,
    places: Vec<String>,
    cuts: Mutex<BTreeSet<(String, String)>>,
    _reaper: Reaper,
}

impl Net {
    /// Creates a network for `nodes` nodes.
    ///
    /// # Errors
    /// The namespaces cannot be created or connected, for example without root.
    pub fn new(nodes: u32) -> Result<Self> {
        let prefix = format!("addax-e2e-{}-{}", std::process::id(), MADE.fetch_add(1, Ordering::Relaxed));
        let mut places: Vec<String> = (1..=nodes).map(|number| format!("node-{number}")).collect();
        places.extend([HOST_PLACE, SHELF, HUB].map(str::to_owned));
        let remove = places.iter().map(|place| format!("ip netns delete {prefix}-{place}\n")).collect::<String>();
        let reaper = Reaper::start(&remove, &[])?;
        let net = Self { prefix, places, cuts: Mutex::default(), _reaper: reaper };
        ip(&["netns", "add", &net.namespace(HUB)])
            .context("cannot create a network namespace; this test needs root and iproute2")?;
        net.build()?;
        Ok(net)
    }

    fn build(&self) -> Result<()> {
        let hub = self.namespace(HUB);
        ip(&["-n", &hub, "link", "set", "lo", "up"])?;
        ip(&["-n", &hub, "link", "add", "br0", "type", "bridge"])?;
        ip(&["-n", &hub, "address", "add", &format!("{}/24", address(HUB)?), "dev", "br0"])?;
        ip(&["-n", &hub, "link", "set", "br0", "up"])?;
        for (number, place) in self.places.iter().enumerate().filter(|(_, place)| *place != HUB) {
            let there = self.namespace(place);
            let port = format!("port{number}");
            ip(&["netns", "add", &there])?;
            ip(&["-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &there])?;
            ip(&["-n", &hub, "link", "set", &port, "master", "br0", "up"])?;
            ip(&["-n", &there, "link", "set", "lo", "up"])?;
            ip(&["-n", &there, "address", "add", &format!("{}/24", address(place)?), "dev", "eth0"])?;
            ip(&["-n", &there, "link", "set", "eth0", "up"])?;
            ip(&["-n", &there, "rule", "add", "preference", LOCAL_PREFERENCE, "lookup", "local"])?;
            ip(&["-n", &there, "rule", "delete", "preference", "0"])?;
        }
        Ok(())
    }

    /// The namespace of a place, as `ip netns` names it.
    pub fn namespace(&self, place: &str) -> String {
        format!("{}-{place}", self.prefix)
    }

    /// The namespace file of a place, for `setns` and `nsenter`.
    pub fn file(&self, place: &str) -> PathBuf {
        Path::new("/run/netns").join(self.namespace(place))
    }

    /// Drops all packets from `from` to `to`.
    ///
    /// # Errors
    /// The rule cannot be added.
    pub fn cut(&self, from: &str, to: &str) -> Result<()> {
        let mut cuts = self.cuts.lock().unwrap_or_else(PoisonError::into_inner);
        if cuts.insert((from.to_owned(), to.to_owned())) {
            self.rule("add", from, to)?;
        }
        Ok(())
    }

    /// Drops all packets between two places, in both directions.
    ///
    /// # Errors
    /// As [`Self::cut`].
    pub fn part(&self, one: &str, other: &str) -> Result<()> {
        self.cut(one, other)?;
        self.cut(other, one)
    }

    /// Removes a cut.
    ///
    /// # Errors
    /// There is no such cut, or the rule cannot be removed.
    pub fn lift(&self, from: &str, to: &str) -> Result<()> {
        let mut cuts = self.cuts.lock().unwrap_or_else(PoisonError::into_inner);
        ensure!(cuts.remove(&(from.to_owned(), to.to_owned())), "nothing is cut from {from} to {to}");
        self.rule("delete", from, to)
    }

    /// Removes all cuts.
    ///
    /// # Errors
    /// A rule cannot be removed.
    pub fn heal(&self) -> Result<()> {
        let mut cuts = self.cuts.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some((from, to)) = cuts.pop_first() {
            self.rule("delete", &from, &to)?;
        }
        Ok(())
    }

    /// Limits the egress bandwidth of a place to `mbit` Mbit/s.
    ///
    /// # Errors
    /// The limit cannot be set.
    pub fn narrow(&self, place: &str, mbit: u32) -> Result<()> {
        let there = self.namespace(place);
        let rate = format!("{mbit}mbit");
        let limit = ["tbf", "rate", &rate, "burst", "64k", "latency", "200ms"];
        tool("tc", &[&["-n", &there, "qdisc", "add", "dev", "eth0", "root"][..], &limit].concat())
    }

    /// Removes the bandwidth limit.
    ///
    /// # Errors
    /// No limit was set.
    pub fn widen(&self, place: &str) -> Result<()> {
        tool("tc", &["-n", &self.namespace(place), "qdisc", "delete", "dev", "eth0", "root"])
    }

    fn rule(&self, verb: &str, from: &str, to: &str) -> Result<()> {
        let there = self.namespace(to);
        let source = format!("{}/32", address(from)?);
        let what = ["preference", CUT_PREFERENCE, "iif", "eth0", "from", &source, "blackhole"];
        ip(&[&["-n", &there, "rule", verb][..], &what].concat())
    }
}

/// The address of a place.
///
/// # Errors
/// When there is no such place.
pub fn address(place: &str) -> Result<Ipv4Addr> {
    let last = match place {
        HOST_PLACE => 100,
        SHELF => 101,
        HUB => 254,
        node => node.strip_prefix("node-").and_then(|number| number.parse().ok()).context(format!("place {node:?}"))?,
    };
    Ok(Ipv4Addr::new(10, 91, 0, last))
}

/// A command that runs in the network namespace with the given file, if any. The process keeps its PID.
pub fn command_in(namespace: Option<&Path>, program: &Path) -> Command {
    let Some(file) = namespace else { return Command::new(program) };
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", file.display())).arg("--").arg(program);
    command
}

/// Runs `ip`.
///
/// # Errors
/// The command fails. The error includes its output.
pub fn ip(args: &[&str]) -> Result<()> {
    tool("ip", args)
}

/// Runs an nftables script in a namespace.
///
/// # Errors
/// `nft` is not installed, or rejects the script.
pub fn nft(namespace: &str, script: &str) -> Result<()> {
    ip(&["netns", "exec", namespace, "nft", script])
}

fn tool(name: &str, args: &[&str]) -> Result<()> {
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    let done = Command::new(name).env("PATH", path).args(args).stdin(Stdio::null()).output();
    let done = done.with_context(|| name.to_owned())?;
    ensure!(done.status.success(), "{name} {}: {}", args.join(" "), String::from_utf8_lossy(&done.stderr));
    Ok(())
}

/// A shell that runs a cleanup script when this process exits or this value is dropped.
///
/// The script can outlive this process, so the shell holds a shared lock on the temporary directory until the script has
/// finished. `tests/support/scripts/apart.sh` waits for that lock before it removes the directory.
#[derive(Debug)]
pub struct Reaper {
    shell: Child,
}

impl Reaper {
    /// Starts the shell with the given environment variables.
    ///
    /// # Errors
    /// The shell cannot be started.
    pub fn start(script: &str, variables: &[(&str, &str)]) -> Result<Self> {
        // A signal to the test's process group, such as Ctrl-C, must not kill the cleanup.
        let script = format!(
            r#"trap '' INT TERM HUP
            PATH=$PATH:/usr/sbin:/sbin
            exec 9<"${{TMPDIR:-/tmp}}"
            flock --shared 9
            read -r line
            {script}"#
        );
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &script])
            .envs(variables.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Ok(Self { shell: shell.spawn().context("sh")? })
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        drop(self.shell.stdin.take());
        // Cleanup is best effort.
        let _ = self.shell.wait();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{ErrorKind, Read, Write};
    use std::net::{SocketAddr, TcpListener, TcpStream};
    use std::time::Duration;

    use super::*;
    use crate::door::within;

    #[test]
    fn the_temporary_directory_is_locked_while_the_cleanup_runs() {
        let directory = tempfile::tempdir().unwrap();
        let script = r#"flock --nonblock "$TMPDIR" true; echo $? >"$TMPDIR/status""#;
        drop(Reaper::start(script, &[("TMPDIR", directory.path().to_str().unwrap())]).unwrap());
        assert_eq!(std::fs::read_to_string(directory.path().join("status")).unwrap(), "1\n");
    }

    #[test]
    #[ignore = "needs root"]
    fn what_is_cut_vanishes_silently_and_comes_when_the_cut_is_lifted() {
        let net = Net::new(2).unwrap();
        let at = SocketAddr::from((address("node-2").unwrap(), 5000));
        let listener = within(&net.file("node-2"), || TcpListener::bind(at)).unwrap().unwrap();
        let mut one = within(&net.file("node-1"), || TcpStream::connect(at)).unwrap().unwrap();
        let (mut two, from) = listener.accept().unwrap();
        assert_eq!(from.ip(), address("node-1").unwrap());
        let short = Some(Duration::from_millis(300));
        one.set_read_timeout(short).unwrap();
        two.set_read_timeout(short).unwrap();
        let mut byte = [0];
        one.write_all(b"a").unwrap();
        two.read_exact(&mut byte).unwrap();

        // The cut is one-way: packets in the other direction arrive.
        net.cut("node-1", "node-2").unwrap();
        one.write_all(b"b").unwrap();
        assert_eq!(two.read(&mut byte).unwrap_err().kind(), ErrorKind::WouldBlock, "it has arrived");
        two.write_all(b"c").unwrap();
        one.read_exact(&mut byte).unwrap();
        let again = within(&net.file("node-1"), || TcpStream::connect_timeout(&at, Duration::from_millis(300)));
        assert_eq!(again.unwrap().unwrap_err().kind(), ErrorKind::TimedOut, "refused instead of dropped");
        net.lift("node-1", "node-2").unwrap();
        two.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        two.read_exact(&mut byte).unwrap();
        assert_eq!(&byte, b"b");

        net.part("node-1", "node-2").unwrap();
        two.write_all(b"d").unwrap();
        assert_eq!(one.read(&mut byte).unwrap_err().kind(), ErrorKind::WouldBlock, "it has arrived");
        net.heal().unwrap();
        one.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        one.read_exact(&mut byte).unwrap();
        assert_eq!(&byte, b"d");
        let file = net.file(HUB);
        assert!(file.exists());
        drop(net);
        assert!(!file.exists(), "namespaces are left");
    }
}
