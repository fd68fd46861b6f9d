//! The checks of a calm phase.
//!
//! Every volume must become healthy, with all its snapshots on all its replicas. The head and each snapshot are then read
//! from the data plane of every replica, before a host's read or a verification can repair them. A verification must repair
//! every corrupted block of which another replica has an intact copy, and no disk may promise more than its limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use addax_api::nqn::replica_nqn;
use addax_api::volume::CONDITION_FLATTENED;
use serde_json::{Value, json};

use crate::connection::{Connection, Interruption};
use crate::faults::flip_bits;
use crate::model::{BLOCK, Content, Found, Image};
use crate::nbd::Nbd;
use crate::operations::{Family, Member, holders, in_sync};
use crate::random::Draw;
use crate::run::{Attempt, DISK, Failure, NODES, Result, Run, has_reason, items, locked, messages, text};

/// Makes the names of temporary NBD exports unique.
static EXPORTS: AtomicU64 = AtomicU64::new(0);

/// Returns the end of the names of a snapshot's lvols.
fn snapshot_suffix(uuid: &str) -> String {
    format!("-snap-{}", uuid.replace('-', ""))
}

/// Reads the head that a replica serves, or its snapshot with this UUID, from the replica's data plane.
pub fn read_replica(run: &Run, replica: &str, snapshot: Option<&str>) -> Result<Attempt<Vec<Found>>> {
    let object = run.get(&format!("replicas/{replica}"))?;
    let node = text(&object["spec"]["nodeID"]);
    let read = || {
        let bdev = if let Some(uuid) = snapshot {
            let name = format!("{replica}{}", snapshot_suffix(uuid));
            let lvols = run.rpc(node, "bdev_lvol_get_lvols", Value::Null)?;
            items(&lvols).iter().find(|lvol| lvol["name"] == name).map(|lvol| lvol["uuid"].clone())
        } else {
            let subsystems = run.rpc(node, "nvmf_get_subsystems", Value::Null)?;
            let own = items(&subsystems).iter().filter(|subsystem| subsystem["nqn"] == replica_nqn(replica));
            let mut namespaces = own.flat_map(|subsystem| items(&subsystem["namespaces"]));
            namespaces.find(|namespace| namespace["nsid"] == 1).map(|namespace| namespace["bdev_name"].clone())
        };
        let bdev = bdev.ok_or("its data plane does not have the lvol")?;
        let socket = run.cluster.dir().join(format!("run/{node}.soak"));
        let name = EXPORTS.fetch_add(1, Ordering::Relaxed).to_string();
        let export = json!({"address": socket, "name": name, "bdev_name": bdev, "read_only": true, "temporary": true});
        run.rpc(node, "addax_nbd_add_export", export)?;
        let began = std::time::Instant::now();
        let watchdog = || run.check_deadline(began, "the read hangs").map_err(Interruption::Fatal);
        let found = Nbd::connect(&socket, &name, &watchdog).and_then(|mut nbd| nbd.read(0..nbd.sectors(), &watchdog));
        found.map_err(|error| error.to_string())
    };
    Ok(read()
        .map_err(|reason: String| format!("{} of {replica} cannot be read: {reason}", snapshot.unwrap_or("the head"))))
}

/// Waits until a volume is attached and healthy, and has the requested replicas and size. Returns its status.
pub fn wait_healthy(run: &Run, name: &str) -> Result<Value> {
    run.until(|| Ok(healthy(&run.get(&format!("volumes/{name}"))?).cloned()))
}

fn healthy(volume: &Value) -> Attempt<&Value> {
    let spec = &volume["spec"];
    let status = &volume["status"];
    let config = &status["config"];
    let is_healthy = status["state"] == "attached"
        && status["robustness"] == "healthy"
        && spec["numberOfReplicas"] == in_sync(status).len()
        && items(&config["rebuilding"]).is_empty()
        && config["size"] == spec["size"];
    is_healthy.then_some(status).ok_or_else(|| {
        let [name, state, robustness] =
            [&volume["metadata"]["name"], &status["state"], &status["robustness"]].map(text);
        let replicas = format!("{} of {} replicas in sync", config["inSync"], spec["numberOfReplicas"]);
        let size = format!("{} of {} bytes", config["size"], spec["size"]);
        format!("volume {name} is {state}/{robustness}, with {replicas} and {size} {}", messages(status))
    })
}

