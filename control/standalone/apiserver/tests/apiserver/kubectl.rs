//! The server as plain `kubectl` sees it.

use std::{
    path::Path,
    process::{Output, Stdio},
    sync::atomic::{AtomicI64, Ordering},
    time::Duration,
};

use crate::common::{config, gadget, gadgets, start};
use addax_apiserver::{Server, ServerConfig, TlsConfig, clock::Clock};
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::Command,
};

const MANIFEST: &str = "apiVersion: test.example/v1\nkind: Gadget\nmetadata:\n  name: a\nspec:\n  size: 4\n";

struct Kubectl {
    home: tempfile::TempDir,
    arguments: Vec<String>,
}

impl Kubectl {
    fn new(server: &Server) -> Self {
        Self::with_arguments(vec![format!("--server=http://{}", server.address())])
    }

    fn with_arguments(arguments: Vec<String>) -> Self {
        Self { home: tempfile::tempdir().unwrap(), arguments }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("kubectl");
        command.args(&self.arguments).arg("--request-timeout=20s").args(arguments);
        command.env("HOME", self.home.path()).env("KUBECONFIG", self.home.path().join("none")).kill_on_drop(true);
        command
    }

    async fn output(&self, arguments: &[&str], input: &str) -> Output {
        let mut command = self.command(arguments);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("cannot run kubectl, which this test needs; run `make setup`");
        let mut stdin = child.stdin.take().unwrap();
        // A kubectl that fails early does not read its input.
        stdin.write_all(input.as_bytes()).await.ok();
        drop(stdin);
        child.wait_with_output().await.unwrap()
    }

