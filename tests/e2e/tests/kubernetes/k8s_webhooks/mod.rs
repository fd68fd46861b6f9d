//! The binaries on a real kube-apiserver: webhooks and their certificate, the table of manifests (to which the embedded
//! API server must respond identically), conversion, repair while all of Addax is down, upgrade checks and
//! uninstallation.

use std::process::{Child, Command, Stdio};

use addax_apiserver::{Server, ServerConfig};
use e2e::kube::{RealApi, install_definitions};
use e2e::kubectl::Kubectl;
use e2e::objects::{Objects, matches, wait};
use serde_json::{Value, json};

const TABLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/kubernetes/k8s_webhooks/manifests.txt");
const SECRET: &str = "secrets/addax-webhook";
const WEBHOOK: &str = "127.0.0.1:19443";

/// A real API server with everything in `deploy/`, and the processes of the node `n.example`.
struct Site {
    programs: Vec<Child>,
    objects: Objects,
    kubectl: Kubectl,
    api: RealApi,
    directory: tempfile::TempDir,
    _turn: std::fs::File,
}

impl Site {
    fn install() -> Self {
        let _turn = e2e::cluster::turn().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let mut api = tokio::runtime::Runtime::new().unwrap().block_on(RealApi::start()).unwrap();
        let objects = Objects::of(&api.kubeconfig()).unwrap();
        let kubectl = Kubectl::new(&api.kubeconfig()).unwrap();
        objects.runtime.block_on(install_definitions(&objects.client)).unwrap();
        api.start_controllers().unwrap();
        // Services are not routed here.
        let by_url = |text: String, path| {
            let service = format!("service: {{ name: addax-webhook, namespace: addax-system, path: /{path} }}");
            text.replace(&service, &format!("url: https://{WEBHOOK}/{path}"))
        };
        let webhooks = ["mutate", "validate"]
            .into_iter()
            .fold(include_str!("../../../../../deploy/webhooks.yaml").to_owned(), by_url);
        kubectl.run(&["apply", "-f", "-"], &webhooks).unwrap();
        let url = format!("https://{WEBHOOK}/convert");
        objects.edit(
            "crds/recurringjobs.addax.io",
            json!({"conversion": {"webhook": {"clientConfig": {"service": null, "url": url}}}}),
        );
        let tls = control_sim::pki::certificates().unwrap();
        for (name, text) in [("ca.crt", tls.ca_pem), ("tls.crt", tls.cert_pem), ("tls.key", tls.key_pem)] {
            std::fs::write(directory.path().join(name), text).unwrap();
        }
        Self { programs: Vec::new(), objects, kubectl, api, directory, _turn }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(e2e::programs::program("addax").unwrap());
        command
            .current_dir(&self.directory)
            .args(["--dir", ".", "--kubeconfig"])
            .arg(self.api.kubeconfig())
            .args(line.split(' '));
        command
    }

