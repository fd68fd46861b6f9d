//! Processes of a local cluster: started in the background, and found again by their command lines.
//!
//! *Invariants.* A process belongs to a cluster only if its arguments name the cluster's directory. A PID file is never enough
//! to signal a process: the PID may have been reused after a reboot, and the file may have been copied with the directory.
//! Starting a running process does nothing. A killed process that is still exiting is waited for, because it holds its ports.
//! Only a manager can start while its predecessor is blocked in the kernel, because it needs no port except for metrics.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use addax_agent::state::system_disk;
use addax_agent::supervise::process::{PID_FILE, ProcessId, end, read_pid_file};
use addax_agent::supervise::socket;
use anyhow::{Context, Result, ensure};
use engine_rpc::cpus::NO_PINNING_VARIABLE;

use crate::STOP_TIMEOUT;
use crate::control_plane::{etcd, superseded};
use crate::layout::{Cluster, Layout, write_durable};
use crate::resources::Resources;

/// Time that a killed process may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The remedy for a process that does not exit.
const BLOCKED_REMEDY: &str = "it is probably blocked on a hung disk; restore that disk, or reset the machine";
/// The text that the kernel appends to the path of a process's binary when the file is replaced.
const DELETED: &[u8] = b" (deleted)";

/// What a process does in a cluster, with the name of its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    Manager(String),
    Agent(String),
    DataPlane,
    ApiServer,
    Etcd,
    Supervisor,
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Manager(node) => write!(f, "manager of {node}"),
            Self::Agent(node) => write!(f, "agent of {node}"),
            Self::DataPlane => f.write_str("data plane"),
            Self::ApiServer => f.write_str("API server"),
            Self::Etcd => f.write_str("etcd member"),
            Self::Supervisor => f.write_str("supervisor"),
        }
    }
}

/// The role that a command line gives its process, and the cluster directory that it names.
fn role_of<'a>(args: &[&'a OsStr]) -> Option<(Role, &'a Path)> {
    let value = |flag: &str| args.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1]);
    if let Some(socket) = value("-r").map(Path::new).filter(|_| value("-m").is_some()) {
        let run = socket.parent().filter(|run| run.ends_with("run") && socket.extension() == Some("sock".as_ref()))?;
        return Some((Role::DataPlane, run.parent()?));
    }
    if value("--initial-cluster-token").is_some_and(|token| token.as_bytes().starts_with(etcd::TOKEN_PREFIX.as_bytes()))
    {
        return Some((Role::Etcd, Path::new(value("--data-dir")?).parent()?.parent()?));
    }
    let node = || Some(value("--node")?.to_string_lossy().into_owned());
    // The subcommand comes first, or directly after the directory.
    let role = match args.get(if *args.get(1)? == "--dir" { 3 } else { 1 })?.to_str()? {
        "apiserver" => Role::ApiServer,
        "up" if args.contains(&OsStr::new("--supervise")) => Role::Supervisor,
        "agent" => Role::Agent(node()?),
        "manager" => Role::Manager(node()?),
        _ => return None,
    };
    Some((role, Path::new(value("--dir")?)))
}

/// The role of process `pid`, if it belongs to the cluster in `dir`.
fn role_in(dir: &Path, pid: i32) -> Option<Role> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    // The socket of a data plane is outside the directory if that was unwritable.
    let resolve = |arg: &[u8]| socket::configured(Path::new(OsStr::from_bytes(arg)));
    let args: Vec<_> = line.split(|byte| *byte == 0).map(resolve).collect();
    let args: Vec<_> = args.iter().map(|arg| arg.as_os_str()).collect();
    let (role, named) = role_of(&args)?;
    // The path is resolved as the process sees it, which differs in a container.
    let root = PathBuf::from(format!("/proc/{pid}/root"));
    let cwd = PathBuf::from(format!("/proc/{pid}/cwd"));
    let seen = named.strip_prefix("/").map_or_else(|_| cwd.join(named), |absolute| root.join(absolute));
    // If the directory was renamed, the working directory has followed it.
    let theirs = fs::metadata(seen).or_else(|_| fs::metadata(cwd)).ok()?;
    let ours = fs::metadata(dir).ok()?;
    ((theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino())).then_some(role)
}

/// The PIDs of all processes on this machine.
pub fn all_pids() -> impl Iterator<Item = i32> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The running processes of the cluster, other than this one.
fn running(layout: &Layout) -> Vec<(Role, ProcessId)> {
    let others = all_pids().filter(|pid| pid.cast_unsigned() != std::process::id());
    others.filter_map(|pid| Some((role_in(layout.dir(), pid)?, ProcessId::of(pid)?))).collect()
}

