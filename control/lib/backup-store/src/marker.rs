//! The marker of an initialized store (ADR 114).
//!
//! A mistyped prefix and an unmounted directory both list as an empty store. Only the marker shows that an operator has
//! chosen the location, so that the absence of a backup means something.
//!
//! *Invariant.* Only [`Store::initialize`] writes the marker. A backup never does.

use bytes::Bytes;

use crate::{Error, Result, Store, TargetError};

/// The name of the marker in the root of a store. Its extension makes it count as a sealed object of an encrypted store.
pub(crate) const MARKER_FILE: &str = "addax-store.cfg";

impl Store {
    fn marker(&self) -> String {
        format!("{}/{MARKER_FILE}", self.root())
    }

    /// Returns whether the store is known to have the marker.
    ///
    /// # Errors
    /// The target fails.
    pub async fn is_initialized(&self) -> Result<bool> {
        match self.head(&self.marker()).await {
            // S3 also denies access to a missing object, if the credentials may not list the whole bucket.
            Err(Error::Target(TargetError::Denied(_))) => Ok(false),
            found => Ok(found?.is_some()),
        }
    }

    /// Writes the marker unless it exists. A blank encrypted store also gets its key file, so that a wrong key is noticed
    /// from then on.
    ///
    /// # Errors
    /// [`Error::Key`], or the target fails.
    pub async fn initialize(&self) -> Result<()> {
        if self.is_initialized().await? {
            return Ok(());
        }
        self.prepare_key().await?;
        self.put(&self.marker(), Bytes::from_static(b"{}\n")).await
    }
}