    fn cli(&self, line: &str) -> Result<String, String> {
        let output = self.command(line).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    fn start(&mut self, line: &str) {
        self.programs.push(self.command(line).stderr(Stdio::null()).spawn().unwrap());
    }

    fn start_webhooks(&mut self) {
        self.start(&format!(
            "cluster-controller --listen 127.0.0.1:17452 --webhook {WEBHOOK} --webhook-name 127.0.0.1"
        ));
        self.until_called();
    }

    /// Whether all three webhooks are called.
    fn is_called(&self) -> bool {
        let post = |path: &str, spec| self.objects.send("POST", &format!("{path}?dryRun=All"), json!({ "spec": spec }));
        post("settings/x", json!({})).is_err()
            && post("snapshots/x", json!({"volume": "v"})).unwrap()["metadata"]["labels"].is_object()
            && post("previews/x", json!({"task": "snapshot-cleanup", "when": {"cron": "@daily"}})).is_ok()
    }

    fn until_called(&self) {
        wait(|| self.is_called(), |is_called| *is_called);
    }

    fn kill(&mut self) {
        for mut child in self.programs.drain(..) {
            let _ = (child.kill(), child.wait());
        }
        // A data plane outlives its agent.
        let known =
            std::fs::read(self.directory.path().join("nodes/n.example/agent/data-plane.pid")).unwrap_or_default();
        if let Some(pid) = serde_json::from_slice::<Value>(&known).unwrap_or_default()["pid"].as_i64() {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid as i32), nix::sys::signal::SIGKILL);
        }
    }

    fn kubectl(&self, line: &str) -> String {
        self.kubectl.run(&["-n", "addax-system"].into_iter().chain(line.split(' ')).collect::<Vec<_>>(), "").unwrap()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The reason why a server rejects a line of the table, without the name of the rejecting component.
fn refusal(server: &Objects, line: &str) -> Option<String> {
    const UNCHECKED: &str = ", <nil>: Invalid value: null: some validation rules were not checked because the object was invalid; \
        correct the existing errors to complete validation]";
    let mut parts = line.splitn(3, ' ');
    let method = parts.next().unwrap();
    let path = parts.next().unwrap();
    let path = format!("{path}{}fieldValidation=Strict", if path.contains('?') { '&' } else { '?' });
    let (_, message) = server
        .send(method, &path, parts.next().map_or(Value::Null, |body| serde_saphyr::from_str(body).unwrap()))
        .err()?;
    let message = message
        .split_once(" is invalid: ")
        .or(message.split_once(" denied the request: "))
        .map_or(&*message, |(_, why)| why);
    Some(message.strip_suffix(UNCHECKED).map_or(message, |one| &one[1..]).trim_start_matches("<nil>: ").to_owned())
}

fn the_table_holds(real: &Objects, embedded: &Objects) {
    let table = std::fs::read_to_string(TABLE).unwrap();
    let mut answered = Vec::new();
    for line in table.lines().filter(|line| !line.starts_with(' ')) {
        answered.push(line.to_owned());
        if line.starts_with(char::is_uppercase) {
            let real = refusal(real, line);
            let embedded = refusal(embedded, line);
            assert_eq!(real.is_some(), embedded.is_some(), "{line}: {real:?} {embedded:?}");
            answered.extend(real.iter().map(|why| format!("    {why}")));
            answered.extend(embedded.iter().filter(|_| embedded != real).map(|why| format!("    embedded: {why}")));
        }
    }
    if std::env::var_os("ADDAX_RECORD").is_some() {
        return std::fs::write(TABLE, answered.join("\n") + "\n").unwrap();
    }
    table.lines().zip(&answered).for_each(|(wanted, found)| assert_eq!(found, wanted));
    assert_eq!(table.lines().count(), answered.len());
}

fn objects_are_completed_and_converted(server: &Objects) {
    assert_eq!(server.get("volumes/clone")["spec"]["size"], 1 << 30);
    assert_eq!(server.get("snapshots/s")["metadata"]["labels"]["addax.io/volume"], "v");
    assert!(matches(
        &server.get("recurringjobs/p")["spec"],
        &json!({"schedule": "@daily", "timeZone": "UTC", "retain": 2})
    ));
    let before = server.patch("recurringjobs/j/status", json!({"status": {"run": 3}}));
    let mut preview = server.get("previews/j");
    assert_eq!(preview["spec"]["when"], json!({"cron": "0 3 * * *", "timeZone": "Europe/Vienna"}));
    assert_eq!(preview["spec"]["retention"], json!({"count": 7, "seconds": 86400}));
    preview["metadata"]["labels"] = json!({"went": "round"});
    server.send("PUT", "previews/j", preview).unwrap();
    let after = server.until("recurringjobs/j", json!({"metadata": {"labels": {"went": "round"}}}));
    assert_eq!((&after["spec"], &after["status"]), (&before["spec"], &before["status"]));
}

fn the_certificate_rotates_without_a_gap(site: &Site) {
    let trusted = || site.objects.get("validators/addax-webhook")["webhooks"][0]["clientConfig"]["caBundle"].take();
    // After three rotations, nothing of the first Secret remains.
    for _ in 0..3 {
        let before = trusted();
        let next = site.objects.patch(SECRET, json!({"stringData": {"rotate-at": jiff::Timestamp::now()}}))["data"]["next.crt"].take();
        wait(trusted, |now| {
            assert!(site.is_called());
            *now != before
        });
        assert!(site.is_called() && site.objects.get(SECRET)["data"]["tls.crt"] == next);
    }
    let before = trusted();
    site.objects.delete(SECRET);
    wait(trusted, |now| *now != before);
    site.until_called();
}

#[test]
#[ignore = "needs Go"]
fn webhooks_decide_as_the_table_says_and_kubectl_needs_none_of_them() {
    let mut site = Site::install();
    site.start_webhooks();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let config = ServerConfig {
        crds: addax_api::crds(),
        hooks: addax_standalone::control_plane::admission::hooks(),
        ..ServerConfig::default()
    };
    let server = runtime.block_on(Server::start(config)).unwrap();
    let embedded =
        Objects::new(runtime, kube::Config::new(format!("http://{}", server.address()).parse().unwrap())).unwrap();
    the_table_holds(&site.objects, &embedded);
    [&site.objects, &embedded].into_iter().for_each(objects_are_completed_and_converted);
    let _flood = e2e::flood::tcp(WEBHOOK).unwrap();
    the_certificate_rotates_without_a_gap(&site);

    // Everything of Addax is down. These are the commands of docs/limits/volumes.md.
    site.kill();
    assert!(site.kubectl("get addax").contains("recurringjob.addax.io/p"));
    site.kubectl(r#"patch volume v --type merge -p {"spec":{"numberOfReplicas":2}}"#);
    site.kubectl(r#"patch recurringjob p --type merge -p {"spec":{"suspend":true}}"#);
    site.kubectl("delete addax --all --wait=false");
    for object in site.kubectl("get addax -o name").lines() {
        site.kubectl(&format!(r#"patch {object} --type merge -p {{"metadata":{{"finalizers":null}}}}"#));
    }
    site.kubectl("delete -f ../../deploy/webhooks.yaml -f ../../deploy/crds --timeout=90s");
    site.kubectl("delete namespace addax-system --timeout=90s");
    site.objects.count("crds", json!({}), 0);
}

#[test]
#[ignore = "needs Go"]
fn a_node_serves_on_a_real_api_server_is_checked_for_an_upgrade_and_uninstalled() {
    let mut site = Site::install();
    site.start_webhooks();
    for role in ["agent", "manager --metrics off"] {
        site.start(&format!("{role} --node n.example --address 127.0.0.1:19450 --data-port 19460 --tls-dir ."));
    }
    let objects = &site.objects;
    let disk = site.directory.path().join("disk");
    objects.create("kubenodes/n.example", json!({}));
    objects.until("budgets/addax-agent-n.example", json!({}));
    objects.edit("nodes/n.example", json!({"disks": {"d": {"path": disk, "size": 1_073_741_824, "create": true}}}));
    objects.create("volumes/v", json!({"spec": {"size": 16_777_216, "numberOfReplicas": 1}}));
    objects.status("volumes/v", json!({"state": "detached"}));
    site.cli("volume attach v --node n.example --host-nqn nqn.2014-08.org.example:h").unwrap();
    site.cli("snapshot create v").unwrap();

    site.cli("support-bundle --file b.tar.gz").unwrap();
    let bundle = Command::new("tar").current_dir(&site.directory).args(["-xzOf", "b.tar.gz"]).output().unwrap().stdout;
    let bundle = String::from_utf8(bundle).unwrap();
    assert!(bundle.contains("live_regions") && bundle.contains(r#""missing": {}"#) && !bundle.contains("tls.key"));

    site.cli("pre-upgrade").unwrap();
    site.cli("post-upgrade").unwrap();
    // A node that runs a later release is lost while it holds a replica.
    objects.create("nodes/lost", json!({"spec": {}}));
    objects.patch("nodes/lost/status", json!({"status": {"version": "9.0.0"}}));
    let spec = json!({"volumeName": "v", "nodeID": "lost", "diskID": "d", "size": 16_777_216});
    let owners = objects.list("replicas", &json!({}))[0]["metadata"]["ownerReferences"].take();
    let metadata = json!({"finalizers": ["addax.io"], "ownerReferences": owners});
    objects.create("replicas/v-r-lost", json!({"metadata": metadata, "spec": spec}));
    for verb in ["pre-upgrade", "post-upgrade --timeout 0"] {
        assert!(site.cli(verb).unwrap_err().contains("FAILED: manager of lost (9.0.0)"));
    }

    assert!(site.cli("uninstall --force").unwrap_err().contains("--delete-all-data"));
    assert!(site.cli("uninstall --delete-all-data").unwrap_err().contains("attached: v"));
    let left = site.cli("uninstall --delete-all-data --force --timeout 15").unwrap();
    assert!(left.contains("v-r-lost") && !left.contains("n.example"), "{left}");
    ["crds", "validators", "budgets"].iter().for_each(|kind| objects.count(kind, json!({}), 0));
    site.cli("uninstall --delete-all-data").unwrap();
    site.kill();
    assert!(e2e::disk_image::lvols(&disk).unwrap().is_empty());
}
