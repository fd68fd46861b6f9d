//! The commands that connect a host to an attached volume, and the key files that these commands read.
//!
//! For a local cluster, the keys are saved as `<dir>/keys/<volume>/<host NQN>.<entry>`, where `addax-perf` finds them. With
//! `--kubeconfig` nothing is saved, because the hosts are other machines; the commands then begin by exporting the keys.
//!
//! *Invariant.* The output names key files and never contains a key.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_api::Volume;
use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK, Frontend, Transport};
use addax_api::volume::Endpoint;
use addax_api::volume_attachment::TICKET_CLI;
use addax_client::host_secret;
use addax_standalone::layout::Layout;
use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Secret;
use kube::{Client, ResourceExt};
use serde::Serialize;

use super::{api, api_error, tickets, wait_until};
use crate::context::Context;
use crate::output::{self, Format};

/// The directory of a host for keys that are not saved on this machine.
const EXPORT_DIR: &str = "/etc/nvme";
/// With these options, a host leaves a failed node within seconds, keeps retrying it, and learns of new paths.
const FAILOVER_OPTIONS: &str = "--keep-alive-tmo 2 --reconnect-delay 1 --ctrl-loss-tmo -1 --persistent";

/// The global flags that determine where key files are saved.
#[derive(Debug, Default, clap::Args)]
pub struct KeyStore {
    #[arg(from_global)]
    dir: Option<PathBuf>,
    #[arg(from_global)]
    kubeconfig: Option<PathBuf>,
}

/// An allowed host.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Host {
    nqn: String,
    /// `None` if the host does not authenticate.
    secret: Option<String>,
    /// The entries of the Secret.
    #[serde(skip)]
    entries: Vec<&'static str>,
    /// Whether the host has declared a device, as `addax connect` does, and therefore needs no commands.
    #[serde(skip)]
    follows: bool,
    /// Whether the host has declared that its kernel lacks NVMe multipath.
    #[serde(skip)]
    is_single_path: bool,
    /// Whether the volume is attached with failover.
    #[serde(skip)]
    has_failover: bool,
    /// The port at which the endpoint's node lists all paths of the volume.
    #[serde(skip)]
    discovery_port: Option<u16>,
    /// The saved file of each entry. It is empty if the keys are not saved on this machine.
    pub key_files: BTreeMap<&'static str, PathBuf>,
}

impl KeyStore {
    /// The store of the local cluster in `dir`.
    pub fn local(dir: &Path) -> Self {
        Self { dir: Some(dir.to_owned()), kubeconfig: None }
    }

    fn volume_dir(&self, volume: &str) -> Option<PathBuf> {
        let layout = Layout::new(self.dir.clone()).ok().filter(|_| self.kubeconfig.is_none())?;
        Some(layout.dir().join("keys").join(volume))
    }

    /// Returns the hosts that `addax volume attach` or the volume's spec allows, and replaces the volume's key files with theirs.
    /// A failure to write the files is only a warning, because the keys can still be exported.
    pub async fn refresh(&self, client: &Client, volume: &str) -> Result<Vec<Host>> {
        let spec = api::<Volume>(client).get(volume).await.map_err(api_error)?.spec;
        let attachment = tickets::get(client, volume).await?;
        let own = attachment.spec.tickets.get(TICKET_CLI);
        let node = own.map_or(&spec.node_id, |ticket| &ticket.node_id);
        let mut allowed = tickets::allowed(&spec, &attachment, node);
        allowed.retain(|host, _| {
            spec.allowed_hosts.contains(host) || own.is_some_and(|own| own.parameters.allowed_hosts.contains(host))
        });
        let mut secrets = BTreeMap::new();
        for (host, name) in allowed.iter().filter(|_| spec.frontend.transport().is_some()) {
            if let Some(name) = name {
                secrets.insert(host.as_str(), host_secret::find(client, name).await?);
            }
        }
        let saved = self.volume_dir(volume).map(|dir| save(&dir, &secrets)).transpose();
        let mut files = saved.inspect_err(|error| eprintln!("warning: {error:#}")).ok().flatten().unwrap_or_default();
        let host = |nqn: &String| {
            let secret = secrets.get(nqn.as_str());
            Host {
                nqn: nqn.clone(),
                secret: secret.map(Secret::name_any),
                entries: secret.map(host_secret::entries).unwrap_or_default(),
                follows: attachment.spec.devices.contains_key(nqn),
                is_single_path: attachment.spec.devices.get(nqn).is_some_and(|device| device.single_path),
                has_failover: own.is_some_and(|own| own.parameters.failover),
                discovery_port: None,
                key_files: files.remove(nqn).unwrap_or_default(),
            }
        };
        Ok(allowed.keys().filter(|_| spec.frontend.transport().is_some()).map(host).collect())
    }

