//! A real kube-apiserver on a real etcd, to hold the embedded API server and the controllers against.
//!
//! The programs are built from their Go modules (`realapi/` beside this crate's sources) on first use and kept in the
//! cache folder under a name made from everything that the build reads. Both listen on loopback only, keep their
//! data in a folder that goes with the handle, and are killed when it is dropped. Whoever holds the token in the
//! kubeconfig may do everything. One that is started [as a cluster's](RealApi::start_strict) holds everybody else to their roles.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kube::client::Body;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use crate::guest::image::cached;

/// The Go module that builds the programs.
const MODULE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../realapi");
/// Its files, in the order in which they are hashed.
const MODULE_FILES: &[&str] =
    &["go.mod", "go.sum", "etcd/main.go", "kube-apiserver/main.go", "kube-controller-manager/main.go"];
/// Arguments of `go build`. They are hashed too.
const BUILD_ARGS: &[&str] = &["build", "-p", "2", "-mod=readonly", "-buildvcs=false", "-trimpath"];
/// The module whose version the API server is to tell.
const KUBERNETES: &str = "k8s.io/kubernetes";
/// Bounds the start, from the first process to the first `ok` of `/readyz`.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Bounds one question for readiness.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often ports are picked anew when another program takes one between the pick and the use.
const START_TRIES: u32 = 3;
/// Where the definitions are.
const DEFINITIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/crds");
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// The namespace that they are used in.
const NAMESPACE: &str = "addax-system";
/// Bounds the wait for a new definition to be served.
const ESTABLISHED_TIMEOUT: Duration = Duration::from_secs(60);
/// The user of the kubeconfig; `system:masters` is let past every check.
const TOKEN: &str = "e2e";
/// Most that an error shows of each log, in bytes.
const LOG_TAIL: usize = 4000;

