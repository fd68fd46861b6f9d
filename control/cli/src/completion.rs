//! Shell completion. The script of a shell runs `addax` with [`VARIABLE`] set, and `addax` prints the candidates.
//!
//! The kind of object that an argument takes follows from its placeholder, such as `VOLUME`, so commands declare nothing.
//!
//! *Failures.* If the cluster does not answer within [`DEADLINE`], no names are offered and no error is printed.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::Write;
use std::sync::mpsc;
use std::time::Duration;

use addax_api::scoped_name::{Names, Scoped};
use addax_api::setting::SETTINGS;
use addax_api::{
    BackingImage, Backup, BackupTarget, EngineImage, Node, Orphan, RecurringJob, Snapshot, SystemBackup, Volume,
};
use anyhow::{Context as _, Result};
use clap::{Arg, ArgMatches, Command, FromArgMatches};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate, Shell};
use kube::{Client, ResourceExt};

use crate::commands::{Object, api, list};
use crate::context::GlobalOptions;
use crate::definition;

/// The environment variable with which a script asks for candidates. Its value is the name of the shell.
const VARIABLE: &str = "ADDAX_COMPLETE";
/// Maximum time for which a key press waits for the cluster.
const DEADLINE: Duration = Duration::from_secs(2);

/// Prints the script that registers the completion in a shell.
pub fn print_script(shell: Shell) -> Result<()> {
    let shells = Shells::builtins();
    let completer = shells.completer(&shell.to_string()).with_context(|| format!("shell {shell} is not supported"))?;
    let mut out = std::io::stdout();
    completer.write_registration(VARIABLE, "addax", "addax", "addax", &mut out)?;
    if shell == Shell::Zsh {
        // From a directory in `fpath`, zsh runs the script in place of the first completion.
        writeln!(out, "if [[ $funcstack[1] == _addax ]]; then $_comps[addax]; fi")?;
    }
    Ok(())
}

/// Prints the candidates and exits if a completion script has started this process. No other thread may exist yet.
pub fn answer_if_asked() {
    CompleteEnv::with_factory(|| with_completers(definition())).var(VARIABLE).complete();
}

/// A kind of name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    BackingImage,
    Backup,
    BackupTarget,
    /// A volume that has backups, and may no longer exist.
    BackupVolume,
    Disk,
    EngineImage,
    Node,
    Orphan,
    RecurringJob,
    Setting,
    Snapshot,
    SystemBackup,
    Trash,
    Volume,
}

/// Returns the kind of existing object that an argument of the command `addax GROUP VERB` names, if any.
pub fn kind_of(group: &str, verb: &str, arg: &Arg) -> Option<Kind> {
    let is_new = matches!(verb, "create" | "add" | "import" | "adopt" | "clone");
    Some(match (arg.get_value_names()?.first()?.as_str(), arg.get_long()) {
        // These arguments name what a backup store holds, which the cluster may not know.
        _ if matches!((group, verb), ("backup", "export" | "serve")) => return None,
        ("IMAGE", Some("from-backup")) => return None,
        ("IMAGE", None) if (group, verb) == ("image", "rm") => return None,
        (_, Some("engine-image")) => Kind::EngineImage,
        ("SOURCE", None) if group == "volume" => Kind::Volume,
        ("VOLUME", Some("volume")) if group == "backup" => Kind::BackupVolume,
        ("VOLUME" | "VOLUMES", _) => Kind::Volume,
        ("NODE", _) => Kind::Node,
        ("SNAPSHOT", _) => Kind::Snapshot,
        ("BACKUP", _) => Kind::Backup,
        ("IMAGE", _) => Kind::BackingImage,
        ("TARGET" | "NAME_OR_URL", Some("target")) => Kind::BackupTarget,
        ("JOBS", _) => Kind::RecurringJob,
        ("NAME", None) if !is_new => match group {
            "backing-image" => Kind::BackingImage,
            "backup" => Kind::Backup,
            "backup-target" => Kind::BackupTarget,
            "disk" => Kind::Disk,
            "engine-image" => Kind::EngineImage,
            "node" => Kind::Node,
            "orphan" => Kind::Orphan,
            "recurring-job" => Kind::RecurringJob,
            "setting" => Kind::Setting,
            "snapshot" => Kind::Snapshot,
            "system-backup" => Kind::SystemBackup,
            "trash" => Kind::Trash,
            "volume" => Kind::Volume,
            _ => return None,
        },
        _ => return None,
    })
}

