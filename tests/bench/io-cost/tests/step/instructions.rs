//! Compares the cost of one I/O with the baseline in `instructions.json`.
//!
//! Instructions are counted under valgrind on the release build of `io-cost`. Block copies and fills are excluded,
//! because their count depends on the CPU. A change of more than [`TOLERANCE_PERCENT`] in either direction requires
//! a new baseline: `make test TIER=simulation FILTER=instructions ADDAX_RECORD=1`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::{Deserialize, Serialize};

const TOLERANCE_PERCENT: f64 = 5.0;
const DEPTH: u64 = 32;
/// Most work per I/O of one of four reactors, relative to a single reactor.
const BUSIEST_PERCENT: u64 = 40;

/// The cost of one I/O.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Cost {
    /// Instructions of all engines and the in-memory network and disks, excluding block copies.
    instructions: u64,
    /// Receives and sends per 1000 I/Os.
    calls_per_1000: u64,
    /// Disk operations per 1000 I/Os.
    disk_ops_per_1000: u64,
    /// System calls that submit to io_uring, per 1000 I/Os.
    ring_submits_per_1000: u64,
}

fn release_binary() -> PathBuf {
    let step = Path::new(env!("CARGO_BIN_EXE_io-cost")).with_file_name("../release/io-cost");
    assert!(step.exists(), "{} is not built; run `make test TIER=simulation`", step.display());
    step
}

fn record_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/step/instructions.json")
}

/// The arguments of each case, which also name it in the baseline. Volumes have checksums and digests by default.
const CASES: [&str; 17] = [
    "--device null --op read",
    "--device null --op write",
    "--device malloc --op read",
    "--device malloc --op write",
    "--device volume1 --op read",
    "--device volume1 --op write",
    "--device volume1 --checksums false --op read",
    "--device volume1 --checksums false --op write",
    "--device volume3 --op read",
    "--device volume3 --op write",
    "--device volume3 --op first-write",
    "--device volume3 --checksums false --op read",
    "--device volume3 --checksums false --op write",
    "--device volume3 --checksums false --op first-write",
    "--device volume3 --reactors 2 --op read",
    "--device volume3 --reactors 2 --op write",
    "--device volume3 --reactors 2 --op first-write",
];

/// Returns the totals of one run, in the order of the fields of [`Cost`].
fn count(step: &Path, args: &str, batches: u64, out: &Path) -> [u64; 4] {
    let batches = batches.to_string();
    let run = Command::new("valgrind")
        .args(["--tool=callgrind", "--toggle-collect=*counted_step*"])
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(step)
        .args(args.split(' '))
        .args(["--batches", &batches])
        .output()
        .expect("cannot run valgrind, which this test needs; run `make setup`");
    let printed = String::from_utf8_lossy(&run.stdout).into_owned();
    assert!(run.status.success(), "{printed}{}", String::from_utf8_lossy(&run.stderr));
    let words: Vec<&str> = printed.split_whitespace().collect();
    let number = |name: &str| -> u64 {
        let at = words.iter().position(|w| *w == name).unwrap();
        words[at + 1].parse().unwrap()
    };
    let instructions = own_instructions(&std::fs::read_to_string(out).unwrap());
    [instructions, number("receives") + number("sends"), number("disk_ops"), number("ring_submits")]
}

/// Sums the self costs of a callgrind file over all functions that are not block copies.
fn own_instructions(profile: &str) -> u64 {
    let mut names: BTreeMap<&str, &str> = BTreeMap::new();
    let mut total = 0;
    let mut is_copy = false;
    let mut skip_call = false;
    for line in profile.lines() {
        if let Some(name) = line.strip_prefix("fn=") {
            let (id, text) = name.split_once(' ').unwrap_or((name, ""));
            if !text.is_empty() {
                names.insert(id, text);
            }
            let text = names.get(id).copied().unwrap_or("");
            is_copy = ["memcpy", "memmove", "memset"].iter().any(|part| text.contains(part));
        } else if let Some(name) = line.strip_prefix("cfn=") {
            if let Some((id, text)) = name.split_once(' ') {
                names.insert(id, text);
            }
        } else if line.starts_with("calls=") {
            // The next line has the callee's inclusive cost.
            skip_call = true;
        } else if line.starts_with(|c: char| c.is_ascii_digit() || c == '+' || c == '-' || c == '*') {
            if std::mem::take(&mut skip_call) || is_copy {
                continue;
            }
            let cost = line.split_whitespace().nth(1).and_then(|n| n.parse::<u64>().ok());
            total += cost.unwrap_or(0);
        }
    }
    total
}

