//! Opens the cluster directory and the backup stores of every release in `tests/fixtures/compatibility`, and compares the API
//! with theirs (ADR 74). With `ADDAX_RECORD=1`, one test records the fixtures of the current version.
//!
//! The manifest of a release describes its contents, so a later release may record more without a change to the checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use addax_standalone::layout::{Cluster, Layout};
use e2e::backups::{backup_digest, digest, volume_digest, with_endpoint};
use e2e::cluster::LocalCluster;
use e2e::disks::run;
use e2e::objects::matches;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::disks::refused;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/compatibility");
const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const NODES: u32 = 3;
/// The block that is corrupted in volumes of the crashed node.
const CORRUPT: Range<usize> = 32 * KIB..36 * KIB;

/// The parts of the API that version 0.3 has removed (ADR 99), as lines of `api.txt`. A field and each of its values and
/// subfields have a line of their own.
const REMOVED_IN_0_3: &str = include_str!("../../../fixtures/compatibility/removed-in-0.3.txt");

/// SHA-256 digests of the expected contents, by name.
type Digests = BTreeMap<String, String>;

/// The contents of a release's fixtures.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manifest {
    /// The volumes of the cluster directory.
    volumes: Digests,
    /// The snapshots of each volume.
    snapshots: BTreeMap<String, Digests>,
    /// The backups, by `TARGET/VOLUME/BACKUP`.
    backups: Digests,
    /// The volumes of the system backup `system`.
    system_backup: Digests,
    /// The volumes of the crashed node, with zeroes in place of an unreadable block. Version 0.1.0 has none.
    #[serde(default)]
    crashed: Digests,
}

/// Returns the directory and the manifest of every recorded release.
fn releases() -> Vec<(PathBuf, Manifest)> {
    let directories = fs::read_dir(FIXTURES).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir());
    let with_manifest = |directory: PathBuf| {
        let manifest = serde_json::from_slice(&fs::read(directory.join("manifest.json")).unwrap()).unwrap();
        (directory, manifest)
    };
    directories.map(with_manifest).collect()
}

