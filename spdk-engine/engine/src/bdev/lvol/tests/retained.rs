//! Tests of the memory that survives a crash.

use std::sync::atomic::Ordering::Relaxed;

use engine_bdev::{Io, awaited};

use super::*;
use crate::bdev::lvol::disk::{Disk, Request};
use crate::bdev::lvol::retained::{Retained, Source, empty};

/// Starts to use the memory as a new process would. Returns whether its checksums have survived.
async fn load(e: &Engine) -> (Arc<Disk>, bool) {
    let memory = Retained::open(&e.app, None);
    memory.validate(e.app.core(), Some(&e.entry("M"))).await;
    let disk = Disk::new(e.entry("M").bdev.info(), Arc::default(), Some(memory));
    let has_survived = (*disk.retained_checksums()).as_ref()[0].swap(1, Relaxed) == 1;
    (disk, has_survived)
}

#[test]
fn rule_36_retained_memory_survives_a_crash_but_not_a_restored_image_or_a_failed_flush() {
    engine(|e| async move {
        Source::Simulated(empty()).install(&e.app);
        e.malloc("M", 1).await;
        let core = e.app.core();
        let chan = e.entry("M").open(core).unwrap();
        for (event, survives) in [
            ("crash", true),
            ("torn overwrite", true),
            ("corruption", true),
            ("restore", false),
            ("failed flush", false),
        ] {
            let (disk, _) = load(&e).await;
            let submit = |lba, seed| {
                let (sink, done) = awaited::Once::new();
                disk.submit(core, &chan, Io::new(WRITE, lba, 8, bufs(&pattern(seed, 8 * BLOCK)), sink, 0));
                done
            };
            for (lba, seed) in [(0, 1), (8, 2), (8, 3)] {
                disk.completed(Request { op: WRITE, lba, blocks: 8 }, submit(lba, seed).await.unwrap());
            }
            match event {
                "torn overwrite" => assert!(submit(12, 4).await.is_ok()),
                "restore" => assert!(put(core, &chan, WRITE, 0, &pattern(5, 16 * BLOCK)).await.is_success()),
                "corruption" => assert!(put(core, &chan, WRITE, 8, &pattern(2, 8 * BLOCK)).await.is_success()),
                "failed flush" => disk.lose_cache(None),
                _ => {}
            }
            assert_eq!(load(&e).await.1, survives, "{event}");
        }
    });
}
