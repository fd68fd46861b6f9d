//! The targets against real servers: the contract of `Target`, whole backups, and failures of the server.

use std::fmt::Debug;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use addax_backup_store::target::{Credentials, Listing, Target, TargetError, open};
use addax_backup_store::{BackupRequest, FileSource, Options, Store, Transfer};
use bytes::Bytes;
use futures::future::join_all;
use test_servers::{Azurite, Ganesha, Minio, Server};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const MIB: usize = 1 << 20;

fn noise(length: usize) -> Bytes {
    let mut data = vec![0; length];
    fastrand::Rng::with_seed(length as u64).fill(&mut data);
    data.into()
}

fn target(url: &str, credentials: &Credentials) -> Arc<dyn Target> {
    open(url, credentials).expect("the URL and the credentials are valid")
}

fn with(mut credentials: Credentials, key: &str, value: &str) -> Credentials {
    credentials.insert(key.into(), value.into());
    credentials
}

/// Asserts the variant of an error, and a part of its text.
#[track_caller]
fn assert_fails<T: Debug>(result: Result<T, TargetError>, variant: &str, text: &str) {
    let error = format!("{:?}", result.expect_err(variant));
    assert!(error.starts_with(variant) && error.contains(text), "expected {variant} with {text:?}, got {error}");
}

/// Asserts that every request fails. In particular, none reports a missing object or an empty directory.
async fn assert_all_fail(target: &dyn Target, variant: &str, text: &str) {
    assert_fails(target.get("a/b", 1).await, variant, text);
    assert_fails(target.head("a/b").await, variant, text);
    assert_fails(target.put("a/b", Bytes::new()).await, variant, text);
    assert_fails(target.delete("a/b").await, variant, text);
    assert_fails(target.list("a").await, variant, text);
    assert_fails(target.list_all("a").await, variant, text);
}

/// Checks the contract of `Target` on an empty target, and leaves it empty.
async fn check_contract(target: &dyn Target) -> Result<(), TargetError> {
    assert_fails(target.get("top/absent", 1).await, "NotFound", "top/absent");
    assert_fails(target.head("top/absent").await, "NotFound", "top/absent");
    target.delete("top/absent").await?;
    assert_eq!(target.list("top").await?, Listing::default());
    assert_eq!(target.list_all("").await?, []);
    for key in ["", "../x", "top/../../x", "/top", "top/", "top//x"] {
        assert_fails(target.put(key, Bytes::new()).await, "Invalid", "invalid key");
    }

    let objects = [("top/a b+%41.cfg", 5), ("top/empty", 0), ("top/sub/deep/big", 5 * MIB + 1), ("topmost/x", 1)];
    for (key, size) in objects {
        target.put(key, noise(77)).await?;
        target.put(key, noise(size)).await?;
        assert!(target.get(key, size as u64).await? == noise(size), "{key} has other content");
        let object = target.head(key).await?;
        assert_eq!((&*object.key, object.size), (key, size as u64));
        assert!(object.modified.as_second() > 1_700_000_000, "{object:?}");
    }
    assert_fails(target.get("top/sub/deep/big", 5 * MIB as u64).await, "Invalid", "limit");
    assert_fails(target.head("top/sub").await, "NotFound", "top/sub");
    let listing = target.list("top").await?;
    assert_eq!(listing.directories, ["top/sub"]);
    for (mut listed, count) in
        [(listing.objects, 2), (target.list_all("top").await?, 3), (target.list_all("").await?, 4)]
    {
        listed.sort_by(|a, b| a.key.cmp(&b.key));
        let listed: Vec<_> = listed.iter().map(|object| (&*object.key, object.size as usize)).collect();
        assert_eq!(listed, objects[..count]);
    }
    for (key, _) in objects {
        target.delete(key).await?;
        assert_fails(target.head(key).await, "NotFound", key);
    }
    assert_eq!(target.list("top").await?, Listing::default(), "empty directories remain");

    // Each deletion may prune the directories that the other writers are about to use.
    let writers = (0..4).map(|writer| async move {
        let key = format!("top/shared/deep/{writer}");
        for size in 1..6 {
            match target.put(&key, noise(size)).await {
                // MinIO prunes its own directories, and has answered such a concurrent write with status 403.
                Err(TargetError::Denied(_)) => target.put(&key, noise(size)).await?,
                result => result?,
            }
            assert_eq!(target.get(&key, 10).await?, noise(size));
            target.delete(&key).await?;
        }
        Ok(())
    });
    join_all(writers).await.into_iter().collect::<Result<(), TargetError>>()?;
    assert_eq!(target.list_all("").await?, []);
    Ok(())
}

