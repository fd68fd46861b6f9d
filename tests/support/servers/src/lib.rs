//! Real servers for backup tests: [`Minio`] for `s3://`, [`Ganesha`] for `nfs://` and [`Azurite`] for `azblob://`.
//!
//! Each server listens on a free port of 127.0.0.1 and keeps its data in a temporary directory. Dropping it kills the
//! process and removes the directory. [`Server`] injects faults. All functions block, and panic on failure with the
//! server's log. `make setup` installs MinIO and Ganesha.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The keys and values of a credential Secret.
pub type Credentials = BTreeMap<String, String>;

const START_TIMEOUT: Duration = Duration::from_secs(90);

/// A server process that can be killed, restarted and paused. Its port and its data survive a restart.
pub struct Server {
    command: Command,
    child: Option<Child>,
    directory: PathBuf,
    port: u16,
    is_ready: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Server {
    /// Reserves a port and a directory. The caller adds the arguments and calls [`Server::restart`].
    fn new(program: &str) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        // The ports are below the ephemeral range, so that no client takes one while its server is down.
        let candidate = || 12000 + (std::process::id() % 200 * 100 + NEXT.fetch_add(1, Ordering::Relaxed)) % 20000;
        let mut ports = (0..1000).map(|_| candidate() as u16);
        let port = ports.find(|&port| TcpListener::bind(("127.0.0.1", port)).is_ok()).expect("no port is free");
        let directory = std::env::temp_dir().join(format!("{program}-{}-{port}", std::process::id()));
        fs::create_dir_all(directory.join("data")).expect("cannot create the server's directory");
        let is_ready = Box::new(move || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { command: Command::new(program), child: None, directory, port, is_ready }
    }

    /// The TCP port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Kills the server with SIGKILL, if it runs.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Kills the server if it runs, starts it, and waits until it serves requests.
    pub fn restart(&mut self) {
        self.kill();
        let program = self.command.get_program().to_owned();
        let log = File::create(self.directory.join("log")).expect("cannot create the server's log");
        self.command.stdin(Stdio::null()).stderr(log.try_clone().expect("cannot share the log")).stdout(log);
        let child = self
            .command
            .spawn()
            .unwrap_or_else(|error| panic!("cannot run {program:?}: {error}; install it as CONTRIBUTING.md describes"));
        let child = self.child.insert(child);
        let deadline = Instant::now() + START_TIMEOUT;
        while !(self.is_ready)() {
            if !matches!(child.try_wait(), Ok(None)) || Instant::now() > deadline {
                panic!("{program:?} did not start:\n{}", read_log(&self.directory));
            }
            std::thread::sleep(Duration::from_millis(25));
        }
    }

    /// Stops the process with SIGSTOP. The server then accepts connections, but never answers.
    pub fn pause(&self) {
        let tasks = format!("/proc/{}/task", self.signal("STOP"));
        // The signal is asynchronous, and a thread that still runs could answer a request.
        let is_stopped = |task: fs::DirEntry| {
            fs::read_to_string(task.path().join("stat")).map_or(true, |stat| stat.contains(") T "))
        };
        let deadline = Instant::now() + START_TIMEOUT;
        while !fs::read_dir(&tasks).expect("the server has exited").flatten().all(is_stopped) {
            assert!(Instant::now() < deadline, "the server did not stop");
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Continues a paused process.
    pub fn resume(&self) {
        self.signal("CONT");
    }

    /// Sends a signal, and returns the process ID.
    fn signal(&self, name: &str) -> u32 {
        let id = self.child.as_ref().expect("the server is not running").id();
        run(Command::new("sh").args(["-c", &format!("kill -{name} {id}")]));
        id
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("log of {:?}:\n{}", self.command.get_program(), read_log(&self.directory));
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn read_log(directory: &Path) -> String {
    fs::read_to_string(directory.join("log")).unwrap_or_default()
}

/// Runs a command that must succeed, and returns its output.
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?} failed:\n{stdout}{stderr}");
    stdout.into()
}

fn curl(url: &str) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--fail-with-body", "--insecure", "--noproxy", "*", "--max-time", "60", url]);
    curl
}

fn credentials<const N: usize>(pairs: [(&str, &str); N]) -> Credentials {
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// An S3 server with one empty bucket, `backups`. It also serves virtual-hosted requests below `s3.test`.
pub struct Minio {
    /// The process.
    pub server: Server,
    endpoint: String,
    certificate: Option<String>,
}

impl Minio {
    const USER: &str = "addax-test";
    const PASSWORD: &str = "addax-test-password";

    /// Starts a server that uses plain HTTP.
    pub fn start() -> Self {
        Self::launch(false)
    }

    /// Starts a server that uses HTTPS, with a self-signed certificate for 127.0.0.1.
    pub fn start_with_tls() -> Self {
        Self::launch(true)
    }

    fn launch(tls: bool) -> Self {
        let mut server = Server::new("minio");
        let certificate = tls.then(|| {
            let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout private.key \
                -out public.crt -subj /CN=minio -addext subjectAltName=IP:127.0.0.1";
            run(Command::new("openssl").args(request.split_whitespace()).current_dir(&server.directory));
            fs::read_to_string(server.directory.join("public.crt")).expect("cannot read the certificate")
        });
        let address = format!("127.0.0.1:{}", server.port);
        let endpoint = format!("{}://{address}", if tls { "https" } else { "http" });
        server.command.args(["server", "data", "--quiet", "--certs-dir", ".", "--address", &address]);
        server.command.current_dir(&server.directory).env("HOME", &server.directory).envs([
            ("MINIO_ROOT_USER", Self::USER),
            ("MINIO_ROOT_PASSWORD", Self::PASSWORD),
            ("MINIO_DOMAIN", "s3.test"),
            ("MINIO_BROWSER", "off"),
            ("MINIO_UPDATE", "off"),
            // This allows a data directory on the root file system.
            ("MINIO_CI_CD", "on"),
        ]);
        let health = format!("{endpoint}/minio/health/cluster");
        let is_listening = std::mem::replace(&mut server.is_ready, Box::new(|| true));
        server.is_ready =
            Box::new(move || is_listening() && curl(&health).output().expect("cannot run curl").status.success());
        server.restart();
        let minio = Self { server, endpoint, certificate };
        run(minio.signed("s3", "backups").args(["-X", "PUT", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]));
        minio
    }

    fn signed(&self, service: &str, path: &str) -> Command {
        let mut curl = curl(&format!("{}/{path}", self.endpoint));
        curl.args(["--aws-sigv4", &format!("aws:amz:us-east-1:{service}")]);
        curl.args(["--user", &format!("{}:{}", Self::USER, Self::PASSWORD)]);
        curl
    }

    /// The target URL.
    pub fn url(&self) -> String {
        "s3://backups@us-east-1/".into()
    }

    /// Credentials with full access.
    pub fn credentials(&self) -> Credentials {
        let mut credentials = credentials([
            ("AWS_ACCESS_KEY_ID", Self::USER),
            ("AWS_SECRET_ACCESS_KEY", Self::PASSWORD),
            ("AWS_ENDPOINTS", &self.endpoint),
        ]);
        credentials.extend(self.certificate.clone().map(|pem| ("AWS_CERT".into(), pem)));
        credentials
    }

    /// Creates a bucket with object lock, and returns its target URL.
    pub fn create_locked_bucket(&self, name: &str) -> String {
        let headers = ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-H", "x-amz-bucket-object-lock-enabled: true"];
        run(self.signed("s3", name).args(["-X", "PUT"]).args(headers));
        format!("s3://{name}@us-east-1/")
    }

    /// Creates credentials that can only list and read, and that expire after an hour.
    pub fn read_only_credentials(&self) -> Credentials {
        self.credentials_with(
            r#"{"Version":"2012-10-17","Statement":[
            {"Effect":"Allow","Action":["s3:GetObject","s3:ListBucket"],"Resource":["arn:aws:s3:::*"]}]}"#,
        )
    }

    /// Creates credentials that have the permissions of a policy in JSON, and that expire after an hour.
    pub fn credentials_with(&self, policy: &str) -> Credentials {
        let policy = &format!("Policy={policy}");
        let request = ["--data", "Action=AssumeRole&Version=2011-06-15", "--data-urlencode", policy];
        let answer = run(self.signed("sts", "").args(request));
        let element = |name: &str| {
            let rest = answer.split_once(&format!("<{name}>")).and_then(|(_, rest)| rest.split('<').next());
            rest.unwrap_or_else(|| panic!("no {name} in {answer}"))
        };
        let mut all = self.credentials();
        all.extend(credentials([
            ("AWS_ACCESS_KEY_ID", element("AccessKeyId")),
            ("AWS_SECRET_ACCESS_KEY", element("SecretAccessKey")),
            ("AWS_SESSION_TOKEN", element("SessionToken")),
        ]));
        all
    }
}

/// A server that offers only NFSv4, without rpcbind and without a grace period. It needs root, and no credentials.
pub struct Ganesha {
    /// The process.
    pub server: Server,
}

impl Ganesha {
    /// Starts a server with one empty, writable export.
    pub fn start() -> Self {
        let mut ganesha = Self { server: Server::new("ganesha.nfsd") };
        let Server { command, directory, is_ready, .. } = &mut ganesha.server;
        command.args(["-F", "-L", "STDOUT", "-f"]).arg(directory.join("config")).arg("-p").arg(directory.join("pid"));
        let directory = directory.clone();
        *is_ready = Box::new(move || read_log(&directory).contains("NFS SERVER INITIALIZED"));
        ganesha.restart_with("Access_Type = RW;", "0, 1, 2");
        ganesha
    }

