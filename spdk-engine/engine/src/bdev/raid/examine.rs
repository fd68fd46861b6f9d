//! Finds the RAID that a device belongs to.
//!
//! *Flow.* If a new device has a superblock, it is compared with the RAID of the same UUID. A newer superblock
//! recreates the RAID. A device without a superblock joins a RAID that expects it by name.
//!
//! *Invariants.* The newest superblock determines membership, regardless of the order in which members appear. A member
//! that it lists as lost is never read, and is rebuilt in full.
//!
//! *Failures.* A device that cannot be read, or that contradicts its RAID, is ignored and the reason is logged.

use std::rc::Rc;
use std::sync::Arc;

use blobstore_format::raid::{MemberState, RaidSuperblock};
use futures::FutureExt;
use futures::future::LocalBoxFuture;

use super::array::{Array, State, SuperblockAction, evaluate_superblock};
use super::control::{Raid, Raids};
use super::io;
use crate::app::App;
use crate::bdev::registry::{Access, Entry};

/// Examines a device.
pub async fn examine(app: App, entry: Arc<Entry>) {
    let raids = app.module(Raids::default);
    let info = entry.bdev.info();
    if raids.of_member(&entry).is_some() {
        return;
    }
    // Keeps the device from being removed while it is read.
    let Ok(desc) = app.registry().open(&info.name, Access::ReadOnly, |_| {}) else { return };
    let loaded = io::load(app.core(), &entry).await;
    drop(desc);
    let outcome = match loaded {
        Ok(Some(superblock)) => found(app.clone(), superblock, Arc::clone(&entry)).await,
        Ok(None) => awaited(&app, &entry).await,
        Err(errno) => Err(errno),
    };
    if let Err(errno) = outcome {
        let reason = nix::errno::Errno::from_raw(errno).desc();
        tracing::warn!(bdev = info.name, reason, "the device does not join a raid");
    }
}

/// Adds a device that has a superblock to its RAID.
///
/// # Errors
/// EINVAL if the device is not a member, EEXIST if it has already joined, or EBUSY if its superblock is newer than that
/// of an online RAID.
pub fn found(app: App, superblock: RaidSuperblock, entry: Arc<Entry>) -> LocalBoxFuture<'static, Result<(), i32>> {
    async move {
        let raids = app.module(Raids::default);
        let info = entry.bdev.info();
        loop {
            let known = raids.by_uuid(superblock.uuid);
            let is_older = |raid: &Raid| {
                raid.array.borrow().superblock.as_ref().is_some_and(|ours| ours.seq_number < superblock.seq_number)
            };
            if let Some(stale) = known.as_ref().filter(|raid| raid.deleting.get() && is_older(raid)) {
                // Another member's superblock is replacing the RAID. That one may be stale as well and not list this
                // device, which would then never be examined again. Wait for the queued teardown and compare with it.
                stale.job(async |raid: Rc<Raid>| if raid.is_entered() { Err(libc::EBUSY) } else { Ok(()) }).await?;
                continue;
            }
            let judgement =
                evaluate_superblock(&superblock, &info, known.as_ref().map(|raid| raid.array.borrow()).as_deref());
            match (judgement, known) {
                (SuperblockAction::Leave(errno), _) => return Err(errno),
                (SuperblockAction::Make { .. }, Some(known)) => {
                    if known.deleting.replace(true) {
                        return Err(libc::EBUSY);
                    }
                    tracing::info!(raid = known.name(), bdev = info.name, "a newer superblock was found");
                    let gone = known.job(async move |raid| {
                        raid.tear_down(false).await;
                        Ok(())
                    });
                    gone.await?;
                }
                (SuperblockAction::Make { slot }, None) => return make(&app, &superblock, slot, &entry).await,
                (SuperblockAction::Join { .. } | SuperblockAction::Rejoin { .. }, Some(known)) => {
                    return known.job(async move |raid| join(raid, superblock, entry).await).await;
                }
                (SuperblockAction::Join { .. } | SuperblockAction::Rejoin { .. }, None) => return Err(libc::EINVAL),
            }
        }
    }
    .boxed_local()
}

