//! Decides which host may mount a volume, and when one host takes it over from another (ADR 70). Nothing here does I/O.
//!
//! *Invariants.* A host mounts a volume only while it is the only allowed host. Without `--force`, it replaces only a host that
//! has declared a device, and that the running engine has not seen for [`GRACE`]. The follower never requests a volume.

use std::time::Duration;

use addax_api::volume_attachment::TICKET_CLI;
use addax_api::{VolumeAttachment, VolumeSpec};
use addax_client::tickets;
use addax_host::plain_mount::MountState;

/// Time for which a host must be disconnected before it loses its volume. A running host reconnects within seconds.
pub(super) const GRACE: Duration = Duration::from_secs(30);
/// Time for which a connected host is awaited, because it may just be releasing the volume.
const PATIENCE: Duration = Duration::from_secs(5);

/// Who has a volume, from the point of view of one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    /// No host is allowed.
    None,
    /// Only this host is allowed.
    ThisHost,
    /// Only one other host is allowed. If it `has_device`, it uses `addax connect` or `addax mount`.
    Other { host: String, has_device: bool },
    /// Several hosts are allowed, or the volume is attached by other means, such as the CSI driver or an NFS share.
    Several { includes_this_host: bool },
}

impl Holder {
    /// Returns the holder that the objects show to the host `nqn`.
    pub(super) fn of(volume: &VolumeSpec, attachment: &VolumeAttachment, nqn: &str) -> Self {
        let spec = &attachment.spec;
        let hosts = tickets::hosts(spec);
        let has_other_ticket = spec.tickets.iter().any(|(id, ticket)| id != TICKET_CLI && ticket.type_.is_for_hosts());
        let is_exclusive = !has_other_ticket && volume.allowed_hosts.iter().all(|host| host == nqn);
        match &hosts[..] {
            [] if is_exclusive => Self::None,
            [host] if is_exclusive && host == nqn => Self::ThisHost,
            [host] if is_exclusive => Self::Other { host: host.clone(), has_device: spec.devices.contains_key(host) },
            _ => {
                Self::Several { includes_this_host: hosts.iter().chain(&volume.allowed_hosts).any(|host| host == nqn) }
            }
        }
    }

    /// Whether this host has lost the volume. Its device must then be removed, because its cache may become outdated.
    pub(super) fn excludes_this_host(&self) -> bool {
        !matches!(self, Self::ThisHost | Self::Several { includes_this_host: true })
    }
}

/// What the engine reports about another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Connected,
    Disconnected,
    /// The engine is not running, so that a healthy host cannot be connected either.
    Unknown,
}

/// The next step of a host that wants to mount a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The volume is already attached for this host alone.
    Keep,
    /// Replace the ticket, provided that it still allows exactly these hosts.
    Request { replaces: Vec<String> },
    /// Observe the volume again.
    Wait,
    /// The other host is connected.
    InUse { host: String },
    /// The other host was attached by hand, and would reconnect its old device if it were allowed again.
    NeedsForce { host: String },
    /// The volume cannot be made exclusive by replacing one host.
    Shared,
}

/// One attempt to obtain a volume.
#[derive(Debug, Default)]
pub(super) struct Claim {
    /// Whether to replace another host in any state.
    force: bool,
    /// The host that every observation since this time has shown as disconnected.
    absent: Option<(String, Duration)>,
}

impl Claim {
    pub(super) fn new(force: bool) -> Self {
        Self { force, absent: None }
    }

    /// Returns the next step after an observation. `now` is the time since the attempt began.
    pub(super) fn observe(&mut self, holder: Holder, presence: Presence, now: Duration) -> Step {
        let absent = self.absent.take();
        match holder {
            Holder::None => Step::Request { replaces: Vec::new() },
            Holder::ThisHost => Step::Keep,
            Holder::Several { .. } => Step::Shared,
            Holder::Other { host, .. } if self.force => Step::Request { replaces: vec![host] },
            Holder::Other { host, .. } if presence == Presence::Connected && now >= PATIENCE => Step::InUse { host },
            Holder::Other { host, has_device: false } if now >= PATIENCE => Step::NeedsForce { host },
            Holder::Other { host, has_device: true } if presence == Presence::Disconnected => {
                let since = absent.filter(|(seen, _)| *seen == host).map_or(now, |(_, since)| since);
                if now.saturating_sub(since) >= GRACE {
                    return Step::Request { replaces: vec![host] };
                }
                self.absent = Some((host, since));
                Step::Wait
            }
            Holder::Other { .. } => Step::Wait,
        }
    }
}

