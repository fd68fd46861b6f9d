//! `addax volume-plugin`: the volume plugin protocol of Docker, which Podman also speaks.
//!
//! Every request is a POST with an optional JSON body. Errors have the status 500, because Podman ignores `Err` otherwise.
//!
//! *Invariants.* A request runs to completion even if its caller times out, and can be repeated. A volume is mounted while its
//! record has callers. `Remove` deletes only a detached volume that the plugin has created, and never confirms a pending
//! deletion (confirmed deletion, rule 32). A volume that has a passphrase file is never mounted without encryption.
//!
//! *Failures.* The plugin stores its callers on disk, so it can restart while containers run. A release that fails is left to the
//! follower, and the caller sees success, because Podman would otherwise count the mount forever.
//!
//! Docker takes every error of `Get` as a deletion, and then gives new containers an empty local volume. While the API server is
//! unavailable or denies access, the plugin therefore reports the volumes in `<state>/known/`, each of whose files holds the
//! container engine's name.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use addax_api::name::{MAX_VOLUME_NAME, validate_volume_name};
use addax_api::volume::LABEL_ENCRYPTED;
use addax_api::{Volume, VolumeSpec};
use addax_client::{
    api, api_error, capacity, ignore_not_found, list, settings_in_force, text, volume, wait_until, within,
};
use addax_host::host::FileSystem;
use addax_host::plain_mount::{MountSpec, MountState, PlainMount, read_passphrase};
use addax_standalone::layout::{Layout, write_durable};
use anyhow::{Context, Result, anyhow, bail, ensure};
use axum::Router;
use axum::body::Bytes;
use axum::response::{IntoResponse, Response};
use http::{StatusCode, Uri, header};
use kube::api::{DeleteParams, PostParams};
use kube::{Client, ResourceExt};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::callers::Starts;
use super::{Access, Mount, Record, Users, boot_id, load, parse_file_system};
use crate::connect::{self, API_TIMEOUT};
use crate::state::HostState;

/// The directory that contains the plugin's mount points.
pub(super) const MOUNT_POINTS: &str = addax_host::linux::plain_mount::PLUGIN_MOUNT_POINTS;
/// Annotation of a Volume that the plugin has created: the name by which containers know it.
const ANNOTATION_NAME: &str = "addax.io/container-volume";
/// Annotation of a Volume: the file system with which the plugin formats it.
const ANNOTATION_FILE_SYSTEM: &str = "addax.io/container-fs";
const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1+json";
const SIZE_DEFAULT: i64 = 1 << 30;
/// Maximum time for which `Mount` waits for the cluster. Docker abandons the request after two minutes.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(90);
/// Number of hexadecimal digits of the hash in a derived volume name.
const HASH_DIGITS: usize = 16;

/// The configuration of the plugin.
pub struct Config {
    /// Unix socket on which to listen.
    pub socket: PathBuf,
    /// Directory with a passphrase file for each encrypted volume.
    pub passphrase_dir: PathBuf,
    /// How the connections of new attachments are protected.
    pub security: connect::Security,
    /// The state directory, which the follower shares.
    pub state: HostState,
    /// The kubeconfig to use. [`HostState::kubeconfig`] selects the default.
    pub kubeconfig: Option<PathBuf>,
    /// The paths of the local cluster, which may not exist.
    pub layout: Option<Layout>,
}

/// The fields of all requests. Go sends an empty map as `null`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Request {
    name: String,
    #[serde(rename = "ID")]
    id: String,
    opts: Option<BTreeMap<String, String>>,
}

/// The options of `Create`.
#[derive(Debug, PartialEq, Eq)]
struct CreateOptions {
    size: i64,
    replicas: Option<u32>,
    file_system: Option<FileSystem>,
    is_encrypted: bool,
    trash_seconds: Option<u32>,
}

