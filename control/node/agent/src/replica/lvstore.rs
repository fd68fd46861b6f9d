//! Performs the calls of a replica's owner on the data plane that has its lvstore open. This module makes no decisions.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use addax_api::nqn::{copy_nqn, replica_nqn};
use addax_owner::replica::{Bdev, CallError, Disk, DiskInfo, Lvol, LvolRelatives, Subsystem};
use addax_space::DropRank;
use engine_rpc::Capability;
use engine_rpc::lvol::SetDropRank;
use engine_rpc::lvol::{LvolName, SetLabel};
use engine_rpc::method;
use engine_rpc::nvme::SubsystemName;
use uuid::Uuid;

use super::export::{drain, serial};
use crate::disk::ReadyDisk;
use crate::error::AgentError;
use crate::keys::Keys;
use crate::rpc::{Listener, NewSubsystem};

impl Disk for ReadyDisk {
    type Keys = Keys;

    fn info(&self) -> DiskInfo {
        let Self { store, opening, cluster_bytes, block_bytes, had_checksums, .. } = *self;
        let can_drop = self.plane.can(Capability::DroppableLvols);
        DiskInfo { store, opening, cluster_bytes, block_bytes, had_checksums, can_drop }
    }

    fn lvol_alias(&self, name: &str) -> String {
        ReadyDisk::lvol_alias(self, name)
    }

    async fn find_bdev(&self, lvol: &str) -> Result<Option<Bdev>, CallError> {
        let found = self.plane.client.find_bdev(lvol).await?;
        Ok(found.map(|bdev| Bdev { size: bdev.size(), uuid: bdev.uuid }))
    }

    async fn lvols(&self) -> Result<Vec<Lvol>, CallError> {
        Ok(self.plane.client.lvols_of(&self.store).await?)
    }

    async fn relatives_of(&self, lvol: &str) -> Result<LvolRelatives, CallError> {
        Ok(self.plane.client.relatives_of(lvol).await?)
    }

    async fn create_lvol(&self, name: &str, size_mib: u64) -> Result<Uuid, CallError> {
        Ok(self.plane.client.create_thin_lvol(&self.store, name, size_mib).await?)
    }

    async fn snapshot_lvol(&self, lvol: &str, name: &str, rank: Option<DropRank>) -> Result<Uuid, CallError> {
        Ok(self.plane.client.bdev_lvol_snapshot(lvol, name, rank.map(|rank| rank as u8)).await?)
    }

    async fn clone_lvol(&self, snapshot: &str, name: &str, rank: Option<DropRank>) -> Result<Uuid, CallError> {
        Ok(self.plane.client.bdev_lvol_clone(snapshot, name, rank.map(|rank| rank as u8)).await?)
    }

    async fn set_drop_rank(&self, lvol: &str, rank: Option<DropRank>) -> Result<(), CallError> {
        let params = SetDropRank { lvol_name: lvol.to_owned(), rank: rank.map(|rank| rank as u8) };
        Ok(self.plane.client.request(method::addax_lvol_set_drop_rank, &params).await?)
    }

    async fn resize_lvol(&self, lvol: &str, size_mib: u64) -> Result<(), CallError> {
        Ok(self.plane.client.bdev_lvol_resize(lvol, size_mib).await?)
    }

    async fn delete_lvol(&self, lvol: &str) -> Result<(), CallError> {
        Ok(self.plane.client.bdev_lvol_delete(lvol).await?)
    }

    async fn prepare_delete(&self, lvol: &str, first: u64, max: u64) -> Result<Option<u64>, CallError> {
        Ok(self.plane.client.addax_lvol_prepare_delete(lvol, first, max).await?)
    }

    async fn abandon(&self, lvol: &str) -> Result<(), CallError> {
        Ok(self.plane.client.request(method::addax_lvol_abandon, &LvolName { lvol_name: lvol.to_owned() }).await?)
    }

