//! Initializes newly allocated clusters, with backing data or zeroes, before they are referenced.
//!
//! Zeroing is skipped for a cluster that was durably cleared after its last use. This is true of all clusters of a new
//! store on a device whose unmap yields zeroes.

use super::{Blob, Inner};
use crate::{
    alloc::Taken,
    device::Device,
    error::Error,
    injected::{self, Bug},
    map::Place,
    store::IN_FLIGHT,
    sync::all,
};
use std::{cell::Cell, rc::Rc};

/// Initial content of a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fill {
    /// The data of the backing chain.
    Shown,
    /// Zeroes.
    Zeroes,
}

impl Inner {
    /// Initializes clusters allocated for a blob's holes. Returns whether a flush is needed before they are referenced.
    pub(crate) async fn fill(&self, blob: &Blob, clusters: &[(u64, Taken)], fill: Fill) -> Result<bool, Error> {
        let wrote = Cell::new(false);
        let jobs: Vec<_> = clusters.iter().map(|(n, taken)| self.fill_one(blob, *n, *taken, fill, &wrote)).collect();
        all(IN_FLIGHT, jobs).await?;
        Ok(wrote.get())
    }

    async fn fill_one(&self, blob: &Blob, n: u64, taken: Taken, fill: Fill, wrote: &Cell<bool>) -> Result<(), Error> {
        let size = self.cluster_size();
        let to = self.geometry().cluster_offset(taken.cluster);
        // The lookup must not precede the start of this job: in between, an ancestor could be flattened and the cluster
        // of its former parent freed.
        let place = if fill == Fill::Shown { blob.map.view().place(n) } else { Place::Zeroes };
        match place {
            Place::Own(_) | Place::Ancestor(_) if injected::is(Bug::NoCopy) => {}
            Place::Own(from) | Place::Ancestor(from) => {
                let _access = self.accesses.enter();
                wrote.set(true);
                self.device.copy(self.geometry().cluster_offset(from), to, size).await?;
            }
            Place::External => {
                let (device, shown) = self.external_of(blob, n * size, size)?;
                wrote.set(true);
                if shown > 0 {
                    self.device.copy_from(&*device, n * size, to, shown).await?;
                }
                if shown < size {
                    self.device.write_zeroes(to + shown, size - shown).await?;
                }
            }
            Place::Zeroes if taken.zeroed || injected::is(Bug::NoZeroing) => {}
            Place::Zeroes => {
                wrote.set(true);
                self.make_zero(taken.cluster, 1).await?;
            }
        }
        Ok(())
    }

    /// Returns the blob's external device, and how many of the `len` bytes at `offset` are within that device.
    pub(crate) fn external_of(&self, blob: &Blob, offset: u64, len: u64) -> Result<(Rc<dyn Device>, u64), Error> {
        let Some(external) = blob.map.external() else {
            return Err(Error::NoExternal("of the volume".into()));
        };
        let device = self.external(external.id()).device.borrow().clone();
        let device = device.ok_or_else(|| Error::NoExternal(external.id().to_owned()))?;
        let shown = device.size_bytes().saturating_sub(offset).min(len);
        Ok((device, shown))
    }

    /// Zeroes a run of clusters, unless the device reports that the run is a hole.
    pub(crate) async fn make_zero(&self, first: u32, count: u32) -> Result<(), Error> {
        let offset = self.geometry().cluster_offset(first);
        let len = u64::from(count) * self.cluster_size();
        if self.device.next_data(offset, offset + len).await? >= offset + len {
            return Ok(());
        }
        self.zero_bytes(offset, len).await
    }

    /// Zeroes a range of the disk. Uses unmap if unmapped ranges read as zeroes.
    pub(crate) async fn zero_bytes(&self, offset: u64, len: u64) -> Result<(), Error> {
        if self.device.can_unmap() && self.device.unmap_reads_zeroes() {
            self.device.unmap(offset, len).await?;
        } else {
            self.device.write_zeroes(offset, len).await?;
        }
        Ok(())
    }
}