    /// Deletes the key files of a volume.
    pub fn remove(&self, volume: &str) -> Result<()> {
        self.volume_dir(volume).map_or(Ok(()), |dir| save(&dir, &BTreeMap::new()).map(drop))
    }
}

/// Makes `dir` hold the keys of exactly these hosts, and returns their files by host and entry.
fn save(dir: &Path, secrets: &BTreeMap<&str, Secret>) -> Result<BTreeMap<String, BTreeMap<&'static str, PathBuf>>> {
    let mut saved = BTreeMap::new();
    for (host, secret) in secrets {
        let stem = host.replace('%', "%25").replace('/', "%2F");
        saved.insert((*host).to_owned(), super::host_secret::export(secret, dir, &stem)?);
    }
    let files = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(saved),
        result => result.with_context(|| format!("cannot list directory {}", dir.display()))?,
    };
    for path in files.flatten().map(|file| file.path()) {
        let is_key = host_secret::ENTRIES.iter().any(|entry| path.extension().is_some_and(|found| found == *entry));
        if is_key && !saved.values().flat_map(BTreeMap::values).any(|file| *file == path) {
            fs::remove_file(&path).with_context(|| format!("cannot delete key file {}", path.display()))?;
        }
    }
    for dir in dir.ancestors().take(2) {
        // Only an empty directory is deleted. One that stays may have been restored from a backup with another mode.
        if fs::remove_dir(dir).is_err() {
            fs::set_permissions(dir, Permissions::from_mode(0o700))
                .with_context(|| format!("cannot set the mode of directory {}", dir.display()))?;
        }
    }
    Ok(saved)
}

/// Prints the endpoint and its hosts. The table format prints them as commands.
pub async fn print(cx: &Context, volume: &str, endpoint: Endpoint, mut hosts: Vec<Host>) -> Result<()> {
    #[derive(Serialize)]
    struct Attached {
        #[serde(flatten)]
        endpoint: Endpoint,
        hosts: Vec<Host>,
    }
    if cx.format != Format::Table {
        return cx.print(&[], &[Attached { endpoint, hosts }], |_| Vec::new());
    }
    let volumes = api::<Volume>(&cx.client);
    let frontend = volumes.get(volume).await.map_err(api_error)?.spec.frontend;
    if frontend == Frontend::Nvmf && hosts.iter().any(|host| host.has_failover && !host.follows) {
        // The paths are reported slightly later than the endpoint.
        let listed = wait_until(&volumes, volume, Duration::from_secs(5), "listed", |found| {
            let mut listeners = found?.paths().iter().filter_map(|path| path.listener.as_ref());
            Some(listeners.find(|listener| listener.traddr == endpoint.traddr)?.discovery_port)
        });
        let port = listed.await.ok();
        for host in &mut hosts {
            host.discovery_port = port;
        }
    }
    print!("{}", commands(frontend, &endpoint, &hosts)?);
    Ok(())
}

/// The warning about a host that has no keys.
pub fn unauthenticated(host: &str) -> String {
    let host = output::printable(host);
    format!("host {host} is allowed without authentication: any process that reaches the port can use its NQN")
}

fn commands(frontend: Frontend, endpoint: &Endpoint, hosts: &[Host]) -> Result<String> {
    let path = quote(&endpoint.path);
    Ok(match frontend {
        Frontend::Nbd => format!("attached; to access it, run on its node:\n  qemu-img info {path}\n"),
        Frontend::Ublk => format!("attached; on its node it is the block device {path}\n"),
        Frontend::Vhost => {
            "attached; no host can reach it, because version 0.3 has removed frontend vhost\n".to_owned()
        }
        Frontend::None => "attached; with frontend none no host can reach it\n".to_owned(),
        Frontend::Nvmf | Frontend::Rdma if hosts.is_empty() => {
            "attached; no host may connect yet: allow one with --host-nqn\n".to_owned()
        }
        Frontend::Nvmf | Frontend::Rdma => {
            hosts.iter().map(|host| nvme_commands(endpoint, host)).collect::<Result<Vec<_>>>()?.join("\n")
        }
    })
}