/// The folder with `etcd`, `kube-apiserver` and `kube-controller-manager`, built if they are not there. The first build takes minutes.
///
/// # Errors
/// When Go is not installed or the build fails; with what it printed.
pub fn programs() -> Result<PathBuf> {
    let mut hash = Sha256::new();
    for file in MODULE_FILES {
        let text = fs::read(Path::new(MODULE).join(file)).with_context(|| format!("cannot read realapi/{file}"))?;
        hash.update((text.len() as u64).to_le_bytes());
        hash.update(text);
    }
    let linker_args = linker_args()?;
    hash.update(BUILD_ARGS.join("\n"));
    hash.update(&linker_args);
    let digest = hash.finalize();
    let key: String = digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    cached(&format!("realapi-{key}"), |folder| {
        fs::create_dir_all(folder)?;
        // Nice, because the build keeps every core busy for minutes.
        let output = Command::new("nice")
            .arg("go")
            .args(BUILD_ARGS)
            .args(["-ldflags", &linker_args, "-o"])
            .arg(folder)
            .args(["./etcd", "./kube-apiserver", "./kube-controller-manager"])
            .current_dir(MODULE)
            .env("CGO_ENABLED", "0")
            .env_remove("GOFLAGS")
            .stdin(Stdio::null())
            .output()
            .context("cannot run go, which builds the real kube-apiserver; install Go 1.26 or newer")?;
        ensure!(output.status.success(), "go build failed:\n{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    })
}

/// Arguments of the linker: no symbols, and the version that `kubectl` wants to know, which a build from the module
/// does not set by itself.
fn linker_args() -> Result<String> {
    let module = fs::read_to_string(Path::new(MODULE).join("go.mod"))?;
    let words = module.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let version = words.filter(|words| words.first() == Some(&KUBERNETES)).find_map(|words| words.get(1).copied());
    let version = version.with_context(|| format!("realapi/go.mod does not require {KUBERNETES}"))?;
    let mut parts = version.trim_start_matches('v').split('.');
    let (Some(major), Some(minor)) = (parts.next(), parts.next()) else {
        bail!("realapi/go.mod requires {KUBERNETES} {version}, which is no version of it");
    };
    let set = "-X k8s.io/component-base/version.git";
    Ok(format!("-s -w {set}Version={version} {set}Major={major} {set}Minor={minor}"))
}

/// A running kube-apiserver with its etcd.
#[derive(Debug)]
pub struct RealApi {
    // Processes come first: they end before their folder goes.
    helpers: Vec<Process>,
    apiserver: Process,
    etcd: Process,
    folder: TempDir,
    server: String,
}

impl RealApi {
    /// Starts both programs and waits until the API server says that it is ready.
    ///
    /// # Errors
    /// When the programs cannot be built, or do not come up in time; with their logs.
    pub async fn start() -> Result<Self> {
        Self::begin(false, None).await
    }

    /// The same as a cluster has it: with roles, service accounts and their admission, and a record of
    /// [refusals](Self::refusals). It listens at `address`, or on loopback.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_strict(address: Option<SocketAddr>) -> Result<Self> {
        Self::begin(true, address).await
    }

    async fn begin(is_strict: bool, address: Option<SocketAddr>) -> Result<Self> {
        let programs = tokio::task::spawn_blocking(programs).await.context("the build was cut short")??;
        let mut tries = 1;
        loop {
            let mut api = Self::spawn(&programs, is_strict, address)?;
            match api.wait_until_ready().await {
                Ok(()) => return Ok(api),
                // A program that ended may have lost its port to another one.
                Err(_) if tries < START_TRIES && !api.runs() => tries += 1,
                Err(error) => return Err(error),
            }
        }
    }

    fn spawn(programs: &Path, is_strict: bool, address: Option<SocketAddr>) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let [client, peer, secure] = free_ports()?;
        let etcd = spawn_etcd(&programs.join("etcd"), folder.path(), client, peer)?;
        let address = address.unwrap_or((Ipv4Addr::LOCALHOST, secure).into());
        let apiserver = spawn_apiserver(&programs.join("kube-apiserver"), folder.path(), client, address, is_strict)?;
        let api = Self { helpers: Vec::new(), apiserver, etcd, folder, server: format!("https://{address}") };
        fs::write(api.kubeconfig(), api.kubeconfig_text(TOKEN))?;
        Ok(api)
    }

    /// Starts kube-controller-manager, with its garbage collector and its controllers of namespaces and disruption budgets. It is
    /// slow to notice new kinds: install them first.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_controllers(&mut self) -> Result<()> {
        self.start_these_controllers("garbagecollector,namespace,disruption,pv-protection")
    }

    /// The same with a choice of controllers, as `--controllers` takes it.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_these_controllers(&mut self, choice: &str) -> Result<()> {
        let args = [
            "--leader-elect=false",
            "--secure-port=0",
            "--root-ca-file=certificates/apiserver.crt",
            "--controllers",
            choice,
        ];
        self.start_helper("kube-controller-manager", &programs()?, &args)
    }

    /// Starts a program of `folder` with the kubeconfig. It ends with the server.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start_helper(&mut self, name: &'static str, folder: &Path, args: &[&str]) -> Result<()> {
        let mut command = Command::new(folder.join(name));
        command.arg("--kubeconfig").arg(self.kubeconfig()).args(args);
        self.helpers.push(Process::spawn(name, command, self.folder.path())?);
        Ok(())
    }

    /// What service accounts have asked a strict server for, and their roles do not allow.
    ///
    /// # Errors
    /// When it is not strict.
    pub fn refusals(&self) -> Result<Vec<String>> {
        let log = fs::read_to_string(self.folder.path().join("audit.log"))?;
        // The last line may be half written.
        let events = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let refused = events.filter(|event| event["annotations"]["authorization.k8s.io/decision"] == "forbid");
        Ok(refused
            .map(|event| format!("{} {} {}", event["user"]["username"], event["verb"], event["requestURI"]))
            .collect())
    }

    async fn wait_until_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let answer = timeout(PROBE_TIMEOUT, self.probe()).await.unwrap_or_else(|_| bail!("no answer in time"));
            let Err(error) = answer else { return Ok(()) };
            if !self.runs() || Instant::now() > deadline {
                bail!("the API server is not ready: {error:#}\n{}", self.log());
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn probe(&self) -> Result<()> {
        let request = http::Request::get("/readyz").body(Vec::new())?;
        let text = self.client().await?.request_text(request).await?;
        ensure!(text == "ok", "it says {text:?}");
        Ok(())
    }

    /// The kubeconfig file, for `$KUBECONFIG` and `--kubeconfig`.
    pub fn kubeconfig(&self) -> PathBuf {
        self.folder.path().join("kubeconfig")
    }

    /// The URL that it serves.
    pub fn url(&self) -> &str {
        &self.server
    }

    /// A client of it, which tells of every refusal instead of trying again.
    ///
    /// # Errors
    /// When the server has not yet made its certificate.
    pub async fn client(&self) -> Result<Client> {
        let kubeconfig = Kubeconfig::read_from(self.kubeconfig())?;
        let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        config.default_retry = false;
        Ok(Client::try_from(config)?)
    }

    /// The ends of what the programs have printed.
    pub fn log(&self) -> String {
        [&self.etcd, &self.apiserver].map(|p| format!("{}:\n{}", p.name, p.log_tail())).join("\n")
    }

    /// Whether both processes still run.
    pub fn runs(&mut self) -> bool {
        self.etcd.runs() && self.apiserver.runs()
    }

    /// A kubeconfig for whoever has this token; JSON, which is YAML too.
    pub fn kubeconfig_text(&self, token: &str) -> String {
        // The server makes this file at its start: its own certificate, then the authority that signed it.
        let authority = self.folder.path().join("certificates/apiserver.crt");
        json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "e2e",
            "clusters": [{"name": "e2e", "cluster": {"server": self.server, "certificate-authority": authority}}],
            "users": [{"name": "e2e", "user": {"token": token}}],
            "contexts": [{"name": "e2e", "context": {"cluster": "e2e", "user": "e2e"}}],
        })
        .to_string()
    }
}

