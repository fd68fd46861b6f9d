//! The `addax_mirror_gate_*` methods, and the bdev behind a fill export. [`engine_rpc::gate`] documents them.
//!
//! *Failures.* An update with an invalid range changes nothing.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use engine_app::App;
use engine_app::rpc::params::invalid_parameters;
use engine_app::rpc::{Methods, RpcError, RpcResult};
use engine_bdev::registry::Entry;
use engine_bdev::{Bdev, BdevError, BdevInfo, Channel};
use engine_reactor::driver::NANOS_PER_MS;
use engine_reactor::{Core, CoreId};
use engine_rpc::gate::{
    ByteRange, CloseGate, Demands, GateState, GateStatus, UPDATE_RANGES_MAX, UpdateGate, WAIT_MS_MAX, WaitDemands,
};
use engine_rpc::request::Name;
use engine_rpc::{code, method};
use serde_json::Value;

use super::ledger::{Full, Mark, RANGES_MAX};
use super::{Gate, Opener};
use crate::bdev::mirror::device::Table;
use crate::bdev::mirror::{MirrorBdev, Mirrors, refuse};

/// Registers the methods.
pub fn register(m: &mut Methods) {
    m.serve(method::addax_mirror_gate_close, invalid_parameters, close);
    m.serve(method::addax_mirror_gate_update, invalid_parameters, update);
    m.serve(method::addax_mirror_gate_wait_demands, invalid_parameters, wait_demands);
    m.serve(method::addax_mirror_gate_open, invalid_parameters, open);
    m.serve(method::addax_mirror_gate_get, invalid_parameters, async |app, Name { name }| {
        on_gate(app, name, |_, _| Ok(())).await
    });
}

/// Returns the size of the gate for a source of `bytes`, which is the value of the parameter `field`.
pub fn gate_size(field: &str, bytes: u64, volume_bytes: u64, block_size: u32) -> Result<u64, RpcError> {
    if bytes > volume_bytes {
        return Err(refuse(format!("{field} is {bytes}; it must not exceed the size of the volume, {volume_bytes}")));
    }
    Ok(bytes.next_multiple_of(block_size.into()))
}

/// Runs `work` on the home core of a mirror, and returns the status of its gate.
async fn on_gate(
    app: &App,
    name: String,
    work: impl FnOnce(&Core, &Gate) -> Result<(), RpcError> + Send + 'static,
) -> RpcResult<GateStatus> {
    let bdev = Arc::clone(&Mirrors::find(app, &name)?.bdev);
    let done = app.core().call(bdev.home, move |core| {
        let device = Table::find(core, &name)?;
        let result = work(core, &device.gate);
        let status = device.gate.status();
        bdev.is_loading.store(status.state == GateState::Closed, Ordering::Relaxed);
        Some(result.map(|()| status))
    });
    done.await.flatten().unwrap_or_else(|| Err(RpcError::errno(libc::ENODEV)))
}

fn never_gated(name: &str) -> RpcError {
    RpcError::new(code::INVALID, format!("mirror {name:?} has no gate; close one with addax_mirror_gate_close"))
}

async fn close(app: &App, CloseGate { name, size_bytes }: CloseGate) -> RpcResult<GateStatus> {
    let mirror = Mirrors::find(app, &name)?;
    let size = gate_size("size_bytes", size_bytes, mirror.bdev.size_bytes(), mirror.block_size)?;
    on_gate(app, name.clone(), move |_, gate| {
        gate.close(size);
        let status = gate.status();
        let reason = match status.state {
            GateState::Closed if status.size_bytes == size => return Ok(()),
            GateState::Closed => format!("it already has a gate of {} bytes", status.size_bytes),
            _ => "its gate has been opened permanently".to_owned(),
        };
        Err(RpcError::new(code::INVALID, format!("cannot gate {size} bytes of mirror {name:?}: {reason}")))
    })
    .await
}

/// Checks a range of an update, and extends one that reaches the end of the source to the end of its block.
///
/// The gate knows only the rounded size, so every end within its last block counts as the end of the source.
fn checked(
    field: &str,
    ByteRange { offset, length }: ByteRange,
    size: u64,
    block: u64,
) -> Result<Range<u64>, RpcError> {
    let end = offset.saturating_add(length);
    let reaches_end = length > 0 && end > size.saturating_sub(block);
    if offset.is_multiple_of(block) && (reaches_end || end.is_multiple_of(block)) {
        return Ok(offset.min(size)..if reaches_end { size } else { end.min(size) });
    }
    Err(refuse(format!("{field} has {length} bytes at offset {offset}; both must be multiples of {block}")))
}