/// What the follower does with a mount that is not working.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repair {
    /// Remove the device, so that its I/O fails and it never reconnects.
    RemoveDevice,
    /// Mount the current device, in place of a dead mount if there is one.
    Mount,
    Wait,
}

/// Decides on a repair. `is_serving` is whether the device serves I/O, and `may_mount` whether the follower owns the mount
/// and the engine has fenced all other hosts.
pub(super) fn repair(holder: &Holder, state: MountState, is_serving: bool, may_mount: bool) -> Repair {
    match state {
        // A device that still serves is kept, so that a lost ticket does not end a mount before the engine does.
        _ if !is_serving && holder.excludes_this_host() => Repair::RemoveDevice,
        MountState::Absent | MountState::Dead if is_serving && may_mount && *holder == Holder::ThisHost => {
            Repair::Mount
        }
        _ => Repair::Wait,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use addax_api::caches::HostCaches;
    use serde_json::json;

    use super::*;

    const HOSTS: [&str; 3] = ["a", "b", "c"];
    const TICK: Duration = Duration::from_secs(5);

    #[derive(Default)]
    struct Machine {
        is_cut_off: bool,
        is_recorded: bool,
        /// The handover in the record of the connection.
        handover: u64,
        /// The number of writes to the volume that the mounted file system knows of.
        mount: Option<u64>,
        claim: Option<(Claim, Duration)>,
        /// A request that was decided, and has not reached the API server yet.
        request: Option<Vec<String>>,
    }

    /// The API objects, which an operator can restore.
    #[derive(Clone, Default)]
    struct Objects {
        ticket: Vec<String>,
        declared: BTreeMap<String, u64>,
        /// The copy of the facts in the volume's status.
        caches: HostCaches,
    }

    /// Hosts, the API objects, and an engine that applies them and reports its facts with a delay.
    #[derive(Default)]
    struct Model {
        machines: [Machine; 3],
        objects: Objects,
        backup: Objects,
        allowed: Vec<String>,
        /// The facts on the replicas.
        caches: HostCaches,
        is_engine_down: bool,
        writes: u64,
        now: Duration,
        takeovers: u32,
    }

    impl Model {
        fn holder(&self, index: usize) -> Holder {
            let ticket = json!({"type": "api", "nodeID": "n", "parameters": {"allowedHosts": self.objects.ticket}});
            let devices: serde_json::Map<_, _> =
                HOSTS.iter().map(|host| ((*host).to_owned(), json!({"uuid": "u"}))).collect();
            let spec = serde_json::from_value(json!({"volume": "v", "tickets": {"cli": ticket}, "devices": devices}));
            Holder::of(&VolumeSpec::with_size(1), &VolumeAttachment::new("v", spec.unwrap()), HOSTS[index])
        }

        fn is_serving(&self, index: usize) -> bool {
            !self.is_engine_down
                && !self.machines[index].is_cut_off
                && self.allowed.iter().any(|host| host == HOSTS[index])
                && self.caches.outdated_by(HOSTS[index]) == 0
        }

        /// Lets a host take one step of its command, or else of its follower.
        fn step(&mut self, index: usize) {
            let holder = self.holder(index);
            let other = HOSTS.iter().position(|host| self.objects.ticket == [*host]);
            let presence = match other.is_some_and(|other| self.is_serving(other)) {
                _ if self.is_engine_down => Presence::Unknown,
                true => Presence::Connected,
                false => Presence::Disconnected,
            };
            let is_serving = self.is_serving(index);
            let machine = &mut self.machines[index];
            if let Some(replaces) = machine.request.take() {
                if replaces == self.objects.ticket {
                    machine.mount = None;
                    machine.is_recorded = true;
                    self.objects.ticket = vec![HOSTS[index].to_owned()];
                }
            } else if let Some((mut claim, began)) = machine.claim.take() {
                match claim.observe(holder, presence, self.now - began) {
                    Step::Wait => machine.claim = Some((claim, began)),
                    Step::Request { replaces } => {
                        if !replaces.is_empty() && !claim.force {
                            assert!(presence == Presence::Disconnected && self.now - began >= GRACE);
                            self.takeovers += 1;
                        }
                        machine.request = Some(replaces);
                    }
                    Step::Keep => machine.is_recorded = true,
                    Step::InUse { .. } | Step::NeedsForce { .. } | Step::Shared => {}
                }
            } else if machine.is_recorded {
                let reported = &self.objects.caches;
                if reported.is_outdated(HOSTS[index], Some(machine.handover)) {
                    machine.mount = None;
                    machine.handover = reported.handover;
                }
                self.objects.declared.insert(HOSTS[index].to_owned(), machine.handover);
                let may_mount = self.allowed == [HOSTS[index]] && reported.devices.contains_key(HOSTS[index]);
                let state = if machine.mount.is_some() { MountState::Live } else { MountState::Absent };
                match repair(&holder, state, is_serving, may_mount) {
                    Repair::RemoveDevice => machine.mount = None,
                    Repair::Mount => machine.mount = Some(self.writes),
                    Repair::Wait => {}
                }
            }
        }

        fn apply(&mut self, action: u64, index: usize) {
            let host = HOSTS[index].to_owned();
            let machine = &mut self.machines[index];
            match action {
                0..=3 => machine.claim = Some((Claim::new(action == 0), self.now)),
                4 | 5 => machine.is_cut_off = !machine.is_cut_off,
                // A reboot keeps only the record.
                6 => {
                    *machine =
                        Machine { is_recorded: machine.is_recorded, handover: machine.handover, ..Machine::default() }
                }
                7 => self.is_engine_down = index == 0,
                // An operator detaches the volume, or deletes it and reuses its name.
                8 => self.objects.ticket.clear(),
                // An operator allows a further host or another one, whatever that host has mounted.
                9 if !self.objects.ticket.contains(&host) => self.objects.ticket.push(host),
                10 => self.objects.ticket = vec![host],
                11..=20 => {
                    self.allowed.clone_from(&self.objects.ticket);
                    self.caches.allow(&self.allowed, &self.objects.declared, 1);
                    if action > 12 {
                        self.objects.caches.clone_from(&self.caches);
                    }
                }
                41 => self.backup.clone_from(&self.objects),
                42 => self.objects.clone_from(&self.backup),
                21..=40 => self.now += TICK,
                _ if !machine.is_cut_off => self.step(index),
                _ => {}
            }
        }
    }

    #[test]
    fn no_file_system_misses_a_write_of_another_host() {
        let mut takeovers = 0;
        let mut writes = 0;
        let mut refusals = 0;
        let mut returns = 0;
        for seed in 0..100_u64 {
            let mut random = seed;
            let mut below = |limit: u64| {
                random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                (random >> 33) % limit
            };
            let mut model = Model::default();
            for _ in 0..500 {
                model.apply(below(80), below(3) as usize);
                for (index, host) in HOSTS.into_iter().enumerate() {
                    let is_outdated = model.machines[index].mount.is_some_and(|known| known != model.writes);
                    refusals += u32::from(is_outdated && model.allowed.iter().any(|allowed| allowed == host));
                    if let Some(known) = model.machines[index].mount.filter(|_| model.is_serving(index)) {
                        assert_eq!(known, model.writes, "seed {seed}: host {index} writes with an outdated cache");
                        returns += u32::from(model.machines[index].handover > 0);
                        model.writes += 1;
                        model.machines[index].mount = Some(model.writes);
                    }
                }
            }
            takeovers += model.takeovers;
            writes += model.writes;
        }
        assert!(takeovers > 0 && writes > 0 && refusals > 0 && returns > 0);
    }

    #[test]
    fn the_grace_period_restarts_when_the_engine_or_the_host_changes() {
        let other = |host: &str, has_device| Holder::Other { host: host.to_owned(), has_device };
        let mut claim = Claim::new(false);
        for (periods, host, presence) in [
            (0, "a", Presence::Disconnected),
            (1, "a", Presence::Unknown),
            (2, "a", Presence::Disconnected),
            (3, "b", Presence::Disconnected),
        ] {
            assert_eq!(claim.observe(other(host, true), presence, GRACE * periods), Step::Wait);
        }
        let late = GRACE * 4;
        let host = || "b".to_owned();
        assert_eq!(
            claim.observe(other("b", true), Presence::Disconnected, late),
            Step::Request { replaces: vec![host()] }
        );
        assert_eq!(claim.observe(other("b", true), Presence::Connected, late), Step::InUse { host: host() });
        assert_eq!(claim.observe(other("b", false), Presence::Disconnected, late), Step::NeedsForce { host: host() });
    }
}
