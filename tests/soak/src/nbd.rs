//! An NBD client on a Unix socket, with simple replies and several requests in flight.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use crate::connection::{Command, Connection, Interruption, Reply, Request, SILENCE, Watchdog};
use crate::model::SECTOR;

/// The client flags for the fixed newstyle handshake without padding.
const CLIENT_FLAGS: u32 = 3;
const OPTION_EXPORT_NAME: u32 = 1;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const ENOSPC: u32 = 28;

pub struct Nbd {
    stream: UnixStream,
    sectors: usize,
}

impl Nbd {
    /// Connects to an export. The empty name selects the default export.
    pub fn connect(socket: &Path, export: &str, watchdog: Watchdog) -> Result<Self, Interruption> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(SILENCE))?;
        stream.set_write_timeout(Some(SILENCE))?;
        let mut nbd = Self { stream, sectors: 0 };
        let _greeting = nbd.receive::<18>(watchdog)?;
        let [flags, option, length] = [CLIENT_FLAGS, OPTION_EXPORT_NAME, export.len() as u32].map(u32::to_be_bytes);
        nbd.send(&[&flags[..], b"IHAVEOPT", &option, &length, export.as_bytes()].concat(), watchdog)?;
        nbd.sectors = u64::from_be_bytes(nbd.receive(watchdog)?) as usize / SECTOR;
        let _transmission_flags = nbd.receive::<2>(watchdog)?;
        Ok(nbd)
    }

    fn send(&mut self, bytes: &[u8], watchdog: Watchdog) -> Result<(), Interruption> {
        transfer(bytes.len(), |done| self.stream.write(&bytes[done..]), watchdog)
    }

    fn fill(&mut self, bytes: &mut [u8], watchdog: Watchdog) -> Result<(), Interruption> {
        transfer(bytes.len(), |done| self.stream.read(&mut bytes[done..]), watchdog)
    }

    fn receive<const N: usize>(&mut self, watchdog: Watchdog) -> Result<[u8; N], Interruption> {
        let mut bytes = [0; N];
        self.fill(&mut bytes, watchdog).map(|()| bytes)
    }
}

/// Repeats a socket call, which is given the number of bytes so far, until it has transferred `length` bytes.
fn transfer(
    length: usize,
    mut call: impl FnMut(usize) -> io::Result<usize>,
    watchdog: Watchdog,
) -> Result<(), Interruption> {
    let mut done = 0;
    while done < length {
        match call(done) {
            Ok(0) => return Err(Interruption::Lost("the NBD server has closed the connection".to_owned())),
            Ok(count) => done += count,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => watchdog()?,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn encode(cookie: usize, Request { command, sectors }: &Request) -> Vec<u8> {
    let (kind, flags, payload): (u16, u16, _) = match *command {
        Command::Read => (0, 0, Vec::new()),
        Command::Write { content, is_fua } => (1, is_fua.into(), content.bytes(sectors.clone())),
        Command::Flush => (3, 0, Vec::new()),
        Command::Trim => (4, 0, Vec::new()),
        Command::WriteZeroes => (6, 0, Vec::new()),
    };
    let [flags, kind] = [flags, kind].map(u16::to_be_bytes);
    let [cookie, offset] = [cookie, sectors.start * SECTOR].map(|number| (number as u64).to_be_bytes());
    let length = ((sectors.len() * SECTOR) as u32).to_be_bytes();
    [&REQUEST_MAGIC.to_be_bytes()[..], &flags, &kind, &cookie, &offset, &length, &payload].concat()
}

impl Connection for Nbd {
    fn sectors(&self) -> usize {
        self.sectors
    }

    fn exchange(
        &mut self,
        requests: &[Request],
        replies: &mut [Reply],
        watchdog: Watchdog,
    ) -> Result<(), Interruption> {
        // Reads come last, because the server may stop receiving while it cannot send their data.
        let mut ordered = Vec::from_iter(requests.iter().enumerate());
        ordered.sort_by_key(|(_, request)| request.command == Command::Read);
        self.send(
            &Vec::from_iter(ordered.into_iter().map(|(cookie, request)| encode(cookie, request))).concat(),
            watchdog,
        )?;
        for _ in requests {
            let _magic = self.receive::<4>(watchdog)?;
            let error = u32::from_be_bytes(self.receive(watchdog)?);
            let cookie = u64::from_be_bytes(self.receive(watchdog)?) as usize;
            let request = requests.get(cookie).ok_or_else(|| io::Error::other("the NBD reply matches no request"))?;
            replies[cookie] = match error {
                0 => {
                    let mut data =
                        vec![0; request.sectors.len() * SECTOR * usize::from(request.command == Command::Read)];
                    self.fill(&mut data, watchdog)?;
                    Reply::Done(data)
                }
                ENOSPC => Reply::NoSpace,
                _ => Reply::Failed(format!("NBD error {error}")),
            };
        }
        Ok(())
    }
}
