//! The verdicts of a verifier, for one block whose contents are a repeated byte.

use super::*;

const WRITTEN: u8 = 1;
const LATER: u8 = 2;
const CORRUPT: u8 = 3;

fn block(byte: u8) -> Vec<u32> {
    checksums_of(&[byte; BLOCK_BYTES])
}

fn page(validity: Validity, byte: Option<u8>) -> Page {
    Page { validity, checksums: byte.map(block).unwrap_or_default() }
}

#[derive(Debug)]
struct Fake {
    /// The block that the metadata snapshots of this replica and of the other holder describe.
    stored: [Option<u8>; 2],
    /// The results of successive reads. The last one is repeated.
    pages: Mutex<Vec<Page>>,
    head: u8,
    /// The block of the other holder, or `None` if it is unreachable.
    other: Option<u8>,
}

#[tonic::async_trait]
impl Evidence for Fake {
    async fn own_page(&self, _: u64) -> Result<Page, AgentError> {
        Ok(self.stored[0].map(|byte| page(Validity::Current, Some(byte))).unwrap_or_default())
    }

    async fn page(&self, _: u64) -> Result<Page, AgentError> {
        let mut pages = locked(&self.pages);
        Ok(if pages.len() > 1 { pages.remove(0) } else { pages[0].clone() })
    }

    async fn head(&self, _: u64, _: usize) -> Result<Vec<u32>, AgentError> {
        Ok(block(self.head))
    }

    async fn holder(&self, _: &Holder, _: u64, _: usize) -> Result<pb::HashSnapshotResponse, AgentError> {
        let checksums = self.other.map(block).ok_or_else(|| AgentError::Unavailable("unreachable".to_owned()))?;
        Ok(pb::HashSnapshotResponse { checksums, stored: self.stored[1].map(block).unwrap_or_default() })
    }

    async fn extents(&self, holder: &Holder, _: Option<Uuid>) -> Result<Vec<Range<u64>>, AgentError> {
        self.holder(holder, 0, BLOCK_BYTES).await.map(|_| std::iter::once(0..CHUNK_BYTES).collect())
    }
}

fn verifier(pages: &[Page], head: u8, other: Option<u8>) -> Verifier {
    verifier_with([None; 2], pages, head, other)
}

fn verifier_with(stored: [Option<u8>; 2], pages: &[Page], head: u8, other: Option<u8>) -> Verifier {
    Verifier {
        evidence: Box::new(Fake { stored, pages: Mutex::new(pages.to_vec()), head, other }),
        volume: "v".to_owned(),
        replica: "a".to_owned(),
        advice: String::new(),
        holders: vec![(Holder { replica: "b".to_owned(), agent: String::new() }, Mutex::default())],
        repaired: Vec::new(),
        settle_deadline: OnceLock::new(),
        listed: Mutex::default(),
    }
}

async fn accepts(verifier: &Verifier, snapshot: u8) -> bool {
    let result = verifier.verify(0, &[snapshot; BLOCK_BYTES]).await;
    assert!(matches!(result, Ok(()) | Err(AgentError::Damaged(_))), "{result:?}");
    result.is_ok()
}

