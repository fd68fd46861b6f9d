//! An in-memory target with fault injection, and an in-memory volume, for tests.
//!
//! The target's clock is Tokio's, so tests with paused time can let locks expire. Each [`MemoryTarget::client`] stands
//! for one process: it shares the objects, and has its own faults and request log.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

use crate::target::{Listing, Object, Target, TargetError};
use crate::transfer::locked;
use crate::{SECTOR_SIZE, Sink, Source};

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// [`Target::get`].
    Get,
    /// [`Target::head`].
    Head,
    /// [`Target::put`].
    Put,
    /// [`Target::delete`].
    Delete,
    /// [`Target::list`] or [`Target::list_all`].
    List,
}

/// A failure of one request. A fault that does not apply to the request's method has no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request fails without an effect, as with HTTP status 503.
    Unavailable,
    /// The request takes effect, but reports a failure.
    LostReply,
    /// The request never completes.
    Hang,
    /// The request completes after a delay.
    Delay(std::time::Duration),
    /// A read returns only the first half of the object.
    Truncated,
    /// A listing omits the keys that contain this text. An empty text empties the listing.
    Omit(String),
    /// A write fails for lack of space.
    Full,
    /// A write or a deletion is denied.
    ReadOnly,
    /// Any request is denied.
    Denied,
}

type Faults = Box<dyn FnMut(usize, Method, &str) -> Option<Fault> + Send>;

/// A client of an in-memory target.
pub struct MemoryTarget {
    objects: Arc<Mutex<BTreeMap<String, (Bytes, Timestamp)>>>,
    epoch: Instant,
    faults: Mutex<Faults>,
    requests: Mutex<Vec<(Method, String)>>,
}

impl MemoryTarget {
    /// Creates an empty target.
    pub fn new() -> Arc<Self> {
        Self::connect(Arc::default(), Instant::now())
    }

    fn connect(objects: Arc<Mutex<BTreeMap<String, (Bytes, Timestamp)>>>, epoch: Instant) -> Arc<Self> {
        Arc::new(Self { objects, epoch, faults: Mutex::new(Box::new(|_, _, _| None)), requests: Mutex::default() })
    }

    /// Returns another client of the same objects, without faults.
    pub fn client(&self) -> Arc<Self> {
        Self::connect(self.objects.clone(), self.epoch)
    }

    /// Returns an independent target with a copy of the objects.
    pub fn copy(&self) -> Arc<Self> {
        Self::connect(Arc::new(Mutex::new(locked(&self.objects).clone())), self.epoch)
    }

    /// Sets the function that chooses the fault of each request from its number, method and key.
    pub fn inject(&self, faults: impl FnMut(usize, Method, &str) -> Option<Fault> + Send + 'static) {
        *locked(&self.faults) = Box::new(faults);
    }

    /// Returns the method and key of each request of this client.
    pub fn requests(&self) -> Vec<(Method, String)> {
        locked(&self.requests).clone()
    }

    /// Returns the sorted keys that end with `suffix`.
    pub fn keys(&self, suffix: &str) -> Vec<String> {
        locked(&self.objects).keys().filter(|key| key.ends_with(suffix)).cloned().collect()
    }

    /// Runs a request. The server's clock starts in 1970, so that comparisons with the local clock fail tests.
    async fn request<T>(
        &self,
        method: Method,
        key: &str,
        effect: impl FnOnce(&mut BTreeMap<String, (Bytes, Timestamp)>, Timestamp, Option<&Fault>) -> Option<T>,
    ) -> Result<T, TargetError> {
        let number = {
            let mut requests = locked(&self.requests);
            requests.push((method, key.to_owned()));
            requests.len() - 1
        };
        let fault = locked(&self.faults)(number, method, key);
        let text = |cause: &str| format!("{method:?} {key}: {cause}");
        match (&fault, method) {
            (Some(Fault::Unavailable), _) => return Err(TargetError::Unavailable(text("service unavailable"))),
            (Some(Fault::Denied), _) => return Err(TargetError::Denied(text("access denied"))),
            (Some(Fault::Hang), _) => std::future::pending().await,
            (Some(Fault::Delay(delay)), _) => tokio::time::sleep(*delay).await,
            (Some(Fault::Full), Method::Put) => return Err(TargetError::Full(text("no space left"))),
            (Some(Fault::ReadOnly), Method::Put | Method::Delete) => {
                return Err(TargetError::Denied(text("read-only")));
            }
            _ => tokio::task::yield_now().await,
        }
        let now = Timestamp::UNIX_EPOCH + SignedDuration::from_secs(self.epoch.elapsed().as_secs() as i64);
        let result = effect(&mut locked(&self.objects), now, fault.as_ref());
        if fault == Some(Fault::LostReply) {
            return Err(TargetError::Unavailable(text("connection reset")));
        }
        result.ok_or_else(|| TargetError::NotFound(text("not found")))
    }
}

fn object(key: &str, (data, modified): &(Bytes, Timestamp)) -> Object {
    Object { key: key.to_owned(), size: data.len() as u64, modified: *modified }
}

