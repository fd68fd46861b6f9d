//! The kubeconfig files that Addax writes.
//!
//! A cluster that other machines can reach has one entry and one context for each API server: `addax`, `addax-2` and so on.
//! These entries verify the [name of a control plane](server_name) instead of an address, so addresses can change, and no client
//! uses an outdated control plane (one control plane, rule 39). `kubectl` uses the first entry, and Addax uses
//! [any](crate::failover).

use std::fmt::Write;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use addax_apiserver::TlsConfig;
use addax_credentials::{ControlPlaneId, Identity};
use anyhow::{Context, Result, anyhow};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kube::config::{Cluster, Kubeconfig};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};

/// The DNS name in the certificate of every API server.
pub const SERVER_NAME: &str = "apiserver";

/// The DNS name in the certificates of the API servers of a control plane and of its successors.
pub fn server_name(control_plane: ControlPlaneId) -> String {
    if control_plane.is_first() { SERVER_NAME.to_owned() } else { format!("{control_plane}.{SERVER_NAME}") }
}

/// The DNS name that only the API servers of a control plane's successors have.
pub(crate) fn successor_name(control_plane: ControlPlaneId) -> String {
    format!("after.{}", server_name(control_plane))
}

/// The control plane whose name an entry verifies.
fn verified_by(cluster: &Cluster) -> Option<ControlPlaneId> {
    match cluster.tls_server_name.as_ref()?.strip_suffix(SERVER_NAME)? {
        "" => Some(ControlPlaneId::FIRST),
        prefix => prefix.strip_suffix('.')?.parse().ok().map(ControlPlaneId),
    }
}

/// The control plane of the current context. Returns `None` unless Addax wrote the entry for a shared cluster.
pub fn control_plane(config: &Kubeconfig) -> Option<ControlPlaneId> {
    verified_by(current(config)?)
}

/// Returns a kubeconfig with embedded credentials. `control_plane` is set unless the cluster listens only on loopback.
pub fn text(user: &str, tls: &TlsConfig, servers: &[String], control_plane: Option<ControlPlaneId>) -> String {
    let credentials = json!({"client-certificate-data": STANDARD.encode(&tls.cert_pem), "client-key-data": STANDARD.encode(&tls.key_pem)});
    render(user, &credentials, &STANDARD.encode(&tls.ca_pem), servers, control_plane)
}

fn render(
    user: &str,
    credentials: &Value,
    ca: &str,
    servers: &[String],
    control_plane: Option<ControlPlaneId>,
) -> String {
    let user = json!(user);
    let server_name = control_plane.map(|id| format!("    tls-server-name: {}\n", server_name(id))).unwrap_or_default();
    let mut clusters = String::new();
    let mut contexts = String::new();
    for (server, number) in servers.iter().zip(1..) {
        let name = if number == 1 { "addax".to_owned() } else { format!("addax-{number}") };
        let namespace = addax_api::NAMESPACE;
        // Writing to a string cannot fail.
        let _ = writeln!(
            clusters,
            "- name: {name}\n  cluster:\n    server: {server}\n{server_name}    certificate-authority-data: {ca}"
        );
        let _ = writeln!(
            contexts,
            "- name: {name}\n  context:\n    cluster: {name}\n    user: {user}\n    namespace: {namespace}"
        );
    }
    let fields = credentials.as_object().into_iter().flatten();
    let fields: String =
        fields.map(|(name, value)| format!("    {name}: {}\n", value.as_str().unwrap_or_default())).collect();
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: addax\nclusters:\n{clusters}users:\n- name: {user}\n  user:\n{fields}\
         contexts:\n{contexts}"
    )
}

/// Writes a kubeconfig atomically, with mode 0600. Several processes may do so concurrently.
pub fn write(path: &Path, text: &str) -> Result<()> {
    let path = std::path::absolute(path)?;
    let directory = path.parent().with_context(|| format!("{} is not the path of a file", path.display()))?;
    addax_credentials::client::replace(directory, &path, text).map_err(|error| anyhow!(error))
}

/// The entry of the current context, if it names an API server of a shared cluster.
fn current(config: &Kubeconfig) -> Option<&Cluster> {
    let context = config.contexts.iter().find(|context| Some(&context.name) == config.current_context.as_ref())?;
    let name = &context.context.as_ref()?.cluster;
    let cluster = config.clusters.iter().find(|cluster| cluster.name == *name)?.cluster.as_ref()?;
    (verified_by(cluster).is_some() && cluster.certificate_authority_data.is_some()).then_some(cluster)
}