async fn make(app: &App, superblock: &RaidSuperblock, slot: Option<usize>, entry: &Arc<Entry>) -> Result<(), i32> {
    let raid = Raid::enter(app, Array::from_superblock(superblock)?)?;
    tracing::info!(raid = superblock.name, seq_number = superblock.seq_number, "raid found");
    let outcome = match slot {
        Some(_) => {
            let superblock = superblock.clone();
            let entry = Arc::clone(entry);
            raid.job(async move |raid| join(raid, superblock, entry).await).await
        }
        None => Err(libc::EINVAL),
    };
    look_for_members(&raid).await;
    outcome
}

/// Evaluates the superblock again, because the state may have changed, and claims the device. Must run in a job.
async fn join(raid: Rc<Raid>, superblock: RaidSuperblock, entry: Arc<Entry>) -> Result<(), i32> {
    let info = entry.bdev.info();
    let judgement = evaluate_superblock(&superblock, &info, Some(&raid.array.borrow()));
    let slot = match judgement {
        _ if raid.deleting.get() => return Err(libc::EBUSY),
        SuperblockAction::Leave(errno) => return Err(errno),
        SuperblockAction::Make { .. } => return Err(libc::EBUSY),
        SuperblockAction::Join { slot } => slot,
        SuperblockAction::Rejoin { slot } => {
            if raid.process.borrow().is_some() {
                tracing::info!(raid = raid.name(), bdev = info.name, "rejoins when the present rebuild has ended");
                raid.later.borrow_mut().push(entry);
                return Ok(());
            }
            tracing::warn!(raid = raid.name(), bdev = info.name, slot, "a lost member is back");
            slot
        }
    };
    raid.claim(slot, &info.name)?;
    raid.activate_member(slot).await
}

/// Adds the other members that are present to a newly created RAID.
async fn look_for_members(raid: &Rc<Raid>) {
    let count = raid.array.borrow().slots.len();
    for slot in 0..count {
        let uuid = raid.array.borrow().slots.get(slot).filter(|s| !s.configured).map(|s| s.uuid);
        let Some(uuid) = uuid.filter(|uuid| !uuid.is_nil()) else { continue };
        let Some(entry) = raid.app.registry().find(&uuid.to_string()) else { continue };
        if let Ok(Some(superblock)) = io::load(raid.app.core(), &entry).await {
            // An error is either logged by the device's own examination, or visible in the RAID's state.
            let _ = found(raid.app.clone(), superblock, entry).await;
        }
        if !raid.is_entered() {
            return;
        }
    }
}

/// Re-examines the devices that the superblock lists as lost. Otherwise a device that was examined before the RAID went
/// online without it would never rejoin.
pub fn look_for_lost_members(raid: &Rc<Raid>) {
    let Some(superblock) = raid.array.borrow().superblock.clone() else { return };
    let lost = superblock.members.iter().filter(|member| member.state != MemberState::Configured);
    for entry in lost.filter_map(|member| raid.app.registry().find(&member.uuid.to_string())) {
        raid.app.core().spawn(examine(raid.app.clone(), entry));
    }
}

/// Adds a device to a RAID that expects it by name.
async fn awaited(app: &App, entry: &Arc<Entry>) -> Result<(), i32> {
    let info = entry.bdev.info();
    let raids = app.module(Raids::default);
    let all = raids.list.borrow().clone();
    for raid in all {
        let waits = raid.array.borrow().awaits(|name| entry.is_called(name), info.uuid).is_some();
        if !waits || raid.deleting.get() {
            continue;
        }
        let entry = Arc::clone(entry);
        let name = info.name.clone();
        let taken = raid.job(async move |raid| {
            let slot = raid.array.borrow().awaits(|name| entry.is_called(name), entry.bdev.info().uuid);
            let Some(slot) = slot else { return Ok(()) };
            raid.claim(slot, &name)?;
            raid.activate_member(slot).await
        });
        taken.await?;
    }
    Ok(())
}

/// Whether a RAID expects this device by name. If so, it is examined even if devices of its kind normally are not.
pub fn is_awaited(app: &App, entry: &Entry) -> bool {
    let uuid = entry.bdev.info().uuid;
    let raids = app.module(Raids::default);
    let list = raids.list.borrow();
    list.iter().any(|raid| {
        let array = raid.array.borrow();
        array.state == State::Configuring && array.awaits(|name| entry.is_called(name), uuid).is_some()
    })
}
