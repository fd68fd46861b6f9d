//! CPU selection in the format of SPDK's `-m` option: a hexadecimal mask or a list in brackets.

/// Memory for the I/O buffers of one reactor, in MiB. Reactors that have less share their pools.
pub const REACTOR_MEMORY_MIB: u32 = 64;
/// The environment variable that, if it is `1`, lets the reactors of `addax-engine` run on any CPU. It is no option, because an older
/// engine image would reject that.
pub const NO_PINNING_VARIABLE: &str = "ADDAX_NO_PINNING";

/// A set of CPUs, parsed from a hexadecimal mask or a list in brackets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cpus(pub Vec<u32>);

/// Text that is not a valid, non-empty set of CPUs.
#[derive(Debug, thiserror::Error)]
#[error("invalid CPU set {0:?}: expected a mask like 0x3 or a list like [0,2-3], with CPU numbers below 1024")]
pub struct InvalidCpus(String);

/// Parses a mask such as 0x3 or a list such as `[0,2-3]`. CPU numbers must be below 1024.
///
/// # Errors
/// Fails if the text is malformed or names no CPU.
pub fn parse_cpus(text: &str) -> Result<Cpus, InvalidCpus> {
    let cpus = match text.strip_prefix('[').and_then(|t| t.strip_suffix(']')) {
        Some(list) => parse_list(list),
        None => parse_mask(text.strip_prefix("0x").or(text.strip_prefix("0X")).unwrap_or(text)),
    };
    cpus.filter(|cpus| !cpus.is_empty()).map(Cpus).ok_or_else(|| InvalidCpus(text.to_owned()))
}

fn parse_list(list: &str) -> Option<Vec<u32>> {
    let mut cpus = Vec::new();
    for part in list.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: u32 = first.trim().parse().ok()?;
        let last: u32 = last.trim().parse().ok()?;
        if first > last || last >= 1024 {
            return None;
        }
        cpus.extend(first..=last);
    }
    cpus.sort_unstable();
    cpus.dedup();
    Some(cpus)
}

fn parse_mask(hex: &str) -> Option<Vec<u32>> {
    if hex.len() > 256 {
        return None;
    }
    let mut cpus = Vec::new();
    for (place, digit) in hex.chars().rev().enumerate() {
        let bits = digit.to_digit(16)?;
        cpus.extend((0..4).filter(|bit| bits >> bit & 1 == 1).map(|bit| place as u32 * 4 + bit));
    }
    Some(cpus)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn masks_and_lists_name_cpus() {
        assert_eq!(parse_cpus("0x5").unwrap(), Cpus(vec![0, 2]));
        assert_eq!(parse_cpus("[0,2-3]").unwrap(), Cpus(vec![0, 2, 3]));
        for bad in ["0", "", "0xg", "[]", "[3-1]", "[9999]"] {
            assert!(parse_cpus(bad).is_err(), "{bad}");
        }
    }
}
