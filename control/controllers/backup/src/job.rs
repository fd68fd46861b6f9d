//! Jobs: their state as plans see it, and the stream to the agent that runs one.
//!
//! *Failures.* A job fails if its agent is unreachable, returns an error, or is silent for [`SILENCE_MAX`], and if the
//! contents of its target's Secret change. A job on a suspended target fails before the Secret is read.
//! Closing the stream cancels the job on the agent.

use std::collections::BTreeMap;
use std::time::Duration;

use addax_api::backup_target::{ENCRYPTION_KEY, credential_keys, suspended_message};
use addax_api::{BackupTarget, MIB, NAMESPACE};
use addax_credentials::control_plane::identified;
use addax_credentials::tls::AgentTls;
use addax_proto::backup_v1 as pb;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client};
use pb::backups_client::BackupsClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::observed::name;
use crate::plan::{access, after};

/// Longest wait for the next update. An agent sends one at least every five seconds.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between two reports of progress, and thus between two patches.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a running job checks whether its Secret has changed.
const SECRET_INTERVAL: Duration = Duration::from_secs(15);
/// Longest backoff, in seconds.
const BACKOFF_MAX_SECONDS: i64 = 60;
/// Size limit of a message, which must hold the document of a system backup.
const MESSAGE_BYTES_MAX: usize = 65 << 20;

/// A job that runs or has ended.
#[derive(Clone, Debug, Default)]
pub struct Job {
    /// Name of the BackupTarget.
    pub target: String,
    /// See [`crate::plan::access`].
    pub access: [String; 4],
    /// The node whose agent runs the latest attempt.
    pub node: String,
    /// Time at which the latest attempt began.
    pub began: Timestamp,
    /// Time at which the latest attempt ended.
    pub ended: Timestamp,
    /// The backups that the job deletes.
    pub deleting: Vec<String>,
    /// State of the latest attempt.
    pub state: JobState,
    /// Number of failed attempts.
    pub failures: u32,
    /// Number of consecutive attempts, up to the latest failed one, that found missing or corrupt data.
    pub data_losses: u32,
    /// Message of the latest failure, which is kept while the next attempt has made no progress.
    pub error: String,
    /// The latest progress. Once the job has finished, this is the last update, with the result.
    pub update: pb::JobUpdate,
    /// The volumes that the finished job reported, by name.
    pub volumes: BTreeMap<String, pb::VolumeInfo>,
}

/// State of a job.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum JobState {
    /// The stream is open.
    #[default]
    Running,
    /// The job succeeded.
    Finished,
    /// The job failed. `Job::error` says why.
    Failed(Failure),
}

/// A failed attempt.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    /// The gRPC code.
    pub code: Code,
    /// Earliest time of the next attempt.
    pub retry_at: Timestamp,
}

impl Job {
    /// Progress in percent. It stays below 100 until the job has finished.
    pub fn percent(&self) -> u32 {
        let percent = (u128::from(self.update.done_bytes) * 100).checked_div(self.update.total_bytes.into());
        if self.state == JobState::Finished { 100 } else { percent.map_or(0, |percent| percent.min(99) as u32) }
    }

    /// Why the job is not advancing, or an empty string. A job that waits for a turn on its node is not delayed.
    pub fn delay(&self) -> &str {
        if self.error.is_empty() && self.update.stalled { "no data has been transferred recently" } else { &self.error }
    }

    /// Whether the latest attempt failed with one of the codes.
    pub fn failed_with(&self, codes: &[Code]) -> bool {
        matches!(&self.state, JobState::Failed(failure) if codes.contains(&failure.code))
    }

    /// Begins an attempt. It inherits the failures of the previous one, unless that has finished or the target has changed.
    pub fn begin(&mut self, target: Option<&BackupTarget>, node: &str, task: &pb::job::Task, now: Timestamp) {
        let access = target.map(access).unwrap_or_default();
        let is_retry = self.access == access && self.state != JobState::Finished;
        let earlier = if is_retry { std::mem::take(self) } else { Self::default() };
        *self = Self {
            target: target.map_or("", name).to_owned(),
            access,
            node: node.to_owned(),
            began: now,
            deleting: if let pb::job::Task::Delete(task) = task { task.backups.clone() } else { Vec::new() },
            failures: earlier.failures,
            data_losses: earlier.data_losses,
            error: earlier.error,
            ..Self::default()
        };
    }

