//! Names, attributes, the label and the read-only mark.

use crate::{blob::Blob, error::Error, store::LoadedStore, types::BlobId};
use blobstore_format::{
    checksums::{BLOB_NAME, OFF_ATTRIBUTE},
    lvs,
    repair::ABANDONED_ATTRIBUTE,
};
use std::rc::Rc;

/// The label is stored in the user attributes `addax.label.0`, `addax.label.1` and so on.
const LABEL_PREFIX: &str = "addax.label.";
/// Bytes of the label per attribute. An attribute cannot span pages, and one of this size fits into the root page.
const LABEL_CHUNK_BYTES: usize = 3072;

impl Blob {
    pub(crate) fn label(&self) -> Vec<u8> {
        let state = self.state.borrow();
        (0_u32..).map_while(|index| state.md.xattr(&format!("{LABEL_PREFIX}{index}"))).flatten().copied().collect()
    }
}

impl LoadedStore {
    fn check_writable(&self, blob: &Blob) -> Result<(), Error> {
        if blob.md_read_only() {
            return Err(Error::NotPermitted(format!("{:?} is read-only", blob.name())));
        }
        Ok(())
    }

    /// Renames a blob; a snapshot only if `snapshots` is set.
    pub(crate) async fn rename(&self, blob: &Rc<Blob>, name: &str, snapshots: bool) -> Result<(), Error> {
        let old = blob.name();
        if old == name {
            return Ok(());
        }
        let value = lvs::short_name(name).map_err(|e| Error::Invalid(e.to_string()))?;
        if name == BLOB_NAME || self.state.borrow().names.contains_key(name) {
            return Err(Error::Exists(name.to_owned()));
        }
        if !snapshots || blob.flags().unknown_md_ro() != 0 {
            self.check_writable(blob)?;
        }
        let _operation = self.begin(&[blob])?;
        self.state.borrow_mut().names.insert(name.to_owned(), BlobId::INVALID);
        let result = self.commit_md(blob, |md| md.set_xattr(lvs::NAME, value)).await;
        let mut state = self.state.borrow_mut();
        if let Err(error) = result {
            state.names.remove(name);
            return Err(error);
        }
        if state.names.get(&old) == Some(&blob.id) {
            state.names.remove(&old);
        }
        state.names.insert(name.to_owned(), blob.id);
        blob.state.borrow_mut().name = name.to_owned();
        Ok(())
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) async fn set_read_only(&self, blob: &Rc<Blob>) -> Result<(), Error> {
        let _operation = self.begin(&[blob])?;
        if blob.data_read_only() {
            return Ok(());
        }
        // Drain in-flight writes first, so that the content cannot change afterwards.
        let _quiet = self.quiet(blob).await?;
        self.flush_checksums(blob).await?;
        self.commit_md(blob, |md| md.flags.data_ro |= blobstore_format::descriptor::Flags::READ_ONLY).await
    }

    /// Replaces all attributes of the label in one commit.
    pub(crate) async fn set_label(&self, blob: &Rc<Blob>, label: &[u8]) -> Result<(), Error> {
        self.check_writable(blob)?;
        let _operation = self.begin(&[blob])?;
        self.commit_md(blob, |md| {
            md.xattrs.retain(|xattr| !xattr.name.starts_with(LABEL_PREFIX.as_bytes()));
            for (index, chunk) in label.chunks(LABEL_CHUNK_BYTES).enumerate() {
                md.set_xattr(&format!("{LABEL_PREFIX}{index}"), chunk);
            }
        })
        .await
    }

    /// Sets a user attribute.
    pub(crate) async fn set_xattr(&self, blob: &Rc<Blob>, name: &str, value: &[u8]) -> Result<(), Error> {
        if name.is_empty()
            || [lvs::NAME, lvs::UUID, OFF_ATTRIBUTE, ABANDONED_ATTRIBUTE, super::droppable::RANK_ATTRIBUTE]
                .contains(&name)
        {
            return Err(Error::Invalid(format!("the attribute {name:?} cannot be changed")));
        }
        self.check_writable(blob)?;
        let _operation = self.begin(&[blob])?;
        self.commit_md(blob, |md| md.set_xattr(name, value)).await
    }
}