/// Whether an agent or a data plane of the cluster is running.
pub fn is_serving(layout: &Layout) -> bool {
    running(layout).iter().any(|(role, _)| matches!(role, Role::Agent(_) | Role::DataPlane))
}

/// Whether `addax up --supervise` is running for the cluster.
pub fn is_supervised(layout: &Layout) -> bool {
    running(layout).iter().any(|(role, _)| *role == Role::Supervisor)
}

/// Whether a process of the cluster is in other control groups than this process.
pub fn runs_in_other_cgroup(layout: &Layout) -> bool {
    let own = fs::read("/proc/self/cgroup").unwrap_or_default();
    running(layout).iter().any(|(_, found)| fs::read(format!("/proc/{}/cgroup", found.pid)).is_ok_and(|its| its != own))
}

/// Stops the processes whose role matches, concurrently: with SIGTERM, and with SIGKILL after `grace`.
pub async fn stop(layout: &Layout, grace: Duration, matches: impl Fn(&Role) -> bool) -> Result<()> {
    let found = running(layout).into_iter().filter(|(role, _)| matches(role));
    let stopped = found.map(async |(role, process)| {
        ensure!(
            end(&process, grace).await,
            "process {} ({role}) does not exit after SIGKILL: {BLOCKED_REMEDY}",
            process.pid
        );
        Ok(())
    });
    let results = futures::future::join_all(stopped).await;
    reap();
    results.into_iter().collect()
}

/// Stops all processes except a supervisor, and except the data planes unless `with_data_planes` is set.
pub(crate) async fn stop_in_order(layout: &Layout, with_data_planes: bool) -> Result<()> {
    stop_matching(layout, |role| with_data_planes || *role != Role::DataPlane).await
}

/// As [`stop_in_order`], for the processes whose role `matches`.
pub(crate) async fn stop_matching(layout: &Layout, matches: impl Fn(&Role) -> bool) -> Result<()> {
    // An agent would restart its data plane, and everything else uses the API server until it exits.
    stop(layout, STOP_TIMEOUT, |role| matches!(role, Role::Manager(_) | Role::Agent(_)) && matches(role)).await?;
    stop(layout, STOP_TIMEOUT, |role| *role == Role::DataPlane && matches(role)).await?;
    stop(layout, STOP_TIMEOUT, |role| *role == Role::ApiServer && matches(role)).await?;
    if matches(&Role::Etcd) {
        stop(layout, etcd::STOP_TIMEOUT, |role| *role == Role::Etcd).await?;
        etcd::refill_reserve(layout);
    }
    Ok(())
}

/// The processes of the cluster, including this one, whose binary was replaced or deleted after they started.
pub(crate) fn with_replaced_binary(layout: &Layout) -> Vec<(Role, ProcessId)> {
    let is_replaced = |pid: &i32| {
        fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|path| path.as_os_str().as_bytes().ends_with(DELETED))
    };
    all_pids().filter(is_replaced).filter_map(|pid| Some((role_in(layout.dir(), pid)?, ProcessId::of(pid)?))).collect()
}

/// Removes a node's data-plane PID files that name an unrelated process, which the agent would otherwise adopt or kill.
pub fn forget_foreign_data_planes(layout: &Layout, node: &str) -> Result<()> {
    let agent = layout.agent_dir(node);
    let isolated = addax_agent::supervise::isolated::directories(&agent).into_iter().map(|(_, dir)| dir);
    for dir in isolated.chain([agent]) {
        if read_pid_file(&dir).is_some_and(|found| role_in(layout.dir(), found.pid).is_none() && !is_exiting(found)) {
            let file = dir.join(PID_FILE);
            fs::remove_file(&file).with_context(|| format!("cannot remove the stale PID file {}", file.display()))?;
        }
    }
    Ok(())
}

/// A process loses its command line before it closes its files and sockets.
fn is_exiting(process: ProcessId) -> bool {
    process.is_alive() && fs::read(format!("/proc/{}/cmdline", process.pid)).is_ok_and(|line| line.is_empty())
}

/// The API server, the etcd member, or a node's agent or manager.
#[derive(Debug, Clone)]
pub struct Daemon {
    layout: Layout,
    role: Role,
    name: String,
    args: Vec<String>,
}

impl Daemon {
    pub fn api_server(layout: &Layout) -> Self {
        Self { layout: layout.clone(), role: Role::ApiServer, name: "apiserver".into(), args: vec!["apiserver".into()] }
    }

    /// The agent and the manager of a node.
    pub fn of(layout: &Layout, node: &str) -> [Self; 2] {
        [
            Self::of_node(layout, Role::Agent(node.to_owned()), "agent", node),
            Self::of_node(layout, Role::Manager(node.to_owned()), "manager", node),
        ]
    }

