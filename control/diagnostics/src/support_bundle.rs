//! Collects diagnostic data into the archive of `addax support-bundle`.
//!
//! ```text
//! bundle.json                        version, time, and items that could not be collected
//! host.json                          findings of `addax doctor`
//! objects/<plural>.json              Addax objects, events, leases
//! logs/<program>.log                 tail of each log; in Kubernetes, of each pod in the namespace
//! data-planes/<node>/<method>.json   devices, mirrors, subsystems, counters
//! ```
//!
//! *Invariants.* The archive contains no secrets. Only the items above are read, which excludes Secrets, certificates,
//! keyrings and saved configurations. Annotations are removed because they can contain arbitrary data, and
//! URLs are redacted in every file.
//!
//! *Failures.* The command must work on a broken cluster. A source that does not respond within `DEADLINE` is listed
//! in `bundle.json`, and collection continues. An existing file is never overwritten.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_agent::diagnose::{DataPlaneLocation, append, tail};
use addax_api::support_bundle::{CONDITION_READY, PART_KEY, REASON_PARTIAL};
use addax_api::{SupportBundle, SupportBundleSpec, condition, redact};
use addax_client::{all_kinds, api, api_error, ignore_not_found, untyped, wait_until};
use addax_standalone::layout::Layout;
use addax_standalone::progress;
use anyhow::{Context, Result};
use flate2::{Compression, write::GzEncoder};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{DynamicObject, ListParams, LogParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde::Serialize;
use serde_json::json;

use crate::doctor::{self, DoctorArgs};

/// Timeout of each request.
const DEADLINE: Duration = Duration::from_secs(20);
/// Maximum time to wait for the nodes to respond to a SupportBundle.
const NODES_DEADLINE: Duration = Duration::from_secs(60);
/// Number of lines collected from the end of a pod's log.
const LOG_LINES: i64 = 20_000;

/// Summary of an archive, printed by the command.
#[derive(Serialize)]
pub struct Summary {
    /// Path of the archive.
    pub file: PathBuf,
    /// Number of files in the archive.
    pub entries: usize,
    /// Error message for each item that could not be collected.
    pub missing: BTreeMap<String, String>,
}

struct Bundle {
    archive: tar::Builder<GzEncoder<File>>,
    summary: Summary,
    bar: indicatif::ProgressBar,
}

/// Writes the archive, with data from the API server if `client` is available, and from the local cluster in `local`.
pub async fn write(client: Result<Client>, local: Option<&Layout>, file: PathBuf, quiet: bool) -> Result<Summary> {
    let now = Timestamp::now();
    let opened = File::options().write(true).create_new(true).mode(0o600).open(&file);
    let opened = opened.with_context(|| format!("cannot create {}", file.display()))?;
    let archive = tar::Builder::new(GzEncoder::new(opened, Compression::fast()));
    let summary = Summary { file, entries: 0, missing: BTreeMap::new() };
    let mut bundle = Bundle { archive, summary, bar: progress(quiet, String::new()) };

    bundle.json("host.json", Ok(doctor::examine(Path::new("/"), &DoctorArgs::default())))?;
    if let Some(client) = bundle.ok_or_record("objects", client) {
        bundle.objects(&client).await?;
        if local.is_none() {
            let logs = bundle.pod_logs(&client).await;
            bundle.ok_or_record("logs", logs);
            let parts = tokio::time::timeout(NODES_DEADLINE + DEADLINE, bundle.parts(&client)).await;
            bundle.ok_or_record("data-planes", parts.context("the API server did not respond").flatten());
        }
    }
    if let Some(layout) = local {
        bundle.logs(layout)?;
        bundle.data_planes(layout).await?;
    }
    let about =
        json!({"version": env!("CARGO_PKG_VERSION"), "time": now.to_string(), "missing": bundle.summary.missing});
    bundle.json("bundle.json", Ok(about))?;
    bundle.archive.into_inner()?.finish()?.sync_all()?;
    bundle.bar.finish_and_clear();
    Ok(bundle.summary)
}

impl Bundle {
    /// Returns the value, or records the item as missing.
    fn ok_or_record<T>(&mut self, name: &str, got: Result<T>) -> Option<T> {
        self.bar.set_message(name.to_owned());
        got.map_err(|error| self.summary.missing.insert(name.to_owned(), format!("{error:#}"))).ok()
    }

    /// Adds an entry. Fails only if the archive cannot be written.
    fn add(&mut self, name: &str, bytes: Result<Vec<u8>>) -> Result<()> {
        let Some(bytes) = self.ok_or_record(name, bytes) else { return Ok(()) };
        self.summary.entries += 1;
        let text = String::from_utf8_lossy(&bytes);
        let written = append(&mut self.archive, &format!("addax-support/{name}"), redact::text(&text).as_bytes());
        written.with_context(|| format!("cannot write {}", self.summary.file.display()))
    }

    fn json(&mut self, name: &str, value: Result<impl Serialize>) -> Result<()> {
        let bytes = value.and_then(|value| {
            let mut value = serde_json::to_value(value)?;
            redact::json(&mut value);
            Ok(serde_json::to_vec_pretty(&value)?)
        });
        self.add(name, bytes)
    }

    async fn objects(&mut self, client: &Client) -> Result<()> {
        let others = [("events.k8s.io", "Event", "events"), ("coordination.k8s.io", "Lease", "leases")];
        let others = others.map(|(group, kind, plural)| (plural, untyped(client, (group, "v1"), kind, plural)));
        for (plural, objects) in all_kinds(client).chain(others) {
            let listed = list(&objects).await;
            self.json(&format!("objects/{plural}.json"), listed)?;
        }
        Ok(())
    }

    fn logs(&mut self, layout: &Layout) -> Result<()> {
        let files = self.ok_or_record("logs", fs::read_dir(layout.log()).map_err(Into::into));
        // The end of a log includes its previous generation.
        let is_current = |file: &fs::DirEntry| file.path().extension() == Some("log".as_ref());
        for file in files.into_iter().flatten().flatten().filter(is_current) {
            self.add(&format!("logs/{}", file.file_name().display()), tail(&file.path()).map_err(Into::into))?;
        }
        Ok(())
    }

    async fn data_planes(&mut self, layout: &Layout) -> Result<()> {
        for node in self.ok_or_record("data-planes", layout.require()).into_iter().flat_map(|cluster| cluster.nodes) {
            let runtime_dir = layout.agent_dir(&node.name);
            let socket = layout.engine_socket(&node.name);
            for (name, content) in (DataPlaneLocation { node: node.name, runtime_dir, socket }).gather().await {
                self.add(&name, content.map_err(anyhow::Error::msg))?;
            }
        }
        Ok(())
    }

    async fn pod_logs(&mut self, client: &Client) -> Result<()> {
        let pods =
            tokio::time::timeout(DEADLINE, untyped(client, ("", "v1"), "Pod", "pods").list(&ListParams::default()))
                .await?;
        for pod in ignore_not_found(pods)?.into_iter().flatten() {
            for container in pod.data["spec"]["containers"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|found| found["name"].as_str())
            {
                let params = LogParams {
                    container: Some(container.to_owned()),
                    tail_lines: Some(LOG_LINES),
                    ..LogParams::default()
                };
                let log = async {
                    Ok(tokio::time::timeout(DEADLINE, api::<Pod>(client).logs(&pod.name_any(), &params))
                        .await??
                        .into_bytes())
                };
                self.add(&format!("logs/{}-{container}.log", pod.name_any()), log.await)?;
            }
        }
        Ok(())
    }

    /// Collects the nodes' data through a SupportBundle object, which is deleted when its TTL expires.
    async fn parts(&mut self, client: &Client) -> Result<()> {
        let bundles = api::<SupportBundle>(client);
        let name = uuid::Uuid::new_v4().to_string();
        let spec = SupportBundleSpec { description: "addax support-bundle".to_owned(), ttl_seconds: 120 };
        bundles.create(&PostParams::default(), &SupportBundle::new(&name, spec)).await.map_err(api_error)?;
        let status = wait_until(&bundles, &name, NODES_DEADLINE, "completed by the managers", |bundle| {
            bundle?.status.clone().filter(|status| condition::is_true(&status.conditions, CONDITION_READY))
        })
        .await?;
        for (node, part) in &status.parts {
            let added = self.part(client, part).await;
            self.ok_or_record(&format!("data-planes/{node}"), added);
        }
        let missing =
            condition::get(&status.conditions, CONDITION_READY).filter(|ready| ready.reason == REASON_PARTIAL);
        missing.map_or(Ok(()), |ready| Err(anyhow::anyhow!("{}", ready.message)))
    }

    /// Adds the files that one node has put into the ConfigMap `name`.
    async fn part(&mut self, client: &Client, name: &str) -> Result<()> {
        let part = api::<ConfigMap>(client).get(name).await.map_err(api_error)?;
        let packed = part.binary_data.and_then(|mut data| data.remove(PART_KEY)).unwrap_or_default();
        for entry in tar::Archive::new(flate2::read::GzDecoder::new(packed.0.as_slice())).entries()? {
            let mut entry = entry?;
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            self.add(&entry.path()?.to_string_lossy(), Ok(bytes))?;
        }
        Ok(())
    }
}

async fn list(api: &Api<DynamicObject>) -> Result<Vec<DynamicObject>> {
    let listed = tokio::time::timeout(DEADLINE, api.list(&ListParams::default())).await;
    let mut objects = listed.context("the API server did not respond")?.map_err(api_error)?.items;
    for object in &mut objects {
        object.metadata.annotations = None;
        object.metadata.managed_fields = None;
    }
    Ok(objects)
}
