//! Copying the clusters of one volume, without its ancestors', to another device.

use crate::{
    blob::Blob,
    device::Device,
    error::Error,
    lost::Span,
    store::{IN_FLIGHT, Inner},
    sync::all,
    types::CopyProgress,
};
use std::{cell::Cell, rc::Rc};

impl Inner {
    /// Copies every cluster that the blob owns to the same offset on `target`.
    pub(crate) async fn shallow_copy(
        &self,
        blob: &Rc<Blob>,
        target: &Rc<dyn Device>,
        progress: &dyn Fn(CopyProgress),
    ) -> Result<(), Error> {
        if !blob.data_read_only() {
            return Err(Error::NotPermitted(format!("{:?} is not read-only", blob.name())));
        }
        let cluster = self.cluster_size();
        let size = blob.num_clusters() * self.cluster_size();
        let block = target.block_size();
        if target.size_bytes() < size {
            return Err(Error::Invalid(format!("the target has {} bytes; {size} are needed", target.size_bytes())));
        }
        if block == 0 || !self.device.block_size().is_multiple_of(block) {
            return Err(Error::Invalid(format!(
                "the target's block size of {block} bytes does not divide the store's block size"
            )));
        }
        let _operation = self.begin(&[blob])?;
        let table = blob.map.table();
        let report = Cell::new(CopyProgress { copied_clusters: 0, total_clusters: table.entries(0).count() as u64 });
        progress(report.get());
        let jobs = table.entries(0).map(|(n, entry)| {
            let report = &report;
            async move {
                let mut is_copied = false;
                if entry.is_plain()
                    && !self.verifies(blob)
                    && !self.lost.is_marked(Span::new(entry.cluster(), n * cluster, cluster))
                {
                    let _access = self.accesses.enter();
                    let source = self.geometry().cluster_offset(entry.cluster());
                    is_copied = target.copy_from(&*self.device, source, n * cluster, cluster).await.is_ok();
                }
                if !is_copied {
                    self.salvage(blob, n * cluster, cluster as usize).await?.write_to(&**target).await?;
                }
                let mut now = report.get();
                now.copied_clusters += 1;
                report.set(now);
                progress(now);
                Ok::<_, Error>(())
            }
        });
        all(IN_FLIGHT, jobs).await?;
        // A target without a volatile cache may still have checksums to make durable.
        target.flush().await?;
        Ok(())
    }
}