    /// The daemons of this machine, in the order in which they start.
    pub fn all(layout: &Layout, cluster: &Cluster) -> Vec<Self> {
        let nodes = cluster.nodes.iter().flat_map(|node| Self::of(layout, &node.name));
        Self::control_plane(layout, cluster).into_iter().chain(nodes).collect()
    }

    /// The etcd member and the API server, as far as this machine has them.
    pub fn control_plane(layout: &Layout, cluster: &Cluster) -> Vec<Self> {
        let etcd = cluster.etcd.as_ref().map(|member| member.args(layout, cluster));
        let etcd = etcd.map(|args| Self { layout: layout.clone(), role: Role::Etcd, name: "etcd".into(), args });
        etcd.into_iter().chain((!cluster.is_joined).then(|| Self::api_server(layout))).collect()
    }

    fn command(&self) -> Result<Command> {
        if self.role == Role::Etcd {
            let mut command = Command::new(etcd::program()?);
            command.args(&self.args).env_clear().envs(etcd::ENVIRONMENT);
            return Ok(command);
        }
        let mut command = Command::new(installed_binary()?);
        command.arg(&self.args[0]).arg("--dir").arg(self.layout.dir()).args(&self.args[1..]);
        let lacks_cpus = |cluster: Cluster| Resources::detect().is_oversubscribed(&cluster.nodes);
        if matches!(self.role, Role::Agent(_)) && self.layout.require().is_ok_and(lacks_cpus) {
            command.env(NO_PINNING_VARIABLE, "1");
        }
        Ok(command)
    }

    pub fn role(&self) -> &Role {
        &self.role
    }

    fn of_node(layout: &Layout, role: Role, subcommand: &str, node: &str) -> Self {
        let args = [subcommand, "--node", node].map(str::to_owned).into();
        Self { layout: layout.clone(), role, name: format!("{node}-{subcommand}"), args }
    }

    fn pid_file(&self) -> PathBuf {
        self.layout.run().join(format!("{}.pid", self.name))
    }

    fn log_file(&self) -> PathBuf {
        self.layout.log().join(format!("{}.log", self.name))
    }

    /// The process that the PID file names.
    fn recorded(&self) -> Option<ProcessId> {
        let text = fs::read_to_string(self.pid_file()).ok()?;
        let (pid, start_time) = text.trim().split_once(' ')?;
        Some(ProcessId { pid: pid.parse().ok()?, start_time: start_time.parse().ok()? })
    }

    /// The process, if it is running.
    pub fn find(&self) -> Option<ProcessId> {
        // The PID file saves a search, and prefers the daemon to a child that it has just forked.
        let is_ours = |found: &ProcessId| role_in(self.layout.dir(), found.pid).as_ref() == Some(&self.role);
        let search = || running(&self.layout).into_iter().find(|(role, _)| *role == self.role).map(|(_, found)| found);
        self.recorded().filter(|found| found.is_alive() && is_ours(found)).or_else(search)
    }

    /// Whether the process is neither running nor in the middle of starting or exiting.
    pub fn has_exited(&self) -> bool {
        !self.recorded().is_some_and(is_exiting) && self.find().is_none()
    }

    /// Starts the process unless it is running.
    pub async fn start(&self) -> Result<()> {
        superseded::check(&self.layout)?;
        if self.find().is_some() {
            return Ok(());
        }
        if let Some(old) = self.recorded().filter(|old| is_exiting(*old)) {
            let can_start = old.wait_gone(EXIT_TIMEOUT).await || matches!(self.role, Role::Manager(_));
            // A process that is just starting has no command line either.
            if self.find().is_some() {
                return Ok(());
            }
            ensure!(can_start, "{} (PID {}) was killed but does not exit: {BLOCKED_REMEDY}", self.name, old.pid);
        }
        if self.role == Role::Etcd {
            etcd::adjust_reserve(&self.layout);
        }
        let log = self.open_log()?;
        let mut command = self.command()?;
        command.current_dir(self.layout.dir()).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // Use a separate process group, so that a signal to the shell's group does not stop the data plane.
        command.process_group(0);
        let child = command.spawn().with_context(|| format!("cannot start {}", self.name))?;
        let ProcessId { pid, start_time } = ProcessId::of(i32::try_from(child.id())?)
            .with_context(|| format!("{} exited immediately; see {}", self.name, self.log_file().display()))?;
        // Without the file, the process is found by its command line.
        let path = self.pid_file();
        let write = move || {
            let written = write_durable(&path, format!("{pid} {start_time}\n").as_bytes(), 0o644);
            written.map_err(|error| std::io::Error::other(format!("{error:#}")))
        };
        if let Err(error) = system_disk::write(&self.pid_file(), write) {
            tracing::warn!("the {} has no PID file: {error}", self.role);
        }
        Ok(())
    }

