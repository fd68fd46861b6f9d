//! Finds the backup that a user names: `NAME`, `OWNER/NAME` or `OWNER/latest`, where `OWNER` is a volume or the
//! `NAMESPACE/NAME` of a claim. Neither has to exist any more.
//!
//! *Invariant.* `latest` follows ancestry ("identity, not names", rule 29), and is chosen only from new, complete listings.
//! It selects nothing if the backups form several histories, or if a newer backup may be unreadable.

use std::collections::BTreeSet;
use std::time::Duration;

use addax_api::backup::BackupState;
use addax_api::backup_target::{CONDITION_AVAILABLE, CONDITION_HIDDEN_BACKUPS, CONDITION_LIMITED};
use addax_api::claim::{Claims, without_abandoned};
use addax_api::history::History;
use addax_api::scoped_name::{Names, ScopeError, Scoped};
use addax_api::{Backup, BackupTarget, Volume, condition};
use anyhow::{Context as _, Result, bail, ensure};
use kube::Client;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use crate::{api, api_error, list, wait_until};

/// The name that selects the newest backup, unless a backup has this name.
const LATEST: &str = "latest";

/// Returns the claims of all volumes.
pub async fn claims(client: &Client) -> Result<Claims> {
    Ok(Claims::new(&list::<Volume>(client).await?))
}

/// Adds `owner` to a `latest` that has none.
pub fn with_default_owner(text: &str, owner: &str) -> String {
    if text == LATEST { format!("{owner}/{LATEST}") } else { text.to_owned() }
}

fn split(text: &str) -> (Option<&str>, &str) {
    text.rsplit_once('/').map_or((None, text), |(owner, name)| (Some(owner), name))
}

/// Returns the backup that `text` names. `within` is the volume or the claim, if the command names one.
pub fn named<'a>(all: &'a [Backup], claims: &Claims, text: &str, within: Option<&str>) -> Result<&'a Backup> {
    let (owner, name) = split(text);
    let owners = || owner.into_iter().chain(within);
    let found = match owners().any(|owner| owner.contains('/')) {
        true => Names::new(all.iter().filter(|one| owners().all(|owner| claims.owns(owner, one)))).resolve(name, None),
        false => Names::new(all).resolve(text, within),
    };
    match found {
        Err(ScopeError::Missing { .. }) if owner.is_some() && all.iter().any(|one| claims.owns(text, one)) => {
            bail!("{text} is a claim; name one of its backups as {text}/NAME, or restore {text}/{LATEST}")
        }
        Err(ScopeError::Missing { noun, .. }) => Err(ScopeError::Missing { noun, name: text.to_owned() }.into()),
        found => Ok(found?),
    }
}

/// Like [`named`], but also resolves `latest`. `limit` is the maximum time to wait for the listing of a target.
pub async fn to_restore(client: &Client, text: &str, within: Option<&str>, limit: Duration) -> Result<Backup> {
    let claims = claims(client).await?;
    let all = list::<Backup>(client).await?;
    let (owner, name) = split(text);
    let owner = owner.or(within);
    let is_own = |backup: &&Backup| owner.is_none_or(|owner| claims.owns(owner, backup));
    if name != LATEST || all.iter().filter(is_own).any(|backup| backup.given_name() == LATEST) {
        return named(&all, &claims, text, within).cloned();
    }
    let owner = owner.context("name the volume or the claim of the backup: VOLUME/latest or NAMESPACE/CLAIM/latest")?;
    let mut targets: BTreeSet<String> = all.iter().filter(is_own).map(|one| one.spec.backup_target.clone()).collect();
    if targets.is_empty() {
        targets.extend(list::<BackupTarget>(client).await?.into_iter().filter_map(|target| target.metadata.name));
    }
    let unknown = || format!("cannot determine the newest backup of {owner}");
    for target in &targets {
        require_complete_listing(client, target, limit).await.with_context(unknown)?;
    }
    let all = list::<Backup>(client).await?;
    newest(&all, &claims, owner).cloned().with_context(unknown)
}

/// Lists a target now, and fails unless every backup in its store then has an object.
async fn require_complete_listing(client: &Client, name: &str, limit: Duration) -> Result<()> {
    let targets = api::<BackupTarget>(client);
    let patch = Patch::Merge(json!({"spec": {"sync": format!("latest-{}", uuid::Uuid::new_v4().simple())}}));
    let requested = targets.patch(name, &PatchParams::default(), &patch).await.map_err(api_error)?;
    let generation = requested.metadata.generation.unwrap_or(1);
    let obstacle = wait_until(&targets, name, limit, "listed", |found| {
        let status = found?.status.as_ref().filter(|status| status.observed_generation >= generation)?;
        let obstacle = status.conditions.iter().find(|one| {
            let holds = condition::is_true(&status.conditions, &one.type_);
            match one.type_.as_str() {
                CONDITION_AVAILABLE => !holds,
                CONDITION_LIMITED => holds,
                // A store accepts no unencrypted backup after its first encrypted one.
                CONDITION_HIDDEN_BACKUPS => holds && !requested.spec.is_encrypted(),
                _ => false,
            }
        });
        let message = obstacle.map(|obstacle| obstacle.message.clone());
        (message.is_some() || status.imported_generation >= generation).then_some(message)
    })
    .await?;
    match obstacle {
        Some(why) => bail!("{}; correct this, or name a backup from `addax backup ls`", crate::text::printable(&why)),
        None => Ok(()),
    }
}

