//! Features (Base 2.0, 5.27.1) and asynchronous events (Base 2.0, 5.2).

use crate::Status;
use crate::log::lid;

/// Feature identifiers.
pub mod fid {
    #![allow(missing_docs)]
    pub const ARBITRATION: u8 = 0x01;
    pub const POWER_MANAGEMENT: u8 = 0x02;
    pub const TEMPERATURE_THRESHOLD: u8 = 0x04;
    pub const ERROR_RECOVERY: u8 = 0x05;
    pub const WRITE_CACHE: u8 = 0x06;
    pub const NUMBER_OF_QUEUES: u8 = 0x07;
    pub const INTERRUPT_COALESCING: u8 = 0x08;
    pub const INTERRUPT_VECTOR: u8 = 0x09;
    pub const WRITE_ATOMICITY: u8 = 0x0A;
    pub const ASYNC_EVENT_CONFIG: u8 = 0x0B;
    pub const KEEP_ALIVE_TIMER: u8 = 0x0F;
    pub const HOST_BEHAVIOR: u8 = 0x16;
    pub const HOST_ID: u8 = 0x81;
}

/// Number of Queues, feature 07h (5.27.1.5): I/O queues requested or allocated, 1 to 65535 of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NumberOfQueues {
    /// Submission queues.
    pub submission: u32,
    /// Completion queues.
    pub completion: u32,
}

impl NumberOfQueues {
    /// The same number of each kind.
    pub const fn both(queues: u32) -> Self {
        Self { submission: queues, completion: queues }
    }

    /// From Dword 11 of the command or Dword 0 of its completion, where both are 0's based.
    ///
    /// # Errors
    /// [`Status::INVALID_FIELD`] if either 0's based value is 65535, which would mean 65536 queues.
    pub const fn from_raw(raw: u32) -> Result<Self, Status> {
        let submission = (raw & 0xFFFF) + 1;
        let completion = (raw >> 16) + 1;
        if submission > 0xFFFF || completion > 0xFFFF {
            return Err(Status::INVALID_FIELD);
        }
        Ok(Self { submission, completion })
    }

    /// The dword.
    pub const fn raw(self) -> u32 {
        self.submission.saturating_sub(1) & 0xFFFF | (self.completion.saturating_sub(1) & 0xFFFF) << 16
    }
}

/// Asynchronous Event Configuration, feature 0Bh (5.27.1.8), and OAES of Identify Controller: which events are
/// reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AsyncEventConfig(pub u32);

impl AsyncEventConfig {
    /// A namespace was added, removed or changed.
    pub const NAMESPACE_ATTRIBUTE: Self = Self(1 << 8);
    /// Firmware activation starts.
    pub const FIRMWARE_ACTIVATION: Self = Self(1 << 9);
    /// An ANA state changed.
    pub const ANA_CHANGE: Self = Self(1 << 11);
    /// The discovery log page changed.
    pub const DISCOVERY_CHANGE: Self = Self(1 << 31);

    /// The initial configuration of an SPDK target.
    pub const fn target_default(ana: bool) -> Self {
        if ana { Self::NAMESPACE_ATTRIBUTE.with(Self::ANA_CHANGE) } else { Self::NAMESPACE_ATTRIBUTE }
    }

    /// The union of both sets.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether all bits of `other` are set.
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

/// An asynchronous event, as reported in Dword 0 of the request's completion (5.2.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AsyncEvent {
    /// Error status: what went wrong.
    Error(u8),
    /// Health status: what changed.
    Health(u8),
    /// Notice: a namespace was added, removed or changed.
    NamespaceAttribute,
    /// Notice: firmware activation starts.
    FirmwareActivation,
    /// Notice: an ANA state changed.
    AnaChange,
    /// Notice: the discovery log page changed.
    DiscoveryChange,
    /// Any other event.
    Other {
        /// Event type, 3 bits.
        kind: u8,
        /// Event information.
        info: u8,
        /// Associated log page.
        log: u8,
    },
}

