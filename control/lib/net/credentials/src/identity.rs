//! The identity of a component, and its representation in certificates and service accounts.

use std::fmt;

use addax_api::NAMESPACE;
use addax_api::name::validate_node_name;
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyUsagePurpose};

/// The DNS name in every agent's certificate. Each one also has `NODE.addax-agent`.
pub const AGENT_DNS_NAME: &str = "addax-agent";
/// The DNS name in the cluster controller's certificate.
pub const CONTROLLER_DNS_NAME: &str = "addax-cluster-controller";

/// An authenticated component. The string is the name of its node.
///
/// It is displayed as the common name of its certificate, such as `addax:manager:node-1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    /// The manager of a node.
    Manager(String),
    /// The agent of a node.
    Agent(String),
    /// Both the manager and the agent of a node that has no kubelet.
    Host(String),
    /// The CSI node plugin of a node.
    CsiNode(String),
    /// The CSI controller plugin.
    CsiController,
    /// The owner of a local cluster, or a user who can read the CA's key.
    Admin,
    /// A client of a cluster without Kubernetes, with its own name.
    Client(String),
    /// A user of a cluster without Kubernetes, with the user's name.
    User(String),
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Manager(node) => write!(f, "addax:manager:{node}"),
            Self::Agent(node) => write!(f, "addax:agent:{node}"),
            Self::Host(node) => write!(f, "addax:host:{node}"),
            Self::CsiNode(node) => write!(f, "addax:csi-node:{node}"),
            Self::CsiController => f.write_str("addax:csi-controller"),
            Self::Admin => f.write_str("addax:admin"),
            Self::Client(name) => write!(f, "addax:client:{name}"),
            Self::User(name) => write!(f, "addax:user:{name}"),
        }
    }
}

impl Identity {
    fn on_node(role: &str, node: &str) -> Option<Self> {
        validate_node_name(node).ok()?;
        let variant = match role {
            "manager" => Self::Manager,
            "agent" => Self::Agent,
            "host" => Self::Host,
            "csi-node" => Self::CsiNode,
            "client" => Self::Client,
            "user" => Self::User,
            _ => return None,
        };
        Some(variant(node.to_owned()))
    }

    /// The identity in the common name of a DER certificate, which the caller must have verified.
    pub fn from_certificate(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        match certificate.subject().iter_common_name().next()?.as_str().ok()?.strip_prefix("addax:")? {
            "admin" => Some(Self::Admin),
            "csi-controller" => Some(Self::CsiController),
            name => name.split_once(':').and_then(|(role, node)| Self::on_node(role, node)),
        }
    }

    /// The identity of a service account, given its user name and the node of the pod to which its token is bound.
    ///
    /// A host without a kubelet has no pod, so its service account is named `addax-host-NODE`.
    pub fn from_service_account(user: &str, bound_node: Option<&str>) -> Option<Self> {
        let role = user.strip_prefix("system:serviceaccount:")?.strip_prefix(NAMESPACE)?.strip_prefix(":addax-")?;
        match role {
            "csi-controller" => Some(Self::CsiController),
            "manager" | "agent" | "csi-node" => Self::on_node(role, bound_node?),
            _ => Self::on_node("host", role.strip_prefix("host-")?),
        }
    }

    /// The node whose manager this is.
    pub fn managed_node(&self) -> Option<&str> {
        match self {
            Self::Manager(node) | Self::Host(node) => Some(node),
            _ => None,
        }
    }

    /// The subject, names and key usages of its certificate. Only agents can use theirs as servers.
    ///
    /// # Errors
    /// When the name of the node is not ASCII.
    pub fn certificate_params(&self) -> Result<CertificateParams, rcgen::Error> {
        let names = match self {
            Self::Agent(node) | Self::Host(node) => vec![AGENT_DNS_NAME.to_owned(), format!("{node}.{AGENT_DNS_NAME}")],
            _ => Vec::new(),
        };
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, self.to_string());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !params.subject_alt_names.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        Ok(params)
    }
}

/// The SubjectPublicKeyInfo of a DER certificate.
pub fn public_key(certificate: &[u8]) -> Option<Vec<u8>> {
    x509_parser::parse_x509_certificate(certificate).ok().map(|(_, parsed)| parsed.public_key().raw.to_vec())
}

#[cfg(test)]
mod tests {
    use super::Identity::{self, *};

    #[test]
    fn an_identity_survives_its_certificate() {
        let node = || "a.example".to_owned();
        let key = rcgen::KeyPair::generate().unwrap();
        for identity in [
            Manager(node()),
            Agent(node()),
            Host(node()),
            CsiNode(node()),
            CsiController,
            Admin,
            Client(node()),
            User(node()),
        ] {
            let certificate = identity.certificate_params().unwrap().self_signed(&key).unwrap();
            assert_eq!(Identity::from_certificate(certificate.der()), Some(identity));
        }
        let other = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        assert_eq!(Identity::from_certificate(other.der()), None);
    }

    #[test]
    fn a_node_role_needs_a_bound_token_of_the_right_namespace() {
        let of = |user: &str, node| Identity::from_service_account(&format!("system:serviceaccount:{user}"), node);
        assert_eq!(of("addax-system:addax-manager", Some("a")), Some(Manager("a".to_owned())));
        assert_eq!(of("addax-system:addax-host-b", Some("a")), Some(Host("b".to_owned())));
        assert_eq!(of("addax-system:addax-manager", None), None);
        for user in ["default:addax-manager", "addax-system-2:addax-manager", "addax-system:addax-host"] {
            assert_eq!(of(user, Some("a")), None, "{user}");
        }
        assert_eq!(of("addax-system:addax-admin", Some("a")), None);
    }
}