    /// What a command that must succeed prints.
    async fn run(&self, arguments: &[&str], input: &str) -> String {
        let output = self.output(arguments, input).await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "kubectl {arguments:?}: {error}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail and returns its error output.
    async fn refused(&self, arguments: &[&str], input: &str) -> String {
        let output = self.output(arguments, input).await;
        assert!(!output.status.success(), "kubectl {arguments:?} succeeded");
        String::from_utf8(output.stderr).unwrap()
    }
}

/// The words of each line.
fn words(text: &str) -> Vec<Vec<&str>> {
    text.lines().map(|line| line.split_whitespace().collect()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kubectl"]
async fn discovery_and_explanations() {
    let (server, _client) = start(config()).await;
    let kubectl = Kubectl::new(&server);
    let resources = kubectl.run(&["api-resources"], "").await;
    assert!(words(&resources).contains(&vec!["gadgets", "gd", "test.example/v1", "true", "Gadget"]), "{resources}");
    let versions = kubectl.run(&["api-versions"], "").await;
    assert!(versions.contains("coordination.k8s.io/v1"), "{versions}");
    assert!(kubectl.run(&["version"], "").await.contains("Server Version"));
    let explained = kubectl.run(&["explain", "gadget.spec.mode"], "").await;
    assert!(explained.contains("mode <string>"), "{explained}");
    assert!(kubectl.run(&["get", "crd"], "").await.contains("gadgets.test.example"));
    assert_eq!(kubectl.run(&["get", "--raw", "/readyz"], "").await, "ok");
    server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kubectl"]
async fn objects_are_created_shown_changed_and_deleted() {
    static NOW: AtomicI64 = AtomicI64::new(1_800_000_000);
    let clock = Clock::new(|| jiff::Timestamp::from_second(NOW.load(Ordering::Relaxed)).unwrap());
    let (server, client) = start(ServerConfig { clock, ..config() }).await;
    let kubectl = Kubectl::new(&server);
    assert_eq!(kubectl.run(&["create", "-f", "-"], MANIFEST).await, "gadget.test.example/a created\n");
    assert!(kubectl.refused(&["create", "-f", "-"], MANIFEST).await.contains("AlreadyExists"));
    let status = json!({"status": {"state": "up", "conditions": [{"type": "Ready", "status": "True"}]}});
    gadgets(&client).patch_status("a", &PatchParams::default(), &Patch::Merge(status)).await.unwrap();
    NOW.fetch_add(125, Ordering::Relaxed);
    let table = kubectl.run(&["get", "gadgets"], "").await;
    assert_eq!(words(&table), [vec!["NAME", "SIZE", "STATE", "READY", "AGE"], vec!["a", "4", "up", "True", "2m5s"]]);
    assert!(kubectl.run(&["get", "gd", "-o", "wide"], "").await.contains("safe"));
    assert_eq!(words(&kubectl.run(&["get", "all", "-A", "--no-headers"], "").await)[0][..2], ["default", "a"]);
    let yaml = kubectl.run(&["get", "gadget", "a", "-o", "yaml"], "").await;
    assert!(yaml.contains("mode: safe") && yaml.contains("generation: 1"), "{yaml}");

    kubectl.run(&["patch", "gadget", "a", "--type=merge", "-p", r#"{"spec": {"size": 6}}"#], "").await;
    let operations = r#"[{"op": "replace", "path": "/spec/size", "value": 8}]"#;
    kubectl.run(&["patch", "gadget", "a", "--type=json", "-p", operations], "").await;
    assert_eq!(kubectl.run(&["get", "gadget", "a", "-o", "jsonpath={.spec.size}"], "").await, "8");
    kubectl.run(&["label", "gadget", "a", "k=v"], "").await;
    assert!(kubectl.run(&["get", "gadgets", "-l", "k=v", "-o", "name"], "").await.contains("gadget.test.example/a"));
    let described = kubectl.run(&["describe", "gadget", "a"], "").await;
    assert!(described.contains("Mode:") && described.contains("Events:"), "{described}");

    let replaced = kubectl.run(&["replace", "-f", "-"], &MANIFEST.replace("4", "10")).await;
    assert_eq!(replaced, "gadget.test.example/a replaced\n");
    assert_eq!(kubectl.run(&["delete", "gadget", "a"], "").await, "gadget.test.example \"a\" deleted\n");
    assert!(kubectl.refused(&["get", "gadget", "a"], "").await.contains("NotFound"));
    server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kubectl"]
async fn manifests_are_applied_and_bad_ones_refused() {
    let (server, _client) = start(config()).await;
    let kubectl = Kubectl::new(&server);
    assert_eq!(kubectl.run(&["apply", "-f", "-"], MANIFEST).await, "gadget.test.example/a created\n");
    assert_eq!(kubectl.run(&["apply", "-f", "-"], MANIFEST).await, "gadget.test.example/a unchanged\n");
    assert_eq!(
        kubectl.run(&["apply", "-f", "-"], &MANIFEST.replace("4", "6")).await,
        "gadget.test.example/a configured\n"
    );
    assert_eq!(kubectl.run(&["get", "gadget", "a", "-o", "jsonpath={.spec.size}"], "").await, "6");
    let typo = kubectl.refused(&["apply", "-f", "-"], &MANIFEST.replace("size", "sise")).await;
    assert!(typo.contains(r#"unknown field "spec.sise""#), "{typo}");
    let odd = kubectl.refused(&["apply", "-f", "-"], &MANIFEST.replace("4", "7")).await;
    assert!(odd.contains("multiple of 2"), "{odd}");
    let shrunk = kubectl.refused(&["apply", "-f", "-"], &MANIFEST.replace("4", "2")).await;
    assert!(shrunk.contains("size cannot shrink"), "{shrunk}");
    let warned = kubectl
        .output(&["apply", "--validate=warn", "-f", "-"], &MANIFEST.replace("size: 4", "size: 6\n  sise: 1"))
        .await;
    assert!(String::from_utf8_lossy(&warned.stderr).contains("Warning: unknown field"), "{warned:?}");
    assert!(
        kubectl.run(&["apply", "--dry-run=server", "-f", "-"], &MANIFEST.replace("4", "8")).await.contains("dry run")
    );
    let server_side = ["apply", "--server-side", "-f", "-"];
    assert!(kubectl.run(&server_side, &MANIFEST.replace("4", "8")).await.contains("serverside-applied"));
    kubectl.run(&["patch", "gadget", "a", "--type=merge", "-p", r#"{"spec": {"size": 10}}"#], "").await;
    let conflict = kubectl.refused(&server_side, &MANIFEST.replace("4", "12")).await;
    assert!(conflict.contains(r#"conflict with "kubectl-patch""#) && conflict.contains(".spec.size"), "{conflict}");
    kubectl.run(&[&server_side[..], &["--force-conflicts"]].concat(), &MANIFEST.replace("4", "12")).await;
    kubectl.run(&["wait", "gadget/a", "--for=jsonpath={.spec.size}=12", "--timeout=20s"], "").await;

    kubectl.run(&["create", "configmap", "c", "--from-literal=k=v"], "").await;
    assert_eq!(words(&kubectl.run(&["get", "configmaps"], "").await)[1][..2], ["c", "1"]);
    let map = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: m\ndata:\n  a: b\n";
    kubectl.run(&["apply", "-f", "-"], map).await;
    kubectl.run(&["apply", "-f", "-"], &map.replace("b\n", "c\n")).await;
    assert_eq!(kubectl.run(&["get", "configmap", "m", "-o", "jsonpath={.data.a}"], "").await, "c");
    kubectl.run(&["create", "secret", "generic", "s", "--from-literal=k=v"], "").await;
    assert_eq!(kubectl.run(&["get", "secret", "s", "-o", "jsonpath={.data.k}"], "").await, "dg==");
    kubectl.run(&["create", "namespace", "work"], "").await;
    kubectl.run(&["delete", "namespace", "work"], "").await;
    assert!(!kubectl.run(&["get", "namespaces"], "").await.contains("work"));
    server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kubectl"]
async fn changes_are_watched() {
    let (server, client) = start(config()).await;
    let kubectl = Kubectl::new(&server);
    let api = gadgets(&client);
    api.create(&PostParams::default(), &gadget("a", json!({"size": 2}))).await.unwrap();
    let mut child = kubectl.command(&["get", "gadgets", "-w", "--no-headers"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let read = async {
        let first = lines.next_line().await.unwrap().unwrap();
        api.patch("a", &PatchParams::default(), &Patch::Merge(json!({"spec": {"size": 6}}))).await.unwrap();
        (first, lines.next_line().await.unwrap().unwrap())
    };
    let (first, second) = tokio::time::timeout(Duration::from_secs(20), read).await.unwrap();
    assert_eq!((words(&first)[0][..2].to_vec(), words(&second)[0][..2].to_vec()), (vec!["a", "2"], vec!["a", "6"]));
    child.kill().await.unwrap();
    server.shutdown().await;
}

/// Writes a client's certificate files, and returns the configuration of a server with the same CA.
fn write_certificates(directory: &Path) -> TlsConfig {
    let ca = test_pki::Ca::generate().unwrap();
    let issue = |name: &str| ca.issue(&rcgen::CertificateParams::new([name.to_owned()]).unwrap()).unwrap();
    test_pki::write(&issue("client"), directory).unwrap();
    issue("127.0.0.1")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kubectl"]
async fn tls_requires_a_client_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let tls = write_certificates(directory.path());
    let server = Server::start(ServerConfig { tls: Some(tls), ..config() }).await.unwrap();
    let file = |name: &str| directory.path().join(name).display().to_string();
    let anonymous =
        vec![format!("--server=https://{}", server.address()), format!("--certificate-authority={}", file("ca"))];
    let known = [format!("--client-certificate={}", file("cert")), format!("--client-key={}", file("key"))];
    let kubectl = Kubectl::with_arguments([anonymous.clone(), known.to_vec()].concat());
    assert!(kubectl.run(&["get", "namespaces"], "").await.contains("addax-system"));
    let unauthenticated = Kubectl::with_arguments(anonymous);
    unauthenticated.refused(&["get", "namespaces"], "").await;
    server.shutdown().await;
}
