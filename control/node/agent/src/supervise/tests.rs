#![allow(clippy::unwrap_used)]
use super::*;
use crate::testing::data_plane::{Fabric, FakePlane};
use std::path::Path;
use tokio::time::timeout;

/// Timeout for events that must happen.
const LONG: Duration = Duration::from_secs(30);

/// Connects to a fake data plane as the supervisor does.
pub(crate) async fn initialize(socket: &Path) -> Plane {
    let config = Supervision::new(None, Vec::new(), socket.to_owned(), socket.parent().unwrap().to_owned());
    let (status, _) = watch::channel(PlaneStatus::default());
    let supervisor = Supervisor { config, status, child: None, last: None, starts: 0, choice: ImageChoice::default() };
    let (client, process) = connect(socket).await.unwrap();
    supervisor.initialize(client, process).await.unwrap()
}

#[tokio::test]
async fn a_data_plane_gets_its_options_before_it_starts() {
    let dir = tempfile::tempdir().unwrap();
    let plane = FakePlane::serve(dir.path(), Fabric::default());
    plane.state.lock().unwrap().starting = true;
    initialize(&plane.socket).await;
    let state = plane.state.lock().unwrap();
    assert!(!state.starting);
    let calls = state.calls.iter().filter(|(method, _)| method.contains("_options") || method.contains("start_init"));
    let calls: Vec<String> = calls.map(|(method, params)| format!("{method} {params}")).collect();
    assert_eq!(calls, ["bdev_nvme_set_options {\"dhchap_dhgroups\":[\"null\"]}", "framework_start_init null"]);
}

#[tokio::test]
async fn spdk_tgt_is_rejected_before_it_is_initialized() {
    let error = check_program(Path::new("/opt/bin/spdk_tgt")).unwrap_err().to_string();
    assert!(error.contains("/opt/bin/spdk_tgt") && error.contains("--data-plane builtin"), "{error}");
    check_program(Path::new("/opt/bin/addax-spdk")).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let plane = FakePlane::serve(dir.path(), Fabric::default());
    plane.state.lock().unwrap().is_spdk = true;
    let shutdown = CancellationToken::new();
    let mut status = start(Supervision { program: None, ..supervision(dir.path()) }, shutdown.clone());
    let is_rejected = |status: &PlaneStatus| status.plane.is_none() && status.reason.contains("--data-plane builtin");
    timeout(LONG, status.wait_for(is_rejected)).await.unwrap().unwrap();
    shutdown.cancel();
    assert!(plane.state.lock().unwrap().calls.iter().all(|(method, _)| method == "rpc_get_methods"));
}

#[tokio::test]
async fn status_reports_whether_the_old_process_exited() {
    let dir = tempfile::tempdir().unwrap();
    let own = supervision(dir.path());
    let foreign = Supervision { program: None, ..supervision(dir.path()) };
    let (status, _) = watch::channel(PlaneStatus::default());
    let (mut child, process) = process::spawn(dir.path(), Path::new("/bin/sleep"), &["1000".to_owned()], true).unwrap();
    let of = |config: &Supervision, last| Supervisor {
        config: config.clone(),
        status: status.clone(),
        child: None,
        last,
        starts: 0,
        choice: ImageChoice::default(),
    };
    assert!(!of(&own, None).has_ended(), "the pid file names one that lives");
    assert!(!of(&own, Some(process)).has_ended() && !of(&foreign, Some(process)).has_ended());
    child.kill().await.unwrap();
    assert!(of(&own, None).has_ended() && of(&own, Some(process)).has_ended());
    assert!(of(&foreign, Some(process)).has_ended());
    assert!(!of(&foreign, None).has_ended(), "it was never seen");
    assert!(!PlaneStatus::default().ended, "nobody has looked yet");
}

