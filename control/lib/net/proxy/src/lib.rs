//! Selects the HTTP proxy for a server from `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`, in either case.
//!
//! Backup targets, image downloads and Kubernetes clients share these rules, because those of their libraries differ.
//!
//! *Invariants.* Loopback and link-local addresses and Kubernetes Services are always reached directly.
//!
//! *Failures.* An entry of `NO_PROXY` that cannot be parsed matches no server.

use hyper_util::client::proxy::matcher::Matcher;
use url::Url;

/// The servers that a proxy on another machine cannot reach, in the syntax of `NO_PROXY`.
const DIRECT: &str = "localhost,127.0.0.0/8,::1,169.254.0.0/16,fe80::/10,svc,cluster.local";

/// Returns the URL of the proxy that the environment selects for `url`. It can contain a password.
#[must_use]
pub fn for_url(url: &str) -> Option<String> {
    select(url, |name| std::env::var(name).ok())
}

fn select(url: &str, environment: impl Fn(&str) -> Option<String>) -> Option<String> {
    let variable = |prefix: &str| {
        let name = format!("{prefix}_proxy");
        [name.to_uppercase(), name].iter().find_map(|name| environment(name).filter(|value| !value.trim().is_empty()))
    };
    let url = Url::parse(url).ok()?;
    let proxy = variable(url.scheme()).or_else(|| variable("all"))?;
    let scheme = if proxy.contains("://") { "" } else { "http://" };
    let is_direct = is_listed(DIRECT, &url) || variable("no").is_some_and(|list| is_listed(&list, &url));
    (!is_direct).then(|| format!("{scheme}{}", proxy.trim()))
}

/// Whether a list in the syntax of `NO_PROXY` contains the server of `url`.
pub fn is_listed(list: &str, url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_end_matches('.');
    let Ok(server) = format!("http://{host}").parse() else { return false };
    let port = format!(":{}", url.port_or_known_default().unwrap_or_default());
    // Unlike `kubectl`, the matcher accepts neither ports nor `*.DOMAIN`, and does not apply `*` to addresses.
    list.split([',', ' ']).any(|entry| {
        let name = entry.strip_suffix(&port).unwrap_or(entry).trim_matches(['[', ']', '.', '*']);
        entry == "*" || Matcher::builder().all("http://proxy").no(name).build().intercept(&server).is_none()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_uses_the_proxy_unless_it_is_local_or_listed() {
        let proxy = |url: &str, no_proxy: &str| {
            let variables = [("HTTPS_PROXY", ""), ("https_proxy", "10.0.0.9:3128"), ("NO_PROXY", no_proxy)];
            select(url, |name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()))
        };
        let list = "10.0.0.0/24, *.Corp.test,,fd00::/8,api.test:6443,192.0.2.1,<local>,1/x,";
        for host in "10.0.0.7 s3.corp.test [fd00::1] api.test:6443 192.0.2.1 127.0.0.2 [::1] s3.minio.svc".split(' ') {
            assert_eq!(proxy(&format!("https://{host}"), list), None, "{host}");
        }
        for host in "10.0.1.7 notcorp.test [2001:db8::1] api.test 192.0.2.10".split(' ') {
            let url = format!("https://{host}");
            assert_eq!(proxy(&url, list).as_deref(), Some("http://10.0.0.9:3128"), "{host}");
            assert_eq!(proxy(&url, "*"), None, "{host}");
        }
        assert_eq!(proxy("http://example.test", ""), None);
    }
}