/// Creates the namespace of Addax and every definition under `deploy/crds`, as the files have them, and waits until all
/// are served.
///
/// # Errors
/// When the server refuses or warns of a definition, or does not serve it in time.
pub async fn install_definitions(client: &Client) -> Result<()> {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}});
    post(client, "/api/v1/namespaces", "application/json", namespace.to_string().into_bytes()).await?;
    let mut files: Vec<PathBuf> = fs::read_dir(DEFINITIONS)?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
    files.sort();
    let mut names = Vec::new();
    for file in files {
        let path = format!("{CRDS}?fieldValidation=Strict");
        let created = post(client, &path, "application/yaml", fs::read(&file)?).await;
        let created = created.with_context(|| file.display().to_string())?;
        names.push(created["metadata"]["name"].as_str().context("a definition without a name")?.to_owned());
    }
    for name in names {
        wait_until_served(client, &name).await?;
    }
    Ok(())
}

async fn post(client: &Client, path: &str, content_type: &str, body: Vec<u8>) -> Result<Value> {
    let request = http::Request::post(path).header("content-type", content_type).body(Body::from(body))?;
    let response = client.send(request).await?;
    let status = response.status();
    let warnings = format!("{:?}", response.headers().get_all("warning").iter().collect::<Vec<_>>());
    let body = response.into_body().collect_bytes().await?;
    ensure!(status.is_success() && warnings == "[]", "{status} {warnings} {}", String::from_utf8_lossy(&body));
    Ok(serde_json::from_slice(&body)?)
}

