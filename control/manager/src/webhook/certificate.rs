//! The webhooks' certificate: made, rotated and announced by whichever manager comes first. The [steward](crate::steward) keeps that
//! of the nodes in the same way.
//!
//! The Secret holds three certificates, each its own authority: the previous one, the one that is shown, and the next. API
//! servers are told to trust all three. A rotation moves them up by one, so what is shown afterwards has been trusted for a whole
//! period, and what a slow manager still shows is trusted for another.
//!
//! *When things fail.* Every write is under the version that was read. A Secret that is missing, damaged or long overdue is made
//! anew; until that is announced, API servers do without the webhooks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use addax_api::NAMESPACE;
use addax_api::conversion::DEFINITION;
use addax_api::kubernetes::WEBHOOK;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio_rustls::rustls::{ServerConfig, crypto::ring};

use crate::datastore::Datastore;
use crate::datastore::kubernetes::{Foreign, named};
use crate::queue::delay;

/// Between rotations. A certificate is valid for four: one in each place, and one for being late.
const PERIOD: SignedDuration = SignedDuration::from_hours(30 * 24);
/// How often the date is looked at.
pub(crate) const LOOK: Duration = Duration::from_secs(3600);
/// Of one round of reading and writing.
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);

pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The entries of the Secret.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entries(BTreeMap<String, ByteString>);

impl Entries {
    fn text(&self, key: &str) -> String {
        self.0.get(key).map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned()).unwrap_or_default()
    }

    fn pair(&self, place: &str) -> (String, String) {
        (self.text(&format!("{place}.crt")), self.text(&format!("{place}.key")))
    }

    fn trusted(&self) -> String {
        ["previous.crt", "tls.crt", "next.crt"].map(|key| self.text(key)).concat()
    }

    fn acceptor(&self, place: &str) -> Option<TlsAcceptor> {
        let (cert_pem, key_pem) = self.pair(place);
        let (certificate, key) = (
            CertificateDer::from_pem_slice(cert_pem.as_bytes()).ok()?,
            PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).ok()?,
        );
        let builder = ServerConfig::builder_with_provider(ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .ok()?;
        Some(std::sync::Arc::new(builder.with_no_client_auth().with_single_cert(vec![certificate], key).ok()?).into())
    }

    /// What is to take their place, if anything. Names are only added: managers need not agree on them.
    fn renewed(&self, wanted: &[String], now: Timestamp) -> Result<Option<Self>, Failure> {
        let mut names: BTreeSet<String> =
            self.text("names").split_whitespace().filter(|name| name.is_ascii()).map(str::to_owned).collect();
        let is_whole =
            wanted.iter().all(|name| names.contains(name)) && self.acceptor("tls").and(self.acceptor("next")).is_some();
        names.extend(wanted.iter().cloned());
        let names = Vec::from_iter(names);
        let (previous, shown) = match self.text("rotate-at").parse::<Timestamp>().ok().filter(|_| is_whole) {
            Some(due) if now < due => return Ok(None),
            Some(due) if now.duration_since(due) < PERIOD => (self.text("tls.crt"), self.pair("next")),
            _ => (String::new(), make(&names, now)?),
        };
        let next = make(&names, now)?;
        let entries = [
            ("previous.crt", previous),
            ("tls.crt", shown.0),
            ("tls.key", shown.1),
            ("next.crt", next.0),
            ("next.key", next.1),
            ("names", names.join(" ")),
            ("rotate-at", now.checked_add(PERIOD)?.to_string()),
        ];
        let mut new = Self(entries.map(|(key, text)| (key.to_owned(), ByteString(text.into_bytes()))).into());
        new.0.insert("ca.crt".to_owned(), ByteString(new.trusted().into_bytes()));
        Ok(Some(new))
    }
}

/// A certificate and its key, in PEM.
fn make(names: &[String], now: Timestamp) -> Result<(String, String), Failure> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, "addax");
    // Another clock may be behind.
    params.not_before = std::time::SystemTime::from(now.checked_sub(SignedDuration::from_hours(24))?).into();
    params.not_after = std::time::SystemTime::from(now.checked_add(PERIOD * 4)?).into();
    let key = KeyPair::generate()?;
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

