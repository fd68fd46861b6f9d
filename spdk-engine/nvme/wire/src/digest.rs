//! Header and data digests: CRC-32C (TCP Transport 1.0, 3.3.1.1).
//!
//! Both go on the wire least significant byte first. A wrong header digest terminates the connection; a wrong data
//! digest only fails the command.

/// Bytes of a header or data digest.
pub const DIGEST_SIZE: usize = 4;

/// CRC-32C of `bytes`, as digests use it (3.3.1.1).
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}