/// The URLs of all API servers of the current context's cluster, beginning with that of the context. The list is empty
/// unless Addax wrote the entry for a shared cluster.
pub fn servers(config: &Kubeconfig) -> Vec<String> {
    let Some(first) = current(config) else { return Vec::new() };
    let others = config.clusters.iter().filter_map(|cluster| cluster.cluster.as_ref()).filter(|other| {
        other.server != first.server && other.certificate_authority_data == first.certificate_authority_data
    });
    [first].into_iter().chain(others).filter_map(|cluster| cluster.server.clone()).collect()
}

/// The identity in the embedded certificate of the current context. Returns `None` unless Addax issued that certificate.
pub fn identity(config: &Kubeconfig) -> Option<Identity> {
    let context = config.contexts.iter().find(|context| Some(&context.name) == config.current_context.as_ref())?;
    let name = context.context.as_ref()?.user.as_ref()?;
    let user = config.auth_infos.iter().find(|user| user.name == *name)?.auth_info.as_ref()?;
    let pem = STANDARD.decode(user.client_certificate_data.as_ref()?).ok()?;
    Identity::from_certificate(&CertificateDer::from_pem_slice(&pem).ok()?)
}

/// Whether the file at `path` has nothing but the credentials of `member` for the cluster with this CA.
pub(crate) fn belongs_to(path: &Path, member: &Identity, ca_pem: &str) -> bool {
    Kubeconfig::read_from(path).is_ok_and(|found| {
        let ca = current(&found).and_then(|cluster| cluster.certificate_authority_data.clone());
        ca == Some(STANDARD.encode(ca_pem))
            && servers(&found).len() == found.clusters.len()
            && found.auth_infos.len() == 1
            && identity(&found).as_ref() == Some(member)
    })
}

/// Replaces the API servers and the control plane in the file at `path`, if it belongs to this user, describes only the cluster
/// of `of`, and has no later control plane.
pub(crate) fn update_servers(path: &Path, of: &Kubeconfig, urls: &[String], id: ControlPlaneId) -> Result<()> {
    let path = path.canonicalize()?;
    let found = Kubeconfig::read_from(&path)?;
    let known = servers(&found);
    let ca = current(&found).and_then(|cluster| cluster.certificate_authority_data.as_ref());
    let (Some(ca), [user]) = (ca, &found.auth_infos[..]) else { return Ok(()) };
    let is_ours = current(of).is_some_and(|cluster| cluster.certificate_authority_data.as_ref() == Some(ca))
        && known.len() == found.clusters.len()
        && fs::metadata(&path)?.uid() == nix::unistd::geteuid().as_raw();
    let recorded = control_plane(&found).unwrap_or_default();
    let is_current = recorded == id && known.len() == urls.len() && urls.iter().all(|url| known.contains(url));
    if !is_ours || is_current || recorded > id {
        return Ok(());
    }
    write(&path, &render(&user.name, &json!(user.auth_info), ca, urls, Some(id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_servers_of_a_file_are_replaced_unless_it_has_another_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kubeconfig");
        let tls = |ca: &str| TlsConfig { ca_pem: ca.to_owned(), ..TlsConfig::anonymous("cert".into(), "key".into()) };
        let urls = ["https://a:1", "https://[fd00::1]:2", "https://c:3"].map(str::to_owned);
        let first = ControlPlaneId::FIRST;
        let second = first.successor(1);
        let ours = text("123", &tls("ca"), &urls[..1], Some(first));
        let config = Kubeconfig::from_yaml(&ours).unwrap();
        write(&path, &ours).unwrap();
        update_servers(&path, &config, &urls[1..], second).unwrap();
        update_servers(&path, &config, &urls, first).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), text("123", &tls("ca"), &urls[1..], Some(second)));
        assert_eq!(servers(&Kubeconfig::read_from(&path).unwrap()), urls[1..]);

        for other in [text("u", &tls("other"), &urls[..1], Some(first)), text("u", &tls("ca"), &urls[..1], None)] {
            write(&path, &other).unwrap();
            update_servers(&path, &config, &urls, first).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), other);
        }
    }
}