/// Entry point of the data plane for the tests below: this test binary serves a fake data plane until it is killed.
#[test]
#[ignore = "child process of other tests"]
fn fake_plane_main() {
    let Ok(dir) = std::env::var("ADDAX_FAKE_PLANE_DIR") else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let _plane = FakePlane::serve(Path::new(&dir), Fabric::default());
        tokio::time::sleep(Duration::from_secs(120)).await;
    });
}

fn supervision(dir: &Path) -> Supervision {
    let exe = std::env::current_exe().unwrap();
    let script = format!(
        "ADDAX_FAKE_PLANE_DIR={} exec {} --exact supervise::tests::fake_plane_main --ignored",
        dir.display(),
        exe.display()
    );
    let args = vec!["-c".to_owned(), script];
    Supervision {
        ping_interval: Duration::from_millis(50),
        ping_deadline: Duration::from_millis(500),
        ping_misses: 2,
        pause_max: Duration::from_millis(200),
        ..Supervision::new(Some("/bin/sh".into()), args, dir.join("rpc.sock"), dir.to_owned())
    }
}

async fn up(status: &mut watch::Receiver<PlaneStatus>, not: &str) -> Arc<Plane> {
    let wait = status.wait_for(|s| s.plane.as_ref().is_some_and(|plane| plane.instance != not));
    let status = timeout(2 * LONG, wait).await.unwrap().unwrap();
    status.plane.clone().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_or_hung_data_plane_is_restarted_and_a_living_one_adopted() {
    let dir = tempfile::tempdir().unwrap();
    let shutdown = CancellationToken::new();
    let mut status = start(supervision(dir.path()), shutdown.clone());
    let first = up(&mut status, "").await;
    assert!(first.can(Capability::EngineImages));
    assert_eq!(status.borrow().restarts, 0);

    first.process.signal(Signal::SIGKILL);
    let second = up(&mut status, &first.instance).await;
    assert_ne!(second.process, first.process);
    assert_eq!(status.borrow().restarts, 1);
    assert!(first.client.is_closed());

    second.process.signal(Signal::SIGSTOP);
    let third = up(&mut status, &second.instance).await;
    assert!(!second.process.is_alive(), "the hung process was not ended");

    // The data plane outlives the agent, and the next agent adopts it.
    shutdown.cancel();
    let again = CancellationToken::new();
    let mut status = start(supervision(dir.path()), again.clone());
    let adopted = up(&mut status, "").await;
    assert_eq!((adopted.process, &adopted.instance), (third.process, &third.instance));
    assert_eq!(status.borrow().restarts, 0);
    again.cancel();
    assert!(stop_data_plane(dir.path(), Duration::from_secs(10)).await);
    assert!(!third.process.is_alive());
    assert!(stop_data_plane(dir.path(), Duration::from_secs(10)).await, "none is left to stop");
}

#[tokio::test]
async fn a_stopped_dedicated_process_is_restarted_without_the_full_number_of_missed_pings() {
    let dir = tempfile::tempdir().unwrap();
    let config = Supervision { ping_misses: 10_000, restarts_when_blocked: true, ..supervision(dir.path()) };
    let shutdown = CancellationToken::new();
    let mut status = start(config, shutdown.clone());
    let first = up(&mut status, "").await;
    first.process.signal(Signal::SIGSTOP);
    up(&mut status, &first.instance).await;
    assert!(!first.process.is_alive());
    shutdown.cancel();
    assert!(stop_data_plane(dir.path(), Duration::from_secs(10)).await);
}

#[tokio::test]
async fn failing_binary_is_retried_and_the_reason_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let missing = Supervision { program: Some("/no/such/engine".into()), ..supervision(dir.path()) };
    let shutdown = CancellationToken::new();
    let mut status = start(missing, shutdown.clone());
    for _ in 0..4 {
        timeout(LONG, status.changed()).await.unwrap().unwrap();
    }
    assert!(status.borrow().reason.contains("/no/such/engine"));
    shutdown.cancel();
    let failing =
        Supervision { args: vec!["-c".into(), "echo wrong option; exit 1".into()], ..supervision(dir.path()) };
    let shutdown = CancellationToken::new();
    let mut status = start(failing, shutdown.clone());
    let to_message = status.wait_for(|s| s.reason.contains("wrong option"));
    timeout(LONG, to_message).await.unwrap().unwrap();
    shutdown.cancel();
}

