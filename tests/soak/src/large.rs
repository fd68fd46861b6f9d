//! The optional large volume, which is too large for a model in memory.
//!
//! Its host is `addax-perf`, which authenticates, verifies its own reads and must see no error. The volume is written in
//! full, takes part in no operation, and has disks of its own, because the mishaps copy the other disks. At the end, all
//! written data is read back, and the replicas must be identical on disk.

use std::path::{Path, PathBuf};

use e2e::cluster::{Load, Target};
use e2e::disk_image;
use serde_json::json;

use crate::audit::wait_healthy;
use crate::run::{Failure, NODES, Result, Run};

/// The name of the volume, and the name and tag of its disks.
const NAME: &str = "large";
const NODE: &str = NODES[0];

pub struct Large {
    target: Target,
    log: PathBuf,
    load: Load,
}

fn disks(run: &Run) -> [PathBuf; 3] {
    NODES.map(|node| run.cluster.dir().with_file_name(format!("{NAME}-{node}")))
}

fn wrong(error: anyhow::Error) -> Failure {
    Failure::Wrong(format!("volume {NAME}: {error:#}"))
}

impl Large {
    /// Creates the volume, writes it in full, and starts a load that keeps its log in `directory`.
    pub fn begin(run: &Run, directory: &Path) -> Result<Self> {
        let mib = run.args.large_gib << 10;
        for (node, file) in NODES.into_iter().zip(disks(run)) {
            // A rebuild needs space for its fallback snapshot.
            let size = mib + mib / 4 + 1024;
            run.must(&format!("disk create {node} {NAME} --file {} --size {size}MiB --tag {NAME}", file.display()))?;
        }
        run.must(&format!("volume create {NAME} --size {mib}MiB --disk-selector {NAME}"))?;
        let target = run.cluster.attach(NAME, NODE, run.args.timeout)?;
        let log = directory.join("large.writes");
        let done = target
            .verify(&log, &["--phase", "write", "--rw", "write", "--bs", "64k", "--size", &format!("{mib}M")])?
            .finish()?;
        if done.code != Some(0) {
            return Err(Failure::Setup(format!("volume {NAME} cannot be written: {done:#?}")));
        }
        let time = format!("{}s", run.args.minutes * 60 + 7200);
        let load = format!(
            "--phase write --rw randrw --mix 50 --bs 16k --qd 4 --rate 100 --time {time} --ctrl-loss-timeout {time}"
        );
        let load = target.verify(&log, &Vec::from_iter(load.split(' ')))?.writing(&log)?;
        Ok(Self { target, log, load })
    }

    /// Waits until the volume is healthy. Fails if the host has exited, which happens only on an error.
    pub fn audit(mut self, run: &Run) -> Result<Self> {
        if !self.load.is_running() {
            return Err(Failure::Wrong(format!("the host of volume {NAME} has ended: {:#?}", self.load.finish()?)));
        }
        wait_healthy(run, NAME).map(|_| self)
    }

    pub fn finish(self, run: &Run) -> Result<()> {
        self.load.end().map_err(wrong)?;
        self.target.check(&self.log, &[]).map_err(wrong)?;
        run.wait_for("the resync of the large volume", || {
            let mirror = run.rpc(NODE, "addax_mirror_get", json!({"name": format!("v.{NAME}")}));
            Ok(mirror.is_ok_and(|mirror| mirror[0]["inherited_regions"] == 0))
        })?;
        run.must(&format!("volume detach {NAME} --yes"))?;
        // The merge that follows a rebuild moves data and frees its clusters, even while the volume is detached (ADR 89).
        for disk in disks(run) {
            run.wait_for("the merge of a fallback snapshot", || Ok(!disk_image::has_snapshot(&disk)?))?;
        }
        disk_image::compare_replicas(&disks(run), NAME).map_err(wrong)
    }
}
