//! Decides which requests of a browser the server accepts. These functions perform no I/O.
//!
//! On Kubernetes, the API server also applies the user's RBAC rules. The embedded API server has none, so these checks
//! alone restrict a read-only session there.

use addax_api::{GROUP, NAMESPACE};
use http::{HeaderMap, Method, header};

/// Whether a page of another origin has sent the request.
///
/// Browsers do not attach this server's tokens by themselves, but an authenticating proxy turns its cookie into one.
pub fn is_cross_origin(headers: &HeaderMap, authority: Option<&str>) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin" && site != "none";
    }
    let Some(origin) = headers.get(header::ORIGIN) else { return false };
    let own = authority.or_else(|| headers.get(header::HOST)?.to_str().ok());
    let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    own.is_none() || origin.map(|(_, authority)| authority) != own
}

/// Checks a request for the API server. `path` has no query. The error is the reason for the denial.
pub(crate) fn check(method: &Method, path: &str, read_only: bool) -> Result<(), &'static str> {
    // The API server decodes and normalizes paths, so only a path that is already canonical means the same to both.
    let is_plain = |segment: &&str| {
        !segment.starts_with('.')
            && !segment.is_empty()
            && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte))
    };
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    let is_secret = match segments[..] {
        _ if !path.starts_with('/') || !segments.iter().all(is_plain) => return Err("the path is not canonical"),
        ["api", "v1", "namespaces", NAMESPACE, "secrets", ..] => true,
        ["api", "v1", "namespaces", NAMESPACE, "events" | "configmaps", ..]
        | ["apis", GROUP | "events.k8s.io", _, "namespaces", NAMESPACE, _, ..] => false,
        _ => {
            return Err("the web UI has access only to Addax objects, events, Secrets and ConfigMaps of its namespace");
        }
    };
    if read_only && (is_secret || *method != Method::GET) {
        return Err(READ_ONLY);
    }
    Ok(())
}

/// The reason for denying a request of a read-only session.
pub const READ_ONLY: &str = "the session is read-only; log in with a link from `addax ui link`";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_only_session_cannot_write_or_reach_secrets_by_any_spelling() {
        let volumes = "/apis/addax.io/v1alpha1/namespaces/addax-system/volumes";
        let core = "/api/v1/namespaces/addax-system";
        assert_eq!(check(&Method::GET, volumes, true), Ok(()));
        assert_eq!(check(&Method::POST, &format!("{core}/secrets"), false), Ok(()));
        for method in [Method::POST, Method::PUT, Method::PATCH, Method::DELETE] {
            assert_eq!(check(&method, volumes, true), Err(READ_ONLY));
        }
        for rest in ["secrets", "secrets/key", "%73ecrets", "/secrets", "events/../secrets", "events/%2e%2e/secrets"] {
            assert!(check(&Method::GET, &format!("{core}/{rest}"), true).is_err(), "{rest}");
        }
        for path in [core, "/api/v1/secrets", "/api/v1/namespaces/default/events", &format!("{core}/pods/a/exec"), ""] {
            assert!(check(&Method::GET, path, false).is_err(), "{path}");
        }
    }

    #[test]
    fn other_origins_are_recognized_with_and_without_fetch_metadata() {
        for (name, value, expected) in [
            ("sec-fetch-site", "same-origin", false),
            ("sec-fetch-site", "same-site", true),
            ("origin", "http://127.0.0.1:7480", false),
            ("origin", "http://127.0.0.1:8000", true),
            ("origin", "null", true),
            ("accept", "*/*", false),
        ] {
            let pairs = [("host", "127.0.0.1:7480"), (name, value)];
            let headers = pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            assert_eq!(is_cross_origin(&headers, None), expected, "{name}: {value}");
        }
    }
}
