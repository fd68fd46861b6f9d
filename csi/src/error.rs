//! Conversions between the errors of the host library and gRPC statuses.

use addax_host::{Error, ErrorKind};
use tonic::{Code, Status};

const CODES: [(ErrorKind, Code); 11] = [
    (ErrorKind::InvalidArgument, Code::InvalidArgument),
    (ErrorKind::NotFound, Code::NotFound),
    (ErrorKind::AlreadyExists, Code::AlreadyExists),
    (ErrorKind::FailedPrecondition, Code::FailedPrecondition),
    (ErrorKind::PermissionDenied, Code::PermissionDenied),
    (ErrorKind::OutOfRange, Code::OutOfRange),
    (ErrorKind::Aborted, Code::Aborted),
    (ErrorKind::Unavailable, Code::Unavailable),
    (ErrorKind::DeadlineExceeded, Code::DeadlineExceeded),
    (ErrorKind::Unsupported, Code::FailedPrecondition),
    (ErrorKind::NoAuthentication, Code::FailedPrecondition),
];

pub fn to_status(error: Error) -> Status {
    let found = CODES.iter().find(|(kind, _)| *kind == error.kind());
    Status::new(found.map_or(Code::Internal, |(_, code)| *code), error.message())
}

pub fn from_status(status: Status) -> Error {
    let found = CODES.iter().find(|(_, code)| *code == status.code());
    Error::new(found.map_or(ErrorKind::Internal, |(kind, _)| *kind), status.message())
}
