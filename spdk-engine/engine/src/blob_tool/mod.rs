//! `addax-engine blob`: offline inspection and repair of a blobstore on a device or in a file.
//!
//! `check` exits with 0 if the blobstore is consistent, 1 if it is not, and 2 if the image is unreadable or contains no
//! blobstore. The other commands exit with 0 or 2. Only `repair` writes. The results of the others are unreliable if an
//! engine has the blobstore open, because it can change while it is being read. Every command first waits for the
//! writes of an engine that has exited.

mod device;
mod repair;

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use blobstore_format::ReadAt;
use blobstore_format::check::check;
use blobstore_format::dump::dump;
use blobstore_format::read::beyond;
use clap::{Args, Subcommand, ValueEnum};
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use repair::Repair;

/// Exit code when inconsistencies were found.
const FINDINGS: u8 = 1;
/// Exit code when the command fails.
const FAILED: u8 = 2;

/// Blobstore commands.
#[derive(Subcommand, Debug)]
pub enum BlobTool {
    /// Report all inconsistencies. Exits with 0 if there are none, 1 if there are any, and 2 if the image cannot be
    /// read.
    #[command(after_help = "Example: addax-engine blob check /dev/sdb -o json")]
    Check(Input),
    /// Print the superblock, the allocation masks and all blobs. Exits with 0, or 2 if the image cannot be read.
    #[command(after_help = "Example: addax-engine blob dump disk.img")]
    Dump(Input),
    /// List the damaged blobs of an lvstore that does not open, and drop them. Release the disk from its node first. Exits
    /// with 0, or 2 if the lvstore cannot be repaired.
    #[command(after_help = "Example: addax-engine blob repair /dev/disk/by-id/nvme-SSD_S1 --yes")]
    Repair(Repair),
}

/// Blobstore location and output format.
#[derive(Args, Debug)]
pub struct Input {
    /// Device or file that contains the blobstore. It should not be in use.
    image: PathBuf,
    /// Offset of the blobstore in bytes. For a member of a raid1 array with a superblock, use its data_offset.
    #[arg(long, default_value_t = 0, value_name = "BYTES")]
    offset: u64,
    /// Output format.
    #[arg(short = 'o', long, default_value = "text")]
    output: Output,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Output {
    Text,
    Json,
}

/// Runs the tool.
pub fn run(tool: &BlobTool) -> ExitCode {
    let (BlobTool::Check(input) | BlobTool::Dump(input) | BlobTool::Repair(Repair { input, .. })) = tool;
    let done = match tool {
        BlobTool::Check(_) => run_check(input),
        BlobTool::Dump(_) => run_dump(input),
        BlobTool::Repair(repair) => {
            repair.run().and_then(|outcome| print(input.output, &outcome)).map(|()| ExitCode::SUCCESS)
        }
    };
    done.unwrap_or_else(|error| {
        eprintln!("addax-engine: {}: {error}", input.image.display());
        ExitCode::from(FAILED)
    })
}

fn run_check(input: &Input) -> Result<ExitCode, String> {
    let report = check(&Image::open(&input.image, input.offset)?).map_err(|e| e.to_string())?;
    print(input.output, &report)?;
    Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::from(FINDINGS) })
}

fn run_dump(input: &Input) -> Result<ExitCode, String> {
    let contents = dump(&Image::open(&input.image, input.offset)?).map_err(|e| e.to_string())?;
    print(input.output, &contents)?;
    Ok(ExitCode::SUCCESS)
}

fn print<T: serde::Serialize + std::fmt::Display>(output: Output, what: &T) -> Result<(), String> {
    let text = match output {
        Output::Text => what.to_string(),
        Output::Json => serde_json::to_string_pretty(what).map_err(|e| e.to_string())?,
    };
    writeln!(io::stdout().lock(), "{}", text.trim_end()).map_err(|e| format!("cannot write the result: {e}"))
}

/// The part of a device or file that begins at a given offset.
struct Image {
    file: File,
    start: u64,
    size: u64,
}

impl Image {
    fn open(path: &Path, start: u64) -> Result<Self, String> {
        device::wait_for_earlier_writes(path)?;
        Self::of(File::open(path).map_err(|e| e.to_string())?, start)
    }

    fn of(mut file: File, start: u64) -> Result<Self, String> {
        // File metadata reports a length of 0 for block devices, so seek to the end instead.
        let end = file.seek(SeekFrom::End(0)).map_err(|e| e.to_string())?;
        let size = end
            .checked_sub(start)
            .ok_or_else(|| format!("--offset {start} is beyond the end of the image ({end} bytes)"))?;
        Ok(Self { file, start, size })
    }
}

impl ReadAt for Image {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        if offset.checked_add(buf.len() as u64).is_none_or(|end| end > self.size) {
            return Err(beyond(offset, buf.len(), self.size));
        }
        self.file.read_exact_at(buf, self.start + offset)
    }

    fn next_data(&self, offset: u64) -> io::Result<Option<u64>> {
        if offset >= self.size {
            return Ok(None);
        }
        match i64::try_from(self.start + offset).map(|at| lseek(&self.file, at, Whence::SeekData)) {
            Ok(Ok(data)) => Ok(Some((data as u64).saturating_sub(self.start).max(offset)).filter(|at| *at < self.size)),
            Ok(Err(Errno::ENXIO)) => Ok(None),
            // Block devices and some file systems do not report holes, so assume that everything is data.
            _ => Ok(Some(offset)),
        }
    }
}
