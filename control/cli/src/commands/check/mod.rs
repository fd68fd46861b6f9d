//! `addax check`: tests a running cluster and its hardware with scratch volumes, and prints one report.
//!
//! *Flow.* Each disk in turn gets a volume with one replica, so that a bad drive or link stands out. A replicated volume is then
//! measured, moved under load, crashed on request, read back, and compared across its replicas. One volume exists at a time.
//!
//! *Invariants.* [`decide`] limits the space, the kill and the removal of leftovers. The check changes no object that it has not
//! created, except for the scratch volumes of earlier checks.
//!
//! *Failures.* A node or a disk that is unusable at any time fails the check.
//! A failed step ends the test of its volume, and the next one begins. The volume is erased in any case, also after a
//! signal. If the command is killed, a later check erases the volume once it has expired.

mod decide;
mod report;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use addax_api::integrity::VerifyRequest;
use addax_api::placement::{AutoBalance, DataLocality, Isolation};
use addax_api::recurring_job::{DEFAULT_GROUP, LABEL_DISABLED, LABEL_GROUP_PREFIX};
use addax_api::volume::CONDITION_REDUNDANT;
use addax_api::{Engine, Node, Orphan, Replica, Volume, VolumeSpec};
use addax_client::tickets::HostArgs;
use addax_client::volume::{request_attachment, wait_created, wait_gone};
use addax_client::within;
use addax_plan::model::observed::Observed;
use addax_plan::scheduler::Place;
use addax_standalone::layout::Layout;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures::FutureExt;
use indicatif::ProgressBar;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node as KubernetesNode;
use kube::api::{ListParams, PostParams};
use kube::{Api, Client, ResourceExt};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tokio::process::Child;
use tokio::time::{sleep, timeout};

use self::decide::{ANNOTATION_EXPIRES, LABEL_SCRATCH, PREFIX, REPLICAS_MAX, SIZE_MIN};
use self::report::{Outcome, Report, Step};
use super::status::Unhealthy;
use super::{
    api, api_error, capacity, deletion, existing, list, merge_spec, reason_and_message, request_id, tickets, volume,
    wait_until,
};
use crate::context::GlobalOptions;
use crate::output::{self, Format, bytes, socket_address};
use crate::workload::{self, Mismatch, PausedAgent, Target, WAIT_TIMEOUT};

const HOST: &str = "nqn.2026-11.io.addax:host:check";
/// Timeout of the first connection to a node, and of the requests for which an agent is paused.
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that an expiry allows for the removal of the volume and for clocks that differ.
const EXPIRY_MARGIN: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Args)]
pub struct CheckArgs {
    /// Size of each scratch volume, at least 16MiB. A volume is made smaller if its disks have less space to spare.
    #[arg(long, default_value = "256MiB", value_parser = parse_size)]
    size: i64,
    /// Duration of each timed step, in seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    duration: u64,
    /// Also kill the data plane of a node on this machine during I/O. The step is skipped if the node serves or stores
    /// another volume, and on Kubernetes.
    #[arg(long)]
    kill: bool,
}

fn parse_size(text: &str) -> Result<i64> {
    let size = output::parse_size(text)?;
    ensure!(size >= SIZE_MIN && size % (1 << 20) == 0, "the size must be a multiple of 1MiB, and at least 16MiB");
    Ok(size)
}

/// A running check.
struct Check {
    client: Client,
    args: CheckArgs,
    layout: Layout,
    /// The nodes that run on this machine.
    local: Vec<String>,
    /// Private directory for the keys and the write logs.
    dir: PathBuf,
    bar: ProgressBar,
    report: Report,
    /// The scratch volume that may exist.
    volume: Option<String>,
    /// The node whose data plane the check has killed.
    killed: Option<String>,
    /// The subject and the name of the current step.
    subject: String,
    step: &'static str,
}

