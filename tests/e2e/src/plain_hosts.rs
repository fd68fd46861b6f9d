//! Three machines for a cluster of plain hosts, each with its own network namespace and directory. Machine 1 becomes the
//! API host. Dropping the value stops all their processes.

use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::{Result, ensure};

use crate::netns::{HOST_PLACE, Net, command_in};
use crate::objects::wait;
use crate::programs::program;

/// A machine's IPv4 address is this text followed by its number.
pub const IPV4: &str = "10.91.0.";
/// A machine's IPv6 address is this text followed by its number.
pub const IPV6: &str = "fd91::";

/// The machines. The methods that concern a volume expect the name `data`.
#[derive(Debug)]
pub struct Hosts {
    /// Their network.
    pub net: Net,
    /// A running `addax up --supervise`, which [`Self::kill`] spares.
    pub supervisor: Option<Child>,
    /// The kubeconfig of an external API server, which the commands then use.
    pub kubeconfig: Option<PathBuf>,
    root: tempfile::TempDir,
}

impl Drop for Hosts {
    fn drop(&mut self) {
        let _ = self.supervisor.take().map(|mut child| child.kill().and_then(|()| child.wait()));
        for node in 1..=3 {
            if std::thread::panicking() {
                let _ = Command::new("sh").args(["-c", "tail -n 20 log/*"]).current_dir(self.dir(node)).status();
            }
            if self.kubeconfig.is_some() {
                self.kill(node);
            } else {
                let _ = self.run(node, "down");
            }
        }
    }
}

impl Hosts {
    /// Creates the machines.
    ///
    /// # Errors
    /// The namespaces cannot be created, for example without root.
    pub fn new() -> Result<Self> {
        let hosts = Self { net: Net::new(3)?, supervisor: None, kubeconfig: None, root: tempfile::tempdir()? };
        for (place, number) in [("node-1", 1), ("node-2", 2), ("node-3", 3), (HOST_PLACE, 100)] {
            hosts.ip(place, &format!("address add {IPV6}{number}/64 dev eth0 nodad"))?;
        }
        Ok(hosts)
    }

    /// Runs `ip` in a place of the network.
    ///
    /// # Errors
    /// The command fails.
    pub fn ip(&self, place: &str, line: &str) -> Result<()> {
        let status = Command::new("ip").args(["-n", &self.net.namespace(place)]).args(line.split(' ')).status()?;
        ensure!(status.success(), "ip {line} failed in {place}");
        Ok(())
    }

    /// The cluster directory of a machine.
    pub fn dir(&self, node: u32) -> PathBuf {
        self.root.path().join(node.to_string())
    }

    fn boot_id_file(&self, node: u32) -> PathBuf {
        self.dir(node).with_extension("boot-id")
    }

    /// Gives a stopped machine a new boot ID, and runs `addax up` on it.
    ///
    /// # Errors
    /// The command fails.
    pub fn boot(&self, node: u32) -> Result<()> {
        std::fs::write(self.boot_id_file(node), std::fs::read("/proc/sys/kernel/random/uuid")?)?;
        self.run(node, "up").map(drop)
    }

    /// Prepares an `addax` command on a machine.
    ///
    /// # Errors
    /// The binary is not built.
    pub fn command(&self, node: u32, line: &str) -> Result<Command> {
        let mut command = command_in(Some(&self.net.file(&format!("node-{node}"))), "unshare".as_ref());
        let script = r#"[ ! -e "$0" ] || mount --bind "$0" /proc/sys/kernel/random/boot_id; exec "$@""#;
        command.args(["--mount", "--propagation", "slave", "sh", "-ec", script]).arg(self.boot_id_file(node));
        command
            .arg(program("addax")?)
            .arg("--dir")
            .arg(self.dir(node))
            .args(line.split_whitespace())
            .env_remove("ADDAX_KUBECONFIG");
        command.envs(self.kubeconfig.iter().map(|path| ("ADDAX_KUBECONFIG", path)));
        Ok(command)
    }

    /// Runs an `addax` command on a machine, and returns its output.
    ///
    /// # Errors
    /// The command fails.
    pub fn run(&self, node: u32, line: &str) -> Result<String> {
        let output = self.command(node, line)?.output()?;
        ensure!(output.status.success(), "addax {line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// Asserts that a command fails with a message that contains `expected`.
    #[track_caller]
    pub fn fails(&self, node: u32, line: &str, expected: &str) {
        let result = self.run(node, line);
        assert!(result.as_ref().is_err_and(|error| error.to_string().contains(expected)), "{line}: {result:?}");
    }

    /// Kills all processes of a machine except the supervisor, and waits until they have exited.
    pub fn kill(&self, node: u32) {
        let spared = self.supervisor.as_ref().map_or(0, Child::id);
        // An agent that is only stopped cannot restart its data plane meanwhile.
        let script = format!(
            "pids() {{ ip netns pids $0 | grep -vx {spared}; }}
            kill -STOP $(pids); all=$(pids); kill -KILL $all
            for pid in $all; do while pids | grep -qx $pid; do sleep 0.05; done; done"
        );
        let namespace = self.net.namespace(&format!("node-{node}"));
        let _ = Command::new("timeout").args(["60", "sh", "-c", &script, &namespace]).status();
    }

    /// Waits until the volume is attached with this number of in-sync replicas.
    pub fn wait_healthy(&self, replicas: u32) {
        let is_healthy = |status: &serde_json::Value| {
            let in_sync = status["config"]["inSync"].as_array().map(Vec::len);
            status["state"] == "attached" && status["robustness"] == "healthy" && in_sync == Some(replicas as usize)
        };
        wait(|| self.status(), is_healthy);
    }

    /// The status of the volume, or null if it cannot be read.
    pub fn status(&self) -> serde_json::Value {
        let text = self.run(1, "volume show data -o json").unwrap_or_default();
        serde_json::from_str::<serde_json::Value>(&text).unwrap_or_default()[0]["status"].clone()
    }

    /// The epoch of the volume.
    pub fn epoch(&self) -> Option<u64> {
        self.status()["config"]["epoch"].as_u64()
    }
}
