//! One side of an A/B benchmark: a data plane with an exported, prefilled device.
//!
//! *States.* The process is frozen except while it is measured, so that it never takes CPU time from the other side.
//!
//! *Failures.* A failed setup terminates the data-plane process. The error names the RPC that failed.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use nvme_test_host::{Host, Names, Queue, WireError};
use nvme_wire::{IoCommand, Sgl};
use serde_json::{Value, json};

use super::generator::{Generator, Length};
use super::matrix::{Cell, Device};
use super::parse::Run;
use super::setup::{self, Call, Capabilities, HOST_NQN, NQN, Place};
use crate::plane::process::{DataPlane, Launch};

/// Which data plane.
#[derive(Debug, Clone)]
pub enum Side {
    /// Path of `addax-engine`.
    Addax(PathBuf),
    /// Path of a built SPDK tree.
    Spdk(PathBuf),
}

/// Memory configuration of a data plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Memory {
    /// The default, or the minimum that it needs to start.
    Least,
    /// Enough that no workload waits for buffers, in addition to the memory of the devices.
    Ample {
        /// Memory of devices, in MiB.
        device_mib: u64,
    },
}

/// Memory of the engine for I/O buffers, in MiB.
const ADDAX_MIB: u64 = 128;
/// Memory of upstream SPDK excluding devices, in MiB: its pools plus allocator overhead.
const SPDK_MIB: u64 = 512;
/// Size of the writes that fill a device, in bytes.
const FILL_BYTES: usize = 128 << 10;

impl Side {
    /// Name used in messages.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Addax(_) => "addax",
            Self::Spdk(_) => "spdk",
        }
    }

    fn launch(&self, directory: &Path, cpu: u32, memory: Memory) -> Launch {
        let (program, mib) = match (self, memory) {
            (Self::Addax(program), Memory::Least) => (program.clone(), None),
            (Self::Addax(program), Memory::Ample { .. }) => (program.clone(), Some(ADDAX_MIB)),
            (Self::Spdk(tree), Memory::Least) => (tree.join("build/bin/nvmf_tgt"), Some(SPDK_MIB)),
            // Add an eighth for allocator overhead.
            (Self::Spdk(tree), Memory::Ample { device_mib }) => {
                (tree.join("build/bin/nvmf_tgt"), Some(SPDK_MIB + device_mib + device_mib / 8))
            }
        };
        let mut args = ["-m", &format!("{:#x}", 1_u64 << cpu), "--no-huge"].map(str::to_owned).to_vec();
        args.extend(mib.into_iter().flat_map(|mib| ["-s".to_owned(), mib.to_string()]));
        Launch {
            program,
            args,
            socket: directory.join(format!("{}.sock", self.name())),
            log: directory.join(format!("{}.log", self.name())),
            cpu: Some(cpu),
        }
    }

    /// Starts the data plane.
    ///
    /// # Errors
    /// It fails to start or to respond.
    pub(crate) fn start(&self, directory: &Path, cpu: u32, memory: Memory) -> Result<DataPlane, String> {
        DataPlane::start(self.launch(directory, cpu, memory)).map_err(|e| e.to_string())
    }
}

/// Queries the version of a data plane.
///
/// # Errors
/// The RPC failed.
pub(crate) fn version(plane: &DataPlane) -> Result<String, String> {
    let answer = plane.call("spdk_get_version", &Value::Null).map_err(|e| e.to_string())?;
    Ok(answer["version"].as_str().unwrap_or("of unknown version").to_owned())
}

/// Executes RPCs in order.
///
/// # Errors
/// Returns the first error.
pub(crate) fn apply(plane: &DataPlane, calls: &[Call]) -> Result<(), String> {
    for Call { method, params } in calls {
        plane.call(method, params).map_err(|e| e.to_string())?;
    }
    Ok(())
}