#[tokio::test(start_paused = true)]
async fn rule_31_corrupt_blocks_are_rejected_and_later_writes_are_not_mistaken_for_corruption() {
    let current = |byte| page(Validity::Current, Some(byte));
    let active = |byte| page(Validity::Unsettled, byte);
    for (case, pages, snapshot, head, other, expected) in [
        ("intact", vec![current(WRITTEN)], WRITTEN, WRITTEN, Some(CORRUPT), true),
        ("corrupt on the only replica", vec![current(WRITTEN)], CORRUPT, CORRUPT, None, false),
        ("corrupt on all replicas", vec![current(WRITTEN)], CORRUPT, CORRUPT, Some(CORRUPT), false),
        ("overwritten", vec![current(LATER)], WRITTEN, LATER, Some(WRITTEN), true),
        ("overwritten on the only replica", vec![current(LATER)], WRITTEN, LATER, None, true),
        ("repaired in the head", vec![current(WRITTEN)], CORRUPT, WRITTEN, Some(WRITTEN), false),
        ("rewritten meanwhile", vec![current(LATER), active(Some(LATER))], WRITTEN, WRITTEN, None, true),
        ("recently written", vec![active(None), active(None), current(WRITTEN)], CORRUPT, CORRUPT, None, false),
        ("always active", vec![active(Some(LATER))], WRITTEN, WRITTEN, None, true),
        ("always active and corrupt", vec![active(None)], CORRUPT, CORRUPT, Some(WRITTEN), false),
        ("outdated page", vec![page(Validity::Outdated, Some(LATER))], WRITTEN, WRITTEN, None, true),
    ] {
        assert_eq!(accepts(&verifier(&pages, head, other), snapshot).await, expected, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn rule_31_the_checksums_of_a_snapshot_decide_about_a_block_that_was_overwritten() {
    let own = [Some(WRITTEN), None];
    let copied = [None, Some(WRITTEN)];
    for (case, stored, snapshot, other, expected) in [
        ("intact on the only replica", own, WRITTEN, None, true),
        ("corrupt on the only replica", own, CORRUPT, None, false),
        ("corrupt on the other replica", own, WRITTEN, Some(CORRUPT), true),
        ("corrupt on both replicas", own, CORRUPT, Some(CORRUPT), false),
        ("copied, and its source is corrupt", copied, WRITTEN, Some(CORRUPT), true),
        ("copied and corrupt", copied, CORRUPT, Some(WRITTEN), false),
        ("copied, and corrupt on both replicas", copied, CORRUPT, Some(CORRUPT), false),
    ] {
        let verifier = verifier_with(stored, &[page(Validity::Current, Some(LATER))], LATER, other);
        assert_eq!(accepts(&verifier, snapshot).await, expected, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_with_checksums_does_not_wait_for_the_head() {
    let verifier = verifier_with([Some(WRITTEN), None], &[page(Validity::Unsettled, None)], LATER, None);
    // The second block has no checksum.
    verifier.verify(0, &[[WRITTEN; BLOCK_BYTES], [0; BLOCK_BYTES]].concat()).await.expect("verify");
    assert!(verifier.settle_deadline.get().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_repaired_block_needs_a_checksum_or_another_holder() {
    let pages = [page(Validity::Current, Some(WRITTEN))];
    let repaired = |replica: &str, other| Verifier {
        repaired: vec![(replica.to_owned(), 0..4096)],
        ..verifier(&pages, WRITTEN, other)
    };
    assert!(!accepts(&repaired("a", None), CORRUPT).await);
    assert!(accepts(&repaired("a", None), WRITTEN).await);
    assert!(accepts(&repaired("a", Some(LATER)), LATER).await);
    assert!(accepts(&repaired("b", Some(CORRUPT)), LATER).await, "the other holder is known to be corrupt");
}

#[tokio::test(start_paused = true)]
async fn a_verifier_waits_for_active_regions_only_once() {
    let verifier = verifier(&[page(Validity::Unsettled, None)], WRITTEN, None);
    let start = Instant::now();
    verifier.verify(0, &vec![WRITTEN; 3 << 20]).await.expect("verify");
    assert!((SETTLE_TIME..SETTLE_TIME * 2).contains(&start.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn rule_31_a_cluster_whose_allocation_was_lost_is_read_and_rejected() {
    let own = || std::iter::once(2 * CHUNK_BYTES..3 * CHUNK_BYTES).collect::<Vec<_>>();
    let pages = [page(Validity::Current, Some(WRITTEN))];
    let compared = verifier(&pages, 0, Some(WRITTEN));
    assert_eq!(compared.widen(own(), None).await, [0..CHUNK_BYTES, 2 * CHUNK_BYTES..3 * CHUNK_BYTES]);
    let half = CHUNK_BYTES / 2;
    assert_eq!(compared.widen_part(&[4, 5], None, (0..6, half), 3).await, [0, 1, 4]);
    assert_eq!(compared.widen_part(&[4, 5], None, (1..6, half), 9).await, [1, 4, 5]);
    assert!(!accepts(&compared, 0).await);
    assert_eq!(verifier(&pages, 0, None).widen(own(), None).await, own());
}
