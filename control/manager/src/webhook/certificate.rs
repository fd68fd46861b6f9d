//! The webhooks' certificate: made, rotated and announced by whichever manager comes first. The [steward](crate::steward) keeps that
//! of the nodes in the same way.
//!
//! The Secret holds three certificates, each its own authority: the previous one, the one that is shown, and the next. API
//! servers are told to trust all three. A rotation moves them up by one, so what is shown afterwards has been trusted for a whole
//! period, and what a slow manager still shows is trusted for another.
//!
//! *When things fail.* Every write is under the version that was read. A Secret that is missing, damaged or long overdue is made
//! anew; until that is announced, API servers do without the webhooks.
//!
//! *Wrong clocks.* A certificate that is not valid when it is needed is replaced, and a rotation date too far in the future is
//! corrected. All writers judge this by the API server's clock, so that writers with different clocks do not undo each other's work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use addax_api::NAMESPACE;
use addax_api::conversion::DEFINITION;
use addax_api::kubernetes::WEBHOOK;
use jiff::fmt::rfc2822::DateTimeParser;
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
/// Interval at which the dates are checked. It bounds how long a certificate stays invalid after a clock was corrected.
pub(crate) const LOOK: Duration = Duration::from_secs(60);
/// Largest difference from the API server's clock at which the local clock, which is more precise, is used.
const SKEW_MAX: SignedDuration = SignedDuration::from_mins(5);
/// A certificate is valid from this long before it is issued, because another clock may be behind.
const BACKDATE: SignedDuration = SignedDuration::from_hours(24);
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
        let is_valid = |key: &str, times: &[Timestamp]| times.iter().all(|time| is_valid_at(&self.text(key), *time));
        let next_due = now.checked_add(PERIOD)?;
        let latest_due = next_due.checked_add(BACKDATE)?;
        let (previous, shown) = match self.text("rotate-at").parse::<Timestamp>().ok().filter(|_| is_whole) {
            Some(due)
                if now < due
                    && due <= latest_due
                    && is_valid("tls.crt", &[now, due])
                    && is_valid("next.crt", &[due]) =>
            {
                return Ok(None);
            }
            // Only the schedule is wrong. Keeping the current certificate interrupts no connection.
            Some(due) if now < due && is_valid("tls.crt", &[now, next_due]) => {
                (self.text("previous.crt"), self.pair("tls"))
            }
            Some(due) if now.duration_since(due) < PERIOD && is_valid("next.crt", &[now, next_due]) => {
                (self.text("tls.crt"), self.pair("next"))
            }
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
            ("rotate-at", next_due.to_string()),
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
    params.not_before = std::time::SystemTime::from(now.checked_sub(BACKDATE)?).into();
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

/// Whether a certificate, in PEM, is valid at `time`.
pub fn is_valid_at(certificate: &str, time: Timestamp) -> bool {
    let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(certificate.as_bytes()) else { return false };
    pem.parse_x509().is_ok_and(|certificate| {
        let validity = certificate.validity();
        (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&time.as_second())
    })
}

/// The current time, taken from the API server if the local clock disagrees with it.
async fn cluster_time(client: &Client) -> Result<Timestamp, Failure> {
    let response = client.send(http::Request::get("/version").body(Vec::new().into())?).await?;
    let header = response.headers().get(http::header::DATE);
    let server = header.and_then(|date| DateTimeParser::new().parse_timestamp(date.as_bytes()).ok());
    let local = Timestamp::now();
    let Some(server) = server.filter(|server| server.duration_since(local).abs() > SKEW_MAX) else { return Ok(local) };
    tracing::warn!(%local, %server, "this node's clock differs from the API server's; certificates follow the API server's");
    Ok(server)
}

/// The entries of a Secret, made or rotated first if that is due.
pub(crate) async fn renew(client: &Client, name: &str, names: &[String]) -> Result<Entries, Failure> {
    let (secrets, params) = (Api::<Secret>::namespaced(client.clone(), NAMESPACE), PostParams::default());
    let mut secret = secrets.get_opt(name).await?.unwrap_or_default();
    let entries = Entries(secret.data.take().unwrap_or_default());
    let Some(new) = entries.renewed(names, cluster_time(client).await?)? else { return Ok(entries) };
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

    #[test]
    fn after_any_clock_jump_the_certificates_are_valid_and_rotate_on_schedule() {
        let (names, now) = (["a".to_owned()], Timestamp::now());
        let settle = |entries: Entries, time| entries.renewed(&names, time).unwrap().unwrap_or(entries);
        for days in [-4000, -365, -100, -45, -2, 2, 31, 45, 61, 365, 4000] {
            let wrong = now + SignedDuration::from_hours(24 * days);
            for first in [now, wrong] {
                let mut entries = settle(settle(Entries::default(), first), wrong);
                for time in (0..12).map(|step| now + PERIOD / 4 * step) {
                    entries = settle(entries, time);
                    assert!(is_valid_at(&entries.text("tls.crt"), time), "{days} days, at {time}");
                    assert!(entries.text("ca.crt").contains(&entries.text("tls.crt")));
                    assert!(entries.text("rotate-at").parse::<Timestamp>().unwrap() <= time + PERIOD + BACKDATE);
                    assert!(entries.renewed(&names, time).unwrap().is_none(), "{days} days, at {time}");
                }
            }
        }
    }

    #[test]
    fn a_rotation_date_in_the_far_future_is_corrected_without_replacing_the_certificate() {
        let (names, now) = (["a".to_owned()], Timestamp::now());
        let mut entries = Entries::default().renewed(&names, now).unwrap().unwrap();
        entries.0.insert("rotate-at".to_owned(), ByteString(Timestamp::MAX.to_string().into_bytes()));
        let corrected = entries.renewed(&names, now).unwrap().unwrap();
        assert_eq!(corrected.pair("tls"), entries.pair("tls"));
        assert_eq!(corrected.text("rotate-at"), (now + PERIOD).to_string());
    }

    #[tokio::test]
    async fn the_clock_of_the_api_server_overrides_a_wrong_local_one() {
        let service = tower::service_fn(async |_| {
            let response = http::Response::builder().header(http::header::DATE, "Sat, 01 Jan 2000 00:00:00 GMT");
            response.body(kube::client::Body::empty())
        });
        let time = cluster_time(&Client::new(service, NAMESPACE)).await.unwrap();
        assert_eq!(time.to_string(), "2000-01-01T00:00:00Z");
    }
}