fn nvme_commands(Endpoint { nqn, transport, traddr, trsvcid, .. }: &Endpoint, host: &Host) -> Result<String> {
    let name = quote(&host.nqn);
    if host.is_single_path {
        return Ok(format!(
            "host {name} has no NVMe multipath, so a move replaces its device, and I/O to the old device fails; after a move, \
             restart the programs that use the volume there\n"
        ));
    }
    if host.follows {
        return Ok(format!("Host {name} follows the volume automatically.\n"));
    }
    let secret = host.secret.as_deref().unwrap_or_default();
    let trtype = transport.as_str();
    let mut text =
        format!("To connect host {name}, run these commands in a root shell on it:\n  modprobe nvme-{trtype}\n");
    if !secret.is_empty() && host.key_files.is_empty() {
        writeln!(
            text,
            "  addax host-secret export {} --to {EXPORT_DIR}    # or copy these files there",
            quote(secret)
        )?;
    }
    let target = output::socket_address(traddr, trsvcid);
    let traddr = quote(traddr);
    let nqn = quote(nqn);
    // A TLS key is valid only for the volume's subsystem, and not for discovery.
    let discovery_port = host.discovery_port.filter(|_| !host.entries.contains(&ENTRY_PSK));
    let mut connect = match discovery_port {
        Some(port) => format!("nvme connect-all -t {trtype} -a {traddr} -s {port} -q {name} {FAILOVER_OPTIONS}"),
        None => format!("nvme connect -t {trtype} -a {traddr} -s {trsvcid} -n {nqn} -q {name}"),
    };
    let mut perf = format!("addax-perf run --target {} --nqn {nqn} --host-nqn {name}", quote(&target));
    for entry in &host.entries {
        let saved = host.key_files.get(entry).map(|file| file.display().to_string());
        let file = quote(&saved.unwrap_or_else(|| format!("{EXPORT_DIR}/{secret}.{entry}")));
        // nvme-cli takes a key only as an argument. This keeps it out of the terminal and the shell's history.
        let key = format!("\"$(cat {file})\"");
        let (nvme_option, perf_option) = match *entry {
            ENTRY_DHCHAP => (format!("--dhchap-secret {key}"), "--dhchap-secret-file"),
            ENTRY_DHCHAP_CTRLR => (format!("--dhchap-ctrl-secret {key}"), "--dhchap-ctrl-secret-file"),
            ENTRY_PSK => {
                let insert = format!("nvme check-tls-key --insert --identity 1 -n {name} -c {nqn} -d {key}");
                writeln!(text, "  {insert}    # tlshd has to run")?;
                ("--tls".to_owned(), "--psk-file")
            }
            _ => continue,
        };
        // Not every version of `nvme connect-all` accepts the controller's key.
        if discovery_port.is_none() || *entry == ENTRY_DHCHAP {
            write!(connect, " {nvme_option}")?;
        }
        write!(perf, " {perf_option} {file}")?;
    }
    writeln!(text, "  {connect}")?;
    if host.entries.contains(&ENTRY_DHCHAP) {
        writeln!(text, "  chmod go= /sys/class/nvme/*/dhchap_*secret    # Linux shows the keys there to all users")?;
    }
    if *transport == Transport::Tcp {
        if host.has_failover && discovery_port.is_none() {
            writeln!(text, "For failover, also connect the other paths that `addax volume show` lists.")?;
        }
        writeln!(text, "To measure reads without the kernel's driver:\n  {perf}")?;
    }
    if secret.is_empty() {
        writeln!(text, "warning: {}", unauthenticated(&name))?;
    }
    Ok(text)
}