/// Runs `addax check`.
pub async fn run(options: &GlobalOptions, args: CheckArgs) -> Result<()> {
    workload::sibling("addax-perf")?;
    let client = options.client().await?;
    let layout = options.layout()?;
    let cluster = if options.kubeconfig.is_none() { layout.load()? } else { None };
    let local: Vec<String> = cluster.into_iter().flat_map(|cluster| cluster.nodes).map(|node| node.name).collect();
    let nodes = within(WAIT_TIMEOUT, list::<Node>(&client)).await?;
    // Only Kubernetes has this kind.
    let machines = Api::<KubernetesNode>::all(client.clone()).list(&ListParams::default()).await;
    let report = Report::new(&nodes, &machines.map(|found| found.items).unwrap_or_default(), &local);
    remove_leftovers(&client).await?;
    let temporary = tempfile::Builder::new().prefix("addax-check-").tempdir().context("cannot create a directory")?;
    let dir = temporary.path().to_owned();
    let bar = super::progress(options.quiet, String::new());
    let mut check = Check {
        client,
        args,
        layout,
        local,
        dir,
        bar,
        report,
        volume: None,
        killed: None,
        subject: String::new(),
        step: "",
    };
    if let Err(error) = workload::until_signal(Box::pin(check.test_all(&nodes).map(Ok))).await {
        check.fail(&error);
        if let Err(error) = workload::until_signal(check.remove()).await {
            let name = check.volume.take().unwrap_or_default();
            check.fail(&error.context(format!("volume {name} may remain")));
        }
    }
    check.bar.finish_and_clear();
    let mut report = check.report;
    report.result = report.steps.iter().map(|step| step.result).max().unwrap_or(Outcome::Skipped);
    match options.output {
        Format::Table => println!("{}", report.markdown()),
        format => output::print(format, &[], std::slice::from_ref(&report), |_| Vec::new())?,
    }
    match report.result {
        Outcome::Passed => Ok(()),
        Outcome::Skipped => bail!("no disk can take a scratch volume; the report gives the reason for each"),
        Outcome::Failed => Err(Unhealthy { exit_code: 3 }.into()),
        Outcome::Mismatch => Err(Unhealthy { exit_code: 4 }.into()),
    }
}

/// Returns a volume that bypasses the trash and the recurring jobs.
fn scratch(name: &str, spec: VolumeSpec, expires: Timestamp) -> Volume {
    let mut volume = Volume::new(name, VolumeSpec { trash_retention_seconds: Some(0), ..spec });
    volume.labels_mut().insert(LABEL_SCRATCH.to_owned(), name.to_owned());
    volume.labels_mut().insert(format!("{LABEL_GROUP_PREFIX}{DEFAULT_GROUP}"), LABEL_DISABLED.to_owned());
    volume.annotations_mut().insert(ANNOTATION_EXPIRES.to_owned(), expires.to_string());
    volume
}

async fn erase(client: &Client, volume: &Volume) -> Result<()> {
    // The deletion of an attached volume causes a warning. It is still requested if the volume is slow to detach.
    let _ = volume::detach(client, &volume.name_any(), SHORT_TIMEOUT).await;
    tickets::withdraw(client, &volume.name_any()).await?;
    deletion::erase(client, volume).await?;
    wait_gone(client, volume, WAIT_TIMEOUT.into()).await
}

fn name_of(place: &Place) -> String {
    format!("{}/{}", place.node, place.disk)
}

fn removal_commands(name: &str) -> String {
    format!("`addax volume detach {name} --yes` and `addax volume rm {name} --erase`")
}

/// Erases the expired scratch volumes that no other host was allowed to use, and names the others.
async fn remove_leftovers(client: &Client) -> Result<()> {
    for volume in list::<Volume>(client).await? {
        let Some(expiry) = decide::expiry(&volume) else { continue };
        let name = volume.name_any();
        let hosts = tickets::hosts(&tickets::get(client, &name).await?.spec);
        if expiry > Timestamp::now() || hosts.iter().chain(&volume.spec.allowed_hosts).any(|host| host != HOST) {
            let commands = removal_commands(&name);
            eprintln!("warning: volume {name} belongs to another check; if that check has ended, run {commands}");
        } else if let Err(error) = erase(client, &volume).await {
            eprintln!("warning: cannot erase volume {name}, which an earlier check has left: {error:#}");
        }
    }
    Ok(())
}

/// Reads the objects that [`decide::occupant`] needs.
async fn observe_occupants(client: &Client) -> Result<Observed> {
    let mut observed = capacity::observe(client).await?.0.with_volumes(list(client).await?);
    for engine in list::<Engine>(client).await? {
        observed.engines.put(Arc::new(engine));
    }
    for orphan in list::<Orphan>(client).await? {
        observed.orphans.put(Arc::new(orphan));
    }
    Ok(observed)
}

