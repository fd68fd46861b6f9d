//! Certificates of a local cluster: one certificate authority (CA) and one certificate per component, all issued by
//! `addax up`. Machines that join the cluster receive certificates that expire.
//!
//! *Invariants.* Keys are readable only by their owner. Every certificate is valid for both server and client
//! authentication, because agents act as both. Validity does not depend on the clock at the time of issue. Valid
//! certificates are kept; those that are missing, not currently valid or not signed by the CA are reissued.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use addax_credentials::Identity;
use addax_credentials::tls::TlsFiles;
use addax_credentials::validity::{LIFETIME, is_valid_at};
use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject};
use rustls::server::WebPkiClientVerifier;

use crate::layout::write_durable;

/// Common name of the CA.
const CA_NAME: &str = "addax local authority";

/// The identity of a certificate's holder, by the name of its files. The API server has none.
fn identity(party: &str) -> Option<Identity> {
    match party {
        "apiserver" => None,
        "admin" => Some(Identity::Admin),
        node => Some(Identity::Host(node.to_owned())),
    }
}

/// Issues the CA, and a certificate for each named component with its addresses, unless a valid one exists.
///
/// Returns whether an existing certificate was replaced, in which case running processes have to be restarted.
pub fn ensure(pki: &Path, parties: &[(String, Vec<IpAddr>)]) -> Result<bool> {
    fs::create_dir_all(pki).with_context(|| format!("cannot create directory {}", pki.display()))?;
    let ca_cert = pki.join("ca.crt");
    let ca_key = pki.join("ca.key");
    let mut is_replaced = false;
    if !ca_key.exists() || !fs::read_to_string(&ca_cert).is_ok_and(|pem| is_valid_at(&pem, Timestamp::now())) {
        issue_ca(&ca_cert, &ca_key)?;
    }
    let issuer = issuer(pki)?;
    for (party, addresses) in parties {
        let files = TlsFiles::named(pki, party);
        if verify(&files, party).is_err() {
            is_replaced |= files.cert.exists();
            issue_certificate(&files, party, addresses, &issuer)?;
        }
    }
    Ok(is_replaced)
}

fn issuer(pki: &Path) -> Result<Issuer<'static, KeyPair>> {
    let key = KeyPair::from_pem(&fs::read_to_string(pki.join("ca.key"))?).context("cannot parse the CA key")?;
    Issuer::from_ca_cert_pem(&fs::read_to_string(pki.join("ca.crt"))?, key).context("cannot parse the CA certificate")
}

/// Returns a certificate for a joined node and the public key of its signing `request`. It expires after [`LIFETIME`].
pub fn issue_for_member(pki: &Path, node: &str, address: IpAddr, request: &str) -> Result<String> {
    let request = CertificateSigningRequestParams::from_pem(request).context("the signing request is invalid")?;
    let mut params = params(node, &[address])?;
    let end = (Timestamp::now() + LIFETIME).to_zoned(jiff::tz::TimeZone::UTC);
    params.not_after = rcgen::date_time_ymd(end.year().into(), end.month().unsigned_abs(), end.day().unsigned_abs());
    Ok(params.signed_by(&request.public_key, &issuer(pki)?)?.pem())
}

/// Whether the CA in the directory is that of a local cluster.
pub fn is_local(pki: &Path) -> bool {
    let certificate = CertificateDer::from_pem_file(pki.join("ca.crt"));
    certificate.is_ok_and(|der| der.windows(CA_NAME.len()).any(|bytes| bytes == CA_NAME.as_bytes()))
}

/// Checks a certificate as a peer would now.
fn verify(files: &TlsFiles, party: &str) -> Result<()> {
    let tls = files.read()?;
    let certificate = CertificateDer::from_pem_slice(tls.cert_pem.as_bytes())?;
    ensure!(Identity::from_certificate(&certificate) == identity(party), "the certificate has another identity");
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(tls.ca_pem.as_bytes())?)?;
    let provider = rustls::crypto::ring::default_provider().into();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build()?;
    verifier.verify_client_cert(&certificate, &[], UnixTime::now())?;
    Ok(())
}

/// Parameters of a certificate that is valid at any time, including on a machine that boots with its clock at zero.
fn always_valid(names: Vec<String>) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(names)?;
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(4096, 1, 1);
    Ok(params)
}