#[async_trait]
impl Target for MemoryTarget {
    async fn get(&self, key: &str, limit: u64) -> Result<Bytes, TargetError> {
        let read = self.request(Method::Get, key, |objects, _, fault| {
            let (data, _) = objects.get(key)?;
            Some(if fault == Some(&Fault::Truncated) { data.slice(..data.len() / 2) } else { data.clone() })
        });
        match read.await? {
            data if data.len() as u64 > limit => Err(TargetError::Invalid(format!("{key} exceeds {limit} bytes"))),
            data => Ok(data),
        }
    }

    async fn head(&self, key: &str) -> Result<Object, TargetError> {
        self.request(Method::Head, key, |objects, _, _| Some(object(key, objects.get(key)?))).await
    }

    async fn put(&self, key: &str, data: Bytes) -> Result<(), TargetError> {
        // Copying releases the caller's buffer, which can be much larger than its content.
        let data = Bytes::copy_from_slice(&data);
        self.request(Method::Put, key, |objects, now, _| Some(objects.insert(key.to_owned(), (data, now)))).await?;
        Ok(())
    }

    async fn delete(&self, key: &str) -> Result<(), TargetError> {
        self.request(Method::Delete, key, |objects, _, _| Some(objects.remove(key))).await.map(drop)
    }

    async fn list(&self, directory: &str) -> Result<Listing, TargetError> {
        let mut objects = Vec::new();
        let mut directories = BTreeSet::new();
        for object in self.list_all(directory).await? {
            if let Some((child, _)) = object.key[directory.len() + 1..].split_once('/') {
                directories.insert(format!("{directory}/{child}"));
            } else {
                objects.push(object);
            }
        }
        Ok(Listing { objects, directories: directories.into_iter().collect() })
    }

    async fn list_all(&self, directory: &str) -> Result<Vec<Object>, TargetError> {
        let prefix = format!("{directory}/");
        let list = self.request(Method::List, directory, |objects, _, fault| {
            let is_omitted = |key: &str| matches!(fault, Some(Fault::Omit(text)) if key.contains(text.as_str()));
            let below = objects.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
            Some(below.filter(|(key, _)| !is_omitted(key)).map(|(key, value)| object(key, value)).collect())
        });
        list.await
    }
}

/// A volume in memory, which is both a [`Source`] and a [`Sink`].
pub struct MemoryVolume {
    data: Mutex<Vec<u8>>,
    snapshots: Mutex<BTreeMap<String, Vec<u8>>>,
}

impl MemoryVolume {
    /// Creates a volume with this content.
    pub fn new(data: Vec<u8>) -> Self {
        Self { data: Mutex::new(data), snapshots: Mutex::default() }
    }

    /// Returns a copy of the content.
    pub fn content(&self) -> Vec<u8> {
        locked(&self.data).clone()
    }

    /// Changes or enlarges the content.
    pub fn edit(&self, change: impl FnOnce(&mut Vec<u8>)) {
        change(&mut locked(&self.data));
    }

    /// Keeps the current content as a snapshot that later backups can use as their base.
    pub fn snapshot(&self, name: &str) {
        locked(&self.snapshots).insert(name.to_owned(), self.content());
    }

    /// Deletes a snapshot.
    pub fn delete_snapshot(&self, name: &str) {
        locked(&self.snapshots).remove(name);
    }

    fn differences(&self, base: &[u8]) -> Vec<Range<u64>> {
        let data = locked(&self.data);
        let sectors = data.chunks(SECTOR_SIZE as usize).zip((0..).step_by(SECTOR_SIZE as usize));
        let differing = sectors.filter(|(sector, start)| match base.get(*start..start + sector.len()) {
            Some(old) => old != *sector,
            None => !crate::block::is_zero(sector),
        });
        differing.map(|(sector, start)| start as u64..(start + sector.len()) as u64).collect()
    }

    fn access(&self, offset: u64, length: usize, access: impl FnOnce(&mut [u8])) -> io::Result<()> {
        let mut data = locked(&self.data);
        let range = data.get_mut(offset as usize..offset as usize + length);
        range.map(access).ok_or_else(|| io::Error::other(format!("{length} bytes at {offset} exceed the volume")))
    }
}

#[async_trait]
impl Source for MemoryVolume {
    fn size(&self) -> u64 {
        locked(&self.data).len() as u64
    }

    async fn read(&self, offset: u64, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        self.access(offset, buffer.len(), |data| buffer.copy_from_slice(data)).map(|()| buffer)
    }

    async fn extents(&self, base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        let Some(base) = base else { return Ok(Some(self.differences(&[]))) };
        Ok(locked(&self.snapshots).get(base).map(|base| self.differences(base)))
    }
}

#[async_trait]
impl Sink for MemoryVolume {
    async fn write(&self, offset: u64, new: Bytes) -> io::Result<()> {
        self.access(offset, new.len(), |data| data.copy_from_slice(&new))
    }

    async fn zero(&self, range: Range<u64>) -> io::Result<()> {
        self.access(range.start, (range.end - range.start) as usize, |data| data.fill(0))
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        Source::read(self, offset, buffer).await
    }

    async fn extents(&self) -> io::Result<Vec<Range<u64>>> {
        Ok(self.differences(&[]))
    }

    async fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}