impl Check {
    fn begin(&mut self, step: &'static str) {
        self.step = step;
        self.bar.set_message(format!("{}: {step}", self.subject));
    }

    fn record(&mut self, step: Step) {
        self.report.steps.push(Step { target: self.subject.clone(), name: self.step, ..step });
    }

    fn conclude(&mut self, result: Outcome, message: &str) {
        self.record(Step { result, message: addax_api::redact::text(message).into_owned(), ..Step::default() });
    }

    fn fail(&mut self, error: &anyhow::Error) {
        self.conclude(if error.is::<Mismatch>() { Outcome::Mismatch } else { Outcome::Failed }, &format!("{error:#}"));
    }

    /// Returns the maximum time for the test of one volume. It allows for drives and links as slow as 10 MiB/s.
    fn time_limit(&self) -> Duration {
        Duration::from_secs(600 + 4 * self.args.duration + (self.args.size >> 20).unsigned_abs())
    }

    /// Tests every disk, and then a replicated volume.
    async fn test_all(&mut self, nodes: &[Node]) {
        for node in nodes.iter().filter(|node| !node.is_witness()) {
            for disk in node.spec.disks.keys() {
                let place = Place { node: node.name_any(), disk: disk.clone() };
                let faulty = self.inspect(nodes).await;
                self.subject = name_of(&place);
                if !faulty.contains(&place.node) && !faulty.contains(&self.subject) {
                    self.test(Some(&place)).await;
                }
            }
        }
        self.inspect(nodes).await;
        "cluster".clone_into(&mut self.subject);
        self.test(None).await;
        self.inspect(nodes).await;
    }

    /// Reports each fault of the nodes and disks once, and returns the faulty ones. The scheduler avoids them, so the workloads
    /// would not notice.
    async fn inspect(&mut self, at_start: &[Node]) -> Vec<String> {
        self.step = "status";
        let faults = match within(WAIT_TIMEOUT, list::<Node>(&self.client)).await {
            Ok(nodes) => decide::faults(at_start, &nodes, self.killed.as_deref()),
            Err(error) => vec![("cluster".to_owned(), format!("{error:#}"))],
        };
        for (subject, why) in &faults {
            if !self.report.steps.iter().any(|step| step.target == *subject && step.name == self.step) {
                self.subject.clone_from(subject);
                self.conclude(Outcome::Failed, why);
            }
        }
        faults.into_iter().map(|(subject, _)| subject).collect()
    }

    /// Tests a volume on one disk, or else a replicated volume, and removes it.
    async fn test(&mut self, disk: Option<&Place>) {
        let limit = self.time_limit();
        let tested = timeout(limit, Box::pin(self.exercise(disk))).await;
        if let Err(error) = tested.unwrap_or_else(|_| Err(anyhow!("timed out after {} s", limit.as_secs()))) {
            self.fail(&error);
        }
        // A volume that is stuck on a bad disk must not prevent the test of the others.
        if let Err(error) = self.remove().await {
            self.fail(&error);
            self.volume = None;
        }
    }

    async fn remove(&mut self) -> Result<()> {
        let Some(name) = self.volume.clone() else { return Ok(()) };
        self.begin("remove");
        let client = &self.client;
        let removal = async {
            match api::<Volume>(client).get_opt(&name).await.map_err(api_error)? {
                Some(volume) => erase(client, &volume).await,
                None => Ok(()),
            }
        };
        let removed = within(2 * WAIT_TIMEOUT, removal).await;
        removed.with_context(|| format!("volume {name} remains; to remove it, run {}", removal_commands(&name)))?;
        self.volume = None;
        // The next volume would shrink if the disks still reported this one.
        let is_charged = |node: &Node| {
            let disks = node.status.iter().flat_map(|status| status.disk_status.values());
            disks.flat_map(|disk| &disk.space).flat_map(|space| space.replicas.keys()).any(|one| one.starts_with(&name))
        };
        let released = async {
            while list::<Node>(client).await.is_ok_and(|nodes| nodes.iter().any(is_charged)) {
                sleep(Duration::from_millis(200)).await;
            }
        };
        timeout(SHORT_TIMEOUT, released).await.unwrap_or_default();
        Ok(())
    }

