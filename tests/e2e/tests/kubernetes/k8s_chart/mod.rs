//! The chart on a real kube-apiserver that enforces RBAC. There is no kubelet (`guest::kubelet` has one), so
//! the test itself starts the processes of two nodes, with the arguments and service accounts from the chart.

mod permissions;
mod rollout;
mod system_restore;
mod trash;

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use addax_credentials::client::ControllerClient;
use addax_credentials::host_keys::KeySource;
use addax_credentials::tls::{TlsFiles, channel};
use addax_proto::engine_v1 as pb;
use e2e::helm::{ROOT, helm};
use e2e::kube::RealApi;
use e2e::kubectl::Kubectl;
use e2e::objects::{Objects, wait};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

const EVERYTHING: &str = "-f tests/e2e/tests/kubernetes/k8s_chart/everything.yaml";
/// Node names and addresses that no other test uses.
const NODES: [(&str, &str); 2] = [("a", "127.0.9.1"), ("b", "127.0.9.2")];
/// Values for a test machine that may have a nearly full disk and busy CPUs.
const TOLERANT: &str =
    "firstDiskSize=1GiB,settings.storage-minimal-available-percentage=0,settings.node-lease-duration-seconds=60";
const SECRET: &str = "secrets/addax-node";
const HOST: &str = "nqn.2026-11.io.addax:host:test";

#[test]
#[ignore = "needs Go"]
fn the_chart_is_sound_and_bad_values_are_named() {
    for values in ["", EVERYTHING] {
        helm(None, &format!("lint --strict ./deploy {values}")).unwrap();
    }
    for (option, words) in [
        ("--set agent.memoryMib=64", "memoryMib"),
        ("--set ports.data=65000", "/ports/data"),
        ("--set stateDir=var", "/stateDir"),
        ("--set csi.frontend=iscsi", "/csi/frontend"),
        ("--set firstDiskSize=20GB", "/firstDiskSize"),
        ("-n storage", "'storage' must be 'addax-system'"),
    ] {
        let error = helm(None, &format!("template addax ./deploy {option}")).unwrap_err().to_string();
        assert!(error.split_once('\n').unwrap().1.contains(words), "{error}");
    }
    let chart = helm(None, "show chart ./deploy").unwrap();
    assert!(chart.contains(concat!("appVersion: ", env!("CARGO_PKG_VERSION"))), "{chart}");
}

#[test]
#[ignore = "needs Go"]
fn an_installation_fails_if_pod_security_would_reject_the_agents() {
    let site = Site::begin();
    site.kubectl("create serviceaccount default");
    let check = site.helm("template addax ./deploy -s templates/pod-security.yaml");
    let create_check = || site.kubectl.run(&["create", "--dry-run=server", "-f", "-"], &check);
    create_check().unwrap();
    site.kubectl("label --overwrite namespace addax-system pod-security.kubernetes.io/enforce=baseline");
    let error = wait(create_check, Result::is_err).unwrap_err().to_string();
    assert!(error.contains("needs-pod-security-level-privileged") && error.contains("violates PodSecurity"), "{error}");
    let error = helm(Some(&site.api.kubeconfig()), "install addax ./deploy").unwrap_err().to_string();
    assert!(error.contains("level 'baseline'") && error.contains("enforce=privileged"), "{error}");
    site.helm("install addax ./deploy --set podSecurityCheck=false");
}

#[test]
#[ignore = "needs Go"]
fn network_policies_allow_the_former_port_of_an_agent() {
    let site = Site::begin();
    site.helm("install addax ./deploy --set ports.agent=7460");
    let container = json!({"name": "agent", "image": "none", "readinessProbe": {"tcpSocket": {"port": 7460}}});
    site.objects
        .create("pods/agent", json!({"spec": {"serviceAccountName": "addax-agent", "containers": [container]}}));
    site.helm("upgrade addax ./deploy --set ports.agent=7470");
    let ports = site.kubectl("get networkpolicy/addax-manager -o jsonpath={.spec.egress[0].ports[*].port}");
    assert_eq!(ports.trim(), "7450 7460 7470");
}