/// For the head or a snapshot and one of its blocks, the replicas that cannot read the block although another one can.
type Repairable = BTreeMap<(String, usize), Vec<String>>;

impl Family<'_, '_> {
    /// Waits until every volume serves I/O and is healthy, and until each of its replicas has all snapshots.
    pub fn converge(&self) -> Result<()> {
        for member in &self.members {
            member.volume.pause()?.flush()?;
            self.run.until(|| self.convergence(member))?;
        }
        Ok(())
    }

    fn convergence(&self, Member { volume, snapshots, .. }: &Member) -> Result<Attempt<()>> {
        let object = self.run.get(&volume.path)?;
        let status = match healthy(&object) {
            Ok(status) => status,
            Err(reason) => return Ok(Err(reason)),
        };
        let is_flattening =
            |condition: &Value| condition["type"] == CONDITION_FLATTENED && condition["status"] != "True";
        if items(&status["conditions"]).iter().any(is_flattening) {
            return Ok(Err(format!("volume {} is not flattened {}", volume.name, messages(status))));
        }
        for snapshot in snapshots {
            let name = &snapshot.name;
            let found = self.run.status(&snapshot.path)?;
            if found.is_null() || has_reason(&found, "Lost") {
                return Err(Failure::Wrong(format!("snapshot {name} of {} is lost {}", volume.name, messages(&found))));
            }
            if let Some(replica) = in_sync(status).into_iter().find(|replica| !holders(&found).contains(replica)) {
                return Ok(Err(format!("snapshot {name} is missing on {replica} {}", messages(status))));
            }
        }
        Ok(Ok(()))
    }

    /// Runs the checks of the module. `corrupting` is the node in whose drive this round flips bits.
    pub fn audit(&mut self, corrupting: Option<&str>) -> Result<()> {
        let run = self.run;
        self.converge()?;
        let mut is_damaged = false;
        for member in &self.members {
            is_damaged |= !self.compare_replicas(member)?.is_empty();
            member.volume.pause()?.check()?;
        }
        if let Some(node) = corrupting {
            is_damaged |= self.corrupt_snapshots(node)?;
        }
        if !is_damaged && self.random.percent(75) {
            return Ok(());
        }
        for Member { volume, .. } in &self.members {
            let output = run.cli(&format!("volume verify {} --output json", volume.name))?;
            run.log(Vec::from_iter(output.stdout.split_whitespace()).join(" "));
            let may_have_lost_blocks = locked(&run.flipped).iter().any(|(family, _)| *family == self.profile.family);
            if !output.is_success && (output.stdout.is_empty() || !may_have_lost_blocks) {
                return Err(Failure::Wrong(format!(
                    "the verification of {} fails: {}",
                    volume.name,
                    output.stderr.trim()
                )));
            }
            run.count("verifications", 1);
        }
        // A linked clone can inherit blocks from the snapshot of a removed volume, which nothing verifies.
        for member in self.members.iter().filter(|member| is_damaged && !member.is_linked) {
            if let Some(((what, block), replicas)) = self.compare_replicas(member)?.pop_first() {
                return Err(Failure::Wrong(format!(
                    "after `addax volume verify {}`, sector {} of {what} is still corrupted on {replicas:?}, although \
                     another replica has it",
                    member.volume.name,
                    block * BLOCK
                )));
            }
        }
        Ok(())
    }

    /// Flips a bit in each snapshot, in a block that the head does not share. Returns whether there was such a block.
    fn corrupt_snapshots(&mut self, node: &str) -> Result<bool> {
        let mut targets: BTreeSet<(Content, usize)> = BTreeSet::new();
        for Member { volume, snapshots, .. } in &self.members {
            if in_sync(&volume.status()?).len() < 2 {
                return Ok(false);
            }
            let mut images = vec![volume.pause()?.model().image().clone()];
            images.extend(snapshots.iter().map(|snapshot| snapshot.image.clone()));
            for image in &images[1..] {
                let users =
                    |sector: &usize| images.iter().filter(|other| other.get(*sector) == image.get(*sector)).count();
                let mut firsts = Vec::from_iter((0..image.sectors()).step_by(BLOCK));
                firsts.retain(|sector| ![Content::Zeroes, images[0].get(*sector)].contains(&image.get(*sector)));
                self.random.shuffle(&mut firsts);
                // A block that no other snapshot shares is found only if this snapshot is verified.
                targets.extend(firsts.into_iter().min_by_key(users).map(|sector| (image.get(sector), sector)));
            }
        }
        Ok(flip_bits(self.run, node, &mut self.random, |_, stamp| targets.contains(&stamp)) > 0)
    }

