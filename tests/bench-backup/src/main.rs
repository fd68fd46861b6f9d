//! Compares Addax's backup store with Longhorn's library, and prints a report. `make bench-backup` runs it.
//!
//! Both implementations use the same lz4-compressed image, directory and cores. Every operation is a new process.
//! The implementations take turns, and the report shows medians. The source is in the page cache.
//!
//! Addax syncs every object, and Longhorn syncs none. The report therefore also shows how long the file system needs
//! afterwards to write what an operation left in the cache. Both sync a restored image.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use addax_backup_store::target::{Credentials, join_backup_url, split_backup_url};
use addax_backup_store::{BackupRequest, EncryptionKey, FileSource, Options, Source, Store, Transfer};
use async_trait::async_trait;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const BLOCK: u64 = 2 * MIB;
/// The number of allocated blocks of a sparse volume. An incremental backup changes every fourth one.
const SPARSE_BLOCKS: u64 = 64;
/// The time for which Longhorn sleeps when it takes a lock, in seconds.
const LONGHORN_LOCK_WAIT: f64 = 2.0;

/// Longhorn's wait cannot be disabled, so it is subtracted. Addax runs with and without it, and encrypts without it.
const CONTENDERS: [&str; 4] = ["longhorn", "addax", "addax-no-wait", "addax-encrypted"];

/// The elapsed seconds, the CPU seconds, the peak resident MiB, and the seconds of the following sync.
type Sample = [f64; 4];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let no_wait = Options { lock_settle: Duration::ZERO, ..Options::default() };
    let result = match &args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["measure", program, args @ ..] => measure(program, args),
        ["addax", args @ ..] => addax(Options::default(), false, args),
        ["addax-no-wait", args @ ..] => addax(no_wait, false, args),
        ["addax-encrypted", args @ ..] => addax(no_wait, true, args),
        [longhorn, directory, runs] => compare(longhorn, Path::new(directory), runs),
        _ => Err("usage: bench-backup LONGHORN_PROGRAM DIRECTORY RUNS".into()),
    };
    if let Err(error) = &result {
        eprintln!("bench-backup: {error}");
    }
    ExitCode::from(u8::from(result.is_err()))
}

