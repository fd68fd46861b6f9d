//! Detects a state directory that was copied from another machine, as in a cloned image. An engine cannot tell two machines
//! with one NQN apart, so both would mount a volume.
//!
//! `<state>/machine` describes the hardware that owns the directory. A clone may predate that file, or have identical
//! hardware. It then still lacks the records of the volumes that the original has connected since. For the other volumes, it
//! differs from a rebooted machine only in that the earlier connection does not time out.
//!
//! A machine also claims the ticket of a volume by compare-and-swap before it connects, so only one of several clones gets it.
//!
//! *Invariant.* These checks never affect a device that exists.
//!
//! *Failures.* That last difference is visible only while the API server shows the original as connected.

use std::fs;
use std::path::Path;
use std::time::Duration;

use addax_api::volume_attachment::{TICKET_CLI, TicketType, VolumeAttachmentSpec};
use addax_client::{tickets, within};
use addax_host::plain_host::PlainHost;
use addax_standalone::access::client::name_in;
use addax_standalone::layout::write_durable;
use anyhow::{Result, bail, ensure};
use kube::Client;
use serde_json::json;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::connect::{API_TIMEOUT, POLL_INTERVAL};
use crate::mount::{boot_id, is_recorded, running_engine};
use crate::state::HostState;

/// Time within which an engine drops the connection of a host that has lost power.
pub(crate) const CONNECTION_EXPIRY: Duration = Duration::from_secs(90);
const OWNER_FILE: &str = "machine";
/// Has a file for each volume that this machine has connected during this boot, and has not detached. A connection or a
/// declared device that lingers is then this machine's own.
const VERIFIED: &str = "/run/addax-verified";

/// The identifiers that a copy of a disk does not include. The owner file has one on each line.
struct Hardware {
    /// The firmware UUID, or an empty string.
    uuid: String,
    /// The permanent MAC addresses.
    addresses: Vec<String>,
}

impl Hardware {
    fn local() -> Self {
        Self::read(Path::new("/sys/class"))
    }

    fn read(classes: &Path) -> Self {
        let text =
            |base: &Path, file: &str| fs::read_to_string(base.join(file)).ok().map(|all| all.trim().to_lowercase());
        let interfaces = fs::read_dir(classes.join("net")).into_iter().flatten().flatten().map(|entry| entry.path());
        // Software interfaces and SR-IOV virtual functions can get another address at every boot.
        let physical = interfaces.filter(|path| path.join("device").exists() && !path.join("device/physfn").exists());
        let addresses = physical.filter_map(|path| match text(&path, "addr_assign_type").as_deref() {
            Some("0") => text(&path, "address"),
            _ => text(&path, "bonding_slave/perm_hwaddr"),
        });
        Self {
            uuid: text(classes, "dmi/id/product_uuid").unwrap_or_default(),
            addresses: addresses.filter(|address| !address.is_empty()).collect(),
        }
    }

    /// Whether this hardware owns the state directory, if that is known. Equal UUIDs do not suffice, because hypervisors copy
    /// them and some vendors use a constant. One common address does, so that network cards can be added and removed.
    fn owns(&self, directory: &Path) -> Option<bool> {
        let stored = fs::read_to_string(directory.join(OWNER_FILE)).ok()?;
        let mut lines = stored.lines();
        let uuid = lines.next()?;
        let addresses: Vec<String> = lines.map(str::to_owned).collect();
        let by_uuid = (!uuid.is_empty() && !self.uuid.is_empty()).then_some(uuid == self.uuid);
        let has_common = addresses.iter().any(|address| self.addresses.contains(address));
        let by_address = (!addresses.is_empty() && !self.addresses.is_empty()).then_some(has_common);
        by_uuid.into_iter().chain(by_address).min()
    }

    /// Returns the contents of an owner file for this hardware.
    fn text(&self) -> String {
        let mut addresses = self.addresses.clone();
        addresses.sort();
        format!("{}\n{}", self.uuid, addresses.join("\n"))
    }

