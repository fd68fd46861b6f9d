//! Simulated engines and their updates of membership records.

use addax_api::{VolumeConfig, nqn};
use addax_proto::engine_v1 as pb;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use tonic::Status;

use super::{Agent, RpcResult, address};

fn unavailable(error: kube::Error) -> Status {
    Status::unavailable(error.to_string())
}

fn eject(config: &mut VolumeConfig, replica: &str) {
    config.rebuilding.retain(|name| name != replica);
    if config.in_sync.len() > config.min_in_sync as usize {
        config.in_sync.retain(|name| name != replica);
    }
}

impl Agent {
    /// Updates a membership record by compare-and-swap, like the real client. If `epoch` is set, fails unless the
    /// record is at that epoch.
    async fn swap(
        &self,
        volume: &str,
        epoch: Option<u64>,
        change: impl Fn(&mut VolumeConfig),
    ) -> RpcResult<VolumeConfig> {
        loop {
            let mut object = self.fleet.volumes.get(volume).await.map_err(unavailable)?;
            let config = object
                .status
                .get_or_insert_default()
                .config
                .as_mut()
                .filter(|config| epoch.is_none_or(|epoch| epoch == config.epoch));
            let config = config.ok_or_else(|| Status::aborted("the record is not this engine's"))?;
            let before = config.clone();
            change(config);
            if *config == before {
                return Ok(before);
            }
            config.config_number += 1;
            let config = config.clone();
            match self.fleet.volumes.replace_status(volume, &PostParams::default(), &object).await {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                answer => return answer.map(|_| config).map_err(unavailable),
            }
        }
    }

    fn engine(&self, volume: &str, change: impl FnOnce(&mut pb::Engine)) -> RpcResult<pb::Engine> {
        self.change(|machine| {
            let engine = machine.engines.get_mut(volume).ok_or_else(|| Status::not_found("no such engine"))?;
            change(engine);
            Ok(engine.clone())
        })
    }

    /// Updates the membership record as the volume's engine, and publishes the resulting replica modes.
    async fn record(&self, volume: &str, change: impl Fn(&mut VolumeConfig)) -> RpcResult<VolumeConfig> {
        let engine = self.engine(volume, |_| {})?;
        let config = self.swap(volume, Some(engine.epoch), change).await?;
        let replicas = self.modes(engine.replicas.into_iter().map(|member| member.replica), &config);
        self.engine(volume, |engine| engine.replicas = replicas).map(|_| config)
    }

    fn modes(&self, known: impl Iterator<Item = String>, config: &VolumeConfig) -> Vec<pb::ReplicaMode> {
        let names: std::collections::BTreeSet<String> = known.chain(config.rebuilding.iter().cloned()).collect();
        let member = |replica: String| {
            let mode = match (config.is_in_sync(&replica), config.names(&replica)) {
                (true, _) if self.fleet.reaches(&replica) => pb::Mode::InSync,
                (true, _) => pb::Mode::Lost,
                (_, true) => pb::Mode::Rebuilding,
                _ => pb::Mode::Out,
            };
            self.fleet.change_replica(&replica, |replica| replica.fresh &= mode == pb::Mode::Out);
            pb::ReplicaMode {
                replica,
                mode: mode.into(),
                copied_bytes: 1,
                total_bytes: 2,
                ..pb::ReplicaMode::default()
            }
        };
        names.into_iter().map(member).collect()
    }

    /// Handles lost replicas, returning replicas and completed rebuilds whenever the fleet changes.
    pub(super) async fn run_engines(self) {
        let mut changed = self.fleet.changed.subscribe();
        while changed.changed().await.is_ok() {
            let _turn = self.turn.acquire().await;
            let (members, is_slow) = self.fleet.look(&self.node, |machine| {
                let running =
                    machine.engines.values().filter(|engine| engine.state() == pb::State::Running && !machine.cut_off);
                let members = running
                    .flat_map(|engine| engine.replicas.iter().map(|member| (engine.volume.clone(), member.clone())));
                (members.collect::<Vec<_>>(), machine.slow_rebuilds)
            });
            for (volume, member) in members {
                let name = &member.replica;
                let join = |config: &mut VolumeConfig| {
                    config.in_sync.extend(config.rebuilding.extract_if(.., |other| other == name))
                };
                let done = match (member.mode(), self.fleet.reaches(name)) {
                    (pb::Mode::InSync | pb::Mode::Rebuilding, false) => {
                        self.record(&volume, |config| eject(config, name)).await
                    }
                    (pb::Mode::Rebuilding, true) if !is_slow => self.record(&volume, join).await,
                    (pb::Mode::Lost, true) => self.record(&volume, |_| {}).await,
                    // A replica that was lost during another update has not been ejected yet. One that must stay is not
                    // published again, because that would wake this loop.
                    (pb::Mode::Lost, false) => {
                        let epoch = self.fleet.look(&self.node, |machine| Some(machine.engines.get(&volume)?.epoch));
                        match self.swap(&volume, Some(epoch.unwrap_or(0)), |config| eject(config, name)).await {
                            Ok(config) if !config.is_in_sync(name) => self.record(&volume, |_| {}).await,
                            _ => continue,
                        }
                    }
                    _ => continue,
                };
                if done.is_err() {
                    let _ = self.engine(&volume, |engine| engine.set_state(pb::State::Error));
                }
            }
        }
    }

