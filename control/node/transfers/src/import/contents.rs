//! Recognizes the contents of a file from its first and last bytes.
//!
//! A raw disk has no signature, so a file counts as one unless it has the signature of another format. Every signature is
//! specific enough not to match a boot sector or a file system.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use addax_api::volume::SECTOR_SIZES;
use addax_backup_store::Source;
use nix::libc::{EBADMSG, EILSEQ, EINVAL, EIO, ENODATA, EUCLEAN};

/// Number of bytes that are read from the start of a file. They include the second sector of either size.
const HEAD_BYTES: u64 = 8192;
const PAGE_BYTES: u64 = HEAD_BYTES / 2;
/// Size of a tar header, and of the footers of disk formats.
const RECORD_BYTES: usize = 512;

/// The offset, the signature and the name of each format that would otherwise be mistaken for a raw disk.
const SIGNATURES: &[(usize, &[u8], &str)] = &[
    (0, b"KDMV", "VMDK"),
    (0, b"COWD", "VMDK"),
    (0, b"\xbe\xba\xfe\xca\0\0\0\0", "VMDK"),
    (0, b"# Disk DescriptorFile", "VMDK"),
    (0, b"vhdxfile", "VHDX"),
    (0, b"conectix", "VHD"),
    (0, b"<<< ", "VDI"),
    (64, b"\x7f\x10\xda\xbe", "VDI"),
    (0, b"QED\0", "QED"),
    (0, b"WithoutFreeSpace", "Parallels"),
    (0, b"WithouFreSpacExt", "Parallels"),
    (0, b"Bochs Virtual HD Image", "Bochs"),
    (0, b"#!/bin/sh\n#V2.0 Format", "cloop"),
    (0, b"VMA\0", "VMA"),
    (0, b"\x3a\xff\x26\xed", "Android sparse"),
    (0, b"EVF\t\r\n\xff\0", "EWF"),
    (0, b"partclone-image", "Partclone"),
    (0, b"MSWIM\0\0\0", "WIM"),
    (0, b"\x1f\x8b\x08", "gzip"),
    (0, b"\x1f\x9d\x90", "compress"),
    (0, b"\xfd7zXZ\0", "xz"),
    (0, b"\x5d\0\0", "LZMA"),
    (0, b"LZIP", "lzip"),
    (0, b"\x89LZO\0", "lzop"),
    (0, b"\x04\x22\x4d\x18", "LZ4"),
    (0, b"\x02\x21\x4c\x18", "LZ4"),
    (0, b"\x28\xb5\x2f\xfd", "zstd"),
    (0, b"\x50\x2a\x4d\x18", "zstd"),
    (4, b"1AY&SY", "bzip2"),
    (0, b"PK\x03\x04", "ZIP"),
    (0, b"PK\x07\x08", "ZIP"),
    (0, b"7z\xbc\xaf\x27\x1c", "7z"),
    (0, b"Rar!\x1a\x07", "RAR"),
    (0, b"MSCF\0\0\0\0", "CAB"),
    (0, b"xar!", "XAR"),
    (0, b"!<arch>\n", "ar"),
    (0, b"\xed\xab\xee\xdb", "RPM"),
    (0, b"070701", "cpio"),
    (0, b"070702", "cpio"),
    (0, b"070707", "cpio"),
    (257, b"ustar", TAR),
    (0, b"<?xml", "XML"),
    (0, b"<!DOCTYPE", "HTML"),
    (0, b"<!doctype", "HTML"),
    (0, b"<html", "HTML"),
];
/// Signatures of formats whose only header is the last record of the file.
const FOOTERS: &[(&[u8], &str)] = &[(b"conectix", "VHD"), (b"koly\0\0\0\x04", "DMG")];
const TAR: &str = "tar or OVA";

/// The first bytes and the last record of a file.
pub(crate) struct Ends {
    head: Vec<u8>,
    tail: Vec<u8>,
}

impl Ends {
    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let mut head = Vec::new();
        (&file).take(HEAD_BYTES).read_to_end(&mut head)?;
        let mut tail = vec![0; head.len().min(RECORD_BYTES)];
        let offset = file.metadata()?.len().saturating_sub(tail.len() as u64);
        file.read_exact_at(&mut tail, offset)?;
        Ok(Self { head, tail })
    }

    pub(crate) async fn fetch(source: &dyn Source) -> io::Result<Self> {
        let size = source.size();
        let mut head = page(source, 0).await?;
        head.extend(page(source, PAGE_BYTES).await?);
        let offset = size.saturating_sub(RECORD_BYTES as u64);
        // An NBD server may accept only aligned reads.
        let skipped = offset % PAGE_BYTES;
        let mut tail = page(source, offset - skipped).await?;
        Ok(Self { head, tail: tail.split_off(skipped as usize) })
    }

    pub(crate) fn is_qcow2(&self) -> bool {
        self.has(0, b"QFI\xfb")
    }

    fn has(&self, offset: usize, signature: &[u8]) -> bool {
        self.head.get(offset..).is_some_and(|rest| rest.starts_with(signature))
    }

    /// Returns the name of the file's format, unless the file is a qcow2 image or may be a raw disk.
    pub(crate) fn foreign_format(&self) -> Option<&'static str> {
        if self.is_qcow2() {
            return None;
        }
        let header = SIGNATURES.iter().find(|(offset, signature, _)| self.has(*offset, signature));
        let footer = FOOTERS.iter().find(|(signature, _)| self.tail.starts_with(signature));
        header
            .map(|(_, _, name)| *name)
            .or(footer.map(|(_, name)| *name))
            .or(is_tar(&self.head).then_some(TAR))
            .or(is_binary_cpio(&self.head).then_some("cpio"))
    }

    /// Returns the sector size of a raw disk if a GUID partition table, which begins in the second sector, determines it.
    pub(crate) fn sector_size(&self) -> Option<u32> {
        match SECTOR_SIZES.map(|size| self.has(size as usize, b"EFI PART").then_some(size)) {
            [Some(size), None] | [None, Some(size)] => Some(size),
            _ => None,
        }
    }
}

