//! Certificates of a cluster without Kubernetes. Control nodes have the key of the certificate authority (CA), and issue the
//! certificates of their own components at `addax up`. etcd has a separate CA.
//!
//! *Invariants.* Keys are readable only by their owner. Certificates do not expire and do not depend on the clock, because
//! a [Member](crate::member) decides whether a key is accepted. Valid certificates are kept; those that are missing, not
//! currently valid or not signed by the CA are reissued.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use addax_credentials::tls::TlsFiles;
use addax_credentials::validity::is_valid_at;
use addax_credentials::{AGENT_DNS_NAME, ControlPlaneId, Identity, public_key};
use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType,
};
use rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject};
use rustls::server::WebPkiClientVerifier;

use crate::delete;
use crate::kubeconfig::{server_name, successor_name};
use crate::layout::{NodeLayout, write_durable};
use crate::member::encode_key;

/// The names of the files of the administrator's certificate and of the API server's.
pub const ADMIN: &str = "admin";
pub const API_SERVER: &str = crate::kubeconfig::SERVER_NAME;
/// The names that no node may have, because other files in the directory use them.
pub(crate) const RESERVED: [&str; 5] = [ADMIN, API_SERVER, "ca", "etcd", "etcd-ca"];
/// The files that a new control node receives from an existing one.
pub(crate) const AUTHORITY_FILES: [&str; 3] = ["ca.key", "etcd-ca.crt", "etcd-ca.key"];

/// Common name of the CA.
const CA_NAME: &str = "addax local authority";

/// The identity of a certificate's holder, by the name of its files. The API server has none.
fn identity(party: &str) -> Option<Identity> {
    match party {
        API_SERVER => None,
        ADMIN => Some(Identity::Admin),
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
        issue_ca(CA_NAME, &ca_cert, &ca_key)?;
    }
    let issuer = issuer(pki, "ca")?;
    for (party, addresses) in parties {
        let files = TlsFiles::named(pki, party);
        if verify(&files, party).is_err() {
            is_replaced |= files.cert.exists();
            issue_certificate(&files, params(party, addresses)?, &issuer)?;
        }
    }
    Ok(is_replaced)
}

/// Adds the names of its control plane and of all predecessors to the API server's certificate, unless it has them.
/// `control_planes` lists the identities after the first one.
pub(crate) fn name_api_server(pki: &Path, address: IpAddr, control_planes: &[ControlPlaneId]) -> Result<()> {
    let Some(name) = control_planes.last().copied().map(server_name) else { return Ok(()) };
    let files = TlsFiles::named(pki, API_SERVER);
    let certificate = CertificateDer::from_pem_slice(files.read()?.cert_pem.as_bytes())?;
    if certificate.windows(name.len()).any(|bytes| bytes == name.as_bytes()) {
        return Ok(());
    }
    let mut params = params(API_SERVER, &[address])?;
    for (old, new) in [&ControlPlaneId::FIRST].into_iter().chain(control_planes).zip(control_planes) {
        for name in [successor_name(*old), server_name(*new)] {
            params.subject_alt_names.push(SanType::DnsName(name.try_into()?));
        }
    }
    issue_certificate(&files, params, &issuer(pki, "ca")?)
}

fn read(pki: &Path, file: &str) -> Result<String> {
    let path = pki.join(file);
    fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

fn issuer(pki: &Path, ca: &str) -> Result<Issuer<'static, KeyPair>> {
    let key = KeyPair::from_pem(&read(pki, &format!("{ca}.key"))?).context("cannot parse the CA key")?;
    Issuer::from_ca_cert_pem(&read(pki, &format!("{ca}.crt"))?, key).context("cannot parse the CA certificate")
}

/// Returns a certificate for the key of a signing `request`, and that key as a Member stores it.
pub fn issue_for_member(pki: &Path, identity: &Identity, request: &str) -> Result<(String, String)> {
    let request = CertificateSigningRequestParams::from_pem(request).context("the signing request is invalid")?;
    let certificate =
        always_valid(identity.certificate_params()?).signed_by(&request.public_key, &issuer(pki, "ca")?)?;
    Ok((certificate.pem(), encode_key(&request.public_key.subject_public_key_info())))
}

/// Returns the public key in the certificate of a component, as a Member stores it.
pub fn key_of(pki: &Path, party: &str) -> Result<String> {
    let path = TlsFiles::named(pki, party).cert;
    let key = CertificateDer::from_pem_file(&path).ok().and_then(|certificate| public_key(&certificate));
    key.map(|key| encode_key(&key)).with_context(|| format!("{} is missing or is not a certificate", path.display()))
}

/// The files with which the etcd member of this machine serves and calls, and with which the API server calls it.
pub(crate) fn etcd_files(pki: &Path) -> TlsFiles {
    TlsFiles { ca: pki.join("etcd-ca.crt"), ..TlsFiles::named(pki, "etcd") }
}

/// Creates the CA of a new etcd cluster.
pub(crate) fn issue_etcd_ca(pki: &Path) -> Result<()> {
    issue_ca("addax etcd authority", &pki.join("etcd-ca.crt"), &pki.join("etcd-ca.key"))
}

/// Issues the certificate of a node's etcd member for its current address. The key is kept, because etcd reads both files
/// for every connection.
pub(crate) fn issue_for_etcd(pki: &Path, node: &NodeLayout) -> Result<()> {
    let params =
        server_params("etcd", node.dns_name.as_deref().unwrap_or("etcd"), &[[127, 0, 0, 1].into(), node.address])?;
    issue_certificate(&etcd_files(pki), params, &issuer(pki, "etcd-ca")?)
}

