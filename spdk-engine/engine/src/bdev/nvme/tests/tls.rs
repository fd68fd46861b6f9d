//! TLS between the device and the engine's own target.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;

use engine_app::keyring;
use engine_reactor::net::{Listener, Net, Piece, Stream, pair};
use engine_reactor::socket::Socket;
use engine_reactor::tls;
use engine_tls::Key;
use nvme_auth::Algorithms;
use nvme_auth::psk::Psk;
use nvme_initiator::{Controller, ControllerParams, HostError};
use nvme_target::target::target;
use nvme_transport::keys::{HostKeys, KeyNames, tls_key};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::{Engine, HOST, NQN, engine, exercise};
use crate::bdev::nvme::ctrl::Controllers;

const OTHER: &str = "nqn.2026-11.io.addax:host:other";

/// Named keys in every format, and two DH-HMAC-CHAP secrets.
pub(super) const KEYS: [(&str, &str); 6] = [
    ("raw256", "NVMeTLSkey-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:"),
    ("sha256", "NVMeTLSkey-1:01:YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmLUSf1H:"),
    ("raw384", "NVMeTLSkey-1:00:Y2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2Nj4kEcRw==:"),
    ("sha384", "NVMeTLSkey-1:02:Y2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2Nj4kEcRw==:"),
    ("chap", "DHHC-1:00:YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWF3F7HK:"),
    ("chap2", "DHHC-1:01:YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmLUSf1H:"),
];

impl Engine {
    /// Adds [`KEYS`] to the keyring. They are usable as long as the returned files exist.
    pub(super) async fn add_keys(&self) -> [NamedTempFile; 6] {
        let files = KEYS.map(|_| NamedTempFile::new().unwrap());
        for ((name, key), file) in KEYS.into_iter().zip(&files) {
            std::fs::write(file, key).unwrap();
            self.ok("keyring_file_add_key", json!({ "name": name, "path": file.path() })).await;
        }
        let patient = json!({ "dhchap_dhgroups": ["ffdhe2048"], "tcp_connect_timeout_ms": 30_000 });
        self.ok("bdev_nvme_set_options", patient).await;
        files
    }

    async fn demand(&self, psk: Option<&str>) {
        self.ok("addax_nvmf_set_psk", json!({ "nqn": NQN, "host": HOST, "psk": psk })).await;
    }

    async fn attaches(&self, mut more: Value) -> bool {
        more["fabrics_connect_timeout_us"] = json!(30_000_000);
        self.rpc("bdev_nvme_attach_controller", self.attach_params(more)).await.is_ok()
    }

    fn params(&self) -> ControllerParams {
        Controllers::of(self.app.core()).named("N").unwrap().params.clone()
    }

    fn saved(&self) -> String {
        json!(self.methods.save.iter().map(|(_, save)| save(&self.app)).collect::<Vec<_>>()).to_string()
    }

    /// Connects to a controller as `host`, over a socket whose TLS handshake used `key`.
    async fn connect_by(&self, key: Key, host: &str, subnqn: &str) -> Result<(), HostError> {
        self.connect_as(self.params(), key, host, subnqn).await
    }

    /// Like [`Self::connect_by`], but needs no attached controller.
    async fn connect_as(&self, params: ControllerParams, key: Key, host: &str, subnqn: &str) -> Result<(), HostError> {
        let core = self.app.core();
        let socket = Socket::new(core, self.app.net().connect(params.address, None).unwrap());
        let net = Prepared(Some(tls::connect(socket, key).await.unwrap()).into());
        let params =
            ControllerParams { hostnqn: host.into(), subnqn: subnqn.into(), keys: HostKeys::default(), ..params };
        Controller::connect(core, &net, params).await.map(|controller| controller.close(core))
    }
}

#[derive(Debug)]
struct Prepared(RefCell<Option<Box<dyn Stream>>>);

