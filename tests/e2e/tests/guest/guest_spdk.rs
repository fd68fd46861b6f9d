//! The guest scenarios against upstream SPDK, as the reference for the same scenarios on `addax-engine`.

use std::time::Duration;

use e2e::guest::scenario::{self, scenario_ext4, scenario_reconnect};
use e2e::guest::{Guest, HOST_ADDRESS};
use e2e::spdk::{self, SpdkTarget};

const NQN: &str = "nqn.2026-11.io.addax:volume:guest";

/// Duration of the outage: longer than the reconnect delay, and far shorter than the controller loss timeout.
const OUTAGE: Duration = Duration::from_secs(3);

#[test]
#[ignore = "needs SPDK_DIR"]
fn linux_uses_an_upstream_target_and_outlives_its_crash() {
    let tree = spdk::tree();
    let mut target = SpdkTarget::start(&tree, NQN, scenario::VOLUME_MIB_MIN).unwrap();
    let port = target.port();
    let guest = Guest::boot(scenario::config().unwrap()).unwrap();

    scenario_ext4(&guest, HOST_ADDRESS, port, NQN).unwrap();

    scenario_reconnect(&guest, HOST_ADDRESS, port, NQN, || {
        target.kill()?;
        std::thread::sleep(OUTAGE);
        target.restart()
    })
    .unwrap();
}
