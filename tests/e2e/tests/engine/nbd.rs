//! The NBD server with real clients (fio, qemu-img, libnbd) and with hostile ones.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use e2e::cluster::LocalCluster;
use e2e::engine::Engine;
use e2e::helm::ROOT;
use e2e::programs::program;
use e2e::spdk::free_port;
use serde_json::{Value, json};

const MIB: u32 = 1 << 20;

/// An engine that exports a thin volume of 64 MiB, and its address.
fn served() -> (Engine, String) {
    let engine = Engine::start(&["-m", "0x1"]).unwrap();
    engine.thin_volume(64).unwrap();
    let address = format!("127.0.0.1:{}", free_port().unwrap());
    engine.rpc("addax_nbd_add_export", json!({"address": address, "bdev_name": "s/v"})).unwrap();
    (engine, address)
}

fn shell(engine: &Engine, script: &str) -> String {
    let done =
        Command::new("timeout").args(["300", "sh", "-exc", script]).current_dir(engine.directory()).output().unwrap();
    assert!(done.status.success(), "{done:?}\n{}", engine.log());
    String::from_utf8(done.stdout).unwrap()
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn an_image_moves_in_as_the_guide_says() {
    let cluster = LocalCluster::up(3).unwrap();
    let script = format!(
        "qemu-img create -f qcow2 disk.qcow2 90M; qemu-io -c 'write -P 7 80M 3M' disk.qcow2; PATH=$PROGRAMS:$PATH
        {ROOT}/tests/support/scripts/follow.sh {ROOT}/docs/tasks/import-a-disk.md 'Copy an image offline'"
    );
    let mut shell = Command::new("timeout");
    shell.args(["300", "sh", "-ec", &script]).current_dir(cluster.dir()).env("ADDAX_DIR", cluster.dir());
    let done = shell.env("PROGRAMS", program("addax").unwrap().with_file_name("")).output().unwrap();
    assert!(done.status.success(), "{done:?}");
    assert_eq!(cluster.volume("imported").unwrap()["spec"]["sectorSize"], 512);
    let copies = cluster.images("imported", &[]).unwrap();
    assert_eq!(copies.len(), 3);
    for (_, copy) in copies {
        assert!(copy[80 << 20..83 << 20] == vec![7; 3 << 20]);
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn images_come_back_equal_and_holes_are_told() {
    let (engine, address) = served();
    let view =
        json!({"address": engine.directory().join("socket"), "name": "view", "bdev_name": "s/v", "read_only": true});
    engine.rpc("addax_nbd_add_export", view).unwrap();
    let script = format!(
        "uri=nbd://{address} view='nbd+unix:///view?socket=socket'
        dd if=/dev/urandom of=image bs=1M seek=8 count=40; truncate -s 64M image
        qemu-img convert -n -f raw -O raw image $uri
        qemu-img convert -f raw -O raw $uri back; cmp image back
        nbdcopy --connections=4 --request-size=33554432 --queue-size=67108864 $view copy; cmp image copy
        nbdinfo --is read-only $view; nbdinfo --can multi-conn $uri; nbdinfo --list $view | grep -q 'export=.view'
        qemu-io -f raw -d unmap -c 'discard 16M 4M' -c 'write -z -f 8M 8k' -c 'read -P 0 8M 8k' -c 'write -f -P 7 9M 100' \
            -c 'read -P 7 9M 100' $uri >&2
        nbdinfo --map --json $uri"
    );
    let map: Vec<Value> = serde_json::from_str(&shell(&engine, &script)).unwrap();
    let data: Vec<_> =
        map.iter().filter(|extent| extent["type"] == 0).map(|extent| [&extent["offset"], &extent["length"]]).collect();
    assert_eq!(json!(data), json!([[8 * MIB, 8 * MIB], [20 * MIB, 28 * MIB]]));

    engine.rpc("bdev_lvol_resize", json!({"name": "s/v", "size_in_mib": 96})).unwrap();
    assert_eq!(shell(&engine, &format!("nbdinfo --size nbd://{address}")).trim(), (96 * MIB).to_string());
    assert_eq!(engine.rpc("framework_get_config", json!({"name": "nbd"})).unwrap().as_array().unwrap().len(), 2);
    engine.rpc("bdev_lvol_delete", json!({"name": "s/v"})).unwrap();
    assert_eq!(engine.rpc("addax_nbd_get_exports", Value::Null).unwrap(), json!([]));
    assert!(!engine.directory().join("socket").exists() && TcpStream::connect(address).is_err());
}

/// A minimal legacy client: it selects the export by name and uses simple replies.
fn connect(address: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(b"\0\0\0\x01IHAVEOPT\0\0\0\x01\0\0\0\0").unwrap();
    stream.read_exact(&mut [0; 18 + 134]).unwrap();
    stream
}

fn request(kind: u32, offset: u32, length: u32) -> Vec<u8> {
    [0x2560_9513, kind, 0, 0, 0, offset, length].map(u32::to_be_bytes).concat()
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn fio_verifies_beside_hostile_clients() {
    let (engine, address) = served();
    let mut deaf = connect(&address);
    deaf.write_all(&request(0, 0, 32 * MIB).repeat(1000)).unwrap();
    let _silent: Vec<_> = (0..200).map(|_| TcpStream::connect(&address).unwrap()).collect();
    for frame in [vec![0; 28], request(1, 0, u32::MAX)] {
        let mut wrong = connect(&address);
        wrong.write_all(&frame).unwrap();
        assert_eq!(wrong.read(&mut [0]).unwrap(), 0);
    }
    let mut careless = connect(&address);
    let beyond = [request(1, 64 * MIB, 4096), vec![1; 4096]].concat();
    for (frame, error) in [
        (beyond, 28),
        (request(0, 1, 4096), 22),
        (request(0, 0, 64 * MIB), 22),
        (request(9, 0, 0), 22),
        (request(3, 0, 0), 0),
    ] {
        let mut reply = [0; 16];
        careless.write_all(&frame).and_then(|()| careless.read_exact(&mut reply)).unwrap();
        assert_eq!(reply[7], error);
    }
    let read =
        engine.rpc("bdev_get_iostat", json!({"names": ["s/v"]})).unwrap()["bdevs"][0]["bytes_read"].as_u64().unwrap();
    assert!(read <= (32 * MIB).into(), "{read} bytes are held for one who does not listen");

    let job =
        "--rw=randwrite --bsrange=4k-512k --iodepth=16 --numjobs=4 --size=16m --offset_increment=16m --verify=crc32c";
    shell(&engine, &format!("fio --name=verify --ioengine=nbd --uri=nbd://{address} {job}"));

    for (params, says) in [
        (json!({"address": address, "name": "second", "bdev_name": "s/v"}), "claimed by nbd"),
        (json!({"address": address, "bdev_name": "s/v", "read_only": true}), "is taken"),
        (json!({"address": "nowhere", "bdev_name": "s/v", "read_only": true}), "absolute path"),
        (json!({"address": engine.socket(), "bdev_name": "s/v", "read_only": true}), "in use"),
    ] {
        let error = engine.rpc("addax_nbd_add_export", params).unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
    }
    engine.rpc("addax_nbd_remove_export", json!({"address": address})).unwrap();
    assert_eq!(careless.read(&mut [0]).unwrap(), 0);
    engine.rpc("addax_nbd_add_export", json!({"address": address, "bdev_name": "s/v"})).unwrap();
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_new_connection_waits_for_the_writes_of_a_lost_one() {
    let (engine, address) = served();
    engine.rpc("addax_set_qos", json!({"name": "s/v", "limits": {"w_ios_per_sec": 1}})).unwrap();
    let mut lost = connect(&address);
    for block in 0..100 {
        lost.write_all(&[request(1, block * 4096, 4096), vec![7; 4096]].concat()).unwrap();
    }
    // The rejection of this request shows that all earlier ones were received.
    lost.write_all(&request(9, 0, 0)).unwrap();
    let mut reply = [0; 16 + 4096];
    while reply[7] == 0 {
        lost.read_exact(&mut reply[..16]).unwrap();
    }
    let mut new = connect(&address);
    new.write_all(&request(0, 99 * 4096, 4096)).and_then(|()| new.read_exact(&mut reply)).unwrap();
    assert!(reply[16..] == [7; 4096]);
}

/// The error number in the reply to a request without data in its reply.
fn error_of(stream: &mut TcpStream, frame: &[u8]) -> u8 {
    let mut reply = [0; 16];
    stream.write_all(frame).and_then(|()| stream.read_exact(&mut reply)).unwrap();
    reply[7]
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn open_connections_can_use_an_expanded_device() {
    let (engine, address) = served();
    let write = |at| [request(1, at, 4096), vec![7; 4096]].concat();
    let mut early = connect(&address);
    assert_eq!([write(64 * MIB), request(8, 70 * MIB, 0)].map(|frame| error_of(&mut early, &frame)), [28, 22]);
    engine.rpc("bdev_lvol_resize", json!({"name": "s/v", "size_in_mib": 70})).unwrap();
    assert_eq!([write(64 * MIB), write(70 * MIB)].map(|frame| error_of(&mut early, &frame)), [0, 28]);

    let script = format!("qemu-io -r -f raw -c 'read -P 7 64M 4k' nbd://{address} >&2; nbdinfo --size nbd://{address}");
    assert_eq!(shell(&engine, &script).trim(), (70 * MIB).to_string());
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn an_export_that_requires_tls_is_rejected() {
    let (engine, address) = served();
    let export =
        json!({"address": address, "name": "secure", "bdev_name": "s/v", "read_only": true, "tls": {"psk": "users"}});
    let error = engine.rpc("addax_nbd_add_export", export).unwrap_err().to_string();
    assert!(error.contains("unknown field `tls`"), "{error}");
}
