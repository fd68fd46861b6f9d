//! Logging setup.
//!
//! Logs go to standard error, at level `warn` for client commands and `info` for daemons. `ADDAX_LOG` overrides the
//! level, and `ADDAX_LOG_FORMAT=json` selects JSON. URLs are redacted in every log line, including those of libraries.
//! Repeated messages are [rate-limited](crate::repeats).

use std::io::{self, Write};

use anyhow::{Context, Result};
use engine_rpc::log_writer::LogWriter;
use tracing::field::Field;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, fmt};

/// The variables with which version 0.2 exported traces to an OpenTelemetry collector.
const COLLECTOR_VARIABLES: [&str; 2] = ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"];

/// Initializes logging. Must be called inside a runtime. `service` is the name of the daemon, if this is one.
pub fn start(service: Option<&'static str>) -> Result<()> {
    // Client commands report API errors themselves, so the log of `kube_client` would be redundant.
    let default = if service.is_some() { "info" } else { "warn,kube_client=off" };
    let filter = EnvFilter::try_from_env("ADDAX_LOG").unwrap_or_else(|_| EnvFilter::new(default));
    let output = if service.is_some() {
        let writer = LogWriter::start(io::stderr()).context("cannot start the log thread")?;
        BoxMakeWriter::new(move || Redacting(writer.clone()))
    } else {
        BoxMakeWriter::new(|| Redacting(io::stderr()))
    };
    let logs = fmt::layer().with_writer(output).with_ansi(false);
    let is_json = std::env::var("ADDAX_LOG_FORMAT").as_deref() == Ok("json");
    let logs =
        if is_json { logs.json().boxed() } else { logs.fmt_fields(debug_fn(write_field).delimited(" ")).boxed() };
    tracing_subscriber::registry().with(logs).with(crate::repeats::start()).with(filter).init();
    // A daemon starts nevertheless, because a cluster may set these standard variables in every container.
    for name in COLLECTOR_VARIABLES {
        if service.is_some() && std::env::var_os(name).is_some() {
            tracing::error!("cannot export traces: version 0.3 removed the OpenTelemetry exporter; unset {name}");
        }
    }
    Ok(())
}

/// Redacts the URLs in each write. The log layer passes every line in a single write, so no URL is split.
struct Redacting<W>(W);

impl<W: Write> Write for Redacting<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.write_all(addax_api::redact::text(&String::from_utf8_lossy(line)).as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn write_field(writer: &mut Writer<'_>, field: &Field, value: &dyn std::fmt::Debug) -> std::fmt::Result {
    match (field.name(), escape(&format!("{value:?}"))) {
        ("message", text) => writer.write_str(&text),
        (name, text) => write!(writer, "{name}={text}"),
    }
}

/// Escapes unprintable characters, so that a string from a peer can neither forge a log line nor control a terminal.
fn escape(text: &str) -> String {
    text.chars().map(|c| if c.is_ascii_graphic() { c.to_string() } else { c.escape_debug().to_string() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_redacted() {
        let mut log = Redacting(Vec::new());
        log.write_all(b"WARN error=\"https://me:secret@host/a?secret\"\n").unwrap();
        assert_eq!(log.0, b"WARN error=\"https://***@host/a?***\"\n");
    }

    #[test]
    fn unprintable_characters_are_escaped() {
        assert_eq!(super::escape("\"ä b\"\n\x1b[2J\u{202e}"), r#""ä b"\n\u{1b}[2J\u{202e}"#);
    }
}
