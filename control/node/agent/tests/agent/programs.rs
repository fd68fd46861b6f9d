//! The binaries that these tests start.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// A binary of this workspace, in `$ADDAX_BIN_DIR`.
pub fn built(name: &str) -> PathBuf {
    let directory = std::env::var_os("ADDAX_BIN_DIR").expect("ADDAX_BIN_DIR is not set; run `make test TIER=cluster`");
    let path = PathBuf::from(directory).join(name);
    assert!(path.exists(), "{} is not built; run `make programs`", path.display());
    path
}

pub fn engine() -> PathBuf {
    built("addax-engine")
}

/// Writes to subsystem `nqn` for a second as `host`, with `depth` writes in flight. Returns whether the target allowed it.
pub async fn can_write(target: SocketAddr, nqn: &str, host: &str, depth: &str) -> bool {
    let mut command = tokio::process::Command::new(built("addax-perf"));
    command.args(["run", "--target", &target.to_string(), "--nqn", nqn, "--host-nqn", host, "--qd", depth]);
    command.args(["--rw", "randwrite", "--bs", "64k", "--time", "1s", "--no-pin", "--ctrl-loss-timeout", "5s"]);
    let output = tokio::time::timeout(Duration::from_secs(90), command.kill_on_drop(true).output());
    let output = output.await.unwrap().unwrap();
    // Exit code 3 means an I/O error or no connection.
    assert!(matches!(output.status.code(), Some(0 | 3)), "{output:?}");
    output.status.success()
}
