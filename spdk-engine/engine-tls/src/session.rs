//! A connection after its handshake: data in, records out; records in, data out.

use openssl::ssl::{ErrorCode, SslStream};

use crate::{Error, Pipes};

/// Bytes of data in a full record.
pub const RECORD_BYTES: usize = 16 << 10;
/// Bytes of one receive.
const INPUT_BYTES: usize = 68 << 10;

/// See the module.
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

    /// The wire's side.
    pub fn pipes(&mut self) -> &mut Pipes {
        self.ssl.get_mut()
    }

    /// Takes data out of what was received. Less than `into` holds means that all is used up, or that the session has ended.
    pub fn open(&mut self, into: &mut [u8]) -> usize {
        let mut count = 0;
        while count < into.len() && self.end.is_none() && !(self.pipes().is_dry() && self.ssl.ssl().pending() == 0) {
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

    /// Why no more data comes, if so: the peer has said that it is done, or an error.
    #[must_use]
    pub fn end(&self) -> Option<Result<(), Error>> {
        self.end.clone()
    }

    /// Adds all of `data` to the output.
    ///
    /// # Errors
    /// When the session has failed.
    pub fn seal(&mut self, data: &[u8]) -> Result<(), Error> {
        self.end().unwrap_or(Ok(()))?;
        self.ssl.ssl_write(data).map(drop).map_err(Error::from)
    }

    /// Adds to the output that this end is done.
    pub fn close(&mut self) {
        if !matches!(self.end, Some(Err(_))) {
            // A courtesy: the peer sees the end of the stream anyway.
            let _ = self.ssl.shutdown();
        }
    }
}