    /// Returns a digest that stays the same for as long as this hardware owns the state directory.
    fn digest(&self, directory: &Path) -> String {
        let stored = fs::read_to_string(directory.join(OWNER_FILE)).ok();
        let text = stored.filter(|_| self.owns(directory) != Some(false)).unwrap_or_else(|| self.text());
        Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes()).to_string()
    }

    /// Records this hardware as the owner of a state directory that has none.
    fn adopt(&self, directory: &Path) {
        let file = directory.join(OWNER_FILE);
        let text = self.text();
        if !file.exists()
            && !text.trim().is_empty()
            && let Err(error) = write_durable(&file, text.as_bytes(), 0o600)
        {
            tracing::warn!("cannot record the owner of {}: {error:#}", directory.display());
        }
    }
}

/// A running machine that uses a host NQN.
pub(crate) struct Machine {
    hardware: String,
    boot: String,
    pub(crate) nqn: String,
}

/// What a machine does about a ticket before it connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Proceed,
    Claim,
    Refuse,
}

impl Machine {
    pub(crate) fn local(state: &HostState) -> Result<Self> {
        Ok(Self { hardware: Hardware::local().digest(&state.state_dir), boot: boot_id()?, nqn: state.nqn()? })
    }

    /// Returns the value of the ticket parameter `machine`.
    pub(crate) fn parameter(&self) -> String {
        format!("{} {} {}", self.hardware, self.boot, self.nqn)
    }

    /// Decides the step. A claim from another boot of equal hardware counts as this machine's only if it `has_record` of the volume.
    fn step(&self, attachment: &VolumeAttachmentSpec, has_record: bool) -> Step {
        let hosts = tickets::hosts(attachment);
        let ticket = attachment.tickets.get(TICKET_CLI).filter(|_| hosts.contains(&self.nqn));
        let Some(ticket) = ticket else { return Step::Proceed };
        let words: Vec<&str> = ticket.parameters.machine.splitn(3, ' ').collect();
        if let [hardware, boot, nqn] = words[..]
            && nqn == self.nqn
        {
            if boot == self.boot {
                return Step::Proceed;
            }
            if hardware != self.hardware || !has_record {
                return Step::Refuse;
            }
        }
        // A client may change no other ticket, and a volume with several hosts is never mounted.
        let is_exclusive = hosts.len() == 1
            && ticket.type_ == TicketType::Api
            && attachment.tickets.values().filter(|other| other.type_.is_for_hosts()).count() == 1;
        if is_exclusive { Step::Claim } else { Step::Proceed }
    }

    /// Whether a machine with other hardware has claimed the ticket for this NQN.
    pub(crate) fn is_excluded(&self, attachment: &VolumeAttachmentSpec) -> bool {
        self.step(attachment, true) == Step::Refuse
    }
}

/// Claims the volume's ticket, if it allows this host. Returns `false` if another machine with this host's identity has it.
pub(crate) async fn claim(state: &HostState, client: &Client, name: &str, has_record: bool) -> Result<bool> {
    let machine = Machine::local(state)?;
    let mut step = machine.step(&within(API_TIMEOUT, tickets::get(client, name)).await?.spec, has_record);
    if step == Step::Claim {
        let patch = json!({"spec": {"tickets": {TICKET_CLI: {"parameters": {"machine": machine.parameter()}}}}});
        let decide = |current: &VolumeAttachmentSpec| {
            step = machine.step(current, has_record);
            anyhow::Ok(if step == Step::Claim { patch.clone() } else { json!({}) })
        };
        within(API_TIMEOUT, tickets::swap(client, name, decide)).await?;
    }
    Ok(step != Step::Refuse)
}

/// Records that `machine` has no device, and deletes the ticket of `addax connect` if the tickets allow no other host. Returns
/// whether it did the latter.
pub(crate) async fn leave(client: &Client, volume: &str, machine: &Machine) -> Result<bool> {
    let host = machine.nqn.as_str();
    let mut is_alone = false;
    let decide = |current: &VolumeAttachmentSpec| {
        ensure!(
            !machine.is_excluded(current),
            "another machine with this host's identity has attached volume {volume}"
        );
        let mut patch = json!({"spec": {"devices": {host: null}}});
        if current.mount_failures.contains_key(host) {
            patch["spec"]["mountFailures"] = json!({host: null});
        }
        is_alone = tickets::hosts(current) == [host];
        if is_alone {
            patch["spec"]["tickets"] = json!({TICKET_CLI: null});
        }
        Ok(patch)
    };
    tickets::swap(client, volume, decide).await?;
    Ok(is_alone)
}

