//! Machines for a cluster of plain hosts, each with its own network namespace and directory. Machine N runs `node-N`, and
//! machine 1 is the first control node. Dropping the value stops all their processes.

use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Result, ensure};

use crate::netns::{HOST_PLACE, HUB, Net, command_in};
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
    count: u32,
    /// The machine that [`Self::status`] asks first, because it responded last.
    responder: AtomicU32,
}

impl Drop for Hosts {
    fn drop(&mut self) {
        let _ = self.supervisor.take().map(|mut child| child.kill().and_then(|()| child.wait()));
        for node in self.installed() {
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
    /// Creates three machines.
    ///
    /// # Errors
    /// The namespaces cannot be created, for example without root.
    pub fn new() -> Result<Self> {
        Self::with_machines(3)
    }

    /// Creates `count` machines, so that some can replace others.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn with_machines(count: u32) -> Result<Self> {
        let net = Net::new(count)?;
        let root = tempfile::tempdir()?;
        let hosts = Self { net, supervisor: None, kubeconfig: None, root, count, responder: AtomicU32::new(1) };
        let machines = (1..=count).map(|node| (format!("node-{node}"), node));
        for (place, number) in machines.chain([(HOST_PLACE.to_owned(), 100)]) {
            hosts.ip(&place, &format!("address add {IPV6}{number}/64 dev eth0 nodad"))?;
        }
        Ok(hosts)
    }

    /// Makes the machines 1 to 3 a cluster of three control nodes, as the guide does. `prefix` is [`IPV4`] or [`IPV6`].
    ///
    /// # Errors
    /// A command fails, for example because etcd is not installed.
    pub fn start_control_nodes(&self, prefix: &str) -> Result<()> {
        self.run(1, &format!("up --address {prefix}1 --disk-size 1GiB"))?;
        [2, 3].into_iter().try_for_each(|node| self.join_control_node(1, node, prefix))
    }

    /// Joins a new machine as a control node, with a token from the control node `admin`.
    ///
    /// # Errors
    /// A command fails.
    pub fn join_control_node(&self, admin: u32, node: u32, prefix: &str) -> Result<()> {
        let token = self.run(admin, &format!("join-token node-{node} --control-plane"))?;
        self.run(node, &format!("join {token} --address {prefix}{node} --disk-size 1GiB")).map(drop)
    }

    /// The machines that have a cluster directory.
    fn installed(&self) -> Vec<u32> {
        (1..=self.count).filter(|node| self.dir(*node).exists()).collect()
    }

    /// Sets the contents of `/etc/hosts` on all machines, including the running processes that have started since the
    /// first call.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_host_names(&self, lines: &str) -> Result<()> {
        Ok(std::fs::write(self.host_names_file(), format!("127.0.0.1 localhost\n{lines}\n"))?)
    }

    fn host_names_file(&self) -> PathBuf {
        self.root.path().join("hosts")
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

    /// The directory for a machine's own `addax`, `addax-engine` and `etcd`. If it does not exist, the machine uses the built
    /// binaries.
    pub fn bin_dir(&self, node: u32) -> PathBuf {
        self.dir(node).with_extension("bin")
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
        let script = r#"[ ! -e "$0" ] || mount --bind "$0" /proc/sys/kernel/random/boot_id
            [ ! -e "$1" ] || mount --bind "$1" /etc/hosts
            shift; exec "$@""#;
        command.args(["--mount", "--propagation", "slave", "sh", "-ec", script]);
        command.args([self.boot_id_file(node), self.host_names_file()]);
        let own = Some(self.bin_dir(node)).filter(|directory| directory.exists());
        command.envs(own.iter().map(|directory| ("ADDAX_ETCD", directory.join("etcd"))));
        command
            .arg(own.map_or_else(|| program("addax"), |directory| Ok(directory.join("addax")))?)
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

    /// Loses a machine permanently, with its disks. Its link goes down first, so no peer sees a connection being closed.
    ///
    /// # Errors
    /// The link or the directory cannot be removed.
    pub fn wipe(&self, node: u32) -> Result<()> {
        self.ip(HUB, &format!("link set port{} nomaster", node - 1))?;
        self.kill(node);
        Ok(std::fs::remove_dir_all(self.dir(node))?)
    }

    /// Replaces the last number of a machine's IPv4 address.
    ///
    /// # Errors
    /// The machine does not have the old address.
    pub fn renumber(&self, node: u32, old: u32, new: u32) -> Result<()> {
        let place = format!("node-{node}");
        self.ip(&place, &format!("address delete {IPV4}{old}/24 dev eth0"))?;
        self.ip(&place, &format!("address add {IPV4}{new}/24 dev eth0"))
    }

    /// Waits until the machine `asked` reports that the manager of `node` is down.
    pub fn wait_down(&self, asked: u32, node: u32) {
        let shown = || self.run(asked, &format!("node show node-{node} -o json")).unwrap_or_default();
        wait(shown, |text| text.contains("ManagerDown"));
    }

    /// Checks that an administrator can change and inspect the cluster on the control node `node` while `lost` is down.
    ///
    /// # Errors
    /// A command fails, or `addax status` does not name the lost node.
    pub fn check_commands(&self, node: u32, lost: u32) -> Result<()> {
        self.wait_down(node, lost);
        self.run(node, "volume create probe --size 16MiB --replicas 2 --timeout 120")?;
        self.run(node, "snapshot create data --timeout 120")?;
        // The exit code reports the health of the cluster.
        let status = self.command(node, "status")?.output()?;
        ensure!(String::from_utf8_lossy(&status.stdout).contains(&format!("node-{lost}")), "addax status: {status:?}");
        self.run(node, "volume rm probe --erase --yes").map(drop)
    }

    /// Waits until the volume is attached with this number of in-sync replicas.
    pub fn wait_healthy(&self, replicas: u32) {
        let is_healthy = |status: &serde_json::Value| {
            let in_sync = status["config"]["inSync"].as_array().map(Vec::len);
            status["state"] == "attached" && status["robustness"] == "healthy" && in_sync == Some(replicas as usize)
        };
        wait(|| self.status(), is_healthy);
    }

    /// The status of the volume, or null if no control node can read it.
    pub fn status(&self) -> serde_json::Value {
        let mut machines = self.installed();
        // Any other machine would only ask the same API servers, and may be cut off from them.
        machines.retain(|node| *node == 1 || self.dir(*node).join("pki/ca.key").exists());
        let responder = self.responder.load(Ordering::Relaxed);
        machines.sort_by_key(|node| *node != responder);
        let text = machines.into_iter().find_map(|node| {
            let text = self.run(node, "volume show data -o json").ok()?;
            self.responder.store(node, Ordering::Relaxed);
            Some(text)
        });
        serde_json::from_str::<serde_json::Value>(&text.unwrap_or_default()).unwrap_or_default()[0]["status"].clone()
    }

    /// The epoch of the volume.
    pub fn epoch(&self) -> Option<u64> {
        self.status()["config"]["epoch"].as_u64()
    }
}