    /// Creates the largest scratch volume that is safe, and returns it with its replicas. Returns `None` if none is.
    async fn create(&mut self, disk: Option<&Place>) -> Result<Option<(Volume, Vec<Replica>)>> {
        self.begin("create");
        let name = format!("{PREFIX}{:08x}", uuid::Uuid::new_v4().as_fields().0);
        let (observed, now) = capacity::observe(&self.client).await?;
        let spec = VolumeSpec {
            // A kill must hit the process that runs the engine.
            isolation: Some(Isolation::Node),
            replica_auto_balance: Some(AutoBalance::Disabled),
            replica_disk_soft_anti_affinity: Some(false),
            data_locality: if disk.is_some() { DataLocality::StrictLocal } else { DataLocality::default() },
            initial_node: disk.map(|place| place.node.clone()).unwrap_or_default(),
            ..VolumeSpec::with_size(self.args.size)
        };
        let fit = |number_of_replicas: u32| {
            decide::fit(&observed, &name, VolumeSpec { number_of_replicas, ..spec.clone() }, disk, now)
        };
        let most = if disk.is_some() { 1 } else { REPLICAS_MAX };
        let spec = match (2..=most).rev().find_map(|count| fit(count).ok()).map_or_else(|| fit(1), Ok) {
            Ok(spec) => spec,
            Err(why) => {
                self.conclude(Outcome::Skipped, &format!("{why:#}"));
                return Ok(None);
            }
        };
        let volume = scratch(&name, spec, now.checked_add(self.time_limit() + EXPIRY_MARGIN)?);
        self.volume = Some(name.clone());
        let client = &self.client;
        api::<Volume>(client).create(&PostParams::default(), &volume).await.map_err(api_error)?;
        wait_created(client, &name, WAIT_TIMEOUT.into()).await?;
        // Another volume may have taken the space in the meantime.
        let (observed, _) = capacity::observe(client).await?;
        let replicas: Vec<Replica> = observed.replicas.of_volume(&name).cloned().collect();
        for replica in &replicas {
            decide::require_room(&observed, &Place::of(replica), None)?;
        }
        Ok(Some((volume, replicas)))
    }

    async fn exercise(&mut self, disk: Option<&Place>) -> Result<()> {
        let Some((volume, replicas)) = self.create(disk).await? else { return Ok(()) };
        let client = &self.client.clone();
        let name = &volume.name_any();
        let size = volume.spec.size;
        let first = replicas.first().with_context(|| format!("volume {name} has no replica"))?;
        let node = &first.spec.node_id;
        self.begin("attach");
        let hosts = HostArgs { host_nqn: vec![HOST.to_owned()], failover: disk.is_none(), ..HostArgs::default() };
        request_attachment(client, name, node, &hosts).await?;
        let mut target = self.connect(name, node).await?;
        // A volume cannot request a disk, but a replica can.
        if let Some(place) = disk.filter(|place| **place != Place::of(first)) {
            let replica = first.name_any();
            merge_spec::<Replica>(client, &replica, json!({"moveTo": {"nodeID": place.node, "diskID": place.disk}}))
                .await?;
            let replicas = api::<Replica>(client);
            wait_until(&replicas, &replica, WAIT_TIMEOUT, "moved", |found| found.is_none().then_some(())).await?;
        }
        workload::wait_healthy(client, name, WAIT_TIMEOUT).await?;
        if disk.is_none() || size < self.args.size {
            let places = replicas.iter().map(|one| disk.cloned().unwrap_or_else(|| Place::of(one)));
            let places: Vec<String> = places.map(|place| name_of(&place)).collect();
            self.conclude(Outcome::Passed, &format!("{} on {}, served by {node}", bytes(size), places.join(", ")));
        }

        let time = format!("--phase write --time {}s", self.args.duration);
        self.measure("write", &target, &format!("--phase write --rw write --bs 128k --qd 8 --size {size}")).await?;
        self.measure("commits", &target, &format!("{time} --rw randwrite --bs 4k --qd 1 --flush")).await?;
        if disk.is_none() {
            self.measure("random I/O", &target, &format!("{time} --rw randrw --bs 4k --qd 32")).await?;
            self.begin("move");
            match replicas.iter().map(|one| &one.spec.node_id).find(|other| *other != node) {
                Some(other) => target = self.move_under_load(&target, other).await?,
                None => self.conclude(Outcome::Skipped, "no second node can take a replica"),
            }
            if self.args.kill {
                target = self.kill_under_load(target).await?;
            }
        }
        self.measure("read back", &target, "--phase check --bs 128k --qd 8").await?;
        if disk.is_none() {
            self.compare_replicas(name).await?;
        }
        Ok(())
    }

