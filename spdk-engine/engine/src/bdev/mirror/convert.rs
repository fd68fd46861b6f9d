//! Conversions between NVMe statuses and the errors of the mirror state machine.

use mirror_core::{HostError, LegError};
use nvme_wire::Status;
use nvme_wire::checksums::UNKNOWN_CHECKSUM;
use nvme_wire::status::StatusCodeType;

/// Converts the completion status of a leg I/O to a result for the state machine.
pub fn leg_result(status: Status) -> Result<(), LegError> {
    if status.is_success() {
        return Ok(());
    }
    let gone = [Status::ABORTED_SQ_DELETION, Status::TRANSIENT_TRANSPORT_ERROR, Status::ABORTED_BY_REQUEST];
    Err(match status.code_type() {
        StatusCodeType::Path => LegError::Gone,
        _ if gone.iter().any(|g| status.is(*g)) => LegError::Gone,
        _ if status.is(Status::CAPACITY_EXCEEDED) => LegError::NoSpace,
        _ if status.is(UNKNOWN_CHECKSUM) => LegError::Unverified,
        StatusCodeType::Media => LegError::Media,
        _ => LegError::Other,
    })
}

/// Converts an error to the status for the host. [`Status::INTERNAL_PATH_ERROR`] makes the target close the connection
/// instead of responding, so that the host fails over to another path and does not exhaust its retries here.
pub fn host_status(error: HostError) -> Status {
    match error {
        HostError::PathGone | HostError::Closing => Status::INTERNAL_PATH_ERROR,
        HostError::Media => Status::UNRECOVERED_READ_ERROR,
        HostError::NoSpace => Status::CAPACITY_EXCEEDED,
        HostError::OutOfRange => Status::LBA_OUT_OF_RANGE.with_dnr(),
        HostError::Busy => Status::COMMAND_INTERRUPTED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_map_to_state_machine_errors() {
        assert_eq!(leg_result(Status::SUCCESS), Ok(()));
        assert_eq!(leg_result(Status::HOST_PATHING_ERROR), Err(LegError::Gone));
        assert_eq!(leg_result(Status::CAPACITY_EXCEEDED.with_dnr()), Err(LegError::NoSpace));
        assert_eq!(leg_result(Status::WRITE_FAULT), Err(LegError::Media));
        assert_eq!(leg_result(Status::INVALID_FIELD), Err(LegError::Other));
    }
}
