//! Recognizes the source of an import by its contents, because NBD gives an export no identity ("identity, not names",
//! rule 29; ADR 94).
//!
//! *Invariants.* The cost of a comparison is bounded, whatever the size of the source. Stored digests depend on the fixed
//! positions of the samples, so these never change.
//!
//! *Failures.* A sample with a media error has a digest of its own, so that a failing disk can still be imported.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use addax_api::facts::SourceEvidence;
use addax_backup_store::{Source, is_zero};
use futures::future::try_join_all;
use ring::digest::SHA256;

use super::BLOCK_BYTES;
use super::ranges::Ranges;
use crate::import::contents::is_media_error;

const MIB: u64 = 1 << 20;
const SAMPLE_BYTES: u64 = 4096;
/// Number of samples that are spread over the whole source.
const EVEN_SAMPLES: u64 = 512;
/// Number of samples that are spread over its allocated ranges.
const ALLOCATED_SAMPLES: u64 = 128;
/// Number of bytes at the start of a partition that include the superblock of ext4, XFS or Btrfs.
const HEADER_BYTES: u64 = 68 << 10;
const PARTITIONS_MAX: usize = 16;
/// Maximum number of copied blocks that serve as samples.
const BLOCKS_MAX: usize = 32;
/// Maximum number of blocks, and of separate ranges, for which everything that was copied is compared.
const COPIED_BLOCKS_MAX: u64 = 128;
const COPIED_RANGES_MAX: usize = 256;

