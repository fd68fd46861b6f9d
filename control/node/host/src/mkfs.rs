//! The allow-list for the `mkfsOptions` parameter.
//!
//! `mkfs` runs as root on the node, and some of its options read or write other paths: `-d` and `--rootdir` copy a directory into
//! the volume, `-J device=` and `-l logdev=` overwrite a device, and `-z` writes a file.
//!
//! *Invariant.* Every accepted option has exactly one value, and no value can name a file.

use crate::Error;
use crate::capability::{FileSystem, VolumeAccess};

/// The allowed options of a file system. An option with suboptions lists the allowed ones.
fn allowed(file_system: FileSystem) -> &'static [(&'static str, &'static str)] {
    match file_system {
        FileSystem::Ext4 => &[
            ("-b", ""),
            ("-C", ""),
            ("-e", ""),
            ("-G", ""),
            ("-i", ""),
            ("-I", ""),
            ("-L", ""),
            ("-m", ""),
            ("-N", ""),
            ("-O", ""),
            ("-T", ""),
            ("-J", "size fast_commit_size"),
            (
                "-E",
                "stride stripe_width stripe-width lazy_itable_init lazy_journal_init discard nodiscard root_owner quotatype",
            ),
        ],
        FileSystem::Xfs => &[
            ("-L", ""),
            ("-b", "size"),
            ("-s", "size"),
            ("-d", "agcount agsize su sw sunit swidth"),
            ("-i", "size maxpct sparse nrext64"),
            ("-l", "size su sunit lazy-count"),
            ("-m", "crc finobt reflink rmapbt bigtime inobtcount"),
            ("-n", "size ftype"),
        ],
        FileSystem::Btrfs => &[
            ("-L", ""),
            ("--label", ""),
            ("-d", ""),
            ("--data", ""),
            ("-m", ""),
            ("--metadata", ""),
            ("-n", ""),
            ("--nodesize", ""),
            ("-s", ""),
            ("--sectorsize", ""),
            ("-O", ""),
            ("--features", ""),
            ("--csum", ""),
        ],
    }
}

/// Checks `options` for the file system of a request. A block volume is never formatted.
///
/// # Errors
/// The error names the first argument that is not allowed and lists the alternatives.
pub fn check_request(how: &VolumeAccess, options: &[String]) -> Result<(), Error> {
    let checked = if how.block { Ok(()) } else { check(how.file_system.unwrap_or_default(), options) };
    checked.map_err(|error| Error::invalid_argument(format!("mkfsOptions: {error}")))
}

fn check(file_system: FileSystem, options: &[String]) -> Result<(), String> {
    let table = allowed(file_system);
    let name = file_system.name();
    for pair in options.chunks(2) {
        let option = &pair[0];
        let value = pair.get(1).map_or("", String::as_str);
        let Some((_, suboptions)) = table.iter().find(|(known, _)| known == option) else {
            let all = table.iter().map(|(known, _)| *known).collect::<Vec<_>>().join(", ");
            return Err(format!(
                "{option:?} is not allowed for {name}; use {all}, each followed by a space and a value"
            ));
        };
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.,=^:".contains(c);
        if value.is_empty() || value.starts_with('-') || !value.chars().all(is_plain) {
            return Err(format!("the value {value:?} of {option} is not allowed; use letters, digits and _-.,=^:"));
        }
        let mut keys = value.split(',').map(|part| part.split_once('=').map_or(part, |(key, _)| key));
        if let Some(key) = keys.find(|key| !suboptions.is_empty() && !suboptions.split(' ').any(|known| known == *key))
        {
            return Err(format!("suboption {key:?} of {option} is not allowed for {name}; use one of: {suboptions}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::FileSystem::*;
    use super::*;

    #[test]
    fn tuning_is_allowed_and_paths_are_not() {
        let is_allowed = |file_system, line: &str| {
            check(file_system, &line.split(' ').map(str::to_owned).collect::<Vec<_>>()).is_ok()
        };
        assert!(is_allowed(Ext4, "-I 256 -b 4096 -O ^metadata_csum,^64bit -E stride=16,lazy_itable_init=0"));
        assert!(is_allowed(Xfs, "-m reflink=1 -d su=64k,sw=4") && is_allowed(Btrfs, "--label data -m dup"));
        for (file_system, line) in [
            (Ext4, "-d etc"),
            (Ext4, "-detc"),
            (Ext4, "-z undo"),
            (Ext4, "-J device=LABEL=root"),
            (Ext4, "-L -d etc"),
            (Ext4, "-L a /dev/sda"),
            (Ext4, "-L"),
            (Xfs, "-p proto"),
            (Xfs, "-l size=64m,logdev=sda"),
            (Xfs, "-d file,name=passwd"),
            (Btrfs, "--rootdir=etc -L"),
            (Btrfs, "-r etc"),
            (Btrfs, "-L /dev/sda"),
        ] {
            assert!(!is_allowed(file_system, line), "{line}");
        }
    }
}
