//! Black-box tests of the blob tool: exit codes, both output formats, and that only a repair modifies the image.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::rc::Rc;

use blobstore_format::ReadAt;
use blobstore_format::image::{Blob, Image, Mode, Scan};
use blobstore_golden::case;
use futures::executor::block_on;
use lvol_core::{ClearMethod, CreateOptions, Device, FormatOptions, MemoryDevice, NoHooks, Store};
use serde_json::Value;
use uuid::Uuid;

/// Writes a golden image into a sparse file, at byte offset `start`.
fn image(directory: &Path, name: &str, start: u64) -> PathBuf {
    let sparse = case(name).image();
    let path = directory.join(name);
    let file = File::create(&path).unwrap();
    file.set_len(start + sparse.size()).unwrap();
    let mut buf = vec![0; 16 << 10];
    let mut next = sparse.next_data(0).unwrap();
    while let Some(at) = next {
        let n = (sparse.size() - at).min(buf.len() as u64) as usize;
        sparse.read_at(at, &mut buf[..n]).unwrap();
        file.write_all_at(&buf[..n], start + at).unwrap();
        next = sparse.next_data(at + n as u64).unwrap();
    }
    path
}

fn blob(args: &[&str], image: &Path) -> Output {
    Command::new(env!("CARGO_BIN_EXE_addax-engine")).arg("blob").args(args).arg(image).output().unwrap()
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn check_reports_by_exit_code_and_in_both_formats() {
    let directory = tempfile::tempdir().unwrap();
    let good = blob(&["check"], &image(directory.path(), "crafted-base", 0));
    assert_eq!(good.status.code(), Some(0), "{good:?}");
    assert_eq!(String::from_utf8_lossy(&good.stdout), "the store opens: 5 lvols; 0 errors, 0 warnings\n");

    let path = image(directory.path(), "crafted-md-next-self", 0);
    let before = std::fs::read(&path).unwrap();
    let bad = blob(&["check"], &path);
    assert_eq!(bad.status.code(), Some(1), "{bad:?}");
    assert!(
        String::from_utf8_lossy(&bad.stdout).contains("error [chain-cycle] page 10 0x10000000a (\"delta\")"),
        "{bad:?}"
    );
    let bad = blob(&["check", "-o", "json"], &path);
    assert_eq!(bad.status.code(), Some(1));
    let report = json(&bad);
    let findings = report["findings"].as_array().unwrap();
    let cycle = findings.iter().find(|f| f["kind"] == "chain-cycle").unwrap();
    assert_eq!(cycle["severity"], "error");
    assert_eq!(cycle["place"]["page"], 10);
    assert_eq!(cycle["blob"], "0x10000000a");
    assert_eq!(report["outcome"]["opens"]["lost"], 1);
    assert_eq!(std::fs::read(&path).unwrap(), before, "the image was changed");
}

#[test]
fn dump_shows_what_the_store_holds() {
    let directory = tempfile::tempdir().unwrap();
    let path = image(directory.path(), "crafted-base", 0);
    let text = blob(&["dump"], &path);
    assert_eq!(text.status.code(), Some(0), "{text:?}");
    let shown = String::from_utf8_lossy(&text.stdout);
    for part in ["type \"LVOLSTORE\"", "\"alpha-snap\"", "internal xattr SNAP: 0x100000006", "used-cluster mask"] {
        assert!(shown.contains(part), "{part} is not in {shown}");
    }
    let dump = json(&blob(&["dump", "-o", "json"], &path));
    assert_eq!(dump["super_block"]["cluster_size"], 1 << 20);
    let names: Vec<_> = dump["blobs"].as_array().unwrap().iter().filter_map(|b| b["name"].as_str()).collect();
    assert_eq!(names, ["craft_store", "alpha", "beta", "alpha-snap", "gamma", "delta"]);
}

#[test]
fn a_store_within_a_device_is_found_by_its_offset() {
    let directory = tempfile::tempdir().unwrap();
    let path = image(directory.path(), "crafted-base", 1 << 20);
    let without = blob(&["check"], &path);
    assert_eq!(without.status.code(), Some(2));
    let with = blob(&["check", "--offset", "1048576"], &path);
    assert_eq!(with.status.code(), Some(0), "{with:?}");
}

#[test]
fn read_errors_are_distinguished_from_corruption() {
    let directory = tempfile::tempdir().unwrap();
    let empty = directory.path().join("empty");
    File::create(&empty).unwrap();
    for (path, text) in [
        (directory.path().join("absent"), "No such file"),
        (empty, "the super block is 0 bytes long"),
        (image(directory.path(), "crafted-super-signature", 0), "SPDKBLOC"),
    ] {
        for tool in ["check", "dump"] {
            let output = blob(&[tool], &path);
            assert_eq!(output.status.code(), Some(2), "{tool}: {output:?}");
            assert!(String::from_utf8_lossy(&output.stderr).contains(text), "{tool}: {output:?}");
        }
    }
}

#[test]
fn help_has_an_example() {
    for tool in ["check", "dump", "repair"] {
        let help = Command::new(env!("CARGO_BIN_EXE_addax-engine")).args(["blob", tool, "--help"]).output().unwrap();
        assert!(help.status.success());
        assert!(String::from_utf8_lossy(&help.stdout).contains(&format!("Example: addax-engine blob {tool}")));
    }
}

const CLUSTER: usize = 128 << 10;

/// The content of lvols, by name.
type Lvols = BTreeMap<String, Vec<u8>>;

/// Returns a disk after a crash, and its lvols: a volume with two snapshots, each written and trimmed in part.
async fn crashed_disk() -> (Vec<u8>, Lvols) {
    let size = 64 * CLUSTER;
    let device = Rc::new(MemoryDevice::new(size as u64).with_write_cache().without_unmap());
    device.fill(0, size as u64, 0xee);
    let defaults = FormatOptions::new("store", Uuid::from_u128(1));
    let options = FormatOptions { cluster_size: CLUSTER as u32, journal_pages: 8, ..defaults };
    let store = Store::format(device.clone(), Rc::new(NoHooks), options).await.unwrap();
    let mut content = vec![0; 8 * CLUSTER];
    let options = CreateOptions {
        name: "head".to_owned(),
        uuid: Uuid::from_u128(2),
        size_bytes: content.len() as u64,
        thin: true,
        clear_method: ClearMethod::Default,
    };
    let head = store.create(options).await.unwrap();
    let mut lvols = Lvols::new();
    for (round, name) in [(1_usize, "first"), (2, "second"), (3, "head")] {
        let writes = [(round * 4096, 8192, round as u8), ((2 + round) * CLUSTER, CLUSTER + 4096, 10 + round as u8)];
        let trims = [((1 + round) * CLUSTER, CLUSTER, 0), (4 * CLUSTER + 8192, 4096, 0)];
        for (offset, len, byte) in writes.into_iter().chain(trims.into_iter().take(round - 1)) {
            content[offset..][..len].fill(byte);
            match byte {
                0 => head.unmap(offset as u64, len as u64).await.unwrap(),
                _ => head.write(offset as u64, &content[offset..][..len]).await.unwrap(),
            }
        }
        if name != "head" {
            head.snapshot(name, Uuid::from_u128(2 + round as u128)).await.unwrap();
        }
        lvols.insert(name.to_owned(), content.clone());
    }
    (device.read(0, size).await.unwrap(), lvols)
}

fn lvols(disk: &[u8]) -> Lvols {
    let image = Image::open(disk, Mode::AsMarked).unwrap();
    let mut all = Lvols::new();
    for lvol in image.lvols() {
        let mut content = vec![0xff; image.size(lvol) as usize];
        image.read(lvol.id, 0, &mut content, &()).unwrap();
        all.insert(lvol.names.name.clone(), content);
    }
    all
}

/// Creates a file without opening it in this process, where the child process of another test could inherit it and then
/// count as a user of the disk.
fn unused_file(directory: &Path, name: &str, bytes: &[u8]) -> PathBuf {
    let original = directory.join("original");
    let path = directory.join(name);
    std::fs::write(&original, bytes).unwrap();
    assert!(Command::new("cp").arg(original).arg(&path).status().unwrap().success());
    path
}

#[test]
fn the_journal_of_a_crashed_disk_is_read() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, expected) = block_on(crashed_disk());
    assert!(lvols(&disk) == expected);
    let path = unused_file(directory.path(), "disk", &disk);
    assert_ne!(json(&blob(&["dump", "-o", "json"], &path))["journal"]["records"], 0);
}

