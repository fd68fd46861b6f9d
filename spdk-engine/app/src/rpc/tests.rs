//! The methods that SPDK's tools call, on simulated cores.

use serde_json::{Value, json};

use crate::app::Phase;
use crate::testing::World;

/// An engine with the device `D`, whose reads take 5 ms and whose writes take 50 ms.
fn world() -> World {
    let mut world = World::new(2, |methods| {
        super::framework::register(methods, std::rc::Rc::default());
        super::bdev::register(methods);
        crate::rpc::devices::register(methods);
        super::bdev::register_examine_entry(methods);
    });
    world.ok("bdev_null_create", json!({ "name": "N", "num_blocks": 4096, "block_size": 512 }));
    let delay = json!({ "name": "D", "base_bdev_name": "N", "avg_read_latency": 5000, "p99_read_latency": 5000,
        "avg_write_latency": 50_000, "p99_write_latency": 50_000 });
    world.ok("bdev_delay_create", delay);
    world
}

fn iostat(world: &mut World) -> Value {
    world.ok("bdev_get_iostat", json!({ "names": ["D"] }))["bdevs"][0].take()
}

#[test]
fn the_queue_depth_is_sampled_and_counters_are_reset() {
    let mut world = world();
    let writes = [1, 1, 2].map(|core| world.open("D", core).write(0, 1, 0));
    world.ok("bdev_set_qd_sampling_period", json!({ "name": "D", "period": 1000 }));
    world.rounds(20);
    assert_eq!(iostat(&mut world)["queue_depth"], 3);
    world.until(|| writes.iter().all(|io| io.status().is_some()));
    world.rounds(100);
    let idle = iostat(&mut world);
    let busy_us = idle["io_time"].as_u64().unwrap();
    assert!((49_000..=51_000).contains(&busy_us), "{idle}");
    assert_eq!((&idle["queue_depth"], &idle["weighted_io_time"]), (&json!(0), &json!(3 * busy_us)));
    world.ok("bdev_set_qd_sampling_period", json!({ "name": "D", "period": 0 }));
    assert!(iostat(&mut world).get("queue_depth").is_none());

    for (params, writes) in [(json!({ "name": "N" }), 3), (json!({ "mode": "maxmin" }), 3), (Value::Null, 0)] {
        world.ok("bdev_reset_iostat", params);
        assert_eq!(iostat(&mut world)["num_write_ops"], writes);
    }
}

#[test]
fn null_and_file_devices_do_not_shrink() {
    let mut world = world();
    let blocks = |world: &World, name| world.app.registry().find(name).unwrap().bdev.num_blocks();
    assert_eq!(world.call("bdev_null_resize", json!({ "name": "N", "new_size": 1 })).unwrap_err().code, -22);
    assert_eq!(blocks(&world, "N"), 4096);
    for name in ["aio", "uring"] {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(2 << 20).unwrap();
        world.ok(&format!("bdev_{name}_create"), json!({ "name": name, "filename": file.path(), "block_size": 4096 }));
        for (mib, error, expected) in [(1, Some(-16), 512), (2, None, 512), (3, None, 768)] {
            file.as_file().set_len(mib << 20).unwrap();
            let outcome = world.call(&format!("bdev_{name}_rescan"), json!({ "name": name }));
            assert_eq!((outcome.err().map(|error| error.code), blocks(&world, name)), (error, expected));
        }
    }
}

#[test]
fn reactors_have_distinct_cpus_and_only_the_fields_that_spdk_top_accepts() {
    let response = world().ok("framework_get_reactors", Value::Null);
    let [first, second] = &response["reactors"].as_array().unwrap()[..] else { panic!("{response}") };
    assert_ne!(first["lcore"], second["lcore"]);
    assert_eq!(first["lw_threads"][0]["name"], "app_thread");
    let fields: Vec<_> = second.as_object().unwrap().keys().map(String::as_str).collect();
    assert_eq!(fields.join(" "), "lcore numa_id tid busy idle in_interrupt irq sys usr lw_threads");
}

#[test]
fn log_flags_are_selected_by_name_or_pattern() {
    let mut world = world();
    for (method, flag) in [("log_set_flag", "all"), ("log_clear_flag", "BDEV_*"), ("log_clear_flag", "nvmf")] {
        world.ok(method, json!({ "flag": flag }));
    }
    assert_eq!(world.call("log_set_flag", json!({ "flag": "other" })).unwrap_err().code, -32602);
    let flags = world.ok("log_get_flags", Value::Null);
    let cleared: Vec<_> = flags.as_object().unwrap().keys().filter(|name| flags[name] == false).collect();
    assert_eq!(cleared, ["bdev_nvme", "nvmf"]);
}

#[test]
fn a_replay_continues_after_a_failed_entry_only_on_request() {
    let create = json!({ "method": "bdev_null_create", "params": { "name": "Z", "num_blocks": 1, "block_size": 512 } });
    for (failing, ignore_errors) in ["unknown", "bdev_null_delete"].into_iter().flat_map(|m| [(m, false), (m, true)]) {
        let file = json!({ "subsystems": [{ "subsystem": "bdev", "config": [{ "method": failing }, create] }] });
        let config = super::config::Config::parse(&file.to_string()).unwrap();
        let mut world = world();
        let mut methods = super::Methods::default();
        crate::rpc::devices::register(&mut methods);
        let app = world.app.clone();
        let methods = std::rc::Rc::new(methods);
        let outcome = world.run(async move {
            app.set_phase(Phase::Startup);
            config.replay(&app, &methods, ignore_errors).await?;
            app.set_phase(Phase::Runtime);
            config.replay(&app, &methods, ignore_errors).await
        });
        assert_eq!([outcome.is_ok(), world.app.registry().find("Z").is_some()], [ignore_errors; 2], "{failing}");
    }
}
