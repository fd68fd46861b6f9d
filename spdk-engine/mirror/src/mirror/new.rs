//! Validation of [`OpenParams`] and construction of the initial state of the legs.
//!
//! *Failures.* [`CoreError`] names the parameter, its value and the constraint. Nothing has been started at that point.

use crate::LEGS_MAX;
use crate::bitmap::Bitmap;
use crate::bitmap::persist::LegMeta;
use crate::events::Nanos;
use crate::format::{Geometry, INSTANCE_BYTES_MAX, MetaError, RegionBits, STAMPS_PER_BLOCK};
use crate::io::ack_gate::Gate;
use crate::membership::record::{ConfigError, ReplicaId};
use crate::mirror::legs::{Leg, Legs, Link, Role};
use crate::mirror::params::{LegInit, OpenParams};

/// Maximum size of a copy window (16 MiB), which bounds buffer memory.
const COPY_WINDOW_BYTES_MAX: u64 = 16 << 20;
/// Default size of a copy window (1 MiB).
const COPY_WINDOW_BYTES_DEFAULT: u64 = 1 << 20;
/// Maximum number of concurrent copies.
const COPY_QUEUE_DEPTH_MAX: u32 = 64;
/// Upper limit for `max_inflight`.
const INFLIGHT_MAX: u32 = 65_536;

