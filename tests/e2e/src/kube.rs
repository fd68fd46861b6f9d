//! A real kube-apiserver on a real etcd, used as the reference for the embedded API server and to test the controllers.
//!
//! The binaries are built from their Go modules (`realapi/` in this crate) on first use, and cached under a hash of all
//! build inputs. Both processes listen on loopback only and keep their data in a temporary directory. Dropping the
//! handle kills them and removes the directory. The token in the kubeconfig has full access. A server started in
//! [strict mode](RealApi::start_strict) enforces RBAC for all other users.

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

/// The Go module that builds the binaries.
const MODULE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../interop/realapi");
/// Its files, in the order in which they are hashed.
const MODULE_FILES: &[&str] =
    &["go.mod", "go.sum", "etcd/main.go", "kube-apiserver/main.go", "kube-controller-manager/main.go"];
/// Arguments of `go build`. They are hashed too.
const BUILD_ARGS: &[&str] = &["build", "-p", "2", "-mod=readonly", "-buildvcs=false", "-trimpath"];
/// The module whose version the API server reports.
const KUBERNETES: &str = "k8s.io/kubernetes";
/// Timeout from the start of the first process to the first `ok` from `/readyz`.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of one readiness probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of start attempts. Another process may take a port between its selection and its use.
const START_TRIES: u32 = 3;
/// Directory of the CRDs.
const DEFINITIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/crds");
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// The namespace of the custom resources.
const NAMESPACE: &str = "addax-system";
/// Timeout for a new CRD to be served.
const ESTABLISHED_TIMEOUT: Duration = Duration::from_secs(60);
/// The token of the kubeconfig's user, who is in `system:masters` and bypasses all authorization checks.
const TOKEN: &str = "e2e";
/// Maximum number of bytes of each log included in an error.
const LOG_TAIL: usize = 4000;

/// The directory with `etcd`, `kube-apiserver` and `kube-controller-manager`, which are built if necessary. The first
/// build takes minutes.
///
/// # Errors
/// Go is not installed or the build fails. The error includes the output.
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
    cached(&format!("realapi-{key}"), |directory| {
        fs::create_dir_all(directory)?;
        // Use `nice`, because the build keeps every CPU busy for minutes.
        let output = Command::new("nice")
            .arg("go")
            .args(BUILD_ARGS)
            .args(["-ldflags", &linker_args, "-o"])
            .arg(directory)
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

/// Linker arguments that strip symbols and set the version. `kubectl` needs the version, and a module build does not
/// set it.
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
    // The processes are declared first, so that they are dropped before their directory.
    helpers: Vec<Process>,
    apiserver: Process,
    etcd: Process,
    directory: TempDir,
    server: String,
}

impl RealApi {
    /// Starts etcd and the API server, and waits until the API server is ready.
    ///
    /// # Errors
    /// The binaries cannot be built or are not ready in time. The error includes their logs.
    pub async fn start() -> Result<Self> {
        Self::begin(false, None).await
    }

    /// Starts the server as in a real cluster: with RBAC, service accounts and their admission, and an audit log of
    /// [denied requests](Self::refusals). It listens on `address`, or on loopback.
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
                // A process that exited may have lost its port to another process.
                Err(_) if tries < START_TRIES && !api.runs() => tries += 1,
                Err(error) => return Err(error),
            }
        }
    }

    fn spawn(programs: &Path, is_strict: bool, address: Option<SocketAddr>) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let [client, peer, secure] = free_ports()?;
        let etcd = spawn_etcd(&programs.join("etcd"), directory.path(), client, peer)?;
        let address = address.unwrap_or((Ipv4Addr::LOCALHOST, secure).into());
        let apiserver =
            spawn_apiserver(&programs.join("kube-apiserver"), directory.path(), client, address, is_strict)?;
        let api = Self { helpers: Vec::new(), apiserver, etcd, directory, server: format!("https://{address}") };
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

    /// Starts kube-controller-manager with the given value of `--controllers`.
    ///
    /// # Errors
    /// It cannot be started.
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

    /// Starts a binary from `directory` with the kubeconfig. It is stopped with the server.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start_helper(&mut self, name: &'static str, directory: &Path, args: &[&str]) -> Result<()> {
        let mut command = Command::new(directory.join(name));
        command.arg("--kubeconfig").arg(self.kubeconfig()).args(args);
        self.helpers.push(Process::spawn(name, command, self.directory.path())?);
        Ok(())
    }

    /// The requests from service accounts that a strict server has denied.
    ///
    /// # Errors
    /// The server is not strict.
    pub fn refusals(&self) -> Result<Vec<String>> {
        let log = fs::read_to_string(self.directory.path().join("audit.log"))?;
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
        self.directory.path().join("kubeconfig")
    }

    /// The URL that it serves.
    pub fn url(&self) -> &str {
        &self.server
    }

    /// A client that returns every error instead of retrying.
    ///
    /// # Errors
    /// The server has not created its certificate yet.
    pub async fn client(&self) -> Result<Client> {
        let kubeconfig = Kubeconfig::read_from(self.kubeconfig())?;
        let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        config.default_retry = false;
        Ok(Client::try_from(config)?)
    }

    /// The end of each process's log.
    pub fn log(&self) -> String {
        [&self.etcd, &self.apiserver].map(|p| format!("{}:\n{}", p.name, p.log_tail())).join("\n")
    }

    /// Whether both processes still run.
    pub fn runs(&mut self) -> bool {
        self.etcd.runs() && self.apiserver.runs()
    }

    /// A kubeconfig with this token, as JSON, which is also valid YAML.
    pub fn kubeconfig_text(&self, token: &str) -> String {
        // The server writes this file at startup. It contains the server's certificate, then the CA certificate.
        let authority = self.directory.path().join("certificates/apiserver.crt");
        json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "e2e",
            "clusters": [{"name": "e2e", "cluster": {"server": self.server, "certificate-authority": authority}}],
            "users": [{"name": "e2e", "user": {"token": token}}],
            "contexts": [{"name": "e2e", "context": {"cluster": "e2e", "user": "e2e"}}],
        })
        .to_string()
    }
}