/// Returns the error for a volume that this machine could not [`claim`].
pub(crate) fn claimed_elsewhere(state: &HostState, name: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "volume {name} is attached for another machine with this host's identity; if this machine is a clone, delete {}. If \
         it has new hardware, or no such machine is running, run `addax volume detach {name}`",
        state.state_dir.display()
    )
}

/// Records this machine as the owner of a state directory that has none.
pub fn adopt(directory: &Path) {
    Hardware::local().adopt(directory);
}

/// Records until the next boot whether the volume's attachment is this machine's. Without the file, the checks are stricter.
pub(crate) fn set_own(name: &str, is_own: bool) {
    let file = Path::new(VERIFIED).join(name);
    let _ =
        if is_own { fs::create_dir_all(VERIFIED).and_then(|()| fs::write(file, "")) } else { fs::remove_file(file) };
}

/// Whether a device that is declared for `nqn` is this machine's own although it has no record, as after a failed detach. That
/// is never assumed for a client, which keeps its NQN when it enrolls on another machine.
pub(crate) fn owns_unrecorded_device(nqn: &str, name: &str) -> bool {
    name_in(nqn).is_none() && Path::new(VERIFIED).join(name).exists()
}

/// Whether this machine has a device for the volume.
pub(crate) fn has_device(state: &HostState, name: &str) -> bool {
    PlainHost::new(String::new(), &state.state_dir).has_device(name).unwrap_or(false)
}

/// Whether the engine keeps a connection with this host's NQN for longer than `limit`, although this machine has no device.
/// Returns `None` if the API server does not answer.
async fn is_connected_elsewhere(
    state: &HostState,
    client: Option<&Client>,
    name: &str,
    limit: Duration,
) -> Option<bool> {
    let nqn = state.nqn().ok();
    let deadline = Instant::now() + limit;
    let mut is_connected = None;
    while !has_device(state, name) {
        if let Ok(engine) = running_engine(client?, name).await {
            let nqn = nqn.as_ref()?;
            is_connected = Some(engine.is_some_and(|status| status.connected_hosts.contains(nqn)));
        }
        if is_connected != Some(true) || Instant::now() >= deadline {
            return is_connected;
        }
        sleep(POLL_INTERVAL / 2).await;
    }
    Some(false)
}

/// Whether the attachment for this host's NQN belongs to this machine, which has removed its device.
pub(crate) async fn may_detach(state: &HostState, client: &Client, name: &str) -> bool {
    let limit = CONNECTION_EXPIRY.min(Duration::from_secs(state.timeout));
    // The detachment repeats this check, and reports any error.
    let attachment = within(API_TIMEOUT, tickets::get(client, name)).await;
    Hardware::local().owns(&state.state_dir) != Some(false)
        && !attachment.is_ok_and(|found| Machine::local(state).is_ok_and(|own| own.is_excluded(&found.spec)))
        && (Path::new(VERIFIED).join(name).exists()
            || is_connected_elsewhere(state, Some(client), name, limit).await != Some(true))
}

/// Whether the volume may be connected although [`verify`] is incomplete. A mount needs the API server in any case.
pub(crate) fn may_connect_offline(state: &HostState, name: &str) -> bool {
    !is_recorded(state, name) && Hardware::local().owns(&state.state_dir) == Some(true)
}

