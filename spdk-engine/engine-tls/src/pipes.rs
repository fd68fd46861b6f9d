//! What OpenSSL takes for its socket: one buffer of bytes that have arrived, and one of bytes that are to leave.

use std::io::{self, Read, Write};

use crate::Error;

/// Bytes that may arrive without any data in them: two records.
pub const QUIET_BYTES_MAX: usize = 33 << 10;

/// The wire's side of a handshake or a session.
#[derive(Debug, Default)]
pub struct Pipes {
    input: Vec<u8>,
    /// How far OpenSSL has read the input, and how far it is filled.
    read: usize,
    filled: usize,
    /// What was read stays, to be read again.
    pub(crate) keeps: bool,
    /// Bytes received since the last data.
    pub(crate) quiet: usize,
    output: Vec<u8>,
    sent: usize,
}

impl Pipes {
    /// Where to receive to, once all that was received before is used up; never empty.
    ///
    /// # Errors
    /// [`Error::TooLong`].
    pub fn room(&mut self) -> Result<&mut [u8], Error> {
        if self.is_dry() && !self.keeps {
            (self.read, self.filled) = (0, 0);
        }
        Some(&mut self.input[self.filled..])
            .filter(|room| !room.is_empty() && self.quiet < QUIET_BYTES_MAX)
            .ok_or(Error::TooLong)
    }

    /// So many bytes were put into [`Self::room`].
    pub fn received(&mut self, count: usize) {
        self.filled = (self.filled + count).min(self.input.len());
        self.quiet += count;
    }

    /// What is to be sent.
    #[must_use]
    pub fn output(&self) -> &[u8] {
        &self.output[self.sent..]
    }

    /// The first `count` bytes of [`Self::output`] were sent.
    pub fn sent(&mut self, count: usize) {
        self.sent += count;
        if self.sent >= self.output.len() {
            self.output.clear();
            self.sent = 0;
        }
    }

    pub(crate) fn is_dry(&self) -> bool {
        self.read == self.filled
    }

    pub(crate) fn grow(&mut self, bytes: usize) {
        self.input.resize(bytes.max(self.input.len()), 0);
    }

    /// The input that was kept, from its beginning.
    pub(crate) fn replay(&self) -> Self {
        Self { input: self.input.clone(), filled: self.filled, quiet: self.quiet, ..Self::default() }
    }
}

impl Read for Pipes {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.is_dry() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let count = (&self.input[self.read..self.filled]).read(into)?;
        self.read += count;
        Ok(count)
    }
}

impl Write for Pipes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
