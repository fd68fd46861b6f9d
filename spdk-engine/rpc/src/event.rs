//! The events that `addax_wait_events` returns. On the wire, each event also has a sequence number, `seq`.

use serde::{Deserialize, Serialize};

use crate::{CorruptedRange, DropReason, LegState, MirrorState, PendingUpdate, ScrubState, StateReason};

/// An event of the mirror `name`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Event {
    /// The mirror requests a membership update.
    MembershipUpdate {
        name: String,
        #[serde(flatten)]
        update: Box<PendingUpdate>,
    },
    /// The mirror's state changed, or something happened that affects the whole mirror.
    MirrorState {
        name: String,
        state: MirrorState,
        #[serde(default)]
        reason: StateReason,
    },
    /// A leg's state changed. Only [`LegState::Out`] has a reason.
    Leg {
        name: String,
        replica: String,
        state: LegState,
        #[serde(skip_serializing_if = "Option::is_none")]
        reason: Option<DropReason>,
    },
    /// A rebuild made progress.
    Progress { name: String, replica: String, copied_blocks: u64, total_blocks: u64 },
    /// Checkpoints were confirmed that the membership record may lack.
    Checkpoint { name: String },
    /// A scrub made progress or finished.
    Scrub {
        name: String,
        #[serde(default)]
        state: ScrubState,
    },
    /// A replica's data differed from what was written.
    Corruption {
        name: String,
        #[serde(flatten)]
        range: CorruptedRange,
    },
    /// A client has connected or disconnected. `name` is the NQN of its subsystem, or the bdev of its NBD export.
    Connections { name: String },
    /// An event that does not concern a mirror, or whose type this version does not know.
    #[serde(other)]
    Unknown,
}

impl Event {
    /// Returns the name of the mirror that the event concerns.
    #[must_use]
    pub fn mirror(&self) -> Option<&str> {
        match self {
            Self::MembershipUpdate { name, .. }
            | Self::MirrorState { name, .. }
            | Self::Leg { name, .. }
            | Self::Progress { name, .. }
            | Self::Checkpoint { name }
            | Self::Scrub { name, .. }
            | Self::Corruption { name, .. } => Some(name),
            Self::Connections { .. } | Self::Unknown => None,
        }
    }
}

/// The result of `addax_wait_events`. The engine stores events in encoded form and uses that type for `E`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventBatch<E = Event> {
    /// The events, oldest first.
    #[serde(default = "Vec::new")]
    pub events: Vec<E>,
    /// The value of `after` for the next call.
    pub next: u64,
    /// Whether events were missed. The caller must then read the full state with `addax_mirror_get`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
}
