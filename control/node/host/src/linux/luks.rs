//! Checks that a LUKS volume really encrypts. Its header is not authenticated, so whoever can write the volume can replace the
//! ciphers without knowing the passphrase. Each check returns the reason for a refusal. No I/O.

use serde_json::Value;

const CIPHER: &str = "aes-xts-plain64";
/// Addax formats with 512 bits. Adopted volumes may have 256.
const KEY_BITS: [u64; 2] = [256, 512];

/// Checks the output of `cryptsetup status`.
pub(crate) fn check_status(status: &str) -> Result<(), String> {
    let values = |name: &str| -> Vec<&str> {
        status.lines().filter_map(|line| line.trim_start().strip_prefix(name)).map(str::trim).collect()
    };
    let ciphers = values("cipher:");
    let sizes = values("keysize:");
    let is_strong =
        |size: &str| size.split(' ').next().and_then(|n| n.parse().ok()).is_some_and(|n| KEY_BITS.contains(&n));
    if !values("reencryption:").is_empty() {
        Err("a reencryption is in progress".to_owned())
    } else if ciphers != [CIPHER] {
        Err(format!("the cipher is {ciphers:?}, not {CIPHER}"))
    } else if !matches!(sizes[..], [size] if is_strong(size)) {
        Err(format!("the key size is {sizes:?}, not 256 or 512 bits"))
    } else {
        Ok(())
    }
}

/// Checks the JSON metadata of a LUKS2 header. A key slot with a null cipher accepts any passphrase and yields a volume key that
/// the attacker chose, which the active mapping does not reveal.
pub(crate) fn check_metadata(json: &str) -> Result<(), String> {
    let header: Value = serde_json::from_str(json).map_err(|error| format!("the header is malformed: {error}"))?;
    let all = |name: &str| header[name].as_object().into_iter().flatten();
    let is_strong = |of: &Value| KEY_BITS.iter().any(|bits| of["key_size"] == bits / 8);
    for (id, slot) in all("keyslots") {
        if slot["type"] != "luks2"
            || slot["area"]["encryption"] != CIPHER
            || !is_strong(slot)
            || !is_strong(&slot["area"])
        {
            return Err(format!("key slot {id:?} does not use {CIPHER} with 256 or 512 bits"));
        }
    }
    match all("segments").collect::<Vec<_>>()[..] {
        [(_, segment)] if segment["type"] == "crypt" && segment["encryption"] == CIPHER => Ok(()),
        _ => Err(format!("the data is not a single segment that uses {CIPHER}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weak_mappings_and_key_slots_are_refused() {
        let status = "/dev/mapper/addax-v is active and is in use.\n  type:    LUKS2\n  cipher:  aes-xts-plain64\n  \
            keysize: 512 bits\n  key location: dm-crypt\n  device:  /dev/nvme0n1\n";
        check_status(status).unwrap();
        for (old, new) in
            [(CIPHER, "cipher_null-ecb"), ("512", "0"), ("LUKS2", "LUKS2\n  reencryption:  in-progress"), (status, "")]
        {
            check_status(&status.replace(old, new)).unwrap_err();
        }
        let json = r#"{"keyslots":{"0":{"type":"luks2","key_size":64,"area":{"encryption":"aes-xts-plain64","key_size":64}}},
            "segments":{"0":{"type":"crypt","encryption":"aes-xts-plain64"}}}"#;
        check_metadata(json).unwrap();
        for (old, new) in [
            ("aes-xts-plain64\",", "cipher_null-ecb\","),
            ("aes-xts-plain64\"}", "cipher_null-ecb\"}"),
            ("luks2", "reencrypt"),
            (":64", ":1"),
            (json, "{}"),
        ] {
            check_metadata(&json.replace(old, new)).unwrap_err();
        }
    }
}