impl CreateOptions {
    fn parse(given: &BTreeMap<String, String>) -> Result<Self> {
        let mut options =
            Self { size: SIZE_DEFAULT, replicas: None, file_system: None, is_encrypted: false, trash_seconds: None };
        for (key, value) in given {
            let invalid = |why: &str| anyhow!("option {key}={value}: {why}");
            let unparsed = |error: anyhow::Error| invalid(&error.to_string());
            match key.as_str() {
                "size" => options.size = text::parse_volume_size(value).map_err(unparsed)?,
                "replicas" => {
                    let count = value.parse::<u32>().ok().filter(|count| (1..=20).contains(count));
                    options.replicas = Some(count.ok_or_else(|| invalid("must be a number from 1 to 20"))?);
                }
                "fs" => options.file_system = Some(parse_file_system(value).map_err(unparsed)?),
                "trash" => options.trash_seconds = Some(text::parse_retention(value).map_err(unparsed)?),
                "encrypted" => {
                    options.is_encrypted = value.parse::<bool>().context("option encrypted: must be true or false")?
                }
                // The value must not reach the log.
                _ if ["pass", "key", "secret"].iter().any(|word| key.to_lowercase().contains(word)) => {
                    bail!("option {key}: put the passphrase in the plugin's --passphrase-dir, and pass encrypted=true");
                }
                _ => return Err(invalid("the options are size, replicas, fs, trash and encrypted")),
            }
        }
        let least = options.file_system.unwrap_or_default().min_size();
        let size = text::bytes(options.size);
        ensure!(options.size >= least, "option size={size}: the file system needs {}", text::bytes(least));
        Ok(options)
    }
}

/// Returns the name of the Volume for a container engine's name. A valid name is used unchanged.
pub fn volume_name(name: &str) -> String {
    if validate_volume_name(name).is_ok() {
        return name.to_owned();
    }
    let plain = name.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' });
    let plain: String = plain.take(MAX_VOLUME_NAME - HASH_DIGITS - 1).collect();
    let hash = Uuid::new_v5(&Uuid::NAMESPACE_OID, name.as_bytes()).as_u64_pair().1;
    format!("{}-{hash:0HASH_DIGITS$x}", plain.trim_end_matches('-')).trim_start_matches('-').to_owned()
}

struct Plugin {
    access: Access,
    passphrase_dir: PathBuf,
    state: HostState,
    layout: Option<Layout>,
    kubeconfig: Option<PathBuf>,
    starts: Mutex<Starts>,
}

impl Plugin {
    fn starts(&self) -> MutexGuard<'_, Starts> {
        self.starts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The kubeconfig is read for each request, so the plugin can start before the machine is enrolled.
    fn kubeconfig(&self) -> Result<PathBuf> {
        self.state.kubeconfig(self.layout.as_ref(), self.kubeconfig.clone())
    }

    async fn client(&self) -> Result<Client> {
        addax_standalone::client_from_file(&self.kubeconfig()?).await
    }

    /// Returns the volume, or `None` if it does not exist or was not granted to this client.
    async fn find(&self, name: &str) -> Result<Option<Volume>> {
        within(API_TIMEOUT, async {
            match api::<Volume>(&self.client().await?).get_opt(name).await {
                Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
                found => found.map_err(api_error),
            }
        })
        .await
    }

    fn known_directory(&self) -> PathBuf {
        self.state.state_dir.join("known")
    }

    /// Records whether a volume exists. A full file system must not fail the request.
    fn remember(&self, alias: &str, name: &str, exists: bool) {
        let file = self.known_directory().join(name);
        let update = || -> Result<()> {
            fs::create_dir_all(self.known_directory())?;
            if exists { write_durable(&file, alias.as_bytes(), 0o600) } else { Ok(fs::remove_file(&file)?) }
        };
        if file.exists() != exists
            && let Err(error) = update()
        {
            tracing::warn!(volume = name, "cannot update {}: {error:#}", file.display());
        }
    }

    async fn exists(&self, alias: &str, name: &str) -> Result<bool> {
        let get = async { api::<Volume>(&self.client().await?).get_opt(name).await.map_err(api_error) };
        let exists = self.mount_point(name).is_some()
            || match self.known_directory().join(name).exists() {
                // A denial does not prove a deletion, because the grant may return.
                true => !matches!(within(API_TIMEOUT, get).await, Ok(None)),
                false => self.find(name).await?.is_some(),
            };
        self.remember(alias, name, exists);
        Ok(exists)
    }

    /// Returns the container engine's names of all volumes.
    async fn aliases(&self) -> Result<Vec<String>> {
        let alias_of = |volume: &Volume| {
            let name = volume.name_any();
            // The annotation of a restored or renamed volume may belong to another one.
            volume
                .annotations()
                .get(ANNOTATION_NAME)
                .filter(|alias| volume_name(alias) == name)
                .cloned()
                .unwrap_or(name)
        };
        match within(API_TIMEOUT, async { list::<Volume>(&self.client().await?).await }).await {
            Ok(all) => Ok(all.iter().map(alias_of).collect()),
            Err(error) => {
                let files = fs::read_dir(self.known_directory()).into_iter().flatten().flatten();
                let known: Vec<_> = files.filter_map(|file| fs::read_to_string(file.path()).ok()).collect();
                if known.is_empty() { Err(error) } else { Ok(known) }
            }
        }
    }