    async fn disable_checksums(&self, lvol: &Uuid) -> Result<(), CallError> {
        Ok(self.plane.client.addax_lvol_set_checksums(lvol, false).await?)
    }

    async fn preallocate(&self, lvol: &Uuid, bytes: u64) -> Result<(), CallError> {
        Ok(self.plane.client.addax_lvol_preallocate(lvol, bytes).await?)
    }

    async fn label(&self, lvol: &Uuid) -> Result<String, CallError> {
        Ok(self.plane.client.request(method::addax_lvol_get_label, &LvolName { lvol_name: lvol.to_string() }).await?)
    }

    async fn set_label(&self, lvol: &Uuid, label: &str) -> Result<(), CallError> {
        let params = SetLabel { lvol_name: lvol.to_string(), label: label.to_owned() };
        Ok(self.plane.client.request(method::addax_lvol_set_label, &params).await?)
    }

    async fn read_metadata(&self, lvol: &Uuid, blocks: u32) -> Result<Vec<u8>, CallError> {
        Ok(self.plane.client.addax_mirror_read_metadata(&lvol.to_string(), 0, blocks).await?)
    }

    async fn write_count(&self, lvol: &Uuid) -> Result<u64, CallError> {
        Ok(self.plane.client.bdev_write_count(&lvol.to_string()).await?)
    }

    async fn add_namespace(&self, replica: &str, nsid: u32, lvol: &Uuid, uuid: Uuid) -> Result<(), CallError> {
        Ok(self.plane.client.nvmf_subsystem_add_ns(&replica_nqn(replica), nsid, &lvol.to_string(), uuid).await?)
    }

    async fn add_listener(&self, replica: &str, address: SocketAddr) -> Result<(), CallError> {
        Ok(self.plane.client.nvmf_subsystem_add_listener(&replica_nqn(replica), &Listener::tcp(address)).await?)
    }

    async fn idle_ns(&self, replica: &str) -> Result<u64, CallError> {
        let subsystem = SubsystemName { nqn: replica_nqn(replica), tgt_name: None };
        Ok(self.plane.client.request(method::addax_nvmf_get_idle_ns, &subsystem).await?)
    }

    async fn delete_export(&self, replica: &str) -> Result<(), CallError> {
        Ok(self.plane.client.nvmf_delete_subsystem(&replica_nqn(replica)).await?)
    }

    async fn delete_copy_export(&self, replica: &str) -> Result<(), CallError> {
        Ok(self.plane.client.nvmf_delete_subsystem(&copy_nqn(replica)).await?)
    }

    async fn find_export(&self, replica: &str, address: SocketAddr) -> Result<Option<Subsystem>, CallError> {
        let found = self.plane.client.find_subsystem(&replica_nqn(replica)).await?;
        Ok(found.map(|found| Subsystem {
            hosts: found.hosts(),
            is_listening: found.listens(&Listener::tcp(address)),
            namespaces: found.namespaces.into_iter().map(|namespace| (namespace.nsid, namespace.bdev_name)).collect(),
        }))
    }

    async fn create_export(&self, replica: &str, uuid: &Uuid, max_namespaces: u32) -> Result<(), CallError> {
        let nqn = replica_nqn(replica);
        let serial = serial(uuid);
        let new = NewSubsystem { nqn: &nqn, serial: &serial, model: "Addax Replica", max_namespaces, path: None };
        Ok(self.plane.client.nvmf_create_subsystem(&new).await?)
    }

    async fn add_host(&self, replica: &str, host: &str, keys: &Keys) -> Result<(), AgentError> {
        self.plane.add_host(&replica_nqn(replica), host, keys).await
    }

    async fn drain(&self, replica: &str, hosts: BTreeSet<String>, keep: Option<&str>) -> Result<(), AgentError> {
        drain(&self.plane.client, &replica_nqn(replica), hosts, keep).await
    }
}
