//! Lists the commands of `addax` and `addax volume` by task, with one short line each.
//!
//! Clap has only one heading for subcommands, so a help template contains the list. The help of each command has its
//! full description.

use clap::Command;

/// A task, and the name and summary of each of its commands.
type Group = (&'static str, &'static [(&'static str, &'static str)]);

const ROOT: &[Group] = &[
    (
        "Basic",
        &[
            ("demo", "Demonstrate crash recovery on a temporary cluster"),
            ("up", "Start a cluster on this machine"),
            ("status", "Check whether the cluster is healthy"),
            ("volume", "Create, attach and manage volumes"),
            ("ui", "Serve the web UI"),
            ("down", "Stop the cluster on this machine"),
        ],
    ),
    (
        "Host",
        &[
            ("mount", "Mount a volume on this machine"),
            ("unmount", "Unmount a volume"),
            ("mounts", "List the volumes that are mounted on this machine"),
            ("connect", "Connect a volume as a block device"),
            ("disconnect", "Remove the block device of a volume"),
        ],
    ),
    (
        "Data",
        &[
            ("snapshot", "Manage snapshots"),
            ("backup", "Manage and read backups"),
            ("backup-target", "Manage the locations that hold backups"),
            ("system-backup", "Back up and restore the whole cluster"),
            ("recurring-job", "Schedule snapshots, backups and other jobs"),
            ("backing-image", "Manage disk images for new volumes"),
            ("trash", "List, restore and erase deleted volumes"),
        ],
    ),
    (
        "Cluster",
        &[
            ("node", "Manage nodes"),
            ("disk", "Manage the disks of nodes"),
            ("setting", "View and change cluster-wide settings"),
            ("join-token", "Print a token with which a machine can join"),
            ("join", "Add this machine to a cluster"),
            ("leave", "Remove this machine from its cluster"),
            ("control-plane", "List the control nodes, or recover from their loss"),
            ("hugepages", "Manage hugepages for the data plane"),
        ],
    ),
    (
        "Access control",
        &[
            ("user", "Manage administrators and read-only users"),
            ("client", "Manage the machines that may connect volumes"),
            ("enroll", "Obtain the credentials of a client or a user"),
            ("host-secret", "Manage the keys with which hosts authenticate"),
        ],
    ),
    (
        "Troubleshooting",
        &[
            ("doctor", "Check whether this machine meets the requirements"),
            ("check", "Test the cluster and its hardware with scratch volumes"),
            ("events", "List recent events"),
            ("top", "Show live I/O statistics of volumes"),
            ("orphan", "Manage data that belongs to no replica"),
            ("support-bundle", "Collect logs and state into an archive"),
        ],
    ),
    (
        "Maintenance",
        &[
            ("upgrade", "Upgrade a cluster of plain hosts, one node at a time"),
            ("pre-upgrade", "Check whether the cluster can be upgraded"),
            ("post-upgrade", "Migrate stored objects after an upgrade"),
            ("engine-image", "Manage data-plane versions and live upgrades"),
            ("restart", "Restart the control plane on this machine"),
            ("uninstall", "Delete all volumes, their data and all API objects"),
        ],
    ),
    (
        "Daemon",
        &[
            ("agent", "Run a node's agent"),
            ("manager", "Run a node's manager"),
            ("apiserver", "Run the embedded API server"),
            ("cluster-controller", "Run the cluster controller"),
            ("csi", "Run a plugin of the CSI driver"),
            ("volume-plugin", "Run the volume driver for Docker and Podman"),
        ],
    ),
    ("Other", &[("completions", "Print a shell completion script")]),
];

const VOLUME: &[Group] = &[
    (
        "Basic",
        &[
            ("create", "Create a volume"),
            ("ls", "List volumes"),
            ("show", "Show a volume with its engine and replicas"),
            ("events", "List recent events of a volume"),
            ("set", "Change the spec of a volume"),
            ("expand", "Increase the size of a volume"),
            ("rm", "Move a volume to the trash"),
        ],
    ),
    (
        "Attachment",
        &[
            ("attach", "Attach a volume to a node, so that hosts can connect"),
            ("detach", "Detach a volume"),
            ("move", "Move an attached volume to another node"),
            ("libvirt-xml", "Print the libvirt disk definition of a volume"),
        ],
    ),
    (
        "Copy and restore",
        &[
            ("clone", "Create a volume from another volume"),
            ("flatten", "Make a linked clone independent of its source"),
            ("export", "Write a volume to a raw or qcow2 file"),
            ("restore", "Replace the contents of a volume with a backup"),
            ("follow", "Choose the volume that a standby volume follows"),
            ("activate", "Turn a standby volume into a regular volume"),
        ],
    ),
    (
        "Maintenance",
        &[
            ("verify", "Verify checksums and repair corrupted data"),
            ("move-replica", "Move one replica to another disk"),
            ("trim", "Release the unused space of a volume's file systems"),
        ],
    ),
    (
        "Recovery",
        &[
            ("keep", "Cancel the pending deletion of a volume"),
            ("adopt", "Create volumes from existing replicas or lvols"),
            ("recover", "Rebuild a volume's membership record"),
            ("force-open", "Recover from an out-of-sync replica (loses data)"),
            ("abandon-source", "Give up the source of a loading volume (loses data)"),
            ("allow-format", "Let the next mount format a volume (loses data)"),
            ("purge-quarantined", "Delete a quarantined replica and its data"),
        ],
    ),
];

/// Groups the commands in the help of `root`, which is the definition of `addax`.
pub fn with_groups(root: Command) -> Command {
    grouped(root, "addax", ROOT).mut_subcommand("volume", |volume| grouped(volume, "addax volume", VOLUME))
}

fn grouped(command: Command, path: &str, groups: &[Group]) -> Command {
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let width = command.get_subcommands().map(|sub| sub.get_name().len()).max().unwrap_or(0);
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (task, commands) in groups {
        template += &format!("\n{header}{task} commands:{header:#}\n");
        for (name, summary) in *commands {
            template += &format!("  {literal}{name:width$}{literal:#}  {summary}");
            let aliases: Vec<_> =
                command.find_subcommand(*name).into_iter().flat_map(Command::get_visible_aliases).collect();
            if !aliases.is_empty() {
                template += &format!(" [also: {}]", aliases.join(", "));
            }
            template.push('\n');
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}\n\n");
    template += &format!("Run `{path} <COMMAND> --help` for the details of a command.{{after-help}}");
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let root = definition();
        for command in [&root, root.find_subcommand("volume").unwrap()] {
            let help = command.clone().render_long_help().to_string();
            let groups = help.split("\n\n").filter_map(|section| section.split_once(" commands:\n"));
            let mut listed = Vec::new();
            for line in groups.flat_map(|(_, lines)| lines.lines()) {
                assert!(line.len() <= 80, "the summary is too long: {line}");
                listed.extend(line.split_whitespace().next());
            }
            let mut visible: Vec<_> =
                command.get_subcommands().filter(|sub| !sub.is_hide_set()).map(Command::get_name).collect();
            listed.sort_unstable();
            visible.sort_unstable();
            assert_eq!(listed, visible);
        }
    }
}