/// Queries the capabilities of a data plane.
///
/// # Errors
/// The RPC failed.
pub(crate) fn abilities(plane: &DataPlane) -> Result<Capabilities, String> {
    let methods = plane.call("rpc_get_methods", &json!({})).map_err(|e| e.to_string())?;
    Ok(Capabilities::new(&methods))
}

/// A data plane ready to be measured; see the module.
#[derive(Debug)]
pub struct Subject {
    plane: DataPlane,
    device: Device,
    address: SocketAddr,
    has_snapshot: bool,
    version: String,
    substitute: Option<&'static str>,
}

/// Why a data plane could not be prepared.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PrepareError {
    /// The data plane does not support the device type.
    #[error("the device type is not supported")]
    Unable,
    /// The setup failed.
    #[error("{0}")]
    Failed(String),
}

impl From<String> for PrepareError {
    fn from(why: String) -> Self {
        Self::Failed(why)
    }
}

impl Subject {
    /// Starts a data plane with a device, in blocks of `lba` bytes, and freezes it.
    ///
    /// # Errors
    /// See [`PrepareError`].
    pub fn prepare(side: &Side, device: Device, lba: u32, directory: &Path, cpu: u32) -> Result<Self, PrepareError> {
        let plane = side.start(directory, cpu, Memory::Ample { device_mib: setup::memory_mib(device) })?;
        let able = abilities(&plane)?;
        if !able.can(device) {
            return Err(PrepareError::Unable);
        }
        let file = directory.join(format!("{}.disk", side.name()));
        if device == Device::Uring {
            make_file(&file).map_err(|e| format!("{}: {e}", file.display()))?;
        }
        let port = free_port()?;
        apply(&plane, &setup::build(device, lba, &able, Place { port, file: &file }))?;
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let version = version(&plane)?;
        let substitute = able.substitute(device);
        let contestant = Self { plane, device, address, has_snapshot: false, version, substitute };
        if setup::is_filled(device) && !device.first_writes() {
            contestant.fill(lba)?;
        }
        contestant.plane.freeze().map_err(|e| e.to_string())?;
        Ok(contestant)
    }

    /// The version that the data plane reports.
    #[must_use]
    pub fn version(&self) -> &str {
        &self.version
    }

    /// The substitute for the device type, if one is used.
    #[must_use]
    pub const fn substitute(&self) -> Option<&'static str> {
        self.substitute
    }

    /// Writes the whole device once. Memory that was never written is not allocated, so reads would all hit the shared
    /// zero page.
    fn fill(&self, lba: u32) -> Result<(), String> {
        fill(self.address, setup::bytes(self.device), lba).map(drop)
    }

    /// Resets a device that is used to measure first writes.
    fn renew(&mut self, lba: u32) -> Result<(), String> {
        let (before, after) = setup::renew(self.device, self.has_snapshot);
        if before.is_empty() {
            return Ok(());
        }
        apply(&self.plane, &before)?;
        if setup::is_filled(self.device) {
            self.fill(lba)?;
        }
        apply(&self.plane, &after)?;
        self.has_snapshot = !after.is_empty();
        Ok(())
    }

    /// Measures one run of a cell.
    ///
    /// # Errors
    /// The run failed or the data plane exited.
    pub(crate) fn measure(
        &mut self,
        cell: &Cell,
        generator: &Generator,
        seconds: u32,
        cpu: u32,
    ) -> Result<Run, String> {
        self.plane.thaw().map_err(|e| e.to_string())?;
        let run = self.run(cell, generator, seconds, cpu);
        if !self.plane.is_running() {
            return Err(format!("the data plane exited:\n{}", self.plane.log()));
        }
        self.plane.freeze().map_err(|e| e.to_string())?;
        run
    }

    /// Thaws the data plane while `job` runs. The job receives the address of the device and the RPC socket.
    ///
    /// # Errors
    /// The job failed or the process has exited.
    pub(crate) fn while_loaded<T>(
        &self,
        job: impl FnOnce(SocketAddr, &Path) -> Result<T, String>,
    ) -> Result<T, String> {
        self.plane.thaw().map_err(|e| e.to_string())?;
        let result = job(self.address, self.plane.socket());
        self.plane.freeze().map_err(|e| e.to_string())?;
        result
    }

    fn run(&mut self, cell: &Cell, generator: &Generator, seconds: u32, cpu: u32) -> Result<Run, String> {
        self.renew(cell.lba())?;
        let length =
            if self.device.first_writes() { Length::Ios(setup::FIRST_WRITES) } else { Length::Seconds(seconds) };
        generator.start(cell, self.address, length, cpu)?.finish()
    }
}