/// Creates the namespace of Addax and every CRD in `deploy/crds`, and waits until all are served.
///
/// # Errors
/// The server rejects a CRD, warns about it, or does not serve it in time.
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
        // The server starts serving a kind shortly after it reports the CRD as established.
        let established = holds("Established") && holds("NamesAccepted");
        if established && get(format!("/apis/addax.io/v1alpha1/namespaces/{NAMESPACE}/{plural}")).await.is_ok() {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{definition} is not served: {conditions:?}");
        sleep(Duration::from_millis(50)).await;
    }
}

fn spawn_etcd(program: &Path, directory: &Path, client: u16, peer: u16) -> Result<Process> {
    let client = format!("http://127.0.0.1:{client}");
    let peer = format!("http://127.0.0.1:{peer}");
    let mut command = Command::new(program);
    command
        .arg("--data-dir")
        .arg(directory.join("etcd"))
        .args(["--name", "e2e", "--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        // The data does not need to survive a machine crash.
        .args(["--initial-cluster", &format!("e2e={peer}"), "--unsafe-no-fsync", "--log-level", "warn"]);
    Process::spawn("etcd", command, directory)
}

fn spawn_apiserver(
    program: &Path,
    directory: &Path,
    etcd: u16,
    address: SocketAddr,
    is_strict: bool,
) -> Result<Process> {
    let tokens = directory.join("tokens.csv");
    fs::write(&tokens, format!("{TOKEN},e2e,e2e,system:masters\n"))?;
    let key = directory.join("service-account.key");
    make_key(&key)?;
    let mut command = Command::new(program);
    command
        .arg("--cert-dir")
        .arg(directory.join("certificates"))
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
            if address.is_ipv6() {
                "--service-cluster-ip-range=fd00:10::/120"
            } else {
                "--service-cluster-ip-range=10.0.0.0/24"
            },
            // Do not throttle the Addax controllers.
            "--enable-priority-and-fairness=false",
        ]);
    if is_strict {
        let rules =
            json!([{"level": "Metadata", "userGroups": ["system:serviceaccounts"], "omitStages": ["RequestReceived"]}]);
        let policy = json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules});
        fs::write(directory.join("audit.json"), policy.to_string())?;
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
        // No controller creates service accounts here.
        command.args(["--authorization-mode=AlwaysAllow", "--disable-admission-plugins=ServiceAccount"]);
    }
    Process::spawn("kube-apiserver", command, directory)
}

/// Generates the key that signs service account tokens.
fn make_key(path: &Path) -> Result<()> {
    let output = Command::new("openssl")
        // `genpkey` would write PKCS #8, in which the server finds no public key.
        .args(["ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out"])
        .arg(path)
        .stdin(Stdio::null())
        .output()
        .context("openssl is not installed; run tests/support/scripts/setup.sh")?;
    ensure!(output.status.success(), "openssl: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Distinct loopback TCP ports that are currently free.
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
pub(crate) struct Process {
    name: &'static str,
    pub(crate) child: Child,
    log: PathBuf,
}

impl Process {
    pub(crate) fn spawn(name: &'static str, mut command: Command, directory: &Path) -> Result<Self> {
        let log = directory.join(format!("{name}.log"));
        let file = File::create(&log)?;
        let child = command
            .current_dir(directory)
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

    pub(crate) fn log_tail(&self) -> String {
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
