//! `--lost-node` of `addax volume adopt` and `addax volume recover`: lists what each volume lacks, and asks once.
//!
//! *Invariants.* Nothing is done while a node with missing replicas is neither ready nor declared lost. Replicas that may
//! have the only copy of a write are excluded only if the user repeats the names of the lost nodes.
//!
//! *Failures.* A volume that cannot continue is left as it is, and does not keep the others from continuing.

use std::collections::BTreeSet;

use addax_api::node::CONDITION_READY;
use addax_api::{Node, condition};
use addax_plan::missing::{self, ExclusionRisk, Survey};
use anyhow::{Result, bail, ensure};
use kube::{Client, ResourceExt};

use super::list;
use crate::context::Context;
use crate::output;

/// Number of volumes that are adopted or recovered concurrently.
pub(super) const CONCURRENCY: usize = 4;

/// Returns the names of the nodes that are ready.
pub(super) async fn ready_nodes(client: &Client) -> Result<BTreeSet<String>> {
    let is_ready =
        |node: &&Node| node.status.as_ref().is_some_and(|it| condition::is_true(&it.conditions, CONDITION_READY));
    Ok(list::<Node>(client).await?.iter().filter(is_ready).map(ResourceExt::name_any).collect())
}

/// Returns, for each volume, the replicas to exclude or the reason why it cannot continue. `subcommand` is named in those
/// reasons, and `given` is the confirmation that was passed as a flag.
pub(super) async fn decide(
    cx: &Context,
    subcommand: &str,
    surveys: &[Survey],
    nodes: &[String],
    given: Option<String>,
) -> Result<Vec<Result<Vec<String>>>> {
    let ready = ready_nodes(&cx.client).await?;
    let awaited = Vec::from_iter(missing::awaited_nodes(surveys, nodes, |node| ready.contains(node)));
    ensure!(
        awaited.is_empty(),
        "nothing was done, because replicas are on nodes that are not ready or have not joined: {}. Start each of these \
         nodes or let it join again; if one is permanently lost, name it with --lost-node",
        output::list(&awaited)
    );
    let at_risk = surveys
        .iter()
        .filter(|survey| {
            matches!(survey.exclusion_risk(nodes), ExclusionRisk::AtRisk | ExclusionRisk::AtRiskIfOverridden)
        })
        .count();
    let is_asked = at_risk > 0 && given.is_none();
    if is_asked || (!cx.quiet && !surveys.is_empty()) {
        let rows = surveys.iter().map(|survey| row(survey, nodes));
        eprintln!("{}\n", output::table(&["volume", "in sync", "missing", "acknowledged writes"], rows));
    }
    let typed = match given {
        None if is_asked => super::prompt(&format!(
            "Volumes at risk: {at_risk}. Such a volume loses writes if it continued on the lost nodes after they were cut off \
             from its remaining replicas.\nType {} to accept that, or press Enter to skip these volumes: ",
            nodes.join(",")
        ))?,
        given => given.unwrap_or_default(),
    };
    let is_confirmed = is_confirmation(&typed, nodes)?;
    Ok(surveys.iter().map(|survey| exclusion(subcommand, survey, nodes, is_confirmed)).collect())
}

/// Returns whether `typed` confirms the loss of writes. Fails unless it is empty or names exactly the lost nodes.
fn is_confirmation(typed: &str, nodes: &[String]) -> Result<bool> {
    let named: BTreeSet<&str> = typed.split(',').map(str::trim).collect();
    ensure!(
        typed.is_empty() || named == nodes.iter().map(String::as_str).collect(),
        "{typed:?} does not match the lost nodes {:?}; nothing was done",
        nodes.join(",")
    );
    Ok(!typed.is_empty())
}

fn missing_replicas(survey: &Survey) -> Vec<String> {
    let located = |(replica, node): (&String, &Option<String>)| {
        format!("{replica} on {}", node.as_deref().unwrap_or("an unknown node"))
    };
    survey.missing.iter().map(located).collect()
}

fn row(survey: &Survey, nodes: &[String]) -> Vec<String> {
    let writes = match survey.exclusion_risk(nodes) {
        ExclusionRisk::NothingLost => "kept",
        ExclusionRisk::AtRiskIfOverridden => "at risk after a forced open or a lowered minInSync",
        ExclusionRisk::AtRisk => "AT RISK",
        ExclusionRisk::NotLost => "skipped: a missing replica may return",
        ExclusionRisk::NoInSyncReplica => "skipped: no in-sync replica is left",
    };
    vec![survey.volume.clone(), survey.in_sync.join("\n"), missing_replicas(survey).join("\n"), writes.to_owned()]
}

fn exclusion(subcommand: &str, survey: &Survey, nodes: &[String], is_confirmed: bool) -> Result<Vec<String>> {
    let volume = &survey.volume;
    let lost: Vec<String> = survey.missing.keys().cloned().collect();
    let by_name = format!("addax volume {subcommand} {volume} --lost {}", lost.join(" --lost "));
    let missing = missing_replicas(survey).join(", ");
    match survey.exclusion_risk(nodes) {
        ExclusionRisk::NothingLost => Ok(lost),
        ExclusionRisk::AtRisk | ExclusionRisk::AtRiskIfOverridden if is_confirmed => Ok(lost),
        ExclusionRisk::AtRisk | ExclusionRisk::AtRiskIfOverridden => bail!(
            "its missing replicas may hold newer writes ({missing}); to accept their loss, add --yes-i-lose-writes {}",
            nodes.join(",")
        ),
        ExclusionRisk::NotLost => bail!(
            "not all of its missing replicas are on lost nodes ({missing}); restore or import their disks, or, if they are \
             lost, run `{by_name}`"
        ),
        ExclusionRisk::NoInSyncReplica => bail!(
            "none of its in-sync replicas is left; bring one back, or restore a backup. To continue from an out-of-sync \
             replica, run `{by_name}` and then `addax volume force-open {volume} --replica REPLICA`"
        ),
    }
}

/// Prints the volumes that were `done`, and fails with the reasons of the others.
pub(super) async fn report(cx: &Context, done: &str, outcomes: &[(&str, Result<()>)]) -> Result<()> {
    let names: Vec<&str> = outcomes.iter().filter(|(_, outcome)| outcome.is_ok()).map(|(name, _)| *name).collect();
    super::volume::print_some(cx, &names).await?;
    let failure = |(name, outcome): &(&str, Result<()>)| {
        Some(format!("volume {name} was not {done}: {:#}", outcome.as_ref().err()?))
    };
    let failures: Vec<String> = outcomes.iter().filter_map(failure).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_of_all_lost_nodes_confirm() {
        let nodes = ["a".to_owned(), "b".to_owned()];
        assert!(is_confirmation("a,b", &nodes).unwrap() && is_confirmation("b, a", &nodes).unwrap());
        assert!(!is_confirmation("", &nodes).unwrap());
        for wrong in ["yes", "a", "a,b,c", ","] {
            assert!(is_confirmation(wrong, &nodes).is_err(), "{wrong}");
        }
    }
}