    /// Waits until `node` serves the volume, and checks that this machine reaches it.
    async fn connect(&self, name: &str, node: &str) -> Result<Target> {
        let target = Target::wait(&self.client, name, node, HOST, self.dir.clone()).await?;
        let connected = timeout(SHORT_TIMEOUT, tokio::net::TcpStream::connect(target.address.as_str())).await;
        connected.unwrap_or_else(|elapsed| Err(elapsed.into())).with_context(|| {
            format!(
                "cannot connect to {node} at {}; run the check on a node, or on another machine that reaches the NVMe/TCP \
                 ports of all nodes",
                target.address
            )
        })?;
        Ok(target)
    }

    /// Runs a workload, which must lose neither its connection nor a replica.
    async fn measure(&mut self, step: &'static str, target: &Target, options: &str) -> Result<()> {
        self.begin(step);
        let report = workload::finish(target.start(&format!("--no-pin {options}"))?, self.time_limit()).await?;
        let load = if report["write"].is_object() { &report["write"] } else { &report["check"] };
        ensure!(load["reconnects"] == 0, "the connection to {} was lost: {}", target.address, load["messages"]);
        let found = existing::<Volume>(&self.client, &target.volume).await?;
        let conditions = found.status.as_ref().map_or(&[][..], |status| &status.conditions);
        let (_, why) = reason_and_message(conditions, CONDITION_REDUNDANT);
        ensure!(volume::is_healthy(&found), "the volume has lost a replica: {why}");
        // The engine repairs a corrupted block from another replica, so the workload does not notice it.
        let integrity = found.status.as_ref().and_then(|status| status.integrity.as_ref());
        if let Some(corruption) = integrity.and_then(|integrity| integrity.corruptions.first()) {
            let replica = existing::<Replica>(&self.client, &corruption.replica).await;
            let place = replica.map_or_else(|_| corruption.replica.clone(), |found| name_of(&Place::of(&found)));
            return Err(Mismatch(format!("the replica on {place} had corrupted or unreadable data")).into());
        }
        self.record(Step::measured(load));
        Ok(())
    }

    /// Starts a workload that follows the volume to the nodes of its replicas, and runs until [`Self::stop_load`].
    async fn start_load(&self, target: &Target) -> Result<Child> {
        let volumes = api::<Volume>(&self.client);
        let paths = wait_until(&volumes, &target.volume, WAIT_TIMEOUT, "offered on all its paths", |found| {
            let volume = found?;
            let listeners = volume.paths().iter().map(|path| path.listener.as_ref());
            let addresses = listeners.map(|found| found.map(|found| socket_address(&found.traddr, found.trsvcid)));
            addresses.collect::<Option<Vec<_>>>().filter(|all| all.len() > 1 || volume.spec.number_of_replicas == 1)
        });
        let mut options = format!("--no-pin --phase write --bs 16k --qd 8 --time {}s", self.time_limit().as_secs());
        for address in paths.await?.iter().filter(|address| **address != target.address) {
            options += &format!(" --standby {address}");
        }
        target.start_writing(&options).await
    }

    /// Waits until the volume has recovered, ends the workload, and returns the new target with the figures.
    async fn stop_load(&self, load: Child, name: &str, epoch: u64) -> Result<(Target, Step)> {
        let reopened = workload::wait_reopened(&self.client, name, epoch).await;
        sleep(Duration::from_secs(self.args.duration)).await;
        // On SIGTERM, the workload completes its requests and prints its report.
        if let Some(pid) = load.id() {
            kill(Pid::from_raw(pid.try_into()?), Signal::SIGTERM)?;
        }
        let report = workload::finish(load, WAIT_TIMEOUT).await?;
        reopened?;
        workload::wait_healthy(&self.client, name, self.time_limit()).await?;
        let volumes = api::<Volume>(&self.client);
        let node = wait_until(&volumes, name, WAIT_TIMEOUT, "attached", |found| {
            Some(found?.status.as_ref()?.current_node_id.clone()).filter(|node| !node.is_empty())
        });
        Ok((self.connect(name, &node.await?).await?, Step::measured(&report["write"])))
    }

