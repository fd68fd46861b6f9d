//! Validity periods of certificates, and the clock by which they are checked.

use jiff::fmt::rfc2822::DateTimeParser;
use jiff::{SignedDuration, Timestamp};
use kube::Client;

use crate::Error;

/// Largest difference from the API server's clock at which the local clock, which is more precise, is used.
const SKEW_MAX: SignedDuration = SignedDuration::from_mins(5);
/// Lifetime of a certificate that the cluster controller issues.
pub const LIFETIME: SignedDuration = SignedDuration::from_hours(90 * 24);

/// Whether a certificate, in PEM, is valid at `time`.
pub fn is_valid_at(certificate: &str, time: Timestamp) -> bool {
    let Ok((_, pem)) = x509_parser::pem::parse_x509_pem(certificate.as_bytes()) else { return false };
    pem.parse_x509().is_ok_and(|certificate| {
        let validity = certificate.validity();
        (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&time.as_second())
    })
}

/// The current time, taken from the API server if the local clock disagrees with it.
///
/// # Errors
/// When the API server is unreachable.
pub async fn cluster_time(client: &Client) -> Result<Timestamp, Error> {
    let response = client.send(http::Request::get("/version").body(Vec::new().into())?).await?;
    let header = response.headers().get(http::header::DATE);
    let server = header.and_then(|date| DateTimeParser::new().parse_timestamp(date.as_bytes()).ok());
    let local = Timestamp::now();
    let Some(server) = server.filter(|server| server.duration_since(local).abs() > SKEW_MAX) else { return Ok(local) };
    tracing::warn!(%local, %server, "this node's clock differs from the API server's; certificates follow the API server's");
    Ok(server)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_clock_of_the_api_server_overrides_a_wrong_local_one() {
        let service = tower::service_fn(async |_| {
            let response = http::Response::builder().header(http::header::DATE, "Sat, 01 Jan 2000 00:00:00 GMT");
            response.body(kube::client::Body::empty())
        });
        let time = cluster_time(&Client::new(service, addax_api::NAMESPACE)).await.unwrap();
        assert_eq!(time.to_string(), "2000-01-01T00:00:00Z");
    }
}