/// Returns the first half of the SHA-256 digest, in hexadecimal.
pub(super) fn digest(data: &[u8]) -> String {
    ring::digest::digest(&SHA256, data).as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Reads ranges concurrently. A range with a media error yields no data.
pub(super) async fn read(source: &dyn Source, ranges: &[Range<u64>]) -> io::Result<Vec<Vec<u8>>> {
    let mut reads = Vec::new();
    for range in ranges {
        let fetched = source.fetch(range.clone());
        reads.push(async move {
            match fetched.await {
                Err(error) if is_media_error(&error) => Ok(Vec::new()),
                result => result.map(|(data, _)| data),
            }
        });
    }
    try_join_all(reads).await
}

/// Whether any sample can be read, which distinguishes bad sectors from a stale handle.
pub(super) async fn responds(source: &dyn Source) -> bool {
    let whole = 0..source.size();
    for start in plan(std::slice::from_ref(&whole)).offsets {
        match source.fetch(start..start + SAMPLE_BYTES).await {
            Err(error) if is_media_error(&error) => {}
            result => return result.is_ok(),
        }
    }
    source.size() == 0
}

/// Returns evidence that has only the positions of the samples in these allocated ranges.
pub(super) fn plan(extents: &[Range<u64>]) -> SourceEvidence {
    let total: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();
    // An odd step keeps the samples from all having the same position within their blocks.
    let step = (total.div_ceil(ALLOCATED_SAMPLES * SAMPLE_BYTES) | 1) * SAMPLE_BYTES;
    let mut offsets = Vec::new();
    let mut next = 0;
    for extent in extents {
        while next < extent.end - extent.start {
            offsets.push((extent.start + next) / SAMPLE_BYTES * SAMPLE_BYTES);
            next += step;
        }
        next -= extent.end - extent.start;
    }
    SourceEvidence { offsets, ..SourceEvidence::default() }
}

/// Returns the evidence that the source with this ID has at the positions of `known`.
pub(super) async fn observe(source: &dyn Source, id: &str, known: &SourceEvidence) -> io::Result<SourceEvidence> {
    let first = 0..HEADER_BYTES;
    let head = read(source, std::slice::from_ref(&first)).await?.concat();
    let samples = samples(source.size(), &head, &known.offsets);
    let mut digests = id.to_owned();
    for batch in samples.chunks(32) {
        for data in read(source, batch).await? {
            digests.push_str(&digest(&data));
        }
    }
    let mut blocks = known.blocks.clone();
    for (start, end, found) in &mut blocks {
        let range = *start..*end;
        *found = digest(&read(source, std::slice::from_ref(&range)).await?.concat());
    }
    Ok(SourceEvidence { digest: digest(digests.as_bytes()), blocks, ..known.clone() })
}

/// Returns the digest that a source with these extents has in the copied ranges, or `None` if they are too large to
/// read. `found` is the result of [`observe`].
pub(super) async fn observe_copied(
    source: &dyn Source,
    extents: Option<&[Range<u64>]>,
    found: &SourceEvidence,
) -> io::Result<Option<[u32; 4]>> {
    let Some(mut remaining) = copied(found) else { return Ok(None) };
    if let Some(extents) = extents {
        holes(extents, u64::MAX).iter().for_each(|hole| remaining.remove(hole));
    }
    if remaining.bytes() > COPIED_BLOCKS_MAX * BLOCK_BYTES {
        return Ok(None);
    }
    let mut combined = [0; 4];
    for range in remaining.take() {
        for start in range.clone().step_by(BLOCK_BYTES as usize) {
            if let Some(sample) = found.blocks.iter().find(|sample| sample.0 == start) {
                combine(&mut combined, start, &sample.2);
                continue;
            }
            let block = start..range.end.min(start + BLOCK_BYTES);
            let data = read(source, std::slice::from_ref(&block)).await?.concat();
            if data.is_empty() || !is_zero(&data) {
                combine(&mut combined, start, &digest(&data));
            }
        }
    }
    Ok(Some(combined))
}

/// Whether a load may continue from the source that has the evidence `found`. `is_compared` is whether that covers
/// everything that was copied, so that the volume cannot become a mixture of two disks.
pub(super) fn recognizes(known: &SourceEvidence, found: &SourceEvidence, is_compared: bool) -> bool {
    let has_moved = known.location != found.location;
    let is_identified = if known.object == found.object {
        is_compared || !found.object.is_empty() || !(has_moved || known.interrupted)
    } else {
        // Another file or device is used only if an operator has named it.
        is_compared && has_moved
    };
    is_identified
        && known.digest == found.digest
        && known.blocks == found.blocks
        && known.copied_digest == found.copied_digest
}

fn copied(evidence: &SourceEvidence) -> Option<Ranges> {
    Some(evidence.copied.as_ref()?.iter().map(|(start, end)| *start..*end).collect())
}

fn set_copied(evidence: &mut SourceEvidence, ranges: &Ranges) {
    let fits = evidence.copied_blocks <= COPIED_BLOCKS_MAX && ranges.iter().nth(COPIED_RANGES_MAX).is_none();
    evidence.copied = fits.then(|| ranges.iter().map(|range| (range.start, range.end)).collect());
}

/// Returns the blocks below `size` that no extent touches.
fn holes(extents: &[Range<u64>], size: u64) -> Vec<Range<u64>> {
    let widen = |extent: &Range<u64>| {
        extent.start / BLOCK_BYTES * BLOCK_BYTES..extent.end.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES)
    };
    extents.iter().map(widen).collect::<Ranges>().gaps(&(0..size))
}

/// Adds the digest of a block to a digest that does not depend on the order of the blocks.
fn combine(combined: &mut [u32; 4], start: u64, block: &str) {
    let term = ring::digest::digest(&SHA256, format!("{start} {block}").as_bytes());
    for (word, bytes) in combined.iter_mut().zip(term.as_ref().chunks(4)) {
        *word ^= bytes.iter().fold(0_u32, |sum, byte| (sum << 8) | u32::from(*byte));
    }
}

/// Adds the holes between these extents to the evidence, because the load skips them.
pub(super) fn add_holes(evidence: &mut SourceEvidence, extents: &[Range<u64>], size: u64) {
    if let Some(mut ranges) = copied(evidence) {
        ranges.extend(holes(extents, size));
        set_copied(evidence, &ranges);
    }
}

