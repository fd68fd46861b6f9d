//! The agent restarts the dedicated process of a volume when it freezes, and hosts see no error.

use std::fs;

use e2e::availability::hang::HungReactor;
use e2e::cluster::LocalCluster;
use e2e::objects::wait;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::Value;

/// Returns the only dedicated process of `node-1`.
fn dedicated_process(cluster: &LocalCluster) -> Pid {
    let port = fs::read_dir(cluster.dir().join("nodes/node-1/agent/isolated")).unwrap().next().unwrap().unwrap();
    let file: Value = serde_json::from_slice(&fs::read(port.path().join("data-plane.pid")).unwrap()).unwrap();
    Pid::from_raw(file["pid"].as_i64().unwrap().try_into().unwrap())
}

#[test]
#[ignore = "needs minutes of faults"]
fn a_dedicated_process_is_restarted_when_it_or_its_data_reactor_is_stopped() {
    let cluster = LocalCluster::up(3).unwrap();
    cluster.cli(&["volume", "create", "own", "--size", "16MiB", "--isolation", "volume"]).unwrap();
    let target = cluster.attach("own", "node-1", 60).unwrap();
    let log = cluster.dir().join("own.writes");
    for stops_whole_process in [true, false] {
        let load = target.keep_busy(&log).unwrap();
        let process = dedicated_process(&cluster);
        let epoch = cluster.epoch("own").unwrap();
        let _reactor = if stops_whole_process {
            LocalCluster::signal(&[process], Signal::SIGSTOP).unwrap();
            None
        } else {
            Some(HungReactor::stop(process).unwrap())
        };
        wait(|| dedicated_process(&cluster), |next| *next != process);
        wait(|| cluster.epoch("own").unwrap(), |next| *next > epoch);
        let longest = load.end().unwrap()["total"]["latency_us"]["max"].take();
        println!("whole process stopped: {stops_whole_process}; longest I/O: {longest} µs");
        target.check(&log, &[]).unwrap();
        cluster.wait_healthy("own", 3).unwrap();
    }
}