#[test]
fn a_disk_that_is_in_use_or_has_spdks_format_is_not_repaired() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, _) = block_on(crashed_disk());
    let assert_rejected = |path: &Path, before: &[u8], reason: &str| {
        let output = blob(&["repair", "--yes"], path);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
        assert!(std::fs::read(path).unwrap() == before, "{reason}: the disk was changed");
    };
    let path = unused_file(directory.path(), "open", &disk);
    let open = File::open(&path).unwrap();
    assert_rejected(&path, &disk, "in use by process");
    open.lock().unwrap();
    assert_rejected(&path, &disk, "locked");

    let foreign = std::fs::read(image(directory.path(), "crafted-base", 0)).unwrap();
    assert_rejected(&unused_file(directory.path(), "disk", &foreign), &foreign, "SPDK's format");
}

#[test]
fn a_repair_names_the_flag_that_it_needs_and_lists_the_damage_before_it_drops_it() {
    let directory = tempfile::tempdir().unwrap();
    let (mut disk, mut expected) = block_on(crashed_disk());
    let scan = Scan::read(&disk[..], None).unwrap();
    let second = Image::open(&disk[..], Mode::AsMarked).unwrap().find("second").unwrap().id;
    for page in [0, Blob::examine(&scan, second).extent_pages[0]] {
        scan.directory.offsets(page, &scan.geometry).unwrap().into_iter().for_each(|at| disk[at as usize + 100] ^= 1);
    }
    let path = unused_file(directory.path(), "disk", &disk);
    let refused = blob(&["repair", "--yes"], &path);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("with --uuid"), "{refused:?}");
    let uuid = Uuid::from_u128(1).to_string();
    let listed = json(&blob(&["repair", "--uuid", &uuid, "-o", "json"], &path));
    assert!(listed["damaged"][0]["name"] == "head" && listed["damaged"][1]["name"] == "second", "{listed}");
    assert!(std::fs::read(&path).unwrap() == disk);

    assert!(blob(&["repair", "--uuid", &uuid, "--yes"], &path).status.success());
    assert!(blob(&["check"], &path).status.success());
    expected.retain(|name, _| name == "first");
    assert!(lvols(&std::fs::read(&path).unwrap()) == expected);
}