/// Applies `change` to the arguments of a subcommand of `group`, and to those of its own subcommands.
pub fn map_args(command: Command, group: &str, change: &dyn Fn(Option<Kind>, Arg) -> Arg) -> Command {
    let verb = command.get_name().to_owned();
    let command = command.mut_args(|arg| change(kind_of(group, &verb, &arg), arg));
    command.mut_subcommands(|below| map_args(below, &verb, change))
}

fn with_completers(root: Command) -> Command {
    map_args(root, "", &|kind, arg| match kind {
        Some(kind) => arg.add(ArgValueCompleter::new(move |typed: &OsStr| candidates(kind, typed))),
        None => arg,
    })
}

fn candidates(kind: Kind, typed: &OsStr) -> Vec<CompletionCandidate> {
    let typed = typed.to_string_lossy();
    let is_qualified = typed.contains('/');
    // A credential plugin of the kubeconfig would print its errors into the command line.
    let _ = std::fs::File::create("/dev/null").map(nix::unistd::dup2_stderr);
    let (sender, answer) = mpsc::sync_channel(1);
    // Credential plugins and file systems can block, so the deadline is kept on another thread than the request.
    let _ = std::thread::Builder::new().spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        if let Ok(runtime) = runtime {
            let _ = sender.send(runtime.block_on(names(kind, is_qualified)).unwrap_or_default());
        }
    });
    // Shells insert a candidate without quoting it, and the volume of a backup is text from a store.
    let is_plain = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "-._/".contains(c));
    let names = answer.recv_timeout(DEADLINE).unwrap_or_default().into_iter();
    names.filter(|name| name.starts_with(&*typed) && is_plain(name)).map(CompletionCandidate::new).collect()
}

/// Returns the names of a kind in the cluster that the incomplete command line selects.
async fn names(kind: Kind, is_qualified: bool) -> Result<BTreeSet<String>> {
    // The script passes the words of the command line after `--`.
    let words = std::env::args_os().skip_while(|word| word != "--").skip(1);
    let matches = definition().ignore_errors(true).try_get_matches_from(words)?;
    let mut options = GlobalOptions::from_arg_matches(&matches)?;
    options.fall_back_to_kubectl();
    let client = options.client();
    let value = |id: &str| typed_value(&matches, id);
    match kind {
        Kind::Setting => Ok(SETTINGS.iter().map(|setting| setting.name.to_owned()).collect()),
        Kind::Disk => {
            let node = api::<Node>(&client.await?).get(value("node").context("no node is given")?).await?;
            Ok(node.spec.disks.into_keys().collect())
        }
        Kind::Snapshot => {
            // The volume of `addax volume export` is its NAME.
            let is_export = matches.subcommand().is_some_and(|(_, group)| group.subcommand_name() == Some("export"));
            let volume = value(if is_export { "name" } else { "volume" });
            Ok(scoped(&list::<Snapshot>(&client.await?).await?, volume, is_qualified))
        }
        Kind::Backup => Ok(scoped(&list::<Backup>(&client.await?).await?, value("volume"), is_qualified)),
        Kind::BackingImage => object_names::<BackingImage>(&client.await?).await,
        Kind::BackupTarget => object_names::<BackupTarget>(&client.await?).await,
        Kind::EngineImage => object_names::<EngineImage>(&client.await?).await,
        Kind::Node => object_names::<Node>(&client.await?).await,
        Kind::Orphan => object_names::<Orphan>(&client.await?).await,
        Kind::RecurringJob => object_names::<RecurringJob>(&client.await?).await,
        Kind::SystemBackup => object_names::<SystemBackup>(&client.await?).await,
        Kind::Trash => {
            let orphans = list::<Orphan>(&client.await?).await?;
            Ok(orphans.into_iter().filter(|one| one.trash().is_some()).map(|one| one.spec.volume_name).collect())
        }
        Kind::BackupVolume => {
            let backups = list::<Backup>(&client.await?).await?;
            let claims = backups.iter().filter_map(Backup::claim).map(|claim| claim.to_string());
            Ok(backups.iter().map(|backup| backup.spec.volume.clone()).chain(claims).collect())
        }
        Kind::Volume => {
            let volumes = list::<Volume>(&client.await?).await?;
            let claims = volumes.iter().filter_map(Volume::claim).map(|claim| claim.to_string());
            Ok(volumes.iter().map(ResourceExt::name_any).chain(claims).collect())
        }
    }
}

