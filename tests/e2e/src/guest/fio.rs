//! fio as a background load in the guest. It writes, flushes and verifies in rounds, and ends at the first error.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{Guest, Job, NO_SIGPIPE};

const TIMEOUT: Duration = Duration::from_secs(300);

/// The running load. The guest needs the tool `fio`, and can run one load at a time.
#[derive(Debug)]
pub struct Fio<'guest> {
    guest: &'guest Guest,
    job: Job<'guest>,
}

impl<'guest> Fio<'guest> {
    /// Starts the load on the first 8 MiB of a file or device.
    ///
    /// # Errors
    /// As [`Self::wait_for_round`].
    pub fn start(guest: &'guest Guest, path: &str) -> Result<Self> {
        guest.check("rm -rf /run/fio; mkdir /run/fio; touch /run/fio/rounds", TIMEOUT)?;
        // Each block holds its round and its offset, so that a lost write cannot pass as the data of an earlier round.
        // Two jobs at a time, out of step, keep I/O in flight while one of them restarts.
        let job = guest.spawn(&format!(
            r#"{NO_SIGPIPE}cd /run/fio; [ -e {path} ] || truncate -s 8M {path}
            rounds() {{
                round=0
                until [ -e stop ] || [ -e failed ]; do
                    round=$((round + 1))
                    fio --name=load --thread --filename={path} --offset=$1 --size=$2 --bs=$3 --rw=randwrite --direct=1 \
                        --ioengine=libaio --iodepth=8 --fsync=32 --verify=pattern --verify_fatal=1 \
                        --verify_pattern=$(printf 0x%08x $round)%o >log-$3 2>&1 || cp log-$3 failed
                    echo $3 >>rounds
                done
            }}
            rounds 0 1M 4k & rounds 1M 7M 128k; wait
            ! cat failed"#
        ))?;
        let fio = Self { guest, job };
        fio.wait_for_round().map(|()| fio)
    }

    /// Waits until a round that starts after this call has passed.
    ///
    /// # Errors
    /// fio has failed, or makes no progress.
    pub fn wait_for_round(&self) -> Result<()> {
        let script = "cd /run/fio; : >rounds
            until [ $(wc -l <rounds) -gt 2 ] || [ -e failed ]; do sleep 0.5; done; ! cat failed";
        self.guest.check(script, TIMEOUT).map(drop)
    }

    /// Stops the load after one more round, and checks that neither fio nor the kernel has seen an I/O error.
    ///
    /// # Errors
    /// An I/O has failed or returned wrong data.
    pub fn finish(self) -> Result<()> {
        self.wait_for_round()?;
        self.guest.check("touch /run/fio/stop", TIMEOUT)?;
        self.job.wait(TIMEOUT)?.success()?;
        super::scenario::no_io_errors(self.guest)
    }

    /// Waits until the load ends because its device is gone.
    ///
    /// # Errors
    /// The load continues.
    pub fn wait_for_failure(self) -> Result<()> {
        ensure!(self.job.wait(TIMEOUT)?.code != 0, "fio ended without an error");
        Ok(())
    }
}