fn samples(size: u64, head: &[u8], offsets: &[u64]) -> Vec<Range<u64>> {
    let last = size.saturating_sub(1) / SAMPLE_BYTES;
    let even = (0..EVEN_SAMPLES).map(|index| last * index / (EVEN_SAMPLES - 1) * SAMPLE_BYTES);
    let mut samples: BTreeSet<_> = even.chain(offsets.iter().copied()).map(|start| (start, SAMPLE_BYTES)).collect();
    for start in partitions(head).into_iter().chain([0]).filter(|start| *start < size) {
        // The first logical volume of LVM begins after 1 MiB.
        samples.extend([start, start + MIB].map(|start| (start / SAMPLE_BYTES * SAMPLE_BYTES, HEADER_BYTES)));
    }
    samples.into_iter().filter(|(start, _)| *start < size).map(|(start, length)| start..start + length).collect()
}

/// Returns the offsets in a GPT or MBR partition table. Other data yields arbitrary offsets, which do no harm.
fn partitions(head: &[u8]) -> Vec<u64> {
    let field = |at: usize, bytes: usize| head.get(at..at + bytes).unwrap_or_default();
    let number = |at, bytes| field(at, bytes).iter().rfold(0_u64, |sum, byte| (sum << 8) | u64::from(*byte));
    match [512, 4096].into_iter().find(|sector| field(*sector, 8) == b"EFI PART") {
        Some(sector) => {
            (0..PARTITIONS_MAX).map(|index| number(2 * sector + 128 * index + 32, 6) * sector as u64).collect()
        }
        None => (0..4).map(|index| number(454 + 16 * index, 4) * 512).collect(),
    }
}

/// Adds a copied block to the evidence, whose samples are a pseudorandom selection that includes the first block.
pub(super) fn add_block(evidence: &mut SourceEvidence, start: u64, data: &[u8]) {
    let block = start..start + data.len() as u64;
    let has_data = !is_zero(data);
    match copied(evidence) {
        Some(ranges) if ranges.overlaps(&block) => {}
        Some(mut ranges) => {
            if has_data {
                evidence.copied_blocks += 1;
                combine(&mut evidence.copied_digest, start, &digest(data));
            }
            ranges.insert(block);
            set_copied(evidence, &ranges);
        }
        None => evidence.copied_blocks += u64::from(has_data),
    }
    let rank = |start: u64| (start / BLOCK_BYTES).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    if let Err(index) = evidence.blocks.binary_search_by_key(&rank(start), |block| rank(block.0))
        && index < BLOCKS_MAX
        && has_data
    {
        evidence.blocks.insert(index, (start, start + data.len() as u64, digest(data)));
        evidence.blocks.truncate(BLOCKS_MAX);
    }
}

