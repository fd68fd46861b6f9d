//! `addax support-bundle`: one archive with what somebody needs who is to find out what is wrong.
//!
//! ```text
//! bundle.json                        version, time, and what could not be had
//! host.json                          what `addax doctor` finds
//! objects/<plural>.json              Addax's kinds, events, leases
//! logs/<program>.log                 of a local cluster: the end of each
//! data-planes/<node>/<method>.json   of a local cluster: devices, mirrors, subsystems, counters
//! ```
//! *Invariant.* No secrets: only what is listed here is read, so neither Secrets nor certificates, keyrings or saved
//! configurations; and annotations, in which anybody may have put anything, are left out.
//!
//! *When things fail.* It is wanted most when things are broken: what does not answer within [`DEADLINE`] is named in
//! `bundle.json`, and the rest is there. A file that exists is not overwritten.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_agent::rpc;
use addax_api::{GROUP, KINDS, NAMESPACE, VERSION};
use anyhow::{Context, Result};
use flate2::{Compression, write::GzEncoder};
use jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client};
use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::layout::Layout;
use crate::doctor::{self, DoctorArgs};
use crate::output::{self, Format};
use crate::verbs::{api_error, progress};

/// Of each question.
const DEADLINE: Duration = Duration::from_secs(20);
/// Bytes of the end of a log.
const LOG_BYTES: u64 = 32 << 20;
/// What data planes are asked. No answer to these holds a key.
const METHODS: [&str; 8] = [
    "spdk_get_version",
    "framework_get_reactors",
    "bdev_get_bdevs",
    "bdev_get_iostat",
    "bdev_lvol_get_lvstores",
    "bdev_nvme_get_controllers",
    "nvmf_get_subsystems",
    "addax_mirror_get",
];

/// What is said of an archive.
#[derive(Serialize)]
struct Summary {
    file: PathBuf,
    entries: usize,
    /// Why, by what could not be had.
    missing: BTreeMap<String, String>,
}

struct Bundle {
    archive: tar::Builder<GzEncoder<File>>,
    now: Timestamp,
    summary: Summary,
    bar: indicatif::ProgressBar,
}

/// Writes the archive: of the API as far as there is a client, and of the cluster in `local`.
pub async fn run(
    client: Result<Client>,
    local: Option<&Layout>,
    file: Option<PathBuf>,
    format: Format,
    quiet: bool,
) -> Result<()> {
    let now = Timestamp::now();
    let file = file.unwrap_or_else(|| format!("addax-support-{}.tar.gz", now.strftime("%Y%m%d-%H%M%S")).into());
    let opened = File::options().write(true).create_new(true).mode(0o600).open(&file);
    let opened = opened.with_context(|| format!("make {}", file.display()))?;
    let archive = tar::Builder::new(GzEncoder::new(opened, Compression::fast()));
    let summary = Summary { file, entries: 0, missing: BTreeMap::new() };
    let mut bundle = Bundle { archive, now, summary, bar: progress(quiet, String::new()) };

    bundle.json("host.json", Ok(doctor::examine(Path::new("/"), &DoctorArgs::default())))?;
    if let Some(client) = bundle.had("objects", client) {
        bundle.objects(&client).await?;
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
    output::print(format, &["file", "entries", "missing"], &[bundle.summary], |made| {
        let missing: Vec<&str> = made.missing.keys().map(String::as_str).collect();
        vec![made.file.display().to_string(), made.entries.to_string(), missing.join(", ")]
    })
}

impl Bundle {
    /// Notes what could not be had.
    fn had<T>(&mut self, name: &str, got: Result<T>) -> Option<T> {
        self.bar.set_message(name.to_owned());
        got.map_err(|error| self.summary.missing.insert(name.to_owned(), format!("{error:#}"))).ok()
    }

    /// Fails only when the archive cannot be written.
    fn add(&mut self, name: &str, bytes: Result<Vec<u8>>) -> Result<()> {
        let Some(bytes) = self.had(name, bytes) else { return Ok(()) };
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.now.as_second().unsigned_abs());
        self.summary.entries += 1;
        let written = self.archive.append_data(&mut header, format!("addax-support/{name}"), bytes.as_slice());
        written.with_context(|| format!("write {}", self.summary.file.display()))
    }

    fn json(&mut self, name: &str, value: Result<impl Serialize>) -> Result<()> {
        self.add(name, value.and_then(|value| Ok(serde_json::to_vec_pretty(&value)?)))
    }

    async fn objects(&mut self, client: &Client) -> Result<()> {
        let ours = KINDS.iter().map(|kind| (GROUP, VERSION, kind.kind, kind.plural));
        let others = [("events.k8s.io", "v1", "Event", "events"), ("coordination.k8s.io", "v1", "Lease", "leases")];
        for (group, version, kind, plural) in ours.chain(others) {
            let resource = ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, kind), plural);
            let listed = list(&Api::namespaced_with(client.clone(), NAMESPACE, &resource)).await;
            self.json(&format!("objects/{plural}.json"), listed)?;
        }
        Ok(())
    }

    fn logs(&mut self, layout: &Layout) -> Result<()> {
        let files = self.had("logs", fs::read_dir(layout.log()).map_err(Into::into));
        for file in files.into_iter().flatten().flatten() {
            self.add(&format!("logs/{}", file.file_name().display()), tail(&file.path()))?;
        }
        Ok(())
    }

    async fn data_planes(&mut self, layout: &Layout) -> Result<()> {
        for node in self.had("data-planes", layout.require()).into_iter().flat_map(|cluster| cluster.nodes) {
            let log = layout.node_dir(&node.name).join("agent").join(addax_agent::supervise::process::LOG_FILE);
            self.add(&format!("logs/{}-data-plane.log", node.name), tail(&log))?;
            let folder = format!("data-planes/{}", node.name);
            let connected = rpc::Client::connect(&layout.engine_socket(&node.name)).await;
            let Some(plane) = self.had(&folder, connected.map_err(Into::into)) else { continue };
            for method in METHODS {
                let answer = plane.call(method, Value::Null, DEADLINE).await;
                let hangs = matches!(answer, Err(rpc::RpcError::Timeout { .. }));
                self.json(&format!("{folder}/{method}.json"), answer.map_err(Into::into))?;
                if hangs {
                    break;
                }
            }
        }
        Ok(())
    }
}

async fn list(api: &Api<DynamicObject>) -> Result<Vec<DynamicObject>> {
    let listed = tokio::time::timeout(DEADLINE, api.list(&ListParams::default())).await;
    let mut objects = listed.context("the API does not answer")?.map_err(api_error)?.items;
    for object in &mut objects {
        (object.metadata.annotations, object.metadata.managed_fields) = (None, None);
    }
    Ok(objects)
}

fn tail(path: &Path) -> Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}