fn measure(step: &Path, args: &str, dir: &Path) -> Cost {
    let out = dir.join("profile");
    let few = 10;
    let many = 60;
    let base = count(step, args, few, &out);
    let all = count(step, args, many, &out);
    let [instructions, calls_per_1000, disk_ops_per_1000, ring_submits_per_1000] =
        std::array::from_fn(|index| (all[index] - base[index]) * 1000 / ((many - few) * DEPTH));
    Cost { instructions: instructions / 1000, calls_per_1000, disk_ops_per_1000, ring_submits_per_1000 }
}

#[test]
#[ignore = "needs valgrind and a release build"]
fn an_io_costs_what_is_recorded() {
    let step = release_binary();
    let dir = tempfile::tempdir().unwrap();
    let measured: BTreeMap<String, Cost> =
        CASES.iter().map(|args| ((*args).to_owned(), measure(&step, args, dir.path()))).collect();
    for (name, cost) in &measured {
        println!("{name}: {cost:?}");
    }
    if std::env::var_os("ADDAX_RECORD").is_some() {
        let text = serde_json::to_string_pretty(&measured).unwrap() + "\n";
        return std::fs::write(record_path(), text).unwrap();
    }
    let record = std::fs::read_to_string(record_path()).unwrap();
    let recorded: BTreeMap<String, Cost> = serde_json::from_str(&record).unwrap();
    assert_eq!(recorded.keys().collect::<Vec<_>>(), measured.keys().collect::<Vec<_>>());
    for (name, now) in &measured {
        let then = recorded[name];
        let off = |a: u64, b: u64| (a as f64 - b as f64).abs() / b as f64 * 100.0;
        assert!(
            off(now.instructions, then.instructions) <= TOLERANCE_PERCENT,
            "{name}: {} instructions, {} are recorded (set ADDAX_RECORD=1 to record the new counts)",
            now.instructions,
            then.instructions
        );
        assert!(now.calls_per_1000 <= then.calls_per_1000, "{name}: {now:?}, recorded {then:?}");
        assert!(now.disk_ops_per_1000 <= then.disk_ops_per_1000, "{name}: {now:?}, recorded {then:?}");
        assert!(now.ring_submits_per_1000 <= then.ring_submits_per_1000, "{name}: {now:?}, recorded {then:?}");
    }
}

#[test]
#[ignore = "needs valgrind and a release build"]
fn four_reactors_divide_the_work_of_one() {
    let dir = tempfile::tempdir().unwrap();
    for op in ["read", "write"] {
        let work = |reactors: u32, only: u32| {
            let args = format!(
                "--device volume3 --op {op} --reactors {reactors} --volume-reactors {reactors} --only-reactor {only}"
            );
            measure(&release_binary(), &args, dir.path()).instructions
        };
        let alone = work(1, 1);
        let percent = [1, 2, 3, 4].map(|reactor| work(4, reactor) * 100 / alone);
        println!("{op}: each reactor executes {percent:?} % of the {alone} instructions of a single one");
        assert!(percent.iter().all(|percent| *percent <= BUSIEST_PERCENT), "{op}: {percent:?}");
    }
}

#[test]
#[ignore = "slow simulation"]
fn a_profile_is_summed_without_copies_and_calls() {
    let profile = "fn=(1) run\n16 5\n+1 7\ncfn=(2) memcpy_fast\ncalls=1 20\n18 100\nfn=(2)\n20 100\nfn=(1)\n* 3\n";
    assert_eq!(own_instructions(profile), 15);
}
