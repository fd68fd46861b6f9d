//! Downloads an image over HTTP or HTTPS.
//!
//! *Invariants.*
//! - The address policy applies to every connection: to literal addresses, to resolved names and to redirects. The
//!   client connects only to addresses that were checked, or to the proxy in the agent's environment. A proxy resolves
//!   the name again, so it must enforce its own policy.
//! - A download resumes only if the server confirms that the file is unchanged, and the node has not restarted since.
//! - Errors omit the path, query and credentials of a URL, which can contain secrets.

use std::error::Error;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use addax_backup_store::Progress;
use reqwest::header::{CONTENT_RANGE, ETAG, HeaderName, IF_RANGE, LAST_MODIFIED, LOCATION, RANGE};
use reqwest::{Proxy, Response, StatusCode, Url};
use rustls::CertificateError;
use tokio::fs;
use tokio::time::timeout;
use tonic::Status;

use super::scratch::{Scratch, io_error};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest wait for the next data from the server.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const REDIRECTS_MAX: usize = 10;
/// Metadata services of public clouds that have no link-local address.
const METADATA_SERVICES: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// Whether the address reaches services that are meant only for the node itself.
pub(crate) fn is_local(address: IpAddr) -> bool {
    METADATA_SERVICES.contains(&address)
        || match address {
            IpAddr::V4(v4) => v4.is_loopback() || v4.is_link_local() || v4.octets()[0] == 0,
            // `::` and `::1` convert to addresses in 0.0.0.0/8.
            IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4().is_some_and(|v4| is_local(v4.into())),
        }
}

/// Completes the source file of `scratch` from `url`, without connecting to an address for which `is_denied` is true.
pub(super) async fn fetch(
    url: &str,
    is_denied: fn(IpAddr) -> bool,
    scratch: &Scratch,
    progress: &Progress,
) -> Result<(), Status> {
    if url.contains(addax_api::redact::MASK) {
        return Err(Status::invalid_argument(
            "the URL is redacted, as it is in a StorageClass from a system backup; use the complete URL",
        ));
    }
    let url = Url::parse(url).map_err(|error| Status::invalid_argument(format!("the URL is invalid: {error}")))?;
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").await.map_err(io_error)?;
    let saved = fs::read_to_string(scratch.validator()).await.unwrap_or_default();
    let length = scratch.received().await;
    let resume = saved.strip_prefix(&boot).filter(|saved| !saved.is_empty() && length > 0).map(|saved| (length, saved));

    let mut response = get(url.clone(), is_denied, resume).await?;
    let resumed_size = resume.and_then(|(length, saved)| {
        let is_unchanged = validator(&response).is_none_or(|current| current == saved);
        let range = header(&response, CONTENT_RANGE).filter(|_| response.status() == StatusCode::PARTIAL_CONTENT)?;
        size_if_rest(range, length).filter(|_| is_unchanged)
    });
    if resumed_size.is_none() && matches!(response.status().as_u16(), 206 | 416) {
        response = get(url, is_denied, None).await?;
    }
    let status = response.status();
    let server = origin(response.url());
    if resumed_size.is_none() && status != StatusCode::OK {
        let text = format!("{server} responded with {status}; check the URL");
        let is_transient = status.is_server_error() || matches!(status.as_u16(), 408 | 429);
        return Err(if is_transient { Status::unavailable(text) } else { Status::invalid_argument(text) });
    }
    let (offset, size) = resumed_size.map_or((0, response.content_length()), |size| (length, Some(size)));
    let mut file = scratch.receive(offset, size).await?;
    if offset == 0 {
        // The file was truncated first, so old data is never paired with the new validator.
        fs::write(scratch.validator(), boot + validator(&response).unwrap_or_default()).await.map_err(io_error)?;
    }
    while let Some(chunk) = response.chunk().await.map_err(|error| failed(&server, error))? {
        progress.set(file.append(&chunk).await?, size.unwrap_or(0));
    }
    file.finish().await
}

/// Returns the size of the file if a `Content-Range` covers exactly the bytes from `offset` to its end.
fn size_if_rest(range: &str, offset: u64) -> Option<u64> {
    let size: u64 = range.rsplit_once('/')?.1.parse().ok()?;
    (offset < size && range == format!("bytes {offset}-{}/{size}", size - 1)).then_some(size)
}

