//! Known-answer tests of TLS keys. Identities without a digest are covered by the tests against SPDK and Linux.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nvme_auth::psk::Psk;

const KEYS: [&str; 2] = [
    "NVMeTLSkey-1:01:YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmLUSf1H:",
    "NVMeTLSkey-1:02:Y2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2Nj4kEcRw==:",
];

/// The digests of the old dialect come from nvme-cli 2.13. The digests and keys of the other dialect come from
/// OpenSSL's `TLS13-KDF`.
#[test]
fn identities_with_a_digest_lead_to_known_keys() {
    let known = [
        (1, "jlofjBG+zr63zGX+uOBo+hQHPMqzlzcuW7HLnAQkkWE=", None),
        (2, "Zr5iO51ci4TJr/s9mr8HpWNjb+XWQRsMHI6laT+BGzmRV08AxN0pZYo/3G9mr2Md", None),
        (1, "tUmYWqrOIdx7kVJPzZspwpQir6+NwcDqoXnodnoAVG4=", Some("A/AiQoOeZbaAbBElXAaPja8FEv3jLeW8zpSU/5gaRYU=")),
        (
            2,
            "OASJ4wHbR1MQ4UDMNdtZ0SRkO9vBrdftLMtTozcNX3t2IvwggAFzv94xY/IqlmKj",
            Some("hP8G8lafMoKkrs9qrypoEiKsqQRWOeQMmg5tLmuANli4P+ZN0zx/vZ0VUxY3PK29"),
        ),
    ];
    for (hash, digest, key) in known {
        let psk = Psk::parse(KEYS[hash - 1].as_bytes()).unwrap();
        let identity = format!("NVMe1R0{hash} nqn.2026-11.io.addax:host:a nqn.2026-11.io.addax:volume:b {digest}");
        let [found] = &psk.candidates(identity.as_bytes())[..] else { panic!("{identity}") };
        assert!(key.is_none_or(|key| STANDARD.encode(&found.bytes) == key), "{identity}");
        assert!(psk.candidates(identity.replace("volume:b", "volume:c").as_bytes()).is_empty());
        assert_eq!(format!("{psk:?}"), "Psk");
    }
}
