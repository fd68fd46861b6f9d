//! Reads the source of a live import: an NBD export, a raw file, a block device, or an lvol on a disk of SPDK.
//!
//! *Invariants.*
//! - A file, device or socket is used only if the node permits it. So are the addresses that only the node itself can
//!   reach. No API object can widen either (ADR 73).
//! - A load begins only from a raw disk. It continues only from a source that matches its evidence, or that an operator
//!   has accepted (ADR 94).
//!
//! *Failures.* A source that is not permitted or not recognized yields `FAILED_PRECONDITION`, one that is not a raw disk or a usable lvol
//! `INVALID_ARGUMENT`, and one that cannot be read `UNAVAILABLE`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_api::facts::{Loading, SourceEvidence};
use addax_api::shell::quote;
use addax_backup_store::Source;
use addax_proto::backup_v1 as pb;
use blobstore_format::image::{ImageError, OpenError};
use reqwest::Url;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::Status;

use super::local::RawFile;
use super::lvol::LvolSource;
use super::permit::{self, PERMITS, path_of};
use super::source::Origin;
use super::{BLOCK_BYTES, evidence};
use crate::import::contents::Ends;
use crate::import::is_local;

/// The file in [`PERMITS`] that permits loopback and link-local addresses.
const LOCAL_ADDRESSES: &str = "allow-local-addresses";
const NBD_PORT: u16 = 10809;
/// Deadline of opening a source, and of reading from a file.
pub(super) const DEADLINE: Duration = Duration::from_secs(60);
/// Deadline of opening an lvol. That reads the metadata region of its disk, which can be 0.4 % of the disk.
const LVOL_DEADLINE: Duration = Duration::from_secs(1800);
/// Time for which the first read may wait for the list of holes. A longer listing is repeated during the load.
const LISTING_DEADLINE: Duration = Duration::from_secs(1);
/// Number and size of the samples in the ID of a source. They are spread evenly from its start to its end.
const SAMPLES: u64 = 16;
const SAMPLE_BYTES: u64 = 32 << 10;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The location of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Import {
    /// The digest of the URL.
    location: String,
    address: Address,
    /// The name of the NBD export.
    export: String,
    /// The name or the UUID of the lvol, if the file or the device holds an lvstore.
    lvol: Option<String>,
    permits: PathBuf,
    /// The fingerprint that an operator has accepted, or an empty string.
    pub accepted: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Address {
    Tcp(String),
    Socket(PathBuf),
    File(PathBuf),
}

/// An open source.
struct Connection {
    reader: Box<dyn Source>,
    /// The metadata that is part of the source's ID.
    identity: Vec<u8>,
    /// The value of [`Origin::object`].
    object: String,
    /// The sector size in bytes, if the source records one.
    sector_size: Option<u32>,
}

impl Import {
    /// Parses the URL of a source for the agent with this state directory.
    pub fn new(url: &str, state_directory: &Path) -> Result<Self, Status> {
        let parse = || {
            let url = Url::parse(url).ok()?;
            let path =
                Url::parse(&format!("file:///{}", url.path().trim_start_matches('/'))).ok()?.to_file_path().ok()?;
            let address = match (url.scheme(), url.host_str().unwrap_or_default()) {
                ("file" | "lvol", "") => Address::File(path.clone()),
                ("nbd+unix", "") => {
                    let socket = url.query_pairs().find(|(name, path)| name == "socket" && path.starts_with('/'))?;
                    Address::Socket(socket.1.as_ref().into())
                }
                ("nbd", host) if !host.is_empty() => Address::Tcp(format!("{host}:{}", url.port().unwrap_or(NBD_PORT))),
                _ => return None,
            };
            // Only the first slash separates the name of an export.
            let export = &path.to_str()?[usize::from(!url.path().starts_with("//"))..];
            // Without a name, the error lists the lvols.
            let name = url.query_pairs().find(|(key, _)| key == "name").map(|(_, name)| name.into_owned());
            let lvol = (url.scheme() == "lvol").then(|| name.unwrap_or_default());
            Some(Self {
                location: evidence::digest(url.as_str().as_bytes()),
                address,
                export: export.to_owned(),
                lvol,
                permits: state_directory.join(PERMITS),
                accepted: String::new(),
            })
        };
        parse().ok_or_else(|| {
            Status::invalid_argument(format!(
                "importFrom.url is {:?}: nbd://HOST[:PORT][/EXPORT], nbd+unix:///[EXPORT]?socket=PATH, file:///PATH \
                 and lvol:///PATH?name=LVOL are allowed, with an absolute PATH",
                addax_api::redact::url(url)
            ))
        })
    }

    pub async fn open(&self) -> Result<Origin, Status> {
        self.open_and_notify(|| ()).await
    }

    /// Calls `on_data` as soon as the source has returned any data.
    pub async fn open_and_notify(&self, on_data: impl FnOnce() + Send) -> Result<Origin, Status> {
        let open = async {
            let Connection { reader, mut identity, object, .. } = self.connect().await?;
            if !evidence::responds(&*reader).await {
                return Err(self.failed("all reads fail"));
            }
            on_data();
            let extents = timeout(LISTING_DEADLINE, reader.extents(None)).await.ok().and_then(Result::ok).flatten();
            let size = reader.size();
            identity.extend(size.to_be_bytes());
            let last = size.saturating_sub(1) / SAMPLE_BYTES;
            let starts = (0..SAMPLES).map(|index| last * index / (SAMPLES - 1) * SAMPLE_BYTES);
            let ranges: Vec<_> = starts.map(|start| start..start + SAMPLE_BYTES).collect();
            identity.extend(evidence::read(&*reader, &ranges).await.map_err(|error| self.failed(error))?.concat());
            let id = evidence::digest(&identity);
            Ok(Origin { id, object, size, extents, blank_from: 0, reader })
        };
        self.before_deadline(open).await
    }

    /// Limits the time for which a source is being opened.
    async fn before_deadline<T>(&self, open: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let deadline = if self.lvol.is_some() { LVOL_DEADLINE } else { DEADLINE };
        timeout(deadline, open).await.map_err(|_| self.failed(format!("no response within {deadline:?}")))?
    }

    /// Checks the format of the source, and returns its geometry.
    pub async fn probe(&self) -> Result<pb::ImportedImage, Status> {
        let Connection { reader, sector_size, .. } = self.before_deadline(self.connect()).await?;
        if !evidence::responds(&*reader).await {
            return Err(self.failed("all reads fail"));
        }
        let sector_size = self.require_raw(&*reader).await?.sector_size().or(sector_size).unwrap_or_default();
        Ok(pb::ImportedImage { size_bytes: reader.size(), sector_size, ..Default::default() })
    }

    async fn require_raw(&self, source: &dyn Source) -> Result<Ends, Status> {
        let ends = Ends::fetch(source).await.map_err(|error| self.failed(error))?;
        if let Some(name) = ends.foreign_format().or(ends.is_qcow2().then_some("qcow2")) {
            return Err(Status::invalid_argument(format!(
                "the source has the {name} format, and is not a raw disk; unpack it, convert it with `qemu-img convert \
                 -O raw`, or export its contents with `qemu-nbd --read-only --format FORMAT`"
            )));
        }
        if !source.size().is_multiple_of(512) {
            return Err(Status::invalid_argument(format!(
                "the source has {} bytes, which is not a multiple of 512; it is truncated or is not a raw disk",
                source.size()
            )));
        }
        Ok(ends)
    }

    /// Checks the source of a load that is about to begin, and returns its evidence.
    pub async fn begin(&self, origin: &Origin) -> Result<Box<SourceEvidence>, Status> {
        self.require_raw(&*origin.reader).await?;
        let mut found = self.observe(origin, None).await?;
        found.copied = Some(Vec::new());
        Ok(found)
    }

    /// Fails unless the load may continue from `origin`. Returns the evidence that applies from now on.
    pub async fn resume(
        &self,
        volume: &str,
        loading: &Loading,
        origin: &Origin,
    ) -> Result<Box<SourceEvidence>, Status> {
        let remedy = format!(
            "provide the original source, or name its new location with `addax volume set {volume} --import URL`"
        );
        // The recorded size is rounded up to 4 KiB.
        if origin.size.saturating_add(4096) <= loading.size_bytes {
            return Err(Status::failed_precondition(format!(
                "it is smaller than the disk that the volume began to load; {remedy}"
            )));
        }
        let known = loading.progress.evidence.as_deref();
        let mut found = self.observe(origin, known).await?;
        let compared = evidence::observe_copied(&*origin.reader, origin.extents.as_deref(), &found).await;
        let mut compared = compared.map_err(|error| self.failed(error))?;
        // A slow list of holes is worth the wait only if the load would otherwise wait for an operator.
        let needs_comparison = known.is_some_and(|known| {
            evidence::recognizes(known, &found, true) && !evidence::recognizes(known, &found, false)
        });
        if needs_comparison
            && compared.is_none()
            && origin.extents.is_none()
            && found.copied.is_some()
            && evidence::fingerprint(&found) != self.accepted
            && let Ok(Ok(Some(extents))) = timeout(DEADLINE, origin.reader.extents(None)).await
        {
            let repeated = evidence::observe_copied(&*origin.reader, Some(extents.as_slice()), &found).await;
            compared = repeated.map_err(|error| self.failed(error))?;
        }
        found.copied_digest = compared.unwrap_or(found.copied_digest);
        let fingerprint = evidence::fingerprint(&found);
        if known.map_or(origin.id == loading.source_id, |known| evidence::recognizes(known, &found, compared.is_some()))
        {
            return Ok(found);
        }
        self.require_raw(&*origin.reader).await?;
        if fingerprint == self.accepted {
            return Ok(found);
        }
        let why = if known.is_some_and(|known| evidence::recognizes(known, &found, true)) {
            "it has failed or moved, and its samples match, but they cannot distinguish the original disk from a clone"
        } else {
            "it is not the disk that the volume began to load, or it has been modified or has become partly unreadable"
        };
        Err(Status::failed_precondition(format!(
            "{why}. If you are sure that it has the same data, run `addax volume set {volume} --accept-source \
             {fingerprint}`. Otherwise, {remedy}"
        )))
    }

    async fn observe(&self, origin: &Origin, known: Option<&SourceEvidence>) -> Result<Box<SourceEvidence>, Status> {
        let known = known.cloned().unwrap_or_else(|| evidence::plan(origin.extents.as_deref().unwrap_or_default()));
        let found = evidence::observe(&*origin.reader, &origin.id, &known).await.map_err(|error| self.failed(error))?;
        let location = self.location.clone();
        Ok(Box::new(SourceEvidence { location, object: origin.object.clone(), interrupted: false, ..found }))
    }

    /// Whether a source that failed to open with `status` is only in use or not permitted, rather than lost.
    pub async fn is_withheld(&self, status: &Status) -> bool {
        let is_forbidden = status.code() == tonic::Code::FailedPrecondition;
        let (Address::File(path) | Address::Socket(path)) = &self.address else { return is_forbidden };
        let check = async {
            if is_forbidden {
                let path = path.clone();
                let permits = self.permits.clone();
                return spawn_blocking(move || !permit::is_missing(&permits, &path)).await.ok();
            }
            let inode = self.permitted(path).await.ok()?;
            let error = spawn_blocking(move || RawFile::open(&inode).err()).await.ok()??;
            Some(matches!(error.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::PermissionDenied))
        };
        matches!(timeout(DEADLINE, check).await, Ok(Some(true)))
    }

    async fn connect(&self) -> Result<Connection, Status> {
        if let Address::File(path) = &self.address {
            let file = self.open_file(path).await?;
            let identity = file.modified.to_be_bytes().to_vec();
            let object = evidence::digest(file.identity.as_bytes());
            return match &self.lvol {
                Some(name) => self.open_lvol(file, name).await,
                None => Ok(Connection { reader: Box::new(file), identity, object, sector_size: None }),
            };
        }
        // Another connection may lead to another disk, so the one that reads the data also lists the holes.
        let mut client =
            addax_nbd::Client::start_with_allocation(self.stream().await?, &self.export, BLOCK_BYTES).await;
        if client.is_err() {
            client = addax_nbd::Client::start(self.stream().await?, &self.export).await;
        }
        let client = client.map_err(|error| self.failed(error))?;
        Ok(Connection { reader: Box::new(client), identity: Vec::new(), object: String::new(), sector_size: None })
    }

    async fn open_lvol(&self, disk: RawFile, name: &str) -> Result<Connection, Status> {
        // Two lvols of one disk are different sources, even if their samples match.
        let identity = [&disk.modified.to_be_bytes()[..], name.as_bytes()].concat();
        let object = evidence::digest(format!("{}/{name}", disk.identity).as_bytes());
        let name = name.to_owned();
        match spawn_blocking(move || LvolSource::open(disk, &name)).await.map_err(|error| self.failed(error))? {
            Ok(lvol) => {
                let sector_size = Some(lvol.sector_size());
                Ok(Connection { reader: Box::new(lvol), identity, object, sector_size })
            }
            Err(OpenError::Image(error @ ImageError::Io { .. })) => Err(self.failed(error)),
            Err(error) => Err(Status::invalid_argument(error.to_string())),
        }
    }

    async fn stream(&self) -> Result<Box<dyn Stream>, Status> {
        let failed = |error| self.failed::<io::Error>(error);
        let host = match &self.address {
            Address::Tcp(host) => host,
            Address::Socket(path) | Address::File(path) => {
                let inode = self.permitted(path).await?;
                return Ok(Box::new(UnixStream::connect(path_of(&inode)).await.map_err(failed)?));
            }
        };
        let addresses: Vec<_> = tokio::net::lookup_host(host.as_str()).await.map_err(failed)?.collect();
        let permit = self.permits.join(LOCAL_ADDRESSES);
        if addresses.iter().any(|address| is_local(address.ip())) && !permit.exists() {
            return Err(Status::failed_precondition(format!(
                "{host} is a local address of the node; to permit imports from such addresses, create the file {} on \
                 each node",
                permit.display()
            )));
        }
        let stream = TcpStream::connect(addresses.as_slice()).await.map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        Ok(Box::new(stream))
    }

    async fn open_file(&self, path: &Path) -> Result<RawFile, Status> {
        let inode = self.permitted(path).await?;
        let opened = spawn_blocking(move || RawFile::open(&inode)).await;
        opened.map_err(|error| self.failed(error))?.map_err(|error| self.failed(error))
    }

    /// Returns a descriptor of the inode at `path`, without opening it for I/O, if the node permits it.
    async fn permitted(&self, path: &Path) -> Result<File, Status> {
        let permits = self.permits.clone();
        let wanted = path.to_owned();
        let find = move || permit::open(&permits, &wanted);
        // All causes have one message, which therefore does not reveal which files the node has.
        spawn_blocking(find).await.map_err(|error| self.failed(error))?.ok_or_else(|| {
            Status::failed_precondition(format!(
                "{} does not exist, is not permitted as a source, or was replaced; to permit it, run `{}` on the node. A \
                 permit follows no symbolic link that an unprivileged user can change",
                quote(path),
                permit::command(&self.permits, path)
            ))
        })
    }

    fn failed<E: std::fmt::Display>(&self, error: E) -> Status {
        let source = match &self.address {
            Address::Tcp(host) => host.clone(),
            Address::Socket(path) | Address::File(path) => quote(path),
        };
        Status::unavailable(format!("cannot read the source {source}: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{FileExt, symlink};

    use tonic::Code;

    use super::*;
    use crate::load::source::ReadError;

    #[test]
    fn urls_are_parsed() {
        let parse = |url| Import::new(url, Path::new("/")).map(|import| (import.address, import.export)).ok();
        assert_eq!(parse("nbd://host"), Some((Address::Tcp("host:10809".to_owned()), String::new())));
        assert_eq!(parse("nbd://[::1]:1/a%20b"), Some((Address::Tcp("[::1]:1".to_owned()), "a b".to_owned())));
        assert_eq!(parse("nbd+unix:////a?socket=/s"), Some((Address::Socket("/s".into()), "/a".to_owned())));
        assert_eq!(parse("file:///a%20b").unwrap().0, Address::File("/a b".into()));
        assert!(["file://host/a", "nbd+unix:///a", "http://host/a"].into_iter().all(|url| parse(url).is_none()));
    }

    #[tokio::test]
    async fn only_the_sources_that_the_node_permits_are_opened() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        let open =
            async |url: String| Import::new(&url, root.path()).unwrap().open().await.err().map(|error| error.code());
        let file = |name: &str| format!("file://{}", at(name).display());
        [PERMITS, "disks"].into_iter().for_each(|name| fs::create_dir(at(name)).unwrap());
        ["disks/raw", "disks-secret"].into_iter().for_each(|name| fs::write(at(name), "data").unwrap());
        symlink(at("disks-secret"), at("disks/link")).unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(at("socket")).unwrap();
        assert_eq!(open(file("disks/raw")).await, Some(Code::FailedPrecondition));

        symlink(at("disks"), at(PERMITS).join("disks")).unwrap();
        assert_eq!(open(file("disks/raw")).await, None);
        let socket = format!("nbd+unix:///?socket={}", at("socket").display());
        for url in [file("disks-secret"), file("disks/link"), socket, "nbd://127.0.0.1:1".to_owned()] {
            assert_eq!(open(url).await, Some(Code::FailedPrecondition));
        }
    }

    /// Returns the import of a new permitted file.
    fn import_of(root: &Path, name: &str, data: &[u8]) -> Import {
        let path = root.join(PERMITS).join(name);
        fs::create_dir_all(root.join(PERMITS)).unwrap();
        let file = File::create(&path).unwrap();
        file.write_all_at(data, 0).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        Import::new(&format!("file://{}", path.display()), root).unwrap()
    }

    #[tokio::test]
    async fn only_a_raw_disk_is_imported() {
        let root = tempfile::tempdir().unwrap();
        let disk = |size: usize, offset: usize, signature: &[u8]| {
            let mut data = vec![0; size];
            data[offset..offset + signature.len()].copy_from_slice(signature);
            import_of(root.path(), &format!("{size}-{offset}"), &data)
        };
        for import in [disk(1024, 0, b"QFI\xfb"), disk(16896, 16384, b"conectix"), disk(1000, 0, b"")] {
            assert_eq!(import.probe().await.unwrap_err().code(), Code::InvalidArgument);
            let origin = import.open().await.unwrap();
            assert!(import.begin(&origin).await.is_err());
            assert_eq!(
                import.resume("v", &Loading::default(), &origin).await.unwrap_err().code(),
                Code::InvalidArgument
            );
        }
        assert_eq!(disk(16384, 4096, b"EFI PART").probe().await.unwrap().sector_size, 4096);
    }

    #[tokio::test]
    async fn rule_29_a_load_continues_only_from_the_same_data_or_from_an_accepted_source() {
        let root = tempfile::tempdir().unwrap();
        let [first, moved, other, third] =
            [("a", 1), ("b", 1), ("c", 2), ("d", 3)].map(|(name, byte)| import_of(root.path(), name, &[byte; 8192]));
        let origin = first.open().await.unwrap();
        let mut loading = Loading { source_id: origin.id.clone(), size_bytes: origin.size, ..Loading::default() };
        // A load of release 0.1 has no evidence.
        for known in [None, Some(first.begin(&origin).await.unwrap())] {
            loading.progress.evidence = known;
            let resume = async |import: &Import, accepted: &str| {
                let import = Import { accepted: accepted.to_owned(), ..import.clone() };
                import.resume("v", &loading, &import.open().await.unwrap()).await
            };
            resume(&moved, "").await.unwrap();
            let error = resume(&other, "").await.unwrap_err();
            let fingerprint = &error.message().split_once("--accept-source ").unwrap().1[..32];
            resume(&other, fingerprint).await.unwrap();
            resume(&third, fingerprint).await.unwrap_err();
        }
    }

    #[tokio::test]
    async fn an_lvol_is_read_through_its_snapshots_and_its_disk_is_not_changed() {
        let root = tempfile::tempdir().unwrap();
        let case = blobstore_golden::case("crafted-base");
        let sparse = case.image();
        let mut disk = vec![0; case.device_size as usize];
        blobstore_format::ReadAt::read_at(&sparse, 0, &mut disk).unwrap();
        import_of(root.path(), "disk", &disk);
        let path = root.path().join(PERMITS).join("disk");
        let import = |query: &str| Import::new(&format!("lvol://{}{query}", path.display()), root.path()).unwrap();

        let error = import("").probe().await.unwrap_err();
        assert!(error.code() == Code::InvalidArgument && error.message().contains(r#""alpha", "beta""#), "{error}");

        let expected = blobstore_format::image::LvolReader::open(&sparse, "alpha").unwrap();
        let probed = import("?name=alpha").probe().await.unwrap();
        assert_eq!((probed.size_bytes, probed.sector_size), (expected.size(), expected.block_size()));
        let origin = import("?name=alpha").open().await.unwrap();
        let mut content = vec![0; expected.size() as usize];
        expected.read(0, &mut content).unwrap();
        assert!(origin.reader.fetch(0..expected.size()).await.unwrap().0 == content);
        assert_ne!(import("?name=alpha-snap").open().await.unwrap().id, origin.id);
        assert!(fs::read(&path).unwrap() == disk);
    }

    #[tokio::test]
    async fn a_file_is_padded_and_is_not_read_after_it_has_changed() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join(PERMITS).join("raw");
        fs::create_dir(root.path().join(PERMITS)).unwrap();
        let file = File::create(&path).unwrap();
        file.write_all_at(b"end", 9 * BLOCK_BYTES).unwrap();
        let import = Import::new(&format!("file://{}", path.display()), root.path()).unwrap();
        let origin = import.open().await.unwrap();
        let last = 9 * BLOCK_BYTES..9 * BLOCK_BYTES + 4;
        assert_eq!(origin.reader.fetch(last.clone()).await.unwrap(), (b"end\0".to_vec(), 3));
        assert_eq!(origin.reader.extents(None).await.unwrap().unwrap().last().unwrap().end, 10 * BLOCK_BYTES);
        assert_eq!(import.open().await.unwrap().id, origin.id);

        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert!(matches!(ReadError::new(0, origin.reader.fetch(last).await.unwrap_err()), ReadError::Lost(_)));
        assert_ne!(import.open().await.unwrap().id, origin.id);
    }

    #[tokio::test]
    async fn a_source_that_is_in_use_or_not_permitted_is_not_lost() {
        let root = tempfile::tempdir().unwrap();
        let import = import_of(root.path(), "raw", &[1; 512]);
        let path = root.path().join(PERMITS).join("raw");
        let is_withheld = async |import: &Import| import.is_withheld(&import.open().await.err().unwrap()).await;
        assert!(is_withheld(&Import { permits: root.path().join("none"), ..import.clone() }).await);
        let writer = File::open(&path).unwrap();
        writer.lock().unwrap();
        assert!(is_withheld(&import).await);
        fs::remove_file(path).unwrap();
        assert!(!is_withheld(&import).await);
    }
}