    /// Returns the volume's passphrase file. A broken link counts, so that the volume is not formatted without encryption.
    fn passphrase_file(&self, alias: &str, name: &str) -> Option<PathBuf> {
        let names = [name, alias].into_iter().filter(|text| !text.contains('/'));
        let is_absent =
            |file: &Path| file.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound);
        names.map(|text| self.passphrase_dir.join(text)).find(|file| !is_absent(file))
    }

    /// Waits for an API server and a ready node, because Docker tries only once to start a container after a reboot. The
    /// following requests report a cluster that stays unavailable.
    async fn wait_for_cluster(&self, name: &str) {
        let deadline = Instant::now() + CLUSTER_TIMEOUT.min(Duration::from_secs(self.state.timeout));
        while let Ok(client) = self.client().await
            && within(API_TIMEOUT, connect::choose_node(&client, name)).await.is_err()
            && Instant::now() < deadline
        {
            sleep(connect::POLL_INTERVAL).await;
        }
    }

    /// Returns the mount point of a volume that is mounted for containers.
    fn mount_point(&self, name: &str) -> Option<PathBuf> {
        let record = load(&self.state, name).ok()??;
        matches!(record.users, Users::Containers { .. }).then_some(record.spec.directory)
    }

    fn describe(&self, alias: &str, name: &str) -> Value {
        json!({"Name": alias, "Mountpoint": self.mount_point(name).unwrap_or_default(), "Status": {"volume": name}})
    }

    async fn create(&self, alias: &str, name: &str, options: CreateOptions) -> Result<()> {
        let file = self.passphrase_file(alias, name);
        let is_encrypted = options.is_encrypted || file.is_some();
        if is_encrypted {
            read_passphrase(&file.unwrap_or_else(|| self.passphrase_dir.join(name)))?;
        }
        let size = options.size.saturating_add(if is_encrypted { addax_host::LUKS_HEADER } else { 0 });
        let client = self.client().await?;
        let limit = Duration::from_secs(self.state.timeout);
        if self.find(name).await?.is_none() {
            self.require_administrator(&format!(
                "run `addax volume create {name} --size SIZE` and `addax client grant CLIENT {name}` on a control node"
            ))?;
            let volumes = api::<Volume>(&client);
            let create = async {
                let number_of_replicas = match options.replicas {
                    Some(replicas) => replicas,
                    None => settings_in_force(&client).await?.default_replica_count,
                };
                let mut volume = Volume::new(name, VolumeSpec { number_of_replicas, ..VolumeSpec::with_size(size) });
                volume.spec.trash_retention_seconds = options.trash_seconds;
                capacity::require(&client, name, &volume.spec).await?;
                if is_encrypted {
                    volume.labels_mut().insert(LABEL_ENCRYPTED.to_owned(), "true".to_owned());
                }
                let annotations = volume.annotations_mut();
                annotations.insert(ANNOTATION_NAME.to_owned(), alias.to_owned());
                if let Some(file_system) = options.file_system {
                    annotations.insert(ANNOTATION_FILE_SYSTEM.to_owned(), file_system.name().to_owned());
                }
                match volumes.create(&PostParams::default(), &volume).await {
                    Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
                    created => created.map(drop).map_err(api_error),
                }
            };
            within(limit, create).await?;
        }
        self.remember(alias, name, true);
        within(limit + API_TIMEOUT, volume::wait_created(&client, name, limit.into())).await
    }

    /// Fails with `remedy` if the plugin has the credentials of a client.
    fn require_administrator(&self, remedy: &str) -> Result<()> {
        let identity =
            addax_standalone::kubeconfig::identity(&kube::config::Kubeconfig::read_from(self.kubeconfig()?)?);
        ensure!(
            !matches!(identity, Some(addax_credentials::Identity::Client(_))),
            "this machine is a client, which can only mount the volumes that it was granted; {remedy}"
        );
        Ok(())
    }

    async fn remove(&self, alias: &str, name: &str) -> Result<()> {
        let mount = Mount::lock(&self.state, name).await?;
        if let Some(record) = mount.load()? {
            ensure!(
                record.users == Users::None,
                "volume {name} is in use on this machine, so it was not removed; if no container uses it, run \
                 `addax unmount {name} --force`"
            );
            mount.release(&record).await?;
        }
        let Some(volume) = self.find(name).await? else {
            self.remember(alias, name, false);
            return Ok(());
        };
        let remedy = format!("to remove it, run `addax volume rm {name}` as an administrator");
        ensure!(
            volume.annotations().get(ANNOTATION_NAME).is_some_and(|created| created == alias),
            "volume {name} was not created by the volume plugin, so it was not removed; {remedy}"
        );
        ensure!(!volume.is_deletion_pending(), "volume {name} has a pending deletion, so it was not removed; {remedy}");
        self.require_administrator(&remedy)?;
        let client = self.client().await?;
        let limit = mount.limit();
        let delete = async {
            let detached = volume::require_detached(&client, name, |ticket| ticket.type_.is_for_hosts()).await;
            detached.with_context(|| format!("volume {name} is in use, so it was not removed"))?;
            let volumes = api::<Volume>(&client);
            let is_in_use = |found: &Volume| found.status.as_ref().is_some_and(|status| status.in_use);
            wait_until(&volumes, name, limit, "detached", |found| (!found.is_some_and(is_in_use)).then_some(()))
                .await?;
            // Without a confirmation, the deletion stays pending if another host attaches the volume at this moment.
            let params = DeleteParams::default().preconditions(volume::only(&volume));
            ignore_not_found(volumes.delete(name, &params).await)?;
            volume::wait_gone(&client, &volume, limit.into()).await
        };
        within(limit + API_TIMEOUT, delete).await?;
        self.remember(alias, name, false);
        Ok(())
    }

    async fn mount(&self, alias: &str, name: &str, caller: String) -> Result<PathBuf> {
        let mount = Mount::lock(&self.state, name).await?;
        let directory = Path::new(MOUNT_POINTS).join(name);
        let passphrase_file = self.passphrase_file(alias, name);
        let mut spec = MountSpec { directory: directory.clone(), passphrase_file, ..MountSpec::default() };
        let old = mount.current(&spec).await?;
        let mut callers = BTreeSet::from([caller.clone()]);
        if let Some(old) = &old {
            let Users::Containers { callers: others, .. } = &old.users else {
                let path = old.spec.directory.display();
                bail!("volume {name} is mounted at {path}; bind that directory, or run `addax unmount {name}`");
            };
            callers.extend(others.iter().cloned());
        }
        let users = Users::Containers { boot: boot_id()?, callers };
        if let Some(old) = old
            && old.spec.state(name)? == MountState::Live
            && mount.device(&old)?.is_some()
            && (spec.passphrase_file.is_none() || old.spec.passphrase_file.is_some())
            && !mount.blocking(&old, PlainMount::has_failed).await?
        {
            mount.save(&Record { users, ..old })?;
            self.starts().record(caller, Instant::now());
            return Ok(directory);
        }
        self.wait_for_cluster(name).await;
        let volume = self.find(name).await?.with_context(|| missing(name))?;
        self.remember(alias, name, true);
        spec.file_system = volume.annotations().get(ANNOTATION_FILE_SYSTEM).and_then(|text| FileSystem::named(text));
        let record = Record { kubeconfig: self.kubeconfig()?, uuid: String::new(), spec, users };
        mount.establish(record.clone(), &self.access).await?;
        // Container engines and databases initialize only an empty volume. The directory stays if it contains files.
        let _ = mount.blocking(&record, |local| Ok(fs::remove_dir(local.spec.directory.join("lost+found"))?)).await;
        self.starts().record(caller, Instant::now());
        Ok(directory)
    }

    async fn unmount(&self, name: &str, caller: &str) -> Result<()> {
        let mount = Mount::lock(&self.state, name).await?;
        let Some(mut record) = mount.load()? else { return Ok(()) };
        let is_bound = mount.blocking(&record, PlainMount::is_bound).await?;
        let Users::Containers { callers, .. } = &mut record.users else { return Ok(()) };
        super::callers::remove(callers, caller, is_bound);
        callers.retain(|other| is_bound || self.starts().is_pending(other, Instant::now()));
        if !callers.is_empty() {
            return mount.save(&record);
        }
        // The release repeats this step, and reports its failure.
        let _ = mount.save_unused(&record);
        if let Err(error) = mount.release(&record).await {
            tracing::warn!(volume = name, "{error:#}");
        }
        Ok(())
    }

    /// Returns the response to a request, or `None` if the protocol has no such method.
    async fn answer(&self, method: &str, body: &[u8]) -> Result<Option<Value>> {
        let request: Option<Request> = match body.trim_ascii() {
            [] => None,
            body => serde_json::from_slice(body).context("the request is not valid JSON")?,
        };
        let Request { name: alias, id, opts } = request.unwrap_or_default();
        let name = || {
            ensure!(!alias.is_empty(), "the request has no Name");
            Ok(volume_name(&alias))
        };
        Ok(Some(match method {
            "/Plugin.Activate" => json!({"Implements": ["VolumeDriver"]}),
            "/VolumeDriver.Capabilities" => json!({"Capabilities": {"Scope": "global"}}),
            "/VolumeDriver.Create" => {
                self.create(&alias, &name()?, CreateOptions::parse(&opts.unwrap_or_default())?).await?;
                json!({})
            }
            "/VolumeDriver.Remove" => self.remove(&alias, &name()?).await.map(|()| json!({}))?,
            "/VolumeDriver.Mount" => json!({"Mountpoint": self.mount(&alias, &name()?, id).await?}),
            "/VolumeDriver.Unmount" => self.unmount(&name()?, &id).await.map(|()| json!({}))?,
            "/VolumeDriver.Path" => json!({"Mountpoint": self.mount_point(&name()?).unwrap_or_default()}),
            "/VolumeDriver.Get" => {
                let name = name()?;
                ensure!(self.exists(&alias, &name).await?, missing(&name));
                json!({"Volume": self.describe(&alias, &name)})
            }
            "/VolumeDriver.List" => {
                let all = self.aliases().await?;
                let describe = |alias: &String| self.describe(alias, &volume_name(alias));
                json!({"Volumes": all.iter().map(describe).collect::<Vec<_>>()})
            }
            _ => return Ok(None),
        }))
    }
}