    /// Restarts the server with other export options, such as `Access_Type = RO;`, and other minor versions of NFSv4.
    pub fn restart_with(&mut self, export_options: &str, minor_versions: &str) {
        let port = self.server.port;
        let directory = self.server.directory.display();
        // Ganesha cannot resolve 127.0.0.1 in a network that has only loopback, where the address needs no restriction.
        let routes = fs::read_to_string("/proc/thread-self/net/route").expect("cannot read the routing table");
        let bind = if routes.lines().count() > 1 { "Bind_addr = 127.0.0.1;" } else { "" };
        let config = format!(
            r#"NFS_CORE_PARAM {{
                {bind} NFS_Port = {port}; Protocols = 4;
                Enable_UDP = false; Enable_NLM = false; Enable_RQUOTA = false;
            }}
            NFSV4 {{
                Graceless = true; RecoveryRoot = "{directory}"; Minor_Versions = {minor_versions};
                Only_Numeric_Owners = true;
            }}
            NFS_KRB5 {{ Active_krb5 = false; }}
            EXPORT {{
                Export_Id = 1; Path = "{directory}/data"; Pseudo = /backups; Protocols = 4; Transports = TCP;
                SecType = sys; Squash = No_Root_Squash; {export_options}
                FSAL {{ Name = VFS; }}
            }}
            "#
        );
        fs::write(self.server.directory.join("config"), config).expect("cannot write the configuration");
        self.server.restart();
    }

    /// The target URL.
    pub fn url(&self) -> String {
        format!("nfs://127.0.0.1:/backups?nfsOptions=port={}", self.server.port)
    }

    /// The exported directory. The server caches it, and may not notice changes until it restarts.
    pub fn directory(&self) -> PathBuf {
        self.server.directory.join("data")
    }
}

