//! Formats values for messages, and parses the sizes and durations that users type.

pub use addax_api::quantity::format_rounded as bytes;
use anyhow::{Context as _, Result, anyhow, ensure};
use serde::Serialize;

/// Maximum volume size, in bytes.
const SIZE_MAX: i64 = 64 << 40;

/// Escapes control characters, so that text from an object cannot forge lines or send commands to the terminal.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() }).collect()
}

/// The items separated by commas, or `none`.
pub fn list(items: &[impl ToString]) -> String {
    if items.is_empty() {
        "none".to_owned()
    } else {
        items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }
}

/// The name of an enum variant without fields, spelled as in JSON output.
pub fn word(variant: &impl Serialize) -> String {
    serde_json::to_value(variant).unwrap_or_default().as_str().unwrap_or_default().to_owned()
}

/// Parses a size such as `10GiB`, `512Mi`, `1G` or a plain number of bytes. All units are powers of 1024.
///
/// # Errors
/// Returns a message with the invalid value and the expected format.
pub fn parse_size(text: &str) -> Result<i64> {
    let refuse =
        || anyhow!("{text:?} is not a size: expected an integer followed by B, KiB, MiB, GiB or TiB, such as 10GiB");
    let trimmed = text.trim();
    let digits = trimmed.chars().take_while(char::is_ascii_digit).count();
    let number: i64 = trimmed[..digits].parse().map_err(|_| refuse())?;
    let shift = match trimmed[digits..].trim().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "ki" | "kib" => 10,
        "m" | "mi" | "mib" => 20,
        "g" | "gi" | "gib" => 30,
        "t" | "ti" | "tib" => 40,
        _ => return Err(refuse()),
    };
    number.checked_mul(1 << shift).ok_or_else(|| anyhow!("{text:?} exceeds the maximum size"))
}

/// Parses durations such as `30d`, `12h`, `90m` or `45s` into seconds.
///
/// # Errors
/// Returns a message with the invalid value and the expected format.
pub fn parse_duration(text: &str) -> Result<i64> {
    let refuse = || anyhow!("{text:?} is not a duration: expected an integer followed by d, h, m or s, such as 30d");
    let (number, unit) = text.split_at(text.len() - text.chars().next_back().map_or(0, char::len_utf8));
    let factor = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86400,
        _ => return Err(refuse()),
    };
    let number: u32 = number.parse().map_err(|_| refuse())?;
    Ok(i64::from(number) * factor)
}

/// Parses a size and checks that it is valid for a volume.
pub fn parse_volume_size(text: &str) -> Result<i64> {
    let size = parse_size(text)?;
    ensure!(
        (addax_api::MIB..=SIZE_MAX).contains(&size) && size % addax_api::MIB == 0,
        "must be a multiple of 1 MiB, from 1 MiB to 64 TiB"
    );
    Ok(size)
}

/// Parses a retention period into seconds.
pub fn parse_retention(text: &str) -> Result<u32> {
    let seconds = parse_duration(text).ok().and_then(|seconds| u32::try_from(seconds).ok());
    let seconds = seconds.filter(|seconds| *seconds <= addax_api::trash::RETENTION_SECONDS_MAX);
    seconds.context("must be a duration from 0s to 365d, such as 12h")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_and_shown() {
        assert_eq!(parse_size("1GiB").unwrap(), 1 << 30);
        assert_eq!(parse_size("512 Mi").unwrap(), 512 << 20);
        assert_eq!(parse_size("4096").unwrap(), 4096);
        for bad in ["", "-1", "1.5G", "GiB", "1 parsec", "99999999999999TiB"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
        assert_eq!(bytes(1 << 30), "1 GiB");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(0), "0 B");
    }

    #[test]
    fn durations_are_read() {
        assert_eq!(parse_duration("30d").unwrap(), 30 * 86400);
        assert_eq!(parse_duration("90m").unwrap(), 5400);
        for bad in ["", "d", "5", "-1s", "1.5h", "1 h", "1ä"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }
}