fn header(response: &Response, name: HeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

/// Returns the value that identifies this version of the file in an `If-Range` header.
fn validator(response: &Response) -> Option<&str> {
    header(response, ETAG).filter(|tag| !tag.starts_with("W/")).or_else(|| header(response, LAST_MODIFIED))
}

fn origin(url: &Url) -> String {
    url.origin().ascii_serialization()
}

/// Returns the error that `error` wraps. The `source` of an I/O error would skip it.
fn wrapped<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    match error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        Some(inner) => Some(inner),
        None => error.source(),
    }
}

/// Describes a failed request. A rejected certificate is retried too, because the node's CAs or the server may change.
fn failed(server: &str, error: reqwest::Error) -> Status {
    let error = error.without_url();
    let mut cause: &(dyn Error + 'static) = &error;
    while let Some(inner) = wrapped(cause) {
        cause = inner;
    }
    let reason = match cause.downcast_ref() {
        Some(rustls::Error::InvalidCertificate(problem)) => explain(problem),
        _ => cause.to_string(),
    };
    Status::unavailable(format!("cannot download from {server}: {reason}"))
}

/// Says why a server's certificate was rejected, and what to do about it.
fn explain(problem: &CertificateError) -> String {
    match problem {
        // The signature is bad if a trusted CA only has the same name as the issuer.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the server's certificate was not issued by a CA that the node trusts; add the CA to the node's \
             certificates, or to a directory in the agent's SSL_CERT_DIR"
                .to_owned()
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("the server's certificate is for another name ({problem}); correct the URL or the certificate")
        }
        _ => format!(
            "the server's certificate is invalid ({problem}); the server needs a current certificate that is not \
             itself a CA certificate"
        ),
    }
}

/// Sends a request and follows its redirects. `resume` has the offset and the validator of a partial download.
async fn get(mut url: Url, is_denied: fn(IpAddr) -> bool, resume: Option<(u64, &str)>) -> Result<Response, Status> {
    for _ in 0..=REDIRECTS_MAX {
        let server = origin(&url);
        let mut request = client(&url, addax_proxy::for_url(url.as_str()), is_denied).await?.get(url.clone());
        if let Some((offset, validator)) = resume {
            request = request.header(RANGE, format!("bytes={offset}-")).header(IF_RANGE, validator);
        }
        let response = request.send().await.map_err(|error| failed(&server, error))?;
        let Some(location) = header(&response, LOCATION).filter(|_| response.status().is_redirection()) else {
            return Ok(response);
        };
        let next = url.join(location).ok().filter(|next| ["http", "https"].contains(&next.scheme()));
        let next = next.ok_or_else(|| {
            Status::invalid_argument(format!("{server} redirects to an invalid or insecure URL; use the final URL"))
        })?;
        if url.scheme() == "https" && next.scheme() == "http" {
            return Err(Status::invalid_argument(format!(
                "{server} redirects to {}, which does not use HTTPS; use another server, or the final URL together \
                 with a checksum",
                origin(&next)
            )));
        }
        url = next;
    }
    Err(Status::invalid_argument(format!("the URL has more than {REDIRECTS_MAX} redirects; use the final URL")))
}

