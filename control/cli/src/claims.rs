//! Lets `NAMESPACE/CLAIM` stand for a volume in every command, and filters lists by the namespace of a claim.
//!
//! Claims are replaced with the names of their volumes before a command runs, so commands know only volumes. The
//! arguments are those that [`kind_of`] recognizes. Backups are the exception, because they outlive their volumes:
//! [`addax_client::backups`] resolves their claims.

use std::collections::BTreeMap;
use std::convert::Infallible;

use addax_api::claim::ClaimName;
use addax_api::name::{MAX_LABEL, NameError, validate_label};
use anyhow::Result;
use clap::{Arg, ArgMatches, Args, Command};

use crate::completion::{Kind, kind_of, map_args};
use crate::context::GlobalOptions;
use crate::definition;

/// The option that restricts a list to the claims of one namespace.
#[derive(Debug, Default, Args)]
pub struct NamespaceFilter {
    /// Select only what belongs to a PersistentVolumeClaim in this namespace.
    #[arg(short = 'n', long, value_parser = parse_namespace)]
    pub namespace: Option<String>,
}

impl NamespaceFilter {
    /// Whether an object with this claim is selected.
    pub fn matches(&self, claim: Option<ClaimName>) -> bool {
        self.namespace.as_ref().is_none_or(|namespace| claim.is_some_and(|claim| claim.namespace == *namespace))
    }
}

/// Parses the name of a namespace.
pub fn parse_namespace(text: &str) -> Result<String, NameError> {
    validate_label("namespace", text, MAX_LABEL).map(|()| text.to_owned())
}

/// Formats a claim as a cell of a table.
pub fn cell(claim: Option<ClaimName>) -> String {
    claim.map(|claim| claim.to_string()).unwrap_or_default()
}

/// Mentions claims in the help of every argument that names a volume.
pub fn with_help(root: Command) -> Command {
    map_args(root, "", &|kind, arg| match arg.get_help().filter(|_| kind == Some(Kind::Volume)) {
        Some(help) => {
            let help = format!("{help}. A claim, as NAMESPACE/NAME, stands for its volume");
            arg.help(help)
        }
        None => arg,
    })
}

/// A value with a claim: the whole text, the claim, and what follows the claim, such as `/SNAPSHOT`.
type Mention<'a> = (&'a str, ClaimName, &'a str);

/// Returns the values of the command line in which a claim stands for a volume.
fn mentions<'a>(group: &str, command: &Command, matches: &'a ArgMatches) -> Vec<Mention<'a>> {
    if let Some((below, matches)) =
        matches.subcommand().and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)))
    {
        return mentions(command.get_name(), below, matches);
    }
    let mut found = Vec::new();
    for arg in command.get_arguments() {
        let values = matches.try_get_raw(arg.get_id().as_str()).ok().flatten().into_iter().flatten();
        for text in values.filter_map(|value| value.to_str()) {
            let (claim, rest) = match kind_of(group, command.get_name(), arg) {
                Some(Kind::Volume) => (text, ""),
                Some(Kind::Snapshot) => text.split_at(text.rfind('/').unwrap_or(0)),
                _ => continue,
            };
            found.extend(ClaimName::parse(claim).map(|claim| (text, claim, rest)));
        }
    }
    found
}

/// Returns a definition that reads these values as their replacements.
fn replacing(replacements: BTreeMap<String, String>) -> Command {
    let parser = move |text: &str| Ok::<_, Infallible>(replacements.get(text).map_or(text, String::as_str).to_owned());
    map_args(definition(), "", &|kind, arg: Arg| {
        // These options confirm a loss by repeating the name of the volume.
        let is_confirmation = arg.get_long().is_some_and(|long| long.starts_with("yes-i-lose-"));
        let has_volume = is_confirmation || matches!(kind, Some(Kind::Volume | Kind::Snapshot));
        if has_volume { arg.value_parser(parser.clone()) } else { arg }
    })
}

/// Parses the command line again with volumes in place of its claims. Returns `None`, and uses no cluster, if it has none.
pub async fn resolve(options: &GlobalOptions, root: &Command, matches: &ArgMatches) -> Result<Option<ArgMatches>> {
    let mentions = mentions("", root, matches);
    if mentions.is_empty() {
        return Ok(None);
    }
    let claims = addax_client::backups::claims(&options.client().await?).await?;
    let mut replacements = BTreeMap::new();
    for (text, claim, rest) in mentions {
        replacements.insert(text.to_owned(), format!("{}{rest}", claims.volume(&claim)?));
    }
    Ok(Some(replacing(replacements).try_get_matches()?))
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn a_claim_is_replaced_only_where_it_stands_for_an_existing_volume() {
        let parsed = |root: Command, line: &str| {
            let matches = root.try_get_matches_from(format!("addax {line}").split(' ')).unwrap();
            (format!("{:?}", crate::Cli::from_arg_matches(&matches).unwrap()), matches)
        };
        for (line, expected) in [
            ("volume export a/b --to a/b --snapshot a/b/s", "volume export v --to a/b --snapshot v/s"),
            ("volume allow-format a/b --yes-i-lose-data a/b", "volume allow-format v --yes-i-lose-data v"),
            ("volume clone a/b copy", "volume clone v copy"),
            ("volume create a/b --from-snapshot a/b", "volume create a/b --from-snapshot a/b"),
            ("snapshot delete a/b/s", "snapshot delete v/s"),
            ("recurring-job assign a/b --job j", "recurring-job assign v --job j"),
            ("top other a/b", "top other v"),
            ("backup create a/b", "backup create v"),
            ("backup ls --volume a/b", "backup ls --volume a/b"),
            ("trash restore a/b", "trash restore a/b"),
        ] {
            let matches = parsed(definition(), line).1;
            let found = mentions("", &definition(), &matches);
            let replacements = found.into_iter().map(|(text, _, rest)| (text.to_owned(), format!("v{rest}")));
            assert_eq!(parsed(replacing(replacements.collect()), line).0, parsed(definition(), expected).0);
        }
    }
}
