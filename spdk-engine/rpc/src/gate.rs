//! Parameters and results of the `addax_mirror_gate_*` methods, with which a volume serves hosts while it is loading.
//!
//! A gate holds the I/O of every opener of a mirror until the data that it needs has been loaded. It covers the first
//! `size_bytes` of the volume. Everything after that, including what an expansion adds, is always writable. Offsets and
//! lengths are in bytes of the mirror, below any encryption.
//!
//! | State of the range | Read | Write | Unmap, write-zeroes | Write through a fill export |
//! |---|---|---|---|---|
//! | closed | held | held | held | passes |
//! | closed and failed | media error | media error | held | passes |
//! | readable | passes | held | held | passes |
//! | readable and failed | passes | media error | held | passes |
//! | writable | passes | passes | passes | refused |
//!
//! Flushes always pass. A range never becomes less readable or less writable.
//!
//! *Flow.*
//! 1. A mirror is created gated with [`CreateOptions::gated_bytes`], or gated before its first host with [`CloseGate`].
//! 2. The loader writes through a fill export, which is an NBD export of the mirror with [`NbdExport::fill`].
//! 3. It learns what hosts wait for with [`WaitDemands`], and reports its progress with [`UpdateGate`].
//! 4. `addax_mirror_gate_open` makes everything writable permanently, which also ends all writes through fill exports.
//!
//! `addax_mirror_gate_open` and `addax_mirror_gate_get` take a [`Name`]. Every method except
//! `addax_mirror_gate_wait_demands` returns a [`GateStatus`]. Every method may be repeated.
//!
//! *Failures.* Every method fails with [`NO_DEVICE`] if the mirror does not exist. The gate is not persistent: it ends
//! with the mirror, and the I/O that it holds then fails with a path error.
//!
//! [`CreateOptions::gated_bytes`]: crate::request::CreateOptions::gated_bytes
//! [`NbdExport::fill`]: crate::frontend::NbdExport::fill
//! [`Name`]: crate::request::Name
//! [`NO_DEVICE`]: crate::code::NO_DEVICE

use serde::{Deserialize, Serialize};

/// The maximum number of ranges in one [`UpdateGate`], over all three lists.
pub const UPDATE_RANGES_MAX: usize = 1024;
/// The maximum number of demands in one [`Demands`].
pub const DEMANDS_MAX: usize = 256;
/// The maximum of [`WaitDemands::timeout_ms`]. A longer timeout is shortened.
pub const WAIT_MS_MAX: u64 = 60_000;

/// A range of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ByteRange {
    /// The first byte.
    pub offset: u64,
    /// The number of bytes.
    pub length: u64,
}

/// Parameters of `addax_mirror_gate_close`, which gates an open mirror that has no host yet.
///
/// The gate also applies to openers that exist already. The call changes nothing if the mirror has a gate of this size.
/// It fails with [`INVALID`](crate::code::INVALID) if the gate has another size or has been opened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CloseGate {
    /// The name of the mirror.
    pub name: String,
    /// The size of the source, at most that of the volume. The gate rounds it up to the block size of the mirror.
    pub size_bytes: u64,
}

/// Parameters of `addax_mirror_gate_update`. The lists are applied in the order of the fields.
///
/// A range must start and end at a multiple of the mirror's block size (not of its sector size), except that it may end
/// anywhere at or after the size of the source. Ranges may overlap and repeat earlier ones.
///
/// The call changes nothing if the gate has been opened. It fails with [`INVALID`](crate::code::INVALID) if the mirror
/// was never gated. It fails with [`NO_SPACE`](crate::code::NO_SPACE), possibly after applying some ranges, if the gate
/// tracks about a million separate ranges; a range that adjoins one of its kind is always accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpdateGate {
    /// The name of the mirror.
    pub name: String,
    /// Ranges whose fill writes have been acknowledged. They are no longer failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub readable: Vec<ByteRange>,
    /// Ranges that are durably recorded as loaded. They become readable and are no longer failed. Fill writes to them are
    /// refused at once, and the writes of hosts wait for the fill writes that are still in flight (irreversible facts,
    /// rule 30).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writable: Vec<ByteRange>,
    /// Ranges that cannot be loaded at present. Readable parts stay readable, and writable parts are ignored. Name the
    /// whole unit to fail the writes that would otherwise wait for a unit with a failed block.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<ByteRange>,
}

/// Parameters of `addax_mirror_gate_wait_demands`, which returns [`Demands`] as soon as there is a demand after `after`,
/// the gate is not closed, or the timeout has passed. It fails with [`NO_DEVICE`](crate::code::NO_DEVICE) once the mirror
/// is closing or has stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WaitDemands {
    /// The name of the mirror.
    pub name: String,
    /// The [`Demands::next`] of the previous call on this mirror, or 0 to list the held I/O from its beginning.
    pub after: u64,
    /// The maximum time to wait for the first demand.
    pub timeout_ms: u64,
}

/// The result of `addax_mirror_gate_wait_demands`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demands {
    /// The state of the gate. There are demands only while it is closed.
    pub state: GateState,
    /// The I/O that arrived after `after` and still waits for the loader, oldest first.
    pub demands: Vec<Demand>,
    /// The `after` of the next call. Each held I/O is thereby reported once.
    pub next: u64,
}

/// A held I/O. The range is exactly that of the I/O, cut off at the end of the gate. It is aligned only to sectors, and
/// parts of it may be loaded already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// The first byte.
    pub offset: u64,
    /// The number of bytes.
    pub length: u64,
    /// What the I/O waits for.
    pub kind: DemandKind,
}

/// The kind of a [`Demand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DemandKind {
    /// A read waits until the range is readable.
    Read,
    /// An unmap or a write-zeroes waits until the range is writable, and does not need its data.
    Discard,
    /// A write waits until the range is writable. An unknown kind is read as this one, which asks for the most.
    #[serde(other)]
    Write,
}

/// The state of a mirror's gate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GateState {
    /// The mirror was never gated.
    #[default]
    Absent,
    /// The gate holds the I/O that needs ranges that are not loaded.
    Closed,
    /// The gate has been opened permanently.
    Open,
    /// A state of a newer engine.
    #[serde(other)]
    Unknown,
}

/// The result of `addax_mirror_gate_get`, and of the methods that change the gate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GateStatus {
    /// The state of the gate.
    pub state: GateState,
    /// The number of bytes that the gate covers.
    pub size_bytes: u64,
    /// The number of these bytes that are readable, including the writable ones.
    pub readable_bytes: u64,
    /// The number of these bytes that are writable.
    pub writable_bytes: u64,
    /// The number of these bytes that are failed.
    pub failed_bytes: u64,
    /// The number of I/Os that the gate holds.
    pub held: u64,
}
