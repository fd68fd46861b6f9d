//! Crash consistency of the lvstore.
//!
//! # Guarantees
//! After a power loss at any point:
//! * The store opens.
//! * Each in-flight operation is either fully applied or not applied, and each completed operation is applied.
//! * Flushed data is intact, and unwritten ranges of a volume read as zeroes.
//! * No cluster or metadata page is leaked or has two owners.
//!
//! Recovery derives ownership from the root pages. It is therefore sufficient that, whichever unflushed writes survive,
//! the root pages on disk reference each cluster at most once (except for marked snapshots, see below) and only
//! reference clusters with correct content.
//!
//! # Assumptions about the device
//! * A completed flush makes durable all writes that completed before it was submitted. Without a volatile cache
//!   ([`crate::Device::write_cache`]), completed writes are durable and no flush is sent.
//! * Any subset of later writes may survive, in any order.
//! * A sector is written atomically. A write may be torn between any two sectors.
//!
//! # The five rules
//! 1. The super block is durably marked "in use" before any metadata changes. It is marked "clean" only after all
//!    metadata is durable, and the journal is empty.
//! 2. Everything that a page references is durable before the page is written: a copied or zeroed cluster before its
//!    record, and a new extent page and the rest of a chain before the root page.
//! 3. A cluster or page is reused only after the removal of its last reference is durable: write the root or extent
//!    page, flush, then clear and free. In-flight I/O to it has completed by then (grace period).
//! 4. A structural change commits with a single write of one root page. An extent page whose entry count or owner
//!    changes is written to a new location, which that root page references. Extent pages are rewritten in place only
//!    by a checkpoint, where the entries are independent of each other, and under a removal mark.
//! 5. When two blobs change (creating or deleting a snapshot), the snapshot carries a durable mark with the ID of the
//!    other blob for as long as both reference the same clusters. Recovery checks whether that blob has the snapshot as
//!    its parent.
//!
//! # Operations
//! "F" is a flush, sent only to a device with a volatile cache. "Chain" means: write the non-root pages to unused
//! locations, F, write the root page, F. For a single-page chain it is the root page and F. Each sequence is preceded
//! by "super block: in use, F", once per load.
//!
//! Every replacement of a page is "one copy, F; the other copy", which makes it atomic. A load makes the two copies equal
//! before it writes anything else. The module `store::segments` gives the sequence that adds metadata pages.
//!
//! | Operation | Sequence | After a crash |
//! |---|---|---|
//! | format | super block zeroed, F; journal zeroed, data cleared, F; first segment zeroed, F; super blob, F; super block, F | no store, or an empty one |
//! | create | (thick: clusters zeroed where unknown, F; extent pages); F; chain | without the root page, the rest is unreferenced |
//! | write to a part of a subcluster | fill the cluster, F if anything was filled; record | hole or cluster with the same content |
//! | rename, attribute | chain | old or new |
//! | expand a volume | (thick: clusters zeroed, F); new boundary extent page; F; chain | old or new size |
//! | shrink | pause I/O; new boundary extent page; F; chain; resume I/O; grace; clear, free | old or new size |
//! | snapshot | pause I/O; snapshot chain with SNAPTMP and all clusters; volume chain with its parent and no clusters; resume I/O; snapshot chain without mark, read-only | before the second chain: the snapshot is not the volume's parent, so its root is zeroed. After it: snapshot kept, mark removed |
//! | clone | chain | exists or not |
//! | delete without clone | root page zeroed, F; grace; clear, free | intact or deleted |
//! | delete with a clone | snapshot chain with SNAPRM; pause the clone's I/O; new merged extent pages; F; clone chain with inherited clusters and new parent; resume I/O; snapshot root page zeroed, F; grace; clear and free the rest | before the second chain: mark removed. After it: the snapshot is not the clone's parent, so its root is zeroed |
//! | flatten | like first writes, cluster by cluster; then F, chain without parent | content unchanged |
//! | rebase | like first writes, cluster by cluster; then F, chain with the new parent | content unchanged |
//! | deduplicate | block writes to a batch; grace; compare with the parent; record; allow writes; grace; F; clear; free | content unchanged |
//! | expand the store | super block with the new size, F | old or new size |
//! | unload | checkpoint; super block "clean", F | recovered, or clean |
//!
//! Repairs after a crash use the same writes (root page zeroed, F; extent page in place, F; chain). They are planned
//! from the on-disk state, so a second crash only causes them to be repeated. They run before anything is allocated.
//! A recovery flushes before it writes, because a crash of the process can leave the metadata that it has read in the cache.
//!
//! A record needs no flush of its own, even though the write that caused it has completed. Until the user
//! flushes, both may be lost, and the hole then reads as before. The user's flush covers the record, which
//! completed before the data was submitted. Likewise, the zeroes of a released cluster are durable only after a flush.
//!
//! # The journal
//! The store appends a record for every change of an entry to its journal, and rewrites extent pages in a checkpoint.
//!
//! | Operation | Sequence | After a crash |
//! |---|---|---|
//! | first write to whole subclusters | data and a record with its checksum, in any order; the record is settled only after both | recovery verifies the data, so the subclusters have the old or the new content |
//! | overwrite of such a subcluster, until its record is settled | fill the rest of the cluster, F; record that settles the earlier ones, F; data | the checksum is no longer consulted |
//! | unmap, thin | record; grace; F; clear; free | old data or zeroes |
//! | flatten, rebase | as above, but the journal is written before the last flush | content unchanged |
//! | exchange with an abandoned snapshot | block writes to a batch; settle; copy into the snapshot's clusters, F; records of the clone; records of the snapshot; settle | the clone's content is unchanged, and it owns the clusters that both list |
//! | checkpoint | journal, F; extent pages, and chains for new ones; F; new tail, F | the records are applied again |
//! | snapshot, resize, delete | pause I/O; checkpoint; then as above | no record refers to a map that has moved |
//!
//! The first write is the only exception to rule 2, and the checksum replaces its flush. The user's flush covers both the
//! data and the record. A crash of the process loses nothing that was acknowledged. Journal pages are rewritten in place,
//! and each of their sectors is valid by itself.
//!
//! # When a write fails
//! If a metadata write or the following flush fails, the on-disk state is unknown, so the previous version of the page
//! is rewritten. If that succeeds, the operation has no effect and its allocations are freed. If it also fails,
//! everything that either version references stays reserved, and [`crate::Store::unload`] does not mark the store
//! clean, so the next load runs recovery. A flush that fails for another reason than a lack of space may have dropped
//! the cache, so the store then writes nothing until it is loaded again.
//!
//! # Zeroes
//! A free cluster may contain old data: if unmap does not guarantee zeroes, after a crash, or if other software wrote
//! the store. After a load, no free cluster is therefore assumed to be zeroed. On first use it is unmapped (if that
//! yields zeroes) or overwritten with zeroes, durably, before it is referenced. Clusters that were cleared (at format
//! or release) and flushed since the load are known to be zeroed and skip this step.
