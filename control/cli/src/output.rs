//! Command output: tables for people, JSON or YAML for scripts.

pub use addax_api::quantity::format_rounded as bytes;
use addax_api::{Condition, Time};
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

/// Builds a table with aligned columns and no borders.
pub fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Table {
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

/// Escapes control characters, so that text from an object cannot forge lines or send commands to the terminal.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() }).collect()
}

/// Joins an IP address and a port, with brackets around an IPv6 address.
pub fn socket_address(address: &str, port: impl std::fmt::Display) -> String {
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}

/// The items separated by commas, or `none`.
pub fn list(items: &[impl ToString]) -> String {
    if items.is_empty() {
        "none".to_owned()
    } else {
        items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }
}

/// The name of an enum variant without fields, spelled as in JSON output.
pub fn word(variant: &impl Serialize) -> String {
    serde_json::to_value(variant).unwrap_or_default().as_str().unwrap_or_default().to_owned()
}

/// Parses a size such as `10GiB`, `512Mi`, `1G` or a plain number of bytes. All units are powers of 1024.
///
/// # Errors
/// Returns a message with the invalid value and the expected format.
pub fn parse_size(text: &str) -> Result<i64, String> {
    let refuse =
        || format!("{text:?} is not a size: expected an integer followed by B, KiB, MiB, GiB or TiB, such as 10GiB");
    let trimmed = text.trim();
    let digits = trimmed.chars().take_while(char::is_ascii_digit).count();
    let number: i64 = trimmed[..digits].parse().map_err(|_| refuse())?;
    let shift = match trimmed[digits..].trim().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "ki" | "kib" => 10,
        "m" | "mi" | "mib" => 20,
        "g" | "gi" | "gib" => 30,
        "t" | "ti" | "tib" => 40,
        _ => return Err(refuse()),
    };
    number.checked_mul(1 << shift).ok_or_else(|| format!("{text:?} exceeds the maximum size"))
}

/// Parses durations such as `30d`, `12h`, `90m` or `45s` into seconds.
///
/// # Errors
/// Returns a message with the invalid value and the expected format.
pub fn parse_duration(text: &str) -> Result<i64, String> {
    let refuse = || format!("{text:?} is not a duration: expected an integer followed by d, h, m or s, such as 30d");
    let (number, unit) = text.split_at(text.len() - text.chars().next_back().map_or(0, char::len_utf8));
    let factor = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86400,
        _ => return Err(refuse()),
    };
    let number: u32 = number.parse().map_err(|_| refuse())?;
    Ok(i64::from(number) * factor)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_and_shown() {
        assert_eq!(parse_size("1GiB").unwrap(), 1 << 30);
        assert_eq!(parse_size("512 Mi").unwrap(), 512 << 20);
        assert_eq!(parse_size("4096").unwrap(), 4096);
        for bad in ["", "-1", "1.5G", "GiB", "1 parsec", "99999999999999TiB"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
        assert_eq!(bytes(1 << 30), "1 GiB");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(0), "0 B");
    }

    #[test]
    fn durations_are_read() {
        assert_eq!(parse_duration("30d").unwrap(), 30 * 86400);
        assert_eq!(parse_duration("90m").unwrap(), 5400);
        for bad in ["", "d", "5", "-1s", "1.5h", "1 h", "1ä"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }
}