    pub(super) async fn start_engine(self, request: pb::StartEngineRequest) -> RpcResult<pb::Engine> {
        let volume = request.volume;
        let known = self.engine(&volume, |_| {}).ok().filter(|engine| engine.state() == pb::State::Running);
        let before = known.as_ref().and_then(|engine| engine.image_state.clone());
        let program =
            request.isolated.then(|| self.fleet.look(&self.node, |machine| machine.replace(before, request.image)));
        if known.is_some() {
            return self.engine(&volume, |engine| engine.image_state = program);
        }
        // The API server rejects a record without an in-sync replica.
        let open = |config: &mut VolumeConfig| {
            config.epoch += 1;
            config.engine_incarnation = format!("{}-{}", self.node, config.epoch);
            config.clean = false;
            config.in_sync.retain(|name| self.fleet.reaches(name));
        };
        let config = self.swap(&volume, None, open).await?;
        let engine = pb::Engine {
            address: address(nqn::volume_nqn(&volume)),
            volume: volume.clone(),
            state: pb::State::Running.into(),
            epoch: config.epoch,
            replicas: self.modes(request.replicas.into_iter().map(|member| member.replica), &config),
            engine_incarnation: config.engine_incarnation,
            allowed_hosts: request.allowed_hosts,
            access_policy: request.access_policy,
            image_state: program,
            settings: request.settings,
            integrity: Some(pb::Integrity::default()),
            ..pb::Engine::default()
        };
        self.change(|machine| machine.engines.insert(volume, engine.clone()));
        Ok(engine)
    }

    pub(super) async fn stop_engine(
        self,
        pb::StopEngineRequest { volume }: pb::StopEngineRequest,
    ) -> RpcResult<pb::Engine> {
        // An absent or superseded engine does not update the record.
        let _ = self.record(&volume, |config| config.clean = true).await;
        self.change(|machine| machine.engines.remove(&volume));
        Ok(pb::Engine { volume, state: pb::State::Stopped.into(), ..pb::Engine::default() })
    }

    pub(super) async fn add_replica(self, request: pb::AddReplicaRequest) -> RpcResult<pb::Engine> {
        let name = request.replica.unwrap_or_default().replica;
        if !self.fleet.reaches(&name) {
            return Err(Status::unavailable("the replica cannot be reached"));
        }
        self.record(&request.volume, |config| config.rebuilding.extend((!config.names(&name)).then(|| name.clone())))
            .await?;
        self.engine(&request.volume, |_| {})
    }

    pub(super) async fn remove_replica(
        self,
        pb::RemoveReplicaRequest { volume, replica }: pb::RemoveReplicaRequest,
    ) -> RpcResult<pb::Engine> {
        if self.record(&volume, |config| eject(config, &replica)).await?.names(&replica) {
            return Err(Status::failed_precondition("the in-sync set may not shrink"));
        }
        self.engine(&volume, |engine| engine.replicas.retain(|member| member.replica != replica))
    }

    pub(super) async fn configure_engine(self, request: pb::ConfigureEngineRequest) -> RpcResult<pb::Engine> {
        self.engine(&request.volume, |engine| {
            engine.settings = request.settings.or(engine.settings);
            if let Some(hosts) = request.hosts {
                engine.allowed_hosts = hosts.nqns;
                engine.access_policy = hosts.access_policy;
            }
        })
    }

    pub(super) async fn set_verdict(self, request: pb::SetVerdictRequest) -> RpcResult<pb::Engine> {
        self.engine(&request.volume, |engine| {
            if let Some(wait) = engine.verdict_wait.as_mut().filter(|wait| wait.round == request.round) {
                wait.verdict = request.verdict;
            }
        })
    }

    pub(super) async fn create_snapshot(
        self,
        pb::CreateSnapshotRequest { volume, snapshot, .. }: pb::CreateSnapshotRequest,
    ) -> RpcResult<pb::Snapshot> {
        let take = |config: &mut VolumeConfig| {
            if config.snapshots.last != snapshot {
                config.in_sync.iter().for_each(|replica| self.add_snapshot(replica, &snapshot, false));
                config.snapshots.version += 1;
                config.snapshots.last = snapshot.clone();
                config.snapshots.replicas = config.in_sync.clone();
            }
        };
        let tree = self.record(&volume, take).await?.snapshots;
        Ok(pb::Snapshot { volume, snapshot, version: tree.version, replicas: tree.replicas })
    }