async fn update(app: &App, UpdateGate { name, readable, writable, failed }: UpdateGate) -> RpcResult<GateStatus> {
    let count = readable.len() + writable.len() + failed.len();
    if count > UPDATE_RANGES_MAX {
        return Err(refuse(format!("the update has {count} ranges; at most {UPDATE_RANGES_MAX} are allowed")));
    }
    let block = u64::from(Mirrors::find(app, &name)?.block_size);
    let lists = [
        ("readable", Mark::Readable, readable),
        ("writable", Mark::Writable, writable),
        ("failed", Mark::Failed, failed),
    ];
    on_gate(app, name.clone(), move |core, gate| {
        let size = gate.with(|ledger| ledger.status().size_bytes).ok_or_else(|| never_gated(&name))?;
        let mut marks = Vec::with_capacity(count);
        for (field, mark, ranges) in lists {
            for range in ranges {
                marks.push((mark, checked(field, range, size, block)?));
            }
        }
        let marked = gate.with(|ledger| marks.iter().try_for_each(|(mark, range)| ledger.mark(*mark, range)));
        gate.release(core);
        if marked == Some(Err(Full)) {
            let text = format!("the gate of mirror {name:?} has {RANGES_MAX} separate ranges; load the gaps first");
            return Err(RpcError::new(code::NO_SPACE, text));
        }
        Ok(())
    })
    .await
}

async fn open(app: &App, Name { name }: Name) -> RpcResult<GateStatus> {
    on_gate(app, name, |core, gate| {
        gate.with(|ledger| ledger.open());
        gate.release(core);
        gate.changed.wake();
        Ok(())
    })
    .await
}

async fn wait_demands(app: &App, WaitDemands { name, after, timeout_ms }: WaitDemands) -> RpcResult<Demands> {
    let home = Mirrors::find(app, &name)?.home;
    let waiting = app.core().call_async(home, move |core| {
        let gate = Table::find(core, &name).map(|device| Rc::clone(&device.gate));
        let core = core.clone();
        async move {
            let gate = gate?;
            // A number from the future belongs to an earlier mirror with this name.
            let after = if gate.with(|ledger| ledger.last_number()) < Some(after) { 0 } else { after };
            let absent = || Demands { state: GateState::Absent, demands: Vec::new(), next: 0 };
            let demands = || gate.with(|ledger| ledger.demands(after)).unwrap_or_else(absent);
            let has_news = || {
                let Demands { state, demands, .. } = demands();
                gate.has_ended.get() || state != GateState::Closed || !demands.is_empty()
            };
            core.timeout(timeout_ms.min(WAIT_MS_MAX) * NANOS_PER_MS, gate.changed.until(has_news)).await;
            (!gate.has_ended.get()).then(demands)
        }
    });
    waiting.await.flatten().ok_or_else(|| RpcError::errno(libc::ENODEV))
}

/// A mirror as its loader sees it. It is not registered, so only [`fill_entry`] leads to it.
#[derive(Debug)]
pub struct FillBdev(pub Arc<MirrorBdev>);

impl Bdev for FillBdev {
    fn info(&self) -> BdevInfo {
        self.0.info()
    }
    fn num_blocks(&self) -> u64 {
        self.0.num_blocks()
    }
    fn open(&self, core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        self.0.open_as(core, Opener::Loader)
    }
    fn home(&self) -> Option<CoreId> {
        self.0.home()
    }
    fn config(&self) -> Option<(&'static str, Value)> {
        None
    }
}

/// Returns the device of a fill export. The rate limits and the statistics of the mirror do not include its I/O.
///
/// # Errors
/// Fails if there is no such mirror, or if its gate is not closed.
pub fn fill_entry(app: &App, name: &str) -> Result<Arc<Entry>, RpcError> {
    let mirror = Mirrors::find(app, name)?;
    if !mirror.bdev.is_loading() {
        return Err(RpcError::new(code::INVALID, format!("cannot fill mirror {name:?}: it has no closed gate")));
    }
    Ok(Arc::clone(&mirror.fill))
}
