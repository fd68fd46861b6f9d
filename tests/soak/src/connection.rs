//! A host's connection to a block device, whatever its protocol.
//!
//! *Failures.* A connection never times out by itself, because a host that abandons a write does not know when that write
//! ends. It calls a [`Watchdog`] while the server is silent, and is unusable after any [`Interruption`].

use std::ops::Range;
use std::time::Duration;

use crate::model::{BLOCK, Content, Found, MIB};
use crate::run::Failure;

/// The interval at which a silent connection calls its watchdog.
pub const SILENCE: Duration = Duration::from_secs(2);
/// The sectors that one NVMe command can transfer.
pub const TRANSFER_MAX: usize = 256;
/// The number of unreadable blocks in one read above which the server is assumed to be stopping.
const UNREADABLE_MAX: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    Read,
    Write { content: Content, is_fua: bool },
    Trim,
    WriteZeroes,
    Flush,
}

#[derive(Debug, Clone)]
pub struct Request {
    pub command: Command,
    pub sectors: Range<usize>,
}

impl Request {
    pub const FLUSH: Self = Self { command: Command::Flush, sectors: 0..0 };
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// There is no response, or one after which a host retries the command.
    Missing,
    /// The command has succeeded, and a read has returned this data.
    Done(Vec<u8>),
    NoSpace,
    /// The command has failed with an error that an application would see.
    Failed(String),
}

/// The reason why a connection is abandoned.
#[derive(Debug, thiserror::Error)]
pub enum Interruption {
    /// A new connection may succeed.
    #[error("{0}")]
    Lost(String),
    #[error(transparent)]
    Fatal(#[from] Failure),
}

impl From<std::io::Error> for Interruption {
    fn from(error: std::io::Error) -> Self {
        Self::Lost(error.to_string())
    }
}

/// Decides whether a connection keeps waiting for a silent server.
pub type Watchdog<'a> = &'a dyn Fn() -> Result<(), Interruption>;

pub trait Connection: Send {
    /// Returns the size of the device when the connection was opened.
    fn sectors(&self) -> usize;

    /// Sends all requests, and then stores each response that arrives in the slot of its request.
    fn exchange(&mut self, requests: &[Request], replies: &mut [Reply], watchdog: Watchdog)
    -> Result<(), Interruption>;

    /// Executes one request, whose reply is not [`Reply::Missing`].
    fn execute(&mut self, request: Request, watchdog: Watchdog) -> Result<Reply, Interruption> {
        let mut replies = [Reply::Missing];
        self.exchange(&[request], &mut replies, watchdog)?;
        match replies {
            [Reply::Missing] => Err(Interruption::Lost("the path is inaccessible".to_owned())),
            [reply] => Ok(reply),
        }
    }

    /// Reads sectors. A block that fails three times is reported as unreadable.
    fn read(&mut self, sectors: Range<usize>, watchdog: Watchdog) -> Result<Vec<Found>, Interruption> {
        let mut found = Vec::with_capacity(sectors.len());
        let mut unreadable = 0;
        for first in sectors.clone().step_by(MIB) {
            let end = sectors.end.min(first + MIB);
            let requests = Vec::from_iter(reads(first..end, TRANSFER_MAX));
            let mut replies = vec![Reply::Missing; requests.len()];
            self.exchange(&requests, &mut replies, watchdog)?;
            for (request, reply) in requests.into_iter().zip(replies) {
                if let Reply::Done(data) = reply {
                    found.extend(Found::decode(request.sectors.start, &data));
                    continue;
                }
                for block in reads(request.sectors, BLOCK) {
                    let data = self.read_block(&block, watchdog)?;
                    unreadable += usize::from(data.contains(&Found::Unreadable));
                    if unreadable > UNREADABLE_MAX {
                        return Err(Interruption::Lost(format!("more than {UNREADABLE_MAX} blocks are unreadable")));
                    }
                    found.extend(data);
                }
            }
        }
        Ok(found)
    }

    fn read_block(&mut self, request: &Request, watchdog: Watchdog) -> Result<Vec<Found>, Interruption> {
        for pause in [0, 200, 500] {
            std::thread::sleep(Duration::from_millis(pause));
            if let Reply::Done(data) = self.execute(request.clone(), watchdog)? {
                return Ok(Found::decode(request.sectors.start, &data));
            }
        }
        Ok(vec![Found::Unreadable; request.sectors.len()])
    }
}

/// Splits a read at the multiples of `unit`.
fn reads(sectors: Range<usize>, unit: usize) -> impl Iterator<Item = Request> {
    (sectors.start / unit..sectors.end.div_ceil(unit)).map(move |index| Request {
        command: Command::Read,
        sectors: sectors.start.max(index * unit)..sectors.end.min((index + 1) * unit),
    })
}
