//! Rotation of self-signed certificates: the CA of the nodes, and the serving certificate of the webhooks.
//!
//! A Secret holds three certificates: the previous, the current and the next one. Peers trust all three. A rotation shifts them by
//! one, so the new current certificate has been trusted for a whole period, and the old one stays trusted for another.
//!
//! *Errors.* Every write is conditional on the version that was read. A Secret that is missing, invalid or long overdue is
//! recreated.
//!
//! *Wrong clocks.* A certificate that is not valid when it is needed is replaced, and a rotation date too far in the future is
//! corrected. All writers judge this by the API server's clock, so that writers with different clocks do not undo each other's work.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::NAMESPACE;
use addax_api::kubernetes::WEBHOOK;
use addax_credentials::Error;
use addax_credentials::validity::{cluster_time, is_valid_at};
use addax_listener::tls::TlsConfig;
use addax_reconcile::Untyped;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, Client};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

/// Interval between rotations. A certificate is valid for four periods: one as next, current and previous, plus one as
/// a margin.
const PERIOD: SignedDuration = SignedDuration::from_hours(30 * 24);
/// A certificate is valid from this long before it is issued, because another clock may be behind.
pub(super) const BACKDATE: SignedDuration = SignedDuration::from_hours(24);

/// The entries of the Secret.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entries(pub(super) BTreeMap<String, ByteString>);

impl Entries {
    fn text(&self, key: &str) -> String {
        self.0.get(key).map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned()).unwrap_or_default()
    }

    pub(super) fn pair(&self, place: &str) -> (String, String) {
        (self.text(&format!("{place}.crt")), self.text(&format!("{place}.key")))
    }

    pub(super) fn trusted(&self) -> String {
        ["previous.crt", "tls.crt", "next.crt"].map(|key| self.text(key)).concat()
    }

    fn acceptor(&self, place: &str) -> Option<TlsAcceptor> {
        let (cert_pem, key_pem) = self.pair(place);
        TlsConfig::anonymous(cert_pem, key_pem).acceptor().ok()
    }

    /// Returns the entries that should replace these, if any. Names are only ever added, so writers do not have to
    /// agree on them.
    fn renewed(&self, wanted: &[String], now: Timestamp) -> Result<Option<Self>, Error> {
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

/// A self-signed certificate and its key, in PEM. Without `names` it is a CA.
fn make(names: &[String], now: Timestamp) -> Result<(String, String), Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, "addax");
    if names.is_empty() {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    }
    params.not_before = std::time::SystemTime::from(now.checked_sub(BACKDATE)?).into();
    params.not_after = std::time::SystemTime::from(now.checked_add(PERIOD * 4)?).into();
    let key = KeyPair::generate()?;
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

/// Returns the entries of a Secret, after creating or rotating it if that is due.
pub(crate) async fn renew(client: &Client, name: &str, names: &[String]) -> Result<Entries, Error> {
    let secrets = Api::<Secret>::namespaced(client.clone(), NAMESPACE);
    let params = PostParams::default();
    let mut secret = secrets.get_opt(name).await?.unwrap_or_default();
    let entries = Entries(secret.data.take().unwrap_or_default());
    let Some(new) = entries.renewed(names, cluster_time(client).await?)? else { return Ok(entries) };
    secret.data = Some(new.0.clone());
    match secret.metadata.name.replace(name.to_owned()) {
        Some(_) => secrets.replace(name, &params, &secret).await?,
        None => secrets.create(&params, &secret).await?,
    };
    tracing::info!(secret = name, "created a new certificate");
    Ok(new)
}

/// Renews the webhooks' certificate if that is due, and sets `caBundle` in the objects that refer to the webhooks.
pub(super) async fn reconcile_webhooks(
    client: &Client,
    names: &[String],
    trusting: &[(Untyped, &str)],
    tls: &watch::Sender<Option<TlsAcceptor>>,
) -> Result<(), Error> {
    let entries = renew(client, WEBHOOK, names).await?;
    let params = PostParams::default();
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
    fn both_certificates_are_trusted_before_and_after_a_rotation() {
        let names = ["a".to_owned()];
        let now = Timestamp::now();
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
        let names = ["a".to_owned()];
        let now = Timestamp::now();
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
        let names = ["a".to_owned()];
        let now = Timestamp::now();
        let mut entries = Entries::default().renewed(&names, now).unwrap().unwrap();
        entries.0.insert("rotate-at".to_owned(), ByteString(Timestamp::MAX.to_string().into_bytes()));
        let corrected = entries.renewed(&names, now).unwrap().unwrap();
        assert_eq!(corrected.pair("tls"), entries.pair("tls"));
        assert_eq!(corrected.text("rotate-at"), (now + PERIOD).to_string());
    }
}