#[tokio::test]
async fn external_data_plane_is_used_but_never_started_or_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let config = Supervision { program: None, ..supervision(dir.path()) };
    let shutdown = CancellationToken::new();
    let mut status = start(config, shutdown.clone());
    let down = |status: &PlaneStatus| status.plane.is_none() && status.reason.contains("externally managed");
    timeout(LONG, status.wait_for(down)).await.unwrap().unwrap();
    let plane = FakePlane::serve(dir.path(), Fabric::default());
    timeout(LONG, status.wait_for(|status| status.plane.is_some())).await.unwrap().unwrap();
    assert!(process::read_pid_file(dir.path()).is_none());
    plane.kill();
    timeout(LONG, status.wait_for(|status| status.plane.is_none())).await.unwrap().unwrap();
    let _again = FakePlane::serve(dir.path(), Fabric::default());
    status.wait_for(|status| status.plane.is_some()).await.unwrap();
    shutdown.cancel();
}

#[tokio::test]
async fn an_image_of_version_0_1_fails_its_trial() {
    let dir = tempfile::tempdir().unwrap();
    let plane = FakePlane::serve(dir.path(), Fabric::default());
    let (status, _) = watch::channel(PlaneStatus::default());
    let config = Supervision { program: None, ..supervision(dir.path()) };
    let mut supervisor =
        Supervisor { config, status, child: None, last: None, starts: 0, choice: ImageChoice::default() };
    supervisor.choice.want("other");
    supervisor.bring_up().await.unwrap();
    plane.state.lock().unwrap().is_version_0_1 = true;
    assert!(matches!(supervisor.bring_up().await, Err(SuperviseError::VersionTooOld { .. })));
}

/// Writes of a process that is stuck in disk I/O may still land.
#[tokio::test]
async fn no_process_is_started_while_a_killed_one_is_alive() {
    let dir = tempfile::tempdir().unwrap();
    let mut stuck = std::process::Command::new("sleep").arg("600").spawn().unwrap();
    let process = ProcessId::of(i32::try_from(stuck.id()).unwrap()).unwrap();
    let (status, _) = watch::channel(PlaneStatus::default());
    let supervisor = Supervisor {
        config: supervision(dir.path()),
        status,
        child: None,
        last: Some(process),
        starts: 1,
        choice: ImageChoice::default(),
    };
    assert!(
        matches!(supervisor.check_previous_exited(), Err(SuperviseError::StillAlive { pid }) if pid == process.pid)
    );
    stuck.kill().unwrap();
    stuck.wait().unwrap();
    supervisor.check_previous_exited().unwrap();
}

#[tokio::test]
async fn only_a_lasting_failure_to_start_is_reported_as_one() {
    let dir = tempfile::tempdir().unwrap();
    let config = Supervision { program: None, ..supervision(dir.path()) };
    let shutdown = CancellationToken::new();
    let mut patient = start(Supervision { pause_max: 100 * LONG, ..config.clone() }, shutdown.clone());
    timeout(LONG, patient.changed()).await.unwrap().unwrap();
    assert!(!patient.borrow().cannot_start);
    shutdown.cancel();

    let shutdown = CancellationToken::new();
    let mut status = start(config, shutdown.clone());
    timeout(LONG, status.wait_for(|status| status.cannot_start)).await.unwrap().unwrap();
    let plane = FakePlane::serve(dir.path(), Fabric::default());
    up(&mut status, "").await;
    assert!(!status.borrow().cannot_start);
    plane.kill();
    timeout(LONG, status.wait_for(|status| status.plane.is_none() && !status.cannot_start)).await.unwrap().unwrap();
    shutdown.cancel();
}