/// Backs up an image through `writer`, restores it through `reader`, and deletes it.
async fn check_round_trip(writer: Arc<dyn Target>, reader: Arc<dyn Target>) -> Result<(), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    let source = directory.path().join("source");
    let restored = directory.path().join("restored");
    let data = [noise(3 * MIB), vec![0; 3 * MIB].into(), noise(2 * MIB)].concat();
    std::fs::write(&source, &data)?;
    let store = |target| Store::new(target, Options { lock_settle: Duration::ZERO, ..Options::default() });
    let objects = writer.clone();
    let writer = store(writer);
    let reader = store(reader);
    let transfer = Transfer::default();
    writer.backup(&BackupRequest::new("data", "first", "snapshot"), &FileSource::open(&source)?, &transfer).await?;
    assert_eq!(reader.list_volumes().await?, ["data"]);
    reader.export(&reader.image("data", "first").await?, None, &restored, false, &transfer).await?;
    assert!(std::fs::read(&restored)? == data, "the restored image differs");
    assert_eq!(writer.delete_backups("data", &["first".into()]).await?.deleted_blocks, 3);
    for object in objects.list_all("").await? {
        objects.delete(&object.key).await?;
    }
    assert_eq!(objects.list_all("").await?, []);
    Ok(())
}

/// Checks that one client fails while its server is dead or hung, and works again afterwards.
async fn check_recovery(target: &dyn Target, server: &mut Server) -> Result<(), TargetError> {
    target.put("a/kept", noise(MIB)).await?;
    server.kill();
    assert_all_fail(target, "Unavailable", "").await;
    server.restart();
    assert!(target.get("a/kept", u64::MAX).await? == noise(MIB));

    server.pause();
    for _ in 0..10 {
        let write = tokio::time::timeout(Duration::from_millis(20), target.put("a/late", noise(2 * MIB)));
        let read = tokio::time::timeout(Duration::from_millis(20), target.list("a"));
        let (write, read) = tokio::join!(write, read);
        assert!(write.is_err() && read.is_err(), "a paused server answered: {write:?}, {read:?}");
    }
    // Cancelled requests must not leave connections behind, even though the server never answers.
    for attempt in 0.. {
        let open = open_connections(server.port());
        if open <= 1 {
            break;
        }
        assert!(attempt < 1200, "{open} connections remain");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    server.resume();
    target.put("a/kept", noise(9)).await?;
    assert_eq!(target.get("a/kept", 9).await?, noise(9));
    Ok(())
}

/// Counts the connections to `port` that their client has not closed.
fn open_connections(port: u16) -> usize {
    let table = std::fs::read_to_string("/proc/net/tcp").expect("the table of sockets is readable");
    let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    // The columns are the remote address and the inode, which is 0 after the socket was closed.
    rows.filter(|row| row[2].ends_with(&format!(":{port:04X}")) && row[9] != "0").count()
}

#[derive(Clone, Copy)]
enum Fault {
    None,
    /// Answers with this status and body instead of forwarding the request.
    Answer(u16, &'static str),
    /// Closes the connection after this many bytes of responses.
    Truncate(u64),
}

/// A TCP proxy in front of an HTTP server. A fault applies to new connections.
struct Proxy {
    url: String,
    fault: Arc<Mutex<Fault>>,
    /// The headers of the first request on each connection.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    async fn start(port: u16) -> std::io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let proxy = Self { url, fault: Arc::new(Mutex::new(Fault::None)), requests: Arc::default() };
        let fault = proxy.fault.clone();
        let requests = proxy.requests.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let fault = *fault.lock().expect("not poisoned");
                tokio::spawn(Self::serve(client, port, fault, requests.clone()));
            }
        });
        Ok(proxy)
    }

    async fn serve(
        mut client: TcpStream,
        port: u16,
        fault: Fault,
        log: Arc<Mutex<Vec<String>>>,
    ) -> std::io::Result<()> {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(client.read_u8().await?);
        }
        log.lock().expect("not poisoned").push(String::from_utf8_lossy(&head).into());
        let limit = match fault {
            Fault::None => u64::MAX,
            Fault::Truncate(limit) => limit,
            Fault::Answer(status, body) => {
                let length = body.len();
                let answer =
                    format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
                return client.write_all(answer.as_bytes()).await;
            }
        };
        let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
        server.write_all(&head).await?;
        let (mut from_client, mut to_client) = client.split();
        let (from_server, mut to_server) = server.split();
        let mut from_server = from_server.take(limit);
        tokio::select! {
            result = tokio::io::copy(&mut from_client, &mut to_server) => result.map(drop),
            result = tokio::io::copy(&mut from_server, &mut to_client) => result.map(drop),
        }
    }

    /// Sets the fault, and returns a new client that connects through the proxy.
    fn inject(&self, fault: Fault, minio: &Minio) -> Arc<dyn Target> {
        *self.fault.lock().expect("not poisoned") = fault;
        self.take_requests();
        target(&minio.url(), &with(minio.credentials(), "AWS_ENDPOINTS", &self.url))
    }

    fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock().expect("not poisoned"))
    }
}

