//! Generates the man pages from the definition of the command line, one for each visible command.

use std::path::Path;

use anyhow::{Context as _, Result};
use clap::{Arg, Command};

/// Writes `addax.1`, `addax-volume.1`, `addax-volume-create.1` and so on into an existing directory.
pub fn write(directory: &Path) -> Result<()> {
    let mut root = crate::definition().disable_help_subcommand(true);
    root.build();
    write_below(directory, "addax", &mut root)
}

fn write_below(directory: &Path, name: &str, command: &mut Command) -> Result<()> {
    let path = directory.join(format!("{name}.1"));
    std::fs::write(&path, page(name, command)).with_context(|| format!("cannot write {}", path.display()))?;
    for below in command.get_subcommands_mut().filter(|below| !below.is_hide_set()) {
        write_below(directory, &format!("{name}-{}", below.get_name()), below)?;
    }
    Ok(())
}

/// Escapes text for roff. `\&` keeps a line from being read as a request.
fn escape(text: impl ToString) -> String {
    let text = text.to_string().replace('\\', "\\e").replace('-', "\\-").replace('\'', "\\(aq").replace('`', "\\(ga");
    text.lines().map(|line| if line.is_empty() { ".sp\n".to_owned() } else { format!("\\&{line}\n") }).collect()
}

fn describe(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let mut text = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect::<Vec<_>>();
        let defaults = arg.get_default_values().iter().map(|value| value.display().to_string()).collect();
        let variable = arg.get_env().iter().map(|name| name.display().to_string()).collect();
        for (label, words) in [("possible values", values), ("default", defaults), ("env", variable)] {
            if words.iter().any(|word| !word.is_empty()) {
                text += &format!(" [{label}: {}]", words.join(", "));
            }
        }
    }
    format!(".TP\n.B {}{}", escape(format!("{short}{arg}")), escape(text))
}

fn page(name: &str, command: &mut Command) -> String {
    let usage = command.render_usage().to_string();
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let summary = about.split(". ").next().unwrap_or_default();
    let commands = command.get_subcommands().filter(|below| !below.is_hide_set()).map(|below| {
        let about = below.get_about().map(escape).unwrap_or_default();
        format!(".TP\n.BR {name}-{} (1)\n{about}", below.get_name())
    });
    let examples = command.get_after_help().map(|text| format!(".nf\n{}.fi\n", escape(text)));
    let parent = name.strip_suffix(command.get_name()).and_then(|rest| rest.strip_suffix('-'));
    let mut page = format!(".TH {} 1 \"\" \"Addax {}\"\n", name.to_uppercase(), env!("CARGO_PKG_VERSION"));
    for (heading, body) in [
        ("NAME", format!("{name} \\- {}", escape(summary))),
        ("SYNOPSIS", escape(usage.trim_start_matches("Usage: "))),
        ("DESCRIPTION", command.get_long_about().map_or_else(|| escape(&about), escape)),
        ("COMMANDS", commands.collect()),
        ("OPTIONS", command.get_arguments().filter(|arg| !arg.is_hide_set()).map(describe).collect()),
        ("EXAMPLES", examples.unwrap_or_default()),
        ("SEE ALSO", parent.map(|parent| format!(".BR {parent} (1)\n")).unwrap_or_default()),
    ] {
        if !body.is_empty() {
            page += &format!(".SH {heading}\n{body}");
        }
    }
    page
}