/// Quotes a word for a POSIX shell, if it needs that.
fn quote(word: &str) -> String {
    addax_api::shell::quote(output::printable(word))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn keys_that_are_not_saved_are_exported_first_and_names_are_quoted() {
        let endpoint = Endpoint { nqn: "nqn.v".into(), traddr: "fd00::1".into(), trsvcid: 4420, ..Endpoint::default() };
        let nqn = "nqn.a:it's $(me)".to_owned();
        let entries = vec![ENTRY_DHCHAP];
        let host = Host { nqn, secret: Some("s".into()), entries, ..Host::default() };
        let text = nvme_commands(&endpoint, &host).unwrap();
        for expected in [
            "addax host-secret export s --to /etc/nvme",
            r#"-q 'nqn.a:it'\''s $(me)' --dhchap-secret "$(cat /etc/nvme/s.dhchapKey)""#,
            "--target '[fd00::1]:4420'",
            "--dhchap-secret-file /etc/nvme/s.dhchapKey",
        ] {
            assert!(text.contains(expected), "{expected} is missing in\n{text}");
        }
    }

    #[test]
    fn only_a_host_with_multipath_is_said_to_follow_the_volume() {
        for is_single_path in [false, true] {
            let host = Host { follows: true, is_single_path, ..Host::default() };
            let text = nvme_commands(&Endpoint::default(), &host).unwrap();
            assert_eq!(text.contains("follows the volume"), !is_single_path, "{text}");
        }
    }

    #[test]
    fn a_host_with_failover_is_told_to_connect_all_paths() {
        for (entry, expected) in [(ENTRY_DHCHAP, "nvme connect-all -t tcp"), (ENTRY_PSK, "connect the other paths")] {
            let host = Host { has_failover: true, discovery_port: Some(4419), entries: vec![entry], ..Host::default() };
            let text = nvme_commands(&Endpoint::default(), &host).unwrap();
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn an_nbd_uri_is_quoted_once() {
        let endpoint = Endpoint { path: "nbd+unix:///?socket=/run/v".into(), ..Endpoint::default() };
        let text = commands(Frontend::Nbd, &endpoint, &[]).unwrap();
        assert!(text.ends_with("qemu-img info 'nbd+unix:///?socket=/run/v'\n"), "{text}");
    }

    #[test]
    fn the_commands_use_the_transport_of_the_endpoint() {
        let endpoint = Endpoint { transport: Transport::Rdma, ..Endpoint::default() };
        let text = commands(Frontend::Rdma, &endpoint, &[Host::default()]).unwrap();
        assert!(text.contains("modprobe nvme-rdma\n  nvme connect -t rdma ") && !text.contains("addax-perf"), "{text}");
    }

    #[test]
    fn a_forged_endpoint_cannot_inject_commands_or_terminal_escapes() {
        let forged = || "x'$(id)\n\x1b".to_owned();
        let endpoint = Endpoint { nqn: forged(), traddr: forged(), path: forged(), ..Endpoint::default() };
        for frontend in [Frontend::Nvmf, Frontend::Nbd, Frontend::Ublk] {
            let host = Host { nqn: "h".into(), secret: Some(forged()), entries: vec![ENTRY_PSK], ..Host::default() };
            let text = commands(frontend, &endpoint, &[host]).unwrap();
            assert_eq!(text.matches("$(id)").count(), text.matches(r"x'\''$(id)\n\u{1b}").count(), "{text}");
        }
        assert!(!output::table(&["a"], [vec![forged()]].into_iter()).to_string().contains('\x1b'));
    }

    #[test]
    fn key_files_stay_in_their_directory_and_only_they_are_deleted() {
        let root = tempfile::tempdir().unwrap();
        let store = KeyStore::local(root.path());
        let dir = root.path().join("keys/v");
        let data = Some([(ENTRY_DHCHAP.to_owned(), ByteString(b"key".into()))].into());
        let saved = save(&dir, &[("nqn.a:/../../x", Secret { data, ..Secret::default() })].into()).unwrap();
        let file = &saved["nqn.a:/../../x"][ENTRY_DHCHAP];
        assert_eq!(*file, dir.join("nqn.a:%2F..%2F..%2Fx.dhchapKey"));
        fs::write(dir.join("notes"), "").unwrap();
        store.remove("v").unwrap();
        assert!(!file.exists());
        fs::remove_file(dir.join("notes")).unwrap();
        store.remove("v").unwrap();
        assert!(!root.path().join("keys").exists());
    }
}