#[test]
#[ignore = "needs Go"]
fn status_reports_missing_definitions_and_a_deleted_namespace() {
    let site = Site::begin();
    let status = || {
        let mut command = Command::new(e2e::programs::program("addax").unwrap());
        let output = command.arg("--kubeconfig").arg(site.api.kubeconfig()).arg("status").output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    wait(status, |text| text.contains("Critical: The CustomResourceDefinition nodes.addax.io is missing"));
    site.helm("install addax ./deploy");
    site.kubectl("delete namespace addax-system --wait=false");
    wait(status, |text| text.contains("Critical: The namespace addax-system is missing or being deleted"));
}

#[test]
#[ignore = "needs Go"]
fn an_upgrade_is_refused_until_the_crds_are_applied() {
    let site = Site::begin();
    site.helm("install addax ./deploy");
    let path = "crds/volumes.addax.io";
    let mut versions = site.objects.get(path)["spec"]["versions"].take();
    let status = &mut versions[0]["schema"]["openAPIV3Schema"]["properties"]["status"];
    status["properties"].as_object_mut().unwrap().remove("trash").unwrap();
    site.objects.patch(path, json!({"spec": {"versions": versions}}));
    let error = helm(Some(&site.api.kubeconfig()), "upgrade addax ./deploy").unwrap_err().to_string();
    assert!(error.contains("Volume.status.trash"), "{error}");
    site.kubectl(&format!("apply --server-side --force-conflicts -f {ROOT}/deploy/crds"));
    site.helm("upgrade addax ./deploy");
}

/// No pod runs, so the webhooks are unavailable.
#[test]
#[ignore = "needs Go"]
fn declared_jobs_follow_the_values_and_do_not_block_the_uninstallation() {
    let site = Site::begin();
    let job = |name| format!("--set recurringJobs.{name}.task=filesystem-trim,recurringJobs.{name}.schedule=@daily");
    let options = "--set podSecurityCheck=false,backupTargets.default.url=s3://b@r/";
    site.helm(&format!("install addax ./deploy {options} {}", job("first")));
    site.helm(&format!("upgrade addax ./deploy {options} {}", job("second")));
    assert_eq!(site.kubectl("get recurringjobs -o jsonpath={.items[*].metadata.name}").trim(), "second");
    site.kubectl("delete crd recurringjobs.addax.io backuptargets.addax.io");
    site.helm("uninstall addax");
}

struct Site {
    programs: Vec<Child>,
    objects: Objects,
    kubectl: Kubectl,
    api: RealApi,
    directory: tempfile::TempDir,
}

impl Site {
    fn begin() -> Self {
        let api = tokio::runtime::Runtime::new().unwrap().block_on(RealApi::start_strict(None)).unwrap();
        let objects = Objects::of(&api.kubeconfig()).unwrap();
        let kubectl = Kubectl::new(&api.kubeconfig()).unwrap();
        let site = Self { programs: Vec::new(), objects, kubectl, api, directory: tempfile::tempdir().unwrap() };
        site.kubectl("apply -f ../../deploy/namespace.yaml");
        site
    }

    fn kubectl(&self, line: &str) -> String {
        self.kubectl.run(&["-n", "addax-system"].into_iter().chain(line.split(' ')).collect::<Vec<_>>(), "").unwrap()
    }

    fn helm(&self, line: &str) -> String {
        helm(Some(&self.api.kubeconfig()), line).unwrap()
    }

    fn cli(&self, line: &str) -> String {
        let mut command = Command::new(e2e::programs::program("addax").unwrap());
        let output = command.arg("--kubeconfig").arg(self.api.kubeconfig()).args(line.split(' ')).output().unwrap();
        assert!(output.status.success(), "addax {line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The directory that represents the root of a node's file system.
    fn root(&self, node: &str) -> PathBuf {
        self.directory.path().join(node)
    }

    fn log(&self, node: &str, role: &str) -> String {
        fs::read_to_string(self.root(node).join(role)).unwrap()
    }

    /// Creates the tokens of a role's pod on a node, as a kubelet would. Returns the path of a kubeconfig.
    fn credentials(&self, node: &str, role: &str) -> PathBuf {
        let root = self.root(node);
        let pod = format!("{role}-{node}");
        if self.objects.get(&format!("pods/{pod}")).is_null() {
            // A drain ignores the pods of a DaemonSet.
            let uid = self.kubectl("get daemonset/addax-agent -o jsonpath={.metadata.uid}");
            let owner = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "addax-agent", "uid": uid, "controller": true});
            let spec = json!({
                "nodeName": node, "serviceAccountName": format!("addax-{role}"), "terminationGracePeriodSeconds": 0,
                "containers": [{"name": "main", "image": "none"}],
            });
            self.objects
                .create(&format!("pods/{pod}"), json!({"metadata": {"ownerReferences": [owner]}, "spec": spec}));
        }
        let create = format!("create token addax-{role} --bound-object-kind Pod --bound-object-name {pod}");
        let kubeconfig = root.join(format!("{role}.kubeconfig"));
        fs::create_dir_all(&root).unwrap();
        fs::write(root.join(format!("{role}.token")), self.kubectl(&format!("{create} --audience addax.io"))).unwrap();
        fs::write(&kubeconfig, self.api.kubeconfig_text(self.kubectl(&create).trim())).unwrap();
        kubeconfig
    }

    /// Starts the first container of a workload as a kubelet would, without the container.
    fn start(&mut self, (node, address): (&str, &str), kind: &str, role: &str) -> u32 {
        let workload: Value = serde_json::from_str(&self.kubectl(&format!("get {kind}/addax-{role} -o json"))).unwrap();
        let pod = &workload["spec"]["template"]["spec"];
        let root = self.root(node);
        let kubeconfig = self.credentials(node, role);
        let token = root.join(format!("{role}.token"));
        let args = pod["containers"][0]["args"].as_array().unwrap().iter().map(|arg| {
            let arg = arg.as_str().unwrap().replace("-dir=/", &format!("-dir={}/", root.display()));
            let arg = arg.replace("/etc/addax/token/token", token.to_str().unwrap());
            let arg = arg.replace("unix:///csi/", &format!("unix://{}/", root.display()));
            arg.replace("$(NODE_NAME)", node).replace("$(HOST_IP)", address).replace("$(POD_IP)", address)
        });
        let mut command = Command::new(e2e::programs::program("addax").unwrap());
        command.args(args).env("ADDAX_KUBECONFIG", kubeconfig).env("ADDAX_LOG", "info").process_group(0);
        self.programs.push(command.stderr(File::create(root.join(role)).unwrap()).spawn().unwrap());
        self.programs.last().unwrap().id()
    }

    /// Starts the manager and the agent of a node. Returns the ID of the first process of the agent's container.
    fn start_node(&mut self, node: (&str, &str)) -> u32 {
        self.start(node, "daemonset", "manager");
        self.start(node, "daemonset", "agent")
    }

    fn data_plane(&self, node: &str) -> Option<Pid> {
        let known = fs::read(self.root(node).join(format!("var/lib/addax/nodes/{node}/agent/data-plane.pid"))).ok()?;
        Some(Pid::from_raw(serde_json::from_slice::<Value>(&known).ok()?["pid"].as_i64()? as i32))
    }

    /// Opens the volume on a node, which requires the other node's agent, and closes it again.
    fn serves(&self, node: &str) {
        self.cli(&format!("volume attach vol --node {node} --host-nqn {HOST}"));
        self.objects.status("volumes/vol", json!({"state": "attached", "robustness": "healthy"}));
        self.cli("volume detach vol");
    }

    /// All objects with "addax" in their kind, namespace or name. Events expire by themselves.
    fn ours(&self) -> Vec<String> {
        let kinds = self.kubectl("api-resources --verbs=list,delete -o name");
        let kinds: Vec<&str> = kinds.lines().filter(|kind| !kind.starts_with("events")).collect();
        let columns = "custom-columns=API:.apiVersion,KIND:.kind,SPACE:.metadata.namespace,NAME:.metadata.name";
        // A kind may be removed between the two requests.
        let all = self.kubectl.run(&["get", &kinds.join(","), "-A", "-o", columns], "");
        let all = all.unwrap_or_else(|error| format!("addax: {error}"));
        all.lines().filter(|line| line.contains("addax")).map(str::to_owned).collect()
    }

    fn stop(&mut self) {
        for mut child in self.programs.drain(..) {
            let _ = (kill(Pid::from_raw(-(child.id() as i32)), Signal::SIGKILL), child.wait());
        }
        for pid in NODES.iter().filter_map(|(node, _)| self.data_plane(node)) {
            let _ = kill(pid, Signal::SIGKILL);
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if !self.programs.is_empty() {
            self.stop();
        }
        if std::thread::panicking() {
            let roles = ["cluster-controller", "csi-controller", "csi-provisioner", "agent", "manager"];
            for (node, role) in NODES.iter().flat_map(|(node, _)| roles.map(|role| (node, role))) {
                eprintln!(
                    "--- {role} of {node}\n{}",
                    fs::read_to_string(self.root(node).join(role)).unwrap_or_default()
                );
            }
            eprintln!("refused: {:#?}", self.api.refusals());
        }
    }
}

/// The server accepts everything that the chart can render, and the examples. It knows other projects' kinds only by
/// name.
fn dry_runs(site: &Site) {
    for (group, kind, plural, scope) in [
        ("monitoring.coreos.com", "ServiceMonitor", "servicemonitors", "Namespaced"),
        ("monitoring.coreos.com", "PrometheusRule", "prometheusrules", "Namespaced"),
        ("snapshot.storage.k8s.io", "VolumeSnapshot", "volumesnapshots", "Namespaced"),
        ("snapshot.storage.k8s.io", "VolumeSnapshotClass", "volumesnapshotclasses", "Cluster"),
        ("cbt.storage.k8s.io", "SnapshotMetadataService", "snapshotmetadataservices", "Cluster"),
    ] {
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let version = if group.starts_with("cbt") { "v1beta1" } else { "v1" };
        let versions = json!([{"name": version, "served": true, "storage": true, "schema": schema}]);
        let spec =
            json!({"group": group, "names": {"kind": kind, "plural": plural}, "scope": scope, "versions": versions});
        let metadata = json!({"annotations": {"api-approved.kubernetes.io": "unapproved, a stand-in"}});
        site.objects.create(&format!("crds/{plural}.{group}"), json!({"metadata": metadata, "spec": spec}));
    }
    // The chart can render objects of these kinds, and Helm has not installed the CRDs yet.
    site.kubectl(&format!("create -f {ROOT}/deploy/crds/backuptargets.yaml -f {ROOT}/deploy/crds/recurringjobs.yaml"));
    site.kubectl("create serviceaccount default");
    let everything = site.helm(&format!("template addax ./deploy {EVERYTHING} -a snapshot.storage.k8s.io/v1"));
    let apply = "apply -n addax-system --server-side --dry-run=server --validate=strict --warnings-as-errors";
    let line = format!("{apply} -f - -f {ROOT}/deploy/examples -f {ROOT}/deploy/manifests.yaml");
    // New kinds are served shortly after their creation.
    wait(|| site.kubectl.run(&line.split(' ').collect::<Vec<_>>(), &everything), Result::is_ok).unwrap();

    // With the restricted Pod Security level, the server warns about each workload that violates it.
    site.kubectl("label namespace addax-system pod-security.kubernetes.io/warn=restricted");
    let is_restricted = |file| {
        let part = site.helm(&format!("template addax ./deploy {EVERYTHING} -s templates/{file}.yaml"));
        site.kubectl.run(&format!("{apply} -f -").split(' ').collect::<Vec<_>>(), &part).is_ok()
    };
    wait(|| is_restricted("agent"), |is_it| !is_it);
    assert_eq!(
        ["manager", "cluster-controller", "csi-controller", "csi-node"].map(is_restricted),
        [true, true, true, false]
    );
    site.kubectl("label namespace addax-system pod-security.kubernetes.io/warn-");
}

/// With all credentials of a node, a caller gets neither the keys of another node nor an undeclared path on any host.
fn credentials_are_limited(site: &Site) {
    site.cli(&format!("volume attach vol --node a --host-nqn {HOST}"));
    let tickets = site.objects.get("volumeattachments/vol")["spec"]["tickets"].take();
    let secret = tickets["cli"]["parameters"]["hostSecrets"][HOST].as_str().unwrap();
    let may_read = |node: &str, token: &str, name: &str| {
        let controller = ControllerClient::new(site.objects.client.clone(), site.root(node).join(token), None);
        site.objects.runtime.block_on(KeySource::Controller(controller).get(name, "vol", None)).is_ok()
    };
    site.cli(&format!("host-secret export {secret} --to {}", site.root("admin").display()));
    let exported = site.root("admin").join(format!("{secret}.dhchapKey"));
    fs::rename(exported, site.root("admin").join("host.key")).unwrap();
    site.credentials("b", "csi-node");
    fs::write(site.root("a").join("unbound"), site.kubectl("create token addax-manager --audience addax.io")).unwrap();
    fs::write(site.root("a").join("for-api"), site.kubectl("create token addax-csi-controller")).unwrap();
    assert!(may_read("a", "manager.token", secret) && may_read("b", "csi-node.token", "addax-csi-b"));
    assert!(may_read("b", "csi-node.token", "addax-psk-b"));
    for (node, token, name) in [
        ("b", "manager.token", secret),
        ("b", "csi-node.token", "addax-csi-a"),
        ("a", "manager.token", "addax-csi-b"),
        ("b", "csi-node.token", "addax-psk-a"),
        ("a", "manager.token", "addax-psk-b"),
        ("a", "manager.token", "addax-node"),
        ("a", "agent.token", secret),
        ("a", "unbound", secret),
        ("a", "for-api", secret),
    ] {
        assert!(!may_read(node, token, name), "{token} of node {node} can read {name}");
    }
    for (node, code) in [("b", tonic::Code::PermissionDenied), ("a", tonic::Code::FailedPrecondition)] {
        site.objects.runtime.block_on(async {
            let files = TlsFiles::issued(&site.root(node).join("etc/addax/tls"));
            let agent = channel(&format!("{}:7450", NODES[0].1), Some(&files), Duration::from_secs(60)).unwrap();
            let name = "disk-1".to_owned();
            let path = site.root("a").join("undeclared").display().to_string();
            let image = pb::PutImageRequest { name: name.clone(), binary: path.clone(), sha256: "a".repeat(64) };
            let disk = pb::PutDiskRequest { name, path, size_bytes: 1 << 30, create: true, ..Default::default() };
            let disk = pb::disks_client::DisksClient::new(agent.clone()).put_disk(disk).await.unwrap_err();
            let image = pb::data_planes_client::DataPlanesClient::new(agent).put_image(image).await.unwrap_err();
            assert_eq!([disk.code(), image.code()], [code; 2], "{disk:?} {image:?}");
        });
    }
}

/// An attached volume serves its host again after all nodes have restarted without the cluster controller.
///
/// Returns the ID of the first process of the second agent's container.
fn recovery_without_the_cluster_controller(site: &mut Site) -> u32 {
    let epoch = |site: &Site| site.objects.get("volumes/vol")["status"]["config"]["epoch"].as_u64();
    let before = epoch(site);
    site.stop();
    for (node, _) in NODES {
        // A new manager would otherwise wait for the lease of the killed one to expire.
        site.objects.delete(&format!("leases/{node}"));
    }
    let [_, keeper] = NODES.map(|node| site.start_node(node));
    wait(|| epoch(site), |now| *now > before);
    let line = format!(
        "run --target {}:4420 --nqn nqn.2026-11.io.addax:volume:vol --host-nqn {HOST} --size 4k -q",
        NODES[0].1
    );
    let line = format!("{line} --dhchap-secret-file {}", site.root("admin").join("host.key").display());
    let mut perf = Command::new(e2e::programs::program("addax-perf").unwrap());
    let perf = std::cell::RefCell::new(perf.args(line.split(' ')));
    wait(|| perf.borrow_mut().output().unwrap(), |output| output.status.success());
    site.objects.status("volumes/vol", json!({"state": "attached", "robustness": "healthy"}));
    keeper
}

/// Nodes renew their certificates after a rotation of the CA, while every port is flooded. No data plane restarts.
fn rotation(site: &Site) {
    let _floods = [7450, 7452, 9808].map(|port| e2e::flood::tcp(&format!("{}:{port}", NODES[0].1)).unwrap());
    let before = site.objects.get(SECRET)["data"].take();
    let planes = NODES.map(|(node, _)| site.data_plane(node));
    let top =
        format!("top -n 1 --interval 1 --metrics-ca {}", site.root("a").join("etc/addax/metrics/ca.crt").display());
    assert!(site.cli(&top).contains("\nvol "), "metrics are not served over TLS");
    site.cli("volume detach vol");
    site.objects.patch(SECRET, json!({"stringData": {"rotate-at": jiff::Timestamp::now().to_string()}}));
    site.objects.until(SECRET, json!({"data": {"tls.crt": before["next.crt"]}}));
    for (node, _) in NODES {
        for (role, words) in [("agent", "the agent is up"), ("manager", "acquired the lease of this node")] {
            wait(
                || site.log(node, role),
                |log| log.split_once("were replaced").is_some_and(|(_, since)| since.contains(words)),
            );
        }
    }
    site.serves("a");
    site.serves("b");
    assert_eq!(NODES.map(|(node, _)| site.data_plane(node)), planes);
}

/// The container's first process restarts a crashed agent, which reconnects to its data plane.
fn agent_crash(site: &Site, keeper: u32) {
    let child = || {
        let is_child = |pid: &i32| {
            fs::read_to_string(format!("/proc/{pid}/status"))
                .is_ok_and(|text| text.contains(&format!("\nPPid:\t{keeper}\n")))
        };
        fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .find(is_child)
    };
    let agent = child().unwrap();
    let plane = site.data_plane("b");
    kill(Pid::from_raw(agent), Signal::SIGKILL).unwrap();
    wait(child, |now| now.is_some_and(|now| now != agent));
    site.serves("b");
    assert_eq!(site.data_plane("b"), plane);
}

/// A PodDisruptionBudget's guard pod exists, is recreated, and cannot be evicted until its node can be drained.
fn drain(site: &Site) {
    let guard = "pods/addax-guard-b";
    let ready = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    let first = site.objects.until(guard, json!({"spec": {"nodeName": "b"}}));
    assert_eq!(first["metadata"]["ownerReferences"][0]["kind"], "PodTemplate");
    assert!(first["spec"]["tolerations"].as_array().unwrap().iter().all(|one| one["effect"] == "NoExecute"));
    assert_eq!(first["spec"]["containers"][0]["resources"]["requests"], json!({"cpu": "0", "memory": "0"}));
    site.objects.patch(&format!("{guard}/status"), json!({"status": {"phase": "Failed"}}));
    wait(
        || site.objects.get(guard)["metadata"]["uid"].take(),
        |uid| uid.is_string() && *uid != first["metadata"]["uid"],
    );
    site.objects.patch(&format!("{guard}/status"), json!({ "status": ready }));
    site.objects.status("budgets/addax-agent-b", json!({"currentHealthy": 1}));
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "addax-guard-b"}});
    assert_eq!(site.objects.send("POST", &format!("{guard}/eviction"), eviction).unwrap_err().0, 429);
    site.kubectl("drain b --ignore-daemonsets --timeout=120s");
    site.objects.until(guard, Value::Null);
    site.kubectl("uncordon b");
}

