//! Every fault at every request of every operation.
//!
//! After each run, every complete backup must restore correctly, and repeating the operation on a healthy target must
//! reach the same result as a run without faults.

use std::sync::Arc;

use addax_backup_store::testing::{Fault, MemoryTarget, MemoryVolume};
use addax_backup_store::{Error, Mode, Result, Store, Target, Transfer};

use crate::support::*;

const CONTENTS: [&str; 3] = ["ab.ca", "ad.c.", "edfc.f"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Operation {
    FirstBackup,
    IncrementalBackup,
    Restore,
    Increment,
    DeleteOldest,
    DeleteNewest,
    Verify,
}

/// How a fault spreads from the chosen request.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Extent {
    Once,
    /// The fault affects all later requests. For a lost reply, later requests have no effect, as after a crash.
    Forever,
}

impl Operation {
    async fn prepare(self) -> (Arc<MemoryTarget>, MemoryVolume) {
        let existing = match self {
            Self::FirstBackup => 0,
            Self::IncrementalBackup => 2,
            _ => 3,
        };
        let (target, volume) = chain(&CONTENTS[..existing]).await;
        if let Some(next) = CONTENTS.get(existing) {
            advance(&volume, &format!("b{}", existing + 1), next);
        }
        if self == Self::Verify {
            target.put(&block_key(&target, "e"), "damaged".into()).await.expect("put");
            target.delete(&block_key(&target, "f")).await.expect("delete");
        }
        (target, volume)
    }

    fn sink(self) -> MemoryVolume {
        MemoryVolume::new(content(if self == Self::Increment { "ab.ca." } else { "......" }))
    }

    async fn run(self, store: &Store, volume: &MemoryVolume, sink: &MemoryVolume) -> Result<()> {
        let transfer = Transfer::default();
        match self {
            Self::FirstBackup => drop(backup(store, "b1", volume).await?),
            Self::IncrementalBackup => drop(backup(store, "b3", volume).await?),
            Self::Restore | Self::Increment => {
                let old = store.image(VOLUME, "b1").await?;
                let new = store.image(VOLUME, "b3").await?;
                let mode = if self == Self::Restore { Mode::Empty } else { Mode::Increment(&old) };
                store.restore(&new, None, sink, mode, false, &transfer).await?;
                assert!(sink.content() == content(CONTENTS[2]));
            }
            Self::DeleteOldest => drop(store.delete_backups(VOLUME, &names(&["b1"])).await?),
            Self::DeleteNewest => drop(store.delete_backups(VOLUME, &names(&["b2", "b3"])).await?),
            Self::Verify => drop(store.verify(VOLUME, None, Some(volume), &transfer).await?),
        }
        Ok(())
    }

    /// Returns whether a backup may be absent or unfinished after a failure.
    fn affects(self, name: &str) -> bool {
        match self {
            Self::FirstBackup => true,
            Self::IncrementalBackup => name == "b3",
            Self::DeleteOldest => name == "b1",
            Self::DeleteNewest => name != "b1",
            Self::Restore | Self::Increment | Self::Verify => false,
        }
    }

    /// Checks the backups, and returns the names of the complete ones.
    async fn check(self, target: &Arc<MemoryTarget>, finished: bool, case: &str) -> Vec<&'static str> {
        let mut complete = Vec::new();
        for (name, blocks) in ["b1", "b2", "b3"].into_iter().zip(CONTENTS) {
            match restored(&store(&target.copy()), name).await {
                Ok(data) => {
                    assert!(data == content(blocks), "{case}: {name} differs");
                    complete.push(name);
                }
                Err(Error::NotFound(_) | Error::InProgress { .. }) if self.affects(name) => {}
                Err(error) if error.bad_offset().is_some() && self == Self::Verify && name == "b3" && !finished => {}
                Err(error) => panic!("{case}: {name}: {error}"),
            }
        }
        complete
    }
}

async fn summary(target: &Arc<MemoryTarget>) -> (Vec<String>, Option<(Option<String>, u64)>) {
    let volume = store(&target.client()).volume(VOLUME).await.ok();
    let keys = target.keys("").into_iter().filter(|key| !key.ends_with(".lck")).collect();
    (keys, volume.map(|volume| (volume.last_backup, volume.block_count)))
}

async fn explore(operation: Operation) {
    let (initial, volume) = operation.prepare().await;
    let healthy = initial.copy();
    operation.run(&store(&healthy), &volume, &operation.sink()).await.expect("a run without faults");
    assert_eq!(healthy.keys(".lck"), names(&[]));
    let expected = summary(&healthy).await;
    let complete = operation.check(&healthy, true, "no fault").await;

    let omit = |text: &str| Fault::Omit(text.to_owned());
    let common = [Fault::Unavailable, Fault::LostReply, Fault::Hang, Fault::Truncated, omit(""), omit("backup_b2")];
    let once = common.iter().map(|fault| (fault.clone(), Extent::Once));
    let lasting = common.iter().cloned().chain([Fault::Full, Fault::ReadOnly, omit("backup_"), omit(".blk")]);
    for (fault, extent) in once.chain(lasting.map(|fault| (fault, Extent::Forever))) {
        for position in 0..healthy.requests().len() {
            let case = format!("{operation:?}, {fault:?} {extent:?} at request {position}");
            let target = initial.copy();
            let sink = operation.sink();
            let injected = fault.clone();
            target.inject(move |number, _, _| match extent {
                _ if number == position => Some(injected.clone()),
                Extent::Forever if number > position && injected == Fault::LostReply => Some(Fault::Unavailable),
                Extent::Forever if number > position => Some(injected.clone()),
                _ => None,
            });
            let result = operation.run(&store(&target), &volume, &sink).await;
            let is_listing_fault = matches!(fault, Fault::Omit(_));
            if let Err(error) = &result {
                assert!(error.is_transient(), "{case}: {error}");
                assert!(extent == Extent::Forever || is_listing_fault, "{case}: no retry after {error}");
                let only_reads = matches!(operation, Operation::Restore | Operation::Increment);
                assert!(
                    !(only_reads && (is_listing_fault || matches!(fault, Fault::Full | Fault::ReadOnly))),
                    "{case}"
                );
            }
            let found = operation.check(&target, false, &case).await;
            assert!(result.is_err() || operation == Operation::Verify || found == complete, "{case}: {found:?}");

            tokio::time::sleep(EXPIRY).await;
            let retry = target.client();
            operation.run(&store(&retry), &volume, &sink).await.unwrap_or_else(|error| panic!("{case}: {error}"));
            assert_eq!(summary(&target).await, expected, "{case}");
            assert_eq!(operation.check(&target, true, &case).await, complete, "{case}");
        }
    }
}

macro_rules! explore {
    ($($name:ident: $operation:ident,)*) => {$(
        #[tokio::test(start_paused = true)]
        async fn $name() {
            explore(Operation::$operation).await;
        }
    )*};
}

explore! {
    first_backup: FirstBackup,
    incremental_backup: IncrementalBackup,
    restore: Restore,
    increment: Increment,
    delete_oldest: DeleteOldest,
    delete_newest: DeleteNewest,
    verify: Verify,
}
