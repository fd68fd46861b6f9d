//! Simulated write tables (rule 36), which use the product's own table code.
//!
//! A table survives a crash of the replica's process. It is lost with the power, the head or the disk, and an image of a
//! running machine brings back its earlier contents. After every open that tables narrow, and after every reconnection, the
//! in-sync replicas must be equal wherever the mirror assumes that.

use std::sync::atomic::{AtomicU64, Ordering};

use mirror_core::write_table::{TABLE_WORDS, TableOp, WriteTable};
use mirror_core::{Epoch, IoId, LegError, LegId, LegIo};

use crate::engine::Job;
use crate::world::{ConnId, EngineRef, ToEngine, ToReplica, World, replica_id};

/// The memory of a replica's table.
#[derive(Debug)]
pub(crate) struct TableMemory(Box<[AtomicU64; TABLE_WORDS]>);

impl Default for TableMemory {
    fn default() -> Self {
        Self(Box::new([const { AtomicU64::new(0) }; TABLE_WORDS]))
    }
}

impl Clone for TableMemory {
    fn clone(&self) -> Self {
        Self(Box::new(std::array::from_fn(|at| AtomicU64::new(self.0[at].load(Ordering::Relaxed)))))
    }
}

impl TableMemory {
    pub(crate) fn view(&self) -> WriteTable<'_> {
        WriteTable(&self.0)
    }
}

impl World {
    /// Checks that the connected in-sync replicas differ only where the mirror expects it.
    pub(crate) fn check_differences(&mut self, me: EngineRef) {
        let Some(process) = self.process_ref(me).filter(|_| self.scenario.check_bits) else { return };
        let Job::Serving(core) = &process.job else { return };
        let status = core.status();
        let mut contents = Vec::new();
        for (id, leg) in &process.legs {
            let replica = &self.replicas[leg.replica];
            let is_used = !status.lost.contains(id) && !status.leaving.contains(id);
            let is_connected = replica.session.is_some_and(|(conn, _)| leg.conn == Some(conn));
            if is_used && is_connected && status.config.in_sync.contains(&replica_id(leg.replica)) {
                contents.push(replica.media.blocks().to_vec());
            }
        }
        let differs = |lba: u64| contents.windows(2).any(|pair| pair[0][lba as usize] != pair[1][lba as usize]);
        if let Some(lba) = (0..status.config.size_blocks).find(|lba| differs(*lba) && !core.may_differ_at(*lba)) {
            self.fail(format!("block {lba} differs between the replicas of {me:?}, but is not dirty"));
        }
    }

    /// Sends an operation to a replica's table.
    pub(crate) fn table_io(&mut self, me: EngineRef, leg: LegId, io: IoId, op: TableOp) {
        let Some(process) = self.process(me) else { return };
        let epoch = process.epoch;
        let Some(state) = process.legs.get(&leg).copied() else { return };
        let Some(conn) = state.conn else {
            return self.fail(format!("the mirror uses the write table of {leg:?}, which it was told is lost"));
        };
        self.send_replica(me, state.replica, ToReplica::Table { conn, epoch, target: LegIo { leg, io }, op });
    }

    /// Executes an operation on the table of replica `r`.
    pub(crate) fn execute_table_op(
        &mut self,
        r: usize,
        from: EngineRef,
        conn: ConnId,
        epoch: Epoch,
        target: LegIo,
        op: &TableOp,
    ) {
        let replica = &mut self.replicas[r];
        let result = if replica.session.map(|session| session.0) == Some(conn) {
            replica.idle_since = self.now;
            match op {
                // In some runs, one replica has an earlier version.
                _ if self.scenario.seed % 17 == r as u64 => Err(LegError::Other),
                TableOp::Take => Ok(replica.table.view().take().into()),
                TableOp::Seal(seal) => {
                    replica.table.view().seal(seal);
                    Ok([].into())
                }
            }
        } else {
            Err(if epoch < replica.epoch { LegError::Fenced } else { LegError::Gone })
        };
        let reads = *op == TableOp::Take;
        let name = if reads { "take" } else { "seal" };
        self.trace(|| format!("r{r} executes a {name} of {from:?}: {:?}", result.as_ref().err()));
        self.send_engine(from, r, ToEngine::MetaReply { conn, leg: target.leg, io: Some(target.io), reads, result });
    }
}
