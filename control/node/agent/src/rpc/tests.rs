#![allow(clippy::unwrap_used)]
use super::*;

async fn serve(stream: UnixStream, order: fn(Vec<Value>) -> Vec<Value>, batch: usize) {
    let (mut read, mut write) = stream.into_split();
    let mut framer = Framer::new();
    let mut waiting = Vec::new();
    let mut chunk = [0_u8; 512];
    loop {
        let count = read.read(&mut chunk).await.unwrap_or(0);
        if count == 0 {
            return;
        }
        framer.push(&chunk[..count]);
        while let Some(request) = framer.next_value().unwrap() {
            waiting.push(request);
        }
        if waiting.len() >= batch {
            for answer in order(std::mem::take(&mut waiting)) {
                write.write_all(answer.to_string().as_bytes()).await.unwrap();
            }
        }
    }
}

fn echo(request: &Value) -> Value {
    json!({"jsonrpc": "2.0", "id": request["id"], "result": request["params"]})
}

#[tokio::test]
async fn out_of_order_responses_reach_their_callers() {
    let (near, far) = UnixStream::pair().unwrap();
    tokio::spawn(serve(far, |requests| requests.iter().rev().map(echo).collect(), 5));
    let client = Client::over(near);
    let calls = (0..5).map(|n| client.call("echo", json!({"n": n}), CALL_DEADLINE));
    let results = futures::future::join_all(calls).await;
    for (n, result) in results.into_iter().enumerate() {
        assert_eq!(result.unwrap(), json!({"n": n}));
    }
    assert!(lock(&client.waiters).is_empty());
}

#[tokio::test]
async fn errors_keep_code_and_message() {
    let (near, far) = UnixStream::pair().unwrap();
    let refuse = |requests: Vec<Value>| {
        requests
            .iter()
            .map(|r| json!({"jsonrpc": "2.0", "id": r["id"], "error": {"code": -19, "message": "No such device"}}))
            .collect()
    };
    tokio::spawn(serve(far, refuse, 1));
    let error = Client::over(near).call("bdev_get_bdevs", Value::Null, CALL_DEADLINE).await.unwrap_err();
    assert_eq!(error.code(), Some(-19));
    assert!(error.is_not_found());
    assert_eq!(error.to_string(), "bdev_get_bdevs: No such device (code -19)");
}

#[tokio::test(start_paused = true)]
async fn a_silent_data_plane_is_a_timeout_and_leaves_nothing_behind() {
    let (near, _far) = UnixStream::pair().unwrap();
    let client = Client::over(near);
    let error = client.call("spdk_get_version", Value::Null, CALL_DEADLINE).await.unwrap_err();
    assert!(matches!(error, RpcError::Timeout { .. }));
    assert!(lock(&client.waiters).is_empty());
}

#[tokio::test]
async fn a_lost_connection_ends_calls_in_flight_and_later_ones() {
    let (near, far) = UnixStream::pair().unwrap();
    let client = Client::over(near);
    let call = client.call("slow", Value::Null, CALL_DEADLINE);
    let (result, ()) = tokio::join!(call, async move { drop(far) });
    assert!(matches!(result, Err(RpcError::Disconnected { .. })));
    client.closed().await;
    let later = client.call("later", Value::Null, CALL_DEADLINE).await;
    assert!(matches!(later, Err(RpcError::Disconnected { .. })));
}

#[tokio::test]
async fn null_params_are_left_out() {
    let sent: Value = serde_json::from_slice(&request(3, "m", Value::Null)).unwrap();
    assert!(sent.get("params").is_none());
    assert_eq!(sent["id"], 3);
}

fn rejection(method: &str, code: i64, message: &str) -> RpcError {
    RpcError::Method { method: method.to_owned(), code, message: message.to_owned() }
}

