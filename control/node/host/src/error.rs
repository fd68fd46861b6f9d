//! The error type of this library. Callers decide by its kind, and only display its message.

use std::io;

use crate::linux::kernel::NoAuthentication;

/// The result of an operation on the host.
pub type Result<T> = std::result::Result<T, Error>;

/// A failed operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

macro_rules! kinds {
    ($($kind:ident, $constructor:ident, $doc:literal;)*) => {
        /// The category of an [`Error`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ErrorKind {
            $(#[doc = $doc] $kind,)*
        }

        impl Error {
            $(#[doc = $doc]
            pub fn $constructor(message: impl Into<String>) -> Self {
                Self::new(ErrorKind::$kind, message)
            })*
        }
    };
}

kinds! {
    InvalidArgument, invalid_argument, "The request is invalid.";
    NotFound, not_found, "The volume, its device or its mount does not exist.";
    AlreadyExists, already_exists, "The volume is already in use with other options.";
    FailedPrecondition, failed_precondition, "The state of the volume or the host must change before a retry can succeed.";
    PermissionDenied, permission_denied, "A passphrase is wrong, or the process lacks a privilege.";
    OutOfRange, out_of_range, "The volume is too small.";
    Aborted, aborted, "A concurrent change has interrupted the operation.";
    Unavailable, unavailable, "The cluster or the engine is not available yet.";
    DeadlineExceeded, deadline_exceeded, "A command has timed out.";
    Unsupported, unsupported, "The host lacks a kernel feature or a program.";
    NoAuthentication, no_authentication, "The kernel lacks NVMe authentication.";
    Internal, internal, "A system call or a command has failed.";
}

impl Error {
    /// Creates an error.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    /// Returns the category.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns what has failed, and what to do next.
    pub fn message(&self) -> &str {
        &self.message
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        let kind = match error.kind() {
            _ if error.get_ref().is_some_and(|cause| cause.is::<NoAuthentication>()) => ErrorKind::NoAuthentication,
            io::ErrorKind::ConnectionRefused => ErrorKind::Unavailable,
            io::ErrorKind::PermissionDenied => ErrorKind::PermissionDenied,
            io::ErrorKind::TimedOut => ErrorKind::DeadlineExceeded,
            io::ErrorKind::Unsupported => ErrorKind::Unsupported,
            _ => ErrorKind::Internal,
        };
        Self::new(kind, error.to_string())
    }
}