    /// Compares the head and each snapshot on every replica with the model.
    fn compare_replicas(&self, Member { volume, snapshots, .. }: &Member) -> Result<Repairable> {
        let mut repairable = Repairable::new();
        let mut host = volume.pause()?;
        let head = format!("the head of {}", volume.name);
        self.compare(&head, host.model().image(), &mut repairable, || {
            let status = volume.status()?;
            Ok((None, in_sync(&status).into_iter().map(str::to_owned).collect()))
        })?;
        for snapshot in snapshots {
            self.compare(&format!("snapshot {}", snapshot.name), &snapshot.image, &mut repairable, || {
                let status = self.run.status(&snapshot.path)?;
                Ok((Some(text(&status["uuid"]).to_owned()), holders(&status).into_iter().map(str::to_owned).collect()))
            })?;
        }
        Ok(repairable)
    }

    /// Compares one image on the replicas that `locate` returns with the snapshot's UUID.
    fn compare(
        &self,
        what: &str,
        image: &Image,
        repairable: &mut Repairable,
        locate: impl Fn() -> Result<(Option<String>, Vec<String>)>,
    ) -> Result<()> {
        let run = self.run;
        let (uuid, replicas) = locate()?;
        let mut unreadable: BTreeMap<usize, Vec<String>> = BTreeMap::new();
        let mut compared = 0;
        for replica in replicas {
            // A replica whose deletion was pending may disappear meanwhile.
            let found = run.until(|| match read_replica(run, &replica, uuid.as_deref())? {
                Err(_) if !locate()?.1.contains(&replica) => Ok(Ok(None)),
                attempt => Ok(attempt.map(Some)),
            })?;
            let Some(found) = found else { continue };
            let place = format!("{what} on {replica}");
            image.compare_all(&found).map_err(|mismatch| Failure::Wrong(format!("{place}: {mismatch}")))?;
            for block in self.profile.unreadable(run, &place, 0, &found)? {
                unreadable.entry(block).or_default().push(replica.clone());
            }
            compared += 1;
        }
        run.count(if uuid.is_some() { "comparisons of a snapshot" } else { "comparisons of a head" }, compared);
        unreadable.retain(|_, replicas| replicas.len() < compared);
        repairable.extend(unreadable.into_iter().map(|(block, replicas)| ((what.to_owned(), block), replicas)));
        Ok(())
    }
}

/// Waits until every disk reports an account that promises no more than its limit.
pub fn check_accounting(run: &Run) -> Result<()> {
    for node in NODES {
        run.until(|| {
            let space = run.disk(node, DISK)?["space"].take();
            Ok(match space["promised"].as_i64().zip(space["limit"].as_i64()) {
                Some((promised, limit)) if promised <= limit => Ok(()),
                Some((promised, limit)) => {
                    Err(format!("{node} promises {promised} bytes, but its limit is {limit} bytes"))
                }
                None => Err(format!("{node} reports no account of its disk")),
            })
        })?;
    }
    Ok(())
}

/// Returns the lvols of replicas that no longer exist, and those of deleted snapshots that no two children share.
pub fn leftover_lvols(run: &Run) -> Result<BTreeSet<String>> {
    let [replicas, snapshots] = [run.get("replicas")?, run.get("snapshots")?];
    let is_owned =
        |name: &str| items(&replicas["items"]).iter().any(|one| name.starts_with(text(&one["metadata"]["name"])));
    let is_listed = |name: &str| {
        items(&snapshots["items"]).iter().any(|one| name.ends_with(&snapshot_suffix(text(&one["status"]["uuid"]))))
    };
    let mut leftovers = BTreeSet::new();
    for node in NODES {
        for bdev in items(&run.until(|| Ok(run.rpc(node, "bdev_get_bdevs", Value::Null)))?) {
            let lvol = &bdev["driver_specific"]["lvol"];
            let Some((_, name)) = text(&bdev["aliases"][0]).split_once('/').filter(|_| !lvol.is_null()) else {
                continue;
            };
            let is_needed = !name.contains("-snap-") || is_listed(name) || items(&lvol["clones"]).len() > 1;
            if !is_owned(name) || !is_needed {
                leftovers.insert(format!("{name} on {node}"));
            }
        }
    }
    Ok(leftovers)
}