    pub(super) async fn revert_snapshot(
        self,
        pb::RevertSnapshotRequest { volume, snapshot, head, .. }: pb::RevertSnapshotRequest,
    ) -> RpcResult<pb::RevertedVolume> {
        if !self.engine(&volume, |_| {})?.allowed_hosts.is_empty() {
            return Err(Status::failed_precondition("hosts are allowed"));
        }
        let revert = |config: &mut VolumeConfig| {
            if config.snapshots.head != head {
                config.snapshots.head = head.clone();
                config.snapshots.head_parent = snapshot.clone();
                config.snapshots.version += 1;
                config.epoch += 1;
            }
        };
        let config = self.record(&volume, revert).await?;
        self.engine(&volume, |engine| engine.epoch = config.epoch)?;
        Ok(pb::RevertedVolume { volume, snapshot, head, version: config.snapshots.version })
    }

    pub(super) async fn expand_volume(
        self,
        pb::ExpandVolumeRequest { volume, size_bytes }: pb::ExpandVolumeRequest,
    ) -> RpcResult<pb::ExpandedVolume> {
        let mut has_room = true;
        for name in self.record(&volume, |_| {}).await?.in_sync {
            self.fleet.change_replica(&name, |replica| has_room &= replica.size_bytes >= size_bytes);
        }
        if !has_room {
            return Err(Status::failed_precondition("a replica has no room for it"));
        }
        self.record(&volume, |config| config.size = config.size.max(size_bytes.cast_signed())).await?;
        Ok(pb::ExpandedVolume { volume, size_bytes })
    }

    pub(super) async fn verify_volume(self, request: pb::VerifyVolumeRequest) -> RpcResult<pb::Engine> {
        let found = pb::Integrity {
            scrub_id: request.id,
            finished: true,
            ..self.fleet.look(&self.node, |machine| machine.integrity.clone())
        };
        self.engine(&request.volume, |engine| engine.integrity = Some(found))
    }

    pub(super) async fn trim_volume(self, request: pb::TrimVolumeRequest) -> RpcResult<pb::Engine> {
        let done =
            pb::Trim { id: request.id, finished: true, ..self.fleet.look(&self.node, |machine| machine.trim.clone()) };
        self.engine(&request.volume, |engine| engine.trim = Some(done))
    }

    pub(super) async fn set_path(self, request: pb::SetPathRequest) -> RpcResult<pb::Path> {
        let path = pb::Path { volume: request.volume, spec: request.spec, ready: true, message: String::new() };
        self.change(|machine| machine.paths.insert(path.volume.clone(), path.clone()));
        Ok(path)
    }

    pub(super) async fn remove_path(self, request: pb::RemovePathRequest) -> RpcResult<pb::RemovePathResponse> {
        self.change(|machine| machine.paths.remove(&request.volume));
        Ok(pb::RemovePathResponse {})
    }

    pub(super) async fn set_rebuild_limit(
        self,
        request: pb::SetRebuildLimitRequest,
    ) -> RpcResult<pb::SetRebuildLimitResponse> {
        self.change(|machine| machine.info.rebuild_limit = request.bytes_per_second);
        Ok(pb::SetRebuildLimitResponse {})
    }

    /// Simulates only a forced open: the named replica becomes the only in-sync replica, and the request ID becomes the
    /// new lineage.
    pub(super) async fn recover_volume(
        self,
        request: pb::RecoverVolumeRequest,
    ) -> RpcResult<pb::RecoverVolumeResponse> {
        let pb::RecoverVolumeRequest { volume, id, replica, replicas, requested_by, .. } = request;
        let config = self.swap(&volume, None, |_| {}).await?;
        let now = jiff::Timestamp::now();
        let others: Vec<String> =
            replicas.into_iter().map(|member| member.replica).filter(|name| *name != replica).collect();
        let status = json!({"status": {
            "config": {"lineage": id, "configNumber": config.config_number + 1, "inSync": [replica]},
            "recoveries": [{"id": id, "action": "forceOpen", "outcome": "done", "message": "forced",
                "requestedBy": requested_by, "at": now, "quarantined": others}],
            "quarantined": others.iter().map(|name| json!({"replica": name, "at": now, "by": id})).collect::<Vec<_>>(),
        }});
        self.fleet
            .volumes
            .patch_status(&volume, &PatchParams::default(), &Patch::Merge(status))
            .await
            .map_err(unavailable)?;
        Ok(pb::RecoverVolumeResponse { message: "forced".to_owned() })
    }
}