/// Whether a read may have failed because of a bad sector. NBD servers send `EINVAL` for codes that the protocol lacks.
pub(crate) fn is_media_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(EIO | ENODATA | EILSEQ | EBADMSG | EUCLEAN | EINVAL))
}

/// Reads a page to look for signatures. A page with a media error has none.
async fn page(source: &dyn Source, start: u64) -> io::Result<Vec<u8>> {
    match source.fetch(start..start + PAGE_BYTES).await {
        Err(error) if is_media_error(&error) => Ok(vec![0; PAGE_BYTES as usize]),
        result => result.map(|(data, _)| data),
    }
}

/// Whether the first record has the checksum of a tar header. Old archives and volume labels have no other signature.
fn is_tar(head: &[u8]) -> bool {
    let Some(header) = head.get(..RECORD_BYTES) else { return false };
    let field = String::from_utf8_lossy(&header[148..156]);
    // The checksum counts its own field as spaces.
    let sum: u32 = header[..148].iter().chain(&[b' '; 8]).chain(&header[156..]).map(|byte| u32::from(*byte)).sum();
    u32::from_str_radix(field.trim_matches([' ', '\0']), 8) == Ok(sum)
}

/// Whether the data begins with a binary cpio header of either byte order. Its signature has only two bytes, so the
/// length of the first file name is checked as well.
fn is_binary_cpio(head: &[u8]) -> bool {
    let Some((header, name)) = head.split_at_checked(26) else { return false };
    let length = match header[..2] {
        [0xc7, 0x71] => u16::from_le_bytes([header[20], header[21]]),
        [0x71, 0xc7] => u16::from_be_bytes([header[20], header[21]]),
        _ => return false,
    };
    name.iter().position(|byte| *byte == 0).is_some_and(|end| end > 0 && end + 1 == usize::from(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ends of a 16 KiB file that is zero except for these parts.
    fn file(parts: &[(usize, &[u8])]) -> Ends {
        let mut data = vec![0; 16384];
        for (offset, part) in parts {
            data[*offset..][..part.len()].copy_from_slice(part);
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), data).unwrap();
        Ends::read(file.path()).unwrap()
    }

    #[test]
    fn archives_and_foreign_disks_are_recognized() {
        for mut header in [tar::Header::new_old(), tar::Header::new_ustar(), tar::Header::new_gnu()] {
            header.set_path("disk.raw").unwrap();
            header.set_cksum();
            assert_eq!(file(&[(0, header.as_bytes())]).foreign_format(), Some(TAR));
        }
        for (ends, expected) in [
            (file(&[(0, b"070701")]), "cpio"),
            (file(&[(0, b"\xc7\x71"), (20, b"\x05"), (26, b"disk")]), "cpio"),
            (file(&[(0, b"BZh11AY&SY")]), "bzip2"),
            (file(&[(0, b"# Disk DescriptorFile")]), "VMDK"),
            (file(&[(64, b"\x7f\x10\xda\xbe")]), "VDI"),
            (file(&[(510, b"\x55\xaa"), (16384 - 512, b"conectix")]), "VHD"),
        ] {
            assert_eq!(ends.foreign_format(), Some(expected));
        }
    }

    #[test]
    fn disks_are_accepted() {
        for ends in [
            file(&[]),
            file(&[(0, b"\xeb\x63\x90"), (510, b"\x55\xaa")]),
            file(&[(0, b"LUKS\xba\xbe")]),
            file(&[(0, b"\xc7\x71")]),
            file(&[(0, b"QFI\xfb"), (16384 - 512, b"conectix")]),
            Ends { head: Vec::new(), tail: Vec::new() },
        ] {
            assert_eq!(ends.foreign_format(), None);
        }
    }

    #[test]
    fn a_partition_table_determines_the_sector_size() {
        assert_eq!(file(&[(512, b"EFI PART")]).sector_size(), Some(512));
        assert_eq!(file(&[(4096, b"EFI PART")]).sector_size(), Some(4096));
        assert_eq!(file(&[(512, b"EFI PART"), (4096, b"EFI PART")]).sector_size(), None);
        assert_eq!(file(&[]).sector_size(), None);
    }
}
