//! Bugs that can be injected into the simulated environment of the mirror.
//!
//! *What it is.* `mirror_core::InjectedBug` breaks rules that the mirror state machine and the opener enforce. Other
//! rules are enforced by replicas, target sessions, the driver and the agents. The models of these components can break
//! those rules, to show that the checks detect it.

mirror_core::injected_bugs! {
    /// A bug that is injected into a simulated component.
    pub enum ModelBug {
        /// Hosts continue to be served although writes acknowledged to them may be missing from every replica.
        Rule01HostsStay,
        /// The driver reads the payload from the guest's buffer again for each leg.
        Rule04CaptureAgain,
        /// A replica treats deallocation as a hint, so some blocks keep their old contents.
        Rule05UnmapIsAHint,
        /// A reconstructed membership record keeps the old lineage.
        Rule11SameLineage,
        /// A replica grants a new session while I/O of the old one is still in flight on the disk.
        Rule13NoDrain,
        /// A replica acknowledges a fencing request before the epoch is durable, so a restart loses the epoch.
        Rule14EpochForgotten,
        /// An engine's clock stops while its machine is suspended.
        Rule16ClockStops,
        /// A fenced replica overstates its idle time by a third of the lease, so the new engine's wait is too short.
        Rule16IdleOverstated,
        /// An agent assumes that all older engines are dead if the last owner in the record is dead.
        Rule16LastOwnerDead,
        /// The target executes commands that arrive late on a connection that the host has replaced.
        Rule17LateCommands,
        /// A replica serves the new head of a revert as soon as it has created it.
        Rule19RevertAtOnce,
        /// A restored membership store serves requests immediately, without a recovery hold.
        Rule21NoHold,
        /// Recovery reads replicas that an old engine is still writing to.
        Rule21ReadUnfenced,
        /// An agent deletes a replica's data as soon as that is requested.
        Rule22DeleteAtOnce,
        /// After a revert, a replica deletes the old head before its superblock records the new one.
        Rule22OldHeadDeletedAtOnce,
        /// Engines route membership updates through the manager, which may be unavailable.
        Rule23ManagerUpdates,
        /// The agent does not copy confirmed checkpoints to the membership record while the volume is open.
        Rule24RecordNotRefreshed,
        /// The agent logs an update only when the membership store has confirmed it.
        Rule33LoggedAfterSending,
        /// The agent does not log a clean close, and reopens the volume after it.
        Rule33ReopenAfterClose,
        /// The agent uses a log from an earlier boot, which the image of a system disk has brought back.
        Rule33LogOfEarlierBoot,
        /// A restored replica admits engines by the fence in its image, without waiting for the record.
        Rule33RestoredFenceTrusted,
        /// The planner acts on a report that was made before the loss.
        Rule34OldReportsCount,
        /// A write table survives the restore of a disk image.
        Rule36TableOutlivesData,
    }
}