/// Returns the archive of a release's cluster directory. That of version 0.1 opens only after version 0.2 has upgraded its
/// disks in place.
fn cluster_archive(release: &Path) -> PathBuf {
    if release.ends_with("0.1.0") {
        Path::new(FIXTURES).join("0.2.0/upgraded.tar.zst")
    } else {
        release.join("cluster.tar.zst")
    }
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn cli(cluster: &LocalCluster, line: &str) -> String {
    cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

fn cli_json(cluster: &LocalCluster, line: &str) -> Value {
    cluster.json(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

/// Runs `work` for all items concurrently, because it mostly waits for the cluster.
fn concurrently<T: Send>(items: impl IntoIterator<Item = T>, work: impl Fn(T) + Sync) {
    let work = &work;
    std::thread::scope(|scope| {
        for item in items {
            scope.spawn(move || work(item));
        }
    });
}

/// Fills a range of an image with sectors that each name `tag` and their own offset.
fn stamp(image: &mut [u8], tag: &str, range: Range<usize>) {
    for offset in range.step_by(512) {
        let line = format!("{tag}:{offset:012x}\n");
        image[offset..][..512].copy_from_slice(format!("{line:.<512}").as_bytes());
    }
}

/// Stamps one range and trims another, both in the volume and in its expected `image`. The volume stays attached.
fn edit(cluster: &LocalCluster, volume: &str, image: &mut [u8], tag: &str, write: Range<usize>, trim: Range<usize>) {
    stamp(image, tag, write.clone());
    image[trim.clone()].fill(0);
    let endpoints = cli_json(cluster, &format!("volume attach {volume} --node node-1"));
    with_endpoint(&endpoints, async |connection| {
        connection.write(write.start as u64, image[write.clone()].to_vec().into()).await?;
        connection.trim(trim.start as u64, trim.len() as u64).await?;
        Ok(connection.flush().await?)
    })
    .unwrap();
}

fn export_snapshot(cluster: &LocalCluster, volume: &str, snapshot: &str) -> String {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("image");
    cli(cluster, &format!("volume export {volume} --snapshot {snapshot} --to {}", text(&file)));
    digest(&fs::read(file).unwrap())
}

/// Exports a backup from the unpacked `stores` without the help of the cluster, and returns its digest.
fn export_backup(cluster: &LocalCluster, stores: &Path, target: &str, volume: &str, backup: &str) -> String {
    let key = fs::read_to_string(stores.join("key")).unwrap().trim().to_owned();
    let credentials = BTreeMap::from_iter((target == "encrypted").then(|| ("ADDAX_ENCRYPTION_KEY".to_owned(), key)));
    backup_digest(cluster, (&format!("vfs://{}/{target}", text(stores)), &credentials), volume, backup).unwrap()
}

fn create_targets(cluster: &LocalCluster, stores: &Path) {
    let stores = text(stores);
    cli(cluster, &format!("backup-target create default vfs://{stores}/default"));
    cli(cluster, &format!("backup-target create encrypted vfs://{stores}/encrypted --key-file {stores}/key"));
}

fn check_setting_and_job(cluster: &LocalCluster) {
    assert_eq!(cli_json(cluster, "setting get snapshot-max-count")[0]["spec"]["value"], "42");
    let jobs = cli_json(cluster, "recurring-job ls");
    assert!(matches(&jobs[0]["spec"], &json!({"task": "snapshot", "schedule": "@daily", "retain": 7})), "{jobs:#}");
}

fn unpack(archive: &Path, directory: &Path) {
    fs::create_dir_all(directory).unwrap();
    run("tar", &["--extract", "--zstd", "--no-same-owner", "--file", text(archive), "--directory", text(directory)]);
}

fn pack(directory: &Path, archive: &Path) {
    let neutral = ["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--mtime=2026-01-01"];
    let contents = ["--exclude=./log", "--exclude=./run", "--directory", text(directory), "."];
    let create = ["--create", "--sparse", "--use-compress-program=zstd -12 --long", "--file", text(archive)];
    run("tar", &[&create[..], &neutral, &contents].concat());
}

/// Replaces the recorded ports of an unpacked cluster directory, which other programs may use.
fn assign_free_ports(cluster: &LocalCluster) {
    let layout = Layout::new(Some(cluster.dir())).unwrap();
    let recorded = layout.load().unwrap().unwrap();
    let nodes = u32::try_from(recorded.nodes.len()).unwrap();
    let Cluster { api_port, agent_port, data_port, metrics_port, .. } =
        Cluster::plan(Ipv4Addr::LOCALHOST.into(), nodes, recorded.data_port, recorded.disk_size).unwrap();
    layout.save(&Cluster { api_port, agent_port, data_port, metrics_port, ..recorded }).unwrap();
}

/// Starts a cluster directory that was unpacked at another path than it was recorded at.
fn start_moved(cluster: &LocalCluster) {
    assign_free_ports(cluster);
    cluster.up_again().unwrap();
    let nodes = Layout::new(Some(cluster.dir())).unwrap().load().unwrap().unwrap().nodes.len();
    concurrently((1..=nodes).map(|number| format!("node-{number}")), |node| {
        cli(cluster, &format!("disk set-path {node} disk-1 --file {}", text(&cluster.disk_file(&node))));
    });
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_cluster_of_every_release_serves_its_data_and_continues_its_backups() {
    for (release, manifest) in releases() {
        println!("{}", release.display());
        let stores = tempfile::tempdir().unwrap();
        let stores = stores.path();
        let cluster = &LocalCluster::plan(NODES, &[]).unwrap();
        unpack(&release.join("stores.tar.zst"), stores);
        unpack(&cluster_archive(&release), &cluster.dir());
        start_moved(cluster);
        cli(cluster, &format!("backup-target set default --url vfs://{}/default", text(stores)));
        cli(cluster, "post-upgrade");
        check_setting_and_job(cluster);

        let written = std::sync::Mutex::new(BTreeMap::new());
        concurrently(&manifest.volumes, |(volume, expected)| {
            cluster.wait(volume, "healthy", |found| found["status"]["robustness"] == "healthy").unwrap();
            for (snapshot, expected) in manifest.snapshots.get(volume).into_iter().flatten() {
                assert_eq!(export_snapshot(cluster, volume, snapshot), *expected, "{volume}/{snapshot}");
            }
            let endpoints = cli_json(cluster, &format!("volume attach {volume} --node node-1"));
            let image = with_endpoint(&endpoints, async |connection| {
                let mut image = connection.read(0, vec![0; usize::try_from(connection.size())?]).await?;
                assert_eq!(digest(&image), *expected, "{volume}");
                let range = 36 * KIB..200 * KIB;
                stamp(&mut image, "later", range.clone());
                connection.write(range.start as u64, image[range].to_vec().into()).await?;
                connection.flush().await?;
                Ok(image)
            })
            .unwrap();
            cluster.wait_healthy(volume, NODES as usize).unwrap();

            let name = format!("later-{volume}");
            let backup = cli_json(cluster, &format!("backup create {volume} --name {name}"))[0]["status"].take();
            assert_eq!(backup["incremental"], true, "{backup:#}");
            let expected = digest(&image);
            assert_eq!(export_snapshot(cluster, volume, backup["snapshot"].as_str().unwrap()), expected, "{volume}");
            assert_eq!(export_backup(cluster, stores, "default", volume, &name), expected, "{volume}");
            cli(cluster, &format!("volume detach {volume} --yes"));
            written.lock().unwrap().insert(volume, image);
        });

        // A host reads each block from only one replica.
        cli(cluster, "down");
        for (volume, image) in written.into_inner().unwrap() {
            let replicas = cluster.images(volume, &[]).unwrap();
            assert_eq!(replicas.len(), NODES as usize, "{volume}");
            for (name, found) in replicas {
                assert!(found == image, "{name} has other contents");
            }
        }
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_disks_of_the_first_release_are_rejected_and_not_changed() {
    let cluster = &LocalCluster::plan(NODES, &[]).unwrap();
    unpack(&Path::new(FIXTURES).join("0.1.0/cluster.tar.zst"), &cluster.dir());
    let disks = Vec::from_iter((1..=NODES).map(|number| cluster.disk_file(&format!("node-{number}"))));
    let digests = || Vec::from_iter(disks.iter().map(|disk| digest(&fs::read(disk).unwrap())));
    let before = digests();
    assign_free_ports(cluster);
    cluster.up_again().unwrap();
    for (number, disk) in (1..).zip(&disks) {
        let node = format!("node-{number}");
        let why = refused(cluster, &["disk", "set-path", &node, "disk-1", "--file", text(disk)]);
        assert!(why.contains("`addax disk upgrade NODE DISK`") && why.contains("version 0.2"), "{why}");
    }
    cli(cluster, "down");
    assert_eq!(digests(), before);
}

/// Changes a byte of the block [`CORRUPT`] in the one head or snapshot of a volume that stores it.
fn corrupt(disk: &Path, volume: &str) {
    let is_data = |name: &String| name.starts_with(&format!("{volume}-r-")) && !name.contains("-meta");
    let names = e2e::disk_image::lvols(disk).unwrap().into_keys().filter(is_data);
    let places: Vec<u64> =
        names.filter_map(|name| e2e::disk_image::place(disk, &name, CORRUPT.start as u64).unwrap()).collect();
    assert_eq!(places.len(), 1, "{volume}");
    let file = fs::OpenOptions::new().write(true).open(disk).unwrap();
    file.write_all_at(b"!", places[0]).unwrap();
    file.sync_all().unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_crashed_node_of_every_release_recovers_its_data_checksums_and_trash() {
    for (release, manifest) in releases().into_iter().filter(|(path, _)| !path.ends_with("0.1.0")) {
        println!("{}", release.display());
        let cluster = &LocalCluster::plan(1, &[]).unwrap();
        unpack(&release.join("crashed.tar.zst"), &cluster.dir());
        let disk = cluster.disk_file("node-1");
        assert!(e2e::disk_image::records_to_replay(&disk).unwrap() > 0);
        // Only the checksum log can expose this corruption, because too little was written for a sweep into the table.
        corrupt(&disk, "detached");
        start_moved(cluster);
        cli(cluster, "post-upgrade");
        cli(cluster, "volume detach attached --yes");
        assert_eq!(volume_digest(cluster, "attached").unwrap(), manifest.crashed["attached"]);

        cli(cluster, "trash restore deleted");
        assert_eq!(volume_digest(cluster, "deleted").unwrap(), manifest.crashed["deleted"]);
        assert_eq!(export_snapshot(cluster, "deleted", "of-deleted"), manifest.crashed["deleted"]);

        for volume in ["detached", "lost"] {
            let endpoints = cli_json(cluster, &format!("volume attach {volume} --node node-1"));
            with_endpoint(&endpoints, async |connection| {
                let size = usize::try_from(connection.size())?;
                let before = connection.read(0, vec![0; CORRUPT.start]).await?;
                let after = connection.read(CORRUPT.end as u64, vec![0; size - CORRUPT.end]).await?;
                let zeroes = vec![0; CORRUPT.len()];
                assert_eq!(
                    digest(&[&before[..], &zeroes[..], &after[..]].concat()),
                    manifest.crashed[volume],
                    "{volume}"
                );
                assert!(connection.read(CORRUPT.start as u64, zeroes).await.is_err(), "{volume}");
                Ok(())
            })
            .unwrap();
        }
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_backups_of_every_release_are_restored_on_a_new_cluster() {
    for (release, manifest) in releases() {
        println!("{}", release.display());
        let stores = tempfile::tempdir().unwrap();
        let stores = stores.path();
        unpack(&release.join("stores.tar.zst"), stores);
        let cluster = &LocalCluster::up(NODES).unwrap();
        for (path, expected) in &manifest.backups {
            let names: Vec<&str> = path.split('/').collect();
            assert_eq!(export_backup(cluster, stores, names[0], names[1], names[2]), *expected, "{path}");
        }

        create_targets(cluster, stores);
        cli(cluster, "system-backup restore system");
        check_setting_and_job(cluster);
        concurrently(&manifest.system_backup, |(volume, expected)| {
            assert_eq!(volume_digest(cluster, volume).unwrap(), *expected, "{volume}");
        });
        cli(cluster, "backup create sectors --name later --target encrypted");
        assert_eq!(export_backup(cluster, stores, "encrypted", "sectors", "later"), manifest.system_backup["sectors"]);
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_copied_cluster_directory_does_not_open_the_disks_of_the_original() {
    let original = LocalCluster::up_with(1, &["--disk-size", "128MiB"]).unwrap();
    cli(&original, "down");
    let copy = original.sibling().unwrap();
    run("cp", &["--archive", text(&original.dir()), text(&copy.dir())]);
    let error = copy.up_again().unwrap_err().to_string();
    assert!(error.contains("addax disk set-path node-1 disk-1"), "{error}");
    assert!(copy.node_processes("node-1").is_empty());
}

/// Adds a line for the type of `schema`, for each value of an enumeration, and likewise for all fields beneath it.
fn describe(schema: &Value, path: &str, lines: &mut BTreeSet<String>) {
    lines.insert(format!("{path}: {}", schema["type"].as_str().unwrap_or("any")));
    lines.extend(schema["enum"].as_array().into_iter().flatten().map(|value| format!("{path} = {value}")));
    for (inner, mark) in [(&schema["items"], "[]"), (&schema["additionalProperties"], ".*")] {
        if inner.is_object() {
            describe(inner, &format!("{path}{mark}"), lines);
        }
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        describe(field, &format!("{path}.{name}"), lines);
    }
}

/// Describes the stable part of the API. Another test compares `deploy/crds` with the same definitions.
fn api() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for definition in addax_api::crds() {
        for version in definition.spec.versions.iter().filter(|version| version.name != addax_api::conversion::PREVIEW)
        {
            let schema = serde_json::to_value(&version.schema).unwrap();
            describe(
                &schema["openAPIV3Schema"],
                &format!("{}/{}", version.name, definition.spec.names.kind),
                &mut lines,
            );
        }
    }
    lines.extend(addax_api::setting::SETTINGS.iter().map(|setting| format!("setting {}", setting.name)));
    lines.extend(addax_csi::parameters::PARAMETERS.iter().map(|parameter| format!("parameter {}", parameter.name)));
    lines
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn the_api_keeps_the_fields_of_every_release() {
    let current = api();
    let removed: BTreeSet<&str> =
        REMOVED_IN_0_3.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let present: Vec<&str> = removed.iter().copied().filter(|line| current.contains(*line)).collect();
    assert!(present.is_empty(), "these parts of the API are listed as removed, but still exist: {present:#?}");
    for (release, _) in releases() {
        let recorded = fs::read_to_string(release.join("api.txt")).unwrap();
        let lost: Vec<&str> =
            recorded.lines().filter(|line| !current.contains(*line) && !removed.contains(line)).collect();
        assert!(lost.is_empty(), "these parts of the API in {} were removed or changed: {lost:#?}", release.display());
    }
}

/// Creates the volumes, snapshots and backups of the fixtures.
fn populate(cluster: &LocalCluster, stores: &Path) -> Manifest {
    let mut manifest = Manifest::default();
    let mut back_up = |target: &str, volume: &str, name: &str, image: &[u8]| {
        cli(cluster, &format!("snapshot create {volume} --name {name}"));
        let backup =
            cli_json(cluster, &format!("backup create {volume} --name {name} --snapshot {name} --target {target}"));
        manifest.snapshots.entry(volume.to_owned()).or_default().insert(name.to_owned(), digest(image));
        manifest.backups.insert(format!("{target}/{volume}/{name}"), digest(image));
        backup[0]["status"]["incremental"] == true
    };
    cli(cluster, "setting set snapshot-max-count 42");
    // The group has no volumes, so the job changes nothing whenever the fixture is opened.
    cli(cluster, "recurring-job create nightly --schedule @daily --group unused --retain 7");

    // The ranges begin and end within clusters, and the first one spans two blocks of a backup.
    let mut chain = vec![0; 4 * MIB];
    cli(cluster, "volume create chain --size 4MiB --frontend nbd");
    edit(cluster, "chain", &mut chain, "first", 16 * KIB..2368 * KIB, 512 * KIB..1984 * KIB);
    assert!(!back_up("default", "chain", "first", &chain));
    edit(cluster, "chain", &mut chain, "second", 2052 * KIB..2060 * KIB, 2116 * KIB..2304 * KIB);
    assert!(back_up("default", "chain", "second", &chain));
    let mut clone = chain.clone();
    edit(cluster, "chain", &mut chain, "third", 4092 * KIB..4 * MIB, 20 * KIB..24 * KIB);

    cli(cluster, "volume create clone --from-snapshot second --frontend nbd");
    edit(cluster, "clone", &mut clone, "clone", 8 * KIB..24 * KIB, 256 * KIB..384 * KIB);

    let mut sectors = vec![0; 2 * MIB];
    cli(cluster, "volume create sectors --size 2MiB --frontend nbd --checksums --sector-size 512");
    edit(cluster, "sectors", &mut sectors, "sectors", 512..257 * KIB, 8 * KIB..16 * KIB);
    back_up("encrypted", "sectors", "checked", &sectors);
    edit(cluster, "sectors", &mut sectors, "sector", 1536..2 * KIB, 20 * KIB..24 * KIB);

    let mut imaged = vec![0; 2 * MIB];
    let file = stores.with_file_name("image");
    stamp(&mut imaged, "image", 0..512 * KIB);
    fs::write(&file, &imaged).unwrap();
    cli(cluster, &format!("backing-image create base --file {}", text(&file)));
    cli(cluster, "volume create imaged --backing-image base --frontend nbd");
    edit(cluster, "imaged", &mut imaged, "imaged", 4 * KIB..8 * KIB, 320 * KIB..384 * KIB);

    cli(cluster, "system-backup create system");
    // The system backup has taken a snapshot of each volume, so the heads need data of their own.
    for (volume, mut image) in [("chain", chain), ("clone", clone), ("sectors", sectors), ("imaged", imaged)] {
        manifest.system_backup.insert(volume.to_owned(), digest(&image));
        edit(cluster, volume, &mut image, "head", 32 * KIB..40 * KIB, 204 * KIB..212 * KIB);
        manifest.volumes.insert(volume.to_owned(), digest(&image));
        cli(cluster, &format!("volume detach {volume} --yes"));
    }
    manifest
}

/// Creates the volumes of the crashed node, and kills it. Each volume has one replica, so no peer can hide a failed recovery.
fn populate_and_crash(cluster: &LocalCluster) -> Digests {
    let create = |volume: &str, checksums: bool| {
        let mut image = vec![0; 2 * MIB];
        cli(
            cluster,
            &format!("volume create {volume} --size 2MiB --replicas 1 --frontend nbd --checksums={checksums}"),
        );
        edit(cluster, volume, &mut image, volume, 16 * KIB..400 * KIB, 64 * KIB..72 * KIB);
        cli(cluster, &format!("volume detach {volume} --yes"));
        cli(cluster, &format!("snapshot create {volume} --name of-{volume}"));
        image
    };
    let deleted = create("deleted", false);
    let api = crate::image_copies::connect(cluster);
    api.delete("volumes/deleted");
    api.until("volumes/deleted", Value::Null);
    // The fixture must outlive the longest retention.
    let orphan = format!("orphans/{}", api.get("orphans")["items"][0]["metadata"]["name"].as_str().unwrap());
    api.edit(&orphan, json!({"trash": {"period": {"expiresAt": "2200-01-01T00:00:00Z"}}}));

    // The copy of a corrupt block is marked as lost.
    let mut lost = create("source", true);
    corrupt(&cluster.disk_file("node-1"), "source");
    cli(cluster, "volume create lost --from-snapshot of-source --full --frontend nbd");
    cli(cluster, "volume rm source --erase --yes");
    lost[CORRUPT].fill(0);
    let mut detached = create("detached", true);
    detached[CORRUPT].fill(0);

    // These flushed writes come last, because a snapshot or a deletion would empty the journal.
    let mut attached = create("attached", true);
    edit(cluster, "attached", &mut attached, "first", 100 * KIB..700 * KIB, 20 * KIB..24 * KIB);
    edit(cluster, "attached", &mut attached, "second", 96 * KIB..108 * KIB, 256 * KIB..384 * KIB);
    // A stopped agent cannot restart the data plane, which would recover the disk.
    LocalCluster::signal(&cluster.processes_of_role("node-1", "agent"), Signal::SIGSTOP).unwrap();
    cluster.kill_all(|_| {}).unwrap();
    let images = [("deleted", deleted), ("lost", lost), ("detached", detached), ("attached", attached)];
    images.into_iter().map(|(volume, image)| (volume.to_owned(), digest(&image))).collect()
}

fn start_for_recording(nodes: u32) -> LocalCluster {
    let cluster = LocalCluster::plan(nodes, &["--disk-size", "128MiB"]).unwrap();
    // The archives contain this path, so it must say nothing about the machine.
    let directory = tempfile::Builder::new().prefix("addax-fixture").rand_bytes(0).tempdir_in("/tmp").unwrap();
    let cluster = cluster.within(directory);
    cluster.up_again().unwrap();
    cluster
}

fn record(release: &Path) {
    let cluster = start_for_recording(NODES);
    let stores = cluster.dir().with_file_name("stores");
    for target in ["default", "encrypted"] {
        fs::create_dir_all(stores.join(target)).unwrap();
    }
    cli(&cluster, &format!("backup generate-key {}/key", text(&stores)));
    create_targets(&cluster, &stores);
    let mut manifest = populate(&cluster, &stores);
    cli(&cluster, "down");

    fs::create_dir(release).unwrap();
    pack(&cluster.dir(), &release.join("cluster.tar.zst"));
    pack(&stores, &release.join("stores.tar.zst"));
    drop(cluster);

    let cluster = start_for_recording(1);
    manifest.crashed = populate_and_crash(&cluster);
    pack(&cluster.dir(), &release.join("crashed.tar.zst"));
    fs::write(release.join("api.txt"), api().into_iter().map(|line| line + "\n").collect::<String>()).unwrap();
    fs::write(release.join("manifest.json"), serde_json::to_string_pretty(&manifest).unwrap() + "\n").unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn this_version_has_fixtures() {
    let version = env!("CARGO_PKG_VERSION");
    let release = Path::new(FIXTURES).join(version);
    if std::env::var_os("ADDAX_RECORD").is_some() {
        assert!(!release.exists(), "the fixtures of {version} exist; delete them first, unless {version} was released");
        record(&release);
    }
    // The formats of a version can change until it is released.
    let is_unreleased = include_str!("../../../../CHANGELOG.md").contains(&format!("## {version} (unreleased)"));
    let has_fixtures = release.join("manifest.json").exists();
    assert!(has_fixtures || is_unreleased, "{version} has no fixtures: see tests/fixtures/compatibility/README.md");
}