type Outcome = Result<(), Box<dyn std::error::Error>>;

#[tokio::test]
async fn a_directory_meets_the_contract() -> Outcome {
    let root = tempfile::tempdir()?;
    let directory = target(&format!("vfs://{}", root.path().display()), &Credentials::new());
    check_contract(&*directory).await?;
    check_round_trip(directory.clone(), directory).await
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_full_directory_keeps_the_old_object() -> Outcome {
    let root = tempfile::tempdir()?;
    // The file system exists in the child's mount namespace, until the child's input closes.
    let script = "mount -t tmpfs -o size=1m tmpfs \"$0\" && echo mounted && exec cat";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(root.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    BufReader::new(child.stdout.as_mut().expect("piped")).lines().next().ok_or("cannot mount a tmpfs")??;
    let directory = target(&format!("vfs:///proc/{}/root{}", child.id(), root.path().display()), &Credentials::new());
    directory.put("a/b", noise(9)).await?;
    assert_fails(directory.put("a/b", noise(2 * MIB)).await, "Full", "a/b");
    assert_eq!(directory.get("a/b", 9).await?, noise(9));
    assert_eq!(directory.list_all("").await?.len(), 1, "the temporary file remains");
    child.wait()?;
    assert_all_fail(&*directory, "Unavailable", "does not exist").await;
    Ok(())
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn s3_meets_the_contract_over_tls() -> Outcome {
    let minio = Minio::start_with_tls();
    let url = format!("{}some/prefix", minio.url());
    let credentials = minio.credentials();
    target(&minio.url(), &credentials).put("some/prefix-of-another-store/x", noise(1)).await?;
    let writer = target(&url, &credentials);
    check_contract(&*writer).await?;

    let reader = target(&url, &minio.read_only_credentials());
    assert_fails(reader.put("a/b", noise(1)).await, "Denied", "AccessDenied");
    assert_fails(reader.delete("a/b").await, "Denied", "AccessDenied");
    check_round_trip(writer, reader).await?;

    assert_all_fail(&*target(&url, &with(credentials.clone(), "AWS_SECRET_ACCESS_KEY", "wrong")), "Denied", "403")
        .await;
    assert_all_fail(&*target("s3://missing@us-east-1/", &credentials), "Unavailable", "NoSuchBucket").await;
    // Without system certificates, the client cannot even be created.
    if let Ok(untrusting) = open(&url, &with(credentials.clone(), "AWS_CERT", "")) {
        assert_fails(untrusting.list("a").await, "Rejected", "certificate");
    }
    let other_name = with(credentials, "AWS_ENDPOINTS", &format!("https://localhost:{}", minio.server.port()));
    assert_fails(target(&url, &other_name).list("a").await, "Rejected", "not valid for name");
    Ok(())
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn s3_receives_the_encryption_options_and_creates_conditionally() -> Outcome {
    let minio = Minio::start_with_tls();
    let customer = |key: &str| {
        let credentials = with(minio.credentials(), "AWS_SERVER_SIDE_ENCRYPTION", "sse-c");
        target(&minio.url(), &with(credentials, "AWS_SSE_CUSTOMER_KEY_BASE64", &format!("{}A=", key.repeat(42))))
    };
    customer("B").create("a/b", noise(1)).await?;
    customer("B").create("a/b", noise(2)).await?;
    assert_eq!(customer("B").get("a/b", 9).await?, noise(1));
    assert_eq!(customer("B").head("a/b").await?.size, 1);
    assert!(customer("C").get("a/b", 9).await.is_err());

    // MinIO needs a key server for the other methods, so a proxy answers in its place.
    let proxy = Proxy::start(minio.server.port()).await?;
    proxy.inject(Fault::Answer(500, ""), &minio);
    let credentials = with(minio.credentials(), "AWS_ENDPOINTS", &proxy.url);
    let kms = with(with(credentials.clone(), "AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"), "AWS_SSE_KMS_KEY_ID", "alias/a");
    for (credentials, header) in [
        (with(credentials, "AWS_SERVER_SIDE_ENCRYPTION", "AES256"), "x-amz-server-side-encryption: aes256"),
        (kms, "x-amz-server-side-encryption-aws-kms-key-id: alias/a"),
    ] {
        assert_fails(target(&minio.url(), &credentials).put("a/c", Bytes::new()).await, "Unavailable", "500");
        let requests = proxy.take_requests().concat().to_lowercase();
        assert!(requests.contains(header), "{requests}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn s3_failures_are_never_reported_as_absence() -> Outcome {
    let mut minio = Minio::start();
    let direct = target(&minio.url(), &minio.credentials());
    check_recovery(&*direct, &mut minio.server).await?;

    let proxy = Proxy::start(minio.server.port()).await?;
    for status in [500, 503] {
        assert_all_fail(&*proxy.inject(Fault::Answer(status, ""), &minio), "Unavailable", &status.to_string()).await;
        let requests = proxy.take_requests();
        assert!(requests[2].contains("x-amz-checksum-sha256: "), "object lock requires a checksum: {}", requests[2]);
        let methods: Vec<_> = requests.iter().map(|line| line[..3].to_owned()).collect();
        assert_eq!(methods, ["GET", "HEA", "PUT", "DEL", "GET", "GET"], "each call makes one plain request");
    }
    assert_all_fail(&*proxy.inject(Fault::Answer(301, ""), &minio), "Rejected", "region").await;
    assert_all_fail(&*proxy.inject(Fault::Answer(404, "no route"), &minio), "Unavailable", "404").await;
    assert_all_fail(&*proxy.inject(Fault::Answer(507, ""), &minio), "Full", "507").await;
    let quota = Fault::Answer(403, "<Error><Code>QuotaExceeded</Code></Error>");
    assert_fails(proxy.inject(quota, &minio).put("a/b", Bytes::new()).await, "Full", "QuotaExceeded");
    let echo = Fault::Answer(403, "<Error><Message>Bad addax-test-password</Message></Error>");
    assert_fails(proxy.inject(echo, &minio).list("a").await, "Denied", "Bad ***");
    for body in ["", "<html></html>", "<ListAllMyBucketsResult/>", "<ListBucketResult><Name>a</Name>"] {
        assert_fails(proxy.inject(Fault::Answer(200, body), &minio).list_all("a").await, "Unavailable", "");
    }
    direct.put("a/big", noise(MIB)).await?;
    assert_fails(proxy.inject(Fault::Truncate(MIB as u64), &minio).get("a/big", u64::MAX).await, "Unavailable", "");
    assert_fails(proxy.inject(Fault::Truncate(700), &minio).list("a").await, "Unavailable", "");

    // Only the proxy can reach this name, which includes the bucket.
    proxy.inject(Fault::None, &minio);
    let proxied = with(minio.credentials(), "HTTP_PROXY", &proxy.url);
    let hosted = with(with(proxied.clone(), "AWS_ENDPOINTS", "http://s3.test"), "VIRTUAL_HOSTED_STYLE", "true");
    assert_eq!(target(&minio.url(), &hosted).head("a/big").await?.size, MIB as u64);
    target(&minio.url(), &with(proxied, "NO_PROXY", "example.test,127.0.0.0/8")).head("a/big").await?;
    let requests = proxy.take_requests();
    let lines: Vec<_> = requests.iter().filter_map(|head| head.lines().next()).collect();
    assert_eq!(lines, ["HEAD http://backups.s3.test/a/big HTTP/1.1"]);
    Ok(())
}

#[tokio::test]
#[ignore = "needs root and NFS-Ganesha"]
async fn nfs_meets_the_contract() -> Outcome {
    let mut ganesha = Ganesha::start();
    let url = ganesha.url();
    let none = Credentials::new();
    for version in ["4.1", "4.2"] {
        check_contract(&*target(&format!("{url},nfsvers={version}"), &none)).await?;
    }
    check_round_trip(target(&url, &none), target(&format!("{url},noresvport"), &none)).await?;
    assert_all_fail(&*target(&url.replace("/backups", "/backups/missing"), &none), "Unavailable", "mount").await;

    ganesha.restart_with("Access_Type = RW;", "2");
    assert_all_fail(&*target(&url, &none), "Unavailable", "NFSv4.1").await;

    // The listing needs several replies.
    let many = ganesha.directory().join("many");
    std::fs::create_dir(&many)?;
    (0..6000).try_for_each(|index| std::fs::write(many.join(format!("{index:0200}")), ""))?;
    ganesha.restart_with("Access_Type = RO; PrivilegedPort = true;", "1");
    let reader = target(&url, &none);
    assert_eq!(reader.list("many").await?.objects.len(), 6000);
    let key = format!("many/{:0200}", 0);
    assert_eq!(reader.get(&key, 0).await?, "");
    assert_fails(reader.put("a/b", noise(1)).await, "Denied", "a/b");
    assert_fails(reader.delete(&key).await, "Denied", "many");
    Ok(())
}

#[tokio::test]
#[ignore = "needs root and NFS-Ganesha"]
async fn nfs_recovers_from_a_dead_and_a_hung_server() -> Outcome {
    let mut ganesha = Ganesha::start();
    let nfs = target(&ganesha.url(), &Credentials::new());
    check_recovery(&*nfs, &mut ganesha.server).await?;
    // The client does not notice this restart until it uses its old session.
    ganesha.server.restart();
    if let Err(error) = nfs.put("a/kept", noise(3)).await {
        assert!(matches!(error, TargetError::Unavailable(_)), "{error:?}");
        nfs.put("a/kept", noise(3)).await?;
    }
    assert_eq!(std::fs::read(ganesha.directory().join("a/kept"))?, noise(3));
    Ok(())
}

#[tokio::test]
#[ignore = "needs Azurite"]
async fn azure_meets_the_contract() -> Outcome {
    let azurite = Azurite::start();
    let azure = target(&format!("{}prefix", azurite.url()), &azurite.credentials());
    check_contract(&*azure).await?;
    check_round_trip(azure.clone(), azure).await?;
    let wrong = with(azurite.credentials(), "AZBLOB_ACCOUNT_KEY", "AAAA");
    assert_fails(target(&azurite.url(), &wrong).list("a").await, "Denied", "403");
    assert_all_fail(&*target("azblob://missing@core.windows.net/", &azurite.credentials()), "Unavailable", "").await;
    Ok(())
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn s3_lists_reads_and_locks_versions() -> Outcome {
    use addax_backup_store::target::{LockMode, ObjectLock, Scope};
    use jiff::Timestamp;

    let minio = Minio::start();
    assert_fails(target(&minio.url(), &minio.credentials()).check_object_lock().await, "Invalid", "object lock");
    let bucket = target(&format!("{}some/path", minio.create_locked_bucket("locked")), &minio.credentials());
    bucket.check_object_lock().await?;
    let lock = |mode, hours: i64| {
        let until = Timestamp::from_second(Timestamp::now().as_second() + hours * 3600).expect("a valid time");
        ObjectLock { mode, until }
    };
    let first = lock(LockMode::Compliance, 2);
    let key = "top/a b+%41&=.cfg";
    bucket.put_locked(key, noise(1), first).await?;
    bucket.delete(key).await?;
    bucket.put(key, noise(2)).await?;
    bucket.put(&format!("{key}.other"), noise(3)).await?;
    bucket.put("top/sub/deep", noise(4)).await?;

    let versions = bucket.versions(key, Scope::Object, Timestamp::MAX).await?.versions;
    let found: Vec<_> = versions.iter().map(|found| (&*found.object.key, found.object.size, found.is_marker)).collect();
    assert_eq!(found, [(key, 2, false), (key, 0, true), (key, 1, false)]);
    let children = bucket.versions("top", Scope::Children, Timestamp::MAX).await?;
    assert_eq!((children.versions.len(), children.directories), (4, vec!["top/sub".to_owned()]));
    assert_eq!(bucket.versions("top", Scope::Descendants, Timestamp::MAX).await?.versions.len(), 5);
    assert_eq!(bucket.versions("top", Scope::Descendants, Timestamp::UNIX_EPOCH).await?.versions, []);

    let newest = &versions[0].id;
    let oldest = &versions[2].id;
    assert_eq!(bucket.get_version(key, oldest, 9).await?, noise(1));
    assert_eq!([bucket.version_lock(key, newest).await?, bucket.version_lock(key, oldest).await?], [None, Some(first)]);
    assert_fails(bucket.lock_version(key, oldest, lock(LockMode::Compliance, 1)).await, "Denied", "lock");
    let longer = lock(LockMode::Compliance, 3);
    bucket.lock_version(key, oldest, longer).await?;
    assert_eq!(bucket.version_lock(key, oldest).await?, Some(longer));
    let unknown = "0ab084dd-9949-44b2-b0d3-51baeb218455";
    assert_fails(bucket.get_version(key, unknown, 9).await, "NotFound", "top/");
    assert_fails(bucket.lock_version(key, unknown, longer).await, "NotFound", "top/");
    Ok(())
}