    /// Records the outcome of an attempt.
    pub fn end(&mut self, outcome: Result<Outcome, Status>, now: Timestamp) {
        match outcome {
            Ok((update, volumes)) => {
                self.state = JobState::Finished;
                self.update = update;
                self.volumes = volumes;
                self.ended = now;
                self.error.clear();
            }
            Err(status) => self.fail(&status, now),
        }
    }

    /// Records a failed attempt.
    pub fn fail(&mut self, status: &Status, now: Timestamp) {
        let backoff = BACKOFF_MAX_SECONDS.min(1 << self.failures.min(6));
        self.failures = self.failures.saturating_add(1);
        self.data_losses = if status.code() == Code::DataLoss { self.data_losses.saturating_add(1) } else { 0 };
        self.ended = now;
        self.error = format!("node {}: {}", self.node, addax_api::redact::text(status.message()));
        self.state = JobState::Failed(Failure { code: status.code(), retry_at: after(now, backoff) });
    }
}

/// The last update of a job, and the volumes of all updates.
pub type Outcome = (pb::JobUpdate, BTreeMap<String, pb::VolumeInfo>);

/// One attempt of a job.
pub struct Call {
    /// The API server, from which the target's Secret is read.
    pub client: Client,
    /// Certificates for the connection to the agent.
    pub tls: Option<AgentTls>,
    /// Name of the node.
    pub node: String,
    /// `ip:port` of the agent.
    pub address: String,
    /// The target, if the job accesses one.
    pub target: Option<BackupTarget>,
    /// The scope of the job's listings, if it makes any.
    pub scope: Option<pb::ListScope>,
}

impl Call {
    /// Runs the task to its end, and reports its progress at most once a second, and at once when it begins to serve.
    pub async fn run(&self, task: pb::job::Task, progress: impl Fn(pb::JobUpdate)) -> Result<Outcome, Status> {
        let Some(object) = &self.target else {
            let job = pb::Job { target: Some(pb::Target::default()), task: Some(task), scope: None };
            return self.stream(job, progress).await;
        };
        if object.spec.suspend {
            return Err(Status::failed_precondition(suspended_message(name(object))));
        }
        let credentials = self.credentials(object).await?;
        let is_versioned = object.spec.object_lock.is_some() || object.spec.as_of.is_some();
        let plain_url = if object.spec.is_encrypted() { "" } else { &object.spec.url };
        let lock = object.spec.object_lock.map(|setting| setting.lock_at(Timestamp::now()));
        let target = pb::Target {
            name: name(object).to_owned(),
            url: if is_versioned { "" } else { plain_url }.to_owned(),
            versioned_url: if is_versioned { plain_url } else { "" }.to_owned(),
            object_lock: lock.as_ref().map(crate::object_lock::to_proto),
            as_of_unix_ms: object.spec.as_of.as_ref().map_or(0, |time| time.0.as_millisecond().max(1)),
            encrypted_url: if object.spec.is_encrypted() { object.spec.url.clone() } else { String::new() },
            credentials: credentials.clone().into_iter().collect(),
            records_bad_blocks: !object.spec.read_only,
            bytes_per_second: u64::from(object.spec.mib_per_second) * MIB.unsigned_abs(),
        };
        let is_load = matches!(&task, pb::job::Task::Restore(restore) if restore.instant);
        let rotated = async {
            loop {
                sleep(SECRET_INTERVAL).await;
                match self.credentials(object).await {
                    Ok(current) if current != credentials => {
                        return Status::aborted(
                            "the job was restarted because the Secret of the backup target changed",
                        );
                    }
                    // A load could otherwise use withdrawn credentials for days.
                    Err(missing) if is_load && missing.code() == Code::FailedPrecondition => return missing,
                    _ => {}
                }
            }
        };
        tokio::select! {
            outcome = self.stream(pb::Job { target: Some(target), task: Some(task), scope: self.scope.clone() }, progress) => outcome,
            status = rotated => Err(status),
        }
    }

    /// Reads the entries of the target's Secret that its URL needs, and its encryption key.
    async fn credentials(&self, target: &BackupTarget) -> Result<BTreeMap<String, String>, Status> {
        let spec = &target.spec;
        let mut credentials = BTreeMap::new();
        if !spec.credential_secret.is_empty() && !credential_keys(&spec.url).is_empty() {
            let secret = self.secret(&spec.credential_secret, "credentialSecret").await?;
            credentials = entries(secret, credential_keys(&spec.url));
        }
        if spec.is_encrypted() {
            let secret = self.secret(&spec.encryption_secret, "encryptionSecret").await?;
            credentials.extend(entries(secret, &[ENCRYPTION_KEY]));
        }
        Ok(credentials)
    }

