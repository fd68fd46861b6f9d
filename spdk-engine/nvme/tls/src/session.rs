//! A connection after its handshake. It encrypts data into records, and decrypts records into data.

use openssl::ssl::{ErrorCode, SslStream};

use crate::{Error, Pipes};

/// Bytes of data in a full record.
pub const RECORD_BYTES: usize = 16 << 10;
/// Bytes of one receive.
const INPUT_BYTES: usize = 68 << 10;

/// An established TLS session; see the module documentation.
#[derive(Debug)]
pub struct Session {
    ssl: SslStream<Pipes>,
    end: Option<Result<(), Error>>,
}

impl Session {
    pub(crate) fn new(mut ssl: SslStream<Pipes>) -> Self {
        ssl.get_mut().grow(INPUT_BYTES);
        ssl.get_mut().quiet = 0;
        Self { ssl, end: None }
    }

    /// The network-side buffers.
    pub fn pipes(&mut self) -> &mut Pipes {
        self.ssl.get_mut()
    }

    /// Decrypts received data into `into`. A short count means that the input is exhausted or the session has ended.
    pub fn open(&mut self, into: &mut [u8]) -> usize {
        let mut count = 0;
        while count < into.len()
            && self.end.is_none()
            && !(self.pipes().is_input_empty() && self.ssl.ssl().pending() == 0)
        {
            match self.ssl.ssl_read(&mut into[count..]) {
                Ok(more) => {
                    count += more;
                    self.pipes().quiet = 0;
                }
                Err(error) if error.code() == ErrorCode::WANT_READ => {}
                Err(error) if error.code() == ErrorCode::ZERO_RETURN => self.end = Some(Ok(())),
                Err(error) => self.end = Some(Err(error.into())),
            }
        }
        count
    }

    /// The reason that no more data will arrive, if any: a clean close by the peer, or an error.
    #[must_use]
    pub fn end(&self) -> Option<Result<(), Error>> {
        self.end.clone()
    }

    /// Encrypts all of `data` and appends it to the output.
    ///
    /// # Errors
    /// If the session has failed.
    pub fn seal(&mut self, data: &[u8]) -> Result<(), Error> {
        self.end().unwrap_or(Ok(()))?;
        self.ssl.ssl_write(data).map(drop).map_err(Error::from)
    }

    /// Appends a close notification to the output.
    pub fn close(&mut self) {
        if !matches!(self.end, Some(Err(_))) {
            // Best effort: the peer sees the end of the stream anyway.
            let _ = self.ssl.shutdown();
        }
    }
}