/// Runs one child and prints its cost. This is a process of its own, because the kernel accumulates the children's peak.
fn measure(program: &str, args: &[&str]) -> Result {
    let start = Instant::now();
    if !Command::new(program).args(args).stdout(Stdio::null()).status()?.success() {
        return Err(format!("{program} {args:?} failed").into());
    }
    let elapsed = start.elapsed();
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let cpu = (usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6;
    nix::unistd::syncfs(File::open(".")?)?;
    let sync = start.elapsed() - elapsed;
    let sample: Sample = [elapsed.as_secs_f64(), cpu, usage.max_rss() as f64 / 1024.0, sync.as_secs_f64()];
    println!("{}", serde_json::to_string(&sample)?);
    Ok(())
}

/// An image file with a known difference from the previous snapshot.
struct Changed(FileSource, Vec<Range<u64>>);

#[async_trait]
impl Source for Changed {
    fn size(&self) -> u64 {
        self.0.size()
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        self.0.read(offset, buffer).await
    }

    async fn extents(&self, base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        if base.is_some() { Ok(Some(self.1.clone())) } else { self.0.extents(None).await }
    }
}

/// Runs one operation with the arguments of `tests/interop/longhorn`.
#[tokio::main]
async fn addax(options: Options, is_encrypted: bool, args: &[&str]) -> Result {
    let key: EncryptionKey = "5a".repeat(32).parse()?;
    let configure = |store: Store| if is_encrypted { store.with_key(key) } else { store };
    let open = |url| Store::open(url, &Credentials::new()).map(|store| configure(store.with_options(options)));
    match args {
        ["backup", url, volume, name, image, increment @ ..] => {
            let mut changed = Vec::new();
            for range in increment.iter().skip(1) {
                let (offset, length) = range.split_once(':').ok_or("a range must be OFFSET:LENGTH")?;
                let offset: u64 = offset.parse()?;
                changed.push(offset..offset + length.parse::<u64>()?);
            }
            let request = BackupRequest::new(*volume, *name, format!("snapshot-{name}"));
            let source = Changed(FileSource::open(Path::new(image))?, changed);
            open(url)?.backup(&request, &source, &Transfer::default()).await?;
        }
        ["restore", url, image] => {
            let url = split_backup_url(url)?;
            let store = open(&url.target)?;
            let backup = store.image(&url.volume, &url.backup).await?;
            store.export(&backup, None, Path::new(image), false, &Transfer::default()).await?;
        }
        _ => return Err(format!("invalid arguments {args:?}").into()),
    }
    Ok(())
}

/// Writes a block in which every 4 KiB page is half noise and half one repeated byte.
fn write_block(image: &File, offset: u64, seed: u64) -> io::Result<()> {
    let mut block = vec![b'x'; BLOCK as usize];
    let mut random = fastrand::Rng::with_seed(offset + seed);
    block.chunks_mut(4096).for_each(|page| random.fill(&mut page[..2048]));
    image.write_all_at(&block, offset)
}

struct Bench {
    longhorn: PathBuf,
    directory: PathBuf,
    /// The samples of each operation and contender.
    samples: BTreeMap<(String, &'static str), Vec<Sample>>,
}

impl Bench {
    fn run(&self, contender: &str, args: &[&str]) -> Result<Sample> {
        nix::unistd::syncfs(File::open(&self.directory)?)?;
        let this = std::env::current_exe()?;
        let mut command = Command::new(&this);
        command.current_dir(&self.directory).stderr(Stdio::inherit()).arg("measure");
        match contender {
            "longhorn" => command.arg(&self.longhorn),
            _ => command.arg(&this).arg(contender),
        };
        let output = command.args(args).output()?;
        Ok(serde_json::from_slice(&output.stdout).map_err(|_| format!("{contender} failed"))?)
    }

    fn record(&mut self, operation: &str, contender: &'static str, args: &[&str]) -> Result {
        let sample = self.run(contender, args)?;
        eprintln!("{operation}, {contender}: {:.2} s", sample[0]);
        self.samples.entry((operation.into(), contender)).or_default().push(sample);
        Ok(())
    }

    /// Creates an empty store and returns its URL.
    fn store(&self, name: &str) -> Result<String> {
        let path = self.directory.join(name);
        if path.exists() {
            fs::remove_dir_all(&path)?;
        }
        fs::create_dir(&path)?;
        Ok(format!("vfs://{}", path.display()))
    }

    fn full(&mut self, runs: usize) -> Result {
        let image = File::create(self.directory.join("image"))?;
        (0..GIB / BLOCK).try_for_each(|index| write_block(&image, index * BLOCK, 0))?;
        for contender in (0..runs).flat_map(turns) {
            let url = self.store("store")?;
            self.record("Backup, 1 GiB", contender, &["backup", &url, "data", "b0", "image"])?;
            self.record("Restore, 1 GiB", contender, &["restore", &join_backup_url(&url, "data", "b0"), "restored"])?;
            if !Command::new("cmp").args(["image", "restored"]).current_dir(&self.directory).status()?.success() {
                return Err(format!("{contender} restored other data").into());
            }
            fs::remove_file(self.directory.join("restored"))?;
        }
        Ok(())
    }

    fn incremental(&mut self, runs: usize, size: u64) -> Result {
        let image = File::create(self.directory.join("image"))?;
        image.set_len(size)?;
        let offsets = (0..SPARSE_BLOCKS).map(|index| index * (size / SPARSE_BLOCKS));
        offsets.clone().try_for_each(|offset| write_block(&image, offset, 0))?;
        let mut urls = BTreeMap::new();
        for contender in CONTENDERS {
            let url = self.store(contender)?;
            self.run(contender, &["backup", &url, "data", "b0", "image"])?;
            urls.insert(contender, url);
        }
        let changed = offsets.step_by(4);
        let ranges: Vec<_> = changed.clone().map(|offset| format!("{offset}:{BLOCK}")).collect();
        let operation = format!("Increment of {} MiB, {:4} GiB", ranges.len() as u64 * BLOCK / MIB, size / GIB);
        for run in 1..=runs {
            changed.clone().try_for_each(|offset| write_block(&image, offset, run as u64))?;
            let name = format!("b{run}");
            let base = format!("snapshot-b{}", run - 1);
            for contender in turns(run) {
                let mut args = vec!["backup", &urls[contender], "data", &name, "image", &base];
                args.extend(ranges.iter().map(String::as_str));
                self.record(&operation, contender, &args)?;
            }
        }
        Ok(())
    }

    fn report(&self) {
        let median = |operation: &str, contender, column: usize| {
            let samples = &self.samples[&(operation.to_owned(), contender)];
            let mut values: Vec<f64> = samples.iter().map(|sample| sample[column]).collect();
            values.sort_by(f64::total_cmp);
            values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
        };
        println!(
            "| Operation | Implementation | Time (s) | Without lock wait (s) | CPU (s) | Peak RSS (MiB) | Sync afterwards (s) |"
        );
        println!("|---|---|---|---|---|---|---|");
        for (operation, contender) in self.samples.keys() {
            let [time, cpu, memory, sync] = [0, 1, 2, 3].map(|column| median(operation, contender, column));
            let (name, net) = match *contender {
                "longhorn" => ("Longhorn", time - LONGHORN_LOCK_WAIT),
                "addax" => ("Addax", median(operation, "addax-no-wait", 0)),
                "addax-encrypted" => ("Addax, encrypted, no lock wait", time),
                _ => continue,
            };
            println!("| {operation} | {name} | {time:.2} | {net:.2} | {cpu:.2} | {memory:.0} | {sync:.2} |");
        }
    }
}

/// The order of the contenders in a run. It rotates, so that none always follows the same one.
fn turns(run: usize) -> impl Iterator<Item = &'static str> {
    CONTENDERS.into_iter().cycle().skip(run).take(CONTENDERS.len())
}

fn compare(longhorn: &str, parent: &Path, runs: &str) -> Result {
    let runs = runs.parse().ok().filter(|runs| *runs > 0).ok_or(format!("RUNS is {runs:?}, but must be at least 1"))?;
    let directory = parent.canonicalize()?.join(format!("bench-backup-{}", std::process::id()));
    let mut bench = Bench { longhorn: fs::canonicalize(longhorn)?, directory, samples: BTreeMap::new() };
    fs::create_dir(&bench.directory)?;
    let result = bench.full(runs);
    let result = result.and_then(|()| [1, 64, 1024].iter().try_for_each(|size| bench.incremental(runs, size * GIB)));
    fs::remove_dir_all(&bench.directory)?;
    result?;
    println!("Medians of {runs} runs on {} cores:\n", std::thread::available_parallelism()?);
    bench.report();
    Ok(())
}
