//! Command output: tables for people, JSON or YAML for scripts.

use addax_api::{Condition, Time};
pub use addax_client::text::{bytes, list, parse_duration, parse_size, printable, word};
use anyhow::Result;
use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Format {
    /// Aligned columns.
    #[default]
    Table,
    Json,
    Yaml,
}

/// The sequence that clears a terminal.
pub const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Prints `objects` in the given format. `row` converts an object to a table row.
pub fn print<T: Serialize>(
    format: Format,
    header: &[&str],
    objects: &[T],
    row: impl Fn(&T) -> Vec<String>,
) -> Result<()> {
    print_dyn(format, header, &mut objects.iter().map(row), &|| serde_json::to_value(objects))
}

/// The body of [`print`]. It is not generic, so that the JSON and YAML writers are compiled only once.
fn print_dyn(
    format: Format,
    header: &[&str],
    rows: &mut dyn Iterator<Item = Vec<String>>,
    value: &dyn Fn() -> serde_json::Result<serde_json::Value>,
) -> Result<()> {
    match format {
        Format::Json => println!("{:#}", value()?),
        Format::Yaml => print!("{}", serde_saphyr::to_string(&value()?)?),
        Format::Table => println!("{}", table(header, rows).trim_fmt()),
    }
    Ok(())
}

/// Prints one value: by itself for people and shell scripts, and otherwise as the `field` of an object.
pub fn print_value(format: Format, field: &str, value: &str) -> Result<()> {
    if format == Format::Table {
        println!("{value}");
        return Ok(());
    }
    print(format, &[], &[serde_json::json!({ field: value })], |_| Vec::new())
}

/// Prints one line for each condition.
pub fn print_conditions(conditions: &[Condition]) {
    for Condition { type_, status, reason, message, .. } in conditions {
        let line = format!("{type_}: {} ({reason}) {message}", word(status));
        println!("{}", printable(line.trim_end()));
    }
}

/// Formats an optional time in whole seconds.
pub fn time(time: Option<&Time>) -> String {
    time.map(|time| format!("{:.0}", time.0)).unwrap_or_default()
}

/// As [`bytes`], for an unsigned count.
pub fn size(count: u64) -> String {
    bytes(count.try_into().unwrap_or(i64::MAX))
}

/// Builds a table with aligned columns and no borders. An empty column `claim` is omitted, because only Kubernetes has claims.
pub fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Table {
    let mut header = header.to_vec();
    let mut rows: Vec<Vec<String>> = rows.collect();
    if let Some(column) = header.iter().position(|title| *title == "claim")
        && rows.iter().all(|row| row.get(column).is_some_and(String::is_empty))
    {
        header.remove(column);
        rows.iter_mut().for_each(|row| drop(row.remove(column)));
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().map(|h| h.to_uppercase()));
    for row in rows {
        // Some cells have several lines, which the table keeps inside their column.
        table.add_row(row.iter().map(|cell| cell.split('\n').map(printable).collect::<Vec<_>>().join("\n")));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table
}

/// Joins an IP address and a port, with brackets around an IPv6 address.
pub fn socket_address(address: &str, port: impl std::fmt::Display) -> String {
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}

/// Exit code of a command whose reader has closed the pipe. Shells report the same code for SIGPIPE.
const CLOSED_PIPE: i32 = 141;

/// Ends the process without a message if standard output is a pipe that has no reader.
pub fn exit_if_pipe_is_closed() {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    use std::os::fd::AsFd;

    let stdout = std::io::stdout();
    let mut polled = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
    if poll(&mut polled, PollTimeout::ZERO).is_ok()
        && polled[0].revents().is_some_and(|events| events.contains(PollFlags::POLLERR))
    {
        std::process::exit(CLOSED_PIPE);
    }
}

/// Replaces the panic of `println!` on a closed pipe with a quiet exit. The default action of SIGPIPE would also end the
/// process when a server closes its connection.
pub fn exit_quietly_on_closed_pipe() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        exit_if_pipe_is_closed();
        report(panic);
    }));
}