/// Keeps the Secret, those who have to trust it, and `tls` up to date, until it is dropped.
pub(super) async fn keep(
    store: &Datastore,
    client: &Client,
    names: &[String],
    tls: &watch::Sender<Option<TlsAcceptor>>,
) {
    let names = [names, &[format!("{WEBHOOK}.{NAMESPACE}.svc")]].concat();
    let objects = [
        (Foreign::of::<Secret>(client, Some(NAMESPACE)), WEBHOOK),
        (Foreign::of::<MutatingWebhookConfiguration>(client, None), WEBHOOK),
        (Foreign::of::<ValidatingWebhookConfiguration>(client, None), WEBHOOK),
        (Foreign::of::<CustomResourceDefinition>(client, None), DEFINITION),
    ];
    let changed = Notify::new();
    let watches = objects.clone().map(|(kind, name)| {
        kind.follow(store, named(name), |object| object.resource_version(), |_| changed.notify_one())
    });
    let rounds = async {
        let mut failures = 0_u32;
        loop {
            let done = tokio::time::timeout(DEADLINE, round(client, &names, &objects[1..], tls)).await;
            failures = match done.unwrap_or_else(|late| Err(late.into())) {
                Ok(()) => 0,
                // Once is usual: another manager was first.
                Err(_) if failures == 0 => 1,
                Err(error) => {
                    tracing::warn!(%error, "the webhooks' certificate is not up to date; tried again");
                    failures.saturating_add(1)
                }
            };
            let _ = tokio::time::timeout(if failures == 0 { LOOK } else { delay(failures) }, changed.notified()).await;
        }
    };
    tokio::join!(futures::future::join_all(watches), rounds);
}

/// The entries of a Secret, made or rotated first if that is due.
pub(crate) async fn renew(client: &Client, name: &str, names: &[String]) -> Result<Entries, Failure> {
    let (secrets, params) = (Api::<Secret>::namespaced(client.clone(), NAMESPACE), PostParams::default());
    let mut secret = secrets.get_opt(name).await?.unwrap_or_default();
    let entries = Entries(secret.data.take().unwrap_or_default());
    let Some(new) = entries.renewed(names, Timestamp::now())? else { return Ok(entries) };
    secret.data = Some(new.0.clone());
    match secret.metadata.name.replace(name.to_owned()) {
        Some(_) => secrets.replace(name, &params, &secret).await?,
        None => secrets.create(&params, &secret).await?,
    };
    tracing::info!(secret = name, "there is a new certificate");
    Ok(new)
}

async fn round(
    client: &Client,
    names: &[String],
    trusting: &[(Foreign, &str)],
    tls: &watch::Sender<Option<TlsAcceptor>>,
) -> Result<(), Failure> {
    let (entries, params) = (renew(client, WEBHOOK, names).await?, PostParams::default());
    tls.send_replace(entries.acceptor("tls"));
    let trusted = json!(ByteString(entries.trusted().into_bytes()));
    for (kind, name) in trusting {
        let Some(mut object) = kind.api.get_opt(name).await? else { continue };
        let before = object.data.clone();
        let trust = |webhook: &mut Value| webhook["clientConfig"]["caBundle"] = trusted.clone();
        object.data.get_mut("webhooks").and_then(Value::as_array_mut).into_iter().flatten().for_each(trust);
        object.data.pointer_mut("/spec/conversion/webhook").map(trust);
        if object.data != before {
            kind.api.replace(name, &params, &object).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_shown_before_and_after_a_rotation_is_trusted_before_and_after() {
        let (names, now) = (["a".to_owned()], Timestamp::now());
        let first = Entries::default().renewed(&names, now).unwrap().unwrap();
        assert!(first.renewed(&names, now + PERIOD / 2).unwrap().is_none());
        let second = first.renewed(&names, now + PERIOD).unwrap().unwrap();
        assert_ne!(first.pair("tls"), second.pair("tls"));
        assert!(first.trusted().contains(&second.text("tls.crt")) && second.trusted().contains(&first.text("tls.crt")));

        let overdue = first.renewed(&names, now + PERIOD * 5).unwrap().unwrap();
        assert!(!first.trusted().contains(&overdue.text("tls.crt")), "it has run out");
        let both = first.renewed(&["b".to_owned()], now).unwrap().unwrap();
        assert!(both.renewed(&names, now).unwrap().is_none(), "managers with other names would take turns for ever");
        let mut damaged = first;
        damaged.0.remove("next.key");
        assert!(damaged.renewed(&names, now).unwrap().is_some());
    }
}
