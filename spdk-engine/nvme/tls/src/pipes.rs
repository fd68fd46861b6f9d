//! The transport that OpenSSL uses instead of a socket: one input buffer and one output buffer.

use std::io::{self, Read, Write};

use crate::Error;

/// Maximum bytes that may arrive without application data: two records.
pub const QUIET_BYTES_MAX: usize = 33 << 10;

/// The network-side buffers of a handshake or session.
#[derive(Debug, Default)]
pub struct Pipes {
    input: Vec<u8>,
    /// How far OpenSSL has read the input, and how far it is filled.
    read: usize,
    filled: usize,
    /// Whether consumed input is kept for replay.
    pub(crate) keeps: bool,
    /// Bytes received since the last application data.
    pub(crate) quiet: usize,
    output: Vec<u8>,
    sent: usize,
}

impl Pipes {
    /// Returns the buffer for the next receive, which is never empty. Call it once all earlier input is consumed.
    ///
    /// # Errors
    /// [`Error::TooLong`].
    pub fn room(&mut self) -> Result<&mut [u8], Error> {
        if self.is_input_empty() && !self.keeps {
            self.read = 0;
            self.filled = 0;
        }
        Some(&mut self.input[self.filled..])
            .filter(|room| !room.is_empty() && self.quiet < QUIET_BYTES_MAX)
            .ok_or(Error::TooLong)
    }

    /// Records that `count` bytes were written to [`Self::room`].
    pub fn received(&mut self, count: usize) {
        self.filled = (self.filled + count).min(self.input.len());
        self.quiet += count;
    }

    /// The bytes to send.
    #[must_use]
    pub fn output(&self) -> &[u8] {
        &self.output[self.sent..]
    }

    /// Records that the first `count` bytes of [`Self::output`] were sent.
    pub fn sent(&mut self, count: usize) {
        self.sent += count;
        if self.sent >= self.output.len() {
            self.output.clear();
            self.sent = 0;
        }
    }

    pub(crate) fn is_input_empty(&self) -> bool {
        self.read == self.filled
    }

    pub(crate) fn grow(&mut self, bytes: usize) {
        self.input.resize(bytes.max(self.input.len()), 0);
    }

    /// A copy of the kept input, rewound to its start.
    pub(crate) fn replay(&self) -> Self {
        Self { input: self.input.clone(), filled: self.filled, quiet: self.quiet, ..Self::default() }
    }
}

impl Read for Pipes {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.is_input_empty() {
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