/// Returns the backup of `owner` that continues all its other ones.
fn newest<'a>(all: &'a [Backup], claims: &Claims, owner: &str) -> Result<&'a Backup> {
    let names = Names::new(all);
    let kept = || all.iter().filter(|backup| backup.metadata.deletion_timestamp.is_none());
    let own = kept().filter(|backup| backup.state() == BackupState::Completed && claims.owns(owner, backup));
    let history: History<&Backup> = without_abandoned(own).into_iter().filter_map(Backup::history_entry).collect();
    let newest = match history.tips()[..] {
        [] => bail!("it has no complete backup; `addax backup ls` lists the backups"),
        [only] => only,
        ref several => bail!(
            "several unrelated volumes have had that name; choose one of {}",
            crate::text::list(&several.iter().map(|tip| names.full_name(tip.backup)).collect::<Vec<_>>())
        ),
    };
    // An unreadable backup shows neither its claim nor its position, unless it was readable earlier.
    let may_be_newer = |other: &&Backup| {
        (other.is_unreadable() || other.is_missing())
            && other.spec.volume == newest.backup.spec.volume
            && other.history_entry().is_none_or(|entry| entry.taken == 0 || entry.taken > newest.taken)
    };
    let unreadable = kept().find(may_be_newer).map(|other| names.full_name(other));
    ensure!(
        unreadable.is_none(),
        "backup {} is unreadable or missing from the store, and may be newer than {}; repair or delete it, or name the backup to restore",
        unreadable.unwrap_or_default(),
        names.full_name(newest.backup)
    );
    Ok(newest.backup)
}

#[cfg(test)]
pub(crate) mod tests {
    use addax_api::backup::{CONDITION_READY, REASON_UNREADABLE};
    use addax_api::claim::STORED_LABEL_STATUS;
    use addax_api::history::BackupIdentity;
    use addax_api::{BackupSpec, BackupStatus, MIB};

    use super::*;

    /// A backup of the claim `NAMESPACE/data`, whose name is its volume followed by its position, such as `a1`.
    pub(crate) fn backup(name: &str, namespace: &str, restored_from: Option<&Backup>) -> Backup {
        let (volume, position) = name.split_at(1);
        let identity = BackupIdentity {
            id: format!("id-{name}"),
            volume_uid: volume.to_owned(),
            sequence: position.parse().unwrap(),
            ancestors: restored_from.map_or(Vec::new(), |from| from.history_entry().unwrap().identity.as_ancestors()),
        };
        let claim = json!({"namespace": namespace, "pvcName": "data"}).to_string();
        let status = BackupStatus {
            state: BackupState::Completed,
            identity: Some(identity),
            volume_size: 80 * MIB,
            labels: [(STORED_LABEL_STATUS.to_owned(), claim)].into(),
            ..BackupStatus::default()
        };
        Backup { status: Some(status), ..Backup::new(name, BackupSpec::new(volume, "default")) }
    }

    #[test]
    fn a_claim_names_only_its_own_backups_although_its_volume_is_gone() {
        let all = [backup("a1", "shop", None), backup("b1", "other", None)];
        let find = |text, within| named(&all, &Claims::default(), text, within).ok().map(Scoped::object_name);
        assert_eq!(find("shop/data/a1", None), Some("a1"));
        assert_eq!(find("a/a1", Some("shop/data")), Some("a1"));
        for (text, within) in [("shop/data/b1", None), ("b1", Some("shop/data")), ("shop/data", None)] {
            assert_eq!(find(text, within), None, "{text}");
        }
    }

    #[test]
    fn the_newest_backup_of_a_claim_follows_ancestry_and_is_never_guessed() {
        let find =
            |all: &[Backup]| newest(all, &Claims::default(), "shop/data").ok().map(|one| one.spec.volume.clone());
        let original = backup("a9", "shop", None);
        let mut all = vec![backup("b1", "shop", Some(&original)), backup("c5", "other", Some(&original)), original];
        assert_eq!(find(&all).as_deref(), Some("b"));

        all.push(backup("d1", "shop", None));
        assert_eq!(find(&all), None, "a claim that was recreated empty has a second history");
        let mut status = BackupStatus { state: BackupState::Unavailable, ..BackupStatus::default() };
        let time = jiff::Timestamp::UNIX_EPOCH;
        condition::set(&mut status.conditions, CONDITION_READY, false, REASON_UNREADABLE, "", time);
        all[3] = Backup { status: Some(status), ..backup("b2", "shop", None) };
        assert_eq!(find(&all), None, "an unreadable backup may be newer");
    }
}