    /// Opens the log, or else `/dev/null`, because volumes need the daemons even on a full, read-only or hung system disk.
    /// Blocks for up to 5 seconds.
    fn open_log(&self) -> std::io::Result<fs::File> {
        let path = self.log_file();
        let (sender, opened) = std::sync::mpsc::sync_channel(1);
        let open = move || {
            let log = fs::OpenOptions::new().create(true).append(true).open(path)?;
            // An existing file can be opened even on a frozen file system, but this call blocks there.
            let _ = log.set_modified(SystemTime::now());
            sender.send(log).map_err(std::io::Error::other)
        };
        let path = self.log_file();
        system_disk::write(&path, open).and_then(|()| opened.recv().map_err(std::io::Error::other)).or_else(|error| {
            tracing::warn!("the {} has no log, because {} cannot be opened: {error}", self.role, path.display());
            fs::OpenOptions::new().write(true).open("/dev/null")
        })
    }

    /// Removes the PID file after the process was stopped. A file that stays is harmless.
    pub fn remove_pid_file(&self) {
        let _ = fs::remove_file(self.pid_file());
    }

    /// Returns the last lines of the log, for error messages.
    pub fn log_tail(&self) -> String {
        let bytes = addax_agent::logs::tail(&self.log_file(), 16 << 10).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(12)..].join("\n")
    }
}

/// Returns the path of this binary, which an upgrade may have replaced since this process started.
pub(crate) fn installed_binary() -> Result<PathBuf> {
    let path = std::env::current_exe().context("cannot locate the addax binary")?;
    let original = path.as_os_str().as_bytes().strip_suffix(DELETED);
    Ok(original.map_or(path.as_os_str(), OsStr::from_bytes).into())
}

/// Reaps exited children, so that they do not remain as zombies.
pub fn reap() {
    use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
    while let Ok(status) = waitpid(None::<nix::unistd::Pid>, Some(WaitPidFlag::WNOHANG)) {
        if status == WaitStatus::StillAlive {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_line_of_a_daemon_has_a_role() {
        for (line, expected) in [
            ("addax apiserver --dir /c", Some(Role::ApiServer)),
            ("addax --dir /c agent --node n", Some(Role::Agent("n".into()))),
            ("addax manager --dir /c --node n", Some(Role::Manager("n".into()))),
            ("spdk_tgt -r /c/run/4421-n.sock -m 0x1", Some(Role::DataPlane)),
            ("addax --dir /c up --supervise", Some(Role::Supervisor)),
            ("etcd --data-dir /c/etcd/n-1 --initial-cluster-token addax-n-1", Some(Role::Etcd)),
            ("etcd --data-dir /c/etcd/default --initial-cluster-token other", None),
            ("addax --dir /c up", None),
            ("addax --dir /c down", None),
            ("addax --dir /c volume attach agent --node n", None),
            ("rm -r /c/run/n.sock", None),
            ("tail -f /c/log/apiserver.log", None),
            ("", None),
        ] {
            let args: Vec<_> = line.split(' ').map(OsStr::new).collect();
            assert_eq!(role_of(&args), expected.map(|role| (role, Path::new("/c"))), "{line}");
        }
    }

    #[test]
    fn a_pid_file_that_names_another_process_is_ignored_even_if_the_start_time_matches() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(dir.path().to_owned())).unwrap();
        let daemon = Daemon::api_server(&layout);
        let agent = layout.agent_dir("n");
        [&layout.run(), &agent].into_iter().for_each(|dir| fs::create_dir_all(dir).unwrap());
        let other = ProcessId::of(i32::try_from(std::process::id()).unwrap()).unwrap();
        fs::write(daemon.pid_file(), format!("{} {}\n", other.pid, other.start_time)).unwrap();
        assert!(daemon.recorded() == Some(other) && daemon.has_exited());
        addax_agent::supervise::process::write_pid_file(&agent, &other).unwrap();
        forget_foreign_data_planes(&layout, "n").unwrap();
        assert!(!agent.join(PID_FILE).exists());
    }

    #[test]
    fn rule_39_a_hung_log_is_replaced_by_the_null_device() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(dir.path().to_owned())).unwrap();
        let daemon = Daemon::api_server(&layout);
        fs::create_dir_all(layout.log()).unwrap();
        // Opening a FIFO blocks until it has a reader.
        nix::unistd::mkfifo(&daemon.log_file(), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(daemon.open_log().unwrap().metadata().unwrap().rdev(), fs::metadata("/dev/null").unwrap().rdev());
    }
}