/// Microsoft's emulator of Azure Blob Storage (`npm install -g azurite`), with one empty container.
pub struct Azurite {
    /// The process.
    pub server: Server,
}

impl Azurite {
    /// The account key, `addax` in base64.
    const KEY: &str = "YWRkYXg=";

    /// Starts the emulator.
    pub fn start() -> Self {
        let mut server = Server::new("azurite-blob");
        server.command.args(["--silent", "--skipApiVersionCheck", "--disableTelemetry", "--location", "data"]);
        server.command.args(["--blobHost", "127.0.0.1", "--blobPort", &server.port.to_string()]);
        server.command.current_dir(&server.directory).env("AZURITE_ACCOUNTS", format!("account:{}", Self::KEY));
        server.restart();
        let signed = r"PUT\n\n\n\n\n\n\n\n\n\n\n\nx-ms-version:2023-11-03\n/account/account/backups\nrestype:container";
        let sign = format!("printf '{signed}' | openssl dgst -sha256 -hmac addax -binary | base64");
        let authorization = format!("Authorization: SharedKey account:{}", run(Command::new("sh").args(["-c", &sign])));
        let mut create = curl(&format!("http://127.0.0.1:{}/account/backups?restype=container", server.port));
        run(create.args(["-X", "PUT", "-H", "x-ms-version: 2023-11-03", "-H", authorization.trim()]));
        Self { server }
    }

    /// The target URL.
    pub fn url(&self) -> String {
        "azblob://backups@core.windows.net/".into()
    }

    /// Credentials with full access.
    pub fn credentials(&self) -> Credentials {
        let endpoint = format!("http://127.0.0.1:{}", self.server.port);
        credentials([
            ("AZBLOB_ACCOUNT_NAME", "account"),
            ("AZBLOB_ACCOUNT_KEY", Self::KEY),
            ("AZBLOB_ENDPOINT", &endpoint),
        ])
    }
}
