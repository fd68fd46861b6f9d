//! DH-HMAC-CHAP between the device and the engine's own target.

use serde_json::json;

use super::{HOST, NQN, engine, exercise};

const SECRETS: [&str; 3] = [
    "DHHC-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:",
    "DHHC-1:01:YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmLUSf1H:",
    "DHHC-1:02:Y2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2Nj4kEcRw==:",
];

#[test]
fn only_correct_keys_attach_and_failures_do_not_affect_other_hosts() {
    engine(|engine| async move {
        engine.serve(512).await;
        let files = SECRETS.map(|_| tempfile::NamedTempFile::new().unwrap());
        for ((name, secret), file) in ["host", "back", "other"].into_iter().zip(SECRETS).zip(&files) {
            std::fs::write(file, secret).unwrap();
            engine.ok("keyring_file_add_key", json!({ "name": name, "path": file.path() })).await;
        }
        engine.ok("bdev_nvme_set_options", json!({ "dhchap_dhgroups": ["ffdhe2048"] })).await;
        let attaches = async |name, host: Option<&str>, back: Option<&str>| {
            let more = json!({ "name": name, "dhchap_key": host, "dhchap_ctrlr_key": back });
            engine.rpc("bdev_nvme_attach_controller", engine.attach_params(more)).await.is_ok()
        };
        let set = |key| {
            engine.rpc(
                "nvmf_subsystem_set_keys",
                json!({ "nqn": NQN, "host": HOST, "dhchap_key": key, "dhchap_ctrlr_key": "back" }),
            )
        };
        assert!(!attaches("N", Some("host"), Some("back")).await, "a controller that proves nothing");
        set("host").await.unwrap();
        assert!(set("missing").await.unwrap_err().message.contains("dhchap_key \"missing\""));
        assert!(attaches("N", Some("host"), Some("back")).await);
        let session = engine.ok("bdev_nvme_get_controllers", json!({})).await;
        for (host, back) in [(None, None), (Some("other"), None), (Some("host"), Some("other"))] {
            assert!(!attaches("X", host, back).await, "{host:?} {back:?}");
        }
        engine.on_channel("Nn1", |core, chan| exercise(core, chan, 512)).await;
        set("other").await.unwrap();
        assert!(!attaches("X", Some("host"), None).await);
        assert_eq!(engine.ok("bdev_nvme_get_controllers", json!({})).await, session);

        let saved = format!("{:?}", engine.methods.save.iter().map(|(_, save)| save(&engine.app)).collect::<Vec<_>>());
        assert!(saved.matches("dhchap_ctrlr_key").count() == 2 && !saved.contains("DHHC"), "{saved}");
        engine.ok("bdev_nvme_detach_controller", json!({ "name": "N" })).await;
        assert!(attaches("N", Some("other"), None).await);
    });
}