/// Returns the value with which an operator accepts the source that has this evidence. It changes as the load
/// progresses, so an acceptance does not extend to a similar disk that appears later.
pub(super) fn fingerprint(evidence: &SourceEvidence) -> String {
    let blocks: String = evidence.blocks.iter().map(|block| block.2.as_str()).collect();
    let SourceEvidence { copied_digest, copied_blocks, object, .. } = evidence;
    digest(format!("{}{blocks}{copied_digest:?}{copied_blocks} {object}", evidence.digest).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: u64 = 64 * MIB;

    /// A disk of 10 TiB with one partition. It has ones in a range, and is otherwise empty.
    struct Disk(Range<u64>);

    #[tonic::async_trait]
    impl Source for Disk {
        fn size(&self) -> u64 {
            10 << 40
        }

        async fn read(&self, offset: u64, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
            for at in self.0.start.max(offset)..self.0.end.min(offset + buffer.len() as u64) {
                buffer[(at - offset) as usize] = 1;
            }
            if offset == 0 {
                buffer[454..462].copy_from_slice(&(PARTITION / 512).to_le_bytes());
            }
            Ok(buffer)
        }
    }

    #[tokio::test]
    async fn rule_29_a_disk_from_the_same_template_is_not_recognized() {
        let original = Disk(0..0);
        let mut known = observe(&original, "id", &plan(&[0..2 * MIB, 900 * MIB..940 * MIB])).await.unwrap();
        add_block(&mut known, 0, &original.fetch(0..BLOCK_BYTES).await.unwrap().0);
        assert_eq!(observe(&original, "id", &known).await.unwrap(), known);
        // The disks differ in a superblock, in a file that is not copied yet, and in one byte that is.
        for difference in [PARTITION + 1070..PARTITION + 1071, 910 * MIB..911 * MIB, 200_000..200_001] {
            let found = observe(&Disk(difference), "id", &known).await.unwrap();
            assert_ne!(fingerprint(&found), fingerprint(&known));
        }
    }

    #[test]
    fn the_evidence_is_bounded() {
        let mut evidence = plan(&[0..MIB, 4 * MIB..10 << 40]);
        evidence.copied = Some(Vec::new());
        (0..1000).for_each(|index| add_block(&mut evidence, index * BLOCK_BYTES, b"data"));
        assert!(evidence.offsets.len() as u64 <= ALLOCATED_SAMPLES && evidence.blocks.len() == BLOCKS_MAX);
        assert_eq!(evidence.copied, None);
    }

    /// A disk that fails with an error code below an offset.
    struct Failing(i32, u64);

    #[tonic::async_trait]
    impl Source for Failing {
        fn size(&self) -> u64 {
            MIB
        }

        async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
            if offset < self.1 { Err(io::Error::from_raw_os_error(self.0)) } else { Ok(buffer) }
        }
    }

    #[tokio::test]
    async fn bad_sectors_are_tolerated_and_differ_from_a_stale_handle() {
        for code in [nix::libc::EIO, nix::libc::ENODATA, nix::libc::EILSEQ, nix::libc::EINVAL] {
            let disk = Failing(code, 512);
            observe(&disk, "id", &plan(&[])).await.unwrap();
            crate::import::contents::Ends::fetch(&disk).await.unwrap();
            assert!(responds(&disk).await);
            assert!(!responds(&Failing(code, MIB)).await);
        }
    }

    #[tokio::test]
    async fn rule_29_one_different_byte_in_a_copied_block_or_in_a_hole_is_found() {
        let original = Disk(0..0);
        let mut known = SourceEvidence { copied: Some(Vec::new()), ..SourceEvidence::default() };
        add_holes(&mut known, &[0..2 * MIB, 8 * MIB..10 * MIB], original.size());
        for start in [8 * MIB, 0, 0] {
            add_block(&mut known, start, &original.fetch(start..start + BLOCK_BYTES).await.unwrap().0);
        }
        known.blocks.clear();
        let extents = [0..2 * MIB, 7 * MIB..10 * MIB];
        for difference in [0..0, MIB..MIB + 1, 7 * MIB..7 * MIB + 1, 9 * MIB..9 * MIB + 1] {
            let is_same = difference.is_empty();
            let found = observe_copied(&Disk(difference), Some(extents.as_slice()), &known).await.unwrap();
            assert_eq!(found.unwrap() == known.copied_digest, is_same);
        }
        assert_eq!(observe_copied(&original, None, &known).await.unwrap(), None);
    }

    #[test]
    fn rule_29_samples_alone_do_not_identify_a_source_that_has_failed_or_moved() {
        let at = |location: &str, object: &str, interrupted: bool| SourceEvidence {
            location: location.to_owned(),
            object: object.to_owned(),
            interrupted,
            ..SourceEvidence::default()
        };
        for (known, found, expected) in [
            (at("a", "", false), at("a", "", false), [true, true]),
            (at("a", "", true), at("a", "", false), [false, true]),
            (at("a", "", false), at("b", "", false), [false, true]),
            (at("a", "disk", true), at("b", "disk", false), [true, true]),
            (at("a", "disk", false), at("a", "clone", false), [false, false]),
            (at("a", "disk", false), at("b", "clone", false), [false, true]),
        ] {
            assert_eq!([false, true].map(|is_compared| recognizes(&known, &found, is_compared)), expected);
        }
    }

    #[tokio::test]
    async fn a_bad_sector_loses_none_of_its_neighbors() {
        let (_, readable) = crate::load::source::salvage(&Failing(nix::libc::EIO, 4608), 0..MIB).await.unwrap();
        assert_eq!(readable.iter().next(), Some(4608..MIB));
        assert!(crate::load::source::salvage(&Failing(nix::libc::EPIPE, 512), 0..MIB).await.is_err());
    }
}
