//! HTTP/1 and HTTP/2, including gRPC, on the connections of a bounded listener.

use std::time::Duration;

use axum::Router;
use axum::http::Extensions;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tower::Service;

use crate::{Error, Listener};

/// Time that an HTTP/1 client has to send its next request. It is longer than the 90 s after which clients usually close idle
/// connections, so that no request meets a connection that is being closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval of HTTP/2 pings, which detect a peer that has disappeared.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of established connections of a server that does not authenticate its clients.
const ANONYMOUS_MAX: usize = 64;

/// Serves one connection until the client closes it, or gracefully until `shutdown`.
///
/// # Errors
/// When the connection or the service fails.
pub async fn serve_connection<S>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    service: S,
    shutdown: &CancellationToken,
    prepare: impl Fn(&mut Extensions) + Send + 'static,
) -> Result<(), Error>
where
    S: Service<hyper::Request<hyper::body::Incoming>, Response = axum::response::Response> + Clone + Send + 'static,
    S::Error: Into<Error>,
    S::Future: Send,
{
    let service = hyper::service::service_fn(move |mut request| {
        prepare(request.extensions_mut());
        service.clone().call(request)
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    // Watches and long polls share one connection, so their number must not be limited to hyper's default of 200.
    builder.http2().timer(TokioTimer::new()).keep_alive_interval(Some(PING_INTERVAL)).max_concurrent_streams(1024);
    let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        result = connection.as_mut() => return result,
        () = shutdown.cancelled() => connection.as_mut().graceful_shutdown(),
    }
    connection.await
}

/// Serves clients without authenticating them, until the future is dropped. The first request completes the handshake.
///
/// `tls` is called for each connection, so that a renewed certificate takes effect. It returns `None` for plain HTTP.
pub async fn serve_anonymous<L>(listener: L, router: Router, tls: impl Fn() -> Result<Option<TlsAcceptor>, Error>)
where
    L: Listener<Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static>,
{
    crate::serve(listener, ANONYMOUS_MAX, &CancellationToken::new(), |stream, handshake| {
        let tls = tls();
        let router = router.clone();
        let never = CancellationToken::new();
        let prepare = move |_: &mut Extensions| handshake.complete();
        async move {
            match tls? {
                Some(tls) => serve_connection(tls.accept(stream).await?, router, &never, prepare).await,
                None => serve_connection(stream, router, &never, prepare).await,
            }
        }
    })
    .await;
}