/// Invalid or inconsistent open parameters.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CoreError {
    /// The record violates an invariant.
    #[error("config: {0}")]
    Config(#[from] ConfigError),
    /// The block size is invalid.
    #[error("block_size is {0}: it must be a power of two from 512 to 65536")]
    BlockSize(u32),
    /// The size differs from the recorded size.
    #[error("num_blocks is {num_blocks}, but the membership record has {recorded}")]
    Size {
        /// Size in the parameters.
        num_blocks: u64,
        /// Size in the record.
        recorded: u64,
    },
    /// An in-sync replica has no leg.
    #[error("in-sync replica {0} has no leg: every in-sync replica needs one")]
    MemberWithoutLeg(ReplicaId),
    /// A leg's replica is in neither set or already has a leg, or the leg's ID is too large or in use.
    #[error(
        "leg {leg} for replica {replica} is invalid: the replica must be in in_sync or rebuilding and have \
         no other leg, and the leg ID must be unused and below {LEGS_MAX}"
    )]
    Leg {
        /// ID of the leg.
        leg: u32,
        /// Replica of the leg.
        replica: ReplicaId,
    },
    /// The owner cannot reopen the volume from its log.
    #[error("the volume cannot be reopened from the update log, because {0}: open it through the membership store")]
    Log(&'static str),
    /// The metadata layout is invalid.
    #[error("meta: {0}")]
    Meta(#[from] MetaError),
    /// A set of regions does not match the layout.
    #[error("meta.{name} has {given} regions: the volume has {regions}")]
    Regions {
        /// Name of the field.
        name: &'static str,
        /// Number of regions in the bitmap.
        given: u32,
        /// Number of regions in the layout.
        regions: u32,
    },
    /// An extent would span several metadata blocks.
    #[error("extent_regions is {0}: it must be a divisor of {STAMPS_PER_BLOCK}")]
    ExtentRegions(u32),
    /// An option is out of range.
    #[error("{name} is {value}: it must be from {min} to {max}")]
    Bound {
        /// Name of the option.
        name: &'static str,
        /// The rejected value.
        value: u64,
        /// Minimum value.
        min: u64,
        /// Maximum value.
        max: u64,
    },
}

pub(crate) fn check_bounds(params: &mut OpenParams) -> Result<(), CoreError> {
    if !params.block_size.is_power_of_two() || !(512..=65_536).contains(&params.block_size) {
        return Err(CoreError::BlockSize(params.block_size));
    }
    let block = u64::from(params.block_size);
    let options = &mut params.options;
    if options.copy_window_blocks == 0 {
        options.copy_window_blocks = u32::try_from(COPY_WINDOW_BYTES_DEFAULT / block).unwrap_or(1);
    }
    let bound = |name, value: u32, max: u64| {
        let value = u64::from(value);
        if (1..=max).contains(&value) { Ok(()) } else { Err(CoreError::Bound { name, value, min: 1, max }) }
    };
    bound("copy_window_blocks", options.copy_window_blocks, COPY_WINDOW_BYTES_MAX / block)?;
    let copies = options.copy_queue_depth.saturating_add(options.small_copies_max);
    bound("copy_queue_depth", options.copy_queue_depth, u64::from(COPY_QUEUE_DEPTH_MAX))?;
    bound("copy_queue_depth + small_copies_max", copies, u64::from(COPY_QUEUE_DEPTH_MAX))?;
    // Copy windows must be aligned to hash boundaries.
    if options.hash_blocks > 0 && !options.copy_window_blocks.is_multiple_of(options.hash_blocks) {
        options.hash_blocks = 0;
    }
    if !STAMPS_PER_BLOCK.is_multiple_of(options.extent_regions) {
        return Err(CoreError::ExtentRegions(options.extent_regions));
    }
    bound("live_regions_max", options.live_regions_max, crate::format::REGIONS_MAX)?;
    bound("max_inflight", options.max_inflight, u64::from(INFLIGHT_MAX))
}

/// Creates the initial write-intent bitmap.
pub(crate) fn open_bitmap(params: &OpenParams) -> Result<Bitmap, CoreError> {
    let meta = params.meta.clone();
    let options = &params.options;
    let geometry = geometry(params.num_blocks, params.block_size, options.region_blocks)?;
    let reverted = meta.reverted_regions.unwrap_or_else(|| RegionBits::full(geometry.regions()));
    for (name, given) in [("inherited", meta.inherited.len()), ("reverted_regions", reverted.len())] {
        if given != geometry.regions() {
            return Err(CoreError::Regions { name, given, regions: geometry.regions() });
        }
    }
    // A replica that lost its cache or was rolled back may lack any region.
    let changed =
        params.legs.iter().any(|leg| leg.changed || (leg.rolled_back && params.config.in_sync.contains(&leg.replica)));
    let inherited = if changed { RegionBits::full(geometry.regions()) } else { meta.inherited };
    let mut bitmap = Bitmap::new(geometry, inherited, options, params.config.epoch);
    bitmap.stamps.skip_reopens(params.reopens());
    #[cfg(feature = "injected-bugs")]
    bitmap.inject_bugs(options, params.config.config_number.0);
    // Regions whose data changes need a new generation: the dirty regions, which this engine will resynchronize, and
    // those that a revert may have changed.
    bitmap.stamp_inherited();
    if meta.reverted && !injected!(options, Rule09RevertKeepsStamps) {
        reverted.iter().for_each(|region| bitmap.stamps.stamp(region));
    }
    Ok(bitmap)
}

/// Returns the layout of a volume's metadata areas. A `region_blocks` of 0 selects the default for the volume's size.
pub(crate) fn geometry(size_blocks: u64, block_size: u32, region_blocks: u64) -> Result<Geometry, MetaError> {
    match region_blocks {
        0 => Geometry::for_volume(size_blocks, block_size),
        given => Geometry::new(size_blocks, given),
    }
}

/// Returns the boot ID if it fits into a superblock. A longer one is treated as unknown.
pub(crate) fn known_instance(instance: &str) -> String {
    if instance.len() > INSTANCE_BYTES_MAX { String::new() } else { instance.to_owned() }
}

/// Creates the gate from the stored record, or from the log if the owner reopens the volume.
pub(crate) fn open_gate(params: &OpenParams) -> Result<Gate, CoreError> {
    let Some(log) = &params.log else { return Ok(Gate::new(params.config.clone())) };
    let latest = log.latest();
    let mut steps = std::iter::once(&log.recorded).chain(&log.sent).zip(&log.sent);
    steps.try_for_each(|(before, next)| before.check_successor(next))?;
    if !log.may_reopen() {
        return Err(CoreError::Log(
            "it contains a close, a revert or an expansion, or its count of reopens is invalid",
        ));
    }
    if latest.version() != params.config.version() || latest.in_sync != params.config.in_sync {
        return Err(CoreError::Log("config is not its latest entry"));
    }
    let mut gate = Gate::reopen(log);
    gate.config.keep_checkpoints(&params.config);
    let staying = || params.legs.iter().filter(|leg| latest.in_sync.contains(&leg.replica));
    // A replica whose join is unsettled is neither a source nor the target of a resync.
    let is_member = |leg: &LegInit| gate.config.in_sync.contains(&leg.replica);
    let has_source =
        staying().any(is_member) && staying().all(|leg| is_member(leg) || !(leg.changed || leg.rolled_back));
    if !has_source || staying().count() < latest.members_min().min(latest.in_sync.len()) {
        return Err(CoreError::Log("too few in-sync replicas are usable"));
    }
    Ok(gate)
}

pub(crate) fn open_legs(params: &OpenParams, gate: &Gate, bitmap: &Bitmap) -> Result<Legs, CoreError> {
    let mut legs = Legs::new();
    for LegInit { leg, replica, local, up, instance, changed, rolled_back } in &params.legs {
        let role = match params.config.in_sync.contains(replica) {
            true if gate.config.in_sync.contains(replica) => Role::Member,
            true => Role::Admitted,
            false => Role::Announced,
        };
        // The grace window of a leg that is down starts with the first input, which provides the time.
        let link = if *up { Link::Up } else { Link::Lost { since: Nanos::MAX, announced: false } };
        let known = role != Role::Announced || params.config.rebuilding.contains(replica);
        let mut fresh = Leg::new(*leg, replica.clone(), *local, role, link, LegMeta::new(bitmap.geometry()));
        fresh.instance = known_instance(instance);
        // The leg is not read until all regions are resynchronized.
        let changed = *changed || (*rolled_back && role == Role::Member);
        fresh.changed = changed;
        fresh.unequal = changed;
        fresh.rolled_back = *rolled_back;
        // Writes of an earlier engine may not have been flushed yet.
        fresh.changes = u64::from(!params.flushed);
        if !known || !legs.insert(fresh) {
            return Err(CoreError::Leg { leg: leg.0, replica: replica.clone() });
        }
    }
    let without = params.config.in_sync.iter().find(|r| !legs.iter().any(|l| l.replica == **r));
    match without.filter(|_| params.log.is_none()) {
        // Injected bug (open sequence, rule 15): opens with in-sync replicas that have no leg.
        #[cfg(feature = "injected-bugs")]
        Some(_) if params.options.bug == Some(crate::InjectedBug::Rule15OpenKeepsUnpromoted) => Ok(legs),
        Some(replica) => Err(CoreError::MemberWithoutLeg(replica.clone())),
        None => Ok(legs),
    }
}