/// Returns the contents of the [`AUTHORITY_FILES`].
pub(crate) fn read_authority(pki: &Path) -> Result<[String; 3]> {
    let [ca_key, etcd_ca, etcd_ca_key] = AUTHORITY_FILES.map(|file| read(pki, file));
    Ok([ca_key?, etcd_ca?, etcd_ca_key?])
}

/// Stores the contents of the [`AUTHORITY_FILES`] and the key of the administrator on a new control node.
pub(crate) fn write_authority(pki: &Path, contents: &[String; 3], admin_key: &KeyPair) -> Result<()> {
    for (file, text) in AUTHORITY_FILES.iter().zip(contents) {
        write_durable(&pki.join(file), text.as_bytes(), 0o600)?;
    }
    write_durable(&TlsFiles::named(pki, ADMIN).key, admin_key.serialize_pem().as_bytes(), 0o600)
}

/// Deletes the files of etcd and the keys of the other nodes, when a recovery has revoked the other control nodes.
pub(crate) fn forget_cluster(pki: &Path) -> Result<()> {
    let files = ["etcd.crt", "etcd.key", "etcd-ca.crt", "etcd-ca.key", crate::access::agents::FILE];
    files.into_iter().try_for_each(|file| delete(&pki.join(file)))
}

/// Deletes the files that only a control node has. The CA of another cluster is renamed instead, because this may be its
/// only copy.
pub(crate) fn give_up_authority(pki: &Path, is_same_cluster: bool) -> Result<()> {
    for file in ["ca.crt", "ca.key"].into_iter().filter(|_| !is_same_cluster && pki.join("ca.key").exists()) {
        fs::rename(pki.join(file), pki.join(format!("{file}.replaced")))
            .with_context(|| format!("cannot rename {file}"))?;
    }
    let known_nodes = (!is_same_cluster).then_some(crate::access::agents::FILE);
    let own = ["admin.crt", "admin.key", "apiserver.crt", "apiserver.key", "etcd.crt", "etcd.key"];
    own.into_iter().chain(AUTHORITY_FILES).chain(known_nodes).try_for_each(|file| delete(&pki.join(file)))
}

/// Whether the CA in the directory is that of a local cluster.
pub fn is_local(pki: &Path) -> bool {
    let certificate = CertificateDer::from_pem_file(pki.join("ca.crt"));
    certificate.is_ok_and(|der| der.windows(CA_NAME.len()).any(|bytes| bytes == CA_NAME.as_bytes()))
}

/// Checks a certificate as a peer would now.
pub(crate) fn verify(files: &TlsFiles, party: &str) -> Result<()> {
    let tls = files.read()?;
    let certificate = CertificateDer::from_pem_slice(tls.cert_pem.as_bytes())?;
    ensure!(Identity::from_certificate(&certificate) == identity(party), "the certificate has another identity");
    let has_agent_name = certificate.windows(AGENT_DNS_NAME.len()).any(|bytes| bytes == AGENT_DNS_NAME.as_bytes());
    ensure!(
        has_agent_name || !matches!(identity(party), Some(Identity::Host(_))),
        "the certificate is not for an agent"
    );
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(tls.ca_pem.as_bytes())?)?;
    let provider = rustls::crypto::ring::default_provider().into();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build()?;
    verifier.verify_client_cert(&certificate, &[], UnixTime::now())?;
    Ok(())
}

/// Makes a certificate valid at any time, including on a machine that boots with its clock at zero.
fn always_valid(mut params: CertificateParams) -> CertificateParams {
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(4096, 1, 1);
    params
}

fn issue_ca(name: &str, cert: &Path, key: &Path) -> Result<()> {
    let mut params = always_valid(CertificateParams::default());
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let pair = KeyPair::generate()?;
    let made = params.self_signed(&pair)?;
    write_durable(key, pair.serialize_pem().as_bytes(), 0o600)?;
    write_durable(cert, made.pem().as_bytes(), 0o600)
}

fn server_params(common_name: &str, dns_name: &str, addresses: &[IpAddr]) -> Result<CertificateParams> {
    let mut params = always_valid(CertificateParams::new([dns_name.to_owned()])?);
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.subject_alt_names.extend(addresses.iter().copied().map(SanType::IpAddress));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

fn params(party: &str, addresses: &[IpAddr]) -> Result<CertificateParams> {
    let Some(identity) = identity(party) else { return server_params(party, party, addresses) };
    let mut params = always_valid(identity.certificate_params()?);
    params.subject_alt_names.extend(addresses.iter().copied().map(SanType::IpAddress));
    Ok(params)
}

/// Issues a certificate. An existing key is kept, because a Member may have it.
fn issue_certificate(files: &TlsFiles, params: CertificateParams, issuer: &Issuer<'_, KeyPair>) -> Result<()> {
    let existing = fs::read_to_string(&files.key).ok().and_then(|pem| KeyPair::from_pem(&pem).ok());
    let pair = existing.map_or_else(KeyPair::generate, Ok)?;
    let made = params.signed_by(&pair, issuer)?;
    write_durable(&files.key, pair.serialize_pem().as_bytes(), 0o600)?;
    write_durable(&files.cert, made.pem().as_bytes(), 0o600)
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
    }
}