    /// Reads the Secret that a field of the target's spec names.
    async fn secret(&self, name: &str, field: &str) -> Result<Secret, Status> {
        let failed = |why: String| Status::unavailable(format!("cannot read Secret {NAMESPACE}/{name}: {why}"));
        timeout(SILENCE_MAX, Api::<Secret>::namespaced(self.client.clone(), NAMESPACE).get_opt(name))
            .await
            .map_err(|late| failed(late.to_string()))?
            .map_err(|error| failed(error.to_string()))?
            .ok_or_else(|| {
                let missing = failed(format!("it does not exist; create it, or change the target's {field}"));
                Status::failed_precondition(missing.message())
            })
    }

    async fn stream(&self, job: pb::Job, progress: impl Fn(pb::JobUpdate)) -> Result<Outcome, Status> {
        let unreachable =
            |error| Status::unavailable(format!("cannot connect to the agent at {}: {error}", self.address));
        let silent = |_| Status::deadline_exceeded(format!("the agent sent nothing for {} s", SILENCE_MAX.as_secs()));
        let endpoint = match &self.tls {
            Some(tls) => Endpoint::from_shared(format!("https://{}", self.address))
                .and_then(|endpoint| endpoint.tls_config(tls.client(&self.node))),
            None => Endpoint::from_shared(format!("http://{}", self.address)),
        };
        let endpoint = endpoint.map_err(unreachable)?.connect_timeout(CONNECT_TIMEOUT);
        let channel = timeout(SILENCE_MAX, endpoint.connect()).await.map_err(silent)?.map_err(unreachable)?;
        let mut agent = BackupsClient::new(identified(channel)).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut updates = timeout(SILENCE_MAX, agent.run_job(job)).await.map_err(silent)??.into_inner();
        let mut volumes = BTreeMap::<String, pb::VolumeInfo>::new();
        let mut reported = Instant::now();
        let mut is_serving = false;
        let mut is_stalled = false;
        loop {
            let update = timeout(SILENCE_MAX, updates.message()).await.map_err(silent)??;
            let mut update = update.ok_or_else(|| Status::unavailable("the agent ended the job before it finished"))?;
            if let Some(mut volume) = update.volume.take() {
                match volumes.get_mut(&volume.name) {
                    Some(earlier) => earlier.backups.append(&mut volume.backups),
                    None => drop(volumes.insert(volume.name.clone(), volume)),
                }
            }
            if update.finished {
                return Ok((update, volumes));
            }
            let admits_hosts = update.serving && !is_serving;
            let is_urgent = admits_hosts || update.stalled != is_stalled;
            if is_urgent || (update.total_bytes > 0 && reported.elapsed() >= PROGRESS_INTERVAL) {
                is_serving = update.serving;
                is_stalled = update.stalled;
                reported = Instant::now();
                progress(update);
            }
        }
    }
}

/// The entries of a Secret that an agent may receive for a target. The Secret may also serve other purposes.
fn entries(secret: Secret, keys: &[&str]) -> BTreeMap<String, String> {
    let entries = secret.data.into_iter().flatten().filter(|(key, _)| keys.contains(&key.as_str()));
    entries.map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_receives_only_the_keys_of_the_targets_scheme() {
        let data = ["AWS_SECRET_ACCESS_KEY", "AZBLOB_ACCOUNT_KEY", "NO_PROXY", "tls.key", ENCRYPTION_KEY]
            .map(|key| (key.to_owned(), k8s_openapi::ByteString(b"value".to_vec())));
        let secret = Secret { data: Some(data.into()), ..Secret::default() };
        let keys = |url: &str| Vec::from_iter(entries(secret.clone(), credential_keys(url)).into_keys()).join(" ");
        assert_eq!(keys("s3://bucket@region/"), "AWS_SECRET_ACCESS_KEY NO_PROXY");
        assert_eq!(keys("azblob://container/"), "AZBLOB_ACCOUNT_KEY NO_PROXY");
        assert_eq!(["nfs://host:/export", "vfs:///directory"].map(keys), ["", ""]);
    }
}
