//! Error codes of responses: those of JSON-RPC, and the negated errno values on which a caller acts.
//!
//! An `addax_*` method reports the reason for a failure in the code. Its message is for people and may change.

/// The request is not valid JSON.
pub const PARSE: i64 = -32700;
/// The request is not valid JSON-RPC.
pub const INVALID_REQUEST: i64 = -32600;
/// The method does not exist. This code says nothing about the object that the parameters name.
pub const METHOD_NOT_FOUND: i64 = -32601;
/// A parameter is invalid. SPDK's methods also use this code for many other failures.
pub const INVALID_PARAMS: i64 = -32602;
/// The call failed for a reason that has no code of its own.
pub const INTERNAL: i64 = -32603;
/// The method is not allowed in the current phase of the process.
pub const WRONG_PHASE: i64 = -1;
/// `ENOENT`: an entry, such as a leg of a mirror or an lvol of an lvstore, does not exist.
pub const NO_ENTRY: i64 = -2;
/// `ENXIO`: a controller has no matching path.
pub const NO_ADDRESS: i64 = -6;
/// `EBUSY`: another operation is using the object, or a mirror has rejected the operation.
pub const BUSY: i64 = -16;
/// `EEXIST`: the object already exists.
pub const EXISTS: i64 = -17;
/// `ENODEV`: the object does not exist.
pub const NO_DEVICE: i64 = -19;
/// `EINVAL`: the operation does not apply to the object.
pub const INVALID: i64 = -22;
/// `ENOSPC`: the disk or its metadata area is full.
pub const NO_SPACE: i64 = -28;
/// `ENODATA`: a block that the operation must copy is unreadable.
pub const NO_DATA: i64 = -61;