fn issue_ca(cert: &Path, key: &Path) -> Result<()> {
    let mut params = always_valid(Vec::new())?;
    params.distinguished_name.push(DnType::CommonName, CA_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let pair = KeyPair::generate()?;
    let made = params.self_signed(&pair)?;
    write_durable(key, pair.serialize_pem().as_bytes(), 0o600)?;
    write_durable(cert, made.pem().as_bytes(), 0o600)
}

fn params(party: &str, addresses: &[IpAddr]) -> Result<CertificateParams> {
    let mut params = always_valid(vec![party.to_owned()])?;
    params
        .distinguished_name
        .push(DnType::CommonName, identity(party).map_or(party.to_owned(), |name| name.to_string()));
    params.subject_alt_names.extend(addresses.iter().copied().map(SanType::IpAddress));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

fn issue_certificate(files: &TlsFiles, party: &str, addresses: &[IpAddr], issuer: &Issuer<'_, KeyPair>) -> Result<()> {
    let pair = KeyPair::generate()?;
    let made = params(party, addresses)?.signed_by(&pair, issuer)?;
    write_durable(&files.key, pair.serialize_pem().as_bytes(), 0o600)?;
    write_durable(&files.cert, made.pem().as_bytes(), 0o600)
}

/// Returns a kubeconfig for `party` with embedded credentials.
pub fn kubeconfig(pki: &Path, party: &str, url: &str) -> Result<String> {
    use base64::Engine;
    let encode = |text: String| base64::engine::general_purpose::STANDARD.encode(text);
    let tls = TlsFiles::named(pki, party).read()?;
    Ok(format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: addax\nclusters:\n- name: addax\n  cluster:\n    server: {url}\n    \
         certificate-authority-data: {}\nusers:\n- name: {party}\n  user:\n    client-certificate-data: {}\n    \
         client-key-data: {}\ncontexts:\n- name: addax\n  context:\n    cluster: addax\n    user: {party}\n    \
         namespace: {}\n",
        encode(tls.ca_pem),
        encode(tls.cert_pem),
        encode(tls.key_pem),
        addax_api::NAMESPACE
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn certificates_that_are_not_yet_valid_are_replaced_and_new_ones_are_valid_at_any_time() {
        let dir = tempfile::tempdir().unwrap();
        let parties = [("admin".to_owned(), vec![])];
        let identity = TlsFiles::named(dir.path(), "admin");
        assert!(!ensure(dir.path(), &parties).unwrap());
        for file in [&identity.cert, &identity.ca] {
            let key =
                |file: &Path| KeyPair::from_pem(&fs::read_to_string(file.with_extension("key")).unwrap()).unwrap();
            let issuer = Issuer::from_ca_cert_pem(&identity.read().unwrap().ca_pem, key(&identity.ca)).unwrap();
            let mut params = CertificateParams::default();
            params.not_before = rcgen::date_time_ymd(4000, 1, 1);
            fs::write(file, params.signed_by(&key(file), &issuer).unwrap().pem()).unwrap();
            assert!(ensure(dir.path(), &parties).unwrap());
            verify(&identity, "admin").unwrap();
            for time in [Timestamp::UNIX_EPOCH, "3000-01-01T00:00:00Z".parse().unwrap()] {
                assert!(is_valid_at(&fs::read_to_string(file).unwrap(), time));
            }
        }
    }

    #[test]
    fn certificates_are_issued_once_and_keys_are_private() {
        let dir = tempfile::tempdir().unwrap();
        let parties = [("admin".to_owned(), vec![]), ("node-1".to_owned(), vec!["127.0.0.1".parse().unwrap()])];
        ensure(dir.path(), &parties).unwrap();
        let first = TlsFiles::named(dir.path(), "node-1").read().unwrap();
        ensure(dir.path(), &parties).unwrap();
        assert_eq!(first, TlsFiles::named(dir.path(), "node-1").read().unwrap());
        let mode = fs::metadata(dir.path().join("node-1.key")).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0);
        assert!(
            kubeconfig(dir.path(), "admin", "https://127.0.0.1:1").unwrap().contains("server: https://127.0.0.1:1")
        );
    }
}