/// Connects a host with one I/O queue to the subsystem at `address`.
///
/// # Errors
/// The connection failed.
pub(crate) fn connect(address: SocketAddr) -> Result<(Host, Queue), WireError> {
    let host = Host::connect(address, Names::new(NQN, HOST_NQN), 0)?;
    let queue = host.io_queue(1, 32)?;
    Ok((host, queue))
}

/// Flushes the namespace at `address`.
///
/// # Errors
/// The connection or the flush failed.
pub(crate) fn flush(address: SocketAddr) -> Result<(), String> {
    let fail = |e: WireError| format!("cannot flush the device: {e}");
    let (_host, mut queue) = connect(address).map_err(fail)?;
    let (completion, _) = queue.execute(IoCommand::Flush.to_sqe(0, 1, Sgl::NONE), &[]).map_err(fail)?;
    let status = completion.status();
    if status.is_success() { Ok(()) } else { Err(fail(WireError::Refused { what: "Flush", status })) }
}

/// Writes the first `bytes` bytes of the namespace at `address`. The host stays connected until the result is dropped.
///
/// # Errors
/// The connection or a write failed.
pub(crate) fn fill(address: SocketAddr, bytes: u64, lba: u32) -> Result<(Host, Queue), String> {
    let fail = |e: WireError| format!("cannot fill the device: {e}");
    let (host, mut queue) = connect(address).map_err(fail)?;
    let mut data = vec![0; FILL_BYTES];
    crate::access::Rng::new(1).fill(&mut data);
    let blocks = (FILL_BYTES / lba as usize) as u32;
    for chunk in 0..bytes / FILL_BYTES as u64 {
        queue.write(chunk * u64::from(blocks), blocks, &data).map_err(fail)?;
    }
    Ok((host, queue))
}

/// Finds a free port on 127.0.0.1.
///
/// # Errors
/// No port is available.
pub(crate) fn free_port() -> Result<u16, String> {
    let bound = std::net::TcpListener::bind(("127.0.0.1", 0)).and_then(|listener| listener.local_addr());
    bound.map(|address| address.port()).map_err(|e| format!("no free port: {e}"))
}

/// Creates a fully allocated file, so that file system allocation is not part of the measurement.
fn make_file(path: &Path) -> std::io::Result<()> {
    use std::io::Write;
    let mut file = std::fs::File::create(path)?;
    let chunk = vec![0; 1 << 20];
    for _ in 0..setup::DEVICE_BYTES >> 20 {
        file.write_all(&chunk)?;
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_get_the_same_cpu_and_enough_memory() {
        let directory = Path::new("/somewhere");
        let ours = Side::Addax("/e".into()).launch(directory, 2, Memory::Ample { device_mib: 384 });
        let upstream = Side::Spdk("/s".into()).launch(directory, 2, Memory::Ample { device_mib: 384 });
        assert_eq!((ours.cpu, upstream.cpu), (Some(2), Some(2)));
        assert_eq!(ours.args[..3], upstream.args[..3]);
        assert_eq!(ours.args[1], "0x4");
        assert_eq!(upstream.program, Path::new("/s/build/bin/nvmf_tgt"));
        assert!(upstream.args[4].parse::<u64>().unwrap() >= 512 + 384);
        assert!(!Side::Addax("/e".into()).launch(directory, 2, Memory::Least).args.contains(&"-s".to_owned()));
    }
}