impl Net for Prepared {
    fn listen(&self, _addr: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn connect(&self, _to: SocketAddr, _from: Option<SocketAddr>) -> io::Result<Box<dyn Stream>> {
        Ok(self.0.take().unwrap())
    }
}

fn psk(name: &str) -> Psk {
    Psk::parse(KEYS.iter().find(|key| key.0 == name).unwrap().1.as_bytes()).unwrap()
}

#[test]
fn every_form_of_key_carries_io_beside_plain_hosts_and_no_other_attaches() {
    engine(|engine| async move {
        engine.serve(512).await;
        let _files = engine.add_keys().await;
        assert!(!engine.attaches(json!({ "psk": "sha256" })).await, "a key that the target has not");
        for (name, _) in &KEYS[..4] {
            engine.demand(Some(name)).await;
            for wrong in KEYS[..4].iter().map(|key| Some(key.0)).chain([None]).filter(|key| *key != Some(name)) {
                assert!(!engine.attaches(json!({ "psk": wrong })).await, "{wrong:?} for {name}");
            }
            assert!(engine.attaches(json!({ "psk": name, "ddgst": *name == "sha384" })).await, "{name}");
            engine.on_channel("Nn1", |core, chan| exercise(core, chan, 512)).await;
            engine.ok("bdev_nvme_detach_controller", json!({ "name": "N" })).await;
        }
        engine.ok("nvmf_subsystem_add_host", json!({ "nqn": NQN, "host": OTHER })).await;
        assert!(engine.attaches(json!({ "hostnqn": OTHER })).await, "the same port, without TLS");
        engine.ok("bdev_nvme_detach_controller", json!({ "name": "N" })).await;

        engine.listener(false).await;
        let secure = json!({ "nqn": NQN, "listen_address": engine.listen_address(), "secure_channel": true });
        engine.ok("nvmf_subsystem_add_listener", secure).await;
        assert!(!engine.attaches(json!({ "hostnqn": OTHER })).await);
        // An NQN of maximum length does not fit in a version 0 PSK identity.
        let long = format!("{OTHER:x<223}");
        engine
            .ok("nvmf_subsystem_add_host", json!({ "nqn": NQN, "host": long, "psk": "sha256", "dhchap_key": "chap" }))
            .await;
        assert!(
            !engine.attaches(json!({ "hostnqn": long, "psk": "sha256" })).await,
            "TLS is no proof of the other key"
        );
        assert!(engine.attaches(json!({ "hostnqn": long, "psk": "sha256", "dhchap_key": "chap" })).await);
        engine.on_channel("Nn1", |core, chan| exercise(core, chan, 512)).await;

        let saved = engine.saved();
        assert!(
            saved.matches(r#""psk":"sha256""#).count() == 2 && saved.contains(r#""secure_channel":true"#),
            "{saved}"
        );
        assert!(!saved.contains("NVMeTLSkey"));
        let wrong = engine
            .rpc("nvmf_subsystem_add_host", json!({ "nqn": NQN, "host": "nqn.2026-11.a.b:c", "psk": "chap" }))
            .await;
        assert!(wrong.unwrap_err().message.contains("psk \"chap\": a key has the form"));
    });
}

#[test]
fn handshake_authenticates_one_host_to_one_subsystem() {
    const SECOND: &str = "nqn.2016-06.io.spdk:cnode2";
    engine(|engine| async move {
        engine.serve(512).await;
        let _files = engine.add_keys().await;
        engine.ok("nvmf_create_subsystem", json!({ "nqn": SECOND })).await;
        engine
            .ok("nvmf_subsystem_add_listener", json!({ "nqn": SECOND, "listen_address": engine.listen_address() }))
            .await;
        engine.demand(Some("raw256")).await;
        assert!(engine.attaches(json!({ "psk": "raw256" })).await);
        // Even with the same configured key.
        for (nqn, host) in [(NQN, OTHER), (SECOND, OTHER)] {
            engine.ok("nvmf_subsystem_add_host", json!({ "nqn": nqn, "host": host, "psk": "raw256" })).await;
        }
        let key = || tls_key(psk("raw256").offer(OTHER, NQN).unwrap());
        assert!(engine.connect_by(key(), HOST, NQN).await.unwrap_err().is_host_rejected());
        assert!(engine.connect_by(key(), OTHER, SECOND).await.unwrap_err().is_host_rejected());
        let dialects = psk("raw256").candidates(&key().identity);
        assert_eq!(dialects.len(), 2);
        for key in dialects {
            engine.connect_by(tls_key(key), OTHER, NQN).await.unwrap();
        }

        // A host that is not on the allow list gets the same rejection as without TLS. A wrong key causes a different
        // error.
        let core = engine.app.core();
        let net = engine.app.net();
        let unauthenticated =
            ControllerParams { hostnqn: "nqn.2026-11.io.addax:host:stranger".into(), ..engine.params() };
        assert!(Controller::connect(core, &**net, unauthenticated).await.unwrap_err().is_host_rejected());
        engine.demand(Some("sha256")).await;
        let error = Controller::connect(core, &**net, engine.params()).await.unwrap_err();
        assert!(matches!(error, HostError::Handshake { is_denied: false, .. }), "{error}");
    });
}

#[test]
fn the_target_replaces_keys_and_reauthenticates_while_the_session_stays() {
    engine(|engine| async move {
        engine.serve(512).await;
        let _files = engine.add_keys().await;
        let demand = |key| engine.ok("nvmf_subsystem_set_keys", json!({ "nqn": NQN, "host": HOST, "dhchap_key": key }));
        demand("chap").await;
        engine.demand(Some("sha256")).await;
        let first =
            json!({ "psk": "sha256", "dhchap_key": "chap", "ctrlr_loss_timeout_sec": -1, "reconnect_delay_sec": 1 });
        assert!(engine.attaches(first).await);
        let session = engine.ok("bdev_nvme_get_controllers", json!({})).await;
        let ctrl = Controllers::of(engine.app.core()).named("N").unwrap();
        let keys = &ctrl.params.keys;
        // Linux reauthenticates when it gets a new key. The product's initiator never does.
        let take = async |key: &str| {
            let terms = keyring::dhchap_params(&engine.app, (HOST, NQN), (Some(key), None), Algorithms::default());
            keys.set(KeyNames { dhchap_key: Some(key.to_owned()), dhchap_ctrlr_key: None }, terms.unwrap());
            ctrl.controller().unwrap().reauthenticate(engine.app.core()).await
        };
        let rotate = async {
            engine.until(|| target(&engine.app).subsystem(NQN).unwrap().controllers()[0].queues().len() == 1).await;
            engine.demand(Some("sha384")).await;
            keys.set_psk(keyring::psk(&engine.app, (HOST, NQN), Some("sha384")).unwrap());
        };
        futures::join!(engine.on_channel("Nn1", |core, chan| exercise(core, chan, 512)), rotate);
        demand("chap2").await;
        take("chap2").await.unwrap();
        // A new queue uses the new keys.
        engine.on_channel("Nn1", |core, chan| exercise(core, chan, 512)).await;
        assert_eq!(engine.ok("bdev_nvme_get_controllers", json!({})).await, session);

        let saved = engine.saved();
        assert_eq!(saved.matches(r#""psk":"sha384","dhchap_key":"chap2""#).count(), 2, "{saved}");
        assert!(matches!(take("chap").await, Err(HostError::Authentication(_))));
    });
}

#[test]
fn a_stream_gives_what_it_took_however_full_its_socket_is() {
    engine(|engine| async move {
        let core = engine.app.core();
        let (near, far) = pair().unwrap();
        let key = tls_key(psk("sha256").offer(HOST, NQN).unwrap());
        let accepting = tls::accept(Socket::new(core, far), Vec::new(), |_| Some(vec![key.clone()]));
        let (mut near, mut far) =
            futures::try_join!(tls::connect(Socket::new(core, near), key.clone()), accepting).unwrap();
        let data = super::pattern(1, 3 << 20);
        let mut sent = 0;
        let mut got = Vec::<u8>::new();
        let mut blocked = 0;
        for turn in 0.. {
            // Send chunks of varying size, down to one byte, until the socket is full.
            while sent < data.len() {
                let end = data.len().min(sent + [1, 70_001, 300_000][turn % 3]);
                let (head, tail) = data[sent..end].split_at((end - sent) / 3);
                let Ok(count) = near.send(&[Piece::Bytes(head), Piece::Bytes(tail)]) else {
                    blocked += 1;
                    break;
                };
                sent += count;
            }
            let mut room = vec![0; [50_000, 7][turn % 2]];
            match far.recv(&mut room) {
                Ok(count) => got.extend(&room[..count]),
                Err(_) if sent == data.len() => break,
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
            }
            assert!(got.len() <= sent, "the peer has what was not reported as sent");
        }
        assert!(got == data && blocked > 10, "{} bytes, blocked {blocked} times", got.len());
        drop(near);
        assert_eq!(far.recv(&mut [0]).unwrap(), 0);
    });
}

#[test]
fn authentication_generates_the_psk_for_a_secure_listener() {
    engine(|engine| async move {
        engine.serve(512).await;
        let _files = engine.add_keys().await;
        let concatenated =
            |key, back: Option<&str>| json!({ "dhchap_key": key, "dhchap_ctrlr_key": back, "addax_concatenate": true });
        assert!(!engine.attaches(json!({ "addax_concatenate": true })).await, "without a secret");
        assert!(!engine.attaches(concatenated("chap", None)).await, "a target that has none");
        let set = |key| {
            engine.ok(
                "nvmf_subsystem_set_keys",
                json!({ "nqn": NQN, "host": HOST, "dhchap_key": key, "dhchap_ctrlr_key": "chap2" }),
            )
        };
        set("chap").await;
        engine.listener(false).await;
        let secure = json!({ "nqn": NQN, "listen_address": engine.listen_address(), "secure_channel": true });
        engine.ok("nvmf_subsystem_add_listener", secure).await;
        for wrong in [json!({ "dhchap_key": "chap" }), concatenated("chap2", None), concatenated("chap", Some("chap"))]
        {
            assert!(!engine.attaches(wrong.clone()).await, "{wrong}");
        }
        for back in [None, Some("chap2")] {
            engine.rpc("bdev_nvme_detach_controller", json!({ "name": "N" })).await.ok();
            assert!(engine.attaches(concatenated("chap", back)).await, "{back:?}");
            engine.on_channel("Nn1", |core, chan| exercise(core, chan, 512)).await;
        }
        assert!(engine.saved().contains(r#""addax_concatenate":true"#));

        let generated =
            Controllers::of(engine.app.core()).named("N").unwrap().controller().unwrap().params().keys.psk().unwrap();
        let params = engine.params();
        // Otherwise, the attached controller would reconnect and end the sessions below, which belong to the same host.
        engine.ok("bdev_nvme_detach_controller", json!({ "name": "N" })).await;
        let key = || tls_key(generated.offer(HOST, NQN).unwrap());
        engine.connect_as(params.clone(), key(), HOST, NQN).await.unwrap();
        engine.ok("nvmf_subsystem_add_host", json!({ "nqn": NQN, "host": OTHER, "dhchap_key": "chap" })).await;
        assert!(engine.connect_as(params.clone(), key(), OTHER, NQN).await.is_err(), "it stands for one host's proof");
        set("chap2").await;
        let socket = Socket::new(engine.app.core(), engine.app.net().connect(params.address, None).unwrap());
        assert!(tls::connect(socket, key()).await.is_err(), "it has outlived its secret");
    });
}