const TYPE_ERROR: u8 = 0;
const TYPE_HEALTH: u8 = 1;
const TYPE_NOTICE: u8 = 2;

impl AsyncEvent {
    /// From Dword 0.
    pub const fn from_dw0(dw0: u32) -> Self {
        let [low, info, log, _] = dw0.to_le_bytes();
        match (low & 7, info, log) {
            (TYPE_ERROR, info, lid::ERROR) => Self::Error(info),
            (TYPE_HEALTH, info, lid::HEALTH) => Self::Health(info),
            (TYPE_NOTICE, 0x00, lid::CHANGED_NAMESPACES) => Self::NamespaceAttribute,
            (TYPE_NOTICE, 0x01, lid::FIRMWARE_SLOT) => Self::FirmwareActivation,
            (TYPE_NOTICE, 0x03, lid::ANA) => Self::AnaChange,
            (TYPE_NOTICE, 0xF0, lid::DISCOVERY) => Self::DiscoveryChange,
            (kind, info, log) => Self::Other { kind, info, log },
        }
    }

    /// Dword 0.
    pub const fn dw0(self) -> u32 {
        let (kind, info, log) = match self {
            Self::Error(info) => (TYPE_ERROR, info, lid::ERROR),
            Self::Health(info) => (TYPE_HEALTH, info, lid::HEALTH),
            Self::NamespaceAttribute => (TYPE_NOTICE, 0x00, lid::CHANGED_NAMESPACES),
            Self::FirmwareActivation => (TYPE_NOTICE, 0x01, lid::FIRMWARE_SLOT),
            Self::AnaChange => (TYPE_NOTICE, 0x03, lid::ANA),
            Self::DiscoveryChange => (TYPE_NOTICE, 0xF0, lid::DISCOVERY),
            Self::Other { kind, info, log } => (kind & 7, info, log),
        };
        u32::from_le_bytes([kind, info, log, 0])
    }

    /// The associated log page. Reading it unmasks the event.
    pub const fn log_page(self) -> u8 {
        self.dw0().to_le_bytes()[2]
    }

    /// The bit of [`AsyncEventConfig`] that must be set for the event to be reported; `None` for an event that is
    /// always reported.
    pub const fn config(self) -> Option<AsyncEventConfig> {
        match self {
            Self::NamespaceAttribute => Some(AsyncEventConfig::NAMESPACE_ATTRIBUTE),
            Self::FirmwareActivation => Some(AsyncEventConfig::FIRMWARE_ACTIVATION),
            Self::AnaChange => Some(AsyncEventConfig::ANA_CHANGE),
            Self::DiscoveryChange => Some(AsyncEventConfig::DISCOVERY_CHANGE),
            Self::Error(_) | Self::Health(_) | Self::Other { .. } => None,
        }
    }
}

/// Bit of Dword 11 of Get Features 81h (5.27.1.25): the host identifier has 128 bits (EXHID).
pub const HOST_ID_EXTENDED: u32 = 1;
/// Bytes of the data of [`HostBehavior`].
pub const HOST_BEHAVIOR_SIZE: usize = 512;

layout! {
    /// Data of Host Behavior Support, feature 16h (5.27.1.18).
    pub struct HostBehavior[512] {
        /// Advanced Command Retry Enable: 1 lets the controller use retry delays.
        0 acre: u8,
        /// Extended Telemetry Data Area 4 Supported.
        1 etdas: u8,
        /// LBA Format Extension Enable: 1 for more than 16 formats.
        2 lbafee: u8,
    }
}

/// Rounds a Keep Alive Timeout up to the granularity of an SPDK target: 0 stays 0, anything else becomes the next
/// multiple of `granularity_ms`, at least one.
pub const fn round_keep_alive(kato_ms: u32, granularity_ms: u32) -> u32 {
    if granularity_ms == 0 {
        return kato_ms;
    }
    match kato_ms.checked_next_multiple_of(granularity_ms) {
        Some(rounded) => rounded,
        // Rounding up would overflow, so round down.
        None => kato_ms - kato_ms % granularity_ms,
    }
}
