//! Histories in which a cluster cannot read everything in the store, because it is encrypted or corrupt.

use super::*;

fn at(site: usize, operations: &[Operation]) -> Vec<Step> {
    operations.iter().map(|operation| (site, *operation, Settle)).collect()
}

/// The first cluster turns encryption on while the second one has a standby volume.
fn encryption(backup: Name) -> Vec<Step> {
    let standby = at(1, &[ListStore, CreateStandby(DATA, 0)]);
    [settled(&[BackUp(DATA, "daily")]), standby, at(0, &[Write(DATA, 0, 1), BackUpEncrypted(DATA, backup)])].concat()
}

fn assert_exposes(history: &[Step], bug: Bug, expected: &str) {
    run(history);
    ENABLED.set(Some(bug));
    let found = violation(history);
    ENABLED.set(None);
    assert!(found.as_ref().is_some_and(|message| message.contains(expected)), "{found:?}");
}

#[test]
fn rule_29_a_cluster_without_the_key_takes_no_old_backup_for_the_newest() {
    let operations = vec![
        Activate(DATA),
        ForceActivate(DATA),
        RestoreNewest(COPY, DATA),
        RestoreByName(COPY, 0),
        Restore(COPY, 0),
        Delete(COPY),
        ListStore,
        Restart(1),
        LoseStatus,
    ];
    let step = (Just(1_usize), select(operations), prop_oneof![Just(Settle), (0..28_u32).prop_map(Ticks)]);
    let parts = (select(&["daily", "final"][..]), vec(step, 1..8));
    check_histories(parts.prop_map(|(backup, rest)| [encryption(backup), rest].concat()));
}

#[test]
fn the_model_finds_that_encrypted_backups_are_ignored() {
    for operation in [ListStore, Activate(DATA), RestoreNewest(COPY, DATA)] {
        assert_exposes(&[encryption("final"), at(1, &[operation])].concat(), Bug::IgnoreHiddenBackups, "rule 29");
    }
}

#[test]
fn an_id_and_a_forced_activation_still_select_an_ambiguous_backup() {
    let operations = [RestoreByName(COPY, 0), Delete(COPY), Restore(COPY, 0), Activate(DATA), ForceActivate(DATA)];
    let world = run(&[encryption("daily"), at(1, &operations)].concat());
    assert!(world.oracle.reached.is_superset(&[Reached::RestoredToNewVolume, Reached::ActivatedByForce].into()));
    let is_ambiguous =
        |site: usize| world.clusters[site].api.observed.backups.get("daily").unwrap().ambiguity().is_some();
    assert!(!is_ambiguous(0) && is_ambiguous(1));
}

#[test]
fn rule_31_a_backup_that_any_operation_has_found_corrupt_is_not_loaded() {
    for discovery in [Restore(DATA, 0), CreateStandby(DATA, 0), Verify(DATA)] {
        let history = [settled(&[LoseBlock(0)]), at(1, &[ListStore, discovery]), at(0, &[RestoreInstantly(COPY, 0)])];
        assert_exposes(&history.concat(), Bug::LoadCorruptBackups, "rule 31: a corrupt backup is loaded");
    }
}

#[test]
fn rule_31_a_system_backup_uses_no_backup_with_a_block_that_a_restore_has_missed() {
    let operations = [BackUp(DATA, ""), LoseBlock(0), Restore(COPY, 0), Delete(COPY), BackUpSystem(IfNotPresent)];
    assert!(run(&settled(&operations)).oracle.reached.contains(&Reached::SystemBackupCompleted));
}

#[test]
fn rule_31_a_system_backup_repairs_an_image_that_a_restore_has_found_corrupt() {
    let first = at(0, &[CreateOnImage(DATA), Write(DATA, 1, 3), BackUp(DATA, ""), ListStore, CorruptImages]);
    let world = run(&[first, at(1, &[ListStore, Restore(COPY, 0)]), at(0, &[BackUpSystem(Always)])].concat());
    assert!(world.oracle.reached.contains(&Reached::SystemBackupCompleted));
}

#[test]
fn rule_31_a_read_only_cluster_remembers_corruption_that_a_listing_omits() {
    let outage = [UnmountStore(true), ListStore, Restart(0), UnmountStore(false), ListStore];
    // The last restore finds the corruption before a listing has imported the backup.
    for discovery in [&[Verify(DATA)][..], &[ListStore, Restore(DATA, 0)], &[RestoreNewest(DATA, DATA)]] {
        let operations = [&[MakeTargetReadOnly][..], discovery, &outage, &[RestoreInstantly(COPY, 0)]].concat();
        let history = [settled(&[LoseBlock(0)]), at(1, &operations)].concat();
        assert_exposes(&history, Bug::ForgetCorruption, "rule 31: a corrupt backup is loaded");
    }
}

#[test]
fn rule_29_limited_credentials_work_but_a_request_for_the_newest_backup_warns() {
    for (request, warns) in [(Activate(DATA), true), (RestoreNewest(COPY, DATA), true), (Restore(COPY, 0), false)] {
        let world =
            run(&[settled(&[]), at(1, &[LimitCredentials, ListStore, CreateStandby(DATA, 0), request])].concat());
        let cluster = &world.clusters[1];
        assert_eq!(cluster.has_warned_of_backups, warns);
        assert!(cluster.api.observed.volumes.iter().any(|volume| !volume.is_restoring()));
        let status = cluster.api.observed.target(TARGET).unwrap().status.as_ref().unwrap();
        assert!(status.conditions.iter().any(|found| found.reason == "AccessDenied"));
    }
}