#[test]
#[ignore = "needs Go"]
fn it_is_installed_serves_with_its_own_rights_and_leaves_nothing() {
    let mut site = Site::begin();
    dry_runs(&site);
    site.helm(&format!("install addax ./deploy --set {TOLERANT},monitoring.tlsSecret=metrics"));
    site.api
        .start_these_controllers(
            "garbagecollector,namespace,disruption,persistentvolume-binder,pv-protection,pvc-protection",
        )
        .unwrap();
    let metrics = control_sim::pki::certificates().unwrap();
    for node in NODES {
        site.objects.create(&format!("kubenodes/{}", node.0), json!({}));
        let directory = site.root(node.0).join("etc/addax/metrics");
        fs::create_dir_all(&directory).unwrap();
        for (name, text) in [("ca.crt", &metrics.ca_pem), ("tls.crt", &metrics.cert_pem), ("tls.key", &metrics.key_pem)]
        {
            fs::write(directory.join(name), text).unwrap();
        }
        site.start_node(node);
    }
    site.start(NODES[0], "deployment", "cluster-controller");
    for (node, _) in NODES {
        site.kubectl(&format!("wait --for=create --timeout=120s nodes.addax.io/{node}"));
    }
    site.kubectl("wait --for=condition=Schedulable --timeout=120s nodes.addax.io --all");
    site.cli("volume create vol --size 64MiB --replicas 2");
    site.cli("snapshot create vol --name s --no-wait");
    site.serves("a");
    site.cli(&format!("support-bundle --file {}", site.directory.path().join("bundle.tar.gz").display()));
    system_restore::restores_a_bound_claim(&site);
    credentials_are_limited(&site);
    let keeper = recovery_without_the_cluster_controller(&mut site);
    site.start(NODES[0], "deployment", "cluster-controller");
    wait(|| std::net::TcpStream::connect((NODES[0].1, 7452)), Result::is_ok).unwrap();
    rotation(&site);
    agent_crash(&site, keeper);
    drain(&site);

    let secret = site.objects.get(SECRET)["data"].take();
    site.helm("upgrade addax ./deploy --reuse-values --set log.format=json");
    assert_eq!(site.objects.get(SECRET)["data"], secret, "an upgrade has touched the keys");
    assert!(site.objects.get("validators/addax-webhook")["webhooks"][0]["clientConfig"]["caBundle"].is_string());
    assert_eq!(site.api.refusals().unwrap(), Vec::<String>::new());
    assert!(site.ours().len() > 60, "{:#?}", site.ours());

    site.cli("uninstall --delete-all-data");
    site.stop();
    site.helm("uninstall addax");
    site.kubectl("delete -f ../../deploy/namespace.yaml --timeout=120s");
    wait(|| site.ours(), Vec::is_empty);
}
