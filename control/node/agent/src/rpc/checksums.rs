//! RPC methods for the checksums of an lvstore, which [`engine_rpc::checksums`] describes.

use engine_rpc::checksums::{EnableChecksums, Pass, SetChecksums, Verified, Verify};
use serde_json::{Value, json};
use uuid::Uuid;

use super::lvol::{BAD_SECTOR_DEADLINE, SLOW_DEADLINE, ignore_not_found};
use super::{Client, RpcError};

impl Client {
    /// Adds the checksum table to an lvstore, or extends it to the size of the lvstore.
    pub(crate) async fn addax_lvol_enable_checksums(&self, store: &Uuid) -> Result<(), RpcError> {
        let params = json!(EnableChecksums { lvs_name: store.to_string() });
        self.call_long::<Value>("addax_lvol_enable_checksums", params, Some(&store.to_string()), SLOW_DEADLINE)
            .await
            .map(drop)
    }

    /// Enables or disables the checksums of an lvol, if it exists.
    pub(crate) async fn addax_lvol_set_checksums(&self, lvol: &Uuid, enabled: bool) -> Result<(), RpcError> {
        let params = json!(SetChecksums { name: lvol.to_string(), enabled });
        ignore_not_found(
            self.call_long("addax_lvol_set_checksums", params, Some(&lvol.to_string()), SLOW_DEADLINE).await,
        )
    }

    /// Reads at most `length` bytes of the data that an lvol itself stores from `offset` on.
    pub(crate) async fn addax_lvol_verify(
        &self,
        lvol: &Uuid,
        offset: u64,
        length: u64,
        pass: Pass,
    ) -> Result<Verified, RpcError> {
        let params = json!(Verify { name: lvol.to_string(), offset, length, pass });
        self.call_long("addax_lvol_verify", params, Some(&lvol.to_string()), BAD_SECTOR_DEADLINE).await
    }
}