async fn wait_until_served(client: &Client, definition: &str) -> Result<()> {
    let deadline = Instant::now() + ESTABLISHED_TIMEOUT;
    let get = |path: String| async move {
        let text = client.request_text(http::Request::get(path).body(Vec::new())?).await?;
        anyhow::Ok(serde_json::from_str::<Value>(&text)?)
    };
    loop {
        let found = get(format!("{CRDS}/{definition}")).await?;
        let conditions = found["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let holds = |kind: &str| conditions.iter().any(|c| c["type"] == kind && c["status"] == "True");
        ensure!(!holds("NonStructuralSchema"), "{definition}: {conditions:?}");
        let plural = definition.split('.').next().unwrap_or_default();
        // The server starts to serve a kind a moment after it says that it does.
        let established = holds("Established") && holds("NamesAccepted");
        if established && get(format!("/apis/addax.io/v1alpha1/namespaces/{NAMESPACE}/{plural}")).await.is_ok() {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{definition} is not served: {conditions:?}");
        sleep(Duration::from_millis(50)).await;
    }
}

fn spawn_etcd(program: &Path, folder: &Path, client: u16, peer: u16) -> Result<Process> {
    let client = format!("http://127.0.0.1:{client}");
    let peer = format!("http://127.0.0.1:{peer}");
    let mut command = Command::new(program);
    command
        .arg("--data-dir")
        .arg(folder.join("etcd"))
        .args(["--name", "e2e", "--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        // Nothing here is to outlive the machine.
        .args(["--initial-cluster", &format!("e2e={peer}"), "--unsafe-no-fsync", "--log-level", "warn"]);
    Process::spawn("etcd", command, folder)
}

fn spawn_apiserver(program: &Path, folder: &Path, etcd: u16, address: SocketAddr, is_strict: bool) -> Result<Process> {
    let tokens = folder.join("tokens.csv");
    fs::write(&tokens, format!("{TOKEN},e2e,e2e,system:masters\n"))?;
    let key = folder.join("service-account.key");
    make_key(&key)?;
    let mut command = Command::new(program);
    command
        .arg("--cert-dir")
        .arg(folder.join("certificates"))
        .arg("--token-auth-file")
        .arg(&tokens)
        .arg("--service-account-key-file")
        .arg(&key)
        .arg("--service-account-signing-key-file")
        .arg(&key)
        .arg(format!("--etcd-servers=http://127.0.0.1:{etcd}"))
        .arg(format!("--secure-port={}", address.port()))
        .args(["--bind-address", "--advertise-address"].map(|option| format!("{option}={}", address.ip())))
        .args([
            "--service-account-issuer=https://kubernetes.default.svc",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/24",
            // The controllers of Addax come as they will.
            "--enable-priority-and-fairness=false",
        ]);
    if is_strict {
        let rules =
            json!([{"level": "Metadata", "userGroups": ["system:serviceaccounts"], "omitStages": ["RequestReceived"]}]);
        let policy = json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules});
        fs::write(folder.join("audit.json"), policy.to_string())?;
        command.args([
            "--authorization-mode=RBAC",
            "--enable-admission-plugins=OwnerReferencesPermissionEnforcement",
            "--allow-privileged",
            "--audit-policy-file=audit.json",
            "--audit-log-path=audit.log",
            // There is neither a kube-proxy nor a DNS.
            "--enable-aggregator-routing",
            "--kubelet-preferred-address-types=InternalIP",
        ]);
    } else {
        // No controller makes service accounts here.
        command.args(["--authorization-mode=AlwaysAllow", "--disable-admission-plugins=ServiceAccount"]);
    }
    Process::spawn("kube-apiserver", command, folder)
}

/// Makes the key that signs service account tokens.
fn make_key(path: &Path) -> Result<()> {
    let output = Command::new("openssl")
        // `genpkey` would write PKCS #8, in which the server finds no public key.
        .args(["ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out"])
        .arg(path)
        .stdin(Stdio::null())
        .output()
        .context("openssl is not installed; run tests/setup.sh")?;
    ensure!(output.status.success(), "openssl: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Different TCP ports of loopback that nobody listens on now.
fn free_ports<const N: usize>() -> Result<[u16; N]> {
    let mut ports = [0; N];
    let mut held = Vec::with_capacity(N);
    for port in &mut ports {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        *port = listener.local_addr()?.port();
        held.push(listener);
    }
    Ok(ports)
}

/// A child process with its log; killed when dropped.
#[derive(Debug)]
struct Process {
    name: &'static str,
    child: Child,
    log: PathBuf,
}

impl Process {
    fn spawn(name: &'static str, mut command: Command, folder: &Path) -> Result<Self> {
        let log = folder.join(format!("{name}.log"));
        let file = File::create(&log)?;
        let child = command
            .current_dir(folder)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        Ok(Self { name, child, log })
    }

    fn runs(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    fn log_tail(&self) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&log[log.len().saturating_sub(LOG_TAIL)..]).into_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only when it has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