/// Returns the value of an argument of the innermost subcommand.
fn typed_value<'a>(matches: &'a ArgMatches, id: &str) -> Option<&'a str> {
    match matches.subcommand() {
        Some((_, below)) => typed_value(below, id),
        None => matches.try_get_one::<String>(id).ok().flatten().map(String::as_str),
    }
}

async fn object_names<K: Object>(client: &Client) -> Result<BTreeSet<String>> {
    Ok(list::<K>(client).await?.iter().map(ResourceExt::name_any).collect())
}

/// Returns the names of the objects of one volume or of all volumes. A name that several volumes have is offered only as
/// `VOLUME/NAME`, and so is every name if `is_qualified`.
fn scoped<K: Scoped>(all: &[K], volume: Option<&str>, is_qualified: bool) -> BTreeSet<String> {
    let names = Names::new(all);
    let mut by_name: BTreeMap<&str, Vec<&K>> = BTreeMap::new();
    for object in all.iter().filter(|object| volume.is_none_or(|volume| volume == object.volume_name())) {
        by_name.entry(names.shown(object.object_name())).or_default().push(object);
    }
    let offer = |(name, objects): (&str, Vec<&K>)| match objects.len() {
        1 if !is_qualified => vec![name.to_owned()],
        _ => objects.into_iter().map(|object| names.full_name(object)).collect(),
    };
    by_name.into_iter().flat_map(offer).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_complete_existing_objects_but_not_new_names() {
        let root = definition();
        for (line, expected) in [
            ("volume show name", Some(Kind::Volume)),
            ("volume create name", None),
            ("volume create from_snapshot", Some(Kind::Snapshot)),
            ("volume create from_backup", Some(Kind::Backup)),
            ("volume create backing_image", Some(Kind::BackingImage)),
            ("volume clone source", Some(Kind::Volume)),
            ("volume clone name", None),
            ("volume attach node", Some(Kind::Node)),
            ("snapshot create name", None),
            ("snapshot revert snapshot", Some(Kind::Snapshot)),
            ("backup rm names", Some(Kind::Backup)),
            ("backup create target", Some(Kind::BackupTarget)),
            ("backup export backup", None),
            ("recurring-job show name", Some(Kind::RecurringJob)),
            ("setting set name", Some(Kind::Setting)),
            ("disk evict name", Some(Kind::Disk)),
            ("disk create name", None),
        ] {
            let words: Vec<&str> = line.split(' ').collect();
            let command = root.find_subcommand(words[0]).unwrap().find_subcommand(words[1]).unwrap();
            let arg = command.get_arguments().find(|arg| arg.get_id() == words[2]).expect(line);
            assert_eq!(kind_of(words[0], words[1], arg), expected, "{line}");
        }
    }
}
