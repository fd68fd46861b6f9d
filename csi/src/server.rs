//! The gRPC server of a plugin.
//!
//! *Failures.* A stale socket of an earlier plugin is replaced. Any other file at the path causes an error.

use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tokio::net::UnixListener;
use tonic::service::Routes;

use crate::identity::Identity;
use crate::pb::identity_server::IdentityServer;

/// An endpoint that is not of the form `unix:///PATH`.
#[derive(Debug, thiserror::Error)]
#[error("invalid endpoint {0:?}: expected unix:///PATH")]
pub struct InvalidEndpoint(String);

/// Extracts the path from `unix:///PATH`.
///
/// # Errors
/// Fails if the text has another form.
pub fn parse_endpoint(text: &str) -> Result<PathBuf, InvalidEndpoint> {
    let path = text.strip_prefix("unix://").filter(|path| path.starts_with('/'));
    path.map(PathBuf::from).ok_or_else(|| InvalidEndpoint(text.to_owned()))
}

/// Serves `services` and the identity service until the future is dropped.
pub async fn serve(socket: &Path, services: Routes, identity: Identity) -> io::Result<()> {
    if socket.symlink_metadata().is_ok_and(|found| found.file_type().is_socket()) {
        std::fs::remove_file(socket)?;
    }
    let listener = UnixListener::bind(socket)?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;
    tracing::info!(socket = %socket.display(), "serving");
    let router = services.add_service(IdentityServer::new(identity)).into_axum_router();
    addax_listener::http::serve_anonymous(listener, router, || Ok(None)).await;
    Ok(())
}