/// Fails if another machine has this host's identity. Waits up to `limit` for an earlier connection to the volume to end.
/// Returns whether the check is complete, which needs either the API server or an existing device.
pub(crate) async fn verify(state: &HostState, client: Option<&Client>, name: &str, limit: Duration) -> Result<bool> {
    let directory = state.state_dir.display();
    ensure!(
        Hardware::local().owns(&state.state_dir) != Some(false) || has_device(state, name),
        "volume {name} was not connected, because {directory} has the identity of another machine; if this machine is a \
         clone, delete that directory. If it replaces the other machine or has new network cards, delete only \
         {directory}/{OWNER_FILE}"
    );
    let Some(is_elsewhere) = is_connected_elsewhere(state, client, name, limit).await else { return Ok(false) };
    if is_elsewhere {
        set_own(name, false);
        bail!(
            "volume {name} is attached for host {}, but another machine with that identity has its device; if this machine is \
             a clone, delete {directory}. After a crash or a network outage, try again in a minute",
            state.nqn()?
        );
    }
    if let Some(client) = client.filter(|_| !has_device(state, name)) {
        let has_record = is_recorded(state, name) || state.record_file(name).exists();
        let Ok(is_own) = claim(state, client, name, has_record).await else { return Ok(false) };
        if !is_own {
            return Err(claimed_elsewhere(state, name));
        }
    }
    adopt(&state.state_dir);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hardware(uuid: &str, addresses: &str) -> Hardware {
        Hardware { uuid: uuid.to_owned(), addresses: addresses.split_whitespace().map(str::to_owned).collect() }
    }

    #[test]
    fn another_uuid_or_disjoint_addresses_prove_a_clone() {
        for (owner, other, expected) in [
            (hardware("a", ""), hardware("a", "1"), Some(true)),
            (hardware("a", "1"), hardware("b", "1"), Some(false)),
            (hardware("a", "1"), hardware("a", "2"), Some(false)),
            (hardware("", "1"), hardware("", "2"), Some(false)),
            (hardware("", "1 2"), hardware("", "2 3"), Some(true)),
            (hardware("a", "1"), hardware("", ""), None),
        ] {
            let directory = tempfile::tempdir().unwrap();
            assert_eq!(other.owns(directory.path()), None);
            owner.adopt(directory.path());
            other.adopt(directory.path());
            assert_eq!(other.owns(directory.path()), expected);
        }
    }

    #[test]
    fn the_digest_survives_a_new_network_card_and_differs_on_a_clone() {
        let directory = tempfile::tempdir().unwrap();
        let digest = |uuid: &str, addresses: &str| hardware(uuid, addresses).digest(directory.path());
        let original = digest("a", "2 1");
        assert_ne!(digest("b", "3"), original);
        hardware("a", "1 2").adopt(directory.path());
        assert_eq!(digest("a", "1 3"), original);
        assert_ne!(digest("b", "3"), original);
    }

    #[test]
    fn only_the_machine_that_has_claimed_a_ticket_may_use_it() {
        let machine = Machine { hardware: "own".into(), boot: "now".into(), nqn: "host".into() };
        let own = machine.parameter();
        for (hosts, claimed, has_record, expected) in [
            ("host", own.as_str(), false, Step::Proceed),
            ("host", "", false, Step::Claim),
            ("host", "own earlier host", true, Step::Claim),
            ("host", "own concurrent host", false, Step::Refuse),
            ("host", "clone earlier host", true, Step::Refuse),
            ("host", "other earlier replaced", false, Step::Claim),
            ("host peer", "clone earlier host", true, Step::Refuse),
            ("host peer", "", true, Step::Proceed),
            ("peer", "clone earlier host", true, Step::Proceed),
        ] {
            let allowed: Vec<&str> = hosts.split(' ').collect();
            let parameters = json!({"allowedHosts": allowed, "machine": claimed});
            let ticket = json!({"type": "api", "nodeID": "n", "parameters": parameters});
            let spec: VolumeAttachmentSpec =
                serde_json::from_value(json!({"volume": "v", "tickets": {"cli": ticket}})).unwrap();
            assert_eq!(machine.step(&spec, has_record), expected, "{hosts}: {claimed}");
        }
    }

    #[test]
    fn only_permanent_addresses_identify_a_machine() {
        let classes = tempfile::tempdir().unwrap();
        for (name, child, kind) in
            [("card", "device", "0"), ("random", "device", "1"), ("lo", "queues", "0"), ("vf", "device/physfn", "0")]
        {
            let path = classes.path().join("net").join(name);
            fs::create_dir_all(path.join(child)).unwrap();
            fs::write(path.join("addr_assign_type"), kind).unwrap();
            fs::write(path.join("address"), name).unwrap();
        }
        assert_eq!(Hardware::read(classes.path()).addresses, ["card"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_directory_without_an_owner_waits_for_the_api_server() {
        let directory = tempfile::tempdir().unwrap();
        let state = HostState { state_dir: directory.path().to_owned(), timeout: 1 };
        assert!(!verify(&state, None, "v", Duration::ZERO).await.unwrap());
        assert!(!may_connect_offline(&state, "v"));
    }
}
