//! Every method that the agent calls, with the types of its parameters and of its result.
//!
//! Each declaration is a constant with the method's name on the wire. The agent's client and the engine's method table both
//! take these constants, so the compiler checks that the two processes agree. The types document the methods.
//!
//! A method with parameters `()` is called without any. A method that is declared without a result responds with `true`,
//! as in SPDK. For the methods whose types are in [`crate::spdk`], the engine accepts and reports more members than the
//! agent uses, so its handlers share only the name.

// The constants are spelled as on the wire, so that a search for a method finds its callers and its handler.
#![allow(non_upper_case_globals)]

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::ops::Range;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::request::{self, Name};
use crate::{
    Committed, EngineInfo, EventBatch, InSyncReplicas, Liveness, MetadataBlocks, MirrorStatus, RebuildLimit, bdev,
    checksums, frontend, gate, lvol, lvstore, nvme, probe, spdk,
};

/// A method with the parameters `P` and the result `R`.
#[derive(Debug)]
pub struct Method<P, R> {
    /// The name on the wire.
    pub name: &'static str,
    has_result: bool,
    types: PhantomData<fn(P) -> R>,
}

// A derived implementation would require `P` and `R` to be `Copy`.
impl<P, R> Copy for Method<P, R> {}

impl<P, R> Clone for Method<P, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<P, R> Method<P, R> {
    /// Returns the method for a caller that ignores its result.
    #[must_use]
    pub const fn without_result(self) -> Method<P, ()> {
        Method { name: self.name, has_result: false, types: PhantomData }
    }

    /// Returns the method for a caller that reads its result as another type.
    #[must_use]
    pub const fn with_result<T>(self) -> Method<P, T> {
        Method { name: self.name, has_result: true, types: PhantomData }
    }

    /// Returns the method for a caller that sends another form of its parameters.
    #[must_use]
    pub const fn with_params<T>(self) -> Method<T, R> {
        Method { name: self.name, has_result: self.has_result, types: PhantomData }
    }

    /// Encodes the result of a handler.
    pub fn encode_result(&self, result: &R) -> Value
    where
        R: Serialize,
    {
        if self.has_result { json!(result) } else { Value::Bool(true) }
    }

    /// Decodes the result in a response.
    ///
    /// # Errors
    /// The result does not have the declared type.
    pub fn decode_result(&self, result: Value) -> serde_json::Result<R>
    where
        R: DeserializeOwned,
    {
        serde_json::from_value(if self.has_result { result } else { Value::Null })
    }
}

const fn named<P>(name: &'static str) -> Method<P, ()> {
    Method { name, has_result: false, types: PhantomData }
}

macro_rules! methods {
    ($($name:ident($params:ty) $(-> $result:ty)?;)*) => {
        $(methods!(@one $name, $params $(, $result)?);)*
    };
    (@one $name:ident, $params:ty) => {
        pub const $name: Method<$params, ()> = named(stringify!($name));
    };
    (@one $name:ident, $params:ty, $result:ty) => {
        pub const $name: Method<$params, $result> = named(stringify!($name)).with_result();
    };
}