#[test]
fn addax_methods_are_classified_by_code_alone() {
    let failed = |code, message: &str| rejection("addax_lvol_rebase", code, message);
    assert!(failed(code::BUSY, "any text").is_busy());
    assert!(failed(code::EXISTS, "any text").is_already_exists());
    assert!(failed(code::NO_SPACE, "any text").is_out_of_space());
    assert!(failed(code::NO_DEVICE, "any text").is_not_found());
    assert!(!failed(code::BUSY, "the snapshot does not exist").is_not_found());
    for (message, _) in LVOL_MESSAGES {
        assert_eq!(failed(code::INVALID_PARAMS, message).reason(), Some(code::INVALID_PARAMS));
    }
}

#[test]
fn lvol_methods_are_classified_by_code_and_then_by_the_whole_message() {
    assert!(rejection("bdev_lvol_clone", code::INVALID_PARAMS, "Device or resource busy").is_busy());
    assert!(rejection("bdev_lvol_create", code::EXISTS, "File exists").is_already_exists());
    assert!(rejection("bdev_lvol_snapshot", code::INVALID_PARAMS, "File exists").is_already_exists());
    assert!(rejection("bdev_lvol_grow_lvstore", code::INVALID_PARAMS, "No space left on device").is_out_of_space());
    assert!(rejection("bdev_lvol_delete", code::NO_DEVICE, "No such device").is_not_found());
    assert!(rejection("bdev_lvol_delete", code::INTERNAL, "No such device").is_not_found());
    assert!(rejection("bdev_lvol_delete", code::INTERNAL, "No such file or directory").is_not_found());
    assert!(!rejection("bdev_lvol_delete", code::INTERNAL, "No such process").is_not_found());
    assert!(!rejection("bdev_lvol_delete", code::BUSY, "No such device").is_not_found());
}

#[test]
fn a_missing_subsystem_is_recognized_by_its_nqn() {
    let failed = |message: &str| rejection("nvmf_delete_subsystem", code::INVALID_PARAMS, message);
    assert!(failed("Subsystem with NQN 'nqn.a' not found").is_missing_subsystem("nqn.a"));
    assert!(!failed("Subsystem with NQN 'nqn.b' not found").is_missing_subsystem("nqn.a"));
    assert!(!failed("NVMf target 't' not found").is_missing_subsystem("nqn.a"));
}

#[tokio::test]
async fn a_deletion_fails_if_its_method_does_not_exist() {
    let (near, far) = UnixStream::pair().unwrap();
    let reject = |requests: Vec<Value>| {
        let error = json!({"code": code::METHOD_NOT_FOUND, "message": "Method not found"});
        requests.iter().map(|request| json!({"id": request["id"], "error": error})).collect()
    };
    tokio::spawn(serve(far, reject, 1));
    let client = Client::over(near);
    for result in [
        client.bdev_lvol_delete("lvs/v").await,
        client.addax_mirror_delete("m").await,
        client.nvmf_delete_subsystem("nqn.a").await,
        client.bdev_nvme_detach_controller("c").await,
    ] {
        assert_eq!(result.unwrap_err().code(), Some(code::METHOD_NOT_FOUND));
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_call_times_out_only_when_its_disk_stops_making_progress() {
    for advances_until in [1000, 30] {
        // The test takes the place of the socket, because paused time does not wait for real I/O.
        let (near, _far) = UnixStream::pair().unwrap();
        let (requests, mut queue) = mpsc::channel::<Vec<u8>>(1);
        let socket = Client::over(near);
        let client = Client { requests, ..socket.clone() };
        let waiters = client.waiters.clone();
        tokio::spawn(async move {
            queue.recv().await;
            let answer = |id, value| lock(&waiters).remove(&id).unwrap().send(Ok(value)).unwrap();
            for id in 2..100_u64 {
                queue.recv().await?;
                answer(id, json!({"requests": id.min(advances_until)}));
            }
            answer(1, json!(true));
            queue.recv().await
        });
        let result = client.bdev_lvol_delete("lvs/large").await;
        assert_eq!(matches!(result, Err(RpcError::Timeout { .. })), advances_until < 100, "{result:?}");
        assert!(client.ids.load(Ordering::Relaxed) > 30);
    }
}
