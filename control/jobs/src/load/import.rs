//! Reads the source of a live import: an NBD export, a raw file or a block device.
//!
//! *Invariants.*
//! - A file, device or socket is used only if the node's directory [`PERMITS`] contains it, or a symbolic link to it or
//!   to a directory above it. The check applies to the opened inode, so a concurrent rename cannot defeat it. The same
//!   directory permits the addresses that only the node itself can reach. No API object can widen either (ADR 73).
//! - The identity of a source covers its size, samples of its data and, for a regular file, its modification time.
//!
//! *Failures.* A source that is not permitted yields `FAILED_PRECONDITION`, and one that cannot be read `UNAVAILABLE`.

use std::fs::{self, File, Metadata};
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use addax_backup_store::{Source, nbd};
use futures::future::try_join_all;
use nix::errno::Errno;
use nix::libc::O_PATH;
use nix::unistd::{Whence, lseek};
use reqwest::Url;
use ring::digest::{Context, SHA256};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::Status;

use super::BLOCK_BYTES;
use super::source::Origin;
use crate::import::is_local;

/// The directory, within the agent's state directory, that lists the sources which the node permits.
const PERMITS: &str = "import-sources";
/// The file in [`PERMITS`] that permits loopback and link-local addresses.
const LOCAL_ADDRESSES: &str = "allow-local-addresses";
const NBD_PORT: u16 = 10809;
/// Deadline of opening a source, and of reading from a file.
const DEADLINE: Duration = Duration::from_secs(60);
/// Time for which the first read may wait for the list of holes. A longer listing is repeated during the load.
const LISTING_DEADLINE: Duration = Duration::from_secs(1);
/// Number and size of the samples that identify a source. They are spread evenly from its start to its end.
const SAMPLES: u64 = 16;
const SAMPLE_BYTES: u64 = 32 << 10;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The location of a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Import {
    address: Address,
    /// The name of the NBD export.
    export: String,
    permits: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Address {
    Tcp(String),
    Socket(PathBuf),
    File(PathBuf),
}

impl Import {
    /// Parses the URL of a source for the agent with this state directory.
    pub fn new(url: &str, state_directory: &Path) -> Result<Self, Status> {
        let parse = || {
            let url = Url::parse(url).ok()?;
            let path =
                Url::parse(&format!("file:///{}", url.path().trim_start_matches('/'))).ok()?.to_file_path().ok()?;
            let address = match (url.scheme(), url.host_str().unwrap_or_default()) {
                ("file", "") => Address::File(path.clone()),
                ("nbd+unix", "") => {
                    Address::Socket(url.query_pairs().find(|(name, _)| name == "socket")?.1.as_ref().into())
                }
                ("nbd", host) if !host.is_empty() => Address::Tcp(format!("{host}:{}", url.port().unwrap_or(NBD_PORT))),
                _ => return None,
            };
            // Only the first slash separates the name of an export.
            let export = &path.to_str()?[usize::from(!url.path().starts_with("//"))..];
            Some(Self { address, export: export.to_owned(), permits: state_directory.join(PERMITS) })
        };
        parse().ok_or_else(|| {
            Status::invalid_argument(format!(
                "importFrom.url is {:?}: nbd://HOST[:PORT][/EXPORT], nbd+unix:///[EXPORT]?socket=PATH and file:///PATH \
                 are allowed",
                addax_api::redact::url(url)
            ))
        })
    }

    pub async fn open(&self) -> Result<Origin, Status> {
        let open = async {
            // Many NBD servers accept only one connection at a time, so the listing comes first.
            let extents = timeout(LISTING_DEADLINE, self.extents()).await.ok().flatten();
            let mut identity = Context::new(&SHA256);
            let (reader, size) = self.connect(&mut identity).await?;
            identity.update(&size.to_be_bytes());
            let last = size.saturating_sub(1) / SAMPLE_BYTES;
            let starts = (0..SAMPLES).map(|index| last * index / (SAMPLES - 1) * SAMPLE_BYTES);
            let samples = try_join_all(starts.map(|start| reader.fetch(start..start + SAMPLE_BYTES))).await;
            samples.map_err(|error| self.failed(error))?.iter().for_each(|(data, _)| identity.update(data));
            let id = identity.finish().as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect();
            Ok(Origin { id, size, extents, blank_from: 0, reader })
        };
        timeout(DEADLINE, open).await.map_err(|_| self.failed(format!("no response within {DEADLINE:?}")))?
    }

    /// Returns the size of the source in bytes.
    pub async fn size(&self) -> Result<u64, Status> {
        let found = timeout(DEADLINE, self.connect(&mut Context::new(&SHA256))).await;
        Ok(found.map_err(|_| self.failed(format!("no response within {DEADLINE:?}")))??.1)
    }

    /// Returns the blocks that may differ from zeroes, or `None` if the source cannot tell.
    pub async fn extents(&self) -> Option<Vec<Range<u64>>> {
        if let Address::File(path) = &self.address {
            let file = self.open_file(path).await.ok()?;
            return spawn_blocking(move || file.extents()).await.ok()?.ok();
        }
        nbd::allocated_blocks(self.stream().await.ok()?, &self.export, BLOCK_BYTES).await.ok()
    }

    async fn connect(&self, identity: &mut Context) -> Result<(Box<dyn Source>, u64), Status> {
        if let Address::File(path) = &self.address {
            let file = self.open_file(path).await?;
            identity.update(&file.modified.to_be_bytes());
            let size = file.size;
            return Ok((Box::new(file), size));
        }
        let client =
            nbd::Client::start(self.stream().await?, &self.export).await.map_err(|error| self.failed(error))?;
        let size = client.size();
        Ok((Box::new(client), size))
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
        let find = move || {
            let inode = File::options().read(true).custom_flags(O_PATH).open(wanted).ok()?;
            let resolved = fs::read_link(path_of(&inode)).ok()?;
            let mut roots = fs::read_dir(permits).ok()?.filter_map(|entry| entry.ok()?.path().canonicalize().ok());
            roots.any(|root| resolved.starts_with(root)).then_some(inode)
        };
        // The two causes have one message, which therefore does not reveal which files the node has.
        spawn_blocking(find).await.map_err(|error| self.failed(error))?.ok_or_else(|| {
            let path = path.display();
            let permits = self.permits.display();
            Status::failed_precondition(format!(
                "{path} does not exist or is not permitted as a source; to permit it, run \
                 `mkdir -p {permits} && ln -s {path} {permits}/` on the node"
            ))
        })
    }

    fn failed<E: std::fmt::Display>(&self, error: E) -> Status {
        let source = match &self.address {
            Address::Tcp(host) => host.clone(),
            Address::Socket(path) | Address::File(path) => path.display().to_string(),
        };
        Status::unavailable(format!("cannot read the source {source}: {error}"))
    }
}

/// Returns a path that resolves to the inode of a descriptor.
fn path_of(inode: &File) -> PathBuf {
    format!("/proc/self/fd/{}", inode.as_raw_fd()).into()
}

/// A regular file or a block device.
#[derive(Clone)]
struct RawFile {
    file: Arc<File>,
    size: u64,
    modified: i128,
}

/// Returns the modification time of a regular file in nanoseconds, or 0 for a device.
fn modified(metadata: &Metadata) -> i128 {
    if metadata.is_file() {
        i128::from(metadata.mtime()) * 1_000_000_000 + i128::from(metadata.mtime_nsec())
    } else {
        0
    }
}

impl RawFile {
    fn open(inode: &File) -> io::Result<Self> {
        let metadata = inode.metadata()?;
        if !metadata.is_file() && !metadata.file_type().is_block_device() {
            return Err(io::Error::other("it is neither a regular file nor a block device"));
        }
        let mut file = File::open(path_of(inode))?;
        let size = file.seek(SeekFrom::End(0))?;
        Ok(Self { file: Arc::new(file), size, modified: modified(&metadata) })
    }

    fn extents(&self) -> nix::Result<Vec<Range<u64>>> {
        let mut extents = Vec::new();
        let mut end = 0;
        while end < self.size {
            let start = match lseek(&*self.file, end.cast_signed(), Whence::SeekData) {
                Err(Errno::ENXIO) => break,
                start => start?,
            };
            end = lseek(&*self.file, start, Whence::SeekHole)?.cast_unsigned().next_multiple_of(BLOCK_BYTES);
            extents.push(start.cast_unsigned()..end);
        }
        Ok(extents)
    }
}

#[tonic::async_trait]
impl Source for RawFile {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&self, offset: u64, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        let raw = self.clone();
        let read = spawn_blocking(move || {
            raw.file.read_exact_at(&mut buffer, offset)?;
            if modified(&raw.file.metadata()?) != raw.modified {
                return Err(io::Error::other("the file has been modified"));
            }
            Ok(buffer)
        });
        let late = |_| io::Error::new(io::ErrorKind::ResourceBusy, format!("no response within {DEADLINE:?}"));
        timeout(DEADLINE, read).await.map_err(late)??
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tonic::Code;

    use super::super::source::ReadError;
    use super::*;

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
        assert_eq!(import.extents().await.unwrap().last().unwrap().end, 10 * BLOCK_BYTES);
        assert_eq!(import.open().await.unwrap().id, origin.id);

        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert!(matches!(ReadError::new(0, origin.reader.fetch(last).await.unwrap_err()), ReadError::Lost(_)));
        assert_ne!(import.open().await.unwrap().id, origin.id);
    }
}