    async fn move_under_load(&mut self, target: &Target, node: &str) -> Result<Target> {
        let name = &target.volume;
        let load = self.start_load(target).await?;
        let epoch = workload::epoch(&self.client, name).await?;
        tickets::move_to(&self.client, name, node).await?;
        self.connect(name, node).await?;
        let (target, step) = self.stop_load(load, name, epoch).await?;
        self.record(Step { message: format!("moved to {node}"), ..step });
        Ok(target)
    }

    /// Returns the data plane of a local node, unless another volume depends on it or this user may not kill it.
    fn victim(&self, observed: &Observed, node: &str, own: &str) -> Result<Pid> {
        if let Some(occupant) = decide::occupant(observed, node, own) {
            bail!("{node} serves or stores {occupant}");
        }
        ensure!(
            observed.nodes.get(node).is_some_and(|found| found.is_operational() && !found.is_witness()),
            "{node} serves no volumes"
        );
        let pid = workload::data_plane(&self.layout, node)?;
        kill(pid, None::<Signal>).with_context(|| format!("this user may not kill the data plane of {node}"))?;
        Ok(pid)
    }

    async fn kill_under_load(&mut self, target: Target) -> Result<Target> {
        self.begin("kill");
        let client = &self.client.clone();
        let name = &target.volume.clone();
        let observed = observe_occupants(client).await?;
        let refusal = |node: &String| self.victim(&observed, node, name).err().map(|why| format!("{why:#}"));
        let Some(node) = self.local.iter().find(|node| refusal(node).is_none()).cloned() else {
            let why = self.local.iter().find_map(refusal);
            let why = why
                .as_deref()
                .unwrap_or("only a node of plain hosts can be killed, by a check that runs on it without --kubeconfig");
            self.conclude(Outcome::Skipped, why);
            return Ok(target);
        };
        tickets::move_to(client, name, &node).await?;
        let target = self.connect(name, &node).await?;
        workload::wait_healthy(client, name, WAIT_TIMEOUT).await?;
        let load = self.start_load(&target).await?;
        let epoch = workload::epoch(client, name).await?;
        // Only the agent adds volumes to a data plane, and their objects exist first. While it is paused, none can be missed.
        let agent = PausedAgent::of(&self.layout, &node)?;
        let observed = within(SHORT_TIMEOUT, observe_occupants(client)).await?;
        let killed = self.victim(&observed, &node, name).and_then(|pid| Ok(kill(pid, Signal::SIGKILL)?));
        drop(agent);
        if let Err(why) = killed {
            self.conclude(Outcome::Skipped, &format!("{why:#}"));
            return Ok(target);
        }
        self.killed = Some(node.clone());
        let (target, step) = self.stop_load(load, name, epoch).await?;
        self.record(Step { message: format!("killed the data plane of {node}"), ..step });
        Ok(target)
    }

    /// Verifies every replica, because a read reaches only one of them.
    async fn compare_replicas(&mut self, name: &str) -> Result<()> {
        self.begin("compare replicas");
        let id = request_id();
        let request = VerifyRequest { id: id.clone(), bytes_per_second: 0 };
        merge_spec::<Volume>(&self.client, name, json!({ "verify": request })).await?;
        let verify = wait_until(&api::<Volume>(&self.client), name, self.time_limit(), "verified", |found| {
            let integrity = found?.status.as_ref()?.integrity.as_ref()?;
            integrity.verify.clone().filter(|verify| verify.id == id && !verify.is_under_way())
        })
        .await?;
        let damaged = verify.repaired + verify.lost + verify.undecided;
        if damaged > 0 {
            return Err(Mismatch(format!("{} of the replicas is corrupted or unreadable", bytes(damaged))).into());
        }
        ensure!(verify.is_good(), "the verification has failed: {}", verify.message);
        self.conclude(Outcome::Passed, "");
        Ok(())
    }
}