methods! {
    // The process.
    rpc_get_methods(Option<spdk::GetMethods>) -> BTreeSet<String>;
    spdk_get_version(()) -> spdk::Version;
    framework_start_init(());
    framework_wait_init(());
    keyring_file_add_key(spdk::AddKey);
    keyring_file_remove_key(Name);
    keyring_get_keys(()) -> Vec<spdk::KeyringEntry>;
    addax_get_info(()) -> EngineInfo;
    addax_get_liveness(()) -> Liveness;
    addax_wait_events(request::WaitEvents) -> EventBatch;
    addax_set_rebuild_limit(request::SetRebuildLimit) -> RebuildLimit;

    // Bdevs.
    bdev_get_bdevs(Option<Name>) -> Vec<spdk::Bdev>;
    bdev_get_iostat(spdk::GetIostat) -> spdk::Iostat;
    bdev_examine(Name);
    bdev_wait_for_examine(());
    bdev_uring_create(spdk::CreateUring) -> String;
    bdev_uring_rescan(Name);
    bdev_uring_delete(Name);
    addax_get_latencies(()) -> bdev::Latencies;
    addax_set_qos(bdev::SetQos);
    addax_share_claim(bdev::ShareClaim);
    addax_placeholder_set(bdev::SetPlaceholder);
    addax_placeholder_delete(Name);
    addax_spdk_import_bdev(bdev::Import);
    addax_spdk_release_bdev(Name);
    addax_spdk_export_bdev(bdev::Export);
    addax_spdk_unexport_bdev(Name);

    // Mirrors.
    addax_mirror_create(request::CreateMirror) -> String;
    addax_mirror_get(request::Get) -> Vec<MirrorStatus>;
    addax_mirror_read_metadata(request::ReadMetadata) -> MetadataBlocks;
    addax_mirror_add_leg(request::AddLeg);
    addax_mirror_remove_leg(request::RemoveLeg);
    addax_mirror_set_boot_id(request::SetBootId);
    addax_mirror_hosts_detached(Name);
    addax_mirror_configure(request::Configure);
    addax_mirror_set_verdict(request::SetVerdict);
    addax_mirror_update_logged(request::UpdateLogged);
    addax_mirror_complete_update(request::CompleteUpdate);
    addax_mirror_snapshot_begin(request::SnapshotBegin) -> InSyncReplicas;
    addax_mirror_snapshot_commit(request::SnapshotCommit) -> Committed;
    addax_mirror_snapshot_abort(request::SnapshotAbort);
    addax_mirror_revert_begin(request::RevertBegin) -> InSyncReplicas;
    addax_mirror_revert_commit(request::RevertCommit) -> Committed;
    addax_mirror_revert_abort(request::RevertAbort);
    addax_mirror_expand(request::Expand);
    addax_mirror_scrub_begin(request::ScrubBegin);
    // Responds after the final membership update has completed.
    addax_mirror_close(Name);
    addax_mirror_delete(Name);
    addax_mirror_gate_close(gate::CloseGate) -> gate::GateStatus;
    addax_mirror_gate_update(gate::UpdateGate) -> gate::GateStatus;
    addax_mirror_gate_wait_demands(gate::WaitDemands) -> gate::Demands;
    addax_mirror_gate_open(Name) -> gate::GateStatus;
    addax_mirror_gate_get(Name) -> gate::GateStatus;

    // Lvstores.
    bdev_lvol_create_lvstore(lvstore::CreateLvstore) -> Uuid;
    bdev_lvol_get_lvstores(()) -> Vec<spdk::Lvstore>;
    bdev_lvol_grow_lvstore(spdk::LvstoreUuid);
    addax_lvol_grow_lvstore_to_limit(lvol::LvstoreName);
    addax_lvol_get_activity(lvol::GetActivity) -> lvol::Activity;
    addax_lvol_watch_disk(lvol::WatchDisk);
    addax_lvol_flush_disk(lvol::LvstoreName) -> lvol::DiskFaults;
    addax_lvol_checkpoint(lvol::LvstoreName);
    addax_lvol_delete_damaged(lvol::DeleteDamaged);
    addax_lvol_enable_checksums(checksums::EnableChecksums);

    // Lvols.
    bdev_lvol_get_lvols(()) -> Vec<Value>;
    bdev_lvol_create(lvol::CreateLvol) -> Uuid;
    bdev_lvol_snapshot(lvol::CreateSnapshot) -> Uuid;
    bdev_lvol_clone(lvol::CreateClone) -> Uuid;
    bdev_lvol_resize(lvol::Resize);
    bdev_lvol_rename(lvol::Rename);
    bdev_lvol_delete(Name);
    addax_lvol_rename_snapshot(lvol::Rename);
    addax_lvol_preallocate(lvol::Preallocate);
    addax_lvol_get_label(lvol::LvolName) -> String;
    addax_lvol_set_label(lvol::SetLabel);
    addax_lvol_get_difference(lvol::GetDifference) -> lvol::Difference;
    addax_lvol_copy_difference(lvol::CopyDifference) -> lvol::CopiedPart;
    addax_lvol_rebase(lvol::Rebase) -> lvol::Rebased;
    addax_lvol_get_shared_clusters(lvol::LvolName) -> u64;
    addax_lvol_flatten(lvol::Flatten) -> lvol::Flattened;
    addax_lvol_deduplicate(lvol::Flatten) -> lvol::Flattened;
    addax_lvol_prepare_delete(lvol::Flatten) -> lvol::Flattened;
    addax_lvol_abandon(lvol::LvolName);
    addax_lvol_set_drop_rank(lvol::SetDropRank);
    addax_lvol_get_space(lvol::GetSpace) -> Vec<lvol::Space>;
    addax_lvol_find_unreadable(lvol::FindUnreadable) -> Vec<Range<u64>>;
    addax_lvol_accept_loss(lvol::FindUnreadable);
    addax_lvol_repair(lvol::Repair);
    addax_lvol_set_checksums(checksums::SetChecksums);
    addax_lvol_verify(checksums::Verify) -> checksums::Verified;

    // The NVMe initiator.
    bdev_nvme_set_options(spdk::InitiatorOptions);
    bdev_nvme_attach_controller(spdk::AttachParams) -> Vec<String>;
    bdev_nvme_get_controllers(()) -> Vec<spdk::AttachedController>;
    bdev_nvme_reset_controller(Name);
    bdev_nvme_detach_controller(Name);
    bdev_nvme_send_cmd(spdk::SendCommand) -> Value;

    // The NVMe-oF target.
    nvmf_create_transport(spdk::Transport);
    nvmf_get_transports(()) -> Vec<spdk::TransportType>;
    nvmf_create_subsystem(spdk::CreateSubsystem);
    nvmf_get_subsystems(Option<spdk::Nqn>) -> Vec<spdk::Subsystem>;
    nvmf_delete_subsystem(spdk::Nqn);
    nvmf_subsystem_add_ns(spdk::AddNamespace) -> u32;
    nvmf_subsystem_add_listener(spdk::SetListener);
    nvmf_subsystem_listener_set_ana_state(spdk::SetListener);
    nvmf_subsystem_add_host(spdk::Host);
    nvmf_subsystem_set_keys(spdk::Host);
    nvmf_subsystem_remove_host(spdk::RemoveHost);
    nvmf_subsystem_get_controllers(spdk::Nqn) -> Vec<spdk::Controller>;
    nvmf_subsystem_get_qpairs(spdk::Nqn) -> Vec<spdk::Controller>;
    nvmf_discovery_add_referral(spdk::AddReferral);
    addax_nvmf_set_psk(nvme::SetHostPsk);
    addax_nvmf_set_outdated_hosts(nvme::SetOutdatedHosts) -> BTreeMap<String, nvme::OutdatedDevice>;
    addax_nvmf_get_idle_ns(nvme::SubsystemName) -> u64;
    addax_nvmf_replace_placeholder(nvme::ReplacePlaceholder);
    addax_nvmf_set_paths(nvme::SetPaths);
    addax_nvmf_get_paths(()) -> Vec<nvme::SetPaths>;
    addax_nvmf_remove_paths(spdk::Nqn);
    addax_nvmf_listen_for_probes(probe::Listen);

    // The node-local frontends.
    addax_nbd_add_export(frontend::NbdExport);
    addax_nbd_get_exports(()) -> Vec<frontend::NbdExportStatus>;
    addax_nbd_remove_export(frontend::NbdExportName);
    ublk_get_disks(spdk::AllDisks) -> Vec<frontend::UblkDisk>;
    addax_ublk_attach_disk(frontend::UblkAttach) -> frontend::UblkDisk;
    addax_ublk_detach_disk(frontend::UblkDetach) -> bool;
}