fn missing(name: &str) -> String {
    format!("no such volume: {name} does not exist, or was not granted to this machine")
}

async fn respond(plugin: Arc<Plugin>, uri: Uri, body: Bytes) -> Response {
    let method = uri.path().to_owned();
    let task = tokio::spawn(async move { plugin.answer(&method, &body).await });
    let (status, body) = match task.await.map_err(anyhow::Error::from).and_then(|result| result) {
        Ok(Some(body)) => (StatusCode::OK, body),
        Ok(None) => {
            (StatusCode::NOT_FOUND, json!({"Err": format!("{} is not a method of a volume plugin", uri.path())}))
        }
        Err(error) => {
            let message = addax_api::redact::text(&format!("{error:#}")).to_string();
            tracing::info!(method = uri.path(), "{message}");
            (StatusCode::INTERNAL_SERVER_ERROR, json!({"Err": message}))
        }
    };
    (status, [(header::CONTENT_TYPE, CONTENT_TYPE)], body.to_string()).into_response()
}

/// Serves requests until `shutdown` is cancelled. Volumes stay mounted when the plugin exits.
pub async fn serve(config: Config, shutdown: CancellationToken) -> Result<()> {
    let Config { socket, passphrase_dir, security, state, kubeconfig, layout } = config;
    let passphrase_dir = std::path::absolute(passphrase_dir)?;
    let access = Access { security, ..Access::default() };
    let path = socket.display();
    ensure!(UnixStream::connect(&socket).await.is_err(), "another process is already listening on {path}");
    if socket.symlink_metadata().is_ok_and(|found| found.file_type().is_socket()) {
        fs::remove_file(&socket)?;
    }
    // The process's umask restricts the socket to root.
    let bound = socket.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| UnixListener::bind(&socket));
    let listener = bound.with_context(|| format!("cannot listen on {path}"))?;
    if let Some(manager) = std::env::var_os("NOTIFY_SOCKET") {
        std::os::unix::net::UnixDatagram::unbound()?.send_to(b"READY=1", manager)?;
    }
    tracing::info!(socket = %path, "serving; `addax connect --follow` must also run, or volumes do not fail over");
    let plugin = Arc::new(Plugin {
        access,
        passphrase_dir,
        state,
        layout,
        kubeconfig,
        starts: Mutex::new(Starts::new(Instant::now())),
    });
    let router = Router::new().fallback(move |uri: Uri, body: Bytes| respond(plugin.clone(), uri, body));
    shutdown.run_until_cancelled(addax_listener::http::serve_anonymous(listener, router, || Ok(None))).await;
    Ok(fs::remove_file(&socket)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a plugin that reaches no API server.
    fn plugin(directory: &Path) -> Plugin {
        let state = HostState { state_dir: directory.to_owned(), timeout: 1 };
        Plugin {
            access: Access::default(),
            passphrase_dir: directory.to_owned(),
            state,
            layout: None,
            kubeconfig: None,
            starts: Mutex::new(Starts::new(Instant::now())),
        }
    }

    #[tokio::test]
    async fn only_known_volumes_are_reported_without_the_api_server() {
        let directory = tempfile::tempdir().unwrap();
        let plugin = plugin(directory.path());
        for exists in [false, true, false] {
            plugin.remember("a_b", &volume_name("a_b"), exists);
            assert_eq!(plugin.answer("/VolumeDriver.Get", br#"{"Name": "a_b"}"#).await.is_ok(), exists);
            assert_eq!(plugin.aliases().await.ok(), exists.then(|| vec!["a_b".to_owned()]));
        }
    }

    #[tokio::test]
    async fn a_passphrase_comes_only_from_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let plugin = plugin(directory.path());
        for options in [json!({"encrypted": "true"}), json!({"passphrase": "hunter2"})] {
            let body = json!({"Name": "v", "Opts": options}).to_string();
            let error = plugin.answer("/VolumeDriver.Create", body.as_bytes()).await.unwrap_err().to_string();
            assert!(error.contains("passphrase") && !error.contains("hunter2"), "{error}");
        }
        std::os::unix::fs::symlink("absent", directory.path().join("a_b")).unwrap();
        assert!(plugin.passphrase_file("a_b", "v").is_some());
        assert_eq!(plugin.passphrase_file("/etc/passwd", "v"), None);
    }

    #[test]
    fn every_name_maps_to_its_own_valid_volume_name() {
        assert_eq!(volume_name("data"), "data");
        assert_eq!(volume_name("project_data"), "project-data-8ab9c7af192be066");
        let names = ["a_b", "a.b", "A_b", "a-b", "_", "../x", &"f".repeat(64), &"f".repeat(65)].map(volume_name);
        names.iter().for_each(|name| validate_volume_name(name).unwrap());
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
    }

    #[test]
    fn an_invalid_option_is_named() {
        let parse = |key: &str, value: &str| CreateOptions::parse(&[(key.to_owned(), value.to_owned())].into());
        assert_eq!(parse("size", "2G").unwrap().size, 2 << 30);
        assert_eq!(parse("trash", "2h").unwrap().trash_seconds, Some(7200));
        assert!(parse("trash", "366d").is_err());
        assert_eq!(parse("fs", "xfs").unwrap().file_system, Some(FileSystem::Xfs));
        for (key, value) in [("size", "1k"), ("size", "8 MiB"), ("replicas", "0"), ("fs", "vfat"), ("sise", "1G")] {
            assert!(parse(key, value).unwrap_err().to_string().contains(&format!("{key}={value}")));
        }
    }

    #[tokio::test]
    async fn callers_are_counted_across_restarts_and_without_the_api_server() {
        let directory = tempfile::tempdir().unwrap();
        let state = HostState { state_dir: directory.path().to_owned(), timeout: 1 };
        let spec = MountSpec { directory: directory.path().join("v"), ..MountSpec::default() };
        let users = Users::Containers { boot: boot_id().unwrap(), callers: ["a", "b"].map(str::to_owned).into() };
        let record = Record { kubeconfig: directory.path().join("absent"), uuid: "u".to_owned(), spec, users };
        Mount::lock(&state, "v").await.unwrap().save(&record).unwrap();
        let ask = async |method: &str, body: &str| plugin(directory.path()).answer(method, body.as_bytes()).await;
        for body in ["", "null\n", "{}"] {
            assert_eq!(ask("/Plugin.Activate", body).await.unwrap().unwrap()["Implements"][0], "VolumeDriver");
        }
        let get = r#"{"Name": "v", "Opts": null}"#;
        for _ in 0..2 {
            ask("/VolumeDriver.Unmount", r#"{"Name": "v", "ID": "a"}"#).await.unwrap();
            let found = ask("/VolumeDriver.Get", get).await.unwrap().unwrap();
            assert_eq!(found["Volume"]["Mountpoint"], json!(record.spec.directory));
        }
        assert!(ask("/VolumeDriver.Remove", get).await.is_err());
        ask("/VolumeDriver.Unmount", r#"{"Name": "v", "ID": "b"}"#).await.unwrap();
        assert_eq!(ask("/VolumeDriver.Path", get).await.unwrap().unwrap()["Mountpoint"], "");
        assert_eq!(load(&state, "v").unwrap().unwrap().users, Users::None, "the follower finishes the release");
    }
}
