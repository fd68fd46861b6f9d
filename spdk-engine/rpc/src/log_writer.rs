//! The log output of the data plane and the daemons, which must keep running while the log's disk hangs (ADR 86).
//!
//! *Invariants.* A separate thread writes the records, in order. A caller waits for its record, so that a crash loses
//! none. Once such a wait has timed out, no caller waits until the thread has caught up.
//!
//! *Failures.* Records that do not fit into the queue, or cannot be written, are dropped.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

/// Maximum number of records that wait to be written.
const QUEUED_MAX: usize = 1024;
/// Maximum time for which a caller waits for its record.
const WAIT_MAX: Duration = Duration::from_millis(20);

/// A writer that treats each call of `write` as one record; cheap to clone.
#[derive(Clone, Debug)]
pub struct LogWriter {
    /// Each record has a sender that is dropped once the record is written.
    queue: SyncSender<(Vec<u8>, SyncSender<()>)>,
    is_behind: Arc<AtomicBool>,
}

impl LogWriter {
    /// Starts the thread that writes to `output`.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start(mut output: impl Write + Send + 'static) -> io::Result<Self> {
        let (queue, records) = sync_channel(QUEUED_MAX);
        let writer = Self { queue, is_behind: Arc::default() };
        let is_behind = writer.is_behind.clone();
        std::thread::Builder::new().name("log".to_owned()).spawn(move || {
            while let Ok(first) = records.recv() {
                for (record, _written) in std::iter::once(first).chain(records.try_iter()) {
                    let _ = output.write_all(&record);
                }
                is_behind.store(false, Ordering::Relaxed);
            }
        })?;
        Ok(writer)
    }
}

impl Write for LogWriter {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let (sender, written) = sync_channel(0);
        if self.queue.try_send((record.to_vec(), sender)).is_ok()
            && !self.is_behind.load(Ordering::Relaxed)
            && written.recv_timeout(WAIT_MAX) == Err(RecvTimeoutError::Timeout)
        {
            self.is_behind.store(true, Ordering::Relaxed);
        }
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocked_output_drops_records_instead_of_blocking_the_caller() -> io::Result<()> {
        let (reader, output) = io::pipe()?;
        let mut writer = LogWriter::start(output)?;
        let records: Vec<String> = (0..3 * QUEUED_MAX).map(|number| format!("{number:4095}\n")).collect();
        records.iter().try_for_each(|record| writer.write_all(record.as_bytes()))?;
        drop(writer);
        let written = io::read_to_string(reader)?;
        assert!(written.starts_with(&records[..QUEUED_MAX].concat()));
        assert!(written.lines().count() < records.len());
        Ok(())
    }
}