/// Resolves the host of the URL, checks its addresses, and returns a client that uses only these addresses or the `proxy`.
async fn client(url: &Url, proxy: Option<String>, is_denied: fn(IpAddr) -> bool) -> Result<reqwest::Client, Status> {
    let ("http" | "https", Some(host), Some(port)) = (url.scheme(), url.host_str(), url.port_or_known_default()) else {
        return Err(Status::invalid_argument("the URL must begin with http:// or https://"));
    };
    let resolved = timeout(CONNECT_TIMEOUT, tokio::net::lookup_host(format!("{host}:{port}"))).await;
    let addresses: Vec<SocketAddr> = match resolved.unwrap_or_else(|late| Err(late.into())) {
        Ok(addresses) => addresses.collect(),
        // A node behind a proxy often cannot resolve external names.
        Err(_) if proxy.is_some() => Vec::new(),
        Err(error) => return Err(Status::unavailable(format!("cannot resolve {host}: {error}"))),
    };
    if let Some(address) = addresses.iter().map(SocketAddr::ip).find(|address| is_denied(*address)) {
        return Err(Status::invalid_argument(format!(
            "the URL leads to {address}, which is a loopback, link-local or cloud metadata address; to allow such \
             addresses, recreate the image with --allow-local-addresses (spec.allowLocalAddresses)"
        )));
    }
    // This fails only if the process already has a provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = reqwest::Client::builder()
        .user_agent(concat!("addax/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .redirect(reqwest::redirect::Policy::none())
        .no_proxy()
        .http1_only()
        .resolve_to_addrs(host, &addresses);
    let uses_tls = url.scheme() == "https" || proxy.as_ref().is_some_and(|proxy| proxy.starts_with("https:"));
    // The error omits the value, which may contain a password.
    let invalid = |_| Status::unavailable("the agent's proxy variable must be a URL such as http://proxy:3128");
    let builder = match proxy {
        Some(proxy) => builder.proxy(Proxy::all(proxy).map_err(invalid)?),
        None => builder,
    };
    // Plain HTTP must work on a node without CA certificates.
    let builder = if uses_tls { builder } else { builder.tls_certs_only([]) };
    builder.build().map_err(|error| failed(&origin(url), error))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;
    use tonic::Code;

    use super::*;

    /// Sends each response to one connection, and returns the URL of the server.
    async fn serve(responses: Vec<&'static str>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/image?secret", listener.local_addr().unwrap());
        tokio::spawn(async move {
            for response in responses {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                while stream.read_line(&mut String::new()).await.unwrap() > 2 {}
                let response = format!("HTTP/1.1 {}", response.replace('|', "\r\n"));
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        url
    }

    #[tokio::test]
    async fn local_addresses_are_denied_in_every_notation() {
        let hosts = "localhost 127.1 0x7f000001 0.0.0.0 169.254.169.254 [::] [::1] [::ffff:127.0.0.1] [fe80::1]";
        for host in hosts.split(' ') {
            let error = client(&format!("http://{host}/").parse().unwrap(), None, is_local).await.unwrap_err();
            assert!(error.message().contains("loopback"), "{host}: {error}");
        }
        assert!(["10.0.0.1", "192.0.2.1", "2001:db8::1"].iter().all(|address| !is_local(address.parse().unwrap())));
    }

    #[tokio::test]
    async fn redirects_are_checked() {
        for (responses, expected) in [
            (vec!["302 Found|Location: http://127.0.0.2/||"], "127.0.0.2, which is a loopback"),
            (vec!["302 Found|Location: file:///etc/passwd||"], "invalid or insecure"),
            (vec!["302 Found|Location: /again||"; REDIRECTS_MAX + 1], "more than"),
        ] {
            let url = serve(responses).await.parse().unwrap();
            let error = get(url, |address| address != Ipv4Addr::LOCALHOST, None).await.unwrap_err();
            assert!(error.code() == Code::InvalidArgument && error.message().contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn a_download_resumes_only_with_the_rest_of_the_same_file() {
        let cut = "200 OK|ETag: \"1\"|Content-Length: 6||abc";
        let new = "200 OK|Content-Length: 2||xy";
        for (second, expected) in [
            ("206 Partial|ETag: \"1\"|Content-Range: bytes 3-5/6||def", "abcdef"),
            ("206 Partial|ETag: \"2\"|Content-Range: bytes 3-5/6||def", "xy"),
            ("206 Partial|ETag: \"1\"|Content-Range: bytes 2-5/6||cdef", "xy"),
            ("416 Unsatisfiable||", "xy"),
            (new, "xy"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let url = serve(vec![cut, second, new]).await;
            let scratch = Scratch::create(directory.path().into()).await.unwrap();
            let progress = Progress::default();
            let error = fetch(&url, |_| false, &scratch, &progress).await.unwrap_err();
            assert!(error.code() == Code::Unavailable && !error.message().contains("secret"), "{error}");
            assert!(!scratch.source().exists());
            fetch(&url, |_| false, &scratch, &progress).await.unwrap();
            assert_eq!(std::fs::read_to_string(scratch.source()).unwrap(), expected, "{second}");
        }
    }

    #[tokio::test]
    async fn a_proxy_is_used_only_for_allowed_addresses() {
        let proxy = Some(serve(vec!["200 OK|Content-Length: 0||"]).await);
        let closed: Url = "http://127.0.0.1:1/image".parse().unwrap();
        client(&closed, proxy.clone(), is_local).await.unwrap_err();
        let client = client(&closed, proxy, |_| false).await.unwrap();
        assert_eq!(client.get(closed).send().await.unwrap().status(), StatusCode::OK);
    }
}
